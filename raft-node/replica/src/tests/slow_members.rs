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

impl Trio {
    /// Writes through member 2 for `time`. Returns the successive sets of members that were behind.
    fn behind_during(&mut self, time: Time, passes: impl Fn(&Sent) -> bool) -> Vec<Vec<u64>> {
        let (end, mut seen) = (self.now + time, Vec::new());
        while self.now < end {
            self.propose(2, put("load"), 0);
            self.run_all_if(50 * MS, &passes);
            seen.push(IDS.into_iter().filter(|id| self.status(*id).is_behind).collect());
        }
        seen.dedup();
        seen
    }
}

const NONE: &[u64] = &[];

#[test]
fn member_is_behind_while_its_disk_or_apply_thread_hangs() {
    let faults: [fn(&mut Peer) -> &mut bool; 2] = [|peer| &mut peer.hangs, |peer| &mut peer.apply_stalls];
    for (fault, id) in faults.into_iter().flat_map(|fault| [(fault, 1), (fault, 3)]) {
        let mut trio = Trio::led();
        *fault(trio.peer(id)) = true;
        assert_eq!(trio.behind_during(1_300 * MS, |_| true), [NONE, &[id]]);
        for _ in 0..3 {
            *fault(trio.peer(id)) = false;
            assert_eq!(trio.behind_during(S, |_| true), [[id]]);
            assert!(trio.status(id).is_recovering);
            *fault(trio.peer(id)) = true;
            assert_eq!(trio.behind_during(2 * S, |_| true), [[id]]);
            assert!(!trio.status(id).is_recovering);
        }
        *fault(trio.peer(id)) = false;
        assert_eq!(trio.behind_during(4 * S, |_| true), [&[id], NONE]);
    }
}

#[test]
fn member_is_not_behind_once_a_long_start_is_over() {
    let mut trio = Trio::new(config);
    trio.peer(3).apply_stalls = true;
    trio.elect(1, 0);
    trio.behind_during(2 * S, |_| true);
    assert!(!trio.status(3).serving);
    trio.peer(3).apply_stalls = false;
    assert_eq!(trio.behind_during(S, |_| true), [NONE]);
    assert!(trio.status(3).serving);
}

#[test]
fn member_that_is_needed_is_not_behind() {
    let mut trio = Trio::led();
    trio.peer(3).apply_stalls = true;
    trio.behind_during(2 * S, |_| true);
    trio.peer(2).apply_stalls = true;
    assert_eq!(trio.behind_during(1_100 * MS, |_| true), [&[3], NONE]);
    assert_eq!(trio.behind_during(4 * S, |_| true), [NONE]);
    // As with a large entry, one member takes longer than the quorum, but not several times as long.
    trio.peer(2).apply_stalls = false;
    assert_eq!(trio.behind_during(4 * S, |_| true), [NONE]);
}

#[test]
fn member_is_not_behind_if_entries_resume_later_than_heartbeats_after_a_blip() {
    for blip in [700 * MS, 1_500 * MS, 3 * S] {
        let mut trio = Trio::led();
        assert_eq!(trio.behind_during(blip, |sent| sent.to != 3 && sent.from != 3), [NONE]);
        let without_entries = |sent: &Sent| sent.to != 3 || !sent.is(MessageType::MsgAppend);
        assert_eq!(trio.behind_during(blip + 200 * MS, without_entries), [NONE]);
        assert_eq!(trio.behind_during(S, |_| true), [NONE]);
    }
}

#[test]
fn leader_stays_if_its_disk_is_only_the_slowest_of_three_slow_ones() {
    let mut trio = Trio::led();
    for id in IDS {
        trio.peer(id).hangs = true;
    }
    trio.propose(1, put("slow"), 1);
    trio.run_all(400 * MS);
    (trio.peer(2).hangs, trio.peer(3).hangs) = (false, false);
    trio.run_all(S);
    assert_eq!(trio.status(1).departure, None);
    trio.run_all(S);
    assert_eq!(trio.status(1).departure, Some(Departure::SlowDisk));
}
