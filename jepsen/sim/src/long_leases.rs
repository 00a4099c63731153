//! Checks that long leases end on time. Each run grants some, renews them at random, and disturbs the cluster for
//! minutes, often just as a renewal is on its way. It then abandons the leases and waits for their end.
//!
//! ```text
//!   never early  a lease lasts its TTL from its last acknowledged renewal, and 5 minutes from the last election. Time
//!                without a quorum counts toward neither
//!   on time      it lasts no longer than that, counted from its last attempted renewal, plus 5 s, the time that the
//!                elections took, and 10 s for each restart of a leader
//! ```
//! The bounds restate docs/start/guarantees.md. They do not use the replica's constants, so that a change there is noticed.

use checkers::history::{Outcome, Record, Reply, Request};
use proto::{
    LEASE_CLOCK_FROM,
    node::{RaiseVersion, command::Op},
};
use replica::{MemberId, Time};

use crate::{
    clients::PROBES,
    disk::CrashKind,
    liveness::put,
    swarm::{MS, S},
    users::by_root,
    world::{Index, MEMBERS_MAX, World, id_of, trace_event},
};

/// The IDs of the leases, above those of the workloads and below those of the probes.
const IDS: std::ops::Range<i64> = 1 << 59..(1 << 59) + 8;
const DISTURBED_FOR: Time = Time::from_mins(5);
const GRACE: Time = Time::from_mins(5);
const LATE_MAX: Time = Time::from_secs(5);
const LATE_PER_RESTART_MAX: Time = Time::from_secs(10);
/// Allowance for a request's way to the leader, and for the commit of an expiry.
const REQUEST_TIME: Time = Time::from_secs(1);
const POLL: Time = Time::from_millis(50);

#[derive(Clone, Copy, Debug)]
enum Disturbance {
    Transfers,
    LeaderCrashes,
    LeaderIsCutOff,
    /// A follower is down for so many entries that it needs a snapshot, and then gets leadership.
    FollowerFallsBehind,
    AllLosePower,
    AllFreeze,
    AllAreCutOff,
}

const DISTURBANCES: [Disturbance; 7] = [
    Disturbance::Transfers,
    Disturbance::LeaderCrashes,
    Disturbance::LeaderIsCutOff,
    Disturbance::FollowerFallsBehind,
    Disturbance::AllLosePower,
    Disturbance::AllFreeze,
    Disturbance::AllAreCutOff,
];

/// The time by which a disturbance must and may postpone the leases that are older than it.
struct Delay {
    began: Time,
    ended: Time,
    min: Time,
    max: Time,
}

impl World {
    pub fn check_long_leases(&mut self) {
        self.run_until(3 * S);
        self.end_faults();
        // Half of the leases are older than the lease clock.
        let (old, new) = (IDS.step_by(2), IDS.skip(1).step_by(2));
        let mut leases: Vec<(i64, Time)> = old.map(|id| self.grant_long_lease(id)).collect();
        let (leader, version) = (self.await_calm(), LEASE_CLOCK_FROM);
        self.submit_operator_command(leader, by_root(Op::RaiseVersion(RaiseVersion { version })));
        self.await_calm();
        let raised_at = self.now;
        leases.extend(new.map(|id| self.grant_long_lease(id)));

        let (end, mut delays) = (self.now + DISTURBED_FOR, Vec::new());
        let mut elected = (Time::ZERO, self.now);
        while self.now < end {
            // A member that has restarted needs a checkpoint to know the time.
            let pause = self.rng.between(LATE_PER_RESTART_MAX + S, 30 * S);
            self.run_until(self.now + pause);
            let leader = self.await_calm();
            self.renew_some();
            let (began, elections) = (self.now, self.judge.elections);
            delays.push(self.disturb(leader));
            if self.judge.elections > elections {
                elected = (began, self.now);
            }
        }

        let elections = self.judge.elections;
        for (id, ttl) in leases {
            let (acknowledged, attempted) = self.last_renewals(id);
            let earliest = |from: Time, time: Time| {
                let later = delays.iter().filter(|delay| delay.began > from);
                from + time + later.map(|delay| delay.min).sum()
            };
            let latest = |from: Time, time: Time| {
                let later = delays.iter().filter(|delay| delay.ended > from);
                from + time + later.map(|delay| delay.max).sum() + REQUEST_TIME
            };
            let earliest = earliest(acknowledged, ttl).max(earliest(elected.0, GRACE));
            let latest = latest(attempted.max(raised_at), ttl + LATE_MAX).max(latest(elected.1, GRACE));
            self.run_until(self.now.max(latest));
            assert_eq!(self.judge.elections, elections, "an election without a fault");
            let ended = self.judge.ended_at(id);
            assert!(
                ended.is_some_and(|at| (earliest..=latest).contains(&at)),
                "lease {id} of {ttl:?} ended at {ended:?}, not between {earliest:?} and {latest:?}"
            );
        }
    }

    fn grant_long_lease(&mut self, id: i64) -> (i64, Time) {
        self.await_calm();
        let ttl_s = 301 + self.rng.below(600);
        self.send_anywhere(&Request::LeaseGrant {
            id,
            ttl_s: ttl_s as i64,
        });
        self.await_calm();
        (id, Time::from_secs(ttl_s))
    }

    /// Sends some renewals, and runs for about as long as they take.
    fn renew_some(&mut self) {
        for id in IDS {
            if self.rng.permille(100) {
                self.send_anywhere(&Request::LeaseKeepAlive { id });
            }
        }
        let time = self.rng.pick(&[MS, 10 * MS, 100 * MS]);
        let time = self.rng.between(Time::ZERO, time);
        self.run_until(self.now + time);
    }

