//! Tests of a member whose disk was rolled back.

use proto::node::{Leaderless, Lineage, TermStart, Watermark};

use super::*;
use crate::log::LogReader as _;

impl Trio {
    fn write(&mut self, waiter: u64) {
        self.propose(1, put("x"), waiter);
        self.settle();
        assert!(matches!(self.outcome(waiter), Some(Ok(_))));
    }

    /// Restarts member 3 with its disk as it was before the first election.
    fn roll_back(&mut self) {
        let store = Store::open(MemoryEngine::new(), StoreOptions::default());
        *self.peer(3) = Peer::new(3, MemoryLog::new(), store);
    }

    /// Lets the members `ids` run for `ticks` ticks, and drops the frames of all other members.
    fn run_only(&mut self, ids: &[u64], ticks: usize) {
        for _ in 0..ticks {
            for id in ids {
                self.tick(*id);
                self.settle_if(|sent| ids.contains(&sent.from) && ids.contains(&sent.to));
            }
        }
    }
}

#[test]
fn member_that_lost_acknowledged_entries_is_fenced_and_then_catches_up() {
    let mut trio = Trio::led();
    (0..5).for_each(|waiter| trio.write(waiter));
    trio.roll_back();
    trio.run_only(&IDS, 20);
    assert_eq!(IDS.map(|id| trio.status(id).rollbacks), [0, 0, 1]);
    assert!(!trio.status(3).is_fenced);
    assert_eq!(trio.versions(), [5; 3]);
}

#[test]
fn rolled_back_member_does_not_elect_a_peer_that_lacks_an_acknowledged_write() {
    let mut trio = Trio::led();
    trio.run_only(&IDS, 20);
    trio.propose(1, put("x"), 1);
    trio.run_only(&[1, 3], 2);
    assert!(matches!(trio.outcome(1), Some(Ok(_))));
    trio.roll_back();
    trio.run_only(&[2, 3], 200);
    assert!(trio.status(3).is_fenced);
    assert_eq!((trio.status(2).leader, trio.status(3).leader), (None, None));

    trio.run_only(&IDS, 200);
    assert!(!trio.status(3).is_fenced);
    assert_eq!(trio.versions(), [1; 3]);
}

#[test]
fn fenced_member_does_not_count_until_every_other_voter_has_accepted_the_leader() {
    let mut trio = Trio::led();
    trio.write(1);
    trio.roll_back();
    // Member 2 might be a candidate that holds a forgotten vote.
    trio.propose(1, put("x"), 2);
    trio.run_only(&[1, 3], 10);
    assert!(trio.status(3).is_fenced);
    assert_eq!(trio.outcome(2), None);
}

/// A copy of a member's log. A member replays it into an empty state.
type LogCopy = (Vec<Entry>, HardState);

impl Trio {
    fn copy(&mut self, id: u64) -> LogCopy {
        let raft = self.peer(id).replica.raft();
        let (last, hard_state) = (raft.last_index(), raft.hard_state());
        (self.peer(id).log.reader().entries(1, last + 1, u64::MAX), hard_state)
    }

    /// Restarts member `id` from `copy`, with a new seed as a real process has.
    fn restore(&mut self, id: u64, (entries, hard_state): LogCopy) {
        let (mut log, hard_state) = (MemoryLog::new(), Some(hard_state));
        log.write(&[LogWrite { entries, hard_state }]);
        log.crash(0);
        let seed = mix(self.now.as_millis() as u64 + id);
        let store = Store::open(MemoryEngine::new(), StoreOptions::default());
        *self.peer(id) = Peer::with_config(&ReplicaConfig { seed, ..config(id) }, log, store);
    }

    fn leader_among(&mut self, ids: &[u64]) -> u64 {
        let leader = ids.iter().find(|id| self.status(**id).role == Role::Leader);
        *leader.expect("a leader")
    }
}

/// Returns a cluster with 6 writes, in which members 1 and 2 were restored from copies with 1 and 2 writes. Member 3
/// still runs and remembers their watermarks.
fn quorum_rolled_back() -> Trio {
    let mut trio = Trio::led();
    let copies = [1, 2].map(|id| {
        trio.write(id);
        trio.run_only(&IDS, 5);
        trio.copy(id)
    });
    (3..=6).for_each(|waiter| trio.write(waiter));
    trio.run_only(&IDS, 40);
    for (id, copy) in (1..).zip(copies) {
        trio.restore(id, copy);
    }
    trio
}

