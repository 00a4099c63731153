//! Memory and disk limits of a store.

use crate::{format::state::State, store::writer::WRITE_BYTES_MAX};

/// Divisor in [`buffered_revisions`], which allows one buffered revision per this many keys and retained revisions.
const BUFFERED_SHARE: i64 = 16;
/// Lower bound for [`buffered_revisions`]. Fewer revisions are not worth a new SST file. A watch can also lag by this
/// many revisions merely because its client is waiting for a CPU.
const BUFFERED_REVISIONS_MIN: i64 = 8 << 10;

/// Per-member tuning of the store. No option changes the result of a command.
#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    /// Size of the event cache. The cache may grow to twice this size while watches request previous values. The
    /// previous-revision pointers use up to half of this size in addition.
    pub event_cache_bytes: usize,
    /// Total size of the recent events that a new event may reference instead of copying the previous value. Up to this
    /// many bytes of compacted events are kept for such references.
    pub reference_window_bytes: usize,
    /// Capacity of the key metadata cache, in keys. A write to a cached key usually needs no engine read.
    pub cached_keys: usize,
    /// Maximum factor by which `event_cache_bytes`, `reference_window_bytes` and `cached_keys` grow. They grow when the
    /// workload repeatedly updates more than `cached_keys` keys.
    pub growth_max: usize,
    /// Maximum bytes per engine write. Only tests change it.
    pub write_bytes_max: usize,
    /// Minimum size of a value that is stored out of line, as a blob. A later release must never raise this size. An
    /// overwrite frees the old blob only if the old value has at least this size, so smaller existing blobs would leak.
    pub out_of_line_bytes_min: usize,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            event_cache_bytes: 32 << 20,
            reference_window_bytes: 64 << 20,
            cached_keys: 224 << 10,
            growth_max: 16,
            write_bytes_max: WRITE_BYTES_MAX,
            out_of_line_bytes_min: 8 << 10,
        }
    }
}

/// Returns the maximum number of unflushed revisions, which is also the number of revisions cached for watches. The
/// limit grows with the store's size, so a member with little data uses little memory.
pub(super) fn buffered_revisions(state: &State) -> i64 {
    let retained = state.keys_total + state.revision - state.compact_revision;
    (retained / BUFFERED_SHARE).max(BUFFERED_REVISIONS_MIN)
}
