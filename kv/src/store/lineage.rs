//! Stores the terms of the applied entries, which `proto/src/lineage.rs` compares.
//!
//! One row holds the latest terms. Each earlier term has a row of its own, so that an election writes a bounded amount.
//! The rows are not part of the state hash. 0.6.0 ignores those of earlier terms and adds none, so they can have gaps.

use crate::{
    engine::{Engine, Family, Rows, corrupt},
    format::layout,
    read::view::View,
    store::writer::Writer,
};
use bytes::Bytes;
use prost::Message;
use proto::{
    EXCERPT_TERMS,
    node::{Lineage, TermStart},
};

/// Records the first entry of a term.
pub(super) fn begin_term<E: Engine>(writer: &mut Writer<'_, E>, start: TermStart) {
    let mut lineage = writer.registry.lineage_at(writer.state.applied);
    lineage.begin_term(start);
    let revisions = &mut lineage.start_revisions;
    if writer.registry.lineage.last_term().term == writer.state.applied.term {
        revisions.clone_from(&writer.registry.lineage.start_revisions);
    }
    revisions.push(writer.state.revision);
    revisions.drain(..revisions.len().saturating_sub(lineage.terms.len().min(EXCERPT_TERMS)));
    while lineage.terms.len() > EXCERPT_TERMS {
        let oldest = lineage.terms.remove(0);
        let row = Lineage {
            terms: vec![oldest],
            last_index: lineage.terms[0].index - 1,
            ..Lineage::default()
        };
        writer.set_with_state(layout::earlier_term(oldest.index), Some(row.encode_to_vec().into()));
    }
    writer.set_with_state(
        Bytes::from_static(layout::LINEAGE),
        Some(lineage.encode_to_vec().into()),
    );
    writer.registry.lineage = lineage;
}

impl<E: Engine> View<E> {
    /// Returns the latest terms of the applied entries, with the revisions at which they began.
    pub fn latest_terms(&self) -> Option<Lineage> {
        let row = self.snapshot.get(Family::Meta, layout::LINEAGE)?;
        let lineage = Lineage::decode(row).unwrap_or_else(|error| corrupt(format_args!("row of the terms: {error}")));
        (lineage.last_term().term == self.applied().term).then_some(lineage)
    }
}

/// Extends the lineage of the `latest` terms with the earlier ones, as far back as they have no gap.
pub(super) fn with_earlier_terms(rows: &impl Rows, mut latest: Lineage) -> Lineage {
    let (mut terms, mut next_index) = (Vec::new(), 0);
    for (_, row) in rows.scan(Family::Meta, &[layout::EARLIER_TERM], Some(&[layout::EARLIER_TERM + 1])) {
        let row = Lineage::decode(row).unwrap_or_else(|error| corrupt(format_args!("row of a term: {error}")));
        if row.last_term().index != next_index {
            terms.clear();
        }
        terms.push(row.last_term());
        next_index = row.last_index + 1;
    }
    if latest.terms.first().is_some_and(|first| first.index == next_index) {
        latest.terms.splice(..0, terms);
    }
    latest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LogEntry, MemoryEngine, Store, StoreOptions, engine::Batch};

    /// Returns a store that has applied `count` terms of 2 entries each.
    fn store_with_terms(count: u64) -> Store<MemoryEngine> {
        let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
        for index in 1..=2 * count {
            store.apply(&[LogEntry {
                index,
                term: index.div_ceil(2),
                ..LogEntry::default()
            }]);
        }
        store
    }

    fn terms(store: &Store<MemoryEngine>) -> Vec<u64> {
        store.lineage().terms.iter().map(|start| start.term).collect()
    }

    #[test]
    fn all_terms_are_kept_in_bounded_rows_outside_the_state_hash() {
        let store = store_with_terms(200);
        assert_eq!(store.registry.lineage.terms.len(), EXCERPT_TERMS);
        assert_eq!(store.state.other_hash, store_with_terms(0).state.other_hash);
        let reopened = Store::open(store.engine().clone(), StoreOptions::default());
        assert_eq!(terms(&reopened), (0..=200).collect::<Vec<_>>());
    }

    #[test]
    fn latest_terms_have_their_revisions() {
        let lineage = store_with_terms(200).view().latest_terms().unwrap();
        assert_eq!(lineage.last_term().term, 200);
        assert_eq!(lineage.start_revisions, [1; EXCERPT_TERMS]);
    }

    #[test]
    fn terms_before_a_gap_are_unknown() {
        for missing in [50, 136] {
            let (store, mut batch) = (store_with_terms(200), Batch::default());
            batch.delete(Family::Meta, layout::earlier_term(2 * missing - 1));
            store.engine().write(&batch);
            assert_eq!(terms(&store), (missing + 1..=200).collect::<Vec<_>>());
        }
    }
}
