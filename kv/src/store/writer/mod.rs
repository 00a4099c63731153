//! Collects the changes of one batch and writes them to the engine. Every put and delete goes through here, and each
//! command sees the changes of earlier commands in the batch.
//!
//! ```text
//! reads      overlay (changed or prefetched rows)  ->  base (snapshot of the engine)
//! put k      writes cur[k], ev[revision], val if large, lease rows; removes gone[k]; updates totals and hashes
//! ```
//! The rows and the state row normally go into one atomic write. A batch larger than `write_bytes_max` takes several
//! writes, with the state row in the last:
//!
//! | crash after | state at open | recovery |
//! |---|---|---|
//! | some writes | events above the state row's revision | they are rolled back (`rollback`), and applied again |
//! | the last write | the state row covers all rows | none |
//!
//! Readers see none of this until the store publishes a view. See `apply` and `txn` for the commands themselves.
//!
//! | module | role |
//! |---|---|
//! | `overlay` | the rows that the batch has read or changed |
//! | `batch_events` | the events that the batch has appended |
//! | `rows` | reads that merge both with the engine's snapshot |
//! | `previous` | what a change needs to know of the record that it replaces |
//! | `prefetch` | bulk reads into the overlay |
//! | `without_events` | the changes of a restore |
//! | `key_cache` | metadata of recently changed keys, which outlives the batch and lets most writes skip a read |

mod batch_events;
pub(crate) mod key_cache;
mod overlay;
mod prefetch;
mod previous;
mod rows;
mod without_events;

pub(crate) use self::prefetch::PrefetchKey;

use self::{
    batch_events::BatchEvents,
    key_cache::{KeyCache, KeyMetadata},
    overlay::{BatchOverlay, MaybeRow},
};
use crate::{
    arena::Arena,
    engine::{Batch, Engine, Family, Rows},
    format::{
        event::{self, Before},
        hash,
        large_values::OUT_OF_LINE_FROM,
        layout,
        record::{Record, Revision, Value, row_hash, value_key},
        state::State,
    },
    history::{
        event_cache::{Change, RECENT_BYTES_MAX},
        reference_window::ReferenceRules,
    },
    mutants,
    options::StoreOptions,
    read::{
        count_index::{self, CountIndex},
        shared::Shared,
    },
    store::{compression::CompressedValues, registry::Registry},
};
use bytes::Bytes;
use proto::{BLOB_REFERENCES_FROM, node::Inherited};
use std::collections::BTreeMap;

/// Memory overhead of a row beyond its key and value.
const ROW_BYTES: usize = 96;

/// Events for the event cache.
type Recent = Vec<Change>;
type Changes = BTreeMap<Bytes, MaybeRow>;

/// The state of a key before a change.
struct PreviousState {
    live: Option<KeyMetadata>,
    /// The key's previous record, encoded. Set only if the new event must embed it.
    row: Option<Bytes>,
    /// The revision of the key's tombstone, if it has one.
    deleted: Option<Revision>,
}

/// One batch being applied.
pub(crate) struct Writer<'s, E: Engine> {
    engine: &'s E,
    shared: &'s Shared,
    pub(crate) registry: &'s mut Registry,
    arena: &'s mut Arena,
    key_cache: &'s mut KeyCache,
    pub(crate) state: State,
    base: E::Snapshot,
    overlays: [BatchOverlay; Family::ALL.len()],
    /// The batch's events. They are kept here instead of in `overlays`.
    events: BatchEvents,
    changed_bytes: usize,
    pub(crate) options: &'s StoreOptions,
    /// The values that the batch's entries have compressed.
    pub(crate) compressed_values: CompressedValues,
    /// Rows of `meta` that are written only in the batch's last write, together with the state row. They have no
    /// events, so recovery could not roll them back after a partial batch.
    deferred: Changes,
    /// The leader's Unix time in milliseconds for the current entry.
    pub(crate) time_ms: u64,
    /// Number of changes made by the current request.
    sub: i64,
    reference_rules: &'s mut ReferenceRules,
    has_far_references: bool,
    /// Bytes of previous values that this batch's deletes embed.
    embedded_bytes: usize,
    events_bytes: usize,
    recent: Recent,
    recent_bytes: usize,
    recent_bytes_max: usize,
    /// Whether the batch has raised the revision. The event cache then restarts, or it would report that nothing
    /// happened in the skipped revisions.
    is_raised: bool,
    /// Whether the batch has changed a key without an event, so that the rest of it must be one write.
    is_atomic: bool,
    /// The change in key count for each gap of the count index.
    counted: BTreeMap<Bytes, i64>,
}

