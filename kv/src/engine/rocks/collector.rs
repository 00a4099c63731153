//! What garbage collection remembers between its steps, and the compaction filter that drops obsolete events.

#![allow(
    clippy::disallowed_types,
    reason = "shared with RocksDB's threads, and without effect on any result"
)]

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, RwLock},
};

use rocksdb::{CompactionDecision, Options};

pub(super) const UNPOISONED: &str = "a panic ends the process";

/// The state of garbage collection. After a restart, every file is inspected again.
#[derive(Default)]
pub(super) struct Collector {
    /// The key of the last obsolete event.
    pub(super) reclaimed: RwLock<Vec<u8>>,
    pub(super) files: Mutex<BTreeMap<FileKey, Inspection>>,
}

/// A file's name, and the key of the last obsolete event if the file has such events. A reclaim changes the latter, so
/// the file is inspected again.
type FileKey = (String, Option<Vec<u8>>);

#[derive(Clone, Copy)]
pub(super) struct Inspection {
    /// A sequence number that no row of the file exceeds.
    pub(super) sequence: u64,
    /// The share of garbage that the file's range may have. It is 1 until the file is inspected.
    pub(super) garbage_ratio: f64,
}

impl Collector {
    /// Makes the compactions of the column family with `options` drop obsolete events.
    pub(super) fn filter_events(self: Arc<Self>, options: &mut Options) {
        options.set_compaction_filter("reclaimed", move |_, key: &[u8], _: &[u8]| {
            if key <= self.reclaimed.read().expect(UNPOISONED).as_slice() {
                CompactionDecision::Remove
            } else {
                CompactionDecision::Keep
            }
        });
    }

    /// Declares the events up to the key `last` obsolete.
    pub(super) fn reclaim_events(&self, last: &[u8]) {
        *self.reclaimed.write().expect(UNPOISONED) = last.to_vec();
    }
}
