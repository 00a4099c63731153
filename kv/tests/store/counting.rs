//! An engine that counts what the store reads and writes. Unlike times, these counts do not vary between runs.

use bytes::Bytes;
use kv::engine::{Batch, Cached, Engine, Family, ObsoleteFiles, Op, Row, Rows, Snapshot};
use std::{cell::RefCell, path::Path};

#[derive(Debug, Default)]
pub struct Work {
    /// Number of lookups and scans.
    pub calls: i64,
    pub rows: usize,
    /// Number of out-of-line values among the rows.
    pub blobs: usize,
    pub read_bytes: usize,
    pub written_bytes: usize,
}

thread_local! {
    /// The work of this thread.
    pub static WORK: RefCell<Work> = RefCell::default();
}

fn count(add: impl FnOnce(&mut Work)) {
    WORK.with_borrow_mut(add);
}

fn count_row(family: Family, row: Option<&Bytes>) {
    count(|work| {
        work.rows += 1;
        work.blobs += usize::from(family == Family::Val);
        work.read_bytes += row.map_or(0, Bytes::len);
    });
}

/// An engine or a snapshot that counts its work in `WORK`.
#[derive(Clone)]
pub struct Counting<T>(pub T);

impl<S: Rows> Rows for Counting<S> {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        count(|work| work.calls += 1);
        let row = self.0.get(family, key);
        count_row(family, row.as_ref());
        row
    }

    fn scan<'a>(&'a self, family: Family, from: &'a [u8], to: Option<&'a [u8]>) -> impl Iterator<Item = Row> + 'a {
        count(|work| work.calls += 1);
        self.0
            .scan(family, from, to)
            .inspect(move |(_, row)| count_row(family, Some(row)))
    }
}

impl<S: Snapshot> Snapshot for Counting<S> {
    fn get_cached(&self, family: Family, key: &[u8]) -> Cached {
        Cached::Hit(self.get(family, key))
    }
}

impl<E: Engine> Engine for Counting<E> {
    type Snapshot = Counting<E::Snapshot>;

    fn snapshot(&self) -> Self::Snapshot {
        Counting(self.0.snapshot())
    }

    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        count(|work| work.calls += 1);
        let row = self.0.get(family, key);
        count_row(family, row.as_ref());
        row
    }

    fn multi_get(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        count(|work| work.calls += 1);
        let rows = self.0.multi_get(family, keys).into_iter();
        rows.inspect(|row| count_row(family, row.as_ref())).collect()
    }

    fn write(&self, batch: &Batch) {
        for op in batch.ops() {
            if let Op::Put(_, key, row) = op {
                count(|work| work.written_bytes += key.len() + row.len());
            }
        }
        self.0.write(batch);
    }

    fn flush(&self) {
        self.0.flush();
    }

    fn get_persisted(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.0.get_persisted(family, key)
    }

    fn prepare_reclaim(&self, family: Family, last: &[u8]) {
        self.0.prepare_reclaim(family, last);
    }

    fn reclaim(&self, family: Family, last: &[u8]) -> ObsoleteFiles {
        self.0.reclaim(family, last)
    }

    fn checkpoint(&self, directory: &Path) -> Result<(), String> {
        self.0.checkpoint(directory)
    }

    fn disk_bytes(&self) -> u64 {
        self.0.disk_bytes()
    }
}
