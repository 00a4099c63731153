//! Tests that the checkers flag a mutated history if and only if the brute-force checker does.

use super::{
    brute,
    generate::{self, Plan, expectations},
    mutate::OPERATORS,
    random::Random,
};
use checkers::{NOT_JUDGED, check_all, expectations::Expectations, explain};
use std::collections::BTreeMap;

const HISTORIES: usize = 200;
/// Minimum number of histories in which each operator must cause a detectable anomaly.
const VISIBLE_MIN: usize = 20;
const SEEDS_MAX: u64 = 20_000;

#[test]
fn checkers_agree_with_brute_force_on_mutated_histories() {
    let mut missed = Vec::new();
    let (mut opposed, mut shared) = (0, 0);
    for (number, (name, operator)) in OPERATORS.iter().enumerate() {
        let (mut tried, mut visible) = (0, 0);
        let mut names: BTreeMap<String, usize> = BTreeMap::new();
        for seed in 0..SEEDS_MAX {
            if tried == HISTORIES {
                break;
            }
            let mut history = generate::history(Plan::tiny(seed));
            let mut random = Random::new(seed ^ ((number as u64) << 32));
            if !operator(&mut history, &mut random) {
                continue;
            }
            tried += 1;
            let is_visible = !brute::explains(&history);
            let anomalies = check_all(&history, &expectations());
            visible += usize::from(is_visible);
            for anomaly in &anomalies {
                *names.entry(anomaly.name.clone()).or_default() += 1;
            }
            if is_visible == anomalies.is_empty() {
                let lines: Vec<_> = history.iter().map(|record| format!("{record:?}")).collect();
                let lines = lines.join("\n");
                missed.push(format!(
                    "{name}, seed {seed}: visible {is_visible}, found {anomalies:?}\n{lines}"
                ));
            }
            // The linearizability search may miss an anomaly that other checkers find. But whenever the search reports
            // an anomaly, another checker must also report an anomaly.
            let by_search = anomalies.iter().any(|anomaly| anomaly.checker == "linearizable");
            let by_others = anomalies.iter().any(|anomaly| anomaly.checker != "linearizable");
            opposed += usize::from(by_search && !by_others);
            shared += usize::from(by_search && by_others);
        }
        println!("{name}: {tried} histories, {visible} visible, found as {names:?}");
        assert_eq!(tried, HISTORIES, "{name}: the operator applies to too few histories");
        assert!(visible >= VISIBLE_MIN, "{name}: only {visible} visible");
    }
    println!(
        "{} operators; search and revision checker: {shared} agreed findings, {opposed} opposed",
        OPERATORS.len()
    );
    assert!(
        missed.is_empty(),
        "{} wrong verdicts:\n{}",
        missed.len(),
        missed[..missed.len().min(12)].join("\n")
    );
    assert_eq!(opposed, 0);
    assert!(shared > 200, "{shared}");
}

#[test]
fn anomalies_of_a_shared_cluster_are_explained_in_plain_words() {
    let expectations = Expectations {
        shared: true,
        ..expectations()
    };
    // dipperctl records no progress notifications, and sends no serializable or historical reads.
    let is_reported = |name: &str| {
        let parts = [
            NOT_JUDGED,
            "progress",
            "created",
            "at the end",
            "back in time",
            "compacted",
        ];
        !parts.iter().any(|part| name.contains(part))
    };
    let mut kinds = BTreeMap::new();
    for ((_, operator), seed) in OPERATORS.iter().cycle().zip(0..3000) {
        let mut history = generate::history(Plan::small(seed));
        operator(&mut history, &mut Random::new(seed));
        for anomaly in check_all(&history, &expectations) {
            if is_reported(&anomaly.name) {
                let finding = explain::finding(&anomaly, &history);
                let has_notation = ["->", "@", "{", "[", "Some("].iter().any(|mark| finding.contains(mark));
                assert!(!has_notation && !anomaly.operations.is_empty(), "{anomaly:?}");
                kinds.insert(anomaly.name.clone(), explain::meaning(&anomaly.name));
            }
        }
    }
    assert!(kinds.len() >= 20 && kinds.values().all(Option::is_some), "{kinds:#?}");
}
