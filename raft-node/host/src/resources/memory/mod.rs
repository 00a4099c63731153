//! The memory budget, from which a member sizes its caches, memtables and queues.
//!
//! Each share is a limit, not a reservation: a cache fills only as far as the workload needs it. Memtables and buffers
//! have a maximum useful size, and the event cache and the key metadata cache get what they leave.
//! docs/reference/limits.md lists the shares.

mod usable;

use kv::{RocksOptions, StoreOptions};

pub use self::usable::usable_bytes;

/// Number of full memtables that the budget allows for: 6 of the state and 4 of the Raft log.
const MEMTABLES: usize = 10;

/// The number of bytes that a member divides among its caches, memtables and queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget(usize);

impl MemoryBudget {
    /// The smallest budget, which is the default under a memory limit of 128 MiB.
    pub const MIN: Self = Self(32 << 20);
    /// Memory that a member under load needs with any budget: its code, threads, I/O buffers and allocator pages.
    pub const OVERHEAD_BYTES: u64 = 64 << 20;

    /// Returns a budget of `bytes`, or `None` if that is below [`Self::MIN`].
    pub fn new(bytes: u64) -> Option<Self> {
        (bytes >= Self::MIN.bytes()).then_some(Self(bytes as usize))
    }

    /// Returns the default budget, which is half of the usable memory beyond the overhead. The other half is for
    /// large responses, connections, watches, leases and the kernel's page cache.
    pub fn detect() -> Self {
        Self::new(usable_bytes().saturating_sub(Self::OVERHEAD_BYTES) / 2).unwrap_or(Self::MIN)
    }

    pub fn bytes(self) -> u64 {
        self.0 as u64
    }

    pub fn block_cache_bytes(self) -> usize {
        self.0 / 4
    }

    /// Returns the size of one memtable of the state or of the Raft log.
    pub fn memtable_bytes(self) -> usize {
        RocksOptions::default().memtable_bytes.min(self.0 / 32)
    }

    /// Returns the memory for one user's requests in progress. All users together get twice as much.
    pub fn request_bytes(self) -> usize {
        self.0 / 8
    }

    /// Returns the maximum memory of a response that is built in full before it is sent.
    pub fn built_response_bytes(self) -> usize {
        self.0 / 2
    }

    /// Returns the additional memory for responses to writes that were applied while that for responses was exhausted.
    pub fn overdraft_bytes(self) -> usize {
        self.0 / 8
    }

    /// Returns the maximum memory of the events that one revision has for a watch.
    pub fn revision_bytes(self) -> usize {
        self.0 / 4 * 3
    }

    /// Returns the size of the buffers of responses that are encoded while they are sent.
    pub fn response_bytes(self) -> usize {
        (self.0 / 16).min(512 << 20)
    }

    /// Returns the limit on client connections. An idle one takes 19 KiB, and one with full buffers about 100 KiB.
    pub fn connections_max(self) -> usize {
        self.0 / (128 << 10)
    }

    /// Returns the limit on the memory of open requests and streams, without their messages.
    pub fn open_request_bytes(self) -> usize {
        self.0 / 4
    }

    /// Returns the limit on the memory of watches.
    pub fn watch_bytes(self) -> usize {
        self.0 / 4
    }

    /// Returns the limit on leases, which at about 128 bytes each take 1/8 of the budget.
    pub fn leases_max(self) -> usize {
        self.0 / 8 / 128
    }

    /// Returns the limit on the memory of users, roles and permissions.
    pub fn auth_bytes(self) -> usize {
        self.0 / 8
    }

    /// Lowers the sizes in `options` to their shares.
    pub fn limit(self, options: StoreOptions) -> StoreOptions {
        let buffers = MEMTABLES * self.memtable_bytes() + self.request_bytes() + self.response_bytes();
        let rest = self.0 - self.block_cache_bytes() - buffers;
        StoreOptions {
            event_cache_bytes: options.event_cache_bytes.min(rest / 3 * 2),
            read_buffer_bytes: options.read_buffer_bytes.min(self.response_bytes()),
            response_bytes_max: options.response_bytes_max.min(self.built_response_bytes()),
            write_bytes_max: options.write_bytes_max.min(self.0 / 32),
            ..options.with_key_cache_bytes(rest / 3)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_scale_with_the_budget_up_to_their_useful_size() {
        // The budget, a memtable and the event cache in MiB, and the key cache in thousands of keys.
        for (mebibytes, expected) in [(64, (2, 10, 34)), (1024, (32, 170, 458)), (1 << 20, (32, 1024, 3670))] {
            let budget = MemoryBudget::new(mebibytes << 20).unwrap();
            let store = budget.limit(StoreOptions::default());
            let keys = store.cached_keys * store.growth_max;
            assert_eq!(
                (
                    budget.memtable_bytes() >> 20,
                    store.event_cache_bytes >> 20,
                    keys / 1000
                ),
                expected
            );
        }
    }
}
