//! Tests of clusters in which one member is slower than its peers. The simulator covers links and thresholds.

use proto::node::{AddMember, Reconfigure, reconfigure::Change};

use super::*;

#[test]
fn leader_whose_disk_hangs_between_two_entries_hands_over() {
    for idle in [Time::ZERO, 5 * S] {
        let mut trio = Trio::led();
        trio.peer(1).hangs = true;
        trio.propose(1, put("durable"), 1);
        trio.settle();
        // The entry becomes durable, but the empty writes that have queued behind it do not.
        let Write { number, group } = trio.peer(1).unsynced.pop_front().unwrap();
        trio.peer(1).log.write(&[group]);
        trio.ask(1, Input::Persisted { number });
        trio.run_all(idle);
        trio.propose(2, put("next"), 2);
        trio.run_all(limits::SLOW_SYNC);
        assert_eq!(trio.status(1).departure, Some(Departure::SlowDisk));
        assert!(matches!(trio.outcome(2), Some(Ok(_))));
    }
}

#[test]
fn idle_leader_whose_disk_hangs_at_a_membership_commit_hands_over() {
    let mut trio = Trio::led();
    trio.run_all(6 * S);
    let member = Some(Member {
        id: 4,
        peer_urls: vec!["http://m4:1".into()],
        is_learner: true,
        ..Member::default()
    });
    let change = Some(Change::Add(AddMember {
        member,
        learners_max: 1,
    }));
    trio.propose(1, Op::Reconfigure(Reconfigure { change }).into(), 1);
    trio.peer(1).hangs = true;
    trio.run_all_if(limits::SLOW_SYNC + 20 * MS, |sent| sent.to != 4);
    assert_eq!(trio.status(1).departure, Some(Departure::SlowDisk));
}
