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
        count_index::CountIndex,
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
    let State {
        revision,
        compact_revision,
        ..
    } = state;
    let event_cache = EventCache::new(revision + 1, options.event_cache_bytes);
    let counted_at = rows
        .get(Family::Meta, layout::COUNT_INDEX_REVISION)
        .map(|row| layout::number_at(&row, 0));
    let count_index = match counted_at {
        Some(counted_at) if compact_revision <= counted_at + 1 => CountIndex::from_rows(
            rows.scan(Family::Meta, &[layout::COUNT_INDEX], Some(&[layout::COUNT_INDEX + 1]))
                .map(|(_, row)| row),
        ),
        _ => {
            let shared = Shared::new(
                options.read_buffer_bytes,
                Recent {
                    event_cache,
                    count_index: rescanned(rows),
                    revision,
                    compact_revision,
                    hold_floor: None,
                    hashes: Hashes::default(),
                },
            );
            return checked(shared, state);
        }
    };
    let shared = Shared::new(
        options.read_buffer_bytes,
        Recent {
            event_cache,
            count_index,
            revision,
            compact_revision,
            hold_floor: None,
            hashes: Hashes::default(),
        },
    );
    let deltas = since(rows, &shared, counted_at.unwrap_or_default());
    let counted = CountUpdate::new(&shared, rows, deltas);
    counted.add_to(&mut shared.write().count_index);
    checked(shared, state)
}

/// Rebuilds the count index by scanning all keys.
fn rescanned<R: Rows>(rows: &R) -> CountIndex {
    CountIndex::new(crate::read::count_index::place_boundaries(
        Bytes::new(),
        rows.keys(Family::Cur, &[], None),
    ))
}

/// Returns how much the key count of each count-index gap has changed since `revision`.
fn since<R: Rows>(rows: &R, shared: &Shared, revision: i64) -> BTreeMap<Bytes, i64> {
    let from = layout::revision_key(revision + 1);
    let mut deltas = BTreeMap::new();
    rows.measure(Family::Ev, &from, None, |_, row| {
        let event = EventRef::read(row);
        if event.keys_delta() != 0 {
            let boundary = shared.read().count_index.boundary_of(event.key);
            *deltas.entry(boundary).or_default() += event.keys_delta();
        }
        ControlFlow::Continue(())
    });
    deltas
}

fn checked(shared: Shared, state: State) -> Arc<Shared> {
    let counted = shared.read().count_index.total();
    assert!(
        counted == state.keys_total,
        "corrupt counts: {counted} keys in the count index, {} in the state row",
        state.keys_total
    );
    Arc::new(shared)
}
