//! Reads rows into the overlay in bulk, which is cheaper than one lookup per key.

use super::{
    Writer,
    batch_events::BatchEvents,
    key_cache::Lookup,
    overlay::{self, BatchOverlay},
};
use crate::engine::{Engine, Family};
use bytes::Bytes;

/// Keys per prefetch lookup. RocksDB splits larger lookups into batches of this size anyway.
const PREFETCH_KEYS: usize = 32;

/// A key to prefetch for a command.
#[derive(Debug, PartialEq)]
pub(crate) struct PrefetchKey {
    pub(crate) key: Bytes,
    /// Whether the command needs the key's value as well as its metadata.
    pub(crate) value: bool,
}

impl<E: Engine> Writer<'_, E> {
    /// Prefetches in bulk the rows that the commands will need. Skips keys whose cached metadata is sufficient.
    pub(crate) fn prefetch(&mut self, mut keys: Vec<PrefetchKey>) {
        // Remove adjacent duplicates, because a transaction usually puts the key that it compares.
        keys.dedup();
        // Each put writes one record and one event.
        self.overlays[Family::Cur as usize] = BatchOverlay::with_capacity(keys.len());
        self.events = BatchEvents::with_capacity(keys.len());
        self.key_cache.warm(keys.iter().map(|wanted| &wanted.key));
        let (mut cur, mut gone) = (Vec::new(), Vec::new());
        for PrefetchKey { key, value } in keys {
            match self.key_cache.get(&key) {
                Lookup::Live(metadata) if !value && self.is_referable(metadata) => {}
                Lookup::Live(_) | Lookup::Unknown => cur.push(key),
                Lookup::Absent => gone.push(key),
            }
        }
        self.read(Family::Cur, cur, &mut gone);
        self.read(Family::Gone, gone, &mut Vec::new());
    }

    /// Prefetches the rows that [`Writer::delete_key`] will need for `keys`. The lookups start with one key and double,
    /// so that a run of large values is not read all at once.
    pub(crate) fn prefetch_for_delete(&mut self, mut keys: &[Bytes]) {
        let (mut count, mut bytes) = (1, 0);
        while !keys.is_empty() && bytes < self.options.write_bytes_max {
            let (next, rest) = keys.split_at(count.min(keys.len()));
            let needed = next.iter().filter(|key| self.sufficient_metadata(key).is_none());
            bytes += self.read(Family::Cur, needed.cloned().collect(), &mut Vec::new());
            (keys, count) = (rest, PREFETCH_KEYS.min(2 * count));
        }
    }

    /// Reads rows into the overlay and returns their total size. Adds the keys that have no row to `missing`.
    /// Stops once it has read `write_bytes_max` bytes. Commands read any remaining rows one at a time.
    fn read(&mut self, family: Family, keys: Vec<Bytes>, missing: &mut Vec<Bytes>) -> usize {
        let (mut keys, mut bytes) = (overlay::sorted(keys).into_iter(), 0);
        while keys.len() > 0 && bytes < self.options.write_bytes_max {
            let next = &keys.as_slice()[..keys.len().min(PREFETCH_KEYS)];
            for (row, key) in self.engine.multi_get(family, next).into_iter().zip(&mut keys) {
                match &row {
                    Some(row) => bytes += row.len(),
                    None => missing.push(key.clone()),
                }
                self.overlays[family as usize].cache_read(key, row);
            }
        }
        bytes
    }
}
