//! Tests of the decisions on single polls. The simulator tests their sequences.

use std::{collections::BTreeSet, time::Duration};

use proto::node::{
    DamagedMember, DeclaredMember, Lineage, Member, Membership, MembershipReport, RemovedMember, RunningMember,
    TermStart, membership_report::State,
};

use super::*;
use crate::{limits, time::Time};

const CLUSTER: u64 = 7;

fn declared(count: u64) -> Vec<DeclaredMember> {
    let member = |i| DeclaredMember {
        name: format!("m{i}"),
        peer_urls: vec![format!("http://m{i}")],
    };
    (1..=count).map(member).collect()
}

/// Returns a table in which member `10 * n + i` is at the address of `m{i}`.
fn table(voters: &[u64], learners: &[u64], removed: &[u64]) -> Membership {
    let member = |id: &u64| Member {
        id: *id,
        peer_urls: vec![format!("http://m{}", id % 10)],
        is_learner: learners.contains(id),
        ..Member::default()
    };
    Membership {
        cluster_id: CLUSTER,
        members: voters.iter().chain(learners).map(member).collect(),
        removed: removed.to_vec(),
        ..Membership::default()
    }
}

/// Builds a poll from a word per declared member: `-` is silent, `eID` empty, `dID` damaged, `x` removed, `b` backing
/// off, `rID` healthy, `sID` running without a leader, and `oID` healthy in another cluster.
fn poll(states: &str, table: &Membership) -> Poll {
    let words: Vec<&str> = states.split(' ').collect();
    let declared = declared(words.len() as u64);
    let report = |(member, word): (&DeclaredMember, &str)| {
        let (kind, id) = (&word[..1], word[1..].parse().unwrap_or(0));
        let cluster_id = if kind == "o" { 8 } else { CLUSTER };
        let state = match kind {
            "-" => return None,
            "e" => State::Empty(id),
            "d" => State::Damaged(DamagedMember { cluster_id, id }),
            "x" | "b" => State::Removed(RemovedMember {
                is_backing_off: kind == "b",
            }),
            _ => State::Running(RunningMember {
                cluster_id,
                id,
                table: Some(table.clone()),
                applied: 5,
                is_healthy: kind != "s",
                ..RunningMember::default()
            }),
        };
        let report = MembershipReport {
            declared: declared.clone(),
            state: Some(state),
            ..MembershipReport::default()
        };
        Some((member.name.clone(), report))
    };
    let reports = declared.iter().zip(words).filter_map(report).collect();
    Poll { declared, reports }
}

fn next_step(table: &Membership, applied: u64, poll: &Poll, is_connected: impl Fn(u64) -> bool) -> Option<Step> {
    let steps = next_steps((table, applied), poll, &BTreeSet::new(), is_connected);
    steps.into_iter().next()
}

#[test]
fn cluster_is_founded_only_by_the_first_member_after_two_equal_polls_of_empty_members() {
    let old = table(&[1, 2, 3], &[], &[]);
    let plan = |name, id, now, earlier| plan_empty(name, id, &poll(now, &old), &poll(earlier, &old));
    let all = "e11 e12 e13";
    let founded = EmptyPlan::Found(table(&[11, 12, 13], &[], &[]).members);
    assert_eq!(plan("m1", 11, all, all), founded);
    let founder = || Wait::Founder("m1".into());
    for (name, id, now, earlier, wait) in [
        ("m2", 12, all, all, founder()),
        ("m1", 11, all, "e11 - e13", founder()),
        ("m1", 11, all, "e11 e22 e13", founder()),
        ("m1", 21, all, all, founder()),
        ("m1", 11, "e11 e12 -", "e11 e12 -", Wait::Silent("m3".into())),
        ("m1", 11, "e11 e12 s3", all, Wait::NoQuorum("m3".into())),
        ("m1", 11, "e11 d2 e13", all, Wait::UnusableData("m2".into())),
        ("m1", 11, "e11 d2 s3", all, Wait::NoQuorum("m3".into())),
        ("m1", 11, "e11 x e13", all, Wait::UnusableData("m2".into())),
        ("m1", 11, "e11 r2 r3", all, Wait::ToBeAdded),
        ("m4", 14, all, all, Wait::Undeclared),
    ] {
        assert_eq!(plan(name, id, now, earlier), EmptyPlan::Wait(wait), "{name}: {now}");
    }
    let mut differing = poll(all, &old);
    differing.reports.get_mut("m3").unwrap().declared = declared(5);
    let wait = EmptyPlan::Wait(Wait::OtherList("m3".into()));
    assert_eq!(plan_empty("m1", 11, &differing, &differing), wait);
}