    /// Disturbs the cluster, and waits until it has recovered.
    fn disturb(&mut self, leader: Index) -> Delay {
        let (began, members) = (self.now, self.members());
        let (disturbance, long) = (self.rng.pick(&DISTURBANCES), self.rng.between(5 * S, 60 * S));
        let follower = (leader + 1) % members;
        trace_event!(self, "{disturbance:?} for {long:?}");
        self.judge.faults += 1;
        // The leader and its followers notice the loss of the quorum only after a timeout.
        let without_quorum = long.saturating_sub(3 * self.swarm.election);
        let (min, max) = match disturbance {
            Disturbance::AllLosePower => {
                (0..members).for_each(|index| self.go_down(index, CrashKind::PowerLost));
                self.run_until(self.now + long);
                (long, self.recover_since(began) + LATE_PER_RESTART_MAX)
            }
            Disturbance::AllFreeze => {
                (0..members).for_each(|index| self.pause(index, long));
                self.run_until(self.now + long);
                (without_quorum, self.recover_since(began))
            }
            _ if members == 1 => (Time::ZERO, Time::ZERO),
            Disturbance::AllAreCutOff => {
                self.cut = [[1; MEMBERS_MAX]; MEMBERS_MAX];
                self.run_until(self.now + long);
                (without_quorum, self.recover_since(began))
            }
            Disturbance::Transfers => (Time::ZERO, (0..10).map(|_| self.transfer_to(None)).sum()),
            Disturbance::LeaderCrashes => {
                self.go_down(leader, CrashKind::Killed);
                (Time::ZERO, self.await_successor(leader))
            }
            Disturbance::LeaderIsCutOff => {
                for other in 0..members {
                    self.cut[leader][other] = 1;
                    self.cut[other][leader] = 1;
                }
                (Time::ZERO, self.await_successor(leader))
            }
            Disturbance::FollowerFallsBehind => {
                self.go_down(follower, CrashKind::Killed);
                for _ in 0..40 {
                    let process = PROBES + self.clients.next as u32;
                    self.send_request(leader, None, process, &put(format!("{PROBES}.{process}")), self.now);
                    self.run_until(self.now + long / 40);
                }
                self.recover_since(began);
                (Time::ZERO, self.transfer_to(Some(follower)) + LATE_PER_RESTART_MAX)
            }
        };
        self.recover_since(began);
        let ended = self.now;
        Delay { began, ended, min, max }
    }

    /// Transfers leadership to `target` or to the next member, and lets it lead briefly. Returns how long the transfer took.
    fn transfer_to(&mut self, target: Option<Index>) -> Time {
        let leader = self.await_calm();
        let (began, target) = (self.now, target.unwrap_or((leader + 1) % self.members()));
        self.request_leader_transfer(leader, Some(id_of(target)));
        self.await_calm();
        let time = self.now - began;
        let leads_for = self.rng.between(MS, 3 * S);
        self.run_until(self.now + leads_for);
        time
    }

    /// Waits until a member other than `leader` leads, and returns how long that took.
    fn await_successor(&mut self, leader: Index) -> Time {
        let began = self.now;
        let successor = |world: &Self| (0..world.members()).find(|index| *index != leader && world.leads(*index));
        self.await_member("no successor is elected", successor);
        self.now - began + POLL
    }

    /// Ends all faults, waits until the cluster works, and returns the time since `began`.
    fn recover_since(&mut self, began: Time) -> Time {
        self.end_faults();
        self.await_calm();
        self.now - began
    }

    /// Waits until no request is pending and all members have applied the whole log of one leader. Returns that leader.
    fn await_calm(&mut self) -> Index {
        self.await_member("the cluster does not recover", |world| {
            let status = |index: Index| Some(world.nodes[index].process.as_ref()?.replica.status());
            let leader = (0..world.members()).find(|index| world.leads(*index))?;
            let expected = (true, Some(MemberId(id_of(leader))), status(leader)?.last_index);
            let follows = |index| status(index).is_some_and(|own| (own.serving, own.leader, own.applied) == expected);
            (world.clients.open.is_empty() && (0..world.members()).all(follows)).then_some(leader)
        })
    }

    fn await_member(&mut self, problem: &str, find: impl Fn(&Self) -> Option<Index>) -> Index {
        let end = self.now + 60 * S;
        loop {
            self.run_until(self.now + POLL);
            if let Some(member) = find(self) {
                return member;
            }
            assert!(self.now < end, "{problem}");
        }
    }

    fn send_anywhere(&mut self, request: &Request) {
        let (at, process) = (self.random_node(), PROBES + self.clients.next as u32);
        self.send_request(at, None, process, request, self.now);
    }

    /// Returns when the last acknowledged grant or renewal of a lease was sent, and by when the last attempt was over.
    fn last_renewals(&self, lease: i64) -> (Time, Time) {
        let (mut acknowledged, mut attempted) = (Time::ZERO, Time::ZERO);
        for record in &self.judge.history {
            let Record::Operation(operation) = record else { continue };
            if !matches!(operation.request, Request::LeaseGrant { id, .. } | Request::LeaseKeepAlive { id } if id == lease)
            {
                continue;
            }
            let sent = Time::from_nanos(operation.invoked);
            if let Outcome::Ok(Reply::LeaseGrant { ttl_s: 1.., .. } | Reply::LeaseKeepAlive { ttl_s: 1.., .. }) =
                operation.outcome
            {
                acknowledged = acknowledged.max(sent);
            }
            // A request without an outcome took effect before its member crashed, if at all.
            let is_over = operation.returned != checkers::history::NEVER;
            attempted = attempted.max(if is_over {
                Time::from_nanos(operation.returned)
            } else {
                sent + REQUEST_TIME
            });
        }
        (acknowledged, attempted)
    }
}