#[test]
fn all_voters_together_elect_the_newest_log_although_a_quorum_is_fenced() {
    let mut trio = quorum_rolled_back();
    trio.run_only(&[1, 3], 100);
    trio.run_only(&[2, 3], 100);
    assert_eq!(IDS.map(|id| trio.status(id).is_fenced), [true, true, false]);
    assert_eq!(
        IDS.map(|id| trio.status(id).leader),
        [None; 3],
        "one voter was always missing"
    );

    trio.run_only(&IDS, 100);
    assert_eq!(trio.leader_among(&IDS), 3);
    assert_eq!(IDS.map(|id| trio.status(id).is_fenced), [false; 3]);
    assert_eq!(trio.versions(), [6; 3]);
}

#[test]
fn member_with_an_abandoned_history_neither_follows_nor_counts_nor_disturbs() {
    let mut trio = quorum_rolled_back();
    trio.run_only(&[1, 2], 100);
    let (leader, term) = (trio.leader_among(&[1, 2]), trio.status(1).term);
    // Member 3 notices that it has no leader.
    trio.peer(3).replica.raft().become_follower();
    for id in [3, leader].repeat(100) {
        trio.tick(id);
        trio.settle();
    }
    assert_eq!(IDS.map(|id| trio.status(id).is_diverged), [false, false, true]);
    assert_eq!((trio.leader_among(&IDS), trio.status(1).term), (leader, term));
    assert_eq!(trio.status(3).leader, None);

    trio.propose(leader, put("new"), 7);
    trio.run_only(&[leader, 3], 5);
    assert_eq!(trio.outcome(7), None);
}

impl Trio {
    /// Lets members 1 and 2 win more terms than an excerpt of a lineage holds. Member 1 wins the last one.
    fn hold_many_elections(&mut self) {
        for id in [2, 1].repeat(100) {
            for voter in [1, 2] {
                self.peer(voter).replica.raft().become_follower();
            }
            self.elect(id, 3);
        }
        assert!(self.status(1).lineage().known_from.is_some());
    }
}

#[test]
fn abandoned_history_is_noticed_after_any_number_of_elections() {
    let mut trio = quorum_rolled_back();
    trio.hold_many_elections();
    let abandoned = trio.copy(3);
    trio.restore(3, abandoned.clone());
    trio.run_only(&IDS, 50);
    assert_eq!(IDS.map(|id| trio.status(id).is_diverged), [false, false, true]);
    assert_eq!(trio.copy(3).0, abandoned.0);
}

#[test]
fn member_that_missed_many_elections_catches_up() {
    let mut trio = Trio::led();
    trio.write(1);
    trio.hold_many_elections();
    trio.run_only(&IDS, 50);
    trio.write(2);
    assert_eq!(trio.versions(), [2; 3]);
    assert_eq!(trio.status(3).terms.terms, trio.status(1).terms.terms);
}

#[test]
fn member_learns_all_terms_from_a_snapshot() {
    let mut trio = Trio::led();
    trio.hold_many_elections();
    let (leader, lineage) = (trio.status(1), trio.peer(1).store.lineage());
    let snapshot = snapshot_at(lineage.last_index, leader.term, 3);
    let mut message = Message::parse_from_bytes(&snapshot).unwrap();
    let mut excerpt = leader.lineage();
    leader.terms.add_earlier_terms(&mut excerpt, trio.status(3).committed);
    message.context = excerpt.encode_to_vec().into();
    let (from, message) = (MemberId(1), message.write_to_bytes().unwrap().into());
    trio.give(3, Input::SnapshotArrived { from, message });
    let install = trio
        .peer(3)
        .replica
        .take_output()
        .install
        .expect("the snapshot is accepted");
    let installed = Input::Installed {
        number: install.number,
        index: lineage.last_index,
        leases: Vec::new(),
        members: Arc::new(founders()),
        lineage,
    };
    trio.give(3, installed);
    assert_eq!(trio.peer(3).replica.raft().terms().terms, leader.terms.terms);
}