/// A batch that is written and ready to be published.
pub(crate) struct Written<S> {
    pub(crate) state: State,
    pub(crate) snapshot: S,
    /// Bytes written to `ev`.
    pub(crate) events_bytes: usize,
    /// The batch's events, or `None` if the event cache must restart, as when they are too large for it.
    pub(crate) recent: Option<Recent>,
    pub(crate) counted: CountUpdate,
}

/// A pending update to the count index.
pub(crate) struct CountUpdate {
    deltas: BTreeMap<Bytes, i64>,
    splits: Vec<Vec<(Bytes, i64)>>,
}

impl CountUpdate {
    /// Computes new boundaries for the gaps that grew too large. `rows` must already contain the changes.
    pub(crate) fn new<R: Rows>(shared: &Shared, rows: &R, deltas: BTreeMap<Bytes, i64>) -> Self {
        let oversized = shared.read().count_index.oversized_gaps(&deltas);
        let splits = oversized.into_iter().map(|(low, to)| {
            let keys = rows.keys(Family::Cur, &low, to.as_deref());
            count_index::place_boundaries(low.clone(), keys, shared.options.count_index)
        });
        let splits = splits.collect();
        Self { deltas, splits }
    }

    pub(crate) fn add_to(self, count_index: &mut CountIndex) {
        count_index.add(&self.deltas);
        for new_gaps in self.splits {
            count_index.split(new_gaps);
        }
    }
}

impl<'s, E: Engine> Writer<'s, E> {
    pub(crate) fn new(
        engine: &'s E,
        shared: &'s Shared,
        registry: &'s mut Registry,
        (arena, key_cache): (&'s mut Arena, &'s mut KeyCache),
        state: State,
        reference_rules: &'s mut ReferenceRules,
    ) -> Self {
        Self {
            engine,
            shared,
            registry,
            arena,
            key_cache,
            state,
            base: engine.snapshot(),
            overlays: Default::default(),
            events: BatchEvents::default(),
            changed_bytes: 0,
            options: &shared.options,
            compressed_values: CompressedValues::default(),
            deferred: Changes::new(),
            time_ms: 0,
            sub: 0,
            reference_rules,
            has_far_references: false,
            embedded_bytes: 0,
            events_bytes: 0,
            recent: Recent::default(),
            recent_bytes: 0,
            recent_bytes_max: shared.options.event_cache_bytes.min(RECENT_BYTES_MAX),
            is_raised: false,
            is_atomic: false,
            counted: BTreeMap::new(),
        }
    }

    /// Returns the store's revision, including the current request's changes so far.
    pub(crate) fn revision(&self) -> i64 {
        self.state.revision + i64::from(self.sub > 0)
    }

    /// Ends the current request, and advances the revision if it changed anything.
    pub(crate) fn end_request(&mut self) {
        self.state.revision = self.revision();
        self.sub = 0;
    }

    /// Advances the revision to `revision` without an event, unless it is there already. Call it between requests.
    pub(crate) fn skip_to(&mut self, revision: i64) {
        assert!(self.sub == 0, "a request has not ended");
        self.state.revision = self.state.revision.max(revision);
    }

    /// Continues at the higher `revision`, with all history compacted. Call it between requests.
    pub(crate) fn raise_to(&mut self, revision: i64) {
        self.skip_to(revision);
        self.state.compact_revision = revision;
        self.is_raised = true;
    }

    /// Sets a key.
    pub(crate) fn put(&mut self, key: &Bytes, value: Bytes, lease: i64) {
        self.put_inheriting(key, value, lease, None);
    }

