//! In-memory state that the writer shares with all views. One lock protects the event cache and the count index. The
//! historical-read cache has its own locks.
//!
//! The main lock is held only for a few comparisons or to clone references, never across an engine read. The shared
//! state can be newer than a view but never older, so a view corrects for the changes after its own revision.

#![allow(
    clippy::disallowed_types,
    reason = "a short lock on the event cache and count index, which views share with the writer"
)]

use crate::{
    history::{event_cache::EventCache, historical_cache::HistoricalCache},
    integrity::Hashes,
    options::StoreOptions,
    read::{count_index::CountIndex, value_sizes::ValueSizes},
};
use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// Recent events and key counts, as of the last published batch.
#[derive(Debug)]
pub struct Recent {
    /// Recent events.
    pub event_cache: EventCache,
    /// The count index, as of `revision`.
    pub count_index: CountIndex,
    /// The latest published revision.
    pub revision: i64,
    /// The latest published compaction revision.
    pub compact_revision: i64,
    /// The floor of the store's history hold, if it has one.
    pub hold_floor: Option<i64>,
    /// Shared with the historical ranges that began after the last compaction and are still being sent.
    pub history_pin: Arc<()>,
    /// State hashes, for comparison with other members.
    pub hashes: Hashes,
}

/// The lock around [`Recent`], and the historical-read cache.
#[derive(Debug)]
pub struct Shared {
    recent: RwLock<Recent>,
    pub(crate) historical_cache: HistoricalCache,
    pub(crate) value_sizes: ValueSizes,
    /// Counts the large responses in flight. Each of them holds a clone of this `Arc`.
    pub(crate) large_responses: Arc<()>,
    pub(crate) options: StoreOptions,
}

impl Shared {
    /// Wraps the initial state of an opened store.
    pub fn new(options: StoreOptions, recent: Recent) -> Self {
        Self {
            recent: RwLock::new(recent),
            historical_cache: HistoricalCache::new(options.read_buffer_bytes / 4),
            value_sizes: ValueSizes::new(options.cached_keys),
            options,
            large_responses: Arc::default(),
        }
    }

    /// Locks the state for reading.
    pub fn read(&self) -> RwLockReadGuard<'_, Recent> {
        self.recent
            .read()
            .expect("nothing that holds this lock panics: a panic ends the process")
    }

    /// Locks the state for the store's single writer.
    pub fn write(&self) -> RwLockWriteGuard<'_, Recent> {
        self.recent
            .write()
            .expect("nothing that holds this lock panics: a panic ends the process")
    }
}