#[test]
fn empty_member_joins_only_under_its_own_id() {
    let plan = |table: &Membership| plan_empty("m1", 11, &poll("e11 r2 r3", table), &Poll::default());
    assert_eq!(plan(&table(&[1, 2, 3], &[], &[])), EmptyPlan::Wait(Wait::ToBeAdded));
    assert!(matches!(plan(&table(&[2, 3], &[11], &[1])), EmptyPlan::Join(_)));
    assert_eq!(plan(&table(&[2, 3], &[], &[1, 11])), EmptyPlan::ChangeId);
}

#[test]
fn leader_takes_one_step_toward_the_declared_members() {
    let (trio, five) = (table(&[1, 2, 3], &[], &[]), table(&[1, 2, 3, 4, 5], &[], &[]));
    let (pair, learning) = (table(&[1, 2], &[], &[3]), table(&[1, 2], &[13], &[3]));
    let (four, four_learning) = (table(&[1, 2, 3, 4], &[], &[5]), table(&[1, 2, 3, 4], &[15], &[5]));
    let add = |id| Some(Step::Add(table(&[], &[id], &[]).members.remove(0)));
    let remove = |id, why| Some(Step::Remove(id, why));
    for (table, states, step) in [
        (&trio, "r1 r2 r3", None),
        (&trio, "r1 r2 -", None),
        (&trio, "r1 r2 o9", None),
        (&trio, "r1 r2 e3", None),
        (&trio, "r1 r2 e13", remove(3, Removal::Lost)),
        (&pair, "r1 r2 e13", add(13)),
        (&learning, "r1 r2 s13", None),
        (&learning, "r1 r2 r13", Some(Step::Promote(13))),
        (&learning, "r1 r2 s13 e14", None),
        (&learning, "r1 r2 - e14", add(14)),
        (&trio, "r1 r2 d3", remove(3, Removal::Damaged)),
        (&trio, "r1 r2 d0", remove(3, Removal::Damaged)),
        (&five, "r1 r2 r3 d4 d5", remove(4, Removal::Damaged)),
        (&four, "r1 r2 r3 d4 d5", None),
        (&four, "r1 r2 r3 d4 d0", None),
        (&four, "r1 r2 r3 d4 x", None),
        (&four_learning, "r1 r2 r3 d4 s15", None),
        (&four, "r1 r2 r3 d4 b", remove(4, Removal::Damaged)),
        (&five, "r1 r2 r3", remove(4, Removal::Undeclared)),
        (&five, "r1 r2 s3", None),
        (&trio, "r1", None),
        (&five, "r1 r2 -", None),
        (&trio, "r1 r3 r3", None),
    ] {
        assert_eq!(next_step(table, 5, &poll(states, table), |_| true), step, "{states}");
    }
    assert_eq!(
        next_step(&learning, 5_000, &poll("r1 r2 r13", &learning), |_| true),
        None
    );
    let mut updating = poll("r1 r2 r3", &five);
    updating.reports.get_mut("m2").unwrap().declared = declared(5);
    assert_eq!(next_step(&five, 5, &updating, |_| false), None);
    // Member 3 may be rolled back, and then becomes healthy only once member 5 is no voter any more.
    let step = next_step(&five, 5, &poll("r1 r2 s3", &five), |id| id != 5);
    assert_eq!(step, remove(5, Removal::Undeclared));
}