    /// Sets a key. If that creates it, it takes the `inherited` creation revision and version.
    pub(crate) fn put_inheriting(&mut self, key: &Bytes, value: Bytes, lease: i64, inherited: Option<Inherited>) {
        let live = self.metadata(key);
        let next = live.map(|live| Inherited {
            create_revision: live.create_revision,
            version: live.version + 1,
        });
        self.put_over(key, live, value, lease, next.or(inherited));
    }

    /// Sets a key with the creation revision and version of `inherited`, whether or not it exists.
    pub(crate) fn put_restored(&mut self, key: &Bytes, value: Bytes, lease: i64, inherited: Inherited) {
        let live = self.metadata(key);
        self.put_over(key, live, value, lease, Some(inherited));
    }

    fn put_over(&mut self, key: &Bytes, live: Option<KeyMetadata>, value: Bytes, lease: i64, kept: Option<Inherited>) {
        let was = PreviousState {
            live,
            row: live.and_then(|live| self.embedded_by_put(key, live)),
            deleted: if live.is_none() {
                self.remove_tombstone(key)
            } else {
                None
            },
        };
        let at = self.next_change();
        let record = Record {
            create_revision: kept.map_or(at.main, |kept| kept.create_revision),
            modified: at,
            version: kept.map_or(1, |kept| kept.version),
            lease,
            value,
        };
        self.change(at, key, Some(&record), &was);
    }

    /// Deletes a live key whose row the caller has read.
    pub(crate) fn delete(&mut self, key: &Bytes, row: &Bytes) {
        let live = self.metadata_of(key, row);
        let embedded = self.embedded_by_delete(live, row);
        self.write_delete(key, live, embedded);
    }

    /// Deletes a key, without reading its record if the cached metadata is sufficient. Returns whether the key existed.
    pub(crate) fn delete_key(&mut self, key: &Bytes) -> bool {
        if let Some(live) = self.sufficient_metadata(key) {
            self.write_delete(key, live, self.blob_reference(live));
        } else if let Some(row) = self.get(Family::Cur, key) {
            self.delete(key, &row);
        } else {
            return false;
        }
        true
    }

    fn write_delete(&mut self, key: &Bytes, live: KeyMetadata, embedded: Option<Bytes>) {
        let at = self.next_change();
        self.set(Family::Gone, key.clone(), Some(layout::event_key(at)));
        self.set(Family::Meta, layout::tombstone_at(at), Some(key.clone()));
        let was = PreviousState {
            live: Some(live),
            row: embedded,
            deleted: None,
        };
        self.change(at, key, None, &was);
    }

    /// Sets a row of `meta`, or deletes it if `row` is `None`. The change is written atomically with the state row.
    pub(crate) fn set_with_state(&mut self, key: Bytes, row: Option<Bytes>) {
        self.deferred.insert(key, row);
    }

    /// Stores a staged chunk. A crash may leave it without the record that counts it, and the replay then stores it again.
    pub(crate) fn set_chunk(&mut self, key: Bytes, row: Bytes) {
        // The sweep finds the chunks by these rows, without reading them.
        self.set(Family::Meta, key.clone(), Some(Bytes::new()));
        self.set(Family::Val, key, Some(row));
    }

    /// Adds the row of a lease, alarm, user or role, and includes it in the state hash.
    pub(crate) fn set_hashed(&mut self, key: Bytes, row: Bytes) {
        self.state.other_hash = self.state.other_hash.wrapping_add(row_hash(&key, &row));
        self.set_with_state(key, Some(row));
    }

    /// Removes a row that [`Writer::set_hashed`] added with the value `row`.
    pub(crate) fn remove_hashed(&mut self, key: Bytes, row: &[u8]) {
        self.state.other_hash = self.state.other_hash.wrapping_sub(row_hash(&key, row));
        self.set_with_state(key, None);
    }

