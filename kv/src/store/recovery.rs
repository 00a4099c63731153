//! Crash recovery when a store opens. Rolls back a partially written batch, and brings the count index up to date. The
//! count index is saved only when the store requests a flush. The engine also flushes automatically, so the saved index
//! can be older than the other rows.

use crate::{
    StoreOptions,
    engine::{Batch, Engine, Family, Rows},
    format::{
        layout,
        record::{Event, EventRef, Record, Revision},
        state::State,
    },
    history::{self, event_cache::EventCache},
    integrity::Hashes,
    read::{
        count_index::{CountIndex, place_boundaries},
        shared::{Recent, Shared},
    },
    store::writer::CountUpdate,
};
use bytes::Bytes;
use std::{collections::BTreeMap, ops::ControlFlow, sync::Arc};

/// Maximum events rolled back per write.
const UNDO_EVENTS: usize = 1024;
/// Maximum total size of the events rolled back per write. The last event may exceed the limit.
const UNDO_BYTES: usize = 2 << 20;

/// Reads the state row.
pub(crate) fn state<R: Rows>(rows: &R) -> State {
    rows.get(Family::Meta, layout::STATE)
        .map_or(State::EMPTY, |row| State::decode(&row))
}

/// Rolls back every event that is newer than the state row's revision, newest first. After a crash during rollback, the
/// next open continues with the remaining events.
pub(crate) fn roll_back_unpublished<E: Engine>(engine: &E) {
    let snapshot = engine.snapshot();
    let published = state(&snapshot).revision;
    let from = layout::revision_key(published + 1);
    let events = snapshot.keys(Family::Ev, &from, None);
    let events: Vec<Revision> = events.map(|key| layout::revision_of(&key)).collect();
    let (mut batch, mut undone, mut bytes) = (Batch::default(), 0, 0);
    for at in events.into_iter().rev() {
        let key = layout::event_key(at);
        let row = snapshot
            .get(Family::Ev, &key)
            .expect("a snapshot has the rows that its scan showed");
        let event = history::event(&snapshot, at, &row);
        let event =
            event.unwrap_or_else(|_| panic!("the previous value of the unpublished event at {at:?} is missing"));
        undo(&event, &mut batch);
        batch.delete(Family::Ev, key);
        (undone, bytes) = (undone + 1, bytes + event.bytes());
        if undone == UNDO_EVENTS || bytes >= UNDO_BYTES {
            engine.write(&std::mem::take(&mut batch));
            (undone, bytes) = (0, 0);
        }
    }
    if !batch.is_empty() {
        engine.write(&batch);
    }
}

/// Adds the changes that undo `event` to `batch`. Keeps the event's blobs, because replaying its Raft entry
/// overwrites them. The key's previous value is restored inline, so it needs no blob.
fn undo(event: &Event, batch: &mut Batch) {
    let lease = |record: &Option<Record>| record.as_ref().map_or(0, |record| record.lease);
    let (was, is) = (lease(&event.prev), lease(&event.record));
    if is != 0 && is != was {
        batch.delete(Family::Meta, layout::lease_key(is, &event.key));
    }
    if was != 0 && is != was {
        batch.put(Family::Meta, layout::lease_key(was, &event.key), Bytes::new());
    }
    if event.record.is_none() {
        batch.delete(Family::Gone, event.key.clone());
        batch.delete(Family::Meta, layout::tombstone_at(event.at()));
    }
    match &event.prev {
        Some(prev) => batch.put(Family::Cur, event.key.clone(), prev.encode()),
        None => batch.delete(Family::Cur, event.key.clone()),
    }
    if let Some(before) = event.before {
        batch.put(Family::Gone, event.key.clone(), layout::event_key(before));
        batch.put(Family::Meta, layout::tombstone_at(before), event.key.clone());
    }
}

/// Builds the shared state: an empty event cache and an up-to-date count index.
pub(crate) fn shared<R: Rows>(rows: &R, state: State, options: &StoreOptions) -> Arc<Shared> {
    let (count_index, deltas) = saved(rows, state).unwrap_or_else(|| (rescanned(rows), Deltas::new()));
    let shared = Shared::new(
        options.read_buffer_bytes,
        Recent {
            event_cache: EventCache::new(state.revision + 1, options.event_cache_bytes),
            count_index,
            revision: state.revision,
            compact_revision: state.compact_revision,
            hold_floor: None,
            hashes: Hashes::default(),
        },
    );
    let update = CountUpdate::new(&shared, rows, deltas);
    update.add_to(&mut shared.write().count_index);
    let counted = shared.read().count_index.total();
    assert!(
        counted == state.keys_total,
        "corrupt counts: {counted} keys in the count index, {} in the state row",
        state.keys_total
    );
    Arc::new(shared)
}

/// The change of each count-index gap's key count, by its lower boundary.
type Deltas = BTreeMap<Bytes, i64>;

/// Returns the saved count index and the changes since it was saved. Returns `None` if those changes are compacted, or
/// if the total is wrong: releases up to 0.4.0 could save a rebuilt index among the rows of its predecessor.
fn saved<R: Rows>(rows: &R, state: State) -> Option<(CountIndex, Deltas)> {
    let counted_at = layout::number_at(&rows.get(Family::Meta, layout::COUNT_INDEX_REVISION)?, 0);
    if state.compact_revision > counted_at + 1 {
        return None;
    }
    let blocks = rows.scan(Family::Meta, &[layout::COUNT_INDEX], Some(&[layout::COUNT_INDEX + 1]));
    let index = CountIndex::from_rows(blocks.map(|(_, row)| row));
    let mut deltas = Deltas::new();
    rows.measure(Family::Ev, &layout::revision_key(counted_at + 1), None, |_, row| {
        let event = EventRef::read(row);
        if event.keys_delta() != 0 {
            *deltas.entry(index.boundary_of(event.key)).or_default() += event.keys_delta();
        }
        ControlFlow::Continue(())
    });
    (index.total() + deltas.values().sum::<i64>() == state.keys_total).then_some((index, deltas))
}

/// Rebuilds the count index by scanning all keys. The next flush replaces all rows of the saved index.
fn rescanned<R: Rows>(rows: &R) -> CountIndex {
    let gaps = place_boundaries(Bytes::new(), rows.keys(Family::Cur, &[], None));
    let saved = rows.keys(Family::Meta, &[layout::COUNT_INDEX], Some(&[layout::COUNT_INDEX + 1]));
    CountIndex::new(gaps).replacing(saved.map(|key| key.slice(1..)).collect())
}