#[test]
fn data_is_set_aside_only_after_removal_from_a_cluster_with_a_leader() {
    let (trio, pair) = (table(&[1, 2, 3], &[], &[]), table(&[1, 2], &[], &[3]));
    for (cluster_id, id, states, table, wanted) in [
        (CLUSTER, 3, "r1 r2 d3", &trio, false),
        (CLUSTER, 3, "r1 r2 d3", &pair, true),
        (8, 3, "r1 r2 d3", &pair, false),
        (0, 0, "r1 r2 d0", &trio, false),
        (0, 0, "r1 r2 d0", &pair, true),
        (0, 0, "s1 s2 d0", &pair, false),
    ] {
        let own = DamagedMember { cluster_id, id };
        assert_eq!(is_removed("m3", own, &poll(states, table)), wanted, "{own:?} {states}");
    }
    assert_eq!(dispose("m3", None, &poll("r1 - x", &pair)), Disposal::SetAside);
    assert_eq!(dispose("m3", None, &poll("s1 e12 x", &pair)), Disposal::Wait);
    assert_eq!(dispose("m3", None, &poll("r1 r2", &pair)), Disposal::Wait);
}

#[test]
fn repair_delay_doubles_up_to_one_hour() {
    let seconds = [0, 1, 2, 3, 7, 8, u32::MAX].map(repair_delay);
    assert_eq!(seconds, [0, 30, 60, 120, 1920, 3600, 3600].map(Duration::from_secs));
}

fn running<'a>(poll: &'a mut Poll, name: &str) -> &'a mut RunningMember {
    match &mut poll.reports.get_mut(name).unwrap().state {
        Some(State::Running(running)) => running,
        state => panic!("{name} is {state:?}"),
    }
}

/// Builds a lineage from a digit per entry, which is its term. `|` follows the last committed entry, and a final `!` marks
/// a forced recovery.
fn log(entries: &str) -> Lineage {
    let mut log = Lineage::ending_at(0, 0);
    for letter in entries.chars() {
        let (term, index) = (letter.to_digit(10).map(u64::from), log.last_index + 1);
        match term {
            Some(term) if term == log.last_term().term => log.last_index = index,
            Some(term) => log.begin_term(TermStart { term, index, id: term }),
            None if letter == '|' => log.committed = log.last_index,
            None => log.forced_ms += 1,
        }
    }
    log
}

#[test]
fn member_is_moved_once_all_lists_agree_on_its_address() {
    let mut old = table(&[1, 2, 3], &[], &[]);
    old.members[2].peer_urls = vec!["http://old".into()];
    let moved = Step::Move(3, vec!["http://m3".into()]);
    let is_moved = |poll: &Poll| next_steps((&old, 5), poll, &BTreeSet::new(), |_| true).contains(&moved);
    for (states, wanted) in [
        ("r1 r2 r3", true),
        ("r1 - s3", true),
        ("r1 r2 -", false),
        ("r1 r2 o3", false),
        ("r1 r2 e13", false),
        ("r1 r3 r3", false),
    ] {
        assert_eq!(is_moved(&poll(states, &old)), wanted, "{states}");
    }
    let mut updating = poll("r1 r2 r3", &old);
    updating.reports.get_mut("m2").unwrap().declared[2].peer_urls = vec!["http://old".into()];
    assert!(!is_moved(&updating));
}

#[test]
fn absent_member_is_removed_if_another_has_moved_to_its_address() {
    let mut four = table(&[1, 2, 3, 4], &[], &[]);
    let removal = Step::Remove(3, Removal::Undeclared);
    let removes = |table: &Membership, states| {
        next_steps((table, 5), &poll(states, table), &BTreeSet::new(), |id| id != 3).contains(&removal)
    };
    assert!(removes(&four, "r1 r2 r4"));
    // The two may have swapped their addresses.
    assert!(!removes(&four, "r1 r2 r4 -"));
    four.members[3].is_learner = true;
    assert!(!removes(&four, "r1 r2 r4"));
}

#[test]
fn stuck_member_stops_blocking_the_next_one() {
    let learning = table(&[1, 2], &[13], &[3]);
    let (mut clock, turn) = (RepairClock::default(), limits::REPAIR_TURN_MAX);
    for (states, now, is_stuck, adds) in [
        ("r1 r2 s13 e14", Time::ZERO, false, false),
        ("r1 r2 s13 e14", turn / 2, false, false),
        ("r1 r2 s13 e14", turn, true, true),
        // A member that is down blocks no other, and its next attempt gets a new turn.
        ("r1 r2 - e14", turn * 2, false, true),
        ("r1 r2 s13 e14", turn * 3, false, false),
        ("r1 r2 s13 e14", turn * 4, true, true),
    ] {
        let poll = poll(states, &learning);
        let stuck = clock.stuck(&learning, &poll, now);
        assert_eq!(
            stuck,
            is_stuck.then(|| "m3".to_owned()).into_iter().collect(),
            "{now:?}"
        );
        let steps = next_steps((&learning, 5), &poll, &stuck, |_| true);
        assert_eq!(matches!(steps[..], [Step::Add(_)]), adds, "{now:?}");
    }
}

