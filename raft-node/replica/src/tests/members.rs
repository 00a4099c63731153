//! Membership changes: when they are proposed, which members learn of them, and which members are ignored afterwards.
//! Catch-up of a new member needs snapshots, so the simulator tests it instead.

use proto::node::{AddMember, DismissMember, Reconfigure, reconfigure::Change};

use super::*;

const NEWCOMER: u64 = 4;

fn change(change: Change) -> Command {
    Command::from(Op::Reconfigure(Reconfigure { change: Some(change) }))
}

fn add(is_learner: bool) -> Command {
    let member = Member {
        id: NEWCOMER,
        peer_urls: vec!["http://new:1".to_owned()],
        is_learner,
        ..Member::default()
    };
    change(Change::Add(AddMember {
        member: Some(member),
        learners_max: 1,
    }))
}

fn ids(trio: &mut Trio, of: u64) -> Vec<u64> {
    let members = &trio.peer(of).store.membership().members;
    members.iter().map(|member| member.id).collect()
}

/// Ticks the leader for 600 ms while member `cut` is partitioned.
fn run_without(trio: &mut Trio, cut: u64) {
    for _ in 0..60 {
        trio.tick(1);
        trio.settle_if(|sent| ![sent.from, sent.to].contains(&cut) && sent.to <= 3);
    }
}

fn go_on(trio: &mut Trio, ticks: usize) {
    for _ in 0..ticks {
        trio.tick(1);
        trio.settle_if(|sent| sent.to <= 3);
    }
}

/// Restarts member `id` with its state machine and the durable part of its log.
fn crash_and_restart(trio: &mut Trio, id: u64) {
    let empty = Store::open(MemoryEngine::new(), StoreOptions::default());
    let mut old = std::mem::replace(trio.peer(id), Peer::new(id, MemoryLog::new(), empty));
    old.log.crash(0);
    *trio.peer(id) = Peer::new(id, old.log, old.store);
}

#[test]
fn concurrent_membership_changes_are_proposed_one_at_a_time() {
    let mut trio = Trio::led();
    trio.propose(1, add(true), 1);
    trio.propose(2, change(Change::Remove(3)), 2);
    let mut pending_max = 0;
    for _ in 0..20 {
        let raft = &trio.peer(1).replica.raft().raw().raft;
        let unapplied = raft.raft_log.last_index() - raft.raft_log.applied;
        pending_max = pending_max.max(unapplied);
        trio.tick(1);
        trio.settle_if(|sent| sent.to <= 3);
    }
    assert!(pending_max <= 1, "the second was proposed before the first was applied");
    assert_eq!(
        (trio.outcome(1), trio.outcome(2)),
        (Some(Ok(Response::ChangeMembers)), Some(Ok(Response::ChangeMembers)))
    );
    assert_eq!(ids(&mut trio, 1), [1, 2, NEWCOMER]);
    let status = trio.status(1);
    let voters = [1, 2].map(MemberId);
    let learner = LearnerProgress {
        id: MemberId(NEWCOMER),
        matched: 0,
    };
    assert_eq!((status.voters, status.learners), (voters.to_vec(), vec![learner]));
    assert_eq!(trio.status(2).voters, voters);
}

#[test]
fn membership_change_rejected_at_apply_leaves_voters_unchanged() {
    let mut trio = Trio::led();
    trio.propose(2, change(Change::Promote(3)), 1);
    trio.propose(2, change(Change::Remove(9)), 2);
    for _ in 0..20 {
        trio.tick(1);
        trio.settle();
    }
    assert_eq!(trio.outcome(1), Some(Err(Error::MemberNotLearner)));
    assert_eq!(trio.outcome(2), Some(Err(Error::MemberNotFound)));
    assert_eq!(trio.status(1).voters, IDS.map(MemberId));
    trio.propose(2, put("x"), 3);
    trio.settle();
    assert!(matches!(trio.outcome(3), Some(Ok(_))));
}

#[test]
fn membership_change_that_leaves_no_reachable_quorum_is_rejected() {
    let mut trio = Trio::led();
    run_without(&mut trio, 3);
    for (waiter, wanted) in [(1, change(Change::Remove(2))), (2, add(false))] {
        trio.propose(2, wanted, waiter);
        run_without(&mut trio, 3);
        assert_eq!(trio.answer(waiter), Some(Answer::Failed(Error::Unhealthy)));
    }
    trio.propose(2, change(Change::Remove(3)), 3);
    run_without(&mut trio, 3);
    assert_eq!(trio.outcome(3), Some(Ok(Response::ChangeMembers)));
    assert_eq!(ids(&mut trio, 2), [1, 2]);
}

#[test]
fn dead_member_can_be_removed_right_after_another_member_reconnects() {
    let mut trio = Trio::led();
    run_without(&mut trio, 2);
    go_on(&mut trio, 10);
    trio.propose(1, change(Change::Remove(3)), 1);
    trio.settle();
    assert_eq!(trio.answer(1), Some(Answer::Failed(Error::Unhealthy)));
    trio.ask(1, Input::Gone { member: MemberId(3) });
    trio.propose(1, change(Change::Remove(3)), 2);
    run_without(&mut trio, 3);
    assert_eq!(trio.outcome(2), Some(Ok(Response::ChangeMembers)));
}