#[test]
fn reused_term_and_index_do_not_pass_for_the_same_entry() {
    let mut trio = Trio::led();
    trio.write(1);
    let copies = IDS.map(|id| trio.copy(id));
    // The same member wins the same term twice, and writes as many entries.
    for waiter in [2, 3] {
        let ids = if waiter == 2 { &IDS[..] } else { &IDS[..2] };
        for id in ids {
            trio.restore(*id, copies[*id as usize - 1].clone());
        }
        trio.elect(1, 3);
        trio.propose(1, put(&waiter.to_string()), waiter);
        trio.run_only(ids, 5);
        assert!(matches!(trio.outcome(waiter), Some(Ok(_))));
    }
    let (own, other) = (trio.status(1).lineage(), trio.status(3).lineage());
    assert_eq!(own.end(), other.end());
    let copy = trio.copy(3);
    trio.restore(3, copy);
    trio.run_only(&IDS, 20);
    assert_eq!(IDS.map(|id| trio.status(id).is_diverged), [false, false, true]);
}

/// Returns a cluster in which members 1 and 2 were restored, and member 1 has won the same term again. Member 3 has more
/// writes and still takes member 1 for its leader. Also returns its delayed acknowledgements of those writes.
fn term_won_twice() -> (Trio, Vec<Sent>) {
    let mut trio = Trio::led();
    trio.write(1);
    let copies = IDS.map(|id| trio.copy(id));
    let mut acks = Vec::new();
    for ids in [&IDS[..], &IDS[..2]] {
        for id in ids {
            trio.restore(*id, copies[*id as usize - 1].clone());
        }
        trio.elect(1, 3);
        trio.run_only(ids, 5);
        if ids.contains(&3) {
            trio.propose(1, put("abandoned"), 2);
            let appends = trio.hold(|sent| sent.to == 3);
            for sent in appends {
                trio.deliver(sent);
            }
            acks = trio.hold(|sent| sent.from == 3 && sent.is(MessageType::MsgAppendResponse));
            (3..6).for_each(|waiter| trio.write(waiter));
        }
    }
    let (own, other) = (trio.status(1), trio.status(3));
    assert_eq!((own.term, own.leader), (other.term, other.leader));
    // The rollback is too recent for the watermarks to show it.
    for ack in &mut acks {
        ack.frame.receiver_watermark = None;
    }
    (trio, acks)
}

#[test]
fn acknowledgement_from_before_a_restore_commits_nothing() {
    let (mut trio, acks) = term_won_twice();
    trio.propose(1, put("new"), 7);
    let last_index = trio.status(1).last_index;
    assert!(acks.iter().any(|ack| ack.raft().unwrap().index == last_index));
    for ack in acks {
        trio.deliver(ack);
    }
    assert_eq!(trio.outcome(7), None);
}

#[test]
fn member_with_an_abandoned_history_serves_no_read_under_its_former_leader() {
    let (mut trio, _) = term_won_twice();
    trio.read(3, 7);
    trio.settle();
    assert_eq!(trio.answer(7), None);
}

/// Returns a cluster in which member 3 has fenced member 2, before that learned of the first commit of a new history.
fn fenced_before_the_first_commit() -> Trio {
    let mut trio = quorum_rolled_back();
    let (term, committed) = (trio.status(3).term, trio.status(3).committed);
    // A reused term would show the fork without any commit.
    let mut copy = trio.copy(2);
    copy.1.term = term;
    trio.restore(1, copy.clone());
    trio.restore(2, copy);
    let last_index = trio.peer(2).replica.raft().last_index();
    trio.elect_if(1, 3, |sent| sent.raft().is_none_or(|raft| raft.commit <= last_index));
    assert!(trio.status(2).committed <= last_index && last_index < trio.status(1).committed.min(committed));
    trio.peer(3).replica.raft().become_follower();
    trio.run_only(&[2, 3], 20);
    trio.run_only(&[1], 100);
    assert_eq!((trio.status(2).is_fenced, trio.status(1).leader), (true, None));
    trio
}

#[test]
fn witness_of_an_abandoned_history_that_fell_silent_leaves_no_fence() {
    let mut trio = fenced_before_the_first_commit();
    trio.run_only(&[1, 2], 100);
    assert!(!trio.status(2).is_fenced);
    trio.leader_among(&[1, 2]);
}