#[test]
fn removal_is_recorded_only_once_a_peer_has_applied_it() {
    let mut draining = table(&[1, 2], &[], &[]);
    draining.members[1].is_dismissed = true;
    for table in [draining, table(&[1], &[], &[2])] {
        assert!(!may_record_removal(2, &table, false) && may_record_removal(2, &table, true));
    }
}

#[test]
fn only_one_side_of_a_split_cluster_gives_way() {
    let voters = |voters, removed| table(voters, &[], removed);
    let (trio, pair, repaired) = (
        voters(&[1, 2, 3], &[]),
        voters(&[1, 2], &[3]),
        voters(&[1, 2, 13], &[3]),
    );
    let (only_1, only_3) = (voters(&[1], &[2, 3]), voters(&[3], &[1, 2]));
    let (regrown, grown_1) = (voters(&[3, 12], &[1, 2]), voters(&[1, 12], &[2, 3]));
    let (joining, learning) = (voters(&[], &[]), table(&[1, 2], &[13], &[3]));
    let (only_13, stranger) = (voters(&[13], &[3]), voters(&[11], &[]));
    let mut moved = voters(&[2, 3], &[1]);
    moved.members[0].peer_urls = vec!["http://old".into()];
    let (removed, diverged) = (Some(Fate::Removed), Some(Fate::Diverged));
    // The fate of m3, which has the first table and log. The other members have the second ones.
    for (case, states, ours, theirs, wanted) in [
        ("lagging", "r1 r2 s3", (&trio, "1|"), (&trio, "12|"), None),
        ("removed", "s1 - s3", (&trio, "1|"), (&pair, "11|"), removed),
        ("other cluster", "o1 - s3", (&trio, "1|"), (&pair, "11|"), None),
        (
            "left by a recovery",
            "r1 - r3",
            (&trio, "12|"),
            (&only_1, "13|!"),
            removed,
        ),
        ("recovered", "r1 r2 r3", (&only_3, "13|!"), (&trio, "12|"), None),
        (
            "recovered, restarting",
            "r1 r2 s3",
            (&only_3, "13|!"),
            (&trio, "12|"),
            None,
        ),
        (
            "recovered first",
            "r1 - r3",
            (&only_3, "12|!"),
            (&only_1, "13|!!"),
            removed,
        ),
        (
            "recovered first, and grown",
            "r1 r12 r3",
            (&regrown, "12|!"),
            (&only_1, "13|!!"),
            None,
        ),
        (
            "recovered last, by a wrong clock",
            "r1 r12 r3",
            (&only_3, "13|!!"),
            (&grown_1, "12|!"),
            removed,
        ),
        ("recovered last", "r1 - r3", (&only_3, "13|!!"), (&only_1, "12|!"), None),
        (
            "tie, lower IDs",
            "r13 - r11",
            (&stranger, "12|"),
            (&only_13, "13|"),
            removed,
        ),
        (
            "tie, higher IDs",
            "r11 - r13",
            (&only_13, "13|"),
            (&stranger, "12|"),
            None,
        ),
        (
            "removed in an abandoned history",
            "s1 - r3",
            (&trio, "12|"),
            (&pair, "11|"),
            None,
        ),
        (
            "newest copy, too late",
            "r1 r2 s3",
            (&trio, "11|"),
            (&trio, "12|"),
            diverged,
        ),
        (
            "copy from before a recovery",
            "r1 r2 s3",
            (&trio, "1|"),
            (&trio, "12|!"),
            diverged,
        ),
        (
            "joined after the copies",
            "r1 r2 s13",
            (&repaired, "11|"),
            (&trio, "12|"),
            removed,
        ),
        (
            "the same, may still elect",
            "r1 - s13",
            (&repaired, "11|"),
            (&trio, "12|"),
            None,
        ),
        (
            "its other voter moved to the other side",
            "r1 r2 s3",
            (&moved, "11|"),
            (&trio, "12|"),
            diverged,
        ),
        ("joining", "r1 r2 s13", (&joining, ""), (&learning, "11|"), None),
        ("joining, no leader", "s1 - s13", (&joining, ""), (&trio, "1|"), None),
        (
            "joining an abandoned history",
            "r1 - s13",
            (&joining, ""),
            (&only_1, "12|!"),
            removed,
        ),
    ] {
        let mut poll = poll(states, theirs.0);
        for name in poll.reports.keys().cloned().collect::<Vec<_>>() {
            running(&mut poll, &name).lineage = Some(log(theirs.1));
        }
        let own = running(&mut poll, "m3");
        (own.table, own.lineage) = (Some(ours.0.clone()), Some(log(ours.1)));
        assert_eq!(fate(&own.clone(), &poll), wanted, "{case}");
    }
}

