//! Checks of elections and leader placement, once the faults have stopped.
//!
//! ```text
//!   placement  leadership reaches the best healthy zone within the backoff, and each new leader has a better rank
//!   quiet      afterwards no election takes place, whatever the delays
//!   failover   after the loss of the leader's zone, an entry commits within a bounded time and number of terms
//!   drain      a drained leader hands over without waiting for any backoff
//! ```
//! The bounds restate docs/reference/failures.md. They do not use the replica's constants, so that a change there is noticed.

use proto::node::change_zones::Change;
use replica::{MemberId, RaftStatus, Time};

use super::{Outage, operator::PREFERRED_MAX, zone_name};
use crate::{
    clients::PROBES,
    liveness::put,
    swarm::{MS, S},
    world::{Index, World, id_of, trace_event},
};

/// Time for which a member must be healthy before placement chooses it. It doubles with each failure.
pub const HEALTHY_FOR: Time = Time::from_secs(5);
const HEALTHY_FOR_MAX: Time = Time::from_mins(5);
/// Maximum number of placement transfers after the last fault: one out of a drained zone, and one per preferred zone.
const TRANSFERS_MAX: u64 = 1 + PREFERRED_MAX;
const FAILOVER_TERMS_MAX: u64 = 2;
const QUIET: Time = Time::from_secs(6);
/// Interval at which the checks look at the members.
pub const POLL: Time = Time::from_millis(20);

impl World {
    /// Ends the faults and runs the checks. Afterwards the leader is in the best zone, and a zone may still be down.
    pub fn check_zones(&mut self) {
        self.end_faults();
        let (transfers, zone) = (self.zones.counts.transfers, self.random_zone());
        if self.survives_loss_of(zone) && self.rng.permille(300) {
            let outage = self.rng.pick(&Outage::ALL);
            self.lose_zone(zone, outage);
        }
        // Late frames and slow fsyncs of the fault phase take up to 1 s.
        self.run_until(self.now + 2 * S);
        let within = 20 * S + 40 * self.round_trip();
        self.wait_for(within, "the cluster is not ready after the faults", |world| {
            world.zones.is_set_up && world.is_idle()
        });
        self.settle();
        self.stay_quiet();
        let transfers = self.zones.counts.transfers - transfers;
        assert!(
            transfers <= TRANSFERS_MAX,
            "{transfers} placement transfers after the last fault"
        );
        if self.zones.lost.is_some() {
            self.restore_zone();
            self.settle();
        }
        match self.rng.below(8) {
            0 | 1 => self.check_drain(),
            2 => self.check_flapping_zone(),
            3 => self.check_slow_zone(),
            _ => {}
        }
        self.check_failover();
        // The probes need every running member to be connected.
        if self.sound() != self.healthy() {
            self.restore_zone();
            self.settle();
        }
    }

    /// Waits until the leader is in the best healthy zone, and returns the leader.
    pub(super) fn settle(&mut self) -> Index {
        let mut leader = self.await_leader();
        let best = self.healthy().into_iter().map(|index| self.rank(index)).min();
        while Some(self.rank(leader)) > best {
            let doublings = self.process(leader).placements.recent_failures.min(16);
            let backoff = (HEALTHY_FOR * (1 << doublings)).min(HEALTHY_FOR_MAX);
            let next = self.await_transfer(leader, backoff + 3 * S + 16 * self.round_trip());
            assert!(
                self.rank(next) < self.rank(leader),
                "leadership moved from member {leader} to member {next}, whose zone is no better"
            );
            self.zones.counts.moves += 1;
            leader = next;
        }
        trace_event!(self, "leadership has settled at {leader}");
        self.zones.counts.settled_without_zone += u64::from(self.zones.lost.is_some());
        leader
    }

    /// Waits until `leader` has handed over in a single term, and returns its successor.
    fn await_transfer(&mut self, leader: Index, within: Time) -> Index {
        let term = self.status(leader).term;
        self.wait_for(within, "leadership does not move to a better zone", |world| {
            !world.leads(leader)
        });
        let next = self.await_leader();
        let terms = self.status(next).term - term;
        assert_eq!(terms, 1, "the transfer from {leader} to {next} took several terms");
        next
    }

    /// Checks that the leader and the term stay the same in an idle cluster.
    fn stay_quiet(&mut self) {
        let leader = self.await_leader();
        let (term, end) = (self.status(leader).term, self.now + QUIET);
        while self.now < end {
            self.run_until(self.now + POLL);
            assert!(
                self.agreed_leader() == Some(leader) && self.status(leader).term == term,
                "an election in a quiet period of term {term}: {}",
                self.describe()
            );
        }
        self.zones.counts.far_quiet_periods += u64::from(self.swarm.latency >= 100 * MS);
    }