#[test]
fn follower_that_missed_the_first_commit_of_a_new_history_does_not_stay_fenced() {
    let mut trio = fenced_before_the_first_commit();
    trio.run_only(&IDS, 100);
    assert_eq!(IDS.map(|id| trio.status(id).is_diverged), [false, false, true]);
    assert!(!trio.status(2).is_fenced);
}

impl Trio {
    /// Gives member `id` a frame from member 9, which joined after the copies were taken and has no leader.
    fn hear_from_later_member(&mut self, id: u64) {
        let (term, lineage) = (self.status(id).term, self.status(id).lineage());
        let (entry_term, index) = (term, lineage.last_index + 10);
        let frame = PeerFrame {
            receiver_watermark: Some(Watermark {
                term,
                entry_term,
                index,
            }),
            lineage: Some(Lineage {
                last_index: index,
                ..lineage
            }),
            ..Body::Leaderless(Leaderless::default()).into()
        };
        self.deliver(Sent { from: 9, to: id, frame });
        assert!(self.status(id).is_fenced);
    }
}

#[test]
fn fenced_member_tells_its_standing_to_a_member_that_joined_later() {
    let mut trio = Trio::led();
    trio.hear_from_later_member(2);
    (0..11).for_each(|_| trio.tick(2));
    let standings = trio.hold(|sent| sent.to == 9 && matches!(sent.frame.body, Some(Body::Leaderless(_))));
    assert!(!standings.is_empty());
}

#[test]
fn unanimous_election_waits_for_a_silent_witness_only_for_a_limited_time() {
    let mut trio = Trio::led();
    for id in IDS {
        trio.hear_from_later_member(id);
    }
    trio.run_only(&IDS, 100);
    assert_eq!(IDS.map(|id| trio.status(id).leader), [None; 3]);

    trio.now += limits::WITNESS_SILENCE_MAX;
    trio.run_only(&IDS, 100);
    trio.leader_among(&IDS);
    assert_eq!(IDS.map(|id| trio.status(id).is_fenced), [false; 3]);
}

#[test]
fn many_terms_without_a_commit_do_not_look_like_a_rollback() {
    let mut own = Lineage::ending_at(20, 2);
    for term in 3..100 {
        let (index, id) = (term + 18, term);
        own.begin_term(TermStart { term, index, id });
    }
    let at = |index| Watermark {
        term: 2,
        entry_term: 2,
        index,
    };
    assert_eq!(
        [15, 20, 75].map(|index| has_lost(99, &own, at(index))),
        [false, false, true]
    );
}

#[test]
fn endorsing_a_later_campaign_ends_a_members_own() {
    let mut trio = Trio::led();
    for id in IDS {
        trio.hear_from_later_member(id);
    }
    trio.wire.clear();
    let term = trio.status(1).term;
    for id in [1, 2] {
        trio.peer(id).replica.raft().campaign_in(term + id);
        trio.turn(id);
    }
    trio.settle_if(|sent| (sent.from, sent.to) == (2, 1));
    assert_eq!(
        IDS.map(|id| trio.status(id).role == Role::Candidate),
        [false, true, false]
    );
}

#[test]
fn among_equal_logs_the_highest_commit_index_campaigns() {
    let standing = |id| {
        let committed = if id == 1 { 20 } else { 19 };
        let (witnesses, lineage) = (IDS.into(), Lineage::ending_at(20, 2));
        let (state, lineage) = (Leaderless { term: 2, witnesses }, Lineage { committed, ..lineage });
        (id, Standing { state, lineage })
    };
    let terms = IDS.map(|id| unanimous_term(id, &founders(), &IDS.map(standing).into()));
    assert_eq!(terms, [Some(3), None, None]);
}

#[test]
fn copy_from_before_a_forced_recovery_does_not_catch_up_from_the_log() {
    let copy = Lineage::ending_at(20, 2);
    let mut leader = Lineage {
        forced_ms: 1,
        ..copy.clone()
    };
    let (term, index, id) = (3, 21, 7);
    leader.begin_term(TermStart { term, index, id });
    leader.committed = index;
    assert_eq!(kinship(&copy, &leader, true), Kinship::Supplanting);
    assert_eq!(kinship(&Lineage::ending_at(0, 0), &leader, true), Kinship::Complete);
}

