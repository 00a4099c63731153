//! Defines the targets of `jepsen full` and evaluates the results against them.
//!
//! A target is met, missed or not run. Missing results and items that failed without a result never count as met.

use crate::results::{Failover, Mutant, Part, Real, ResultLine, Scenario, Seeds, Steady};
use clap::ValueEnum as _;
use dipper_process::measurements::failover::Case;
use sim::{mutant::SEEDED, scenarios};
use std::collections::BTreeSet;

/// Required number of simulation seeds of [`LONG_SECONDS`].
pub const SEEDS: u64 = 10_000;
pub const LONG_SECONDS: f64 = 60.0;
pub const SIMULATED_OPERATIONS: u64 = 50_000_000;
pub const SEARCHED_SEEDS: u64 = 300;
/// Duration of a seed that is also checked by the linearizability search. The search is feasible only for short runs.
pub const SEARCHED_SECONDS: f64 = 20.0;
pub const REAL_SCENARIOS: u64 = 40;
/// Required number of operations in real-process scenarios that inject faults.
pub const REAL_OPERATIONS: u64 = 1_000_000;
pub const FAILOVER_ROUNDS: u64 = 20;
pub const STEADY_SECONDS: u64 = 600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Met,
    Missed,
    NotRun,
}

impl Verdict {
    pub fn name(self) -> &'static str {
        match self {
            Self::Met => "met",
            Self::Missed => "missed",
            Self::NotRun => "not run",
        }
    }
}

/// A target with its required and measured values.
#[derive(Clone, Debug)]
pub struct Target {
    pub part: Part,
    pub what: String,
    pub wanted: String,
    pub measured: String,
    pub verdict: Verdict,
}

/// Result lines grouped by kind.
#[derive(Debug, Default)]
pub struct Results<'a> {
    pub long: Vec<&'a Seeds>,
    pub searched: Vec<&'a Seeds>,
    pub scenarios: Vec<&'a Scenario>,
    pub mutants: Vec<&'a Mutant>,
    pub real: Vec<&'a Real>,
    pub failovers: Vec<&'a Failover>,
    pub steady: Option<&'a Steady>,
    /// Items that failed without a result, as (part, name, reason).
    pub broken: Vec<(Part, &'a str, &'a str)>,
}

impl<'a> Results<'a> {
    pub fn of(lines: &'a [ResultLine]) -> Self {
        let mut results = Self::default();
        for line in lines {
            match line {
                ResultLine::Began(_) => {}
                ResultLine::Seeds(seeds) if seeds.searched => results.searched.push(seeds),
                ResultLine::Seeds(seeds) => results.long.push(seeds),
                ResultLine::Scenario(scenario) => results.scenarios.push(scenario),
                ResultLine::Mutant(mutant) => results.mutants.push(mutant),
                ResultLine::Real(real) => results.real.push(real),
                ResultLine::Failover(round) => results.failovers.push(round),
                ResultLine::Steady(steady) => results.steady = Some(steady),
                ResultLine::Broken(broken) => results.broken.push((broken.part, &broken.name, &broken.why)),
            }
        }
        results
    }

    pub fn rounds(&self, case: &str) -> Vec<&'a Failover> {
        let rounds = self.failovers.iter().filter(|round| round.case == case);
        rounds.copied().collect()
    }

    pub fn failure_reason(&self, part: Part, name: &str) -> Option<&'a str> {
        let found = self.broken.iter().find(|broken| broken.0 == part && broken.1 == name);
        found.map(|(_, _, why)| *why)
    }

    /// Iterates over the real-process scenarios, except those that are expected to fail.
    pub fn completed(&self) -> impl Iterator<Item = &'a Real> {
        self.real.iter().copied().filter(|real| !real.must_fail)
    }

    /// Returns the number of operations in real-process scenarios that injected faults.
    pub fn operations_under_faults(&self) -> u64 {
        let under_faults = self.completed().filter(|real| real.faults > 0);
        under_faults.map(|real| real.total.operations).sum()
    }

    /// Returns the total number of anomalies in both backends. A failing seed or simulation scenario counts as one
    /// anomaly.
    pub fn anomalies(&self) -> u64 {
        let seeds = self.long.iter().chain(&self.searched);
        let simulated: u64 = seeds.map(|seeds| seeds.failures.len() as u64).sum();
        let scenarios = self.scenarios.iter().filter(|scenario| !scenario.well).count() as u64;
        simulated + scenarios + self.completed().map(|real| real.anomalies).sum::<u64>()
    }

    /// Returns the number of runs that started but ended without a verdict.
    pub fn without_verdict(&self) -> usize {
        let real = self
            .real
            .iter()
            .filter(|real| real.error.is_some() || real.skipped.is_some());
        real.count() + self.broken.len()
    }
}

/// Returns the names of the failover cases.
pub fn cases() -> Vec<String> {
    Case::value_variants().iter().map(|case| format!("{case:?}")).collect()
}

