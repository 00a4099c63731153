//! Keeps the threads that serve clients away from RocksDB's mutex during a flush.
//!
//! An atomic flush holds that mutex while it fsyncs the directory. Releasing a snapshot takes the mutex, and so does a
//! thread's first read after the flush began. If the disk hung at that moment, a gRPC thread would hang with it, and
//! could not even send its clients to other members.
//!
//! So during a flush, cached reads report a miss, and dropped snapshots are left for the engine to release.

#![allow(
    clippy::disallowed_types,
    reason = "shared between threads, and without effect on any result"
)]

use std::sync::{
    Mutex, MutexGuard, PoisonError,
    atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
};

/// The flushes in progress, and the snapshots of type `S` that were dropped meanwhile.
pub(super) struct FlushGate<S> {
    /// Number of running calls of [`Self::close_during`].
    requested: AtomicU32,
    /// Whether RocksDB was running an automatic flush at the last [`Self::update`].
    is_automatic: AtomicBool,
    /// Each new snapshot empties this list, so it holds only those that were open at the time.
    dropped: Mutex<Vec<S>>,
}

impl<S: Clone> FlushGate<S> {
    pub fn new() -> Self {
        Self {
            requested: AtomicU32::new(0),
            is_automatic: AtomicBool::new(false),
            dropped: Mutex::default(),
        }
    }

    /// Returns whether RocksDB may be holding its mutex across an fsync.
    pub fn is_closed(&self) -> bool {
        self.requested.load(Relaxed) > 0 || self.is_automatic.load(Relaxed)
    }

    /// Closes the gate while `flush` runs. The caller then calls [`Self::update`].
    pub fn close_during<T>(&self, flush: impl FnOnce() -> T) -> T {
        self.requested.fetch_add(1, Relaxed);
        let result = flush();
        self.requested.fetch_sub(1, Relaxed);
        result
    }

    /// Closes the gate until an [`Self::update`] finds no flush. This is for a long call that only begins with a flush.
    pub fn expect_automatic(&self) {
        self.is_automatic.store(true, Relaxed);
    }

    /// Keeps a reference to a snapshot that is being dropped, if the gate is closed.
    pub fn keep_if_closed(&self, snapshot: &S) {
        // The check is under the lock, so that the update after a flush cannot miss the snapshot.
        let mut dropped = self.dropped();
        if self.is_closed() {
            dropped.push(snapshot.clone());
        }
    }

    /// Records whether RocksDB `is_flushing`, and releases the dropped snapshots. This may wait for the disk.
    pub fn update(&self, is_flushing: impl FnOnce() -> bool) {
        let is_automatic = self.requested.load(Relaxed) == 0 && is_flushing();
        self.is_automatic.store(is_automatic, Relaxed);
        let dropped = std::mem::take(&mut *self.dropped());
        drop(dropped);
    }

    fn dropped(&self) -> MutexGuard<'_, Vec<S>> {
        self.dropped.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
