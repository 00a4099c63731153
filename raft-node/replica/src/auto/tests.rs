//! Tests of the decisions on single polls. The simulator tests their sequences.

use std::{collections::BTreeSet, time::Duration};

use proto::node::{
    DamagedMember, DeclaredMember, Member, Membership, MembershipReport, RemovedMember, RunningMember,
    membership_report::State,
};

use super::*;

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
        ("m1", 11, "e11 d2 e13", all, Wait::NoQuorum("m2".into())),
        ("m1", 11, "e11 x e13", all, Wait::NoQuorum("m2".into())),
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
