//! `model-check`: runs the scenarios of the model check, and prints a trace for each broken rule.

use std::process::ExitCode;

use clap::Parser;
use model::{LARGE, SMALL, check};

/// Model-check rollback detection, automatic membership and forced recovery
#[derive(Parser)]
struct Arguments {
    /// Run only the scenarios whose names start with one of these prefixes
    scenarios: Vec<String>,
    /// Enable this injected bug
    #[arg(long)]
    bug: Option<String>,
    /// Seed of the random walks
    #[arg(long, default_value_t = 0)]
    seed: u64,
}

fn main() -> ExitCode {
    let Arguments { scenarios, bug, seed } = Arguments::parse();
    let bug = bug.map(|bug| &*bug.leak());
    let is_wanted = |name: &str| scenarios.is_empty() || scenarios.iter().any(|prefix| name.starts_with(prefix));
    let all = || SMALL.iter().chain(LARGE);
    if !all().any(|scenario| is_wanted(scenario.name)) {
        let names: Vec<_> = all().map(|scenario| scenario.name).collect();
        eprintln!("model-check: no scenario matches. Choose from: {}", names.join(", "));
        return ExitCode::FAILURE;
    }
    let mut code = ExitCode::SUCCESS;
    for scenario in all().filter(|scenario| is_wanted(scenario.name)) {
        let outcome = check(scenario, bug, seed);
        let (states, seconds) = (outcome.states, outcome.elapsed.as_secs_f64());
        let search = if scenario.is_exhaustive() {
            "exhaustive"
        } else {
            "random"
        };
        let reached = Vec::from_iter(outcome.reached).join(", ");
        println!(
            "{}: {states} states, {search}, {seconds:.1} s. Reached: {reached}",
            scenario.name
        );
        for (rule, trace) in outcome.counterexamples {
            println!("{} breaks {rule}:\n{trace}", scenario.name);
            code = ExitCode::FAILURE;
        }
    }
    code
}
