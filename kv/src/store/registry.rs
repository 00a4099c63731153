//! Small state that the writer keeps in memory because any command may need it: leases (IDs and TTLs, but not their
//! keys), alarms, the membership, users, roles and moved prefixes.
//!
//! This state is also stored in the `meta` column family. Code that changes a lease, alarm, user, role or move must
//! also update `State::other_hash`, using `Writer::set_hashed` and `Writer::remove_hashed`.

use crate::{
    auth::Auth,
    engine::{Engine, Family, Rows, corrupt},
    format::{
        layout,
        state::{Applied, State},
    },
    moved::Moved,
    read::{
        shared::Shared,
        view::{self, View},
    },
};
use prost::Message;
use proto::{
    etcdserverpb::{AlarmMember, AlarmType},
    node::{Lineage, Membership, Place},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Leases, alarms, membership, users and roles, as of the last command applied.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    /// The TTL of each lease, by lease ID.
    pub(crate) leases: BTreeMap<i64, i64>,
    /// The lease clock, or `None` before the first checkpoint.
    pub(crate) lease_clock_ms: Option<u64>,
    /// The reading of the lease clock at which the TTL of a long lease began, by lease ID.
    pub(crate) lease_starts_ms: BTreeMap<i64, u64>,
    /// The leases that can no longer be renewed.
    pub(crate) ended_leases: Arc<BTreeSet<i64>>,
    /// The active alarms, as (alarm type, member ID).
    pub(crate) alarms: BTreeSet<(i32, u64)>,
    /// The member table. It is empty until the store is bootstrapped or replaced by a snapshot.
    pub(crate) membership: Arc<Membership>,
    pub(crate) is_bootstrapped: bool,
    pub(crate) auth: Arc<Auth>,
    pub(crate) moved: Arc<Moved>,
    /// The position of the last entry replayed from the followed cluster's archive.
    pub(crate) followed: Place,
    /// The latest terms as of the last change of term. Use [`Registry::lineage_at`] to read it.
    pub(crate) lineage: Lineage,
}

impl Registry {
    pub(crate) fn open<R: Rows>(rows: &R) -> Self {
        let leases = view::lease_rows(rows)
            .into_iter()
            .map(|lease| (lease.id, lease.ttl))
            .collect();
        let alarms = rows.scan(Family::Meta, &[layout::ALARM], Some(&[layout::ALARM + 1]));
        let alarms = alarms.map(|(key, _)| alarm_of(&key)).collect();
        let ended = rows.keys(Family::Meta, &[layout::ENDED_LEASE], Some(&[layout::ENDED_LEASE + 1]));
        let ended_leases = Arc::new(ended.map(|key| layout::number_at(&key, 1)).collect());
        let membership = stored_membership(rows);
        let is_bootstrapped = membership.is_some();
        let followed = rows.get(Family::Meta, layout::FOLLOWED).map(|row| {
            Place::decode(row).unwrap_or_else(|error| corrupt(format_args!("follow position row: {error}")))
        });
        let lineage = rows
            .get(Family::Meta, layout::LINEAGE)
            .map(|row| Lineage::decode(row).unwrap_or_else(|error| corrupt(format_args!("lineage row: {error}"))));
        Self {
            leases,
            lease_clock_ms: view::lease_clock_ms(rows),
            lease_starts_ms: view::lease_starts_ms(rows).into_iter().collect(),
            ended_leases,
            alarms,
            membership: Arc::new(membership.unwrap_or_default()),
            is_bootstrapped,
            auth: Arc::new(Auth::open(rows)),
            moved: Arc::new(Moved::open(rows)),
            followed: followed.unwrap_or_default(),
            lineage: lineage.unwrap_or_default(),
        }
    }

    /// Returns the latest terms of the entries up to `applied`. An earlier release does not update the stored lineage, so
    /// its terms count only if they end in the term of `applied`.
    pub(crate) fn lineage_at(&self, applied: Applied) -> Lineage {
        let mut lineage = Lineage::ending_at(applied.index, applied.term);
        if self.lineage.terms.last().is_some_and(|last| last.term == applied.term) {
            lineage.terms.clone_from(&self.lineage.terms);
        }
        lineage.forced_ms = self.lineage.forced_ms;
        lineage
    }

    /// Returns a view of `snapshot`, which must have the same state as this registry.
    pub(crate) fn view<E: Engine>(&self, snapshot: E::Snapshot, state: State, shared: &Arc<Shared>) -> Arc<View<E>> {
        Arc::new(View {
            snapshot,
            state,
            membership: self.membership.clone(),
            alarms: Arc::new(self.alarm_members()),
            auth: self.auth.clone(),
            moved: self.moved.clone(),
            leases_total: self.leases.len(),
            ended_leases: self.ended_leases.clone(),
            shared: shared.clone(),
        })
    }

    /// Returns the active alarms in the API's format.
    fn alarm_members(&self) -> Vec<AlarmMember> {
        self.alarms
            .iter()
            .map(|&(alarm, member_id)| AlarmMember { member_id, alarm })
            .collect()
    }

    /// Returns whether any member has this alarm.
    pub(crate) fn has_alarm(&self, alarm: AlarmType) -> bool {
        self.alarms.iter().any(|(active, _)| *active == alarm as i32)
    }
}

/// Returns the membership, or `None` if the store was never bootstrapped.
pub(super) fn stored_membership(rows: &impl Rows) -> Option<Membership> {
    let row = rows.get(Family::Meta, layout::MEMBERSHIP)?;
    Some(Membership::decode(row).unwrap_or_else(|error| corrupt(format_args!("membership row: {error}"))))
}

fn alarm_of(key: &[u8]) -> (i32, u64) {
    let alarm = key
        .get(1..5)
        .and_then(|bytes| bytes.try_into().ok())
        .map(i32::from_be_bytes);
    (
        alarm.unwrap_or_else(|| corrupt(format_args!("alarm row: its key is too short"))),
        layout::number_at(key, 5) as u64,
    )
}
