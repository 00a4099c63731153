//! Builds the content of a report as blocks, which `page` renders as HTML and `markdown` as Markdown.
//!
//! Every number comes from the results, and anything missing is shown as `not run`. `targets` evaluates the targets,
//! and `worlds` builds the tables for the two backends.

use super::{
    plot::at,
    targets::{self, Results, Target, Verdict, as_words, cases, with_commas},
    worlds,
};
use crate::results::{Began, Failover, Part, ResultLine};
use sim::mutant::SEEDED;

const CATALOGUE: &str = include_str!("../../CATALOGUE.md");

/// A block-level element of a report.
pub enum Block {
    Heading(String),
    Text(String),
    Table(Table),
    /// The failover plot.
    Plot,
    /// Shell commands.
    Commands(Vec<String>),
}

/// A table. A heading that starts with `#` marks a numeric column. The `#` is not displayed.
#[derive(Default)]
pub struct Table {
    pub head: Vec<String>,
    pub rows: Vec<Vec<Cell>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Tone {
    #[default]
    Plain,
    Good,
    Bad,
    /// Neither a pass nor a failure, such as a part that was not run.
    Muted,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cell {
    pub text: String,
    pub tone: Tone,
    /// Link target, relative to the results directory.
    pub link: Option<String>,
}

impl Cell {
    pub fn toned(text: impl Into<String>, tone: Tone) -> Self {
        Self {
            text: text.into(),
            tone,
            link: None,
        }
    }

    /// Creates a table cell for a failure count. A nonzero count is highlighted.
    pub fn bad(count: u64) -> Self {
        Self::toned(with_commas(count), if count == 0 { Tone::Plain } else { Tone::Bad })
    }

    pub fn muted(text: &str) -> Self {
        Self::toned(text, Tone::Muted)
    }
}

impl<T: Into<String>> From<T> for Cell {
    fn from(text: T) -> Self {
        Self::toned(text, Tone::Plain)
    }
}

impl Table {
    pub fn new(head: &[&str]) -> Self {
        Self {
            head: head.iter().map(ToString::to_string).collect(),
            rows: Vec::new(),
        }
    }
}

/// A report, independent of its output format.
pub struct Report {
    pub title: String,
    pub blocks: Vec<Block>,
}

/// Builds the report from the results.
pub fn of(lines: &[ResultLine]) -> Report {
    let results = Results::of(lines);
    let began: Vec<&Began> = lines.iter().filter_map(began).collect();
    let date = began.last().map_or("unknown date", |began| began.date.as_str());
    let day = date.split('T').next().unwrap_or_default();
    let targets = targets::of(lines);
    let mut blocks = head(&began);
    blocks.extend(verdicts(&targets));
    blocks.extend(anomalies(&results));
    blocks.extend(failovers(&results));
    blocks.extend(worlds::real(&results));
    blocks.extend(worlds::simulated(&results));
    blocks.extend(mutants(&results));
    blocks.extend(pending());
    blocks.extend(reproduce_commands());
    Report {
        title: format!("Dipper Jepsen report, {day}"),
        blocks,
    }
}

fn began(line: &ResultLine) -> Option<&Began> {
    match line {
        ResultLine::Began(began) => Some(began),
        _ => None,
    }
}

fn head(began: &[&Began]) -> Vec<Block> {
    let mut table = Table::new(&["started (UTC)", "version", "commit", "machine", "parts"]);
    for began in began {
        let gib = began.memory_mib as f64 / 1024.0;
        let parts: Vec<&str> = began.parts.iter().map(|part| part.name()).collect();
        table.rows.push(vec![
            began.date.as_str().into(),
            began.version.as_str().into(),
            began.commit.as_str().into(),
            format!("{} cores, {gib:.0} GiB of memory", began.cores).into(),
            parts.join(", ").into(),
        ]);
    }
    let mut blocks = vec![Block::Table(table)];
    let mut commits: Vec<&str> = began.iter().map(|began| began.commit.as_str()).collect();
    commits.dedup();
    if commits.len() > 1 {
        let text = "The parts ran on different commits, so this report does not describe any single commit.";
        blocks.push(Block::Text(text.to_owned()));
    }
    blocks
}

fn verdicts(targets: &[Target]) -> Vec<Block> {
    let count = |verdict: Verdict| targets.iter().filter(|target| target.verdict == verdict).count();
    let all = targets.len();
    let text = match (count(Verdict::Missed), count(Verdict::NotRun)) {
        (0, 0) => format!("All {all} targets are met."),
        (missed, not_run) => format!(
            "Of {all} targets {} are met, {missed} are missed, and {not_run} are not run.",
            count(Verdict::Met)
        ),
    };
    let mut table = Table::new(&["target", "wanted", "measured", "verdict"]);
    for target in targets {
        table.rows.push(vec![
            target.what.as_str().into(),
            target.wanted.as_str().into(),
            target.measured.as_str().into(),
            Cell::toned(target.verdict.name(), tone(target.verdict)),
        ]);
    }
    vec![
        Block::Heading("Targets".to_owned()),
        Block::Text(text),
        Block::Table(table),
    ]
}

fn tone(verdict: Verdict) -> Tone {
    match verdict {
        Verdict::Met => Tone::Good,
        Verdict::Missed => Tone::Bad,
        Verdict::NotRun => Tone::Muted,
    }
}

fn anomalies(results: &Results) -> Vec<Block> {
    let mut table = Table::new(&["where", "what", "reproduce with", "counter-example"]);
    for seeds in results.long.iter().chain(&results.searched) {
        for failure in &seeds.failures {
            let where_ = format!("sim, seed {}", failure.seed);
            table
                .rows
                .push(anomaly(&where_, &failure.why, &failure.replay, failure.kept.as_ref()));
        }
    }
    for scenario in results.scenarios.iter().filter(|scenario| !scenario.well) {
        let replay = format!("jepsen scenarios --only {}", scenario.name);
        let where_ = format!("sim, scenario {}", scenario.name);
        table.rows.push(anomaly(&where_, &scenario.what, &replay, None));
    }
    for real in &results.real {
        let replay = format!("jepsen process run --only {} --seed {}", real.name, real.seed);
        let where_ = format!("process, {}", real.name);
        if let Some(why) = real.error.as_ref().or(real.skipped.as_ref()) {
            let what = if real.error.is_some() { "no verdict" } else { "skipped" };
            table
                .rows
                .push(anomaly(&where_, &format!("{what}: {why}"), &replay, None));
        }
        if real.anomalies > 0 && !real.must_fail {
            let what = format!("{} anomalies; {}", real.anomalies, real.first.join("; "));
            table.rows.push(anomaly(&where_, &what, &replay, real.kept.as_ref()));
        }
    }
    for (part, name, why) in &results.broken {
        let where_ = format!("{}, {name}", part.name());
        table.rows.push(anomaly(
            &where_,
            why,
            &format!("jepsen full --part {}", part.name()),
            None,
        ));
    }
    let missing: Vec<&str> = [
        (results.long.is_empty(), "simulated seeds"),
        (results.searched.is_empty(), "searched seeds"),
        (results.scenarios.is_empty(), "simulated scenarios"),
        (results.real.is_empty(), "real processes"),
    ]
    .iter()
    .filter(|(is_missing, _)| *is_missing)
    .map(|(_, what)| *what)
    .collect();
    let mut text = format!("{} anomalies were found.", results.anomalies());
    if results.without_verdict() > 0 {
        text = format!("{text} {} runs ended without a verdict.", results.without_verdict());
    }
    if !missing.is_empty() {
        text = format!("{text} Not run: {}.", missing.join(", "));
    }
    let mut blocks = vec![Block::Heading("Anomalies".to_owned()), Block::Text(text)];
    if !table.rows.is_empty() {
        blocks.push(Block::Table(table));
    }
    blocks
}

fn anomaly(where_: &str, what: &str, replay: &str, kept: Option<&String>) -> Vec<Cell> {
    const WHAT_MAX: usize = 400;
    let what: String = what.chars().take(WHAT_MAX).collect();
    let drawn = kept.map_or_else(
        || Cell::muted("none"),
        |path| Cell {
            link: Some(path.clone()),
            ..Cell::from(path.as_str())
        },
    );
    vec![where_.into(), Cell::toned(what, Tone::Bad), replay.into(), drawn]
}

fn failovers(results: &Results) -> Vec<Block> {
    let mut table = Table::new(&[
        "failover",
        "#rounds",
        "#cluster p50",
        "#p90",
        "#max",
        "#worst client p50",
        "#p90",
        "#max",
        "#not acknowledged",
        "#limit",
        "within limit",
    ]);
    for case in cases() {
        let rounds = results.rounds(&case);
        table.rows.push(failover(results, &case, &rounds));
    }
    let mut blocks = vec![
        Block::Heading("Failovers".to_owned()),
        Block::Text(
            "Write gap in ms around a leader fault, with three member processes. The cluster gap is the time in which \
             no write was acknowledged, and the worst client is the one that waited longest. The limit applies to \
             both."
                .to_owned(),
        ),
    ];
    if !results.failovers.is_empty() {
        blocks.push(Block::Plot);
    }
    blocks.push(Block::Table(table));
    blocks.push(Block::Text(steady(results)));
    blocks
}

fn failover(results: &Results, case: &str, rounds: &[&Failover]) -> Vec<Cell> {
    let mut cells = vec![Cell::from(as_words(case))];
    let Some(first) = rounds.first() else {
        cells.extend(vec![Cell::default(); 9]);
        cells.push(match results.failure_reason(Part::Failover, case) {
            Some(_) => Cell::toned("no result", Tone::Bad),
            None => Cell::muted("not run"),
        });
        return cells;
    };
    cells.push(rounds.len().to_string().into());
    let times = |of: fn(&Failover) -> f64| rounds.iter().map(|round| of(round)).collect::<Vec<f64>>();
    for (times, limit) in [
        (times(|round| round.cluster_ms), first.limit_ms),
        (times(|round| round.client_ms), first.limit_ms),
    ] {
        for share in [0.5, 0.9, 1.0] {
            let ms = at(&times, share);
            let tone = if ms > limit { Tone::Bad } else { Tone::Plain };
            cells.push(Cell::toned(format!("{ms:.0}"), tone));
        }
    }
    let refused: u64 = rounds.iter().map(|round| round.not_acknowledged).sum();
    let is_bad = first.limits_writes && refused > 0;
    cells.push(Cell::toned(
        with_commas(refused),
        if is_bad { Tone::Bad } else { Tone::Plain },
    ));
    cells.push(format!("{:.0}", first.limit_ms).into());
    let kept = rounds.iter().filter(|round| round.is_within_limit()).count();
    let tone = if kept == rounds.len() { Tone::Good } else { Tone::Bad };
    cells.push(Cell::toned(format!("{kept} of {}", rounds.len()), tone));
    cells
}

fn steady(results: &Results) -> String {
    let broken = results.failure_reason(Part::Steady, "steady");
    match (results.steady, broken) {
        (_, Some(why)) => format!("Full load without a fault: {why}."),
        (Some(steady), None) => format!(
            "Full load without a fault: no election in {} s, {} writes acknowledged, {} not.",
            steady.seconds,
            with_commas(steady.acknowledged),
            with_commas(steady.refused)
        ),
        (None, None) => "Full load without a fault: not run.".to_owned(),
    }
}

fn mutants(results: &Results) -> Vec<Block> {
    let mut table = Table::new(&["bug", "what", "layer", "#median seeds", "#first seed", "detected as"]);
    for seeded in SEEDED {
        let mut cells: Vec<Cell> = vec![seeded.number.into(), seeded.what.into(), seeded.layer.into()];
        let found = results.mutants.iter().find(|mutant| mutant.number == seeded.number);
        let seen = found.and_then(|mutant| Some((mutant, mutant.median()?, mutant.first_seed?)));
        cells.extend(match (found, seen) {
            (_, Some((mutant, median, seed))) => [
                Cell::from(median.to_string()),
                seed.to_string().into(),
                mutant.found_as.as_str().into(),
            ],
            (Some(mutant), None) => {
                let why = format!("not detected within {} seeds", mutant.seeds_max);
                [Cell::default(), Cell::default(), Cell::toned(why, Tone::Bad)]
            }
            (None, None) => [Cell::default(), Cell::default(), Cell::muted("not run")],
        });
        table.rows.push(cells);
    }
    let rounds = results
        .mutants
        .iter()
        .map(|mutant| mutant.seeds.len())
        .max()
        .unwrap_or_default();
    let text = format!(
        "Deliberately injected bugs. Each was searched for from {rounds} starting seeds, with 20 simulated seconds \
         of faults per seed. The median is the number of seeds until detection."
    );
    let mut blocks = vec![Block::Heading("Seeded bugs".to_owned())];
    if rounds > 0 {
        blocks.push(Block::Text(text));
    }
    blocks.push(Block::Table(table));
    blocks
}

/// Lists the catalogue rows that cannot be tested yet.
fn pending() -> Vec<Block> {
    let mut table = Table::new(&["what", "waits for"]);
    for line in CATALOGUE.lines().filter(|line| line.starts_with('|')) {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        let (Some(name), Some(last)) = (cells.first(), cells.last()) else {
            continue;
        };
        let Some(capability) = last.split("pending: ").nth(1) else {
            continue;
        };
        let bug = if cells.len() > 2 {
            format!("{name}: {}", cells[1])
        } else {
            (*name).to_owned()
        };
        table.rows.push(vec![bug.into(), Cell::muted(capability)]);
    }
    vec![
        Block::Heading("Pending".to_owned()),
        Block::Text(
            "These tests wait for a capability that does not exist yet. They are not counted above.".to_owned(),
        ),
        Block::Table(table),
    ]
}

fn reproduce_commands() -> Vec<Block> {
    let commands = [
        "make judge-full                      # everything, then this report",
        "jepsen full --part sim               # or: mutants, process, failover, steady",
        "jepsen sim --seed 7 --minutes 1      # one simulation seed, with its trace hash",
        "jepsen process run --only kill       # real scenarios by name",
        "jepsen report --from DIR --to DIR2   # this report",
    ];
    vec![
        Block::Heading("Reproduce".to_owned()),
        Block::Commands(commands.map(str::to_owned).to_vec()),
    ]
}
