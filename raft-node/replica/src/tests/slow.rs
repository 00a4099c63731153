//! Tests that a slow network, long timing flags or a stalled apply thread delay requests but do not make them fail.

use proto::{
    etcdserverpb::LeaseRevokeRequest,
    node::{Reconfigure, reconfigure::Change},
};

use super::*;

const LEASE: i64 = 7;
const OTHER_LEASE: i64 = 8;

impl Trio {
    /// Ticks every member for `time`, and delivers the frames that `passes` lets through.
    pub(super) fn run_all_if(&mut self, time: Time, passes: impl Fn(&Sent) -> bool) {
        let end = self.now + time;
        while self.now < end {
            self.tick_all();
            self.settle_if(&passes);
        }
    }

    pub(super) fn run_all(&mut self, time: Time) {
        self.run_all_if(time, |_| true);
    }

    fn tick_all(&mut self) {
        self.now += limits::TICK;
        for id in IDS {
            self.ask(id, Input::Tick);
        }
    }

    fn grant(&mut self, id: i64) {
        let grant = LeaseGrantRequest { id, ttl: 2 };
        self.propose(1, Command::from(Op::LeaseGrant(grant)), 0);
        self.settle();
    }

    fn renew(&mut self, member: u64, ids: &[i64], waiter: u64) {
        let (ids, deadline) = (ids.to_vec(), self.now + 7 * S);
        self.ask(member, Input::LeaseRenew { ids, waiter, deadline });
    }

    /// Stalls the leader's apply thread so that it does not apply `command`. The followers apply it normally.
    fn stall_apply_at(&mut self, command: Command) {
        self.peer(1).apply_stalls = true;
        self.propose(1, command, 0);
        self.settle();
    }
}

#[test]
fn lease_renewals_succeed_while_the_apply_thread_is_stalled() {
    for member in [1, 2] {
        let mut trio = Trio::led();
        trio.grant(LEASE);
        trio.stall_apply_at(put("slow"));
        for waiter in 1..=10 {
            trio.renew(member, &[LEASE, 99], waiter);
            trio.run_all(600 * MS);
            assert_eq!(trio.answer(waiter), Some(Answer::Leases(vec![2, 0])));
        }
        assert_eq!(trio.peer(2).store.view().leases(), [LEASE]);
        trio.run_all(2 * S);
        assert_eq!(
            trio.peer(2).store.view().leases(),
            [0; 0],
            "expiry does not wait for apply"
        );
    }
}

#[test]
fn lease_with_unapplied_revoke_is_not_renewed_while_other_leases_are() {
    for member in [1, 2] {
        let mut trio = Trio::led();
        trio.grant(LEASE);
        trio.grant(OTHER_LEASE);
        trio.stall_apply_at(Command::from(Op::LeaseRevoke(LeaseRevokeRequest { id: LEASE })));
        trio.renew(member, &[LEASE, OTHER_LEASE], 1);
        trio.run_all(limits::RENEWAL_DECIDED_WITHIN + 50 * MS);
        assert_eq!(trio.answer(1), Some(Answer::Leases(vec![LEASE_UNDECIDED, 2])));
        trio.renew(member, &[LEASE], 2);
        trio.run_all(100 * MS);
        trio.peer(1).apply_stalls = false;
        trio.run_all(20 * MS);
        assert_eq!(trio.answer(2), Some(Answer::Leases(vec![0])));
    }
}

#[test]
fn lease_with_unapplied_grant_is_not_reported_missing() {
    let mut trio = Trio::led();
    trio.stall_apply_at(Command::from(Op::LeaseGrant(LeaseGrantRequest { id: LEASE, ttl: 2 })));
    trio.renew(2, &[LEASE], 1);
    trio.run_all(S);
    assert_eq!(trio.answer(1), Some(Answer::Leases(vec![LEASE_UNDECIDED])));
}

#[test]
fn lease_does_not_expire_while_its_renewal_waits_for_quorum_confirmation() {
    let mut trio = Trio::led();
    trio.grant(LEASE);
    trio.run_all(1_950 * MS);
    trio.renew(1, &[LEASE], 1);
    trio.wire.clear();
    trio.run_all_if(100 * MS, |_| false);
    trio.run_all(100 * MS);
    assert_eq!(trio.answer(1), Some(Answer::Leases(vec![2])));
}