#[test]
fn live_member_can_be_removed_only_after_remaining_quorum_has_been_reachable_for_5_seconds() {
    let mut trio = Trio::led();
    run_without(&mut trio, 2);
    go_on(&mut trio, 10);
    for (waiter, wanted) in [
        (1, change(Change::Remove(3))),
        (2, Command::from(Op::DismissMember(DismissMember { id: 3 }))),
    ] {
        trio.propose(2, wanted, waiter);
        go_on(&mut trio, 10);
        assert_eq!(
            trio.answer(waiter),
            Some(Answer::Failed(Error::Unhealthy)),
            "2 has just come back"
        );
    }
    go_on(&mut trio, 500);
    trio.propose(2, change(Change::Remove(3)), 3);
    go_on(&mut trio, 10);
    assert_eq!(trio.outcome(3), Some(Ok(Response::ChangeMembers)));
}

#[test]
fn cluster_is_limited_to_64_members() {
    let mut trio = Trio::led();
    let mut full = founders();
    let more = (100..).take(limits::MEMBERS_MAX - IDS.len());
    full.members.extend(more.map(|id| Member {
        id,
        ..Member::default()
    }));
    trio.peer(1).replica.members().set_table(full);
    trio.propose(1, add(true), 1);
    trio.settle();
    assert!(matches!(
        trio.answer(1),
        Some(Answer::Failed(Error::InvalidArgument(_)))
    ));
}

#[test]
fn lagging_learner_is_not_promoted() {
    let mut trio = Trio::led();
    trio.propose(1, add(true), 1);
    run_without(&mut trio, NEWCOMER);
    trio.propose(1, change(Change::Promote(NEWCOMER)), 2);
    run_without(&mut trio, NEWCOMER);
    assert_eq!(trio.answer(2), Some(Answer::Failed(Error::LearnerNotReady)));
}

#[test]
fn leader_transfers_leadership_before_it_is_removed() {
    let mut trio = Trio::led();
    trio.propose(1, change(Change::Remove(1)), 1);
    for _ in 0..40 {
        for id in IDS {
            trio.tick(id);
            trio.settle();
        }
    }
    assert_eq!((ids(&mut trio, 2), ids(&mut trio, 3)), (vec![2, 3], vec![2, 3]));
    let leader = trio.status(2).leader.unwrap().0;
    assert!([2, 3].contains(&leader), "{leader} leads");
    assert_ne!(trio.status(1).role, Role::Leader);
}

#[test]
fn messages_from_removed_member_are_ignored() {
    let mut trio = Trio::led();
    trio.propose(1, change(Change::Remove(3)), 1);
    run_without(&mut trio, 3);
    let term = trio.status(1).term;
    // Member 3 does not know that it was removed, and campaigns while the other two have no contact with each other.
    for _ in 0..100 {
        trio.tick(3);
        trio.settle_if(|sent| sent.from == 3 || sent.to == 3);
    }
    assert_ne!(trio.status(3).role, Role::Leader);
    assert_eq!((trio.status(1).term, trio.status(2).term), (term, term));
}

#[test]
fn removed_member_votes_for_a_leader_that_lost_power_and_forgot_the_removal() {
    let mut trio = Trio::led();
    trio.propose(1, change(Change::Remove(3)), 1);
    go_on(&mut trio, 10);
    trio.propose(1, change(Change::Remove(2)), 2);
    // The entry is durable on both members, but the leader neither stores its commit nor applies it.
    (trio.peer(1).hangs, trio.peer(1).apply_stalls) = (true, true);
    go_on(&mut trio, 5);
    assert!(trio.status(2).is_removed);
    crash_and_restart(&mut trio, 1);
    assert_eq!(ids(&mut trio, 1), [1, 2]);
    for _ in 0..100 {
        for id in [1, 2] {
            trio.tick(id);
            trio.settle_if(|sent| sent.to != 3);
        }
    }
    assert_eq!((trio.status(1).role, ids(&mut trio, 1)), (Role::Leader, vec![1]));
}

