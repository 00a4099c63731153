//! What a store may take of memory and disk to be fast.

use crate::{state::State, writer::PIECE_BYTES_MAX};

/// Buffers hold a revision for so many keys and revisions in the state.
const BUFFERED_SHARE: i64 = 16;
/// Fewer are not worth a file, and a watch lags by as many when its client waits for a processor.
const BUFFERED_REVISIONS_MIN: i64 = 8 << 10;

/// What a member decides about its store. Nothing here changes what a command does.
#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    /// Memory for recent events; twice as much while watches want what they replaced. Links take half as much again at most.
    pub ring_bytes: usize,
    /// Compacted events that may be kept because later ones name them.
    pub reach_bytes: usize,
    /// Keys that need not be read before they are changed.
    pub known_keys: usize,
    /// How many times these three may grow, where more keys than that change again and again.
    pub growth_max: usize,
    /// Rows that are written at once; only tests choose another size.
    pub piece_bytes_max: usize,
    /// Values of so many bytes are written once, apart from their rows. Never more than in an earlier release: what is smaller
    /// is not looked for when it is replaced.
    pub large_bytes: usize,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            ring_bytes: 32 << 20,
            reach_bytes: 64 << 20,
            known_keys: 224 << 10,
            growth_max: 16,
            piece_bytes_max: PIECE_BYTES_MAX,
            large_bytes: 8 << 10,
        }
    }
}

/// Revisions that wait in memory for a flush at most, and that stay there for watches: a member with little data takes little
/// memory.
pub(super) fn buffered_revisions(state: &State) -> i64 {
    let held = state.keys_total + state.revision - state.compact_revision;
    (held / BUFFERED_SHARE).max(BUFFERED_REVISIONS_MIN)
}
