//! Point-in-time reads from a RocksDB instance.

use std::{iter, mem, ops::ControlFlow, sync::Arc};

use bytes::Bytes;
use rocksdb::{BoundColumnFamily, ReadOptions, ReadTier, SnapshotWithThreadMode};

use super::{
    cursor::{Cursor, RawIterator},
    db::{DB, columns, copied, failed},
    flush_gate::FlushGate,
};
use crate::{
    arena::Arena,
    engine::{Cached, Family, Row, Rows, Snapshot},
};

/// Maximum number of keys per batched lookup. Each key may pin a block until the whole batch is copied.
const LOOKUP_KEYS: usize = 128;

/// Whether the blocks of a read are likely to be read again, and so are worth caching.
#[derive(Clone, Copy, PartialEq)]
enum Reuse {
    Likely,
    Never,
}

impl Reuse {
    fn options(self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.fill_cache(self == Self::Likely);
        options
    }
}

/// A snapshot of all column families. It keeps the instance open.
#[derive(Clone)]
pub struct RocksSnapshot {
    owned: Arc<OwnedSnapshot>,
    flush_gate: Arc<SnapshotGate>,
}

pub(super) type SnapshotGate = FlushGate<Arc<OwnedSnapshot>>;

impl Drop for RocksSnapshot {
    fn drop(&mut self) {
        self.flush_gate.keep_if_closed(&self.owned);
    }
}

/// A RocksDB snapshot together with the database that it borrows from. Field order matters: the snapshot and the column
/// family handles must be dropped before the database.
pub(super) struct OwnedSnapshot {
    snapshot: SnapshotWithThreadMode<'static, DB>,
    /// Column family handles. They are cached because looking up a few of them by name costs as much as a read.
    columns: Vec<Arc<BoundColumnFamily<'static>>>,
    db: Arc<DB>,
    scan_step_bytes: usize,
}

impl OwnedSnapshot {
    fn column(&self, family: Family) -> &Arc<BoundColumnFamily<'static>> {
        let column = self.columns.get(family as usize);
        column.expect("every referenced column family exists")
    }
}

impl RocksSnapshot {
    pub(super) fn new(db: &Arc<DB>, flush_gate: &Arc<SnapshotGate>, scan_step_bytes: usize) -> Self {
        let snapshot = SnapshotWithThreadMode::new(&**db);
        let columns = columns(db).map(|(_, column)| column).collect();
        // SAFETY: only lifetimes change. The snapshot and the column family handles borrow the DB in `db`.
        // `OwnedSnapshot` holds a clone of that `Arc`, which keeps the DB alive and at the same address until after
        // they are dropped.
        #[allow(unsafe_code)]
        let (snapshot, columns) = unsafe {
            (
                mem::transmute::<SnapshotWithThreadMode<'_, DB>, SnapshotWithThreadMode<'static, DB>>(snapshot),
                mem::transmute::<Vec<Arc<BoundColumnFamily<'_>>>, Vec<Arc<BoundColumnFamily<'static>>>>(columns),
            )
        };
        Self {
            owned: Arc::new(OwnedSnapshot {
                snapshot,
                columns,
                db: Arc::clone(db),
                scan_step_bytes,
            }),
            flush_gate: Arc::clone(flush_gate),
        }
    }
}

impl Rows for RocksSnapshot {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        let snapshot = &self.owned.snapshot;
        copied(family, snapshot.get_pinned_cf(self.owned.column(family), key))
    }

    fn get_all(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        if family == Family::Ev {
            self.look_up_adjacent(family, keys)
        } else {
            self.look_up(family, keys, Reuse::Likely)
        }
    }

    fn scan<'a>(&'a self, family: Family, from: &'a [u8], to: Option<&'a [u8]>) -> impl Iterator<Item = Row> + 'a {
        let (mut stored, mut rows) = (self.stored(family, from, to, ReadOptions::default), Arena::default());
        iter::from_fn(move || {
            let (key, value) = stored.next()?;
            let buffer = rows.reserve(key.len() + value.len());
            buffer.extend_from_slice(key);
            buffer.extend_from_slice(value);
            let mut value = rows.take();
            Some((value.split_to(key.len()), value))
        })
    }

    fn visit(&self, family: Family, from: &[u8], to: Option<&[u8]>, see: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>) {
        // Do not cache blocks of events. They are scanned only once, and would use memory or evict the blocks of live
        // keys.
        let reuse = if family == Family::Ev {
            Reuse::Never
        } else {
            Reuse::Likely
        };
        self.stored(family, from, to, || reuse.options()).visit(see);
    }

    fn keys<'a>(&'a self, family: Family, from: &'a [u8], to: Option<&'a [u8]>) -> impl Iterator<Item = Bytes> + 'a {
        let mut stored = self.stored(family, from, to, ReadOptions::default);
        iter::from_fn(move || stored.next().map(|(key, _)| Bytes::copy_from_slice(key)))
    }
}

