//! The subcommands of `jepsen`. Each reports success or failure through its exit code.

use crate::{full, judge_file, report, seeded};
use clap::Subcommand;
use dipper_process::{entry, operators, zones};
use sim::{campaign, scenarios};
use std::process::ExitCode;

/// A subcommand of `jepsen`.
#[derive(Subcommand)]
pub enum Command {
    /// Run simulated clusters for one seed or a range of seeds.
    Sim(campaign::Sim),
    /// Run real Dipper or etcd processes under injected faults.
    Process(entry::Process),
    /// Measure latency and the loss of a zone, with five real members in three zones.
    Zones(zones::Zones),
    /// Run random sequences of operator mistakes on real members, and follow doctor's advice.
    Operators(operators::Operators),
    /// Run the named simulation scenarios.
    Scenarios(scenarios::Scenarios),
    /// Check a recorded history and draw its first anomaly.
    Check(judge_file::Check),
    /// Verify that the seeded bugs are detected.
    Mutants(seeded::Mutants),
    /// Run the full test suite (up to 3 hours) and record the results.
    Full(full::Full),
    /// Generate HTML and Markdown reports from the results of `full`.
    Report(report::entry::Write),
}

impl Command {
    /// Runs the subcommand.
    pub fn run(self) -> ExitCode {
        match self {
            Self::Sim(sim) => sim.run(),
            Self::Process(process) => entry::main(&process),
            Self::Zones(zones) => zones.run(),
            Self::Operators(operators) => operators.run(),
            Self::Scenarios(scenarios) => scenarios.run(),
            Self::Check(check) => check.run(),
            Self::Mutants(mutants) => mutants.run(),
            Self::Full(full) => full.run(),
            Self::Report(report) => report.run(),
        }
    }
}
