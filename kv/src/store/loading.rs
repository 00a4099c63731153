//! Brings the count index up to date when a store opens. The index is saved only when the store requests a flush. The
//! engine also flushes automatically, so the saved index can be older than the other rows.

use crate::{
    engine::{Family, Rows, corrupt},
    format::{event::EventRef, layout, state::State},
    history::event_cache::EventCache,
    integrity::Hashes,
    options::{Spacing, StoreOptions},
    read::{
        count_index::{CountIndex, place_boundaries},
        shared::{Recent, Shared},
    },
    store::writer::CountUpdate,
};
use bytes::Bytes;
use std::{collections::BTreeMap, ops::ControlFlow, sync::Arc};

/// Reads the state row.
pub(crate) fn state<R: Rows>(rows: &R) -> State {
    rows.get(Family::Meta, layout::STATE)
        .map_or(State::EMPTY, |row| State::decode(&row))
}

/// Builds the shared state: an empty event cache and an up-to-date count index.
pub(crate) fn shared<R: Rows>(rows: &R, state: State, options: &StoreOptions) -> Arc<Shared> {
    let spacing = options.count_index;
    let (count_index, deltas) =
        saved(rows, state, spacing).unwrap_or_else(|| (rescanned(rows, spacing), Deltas::new()));
    let shared = Shared::new(
        *options,
        Recent {
            event_cache: EventCache::new(state.revision + 1, options.event_cache_bytes),
            count_index,
            revision: state.revision,
            compact_revision: state.compact_revision,
            hold_floor: None,
            history_pin: Arc::default(),
            hashes: Hashes::default(),
        },
    );
    let update = CountUpdate::new(&shared, rows, deltas);
    update.add_to(&mut shared.write().count_index);
    let counted = shared.read().count_index.total();
    if counted != state.keys_total {
        corrupt(format_args!(
            "counts: {counted} keys in the count index, {} in the state row",
            state.keys_total
        ));
    }
    Arc::new(shared)
}

/// The change of each count-index gap's key count, by its lower boundary.
type Deltas = BTreeMap<Bytes, i64>;

/// Returns the saved count index and the changes since it was saved. Returns `None` if those changes are compacted, or
/// if the index is malformed or miscounts. Releases up to 0.4.0 could save a rebuilt index among its predecessor's rows.
fn saved<R: Rows>(rows: &R, state: State, spacing: Spacing) -> Option<(CountIndex, Deltas)> {
    let counted_at = i64::from_be_bytes(*rows.get(Family::Meta, layout::COUNT_INDEX_REVISION)?.first_chunk()?);
    if !(state.compact_revision.max(1) - 1..=state.revision).contains(&counted_at) {
        return None;
    }
    let blocks = rows.scan(Family::Meta, &[layout::COUNT_INDEX], Some(&[layout::COUNT_INDEX + 1]));
    let index = CountIndex::from_rows(blocks.map(|(_, row)| row), spacing)?;
    let mut deltas = Deltas::new();
    rows.visit(Family::Ev, &layout::revision_key(counted_at + 1), None, |_, row| {
        let event = EventRef::read(row);
        if event.keys_delta() != 0 {
            *deltas.entry(index.boundary_of(event.key)).or_default() += event.keys_delta();
        }
        ControlFlow::Continue(())
    });
    let is_possible = deltas.iter().all(|(low, delta)| index.keys_at(low) + delta >= 0);
    (is_possible && index.total() + deltas.values().sum::<i64>() == state.keys_total).then_some((index, deltas))
}

/// Rebuilds the count index by scanning all keys. The next flush replaces all rows of the saved index.
fn rescanned<R: Rows>(rows: &R, spacing: Spacing) -> CountIndex {
    let gaps = place_boundaries(Bytes::new(), rows.keys(Family::Cur, &[], None), spacing);
    let saved = rows.keys(Family::Meta, &[layout::COUNT_INDEX], Some(&[layout::COUNT_INDEX + 1]));
    CountIndex::new(gaps, spacing).replacing(saved.map(|key| key.slice(1..)).collect())
}
