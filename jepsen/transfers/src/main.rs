//! `transfer-sim`: runs seeds of the simulation of moves, and prints the first that breaks a rule.

use std::{ops::Range, process::ExitCode};

use checkers::rng::parse_seeds;
use clap::{Parser, builder::PossibleValuesParser};
use transfer_sim::{Coverage, MUTANTS, run};

#[derive(Parser)]
struct Arguments {
    /// A range such as 0..10000
    #[arg(long, default_value = "0..10000", value_parser = parse_seeds)]
    seeds: Range<u64>,
    /// Enable this injected bug
    #[arg(long, value_parser = PossibleValuesParser::new(MUTANTS.map(|(name, _)| name)))]
    mutant: Option<String>,
    /// Print how often each event and outcome has occurred
    #[arg(long)]
    coverage: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(name) = arguments.mutant {
        kv::mutants::choose_for_process(name);
    }
    let mut coverage = Coverage::new();
    for seed in arguments.seeds.clone() {
        if let Err(violation) = run(seed, &mut coverage) {
            println!("{}\nseed {seed}: {}", violation.trace.join("\n"), violation.rule);
            return ExitCode::FAILURE;
        }
        if seed % 1000 == 999 {
            eprintln!("passed up to seed {seed}");
        }
    }
    for (event, count) in coverage.iter().filter(|_| arguments.coverage) {
        println!("{count:>10} {event}");
    }
    println!("seeds {:?} passed", arguments.seeds);
    ExitCode::SUCCESS
}
