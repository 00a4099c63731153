//! Tests that a long lease keeps its age across leaders, and its renewals, and that a grace period extends a lease. The
//! simulator covers restarts and expiry.

use super::*;

const LEASE: i64 = 7;
const TTL_S: i64 = 400;

impl Trio {
    fn with_lease(ttl: i64) -> Self {
        let mut trio = Self::led();
        trio.grant_for(ttl);
        trio
    }

    fn grant_for(&mut self, ttl: i64) {
        self.propose(1, Op::LeaseGrant(LeaseGrantRequest { id: LEASE, ttl }).into(), 0);
        self.run_all(100 * MS);
    }

    fn move_leader_to(&mut self, id: u64) {
        let leader = self.status(id).leader.unwrap().0;
        let input = Input::MoveLeader {
            target: Some(MemberId(id)),
            waiter: 0,
            deadline: self.now + S,
        };
        self.ask(leader, input);
        self.run_all(100 * MS);
        assert_eq!(self.status(id).role, Role::Leader);
    }

    fn remaining_at(&mut self, member: u64) -> i64 {
        self.answers.clear();
        let input = Input::LeaseRemaining {
            id: LEASE,
            waiter: 1,
            deadline: self.now + S,
        };
        self.ask(member, input);
        self.settle();
        match self.answer(1) {
            Some(Answer::Leases(seconds)) => seconds[0],
            other => panic!("{other:?}"),
        }
    }

    /// Renews the lease at member 1, and returns the response.
    fn renew_if(&mut self, passes: impl Fn(&Sent) -> bool) -> Option<Answer> {
        self.answers.clear();
        let input = Input::LeaseRenew {
            ids: vec![LEASE],
            waiter: 1,
            deadline: self.now + S,
        };
        self.ask(1, input);
        self.run_all_if(300 * MS, passes);
        self.answer(1)
    }
}

#[test]
fn long_lease_ages_through_frequent_elections_down_to_5_minutes() {
    let mut trio = Trio::with_lease(TTL_S);
    for round in 1..=40 {
        trio.run_all(2_900 * MS);
        trio.move_leader_to(1 + round % 3);
        let exact = (TTL_S - 3 * round as i64).max(300);
        let remaining = trio.remaining_at(1);
        assert!((exact - 1..=exact + 6).contains(&remaining), "{remaining} for {exact}");
    }
    assert_eq!(trio.remaining_at(1), 299);
}

#[test]
fn lease_of_5_minutes_needs_no_entries_and_restarts_with_each_leader() {
    let mut trio = Trio::led();
    let granted_at = trio.status(1).last_index + 1;
    trio.grant_for(300);
    trio.run_all(20 * S);
    assert_eq!(trio.renew_if(|_| true), Some(Answer::Leases(vec![300])));
    trio.run_all(20 * S);
    assert_eq!(trio.status(1).last_index, granted_at);
    trio.move_leader_to(2);
    assert_eq!(trio.remaining_at(2), 299);
}

#[test]
fn renewal_is_acknowledged_only_once_a_successor_would_honour_it() {
    let mut trio = Trio::with_lease(TTL_S);
    trio.run_all(30 * S);
    let without_entries = |sent: &Sent| !sent.is(MessageType::MsgAppend);
    let undecided = Some(Answer::Leases(vec![LEASE_UNDECIDED]));
    assert_eq!(trio.renew_if(without_entries), undecided);
    // The retries need no further entry. Otherwise none would succeed while commits are slow.
    let last_index = trio.status(1).last_index;
    assert_eq!(trio.renew_if(without_entries), undecided);
    trio.run_all(S);
    assert_eq!(trio.renew_if(without_entries), Some(Answer::Leases(vec![TTL_S])));
    assert_eq!(trio.status(1).last_index, last_index);
    trio.elect(2, 1);
    trio.run_all(100 * MS);
    assert_eq!(trio.remaining_at(2), TTL_S - 1);
}

