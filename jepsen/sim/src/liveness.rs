//! The liveness phase: after the faults end, a quorum must make progress within fixed bounds. The final state is then
//! compared with all acknowledged writes.

use proto::Error;
use replica::{MemberId, RaftStatus, Time};

use super::{
    clients::{PROBES, PendingOp, RequestKind},
    members::{add, reconfigure},
    swarm::{MS, S},
    world::{Index, World, id_of},
};
use checkers::{
    history::{Final, Outcome, Range, Record, Reply, Request, Txn},
    workload,
};
use std::collections::BTreeSet;

/// Lease ids of the probes start here, above those of the workloads.
const PROBE_LEASES: i64 = 1 << 60;
/// TTL of a probe's lease. It is longer than the liveness phase, so that the lease ends only when the probe revokes it.
const PROBE_TTL_S: i64 = 600;
/// Number of one-way network delays between an election and a follower starting to serve. Committing the leader's first
/// entry takes 2, a read index round that is already in flight takes 2, and the follower's own read takes 4.
const STARTUP_READ_HOPS: u32 = 8;
/// Number of one-way network delays until all members follow the target of a transfer. The vote takes 2, the first
/// append 1, and 1 more covers the fsyncs.
const TRANSFER_HOPS: u32 = 4;

/// Returns whether a request to a healed cluster had the expected outcome.
pub fn is_completed(open: &PendingOp, outcome: &Outcome) -> bool {
    match (&open.asked, outcome) {
        // The probe adds a member that already exists. The leader must propose the change, and applying it must fail.
        (RequestKind::Change(_), _) => *outcome == Outcome::Failed(Error::MemberExist.text().to_owned()),
        (_, Outcome::Ok(Reply::LeaseKeepAlive { ttl_s, .. } | Reply::LeaseTimeToLive { ttl_s, .. })) => *ttl_s > 0,
        _ => matches!(outcome, Outcome::Ok(_)),
    }
}

impl World {
    /// Heals the cluster, and checks that it elects a leader, completes every kind of request on every member, and
    /// converges. With the default timing flags and a fast network, the election must finish within 2 s.
    pub fn live(&mut self) {
        if self.auto.is_some() {
            self.converge();
        }
        let healed = self.now;
        self.heal();
        // Apply entries quickly until there is a leader, so that the time limit for the election does not depend on how
        // many unapplied entries the faults left behind.
        let healthy_apply = std::mem::replace(&mut self.swarm.healthy_apply, MS / 20);
        let leader_within = self.leader_within();
        self.run_until_settled(healed + leader_within);
        self.check_leader(leader_within);
        self.await_serving();
        let elected = self.now;
        self.swarm.healthy_apply = healthy_apply;
        self.clients.probes_from = Some(self.clients.next);
        for _ in 0..4 {
            self.probe_all(|_, value| vec![put(value), get()]);
            self.run_until(self.now + 10 * MS);
        }
        self.await_responses();
        self.probe_all(|id, value| {
            let txn = Txn {
                success: vec![put(value), get()],
                ..Txn::default()
            };
            vec![Request::LeaseGrant { id, ttl_s: PROBE_TTL_S }, Request::Txn(txn)]
        });
        self.await_responses();
        self.probe_all(|id, _| vec![Request::LeaseKeepAlive { id }, Request::LeaseTimeToLive { id }]);
        self.await_responses();
        self.probe_all(|id, _| vec![Request::LeaseRevoke { id }, delete()]);
        self.await_responses();
        // Wait, because a membership change needs a quorum that has been reachable for 5 s. The workloads' leases
        // expire during the wait.
        self.run_until(self.now.max(elected + 8 * S));
        for index in self.sound() {
            self.submit_operator_command(index, reconfigure(add(id_of(index), true)));
            self.await_responses();
        }
        self.run_until(self.now + self.scaled_timeout(2 * S));
        self.check_end();
    }

    /// Returns the time that a healed cluster may take to elect a leader.
    fn leader_within(&self) -> Time {
        self.swarm.stretched(2 * S) + 20 * self.swarm.latency
    }

    /// Runs the simulation until `end`. A slow leader may hand over just then, and that transfer may finish.
    fn run_until_settled(&mut self, end: Time) {
        let transfer_time = TRANSFER_HOPS * self.swarm.latency;
        let transfers = |world: &Self| world.statuses().map(|status| status.leader_transfers).sum::<u64>();
        self.run_until(end - transfer_time);
        let before = transfers(self);
        self.run_until(end);
        if transfers(self) > before {
            self.run_until(end + transfer_time);
        }
    }

    /// Sends probe requests to every member that is not permanently down. The `requests` closure builds the requests
    /// from a lease ID that is unique to the member, and a unique value to write.
    fn probe_all(&mut self, requests: impl Fn(i64, String) -> Vec<Request>) {
        for index in self.sound() {
            let value = format!("{PROBES}.{}", self.clients.next);
            for request in requests(PROBE_LEASES + index as i64, value) {
                let process = PROBES + self.clients.next as u32;
                self.send_request(index, None, process, &request, self.now);
            }
        }
    }

