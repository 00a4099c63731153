//! Tests which failures cause a leader to be replaced, and which do not.

use super::*;

impl Trio {
    /// Advances all members' clocks by `time`, and delivers the frames for which `passes` is true.
    fn go_on(&mut self, time: Time, passes: impl Fn(&Sent) -> bool) {
        let end = self.now + time;
        while self.now < end {
            self.now += limits::TICK;
            let now = self.now;
            for id in IDS {
                self.step(id, now);
            }
            self.settle_if(&passes);
        }
    }

    /// Steps a member as the driver does, deriving the ticks from the clock.
    fn step(&mut self, id: u64, now: Time) {
        let output = self.peer(id).replica.step(now, None);
        let frames = output.frames.into_iter();
        self.wire.extend(frames.map(|outgoing| Sent::new(id, outgoing)));
        self.peer(id).unsynced.extend(output.writes);
        assert!(output.committed.is_empty(), "these tests commit no writes");
        self.turn(id);
    }

    fn leader(&mut self) -> Option<u64> {
        IDS.into_iter().find(|id| self.status(*id).role == Role::Leader)
    }
}

fn is_between(sent: &Sent, one: u64, other: u64) -> bool {
    [sent.from, sent.to] == [one, other] || [sent.from, sent.to] == [other, one]
}

#[test]
fn exited_leader_is_replaced_immediately() {
    let mut trio = Trio::led();
    let without_1 = |sent: &Sent| sent.from != 1 && sent.to != 1;
    let died_at = trio.now;
    trio.ask(2, Input::Gone { member: MemberId(1) });
    trio.ask(3, Input::Gone { member: MemberId(1) });
    trio.settle_if(without_1);
    while ![2, 3].into_iter().any(|id| trio.status(id).role == Role::Leader) {
        trio.now += limits::TICK;
        for id in [2, 3] {
            trio.ask(id, Input::Tick);
        }
        trio.settle_if(without_1);
        assert!(
            trio.now < died_at + 4 * limits::CAMPAIGN_SPACING,
            "no follower took over"
        );
    }
}

#[test]
fn new_leader_is_elected_immediately_whichever_follower_notices_the_leader_exit_first() {
    for order in [[2, 3], [3, 2]] {
        let mut trio = Trio::led();
        for id in order {
            trio.ask(id, Input::Gone { member: MemberId(1) });
            trio.settle_if(|sent| sent.from != 1 && sent.to != 1);
        }
        let roles = order.map(|id| trio.status(id).role);
        assert!(roles.contains(&Role::Leader), "{order:?} are {roles:?}");
    }
}

#[test]
fn one_broken_link_does_not_depose_leader() {
    for witness in [2, 3] {
        let mut trio = Trio::led();
        let term = trio.status(1).term;
        // Member `witness` wrongly believes that the leader's process has exited.
        for _ in 0..20 {
            trio.ask(witness, Input::Gone { member: MemberId(1) });
            trio.go_on(limits::TICK * 5, |sent| !is_between(sent, 1, witness));
        }
        assert_eq!((trio.status(1).role, trio.status(1).term), (Role::Leader, term));
        trio.go_on(limits::TICK * 10, |_| true);
        assert_eq!(
            (trio.status(witness).leader, trio.status(witness).term),
            (Some(MemberId(1)), term)
        );
    }
}

#[test]
fn leader_without_quorum_resigns_and_is_replaced_quickly() {
    let mut trio = Trio::led();
    let timeout = limits::TICK * 15;
    trio.go_on(timeout, |_| true);
    trio.go_on(timeout + limits::TICK * 2, |sent| sent.to != 1);
    assert_ne!(trio.status(1).role, Role::Leader, "the leader receives no messages");
    assert_eq!(trio.status(1).departure, Some(Departure::NoMajority));
    trio.go_on(3 * limits::CAMPAIGN_SPACING, |sent| sent.to != 1);
    assert!(matches!(trio.leader(), Some(2 | 3)), "no follower took over");
}

#[test]
fn stalled_member_does_not_start_election() {
    let mut trio = Trio::led();
    let term = trio.status(1).term;
    let timeout = limits::TICK * 15;
    for (stalled, pause) in [(1, 9), (2, 30), (3, 500), (2, 12)] {
        // The other members keep running, and the stalled member reads none of their messages.
        let others = IDS.into_iter().filter(|id| *id != stalled);
        let others: Vec<u64> = others.collect();
        for _ in 0..pause {
            trio.now += limits::TICK;
            let now = trio.now;
            for id in &others {
                trio.step(*id, now);
            }
            trio.settle_if(|sent| sent.to != stalled);
        }
        // The stalled member checks its clock before it reads its connections.
        for _ in 0..3 {
            trio.now += limits::TICK;
            let now = trio.now;
            trio.step(stalled, now);
        }
        assert!(trio.hold(|sent| sent.is(MessageType::MsgRequestPreVote)).is_empty());
        trio.go_on(timeout, |_| true);
        assert_eq!(
            (trio.status(1).role, trio.status(1).term),
            (Role::Leader, term),
            "{stalled}"
        );
    }
}

impl Trio {
    /// Stalls all members for `length`.
    pub(super) fn stall_all(&mut self, length: Time) {
        self.now += length;
        for id in IDS {
            // Any input tells the replica the time.
            self.give(id, Input::NotForwarded { request: 0 });
            self.peer(id).replica.handle_stall(length);
        }
    }

    /// Stalls all members for 200 ms, and then runs them for `time`.
    fn stall_and_go_on(&mut self, time: Time, passes: impl Fn(&Sent) -> bool) {
        self.stall_all(200 * MS);
        self.run_all_if(time, passes);
    }
}

#[test]
fn recurring_stalls_keep_a_healthy_leader_and_replace_a_silent_one() {
    for ticks_between_stalls in [1, 2, 5, 14] {
        let (mut trio, between) = (Trio::led(), limits::TICK * ticks_between_stalls);
        let term = trio.status(1).term;
        for _ in 0..100 {
            trio.stall_and_go_on(between, |_| true);
        }
        assert_eq!((trio.leader(), trio.status(1).term), (Some(1), term));
        // The election timeout is 15 ticks, and the first candidate waits for up to 10 more.
        for _ in 0..60 / ticks_between_stalls {
            trio.stall_and_go_on(between, |sent| sent.from != 1 && sent.to != 1);
        }
        assert!(matches!(trio.leader(), Some(2 | 3)), "{between:?} between stalls");
    }
}

#[test]
fn recurring_stalls_do_not_hide_that_the_leader_is_behind() {
    let mut trio = Trio::led();
    trio.peer(1).apply_stalls = true;
    trio.propose(2, put("unapplied"), 1);
    trio.run_all(100 * MS);
    // The threshold is 1 s, toward which the stalls do not count.
    for is_behind in [false, false, false, true] {
        trio.stall_and_go_on(280 * MS, |_| true);
        assert_eq!(trio.status(1).is_behind, is_behind);
    }
}

#[test]
fn process_stall_does_not_count_as_slow_fsync() {
    let mut trio = Trio::led();
    trio.peer(1).hangs = true;
    trio.propose(1, put("a"), 1);
    trio.settle();
    trio.now += 2 * limits::SLOW_SYNC;
    let now = trio.now;
    trio.step(1, now);
    assert_eq!(trio.status(1).role, Role::Leader);
    assert!(trio.hold(|sent| sent.is(MessageType::MsgTimeoutNow)).is_empty());
}
