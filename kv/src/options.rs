//! Memory and disk limits of a store.

use crate::format::large_values::OUT_OF_LINE_BYTES_MIN;
use xxhash_rust::xxh3::xxh3_64;

/// Per-member tuning of the store. No option changes the effect of a command.
#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    /// Maximum size of the event cache. The previous-revision pointers use up to 1/8 of this size in addition.
    pub event_cache_bytes: usize,
    /// Total size of the recent events that a new event may reference instead of copying the previous value. Up to this
    /// many bytes of compacted events are kept for such references.
    pub reference_window_bytes: usize,
    /// Capacity of the key metadata cache, in keys. A write to a cached key usually needs no engine read.
    pub cached_keys: usize,
    /// Maximum factor by which `reference_window_bytes` and `cached_keys` grow. They grow when the workload repeatedly
    /// updates more than `cached_keys` keys.
    pub growth_max: usize,
    /// Total size of the buffers of streamed range responses. The historical-read cache and a backup's sort buffer each
    /// use up to 1/4 of this size in addition.
    pub read_buffer_bytes: usize,
    /// Maximum size of a response that [`crate::Store::apply_and_respond`] builds. All responses of one call may take 3
    /// times as much. A command whose response does not fit is applied without it.
    pub response_bytes_max: usize,
    /// Maximum bytes per engine write, and per prefetch of the rows that a batch needs.
    pub write_bytes_max: usize,
    /// Minimum size of a value that is stored out of line, as a blob.
    pub out_of_line_bytes_min: usize,
    /// Maximum total size of the entries that are decoded together. The last entry may exceed the limit. Decoded
    /// commands can take 40 times as much memory as their encoding.
    pub decoded_bytes_max: usize,
    /// Maximum total size of the previous values that the deletes of one batch embed. Beyond this limit, deletes store
    /// references where possible.
    pub embedded_bytes_max: usize,
    /// The rows that a range delete, a lease revoke, a rollback, an import or an export holds in memory at a time.
    pub page: Portion,
    /// The rows that one step of cleanup handles, or that a reader handles under a cache's lock. A step takes about as
    /// long as a few hundred puts.
    pub step: Portion,
    /// Number of bytes that a rollback writes before it waits for the engine to free the space of the undone changes.
    pub rollback_bytes_max: usize,
    /// Maximum number of events scanned for one page of a watch, including events outside the watched range.
    pub page_events_max: usize,
    /// Number of stored events of other keys that a watch scans before it tries to follow its own keys instead.
    pub skipped_events_max: usize,
    /// Number of revisions that the event cache keeps even if no reader requests old events. A watch can lag by this much
    /// merely because its client is waiting for a CPU.
    pub recent_revisions: usize,
    /// Maximum number of previous-revision pointers that are followed in a row, which takes about as long as one engine
    /// lookup. For longer chains the historical-read cache is faster.
    pub pointers_per_lookup: usize,
    /// Maximum number of bytes that one step of a large range response encodes. The first scan encodes twice as many.
    /// Scanning later rows again is cheaper than holding them in memory.
    pub encoded_bytes_max: usize,
    /// The rows that a sorted scan with a limit may buffer beyond twice those that it keeps, before it drops the rest.
    pub sort_slack: Portion,
    /// The granularity of the count index. An index that was saved with other values stays valid.
    pub count_index: Spacing,
}

/// The sizes of the count index's parts. A gap or a block is split when it exceeds twice its initial size.
#[derive(Clone, Copy, Debug)]
pub struct Spacing {
    /// Number of keys in a new gap, which is the interval between two adjacent boundaries.
    pub gap_keys: usize,
    /// Number of keys below which a gap is merged into the previous one.
    pub gap_keys_min: usize,
    /// Number of gaps in a new block. With 100 million keys, a full block has about as many gaps as there are blocks.
    pub block_gaps: usize,
}

/// A limit on the rows that are handled at a time. The last row may exceed `bytes`.
#[derive(Clone, Copy, Debug)]
pub struct Portion {
    pub rows: usize,
    pub bytes: usize,
}

impl Portion {
    /// Deducts a row of `bytes` bytes. Returns false if the portion was already used up.
    pub(crate) fn take(&mut self, bytes: usize) -> bool {
        let fits = !self.is_used_up();
        (self.rows, self.bytes) = (self.rows.saturating_sub(1), self.bytes.saturating_sub(bytes));
        fits
    }

    pub(crate) fn is_used_up(self) -> bool {
        self.rows == 0 || self.bytes == 0
    }
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            event_cache_bytes: 1 << 30,
            reference_window_bytes: 64 << 20,
            cached_keys: 224 << 10,
            growth_max: 16,
            read_buffer_bytes: 128 << 20,
            response_bytes_max: usize::MAX,
            write_bytes_max: 8 << 20,
            out_of_line_bytes_min: OUT_OF_LINE_BYTES_MIN,
            decoded_bytes_max: 2 << 20,
            embedded_bytes_max: 4 << 20,
            page: Portion {
                rows: 4096,
                bytes: 4 << 20,
            },
            step: Portion {
                rows: 1024,
                bytes: 1 << 20,
            },
            rollback_bytes_max: 64 << 20,
            page_events_max: 64 << 10,
            skipped_events_max: 64,
            recent_revisions: 12 << 10,
            pointers_per_lookup: 64,
            encoded_bytes_max: 1 << 20,
            sort_slack: Portion {
                rows: 1024,
                bytes: 4 << 20,
            },
            count_index: Spacing {
                gap_keys: 256,
                gap_keys_min: 32,
                block_gaps: 256,
            },
        }
    }
}

impl StoreOptions {
    /// Lowers most thresholds to tiny values that `seed` selects, so that a test with a few keys takes the paths of a
    /// large store.
    #[must_use]
    pub fn shrunk(mut self, mut seed: u64) -> Self {
        for (threshold, small) in [
            (&mut self.decoded_bytes_max, 500),
            (&mut self.embedded_bytes_max, 200),
            (&mut self.page.rows, 5),
            (&mut self.page.bytes, 300),
            (&mut self.step.rows, 5),
            (&mut self.step.bytes, 300),
            (&mut self.rollback_bytes_max, 300),
            (&mut self.page_events_max, 50),
            (&mut self.skipped_events_max, 40),
            (&mut self.count_index.gap_keys, 3),
            (&mut self.count_index.gap_keys_min, 2),
            (&mut self.count_index.block_gaps, 2),
            (&mut self.recent_revisions, 10),
            (&mut self.pointers_per_lookup, 3),
            (&mut self.encoded_bytes_max, 100),
            (&mut self.sort_slack.rows, 3),
            (&mut self.sort_slack.bytes, 500),
        ] {
            seed = xxh3_64(&seed.to_le_bytes());
            *threshold = [1, small, *threshold][(seed % 3) as usize];
        }
        self
    }
}