/// Evaluates all targets, in report order.
pub fn of(lines: &[ResultLine]) -> Vec<Target> {
    let results = Results::of(lines);
    let mut targets = simulated(&results);
    targets.push(searched(&results));
    targets.push(scenarios(&results));
    targets.extend(real(&results));
    targets.extend(cases().iter().map(|case| failover(&results, case)));
    targets.push(steady(&results));
    targets.push(mutants(&results));
    targets
}

fn target(part: Part, what: &str, wanted: impl Into<String>, measured: Option<(String, bool)>) -> Target {
    let (measured, verdict) = match measured {
        Some((measured, true)) => (measured, Verdict::Met),
        Some((measured, false)) => (measured, Verdict::Missed),
        None => ("not run".to_owned(), Verdict::NotRun),
    };
    Target {
        part,
        what: what.to_owned(),
        wanted: wanted.into(),
        measured,
        verdict,
    }
}

fn simulated(results: &Results) -> Vec<Target> {
    let long: Vec<&&Seeds> = results
        .long
        .iter()
        .filter(|seeds| seeds.seconds >= LONG_SECONDS)
        .collect();
    let ran = |measured: (String, bool)| (!long.is_empty()).then_some(measured);
    let sum = |of: fn(&Seeds) -> u64| long.iter().map(|seeds| of(seeds)).sum::<u64>();
    let seeds = sum(|seeds| seeds.until - seeds.from);
    let operations = sum(|seeds| seeds.counts.operations);
    let failed = sum(|seeds| seeds.failures.len() as u64);
    vec![
        target(
            Part::Sim,
            "simulated seeds of 60 s",
            format!("at least {}", with_commas(SEEDS)),
            ran((with_commas(seeds), seeds >= SEEDS)),
        ),
        target(
            Part::Sim,
            "simulated operations",
            format!("at least {}", with_commas(SIMULATED_OPERATIONS)),
            ran((with_commas(operations), operations >= SIMULATED_OPERATIONS)),
        ),
        target(
            Part::Sim,
            "simulated anomalies",
            "0",
            ran((with_commas(failed), failed == 0)),
        ),
    ]
}

fn searched(results: &Results) -> Target {
    let seeds: u64 = results.searched.iter().map(|seeds| seeds.until - seeds.from).sum();
    let failed: usize = results.searched.iter().map(|seeds| seeds.failures.len()).sum();
    let measured = (
        format!("{}, {failed} anomalies", with_commas(seeds)),
        seeds >= SEARCHED_SEEDS && failed == 0,
    );
    target(
        Part::Sim,
        "seeds of 20 s also checked by the linearizability search",
        format!("at least {SEARCHED_SEEDS}, 0 anomalies"),
        (!results.searched.is_empty()).then_some(measured),
    )
}

fn scenarios(results: &Results) -> Target {
    let all = scenarios::ALL;
    let has_passed = |name: &str| {
        let mut found = results
            .scenarios
            .iter()
            .filter(|scenario| scenario.name == name)
            .peekable();
        found.peek().is_some() && found.all(|scenario| scenario.well)
    };
    let well = all.iter().filter(|scenario| has_passed(scenario.name)).count();
    target(
        Part::Sim,
        "simulated scenarios with the expected outcome",
        format!("{} of {}", all.len(), all.len()),
        (!results.scenarios.is_empty()).then(|| (format!("{well} of {}", all.len()), well == all.len())),
    )
}

fn real(results: &Results) -> Vec<Target> {
    let judged: Vec<&Real> = results.completed().collect();
    let ran = |measured: (String, bool)| (!results.real.is_empty()).then_some(measured);
    let ended = judged
        .iter()
        .filter(|real| real.error.is_none() && real.skipped.is_none());
    let without = judged.len() - ended.clone().count();
    // A scenario that ran twice counts once.
    let ended = ended.map(|real| &real.name).collect::<BTreeSet<_>>().len() as u64;
    let operations = results.operations_under_faults();
    let anomalies: u64 = judged.iter().map(|real| real.anomalies).sum();
    let broken: Vec<&&Real> = results.real.iter().filter(|real| real.must_fail).collect();
    let seen = broken.iter().filter(|real| real.anomalies > 0).count();
    let verdicts = match without {
        0 => with_commas(ended),
        _ => format!("{ended}, and {without} without a verdict"),
    };
    vec![
        target(
            Part::Process,
            "real-process scenarios with a verdict",
            format!("at least {REAL_SCENARIOS}, and all that were started"),
            ran((verdicts, ended >= REAL_SCENARIOS && without == 0)),
        ),
        target(
            Part::Process,
            "real operations in scenarios with faults",
            format!("at least {}", with_commas(REAL_OPERATIONS)),
            ran((with_commas(operations), operations >= REAL_OPERATIONS)),
        ),
        target(
            Part::Process,
            "real anomalies",
            "0",
            ran((with_commas(anomalies), anomalies == 0)),
        ),
        target(
            Part::Process,
            "the unguarded lock's failure is detected",
            "detected",
            (!broken.is_empty()).then(|| {
                let is_seen = seen == broken.len();
                (if is_seen { "detected" } else { "not detected" }.to_owned(), is_seen)
            }),
        ),
    ]
}