impl Trio {
    /// Retries a renewal until it is acknowledged. The leader applies entries only after each `lag`, and `meanwhile`
    /// runs before each retry. Returns the number of lags that it took.
    fn lags_until_renewed(&mut self, lag: Time, meanwhile: impl Fn(&mut Self)) -> u32 {
        // The followers are as slow, so the leader stays.
        let set_apply_stalls = |trio: &mut Self, stalls| {
            for id in IDS {
                trio.peer(id).apply_stalls = stalls;
                trio.turn(id);
            }
        };
        set_apply_stalls(self, true);
        for lags in 0..10 {
            let end = self.now + lag;
            while self.now < end {
                meanwhile(self);
                if self.renew_if(|_| true) == Some(Answer::Leases(vec![TTL_S])) {
                    set_apply_stalls(self, false);
                    return lags;
                }
            }
            set_apply_stalls(self, false);
            set_apply_stalls(self, true);
        }
        panic!("the renewal is never acknowledged");
    }
}

#[test]
fn renewal_is_acknowledged_and_honoured_although_checkpoints_are_slow() {
    for (lag, lags_max) in [(3 * S, 1), (6 * S, 3), (20 * S, 3)] {
        let mut trio = Trio::with_lease(TTL_S);
        trio.run_all(25 * S);
        let lags = trio.lags_until_renewed(lag, |_| {});
        assert!((1..=lags_max).contains(&lags), "{lags} checkpoints of {lag:?}");
        trio.run_all(100 * MS);
        trio.elect(2, 1);
        trio.run_all(100 * MS);
        assert_eq!(trio.remaining_at(2), TTL_S - 1);
    }
}

#[test]
fn renewal_is_acknowledged_although_a_long_stall_interrupts_every_checkpoint() {
    let mut trio = Trio::with_lease(TTL_S);
    trio.run_all(25 * S);
    assert_eq!(trio.lags_until_renewed(2 * S, |trio| trio.stall_all(200 * MS)), 1);
}

#[test]
fn renewal_after_a_stall_of_only_the_leader_needs_a_new_start() {
    let mut trio = Trio::with_lease(TTL_S);
    // The followers' copies of the clock pass the start, and the leader's does not.
    trio.now += 20 * S;
    trio.give(1, Input::NotForwarded { request: 0 });
    trio.peer(1).replica.handle_stall(20 * S);
    let without_entries = |sent: &Sent| !sent.is(MessageType::MsgAppend);
    let undecided = Some(Answer::Leases(vec![LEASE_UNDECIDED]));
    assert_eq!(trio.renew_if(without_entries), undecided);
    assert_eq!(trio.renew_if(|_| true), Some(Answer::Leases(vec![TTL_S])));
}

#[test]
fn cluster_of_an_earlier_version_gets_no_checkpoints_until_it_is_raised() {
    let mut trio = Trio::new(config);
    for id in IDS {
        let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
        store.bootstrap(Membership {
            version: proto::LEASE_CLOCK_FROM - 1,
            ..founders()
        });
        *trio.peer(id) = Peer::new(id, MemoryLog::new(), store);
    }
    trio.elect(1, 0);
    trio.grant_for(TTL_S);
    let last_index = trio.status(1).last_index;
    trio.run_all(20 * S);
    assert_eq!(trio.renew_if(|_| true), Some(Answer::Leases(vec![TTL_S])));
    assert_eq!(trio.status(1).last_index, last_index);

    let version = proto::LEASE_CLOCK_FROM;
    trio.propose(1, Op::RaiseVersion(proto::node::RaiseVersion { version }).into(), 0);
    trio.settle();
    let applied = Input::Applied {
        index: trio.status(1).applied,
        lease_changes: Vec::new(),
        members: Some(Arc::clone(trio.peer(1).store.membership())),
    };
    trio.ask(1, applied);
    trio.run_all(25 * S);
    trio.move_leader_to(2);
    assert!((TTL_S - 26..=TTL_S - 20).contains(&trio.remaining_at(2)));
}

#[test]
fn grace_period_outlasts_the_ttl_under_each_leader_until_the_first_renewal() {
    let mut trio = Trio::new(config);
    for id in IDS {
        let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
        let mut table = founders();
        table.transfers.get_or_insert_default().lease_grace_ms = 30_000;
        store.bootstrap(table);
        *trio.peer(id) = Peer::new(id, MemoryLog::new(), store);
    }
    for _ in 0..60 {
        trio.tick(1);
        trio.settle();
    }
    trio.grant_for(2);
    for leader in [2, 1] {
        trio.move_leader_to(leader);
        trio.run_all(20 * S);
        assert_eq!(trio.remaining_at(leader), 2);
    }
    assert_eq!(trio.renew_if(|_| true), Some(Answer::Leases(vec![2])));
    trio.run_all(5 * S);
    assert_eq!(trio.remaining_at(1), -1);
}
