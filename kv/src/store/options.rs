//! Memory and disk limits of a store.

use crate::{format::state::State, store::writer::WRITE_BYTES_MAX};

/// Divisor for [`buffered_revisions`]: the limit is the number of keys plus retained revisions, divided by this value.
const BUFFERED_SHARE: i64 = 16;
/// Lower bound for [`buffered_revisions`]. Flushing fewer revisions is not worth a new file, and a watch can lag this
/// far while its client waits for a CPU.
const BUFFERED_REVISIONS_MIN: i64 = 8 << 10;

/// Per-member tuning of the store. No option changes the result of a command.
#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    /// Size of the event cache, which may double while watches request previous values. Previous-revision pointers take
    /// up to 50% more.
    pub event_cache_bytes: usize,
    /// Size of the back-reference window. Up to this many bytes of compacted events are kept because later events may
    /// reference them.
    pub reference_window_bytes: usize,
    /// Capacity of the key metadata cache. A cached key need not be read before it is changed.
    pub cached_keys: usize,
    /// Maximum factor by which the three limits above grow when more keys than `cached_keys` are updated repeatedly.
    pub growth_max: usize,
    /// Maximum bytes per engine write. Only tests change it.
    pub write_bytes_max: usize,
    /// Minimum size of a value that is stored out of line. A later release must never raise it: overwriting a value
    /// below this size does not free its blob, so existing blobs would leak.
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

/// Returns the maximum number of revisions that wait in memory for a flush, and that stay cached for watches. It scales
/// with the store, so a member with little data uses little memory.
pub(super) fn buffered_revisions(state: &State) -> i64 {
    let retained = state.keys_total + state.revision - state.compact_revision;
    (retained / BUFFERED_SHARE).max(BUFFERED_REVISIONS_MIN)
}