    /// Loses the leader's zone, if a quorum remains. Leaves the zone lost.
    fn check_failover(&mut self) {
        let leader = self.settle();
        let zone = self.zone_of(leader);
        if !self.survives_loss_of(zone) {
            return;
        }
        // Let every member measure its round trips. Then leave writes in flight, so that the logs differ.
        self.stay_quiet();
        for _ in 0..self.rng.below(4) {
            self.write_at(leader);
            let pause = self.rng.between(MS, self.swarm.latency);
            self.run_until(self.now + pause);
        }
        let (term, outage) = (self.status(leader).term, self.rng.pick(&Outage::ALL));
        self.lose_zone(zone, outage);
        let applied_term = |world: &Self| {
            let processes = world
                .healthy()
                .into_iter()
                .flat_map(|index| &world.nodes[index].process);
            let terms = processes.map(|process| process.store().applied().term);
            terms.max().unwrap_or_default()
        };
        let within = 2 * self.election_timeout() + 6 * self.round_trip();
        self.wait_for(within, "nothing commits after the loss of the leader's zone", |world| {
            applied_term(world) > term
        });
        let terms = applied_term(self) - term;
        assert!(
            terms <= FAILOVER_TERMS_MAX,
            "the loss of the leader's zone ({outage:?}) took {terms} terms"
        );
        self.zones.counts.failovers += 1;
        self.zones.counts.failover_terms += terms;
        self.settle();
        self.wait_for(within + 8 * S, "requests are still pending", Self::is_idle);
    }

    /// Drains and undrains the leader's zone, if a quorum remains.
    fn check_drain(&mut self) {
        self.undrain_all();
        let leader = self.settle();
        let zone = self.zone_of(leader);
        if !self.survives_loss_of(zone) {
            return;
        }
        self.stay_quiet();
        self.change_zones(leader, Change::Drain(zone_name(zone)));
        let next = self.await_transfer(leader, 500 * MS + 4 * self.round_trip());
        assert_ne!(self.zone_of(next), zone, "member {next} leads in a drained zone");
        self.zones.counts.drains += 1;
        self.undrain_all();
    }

    pub(super) fn undrain_all(&mut self) {
        for zone in self.judge.tables().last().drained_zones.clone() {
            self.apply_zone_change(Change::Undrain(zone));
        }
    }

    /// Submits a change to the settled cluster, and waits until the leader has applied it.
    pub(super) fn apply_zone_change(&mut self, change: Change) {
        let leader = self.settle();
        self.change_zones(leader, change);
        let within = S + 4 * self.round_trip();
        self.wait_for(within, "a change of zones is not applied", |world| {
            world.clients.open.is_empty()
        });
    }

    pub(super) fn write_at(&mut self, index: Index) {
        let next = self.clients.next;
        let request = put(format!("{PROBES}.{next}"));
        self.send_request(index, None, PROBES + next as u32, &request, self.now);
    }

    fn await_leader(&mut self) -> Index {
        let within = 4 * self.election_timeout() + 8 * self.round_trip();
        self.wait_for(within, "there is no leader", |world| world.agreed_leader().is_some());
        self.agreed_leader().expect("the wait has ended")
    }

    pub(super) fn wait_for(&mut self, within: Time, problem: &str, is_done: impl Fn(&Self) -> bool) {
        let end = self.now + within;
        while !is_done(self) {
            assert!(self.now < end, "{problem} within {within:?}: {}", self.describe());
            self.run_until(end.min(self.now + POLL));
        }
    }

    /// Returns the leader, if it is healthy and all healthy members follow it.
    pub(super) fn agreed_leader(&self) -> Option<Index> {
        let healthy = self.healthy();
        let is_followed = |leader: &Index| {
            healthy
                .iter()
                .all(|index| self.status(*index).leader == Some(MemberId(id_of(*leader))))
        };
        healthy.iter().copied().find(is_followed)
    }

    /// Returns whether there is a leader, no request is pending, and the healthy members have applied the whole log.
    pub(super) fn is_idle(&self) -> bool {
        let Some(leader) = self.agreed_leader() else {
            return false;
        };
        let last = self.status(leader).last_index;
        let is_current = |index: Index| self.status(index).serving && self.status(index).applied == last;
        self.clients.open.is_empty() && self.healthy().into_iter().all(is_current)
    }

    /// Returns the members outside the lost zone.
    fn healthy(&self) -> Vec<Index> {
        let all = (0..self.members()).filter(|index| self.belongs(*index));
        all.filter(|index| Some(self.zone_of(*index)) != self.zones.lost)
            .collect()
    }

    pub(super) fn status(&self, index: Index) -> &RaftStatus {
        let process = self.nodes[index].process.as_ref();
        process.expect("a healthy member runs").replica.status()
    }

    pub(super) fn rank(&self, index: Index) -> usize {
        self.judge.tables().last().leader_rank(id_of(index))
    }

    /// Returns the longest round-trip time, including the delay of up to 1 ms that every frame has.
    fn round_trip(&self) -> Time {
        2 * (self.swarm.latency + MS)
    }

    pub(super) fn election_timeout(&self) -> Time {
        (4 * self.round_trip()).max(500 * MS)
    }

    pub(super) fn describe(&self) -> String {
        let member = |index: Index| {
            let RaftStatus { role, term, .. } = self.status(index);
            let (zone, rank) = (self.zone_of(index), self.rank(index));
            format!("{index} is {role:?} in term {term}, zone {zone}, rank {rank}")
        };
        let members: Vec<String> = self.healthy().into_iter().map(member).collect();
        format!("at {:?}, {}", self.now, members.join("; "))
    }
}