#[test]
fn learner_forgets_a_silent_leader() {
    let (mut trio, mut members) = (Trio::led(), founders().members);
    members[2].is_learner = true;
    trio.peer(3).replica.raft().reconfigure(&members);
    trio.run_only(&[3], 5);
    assert_eq!(trio.status(3).leader, Some(MemberId(1)));
    trio.run_only(&[3], 100);
    assert_eq!(trio.status(3).leader, None);
}

#[test]
fn member_with_an_abandoned_history_does_not_leave_the_new_leader_fenced() {
    let (mut trio, _) = term_won_twice();
    // Member 3 was paused, and now responds to what member 1 sent before the restore.
    let (term, index) = (trio.status(3).term, trio.status(3).last_index);
    let frame = PeerFrame {
        receiver_watermark: Some(Watermark {
            term,
            entry_term: term,
            index,
        }),
        ..Body::Watermark(Watermark::default()).into()
    };
    let lineage = Some(trio.status(1).lineage());
    let from_leader = PeerFrame {
        term_id: trio.status(1).lineage().last_term().id,
        lineage,
        ..Body::Watermark(Watermark::default()).into()
    };
    trio.deliver(Sent { from: 3, to: 1, frame });
    assert!(trio.status(1).is_fenced);
    trio.peer(3).replica.raft().become_follower();
    trio.deliver(Sent {
        from: 1,
        to: 3,
        frame: from_leader,
    });
    trio.settle();
    assert_eq!((trio.status(3).is_diverged, trio.status(1).is_fenced), (true, false));
}

#[test]
fn member_with_an_abandoned_history_and_a_leader_fences_no_other_member() {
    let (mut trio, _) = term_won_twice();
    for id in IDS {
        let watermark = Watermark {
            term: trio.status(3).term,
            entry_term: trio.status(3).term,
            index: trio.status(3).last_index,
        };
        let frame = Body::Watermark(watermark).into();
        trio.deliver(Sent { from: id, to: 3, frame });
    }
    trio.now += limits::WATERMARK_EVERY;
    trio.tick(3);
    assert!(trio.status(3).leader.is_some());
    trio.settle_if(|sent| sent.from == 3);
    assert_eq!([1, 2].map(|id| trio.status(id).rollbacks), [0, 0]);
}

#[test]
fn read_index_from_before_a_restore_is_requested_again() {
    let mut trio = Trio::led();
    trio.write(1);
    let copies = IDS.map(|id| trio.copy(id));
    for waiter in 2..8 {
        trio.propose(1, put("abandoned"), waiter);
        trio.settle_if(|sent| sent.to != 3);
    }
    trio.read(3, 9);
    trio.settle_if(|sent| sent.to != 3 || sent.is_reply());
    assert_eq!(trio.answer(9), None);
    for id in [1, 2] {
        trio.restore(id, copies[id as usize - 1].clone());
    }
    trio.elect(2, 3);
    trio.peer(3).replica.raft().become_follower();
    trio.run_only(&IDS, 20);
    assert_eq!(trio.answer(9), Some(Answer::Read));
}

#[test]
fn leader_that_lacks_an_archived_entry_raises_the_revision_once() {
    for lost_writes in [0, 2] {
        let mut trio = Trio::led();
        trio.write(0);
        trio.run_only(&IDS, 20);
        let copies = IDS.map(|id| trio.copy(id));
        (1..=lost_writes).for_each(|waiter| trio.write(waiter));
        let archived = trio.peer(1).store.view().place();
        for (id, copy) in IDS.into_iter().zip(copies) {
            trio.restore(id, copy);
            let peer = trio.peer(id);
            peer.replica.note_archived(archived, &peer.store.view());
        }
        trio.run_only(&IDS, 200);
        let first = trio.leader_among(&IDS);
        let others: Vec<u64> = IDS.into_iter().filter(|id| *id != first).collect();
        trio.run_only(&others, 200);
        let second = trio.leader_among(&others);
        let steps = (trio.peer(second).store.view().revision() - archived.revision) / kv::backup::Import::STEP;
        assert_eq!(steps, i64::from(lost_writes > 0));
    }
}