fn failover(results: &Results, case: &str) -> Target {
    let rounds = results.rounds(case);
    let broken = results.failure_reason(Part::Failover, case);
    let what = format!("write gap during failover: {}", as_words(case));
    let Some(first) = rounds.first() else {
        let measured = broken.map(|why| (format!("no result: {why}"), false));
        return target(Part::Failover, &what, format!("{FAILOVER_ROUNDS} rounds"), measured);
    };
    let kept = rounds.iter().filter(|round| round.is_within_limit()).count();
    let longest = |of: fn(&Failover) -> f64| rounds.iter().map(|round| of(round)).fold(0.0, f64::max);
    let refused: u64 = rounds.iter().map(|round| round.not_acknowledged).sum();
    let mut wanted = format!(
        "{FAILOVER_ROUNDS} rounds, at most {:.0} ms for every client",
        first.limit_ms
    );
    let mut measured = format!(
        "{kept} of {} rounds; cluster {:.0} ms, worst client {:.0} ms",
        rounds.len(),
        longest(|r| r.cluster_ms),
        longest(|r| r.client_ms)
    );
    if first.limits_writes {
        wanted += ", no failed write";
        measured = format!("{measured}, {refused} failed writes");
    }
    let is_met = kept == rounds.len() && rounds.len() as u64 >= FAILOVER_ROUNDS && broken.is_none();
    target(Part::Failover, &what, wanted, Some((measured, is_met)))
}

fn steady(results: &Results) -> Target {
    let broken = results.failure_reason(Part::Steady, "steady");
    let measured = match (results.steady, broken) {
        (_, Some(why)) => Some((why.to_owned(), false)),
        (Some(steady), None) => {
            let text = format!(
                "none in {} s, {} writes",
                steady.seconds,
                with_commas(steady.acknowledged)
            );
            Some((text, steady.seconds >= STEADY_SECONDS))
        }
        (None, None) => None,
    };
    let wanted = format!("none in {STEADY_SECONDS} s");
    target(
        Part::Steady,
        "elections under full load without a fault",
        wanted,
        measured,
    )
}

fn mutants(results: &Results) -> Target {
    let numbers: Vec<&str> = SEEDED.iter().map(|seeded| seeded.number).collect();
    let is_seen = |number: &&&str| {
        let mut found = results.mutants.iter().filter(|mutant| mutant.number == **number);
        found.any(|mutant| mutant.median().is_some())
    };
    let of_plan = |number: &&&str| number.starts_with('m');
    let planned = numbers.iter().filter(of_plan).count();
    let seen_of_plan = numbers.iter().filter(of_plan).filter(is_seen).count();
    let seen = numbers.iter().filter(is_seen).count();
    let (more, seen_more) = (numbers.len() - planned, seen - seen_of_plan);
    let is_met = seen == numbers.len() && !results.broken.iter().any(|broken| broken.0 == Part::Mutants);
    target(
        Part::Mutants,
        "seeded bugs detected",
        format!("{planned} of {planned}, and {more} of {more} more"),
        (!results.mutants.is_empty() || results.broken.iter().any(|broken| broken.0 == Part::Mutants)).then(|| {
            let text = format!("{seen_of_plan} of {planned}, and {seen_more} of {more} more");
            (text, is_met)
        }),
    )
}

/// Formats 1234567 as `1,234,567`.
pub fn with_commas(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a variant name as words, for example `PowerLoss(All, Torn)` as `power loss, all, torn`.
pub fn as_words(name: &str) -> String {
    let mut text = String::new();
    for letter in name.trim_end_matches(')').chars() {
        if letter == '(' {
            text += ", ";
            continue;
        }
        if letter.is_uppercase() && !text.is_empty() && !text.ends_with(' ') {
            text.push(' ');
        }
        text.extend(letter.to_lowercase());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_formatted_with_commas_and_enum_variants_as_lowercase_words() {
        assert_eq!(with_commas(0), "0");
        assert_eq!(with_commas(999), "999");
        assert_eq!(with_commas(1_234_567), "1,234,567");
        assert_eq!(as_words("PowerLossOfAll"), "power loss of all");
        assert_eq!(as_words("Kill(Leader)"), "kill, leader");
        assert_eq!(as_words("PowerLoss(All, Torn)"), "power loss, all, torn");
    }

    #[test]
    fn every_target_is_reported_as_not_run_if_there_are_no_results() {
        let targets = of(&[]);
        assert!(targets.len() > 15);
        assert!(targets.iter().all(|target| target.verdict == Verdict::NotRun));
    }
}