#[test]
fn joining_member_rejects_entries_and_requests_snapshot() {
    let config = ReplicaConfig {
        id: MemberId(NEWCOMER),
        election_ticks: 15,
        heartbeat_ticks: 3,
        derived: Derived::Nothing,
        catch_up_entries: 1000,
        queue_bytes: QueueBytes::MAX,
        checks_members: true,
        seed: 1,
        logger: logger(),
    };
    let (log, store) = (
        MemoryLog::new(),
        Store::open(MemoryEngine::new(), StoreOptions::default()),
    );
    let mut newcomer = Replica::<u64>::new(&config, log.recovered(), log.reader(), &store);
    for (index, log_term) in [(0, 0), (7, 1)] {
        let mut append = Message::default();
        append.set_msg_type(MessageType::MsgAppend);
        (append.from, append.to, append.term, append.index, append.log_term) = (1, NEWCOMER, 2, index, log_term);
        let entry = Entry {
            index: index + 1,
            term: 2,
            ..Entry::default()
        };
        append.set_entries(vec![entry].into());
        let frame = PeerFrame::from(Body::Raft(Bytes::from(append.write_to_bytes().unwrap())));
        let output = newcomer.step(
            S,
            [Input::Frame {
                from: MemberId(1),
                frame,
            }],
        );
        for write in &output.writes {
            assert!(
                write.group.entries.is_empty(),
                "a joining member has no state to apply entries to"
            );
        }
        let numbers = output
            .writes
            .iter()
            .map(|write| Input::Persisted { number: write.number });
        let numbers: Vec<_> = numbers.collect();
        let later = newcomer.step(S, numbers);
        let frames = output.frames.into_iter().chain(later.frames);
        let answers = frames.map(|outgoing| Sent::new(NEWCOMER, outgoing));
        let answers: Vec<Message> = answers.filter_map(|sent| sent.raft()).collect();
        assert!(
            answers
                .iter()
                .any(|answer| answer.reject && answer.request_snapshot != 0),
            "{answers:?}"
        );
    }
    for tick in 1..200 {
        drop(newcomer.step(S + tick * limits::TICK, []));
    }
    assert_eq!(
        newcomer.status().role,
        Role::Follower,
        "a joining member knows no voters"
    );
}

#[test]
fn command_requiring_a_newer_cluster_version_is_rejected_before_it_reaches_the_log() {
    let mut trio = Trio::led();
    let mut old = founders();
    old.version = 0;
    trio.peer(1).replica.members().set_table(old);
    let last = trio.status(1).last_index;
    let change = || Command::from(Op::ChangeAuth(proto::node::ChangeAuth::default()));
    trio.propose(1, change(), 1);
    trio.propose(2, change(), 2);
    trio.settle();
    for waiter in [1, 2] {
        assert_eq!(trio.answer(waiter), Some(Answer::Failed(Error::NotCapable)));
    }
    assert_eq!(trio.status(1).last_index, last);
    trio.propose(1, put("known to all"), 3);
    trio.settle();
    assert!(matches!(trio.outcome(3), Some(Ok(_))));
}

fn move_leader(trio: &mut Trio, target: u64, waiter: u64) {
    let (target, deadline) = (Some(MemberId(target)), trio.now + 100 * S);
    trio.ask(
        1,
        Input::MoveLeader {
            target,
            waiter,
            deadline,
        },
    );
}

#[test]
fn move_leader_to_a_silent_member_is_refused_without_pausing_writes() {
    let mut trio = Trio::led();
    run_without(&mut trio, 3);
    run_without(&mut trio, 3);
    move_leader(&mut trio, 3, 1);
    assert_eq!(trio.answer(1), Some(Answer::Failed(Error::BadLeaderTransferee)));
    trio.propose(1, put("x"), 2);
    trio.settle_if(|sent| sent.from != 3 && sent.to != 3);
    assert!(matches!(trio.outcome(2), Some(Ok(_))));
    go_on(&mut trio, 10);
    move_leader(&mut trio, 3, 3);
    go_on(&mut trio, 10);
    assert_eq!(trio.answer(3), Some(Answer::Moved));
}

#[test]
fn move_leader_completes_when_the_target_has_applied_a_membership_change() {
    let mut trio = Trio::led();
    trio.peer(2).apply_stalls = true;
    trio.propose(1, add(true), 1);
    go_on(&mut trio, 10);
    assert_eq!(trio.outcome(1), Some(Ok(Response::ChangeMembers)));
    move_leader(&mut trio, 2, 2);
    go_on(&mut trio, 1);
    assert_eq!(trio.answer(2), None);
    trio.peer(2).apply_stalls = false;
    trio.tick(2);
    go_on(&mut trio, 10);
    assert_eq!(trio.answer(2), Some(Answer::Moved));
}

#[test]
fn restarted_member_does_not_campaign_before_it_has_applied_a_membership_change() {
    let mut trio = Trio::led();
    // After the restart, this entry is only on disk, and the change is also in memory.
    trio.propose(1, put("x"), 1);
    trio.peer(2).apply_stalls = true;
    trio.settle_if(|sent| sent.from == 1);
    crash_and_restart(&mut trio, 2);
    trio.peer(2).apply_stalls = true;
    trio.propose(1, add(true), 2);
    go_on(&mut trio, 20);
    assert_eq!(trio.outcome(2), Some(Ok(Response::ChangeMembers)));
    assert_eq!(trio.status(2).committed, trio.status(1).committed);

    let campaign = |trio: &mut Trio| {
        let raft = trio.peer(2).replica.raft();
        raft.campaign();
        raft.role()
    };
    assert_eq!(campaign(&mut trio), Role::Follower);
    trio.peer(2).apply_stalls = false;
    trio.tick(2);
    assert_eq!(campaign(&mut trio), Role::PreCandidate);
}