    /// Returns the complete count-index gaps in `[from, to)` and their key count, including this batch's changes.
    pub(crate) fn whole(&self, from: &[u8], to: Option<&[u8]>) -> Option<count_index::WholeGaps> {
        let mut whole = self.shared.read().count_index.whole(from, to)?;
        let within = self.counted.iter().filter(|(low, _)| whole.contains(low));
        whole.keys += within.map(|(_, delta)| delta).sum::<i64>();
        Some(whole)
    }

    /// Writes the remaining rows together with the state row.
    pub(crate) fn finish(mut self) -> Written<E::Snapshot> {
        assert!(self.sub == 0, "a batch ends with a request that has not ended");
        let mut batch = self.take_batch();
        if self.has_far_references
            && let Some(far) = self.reference_rules.far.encode()
        {
            batch.put(Family::Meta, Bytes::from_static(layout::FAR_REFERENCES), far);
        }
        for (key, row) in std::mem::take(&mut self.deferred) {
            match row {
                Some(row) => batch.put(Family::Meta, key, row),
                None => batch.delete(Family::Meta, key),
            }
        }
        if mutants::is("applied-apart") {
            let mut state = Batch::default();
            state.put(Family::Meta, Bytes::from_static(layout::STATE), self.state.encode());
            self.engine.write(&state);
        }
        batch.put(Family::Meta, Bytes::from_static(layout::STATE), self.state.encode());
        self.engine.write(&batch);
        let snapshot = self.engine.snapshot();
        let counted = CountUpdate::new(self.shared, &snapshot, self.counted);
        let recent = (self.recent_bytes <= self.recent_bytes_max && !self.is_raised).then_some(self.recent);
        Written {
            state: self.state,
            snapshot,
            events_bytes: self.events_bytes,
            recent,
            counted,
        }
    }

    pub(crate) fn next_change(&mut self) -> Revision {
        let at = Revision {
            main: self.state.revision + 1,
            sub: self.sub,
        };
        self.sub += 1;
        at
    }

    /// Removes the tombstone of `key` and returns the revision of the delete, or `None` if the key has no tombstone.
    fn remove_tombstone(&mut self, key: &Bytes) -> Option<Revision> {
        let before = layout::revision_of(&self.get(Family::Gone, key)?);
        self.set(Family::Gone, key.clone(), None);
        self.set(Family::Meta, layout::tombstone_at(before), None);
        Some(before)
    }

    fn change(&mut self, at: Revision, key: &Bytes, record: Option<&Record>, was: &PreviousState) {
        let before = match (was.live, &was.row, was.deleted) {
            (Some(_), Some(row), _) => Before::Embedded(row),
            (Some(live), None, _) => Before::Referenced(live.modified),
            (None, _, Some(deleted)) => Before::Deleted(deleted),
            (None, _, None) => Before::Nothing,
        };
        let (mut event, mut row) = event::encode_event(key, record, before, self.reference_rules.floor, self.arena);
        let is = record.zip(row.as_ref());
        let mut is =
            is.map(|(record, row)| KeyMetadata::new(&record.with(Value::Inline(&record.value)), row_hash(key, row)));
        if mutants::is("rotten-row") && at.main % 100 == 0 {
            row = row.as_ref().map(corrupted);
        }
        self.keep_recent(Change { at, row: event.clone() });
        if let (Some(record), Some(is)) = (record, &mut is)
            && self.is_large(record.value.len())
        {
            is.is_blob = true;
            row = Some(self.write_blob(record, is.hash));
            event = event::without_value(&event);
        }
        let lease = |metadata: Option<KeyMetadata>| metadata.map_or(0, |metadata| metadata.lease);
        // A rollback by a release up to 0.4.0 left a value both inline and in its blob.
        if let Some(live) = was.live
            && (live.is_blob || self.is_large(live.value_bytes as usize))
        {
            let value_key = value_key(live.modified, live.value_bytes as usize);
            self.set(Family::Meta, layout::replaced_at(at), Some(value_key));
        }
        self.account(key, was.live, is);
        self.state.events_hash = hash::chained(self.state.events_hash, at, key, is.map(|is| is.hash));
        self.attach(key, lease(was.live), lease(is));
        let event_key = layout::event_key_in(at, self.arena);
        let bytes = event_key.len() + event.len();
        self.events_bytes += bytes;
        self.changed_bytes += ROW_BYTES + bytes;
        self.events.push(event_key, event);
        self.set(Family::Cur, key.clone(), row);
        if self.changed_bytes > self.options.write_bytes_max && !self.is_atomic {
            self.write_partial_batch();
        }
    }

