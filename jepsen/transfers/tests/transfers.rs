//! Runs seeds of the simulation of moves, and shows that it finds each injected bug.

use std::{env, thread};

use transfer_sim::{Coverage, MUTANTS, run};

const SEEDS: u64 = 500;
/// Number of seeds within which each injected bug must be found.
const MUTANT_SEEDS: u64 = 10_000;

#[test]
fn moves_keep_the_rules() {
    let first = env::var("DIPPER_FIRST_SEED").map_or(0, |first| first.parse().expect("the seed is a number"));
    let mut coverage = Coverage::new();
    for seed in first..first + SEEDS {
        if let Err(violation) = run(seed, &mut coverage) {
            panic!(
                "{}; repeat with `transfer-sim --seeds {seed}..{}`",
                violation.rule,
                seed + 1
            );
        }
    }
    for event in [
        "Move: Moved",
        "Resume: Moved",
        "Abandon: Abandoned",
        "RemoveCopy: Removed",
        "End: Ended",
        "refusal: CaughtUp",
        "refusal: Finished",
        "lock",
        "end of a restore",
        "failure of a restore",
    ] {
        assert!(coverage.contains_key(event), "no seed has reached {event}");
    }
}

#[test]
fn injected_bugs_of_moves_are_found() {
    for (name, _) in MUTANTS {
        let search = move || {
            kv::mutants::choose(name);
            (0..MUTANT_SEEDS).any(|seed| run(seed, &mut Coverage::new()).is_err())
        };
        assert!(
            thread::spawn(search).join().expect("no seed panics"),
            "{name} was not found"
        );
    }
}