#[test]
fn data_is_kept_if_the_cluster_may_lack_its_writes() {
    use Disposal::{Keep, SetAside, Wait};
    for (case, states, own, theirs, wanted) in [
        ("prefix", "r1 - x", "11|1", "1112|", SetAside),
        (
            "tail that a restored quorum may have lost",
            "r1 - x",
            "11|1",
            "112|",
            Keep,
        ),
        ("peer lacks the tail so far", "r1 - x", "11|1", "11|", Wait),
        ("prefix of a recovery", "r1 - x", "11|1", "1112|!", SetAside),
        ("tail that a recovery lacks", "r1 - x", "11|1", "112|!", Keep),
        ("other history", "r1 - x", "111|", "112|", Keep),
        ("other cluster", "o1 - x", "11|", "11|", Keep),
        ("never had an entry", "o1 - x", "", "11|", SetAside),
        ("peer lags", "r1 - x", "111|", "11|", Wait),
        ("no leader", "s1 - x", "111|", "112|", Wait),
    ] {
        let mut poll = poll(states, &table(&[1, 2], &[], &[3]));
        running(&mut poll, "m1").lineage = Some(log(theirs));
        assert_eq!(dispose("m3", Some((CLUSTER, &log(own))), &poll), wanted, "{case}");
    }
}

#[test]
fn data_that_is_older_than_the_reported_terms_is_kept() {
    for (elections, wanted) in [(10, Disposal::SetAside), (100, Disposal::Keep)] {
        let mut theirs = log("111|");
        for term in 2..elections {
            let index = theirs.last_index + 1;
            theirs.begin_term(TermStart { term, index, id: term });
        }
        let mut poll = poll("r1 - x", &table(&[1, 2], &[], &[3]));
        running(&mut poll, "m1").lineage = Some(theirs.recent());
        assert_eq!(dispose("m3", Some((CLUSTER, &log("111|"))), &poll), wanted);
    }
}

#[test]
fn recovery_chooses_the_newest_survivor_only_without_a_quorum() {
    use crate::quorum_loss::{
        Refusal::{Conflict, HasLeader, QuorumReachable},
        choose_survivor,
    };
    let (trio, five) = (table(&[1, 2, 3], &[], &[]), table(&[1, 2, 3, 4, 5], &[], &[]));
    // A log that starts with `f` is that of a fenced member.
    for (states, table, logs, wanted) in [
        ("s1 r2", &five, "1| 1|", Err(HasLeader(2))),
        ("s1 s2", &trio, "11| 1|", Err(QuorumReachable(1))),
        ("s1 s2 s3", &trio, "f1| 11| f1|", Err(QuorumReachable(2))),
        ("s1 s2", &trio, "11| f1|", Ok(1)),
        ("s1 s2", &five, "1| 1|2", Ok(2)),
        ("s1 s2", &trio, "11| 12|", Err(Conflict(2, 1))),
        // A copy from before a recovery votes for no member of the recovered cluster.
        ("s1 s2", &trio, "12|! 1|", Ok(1)),
    ] {
        let survivor = |(member, entries): (&RunningMember, &str)| RunningMember {
            lineage: Some(log(entries.trim_start_matches('f'))),
            is_fenced: entries.starts_with('f'),
            ..member.clone()
        };
        let poll = poll(states, table);
        let survivors: Vec<_> = poll.running().zip(logs.split(' ')).map(survivor).collect();
        assert_eq!(choose_survivor(&survivors, None), wanted, "{states}: {logs}");
    }
}
