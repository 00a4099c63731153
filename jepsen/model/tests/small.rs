//! Runs the small scenarios, with and without injected bugs, and compares the losses with the manual.

use std::collections::BTreeSet;

use model::{Loss, SMALL, Scenario, check};

/// The states that each exhaustive scenario must reach. A search that no longer gets there has stopped testing it.
const REACHED: &[(&str, &str)] = &[
    (
        "snapshots-3",
        "FenceLifted UnanimousElection Diverged CopyKept Healed unwitnessed-rollback quorum-rolled-back \
         every-copy-rolled-back",
    ),
    ("leftover-flag-3", "FlagRefused Replaced flag-meets-old-copy"),
    ("forced-3", "CopyKept SetAside member-named two-clusters"),
    (
        "recover-once-3",
        "Recovered Healed holders-unreachable all-declared-empty",
    ),
    ("recover-and-restore-3", "Diverged only-voter-rolled-back"),
    ("shrink-3", "Drained Healed"),
    ("stale-poll-3", "Moved Replaced"),
    ("one-fault-5", "UnanimousElection Diverged Drained Moved Replaced"),
    ("random-3", "StuckMemberPassed"),
];

fn assert_rules_hold(scenarios: impl Iterator<Item = &'static Scenario>) {
    for scenario in scenarios {
        let (name, outcome) = (scenario.name, check(scenario, None, 0));
        if let Some((rule, trace)) = outcome.counterexamples.first() {
            panic!("{name} breaks {rule}:{trace}");
        }
        let wanted = REACHED.iter().filter(|(scenario, _)| *scenario == name);
        for event in wanted.flat_map(|(_, events)| events.split(' ')) {
            assert!(outcome.reached.contains(event), "{name} does not reach {event}");
        }
    }
}

#[test]
fn rules_hold_for_three_voters() {
    assert_rules_hold(SMALL.iter().filter(|scenario| scenario.voters == 3));
}

#[test]
fn rules_hold_for_five_voters() {
    assert_rules_hold(SMALL.iter().filter(|scenario| scenario.voters != 3));
}

fn scenario(name: &str) -> &'static Scenario {
    SMALL.iter().find(|scenario| scenario.name == name).expect(name)
}

#[test]
fn injected_bugs_break_their_rules() {
    for (bug, name, rule) in [
        ("histories-not-compared", "snapshots-3", "HistoriesStayApart"),
        ("force-rearmed", "leftover-flag-3", "InstructionsAreUsedOnce"),
        ("lost-writes-discarded", "forced-3", "WritesAreNotDiscarded"),
        ("dismissal-is-removal", "shrink-3", "ChangesAreCommittedFirst"),
        ("watermarks-ignored", "snapshots-3", "WritesSurvive"),
        ("silence-means-empty", "wipe-3", "WritesSurvive"),
    ] {
        let outcome = check(scenario(name), Some(bug), 0);
        let broken: Vec<_> = outcome.counterexamples.iter().map(|(rule, _)| *rule).collect();
        assert!(broken.contains(&rule), "{bug} breaks {broken:?} in {name}");
    }
}

#[test]
fn manual_lists_exactly_the_losses_that_the_model_reaches() {
    let losses = BTreeSet::from(Loss::ALL.map(Loss::name));
    let reached = REACHED.iter().flat_map(|(name, events)| {
        assert_eq!(scenario(name).name, *name);
        events.split(' ')
    });
    assert!(losses.is_subset(&reached.collect()));

    let page = include_str!("../../../docs/start/guarantees.md");
    let (_, section) = page.split_once("# How an acknowledged write can be lost\n").unwrap();
    let lines = section.lines().take_while(|line| !line.starts_with('#'));
    // The last cell of a row has its names.
    let cells = lines.filter_map(|line| line.strip_suffix('|')?.rsplit('|').next());
    let listed = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    assert_eq!(listed.collect::<BTreeSet<_>>(), losses);
}