#[test]
fn lease_renewal_succeeds_even_if_the_queue_of_pending_reads_is_full() {
    let mut trio = Trio::led();
    trio.grant(LEASE);
    trio.stall_apply_at(put("slow"));
    let deadline = trio.now + 7 * S;
    for waiter in 100..100 + limits::READS_WAITING_MAX as u64 {
        trio.give(1, Input::Read { waiter, deadline });
    }
    trio.renew(1, &[LEASE], 1);
    trio.run_all(50 * MS);
    assert_eq!(trio.answer(1), Some(Answer::Leases(vec![2])));
}

#[test]
fn leader_resuming_from_a_stall_waits_for_renewals_before_it_expires_overdue_leases() {
    let mut trio = Trio::led();
    trio.grant(LEASE);
    trio.now += 3 * S;
    let now = trio.now;
    trio.peer(1)
        .replica
        .handle(now, Input::Unreachable { member: MemberId(3) });
    trio.peer(1).replica.handle_stall(3 * S);
    trio.run_all(30 * MS);
    trio.renew(1, &[LEASE], 1);
    trio.run_all(100 * MS);
    assert_eq!(trio.answer(1), Some(Answer::Leases(vec![2])));
}

#[test]
fn retried_read_is_completed_by_a_late_response_to_its_first_attempt() {
    let mut trio = Trio::led();
    trio.grant(LEASE);
    trio.read(2, 1);
    trio.renew(2, &[LEASE], 2);
    let mut late = Vec::new();
    while let Some(sent) = trio.wire.pop_front() {
        if sent.is_reply() {
            late.push(sent);
        } else {
            trio.deliver(sent);
        }
    }
    trio.run_all_if(S, |sent| !sent.is_reply());
    assert!(trio.status(2).reads_asked_again > 0);
    assert_eq!((trio.answer(1), trio.answer(2)), (None, None));
    for sent in late {
        trio.deliver(sent);
    }
    assert_eq!(trio.answer(1), Some(Answer::Read));
    assert_eq!(trio.answer(2), Some(Answer::Leases(vec![2])));
}

#[test]
fn timeout_of_one_lease_renewal_does_not_fail_another_in_the_same_batch() {
    let mut trio = Trio::led();
    trio.grant(LEASE);
    let (ids, deadline) = (vec![98, 99], trio.now + 50 * MS);
    trio.give(
        2,
        Input::LeaseRenew {
            ids,
            waiter: 1,
            deadline,
        },
    );
    trio.renew(2, &[LEASE], 2);
    trio.run_all_if(100 * MS, |sent| !sent.is_reply());
    assert_eq!(trio.answer(1), Some(Answer::Failed(Error::Timeout)));
    trio.run_all(500 * MS);
    assert_eq!(trio.answer(2), Some(Answer::Leases(vec![2])));
}

#[test]
fn idle_cluster_with_slow_heartbeats_accepts_a_membership_change() {
    let mut trio = Trio::new(|id| ReplicaConfig {
        heartbeat_ticks: 30,
        election_ticks: 500,
        ..config(id)
    });
    trio.run_all(15 * S);
    let follower = IDS.into_iter().find(|id| trio.status(*id).role == Role::Follower);
    let change = Some(Change::Remove(follower.unwrap()));
    let leader = trio.status(1).leader.unwrap().0;
    trio.propose(leader, Command::from(Op::Reconfigure(Reconfigure { change })), 1);
    trio.run_all(S);
    assert_eq!(
        (trio.answer(1), trio.outcome(1)),
        (None, Some(Ok(Response::ChangeMembers)))
    );
}

#[test]
fn idle_member_persists_its_commit_index_once() {
    let mut trio = Trio::led();
    trio.propose(1, put("last"), 1);
    trio.run_all(limits::COMMIT_PERSISTED_AFTER + 50 * MS);
    for id in IDS {
        let committed = trio.status(id).committed;
        trio.peer(id).log.crash(0);
        assert_eq!(trio.peer(id).log.recovered().hard_state.commit, committed);
        trio.peer(id).hangs = true;
    }
    trio.run_all(S);
    assert!(trio.peers.iter().all(|peer| peer.unsynced.is_empty()));
}
