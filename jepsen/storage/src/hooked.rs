//! RocksDB with a callback between the store's calls, so that a kill or a checkpoint can hit the middle of a batch.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use kv::{
    RocksEngine,
    engine::{Batch, Engine, Family, ObsoleteFiles},
};

#[derive(Clone, Copy)]
pub enum Call<'a> {
    /// This batch has just been written.
    Write(&'a Batch),
    /// A flush is about to begin, or has just ended.
    Flush,
}

#[derive(Clone)]
pub struct Hooked {
    pub rocks: RocksEngine,
    pub hook: Arc<dyn Fn(&RocksEngine, Call<'_>) + Send + Sync>,
}

impl Engine for Hooked {
    type Snapshot = <RocksEngine as Engine>::Snapshot;

    fn write(&self, batch: &Batch) {
        self.rocks.write(batch);
        (self.hook)(&self.rocks, Call::Write(batch));
    }

    fn flush(&self) {
        (self.hook)(&self.rocks, Call::Flush);
        self.rocks.flush();
        (self.hook)(&self.rocks, Call::Flush);
    }

    fn snapshot(&self) -> Self::Snapshot {
        self.rocks.snapshot()
    }

    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.rocks.get(family, key)
    }

    fn multi_get(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        self.rocks.multi_get(family, keys)
    }

    fn get_persisted(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.rocks.get_persisted(family, key)
    }

    fn prepare_reclaim(&self, family: Family, last: &[u8]) {
        self.rocks.prepare_reclaim(family, last);
    }

    fn reclaim(&self, family: Family, last: &[u8]) -> ObsoleteFiles {
        self.rocks.reclaim(family, last)
    }

    fn purge(&self, family: Family, from: &[u8]) {
        self.rocks.purge(family, from);
    }

    fn checkpoint(&self, directory: &Path) -> Result<(), String> {
        self.rocks.checkpoint(directory)
    }

    fn disk_bytes(&self) -> u64 {
        self.rocks.disk_bytes()
    }
}