    /// Updates the totals, the count index and the caches for a key whose record changes from `was` to `is`.
    fn account(&mut self, key: &Bytes, was: Option<KeyMetadata>, is: Option<KeyMetadata>) {
        let bytes = |metadata: Option<KeyMetadata>| metadata.map_or(0, |metadata| metadata.live_bytes(key));
        let hash = |metadata: Option<KeyMetadata>| metadata.map_or(0, |metadata| metadata.hash);
        let keys = i64::from(is.is_some()) - i64::from(was.is_some());
        self.state.live_bytes += bytes(is) - bytes(was);
        self.state.keys_total += keys;
        self.state.rows_hash = self.state.rows_hash.wrapping_sub(hash(was)).wrapping_add(hash(is));
        if keys != 0 {
            let boundary = self.shared.read().count_index.boundary_of(key);
            *self.counted.entry(boundary).or_default() += keys;
        }
        self.key_cache.set(key, is);
        let value_bytes = is.map_or(0, |is| is.value_bytes as usize);
        self.shared.value_sizes.set(key, value_bytes);
    }

    fn is_large(&self, value_bytes: usize) -> bool {
        value_bytes >= self.options.out_of_line_bytes_min && self.reference_rules.version >= OUT_OF_LINE_FROM
    }

    /// Stores the value of `record` out of line, and returns the row that refers to it.
    fn write_blob(&mut self, record: &Record, hash: u64) -> Bytes {
        let stored = record.out_of_line((self.reference_rules.version >= BLOB_REFERENCES_FROM).then_some(hash));
        let compressed = self.compressed_values.of(&record.value);
        self.set(
            Family::Val,
            stored.value_key(),
            compressed.or_else(|| Some(record.value.clone())),
        );
        stored.to_row()
    }

    fn attach(&mut self, key: &[u8], was: i64, is: i64) {
        if was != is && was != 0 {
            self.set(Family::Meta, layout::lease_key(was, key), None);
        }
        if was != is && is != 0 {
            self.set(Family::Meta, layout::lease_key(is, key), Some(Bytes::new()));
        }
    }

    fn keep_recent(&mut self, change: Change) {
        self.recent_bytes += change.bytes();
        if self.recent_bytes <= self.recent_bytes_max {
            self.recent.push(change);
        } else {
            // This batch alone exceeds the event cache, so there is no point in keeping its events.
            self.recent = Recent::default();
        }
    }

    fn set(&mut self, family: Family, key: Bytes, row: Option<Bytes>) {
        self.changed_bytes += ROW_BYTES + key.len() + row.as_ref().map_or(0, Bytes::len);
        self.overlays[family as usize].set(key, row);
    }

    fn write_partial_batch(&mut self) {
        let batch = self.take_batch();
        if !batch.is_empty() {
            self.engine.write(&batch);
            self.base = self.engine.snapshot();
        }
    }

    fn take_batch(&mut self) -> Batch {
        let mut batch = Batch::with_capacity(2 * self.recent.len() + self.deferred.len() + 2);
        let mut add = |family, key, row| match row {
            Some(row) => batch.put(family, key, row),
            None => batch.delete(family, key),
        };
        for (key, row) in std::mem::take(&mut self.events).into_rows() {
            add(Family::Ev, key, row);
        }
        for (family, overlay) in Family::ALL.into_iter().zip(std::mem::take(&mut self.overlays)) {
            for (key, row) in overlay.into_changes() {
                add(family, key, row);
            }
        }
        self.changed_bytes = 0;
        batch
    }
}

/// Flips one bit in the row's last byte, which belongs to the value.
fn corrupted(row: &Bytes) -> Bytes {
    let mut row = row.to_vec();
    if let Some(last) = row.last_mut() {
        *last ^= 1;
    }
    row.into()
}