impl RocksSnapshot {
    fn look_up(&self, family: Family, keys: &[Bytes], reuse: Reuse) -> Vec<Option<Bytes>> {
        debug_assert!(keys.is_sorted());
        let OwnedSnapshot { snapshot, db, .. } = &*self.owned;
        let mut options = reuse.options();
        options.set_snapshot(snapshot);
        let batches = keys.chunks(LOOKUP_KEYS);
        batches
            .flat_map(|keys| db.batched_multi_get_cf_opt(self.owned.column(family), keys, true, &options))
            .map(|row| copied(family, row))
            .collect()
    }

    /// Looks up keys that are mostly adjacent by advancing one iterator, which costs about 20% of a point lookup per
    /// key.
    fn look_up_adjacent(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        debug_assert!(keys.is_sorted());
        let snapshot = &self.owned.snapshot;
        let mut rows = snapshot.raw_iterator_cf(self.owned.column(family));
        let row_of = |key: &Bytes| {
            if rows.key().is_some_and(|at| at < &key[..]) {
                rows.next();
            }
            if rows.key().is_none_or(|at| at < &key[..]) {
                rows.seek(key);
            }
            rows.status()
                .unwrap_or_else(|error| failed(format_args!("reading {}", family.name()), &error));
            let (_, row) = rows.item().filter(|(at, _)| at == key)?;
            Some(Bytes::copy_from_slice(row))
        };
        keys.iter().map(row_of).collect()
    }

    fn stored<'a>(
        &'a self,
        family: Family,
        from: &'a [u8],
        to: Option<&'a [u8]>,
        options: impl Fn() -> ReadOptions,
    ) -> Cursor<'a, impl Fn() -> RawIterator<'a>> {
        // RocksDB accepts an upper bound below the start, but leaves the result undefined.
        let is_empty = to.is_some_and(|to| to <= from);
        Cursor::new(
            family,
            (!is_empty).then_some(from),
            self.owned.scan_step_bytes,
            move || {
                let mut options = options();
                if let Some(to) = to {
                    options.set_iterate_upper_bound(to);
                }
                self.owned
                    .snapshot
                    .raw_iterator_cf_opt(self.owned.column(family), options)
            },
        )
    }
}

impl Snapshot for RocksSnapshot {
    fn get_cached(&self, family: Family, key: &[u8]) -> Cached {
        if self.flush_gate.is_closed() {
            return Cached::Miss;
        }
        let snapshot = &self.owned.snapshot;
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::BlockCache);
        match snapshot.get_pinned_cf_opt(self.owned.column(family), key, options) {
            Err(error) if error.kind() == rocksdb::ErrorKind::Incomplete => Cached::Miss,
            found => Cached::Hit(copied(family, found)),
        }
    }

    fn get_once(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        self.look_up(family, keys, Reuse::Never)
    }

    fn visit_once(&self, family: Family, from: &[u8], see: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>) {
        // With an explicit readahead size, RocksDB would hold a second copy of a block for each level-0 file, and a block
        // is as large as its row. Without one, it has the kernel read ahead.
        self.stored(family, from, None, || Reuse::Never.options()).visit(see);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{
        Engine,
        rocks::{RocksEngine, RocksOptions, column},
    };

    #[test]
    fn large_values_that_are_read_once_stay_out_of_the_cache() {
        const VALUE_BYTES: usize = 256 << 10;
        let directory = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(directory.path(), &RocksOptions::default()).unwrap();
        let val = column(&engine.db, Family::Val);
        let keys: Vec<_> = (0..20).map(|key| Bytes::from(vec![key])).collect();
        for key in &keys {
            engine.db.put_cf(&val, key, vec![key[0]; VALUE_BYTES]).unwrap();
        }
        engine.flush();
        // Large values share the small cache of the events.
        let ev = column(&engine.db, Family::Ev);
        let cached = || engine.db.property_int_value_cf(&ev, "rocksdb.block-cache-usage");
        let values_cached = || cached().unwrap().unwrap() as usize / VALUE_BYTES;
        let bytes = |rows: Vec<Option<Bytes>>| rows.iter().flatten().map(Bytes::len).sum::<usize>();
        let (snapshot, all, mut seen) = (engine.snapshot(), keys.len() * VALUE_BYTES, 0);

        snapshot.visit_once(Family::Val, &[], |_, row| {
            seen += row.len();
            ControlFlow::Continue(())
        });
        assert_eq!((seen, values_cached()), (all, 0));
        assert_eq!(
            (bytes(snapshot.get_once(Family::Val, &keys)), values_cached()),
            (all, 0)
        );
        let rows = snapshot.get_all(Family::Val, &keys);
        assert_eq!((bytes(rows), values_cached()), (all, keys.len()));
    }
}
