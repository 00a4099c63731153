//! The slow part of a flush, which may run on another thread.

use bytes::Bytes;

use crate::engine::{Engine, Family, ObsoleteFiles};

/// A prepared flush. [`Flush::run`] makes all entries durable that were applied before the flush was prepared.
#[must_use = "nothing is durable before it runs"]
pub struct Flush<E> {
    pub(super) engine: E,
    /// The key of the last event that a compaction made obsolete.
    pub(super) reclaim: Option<Bytes>,
}

impl<E: Engine> Flush<E> {
    /// Flushes to disk and returns the files that became obsolete. Blocks until the flush is durable.
    pub fn run(self) -> ObsoleteFiles {
        if let Some(last) = &self.reclaim {
            self.engine.prepare_reclaim(Family::Ev, last);
        }
        self.engine.flush();
        let reclaimed = self.reclaim.map(|last| self.engine.reclaim(Family::Ev, &last));
        reclaimed.unwrap_or_else(|| ObsoleteFiles::new(Vec::new()))
    }
}
