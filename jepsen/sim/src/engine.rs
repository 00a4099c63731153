//! The simulated storage engine: a `MemoryEngine` that also flushes spontaneously, as RocksDB does with full memtables.
//! A flush can happen between any two writes, even in the middle of an apply.

use checkers::rng::mix;
use kv::{
    MemoryEngine,
    engine::{Batch, Engine, Family, ObsoleteFiles, memory::MemorySnapshot},
};
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

/// A handle to the engine. Clones share the data.
#[derive(Clone, Debug, Default)]
pub struct SimEngine {
    rows: MemoryEngine,
    /// Average number of writes per spontaneous flush. A value of 0 disables spontaneous flushes.
    flush_every: u64,
    /// Number of writes. Atomic only because `Engine` must be shareable between threads.
    writes: Arc<AtomicU64>,
    /// The number of the branch that the data is on. It stays with the data through crashes, snapshots and copies.
    branch: Arc<AtomicUsize>,
}

impl SimEngine {
    pub fn new(flush_every: u64, seed: u64) -> Self {
        Self {
            rows: MemoryEngine::new(),
            flush_every,
            writes: Arc::new(AtomicU64::new(seed)),
            branch: Arc::default(),
        }
    }

    pub fn branch(&self) -> usize {
        self.branch.load(Ordering::Relaxed)
    }

    pub fn set_branch(&self, branch: usize) {
        self.branch.store(branch, Ordering::Relaxed);
    }

    /// Returns the engine as a restart after a crash would find it, with only the data that was flushed.
    #[must_use]
    pub fn crash(&self) -> Self {
        Self {
            rows: self.rows.crash(),
            flush_every: self.flush_every,
            writes: Arc::clone(&self.writes),
            branch: Arc::new(self.branch().into()),
        }
    }
}

impl Engine for SimEngine {
    type Snapshot = MemorySnapshot;

    fn snapshot(&self) -> MemorySnapshot {
        self.rows.snapshot()
    }

    fn get(&self, family: Family, key: &[u8]) -> Option<bytes::Bytes> {
        self.rows.get(family, key)
    }

    fn multi_get(&self, family: Family, keys: &[bytes::Bytes]) -> Vec<Option<bytes::Bytes>> {
        self.rows.multi_get(family, keys)
    }

    fn write(&self, batch: &Batch) {
        self.rows.write(batch);
        let number = self.writes.fetch_add(1, Ordering::Relaxed);
        if self.flush_every > 0 && mix(number).is_multiple_of(self.flush_every) {
            self.rows.flush();
        }
    }

    fn flush(&self) {
        self.rows.flush();
    }

    fn get_persisted(&self, family: Family, key: &[u8]) -> Option<bytes::Bytes> {
        self.rows.get_persisted(family, key)
    }

    fn prepare_reclaim(&self, family: Family, last: &[u8]) {
        self.rows.prepare_reclaim(family, last);
    }

    fn reclaim(&self, family: Family, last: &[u8]) -> ObsoleteFiles {
        self.rows.reclaim(family, last)
    }

    fn checkpoint(&self, directory: &Path) -> Result<(), String> {
        self.rows.checkpoint(directory)
    }

    fn disk_bytes(&self) -> u64 {
        self.rows.disk_bytes()
    }
}
