//! Reads the few rows that tell whether a member may start, without the cost and the writes of opening the store.

use proto::node::Membership;

use super::{loading, registry};
use crate::{
    engine::{Family, Rows},
    format::{layout, state::Applied},
};

/// A summary of a stored state.
#[derive(Debug)]
pub struct StateSummary {
    pub applied: Applied,
    pub membership: Membership,
    pub has_alarm: bool,
    /// Whether a crash has left part of a batch. Opening the store writes only in that case, to roll it back.
    pub needs_rollback: bool,
}

impl StateSummary {
    /// Reads the summary. Panics on a corrupt row.
    pub fn read(rows: &impl Rows) -> Self {
        let state = loading::state(rows);
        let has_row = |family, from: &[u8], to: Option<&[u8]>| rows.keys(family, from, to).next().is_some();
        Self {
            applied: state.applied,
            membership: registry::stored_membership(rows).unwrap_or_default(),
            has_alarm: has_row(Family::Meta, &[layout::ALARM], Some(&[layout::ALARM + 1])),
            needs_rollback: has_row(Family::Ev, &layout::revision_key(state.revision + 1), None),
        }
    }
}
