//! The results file of `jepsen full`, with one JSON line per item. It is the only input of `jepsen report`.
//!
//! ```text
//!   {"Began":{"date":"2026-11-22T21:40Z","commit":"b4ccc5d","cores":2,...}}
//!   {"Real":{"name":"kill-leader-all","fault":"Kill(Leader)","faults":7,...}}
//!   {"Failover":{"case":"Kill","round":1,"rounds":20,"cluster_ms":402.1,...}}
//! ```
//!
//! An item is appended as soon as it finishes, whether it passed or failed. An interrupted run therefore resumes where
//! it stopped, and resuming never reruns a failed item in the hope that it passes. `report::targets` evaluates the
//! results.

use checkers::tally::Tally;
use serde::{Deserialize, Serialize};
use sim::{Counts, mutant::Seeded};
use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    io::{BufRead, BufReader, Write as _},
    path::{Path, PathBuf},
};

/// Name of the results file.
pub const FILE: &str = "results.jsonl";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant)] // A run has a few hundred lines.
pub enum ResultLine {
    Began(Began),
    Seeds(Seeds),
    Scenario(Scenario),
    Mutant(Mutant),
    Real(Box<Real>),
    Failover(Failover),
    Steady(Steady),
    /// An item that failed without producing a result.
    Broken(Broken),
}

/// Metadata of one invocation of `jepsen full`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Began {
    /// Start time in UTC, such as 2026-11-22T21:40Z.
    pub date: String,
    pub version: String,
    pub commit: String,
    pub cores: u64,
    pub memory_mib: u64,
    pub parts: Vec<Part>,
}

/// A part of `jepsen full` that can run on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum)]
pub enum Part {
    /// 10 minutes of full load without faults
    Steady,
    /// Client write gaps when the leader fails
    Failover,
    /// Scenarios with real processes
    Process,
    /// Seeded bugs
    Mutants,
    /// Simulated seeds and scenarios
    Sim,
}

impl Part {
    /// All parts, in execution order.
    pub const ALL: [Self; 5] = [Self::Steady, Self::Failover, Self::Process, Self::Mutants, Self::Sim];

    /// Returns the name that `--part` uses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Steady => "steady",
            Self::Failover => "failover",
            Self::Process => "process",
            Self::Mutants => "mutants",
            Self::Sim => "sim",
        }
    }
}

/// The result of a batch of simulation seeds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Seeds {
    /// Whether the linearizability search also checked these seeds. The search is feasible only for short runs.
    pub searched: bool,
    pub from: u64,
    /// End of the seed range (exclusive).
    pub until: u64,
    /// Simulated seconds of fault injection per seed.
    pub seconds: f64,
    pub counts: Counts,
    /// Total simulated time, including the liveness phases.
    pub simulated_s: f64,
    pub cpu_s: f64,
    pub elapsed_s: f64,
    /// Number of injected faults, by kind.
    pub faults: BTreeMap<String, u64>,
    /// Operation counts by workload, then by fault kind. A seed's operations are counted under every fault kind that
    /// the seed injected.
    pub met: BTreeMap<String, BTreeMap<String, u64>>,
    pub failures: Vec<Failure>,
}

/// A seed that failed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Failure {
    pub seed: u64,
    pub seconds: f64,
    pub why: String,
    /// The command that reproduces the failure.
    pub replay: String,
    /// The fault kinds enabled for this seed.
    pub faults: Vec<String>,
    /// Path of the counter-example, relative to the results directory.
    pub kept: Option<String>,
}

/// The result of a named simulation scenario.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Scenario {
    pub name: String,
    /// The expected outcome.
    pub shows: String,
    pub seeds: u64,
    pub well: bool,
    pub what: String,
    pub elapsed_s: f64,
}

/// The result of the search for a seeded bug.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Mutant {
    pub number: String,
    pub what: String,
    pub layer: String,
    /// For each round, the number of seeds that ran until the bug was detected, or `None` if the round did not detect
    /// the bug.
    pub seeds: Vec<Option<u64>>,
    /// Maximum number of seeds per round.
    pub seeds_max: u64,
    pub first_seed: Option<u64>,
    pub found_as: String,
    pub elapsed_s: f64,
}

/// The result of a scenario with real processes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Real {
    pub name: String,
    pub workloads: Vec<String>,
    /// The injected fault, such as `Kill(Leader)`.
    pub fault: String,
    pub members: u64,
    pub seconds: u64,
    pub seed: u64,
    /// Number of times the fault was injected and verified to take effect.
    pub faults: u64,
    pub total: Tally,
    pub by_workload: BTreeMap<String, Tally>,
    /// Whether the scenario is expected to produce an anomaly. Such a scenario tests the checkers, and fails if they
    /// find nothing.
    pub must_fail: bool,
    pub anomalies: u64,
    /// Name, checker and text of the first anomaly of each kind.
    pub first: Vec<String>,
    pub kept: Option<String>,
    /// The reason why the scenario ended without a verdict.
    pub error: Option<String>,
    pub skipped: Option<String>,
    pub elapsed_s: f64,
}

/// The result of one failover round.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Failover {
    pub case: String,
    pub round: u64,
    /// Total number of rounds requested.
    pub rounds: u64,
    pub cluster_ms: f64,
    pub client_ms: f64,
    /// Number of writes that were not acknowledged between the fault and its repair.
    pub not_acknowledged: u64,
    /// Maximum allowed write gap, for the cluster and for every client.
    pub limit_ms: f64,
    /// Whether the round fails if any write was not acknowledged.
    pub limits_writes: bool,
}