    /// Runs the simulation until no request is pending. Every request has a deadline, so a request that is still
    /// pending after its deadline has been lost.
    fn await_responses(&mut self) {
        let end = self.now + self.scaled_timeout(8 * S);
        while !self.clients.open.is_empty() && self.now < end {
            self.run_until(self.now + 20 * MS);
        }
        let open: Vec<_> = self.clients.open.values().map(|open| &open.request).collect();
        assert!(open.is_empty(), "unanswered: {open:?}");
        let failed = &self.clients.failed_probes;
        assert!(failed.is_empty(), "a healed cluster refused: {failed:?}");
    }

    fn statuses(&self) -> impl Iterator<Item = &RaftStatus> {
        self.sound().into_iter().map(|index| {
            let process = self.nodes[index].process.as_ref();
            process.expect("healing started this member").replica.status()
        })
    }

    fn check_leader(&self, within: Time) {
        let leaders: BTreeSet<u64> = self.statuses().map(|status| MemberId::to_raw(status.leader)).collect();
        assert!(
            leaders.len() == 1 && !leaders.contains(&0),
            "no leader {within:?} after everything was healed: {leaders:x?}"
        );
    }

    /// Waits until the members serve requests. Each member must first complete a linearizable read at startup, which
    /// needs a leader.
    fn await_serving(&mut self) {
        let end = self.now + STARTUP_READ_HOPS * self.swarm.latency;
        while !self.statuses().all(|status| status.serving) {
            assert!(self.now < end, "a member does not serve");
            self.run_until(end.min(self.now + 20 * MS));
        }
    }

    fn check_end(&mut self) {
        self.judge.check_log();
        let finals: Vec<(u64, Final)> = self.sound().into_iter().map(|index| self.last_of(index)).collect();
        for pair in finals.windows(2) {
            let equal =
                (pair[0].0, pair[0].1.hash, pair[0].1.revision) == (pair[1].0, pair[1].1.hash, pair[1].1.revision);
            assert!(equal, "members differ: {finals:?}");
        }
        self.check_marks();
        self.judge
            .history
            .extend(finals.into_iter().map(|(_, last)| Record::Final(last)));
    }

    /// Checks that every acknowledged write under a lock is in the list that the lock protects.
    fn check_marks(&mut self) {
        let core = self.sound();
        let everything = Range {
            key: "marks/".to_owned(),
            range_end: "marks0".to_owned(),
            ..Range::default()
        };
        let view = self.process(core[0]).store().view();
        let found = view
            .range(&messages::range(&everything))
            .map(|reply| messages::range_reply(&reply));
        let found = found.unwrap_or_else(|error| panic!("a healed member refuses a range: {error:?}"));
        let mut marks: BTreeSet<(&str, &str)> = BTreeSet::new();
        for kv in &found.kvs {
            marks.extend(kv.value.split(',').map(|mark| (kv.key.as_str(), mark)));
        }
        let lost = self.judge.history.iter().find_map(|record| {
            let (key, mark) = acknowledged_mark(record)?;
            (!marks.contains(&(key, mark))).then(|| format!("{key}: {mark}"))
        });
        assert!(
            lost.is_none(),
            "a lock lost what it guards: {lost:?} was acknowledged, and is not there"
        );
    }

    fn last_of(&mut self, index: Index) -> (u64, Final) {
        let decided = self.judge.main().canon.len() as u64;
        let store = self.process(index).store();
        assert_eq!(store.applied().index, decided, "member {index} never caught up");
        let view = store.view();
        let walked = view.hash_kv(0);
        assert_eq!(
            walked,
            Ok(view.hash_kv_maintained()),
            "member {index}: the incremental hash differs from a full scan"
        );
        let leases = view.leases();
        assert!(leases.is_empty(), "leases {leases:?} never expired");
        let hash = walked.map_or(0, |walked| walked.hash);
        let last = Final {
            member: index as u32,
            revision: view.revision(),
            compact_revision: view.compact_revision(),
            hash,
        };
        (view.state_hash(), last)
    }
}

pub fn put(value: String) -> Request {
    workload::put("probe", value)
}

fn get() -> Request {
    workload::get("probe")
}

fn delete() -> Request {
    workload::delete("probe")
}

/// If `record` is an acknowledged write to a lock-protected list, returns the list's key and last element.
fn acknowledged_mark(record: &Record) -> Option<(&str, &str)> {
    let Record::Operation(operation) = record else {
        return None;
    };
    let put = match (&operation.request, &operation.outcome) {
        (Request::Put(put), Outcome::Ok(_)) => put,
        (Request::Txn(txn), Outcome::Ok(Reply::Txn { succeeded: true, .. })) => match txn.success.first() {
            Some(Request::Put(put)) => put,
            _ => return None,
        },
        _ => return None,
    };
    let mark = put.value.rsplit(',').next()?;
    put.key.starts_with("marks/").then_some((put.key.as_str(), mark))
}
