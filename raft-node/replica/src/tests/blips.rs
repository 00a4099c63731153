//! Requests in flight wait for their real outcome when a link or a disk fails for a while.

use super::*;

/// Runs all members for `time`, and delivers only the frames that `arrives` accepts.
fn run_for(trio: &mut Trio, time: Time, arrives: impl Fn(&Sent) -> bool) {
    let end = trio.now + time;
    while trio.now < end {
        trio.tick(1);
        trio.ask(2, Input::Tick);
        trio.ask(3, Input::Tick);
        trio.settle_if(&arrives);
    }
}

fn assert_executed_once(trio: &mut Trio, waiters: &[u64]) {
    for &waiter in waiters {
        assert!(
            matches!(trio.outcome(waiter), Some(Ok(_))),
            "{waiter}: {:?}",
            trio.answer(waiter)
        );
    }
    assert_eq!(trio.versions(), [waiters.len() as i64; 3]);
}

#[test]
fn requests_of_a_member_that_is_cut_off_succeed_after_the_heal() {
    for (id, cut_ms) in [1, 3].into_iter().flat_map(|id| [700, 1_500, 3_000].map(|ms| (id, ms))) {
        let mut trio = Trio::led();
        // A leader's entries reach beyond the end of its successor's log.
        for waiter in 1..=4 {
            trio.propose(id, put("sent"), waiter);
        }
        trio.read(id, 6);
        let (ids, deadline) = (vec![7], trio.now + 100 * S);
        trio.ask(
            id,
            Input::LeaseRenew {
                ids,
                waiter: 7,
                deadline,
            },
        );
        run_for(&mut trio, cut_ms * MS, |sent| sent.from != id && sent.to != id);
        assert_eq!((trio.status(id).leader, trio.answers.len()), (None, 0));
        run_for(&mut trio, S, |_| true);
        assert_executed_once(&mut trio, &[1, 2, 3, 4]);
        assert_eq!(trio.answer(6), Some(Answer::Read));
        assert_eq!(trio.answer(7), Some(Answer::Leases(vec![0])));
    }
}

#[test]
fn requests_fail_at_their_deadline_if_the_cut_lasts() {
    let mut trio = Trio::led();
    trio.propose(3, put("sent"), 1);
    run_for(&mut trio, S, |_| false);
    trio.propose(3, put("unsent"), 2);
    trio.read(3, 3);
    trio.now += 1_000 * S;
    trio.tick(3);
    let errors = [Error::Timeout, Error::NoLeader, Error::NoLeader];
    assert_eq!(
        [1, 2, 3].map(|waiter| trio.answer(waiter)),
        errors.map(|error| Some(Answer::Failed(error)))
    );
}

#[test]
fn withdrawn_write_executes_once_although_the_broken_connection_delivers_it_late() {
    let mut trio = Trio::led();
    trio.propose(2, put("once"), 1);
    let late = trio.hold(|sent| forwarded_writes(&sent.frame) > 0).remove(0);
    trio.ask(2, Input::Unreachable { member: MemberId(1) });
    run_for(&mut trio, S, |_| true);
    assert_executed_once(&mut trio, &[1]);
    trio.deliver(late);
    run_for(&mut trio, S, |_| true);
    assert_executed_once(&mut trio, &[1]);
}

#[test]
fn withdrawn_write_is_not_resent_before_the_entries_that_may_hold_it_have_arrived() {
    let mut trio = Trio::led();
    trio.propose(2, put("once"), 1);
    trio.settle_if(|sent| sent.to != 2);
    trio.ask(2, Input::Unreachable { member: MemberId(1) });
    run_for(&mut trio, S, |sent| sent.to != 2 || !sent.is(MessageType::MsgAppend));
    run_for(&mut trio, S, |_| true);
    assert_executed_once(&mut trio, &[1]);
}

#[test]
fn first_write_that_is_forwarded_in_a_term_survives_the_leader() {
    let mut trio = Trio::led();
    trio.propose(3, put("once"), 1);
    run_for(&mut trio, S, |sent| sent.from != 1 && sent.to != 1);
    assert!(matches!(trio.outcome(1), Some(Ok(_))), "{:?}", trio.answer(1));
}

#[test]
fn writes_of_a_leader_whose_disk_hangs_succeed_when_it_recovers() {
    let mut trio = Trio::led();
    trio.peer(1).hangs = true;
    trio.propose(1, put("committed"), 1);
    trio.settle();
    trio.propose(1, put("forwarded"), 2);
    run_for(&mut trio, 2 * limits::SLOW_SYNC + 2 * limits::TICK, |_| true);
    assert!(trio.status(1).is_behind && trio.status(1).role != Role::Leader);
    run_for(&mut trio, 2 * S, |_| true);
    trio.peer(1).hangs = false;
    run_for(&mut trio, S, |_| true);
    assert_executed_once(&mut trio, &[1, 2]);
}