impl Failover {
    pub fn is_within_limit(&self) -> bool {
        self.cluster_ms <= self.limit_ms
            && self.client_ms <= self.limit_ms
            && (!self.limits_writes || self.not_acknowledged == 0)
    }
}

/// The result of running at full load without faults.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Steady {
    pub seconds: u64,
    pub term: u64,
    pub acknowledged: u64,
    pub refused: u64,
}

/// An item that failed without producing a result, and the reason.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Broken {
    pub part: Part,
    pub name: String,
    pub why: String,
}

impl ResultLine {
    /// Returns the part that this line belongs to, or `None` for `Began`.
    pub fn part(&self) -> Option<Part> {
        match self {
            Self::Began(_) => None,
            Self::Seeds(_) | Self::Scenario(_) => Some(Part::Sim),
            Self::Mutant(_) => Some(Part::Mutants),
            Self::Real(_) => Some(Part::Process),
            Self::Failover(_) => Some(Part::Failover),
            Self::Steady(_) => Some(Part::Steady),
            Self::Broken(broken) => Some(broken.part),
        }
    }
}

impl Mutant {
    /// Creates an empty result for a seeded bug.
    pub fn of(seeded: &Seeded) -> Self {
        Self {
            number: seeded.number.to_owned(),
            what: seeded.what.to_owned(),
            layer: seeded.layer.to_owned(),
            ..Self::default()
        }
    }

    /// Returns the median, over all rounds, of the number of seeds needed to detect the bug. Returns `None` if at least
    /// half of the rounds did not detect the bug.
    pub fn median(&self) -> Option<u64> {
        let mut sorted: Vec<u64> = self.seeds.iter().map(|seeds| seeds.unwrap_or(u64::MAX)).collect();
        sorted.sort_unstable();
        let median = sorted.get(sorted.len() / 2).copied();
        median.filter(|median| *median != u64::MAX)
    }
}

/// An open results file and the lines that it contains.
pub struct ResultsFile {
    directory: PathBuf,
    file: File,
    pub lines: Vec<ResultLine>,
}

impl ResultsFile {
    /// Opens or creates the results file in `directory` and loads its lines.
    pub fn open(directory: &Path) -> Result<Self, String> {
        let with_path = |error: std::io::Error| format!("{}: {error}", directory.display());
        std::fs::create_dir_all(directory).map_err(with_path)?;
        let path = directory.join(FILE);
        let lines = if path.exists() { read(directory)? } else { Vec::new() };
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&path)
            .map_err(with_path)?;
        Ok(Self {
            directory: directory.to_owned(),
            file,
            lines,
        })
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Appends a line with a single write, so that an interruption leaves no partial line.
    pub fn append(&mut self, line: ResultLine) -> Result<(), String> {
        let mut text = serde_json::to_string(&line).map_err(|error| error.to_string())?;
        text.push('\n');
        let written = self.file.write_all(text.as_bytes());
        written.map_err(|error| format!("{}: {error}", self.directory.join(FILE).display()))?;
        self.lines.push(line);
        Ok(())
    }
}

/// Reads all lines of the results file in `directory`.
pub fn read(directory: &Path) -> Result<Vec<ResultLine>, String> {
    let path = directory.join(FILE);
    let with_path = |why: String| format!("{}: {why}", path.display());
    let file = File::open(&path).map_err(|error| with_path(error.to_string()))?;
    let mut lines = Vec::new();
    for (number, line) in BufReader::new(file).lines().enumerate() {
        let at = |why: String| with_path(format!("line {}: {why}", number + 1));
        let line = line.map_err(|error| at(error.to_string()))?;
        if !line.trim().is_empty() {
            lines.push(serde_json::from_str(&line).map_err(|error| at(error.to_string()))?);
        }
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_seeds_to_detection_is_none_if_most_rounds_miss_the_injected_bug() {
        let of = |seeds: &[Option<u64>]| Mutant {
            seeds: seeds.to_vec(),
            ..Mutant::default()
        };
        assert_eq!(of(&[Some(3), None, Some(1)]).median(), Some(3));
        assert_eq!(of(&[Some(3), None, None]).median(), None);
        assert_eq!(of(&[]).median(), None);
    }

    #[test]
    fn failover_fails_if_writes_stall_too_long_or_too_many_are_unacknowledged() {
        let round = |cluster_ms, client_ms, not_acknowledged, limits_writes| Failover {
            cluster_ms,
            client_ms,
            not_acknowledged,
            limit_ms: 1000.0,
            limits_writes,
            ..Failover::default()
        };
        assert!(round(999.0, 1000.0, 7, false).is_within_limit());
        assert!(!round(1001.0, 1001.0, 0, false).is_within_limit());
        assert!(!round(500.0, 1001.0, 0, false).is_within_limit());
        assert!(!round(50.0, 60.0, 1, true).is_within_limit());
    }

    #[test]
    fn results_file_round_trips_across_reopen() {
        let directory = std::env::temp_dir().join(format!("jepsen-book-{}", std::process::id()));
        let mut results = ResultsFile::open(&directory).unwrap();
        let steady = ResultLine::Steady(Steady {
            seconds: 600,
            ..Steady::default()
        });
        results.append(steady.clone()).unwrap();
        let mut again = ResultsFile::open(&directory).unwrap();
        let broken = ResultLine::Broken(Broken {
            part: Part::Failover,
            name: "Kill".to_owned(),
            why: "no leader".to_owned(),
        });
        again.append(broken.clone()).unwrap();
        let lines = read(&directory);
        std::fs::remove_dir_all(&directory).unwrap();
        assert_eq!(lines.unwrap(), [steady, broken]);
    }
}
