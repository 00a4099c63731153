//! The commands that set up and change zones. As in a real cluster, they are proposed while faults are injected.

use std::sync::Arc;

use proto::{
    LEASE_CLOCK_FROM,
    node::{ChangeZones, LabelMember, Membership, RaiseVersion, ZoneNames, change_zones::Change, command::Op},
};

use super::{Zone, ZoneEvent, zone_name, zones_differ};
use crate::{
    swarm::MS,
    users::by_root,
    world::{Event, Index, World, id_of, trace_event},
};

/// Maximum length of the list of preferred zones.
pub const PREFERRED_MAX: u64 = 3;

impl World {
    /// Raises the cluster version, labels the members, and sets the first preferred zones. Repeats each step until it
    /// is applied.
    pub(super) fn set_up_zones(&mut self) {
        let table = Arc::clone(self.judge.tables().last());
        let is_unlabelled = |index: &Index| table.member(id_of(*index)).is_some_and(|member| member.zone.is_empty());
        let unlabelled: Vec<Index> = (0..self.members()).filter(is_unlabelled).collect();
        let at = self.random_node();
        if table.version < LEASE_CLOCK_FROM {
            let version = LEASE_CLOCK_FROM;
            self.submit_operator_command(at, by_root(Op::RaiseVersion(RaiseVersion { version })));
        } else if !unlabelled.is_empty() {
            for index in unlabelled {
                let (id, zone) = (id_of(index), zone_name(self.zone_of(index)));
                self.submit_operator_command(at, by_root(Op::LabelMember(LabelMember { id, zone })));
            }
        } else if table.preferred_zones.is_empty() {
            let preferred = self.random_preference();
            self.change_zones(at, preferred);
        } else {
            self.zones.is_set_up = true;
            return;
        }
        self.after(300 * MS + 4 * self.swarm.latency, Event::Zone(ZoneEvent::SetUp));
    }

    /// Returns a random list of preferred zones, which is sometimes empty.
    pub(super) fn random_preference(&mut self) -> Change {
        let count = self.rng.pick(&[0, 1, 1, 2, 2, PREFERRED_MAX, PREFERRED_MAX]);
        let zones: Vec<Zone> = (0..count).map(|_| self.random_zone()).collect();
        prefer(&zones)
    }

    pub(super) fn change_zones(&mut self, at: Index, change: Change) {
        trace_event!(self, "{at} is asked for {change:?}");
        let change = Some(change);
        self.submit_operator_command(at, by_root(Op::ChangeZones(ChangeZones { change })));
    }

    /// Records the member table after an entry that is no membership change. Called the first time that any member
    /// applies the entry. Checks that the voters outside the drained zones are a quorum.
    pub fn zones_changed(&mut self, index: u64, table: &Arc<Membership>) {
        let last = self.judge.tables().last();
        let (preferred, drained) = (&table.preferred_zones, &table.drained_zones);
        if zones_differ(table, last) {
            trace_event!(
                self,
                "since {index}, {preferred:?} are preferred and {drained:?} drained"
            );
            self.zones.counts.changes += 1;
        }
        // A member that gets its label later can join a zone that is already drained.
        if drained.len() > last.drained_zones.len() {
            let remaining = table.members.iter().filter(|member| !drained.contains(&member.zone));
            assert!(
                2 * remaining.count() > table.members.len(),
                "draining {drained:?} leaves no quorum"
            );
        }
        self.judge.branches[0].tables.push(index, table);
    }
}

pub fn prefer(zones: &[Zone]) -> Change {
    let zones = zones.iter().copied().map(zone_name).collect();
    Change::Prefer(ZoneNames { zones })
}
