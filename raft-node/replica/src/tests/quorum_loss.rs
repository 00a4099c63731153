//! Table tests of the decisions in `quorum_loss`.

use proto::node::{Lineage, Member, Membership, RunningMember, TermStart};

use crate::{
    limits,
    quorum_loss::{ForceRecord, Refusal, choose_survivor},
};

/// Returns member `id` of a cluster of `voters`, with `entries` committed entries of term 2.
fn survivor(id: u64, voters: u64, entries: u64) -> RunningMember {
    let members = (1..=voters).map(|id| Member {
        id,
        ..Member::default()
    });
    let mut lineage = Lineage::default();
    lineage.begin_term(TermStart {
        term: 2,
        index: 1,
        id: 7,
    });
    (lineage.last_index, lineage.committed) = (entries, entries);
    RunningMember {
        id,
        table: Some(Membership {
            members: members.collect(),
            ..Membership::default()
        }),
        lineage: Some(lineage),
        ..RunningMember::default()
    }
}

fn with(mut survivor: RunningMember, change: impl FnOnce(&mut RunningMember)) -> RunningMember {
    change(&mut survivor);
    survivor
}

fn fenced(survivor: RunningMember) -> RunningMember {
    with(survivor, |survivor| survivor.is_fenced = true)
}

/// Adds a committed entry of term 3.
fn in_later_term(survivor: RunningMember) -> RunningMember {
    with(survivor, |survivor| {
        let lineage = survivor.lineage.as_mut().unwrap();
        lineage.committed += 1;
        lineage.begin_term(TermStart {
            term: 3,
            index: lineage.committed,
            id: 8,
        });
    })
}

#[test]
fn recovery_is_refused_while_the_survivors_can_elect_a_leader() {
    let of_3 = |id, entries| survivor(id, 3, entries);
    let led = with(of_3(1, 9), |survivor| survivor.is_healthy = true);
    let learner = of_3(4, 9);
    for (case, survivors, expected) in [
        ("a leader", vec![led], Err(Refusal::HasLeader(1))),
        (
            "a quorum",
            vec![of_3(1, 5), of_3(2, 9)],
            Err(Refusal::QuorumReachable(2)),
        ),
        (
            "a fenced voter is no quorum",
            vec![fenced(of_3(1, 5)), of_3(2, 9)],
            Ok(2),
        ),
        ("a learner is no quorum", vec![of_3(1, 9), learner], Ok(1)),
        (
            "all voters elect unanimously",
            vec![fenced(of_3(1, 5)), fenced(of_3(2, 7)), of_3(3, 9)],
            Err(Refusal::QuorumReachable(3)),
        ),
    ] {
        assert_eq!(choose_survivor(&survivors, None), expected, "{case}");
        assert_eq!(choose_survivor(&survivors, Some(1)).err(), expected.err(), "{case}");
    }
}

#[test]
fn newest_history_is_chosen_unless_the_operator_must_decide() {
    let of_5 = |id, entries| survivor(id, 5, entries);
    let joining = || with(of_5(1, 0), |survivor| survivor.table = Some(Membership::default()));
    let told_of = |chosen| with(of_5(1, 5), |survivor| survivor.chosen = chosen);
    let forked = || vec![in_later_term(of_5(1, 5)), of_5(2, 9)];
    for (case, survivors, named, expected) in [
        ("longest log", vec![of_5(1, 9), of_5(2, 5)], None, Ok(1)),
        ("latest term", vec![in_later_term(of_5(1, 9)), of_5(2, 9)], None, Ok(1)),
        ("a learner that is ahead", vec![of_5(1, 5), of_5(6, 9)], None, Ok(6)),
        ("named", vec![of_5(1, 9), of_5(2, 5)], Some(2), Ok(2)),
        (
            "named, unreachable",
            vec![of_5(1, 9)],
            Some(2),
            Err(Refusal::NotASurvivor(2)),
        ),
        ("no data", vec![joining()], None, Err(Refusal::NoData)),
        (
            "named, no data",
            vec![joining()],
            Some(1),
            Err(Refusal::NotASurvivor(1)),
        ),
        ("two histories", forked(), None, Err(Refusal::Conflict(1, 2))),
        ("two histories, named", forked(), Some(2), Ok(2)),
        (
            "chosen, unreachable",
            vec![told_of(2)],
            None,
            Err(Refusal::AlreadyChosen(2)),
        ),
        ("chosen, reachable", vec![told_of(2), of_5(2, 9)], None, Ok(2)),
        ("chosen, overruled", vec![told_of(2)], Some(1), Ok(1)),
    ] {
        assert_eq!(choose_survivor(&survivors, named), expected, "{case}");
    }
}

#[test]
fn flag_is_spent_by_a_start_without_data_and_by_an_old_refusal() {
    use ForceRecord::{None, Refused, Spent};
    let expired = 100 + limits::FORCE_PENDING_MAX.as_millis() as u64;
    for (before, is_set, has_data, now_ms, expected) in [
        (None, true, true, 100, None),
        (None, true, false, 100, Spent),
        (Spent, true, true, 100, Spent),
        (Spent, false, true, 100, None),
        (Refused(100), true, true, expired - 1, Refused(100)),
        (Refused(100), true, true, expired, Spent),
        (Refused(100), true, true, 99, Spent),
        (Refused(100), true, false, 100, Spent),
        (Refused(100), false, true, 100, None),
    ] {
        let after = before.at_start(is_set, has_data, now_ms);
        assert_eq!(
            after, expected,
            "{before:?}, set {is_set}, data {has_data}, at {now_ms}"
        );
    }
    let refused = [None, Refused(1), Spent].map(|record| record.refused(5));
    assert_eq!(refused, [Refused(5), Refused(1), Spent]);
}
