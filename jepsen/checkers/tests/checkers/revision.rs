//! Tests that the checkers accept generated correct histories, including long ones.

use super::generate::{self, Mix, Plan, expectations};
use checkers::{
    check_all,
    expectations::{Expectations, Promise},
    history::{Record, Request},
};
use std::time::Instant;

#[test]
fn checkers_find_no_anomalies_in_generated_correct_histories() {
    for seed in 0..3000 {
        // Include mixes without leases, because the linearizability search skips keys that have a lease.
        let mix = *[Mix::Simple, Mix::Present, Mix::All].get(seed as usize % 3).unwrap();
        let history = generate::history(Plan {
            mix,
            ..Plan::small(seed)
        });
        let anomalies = check_all(&history, &expectations());
        assert!(anomalies.is_empty(), "seed {seed}: {anomalies:#?}");
    }
}

#[test]
fn revision_checker_accepts_a_correct_history_of_100000_operations() {
    let plan = Plan {
        operations: 100_000,
        processes: 20,
        keys: 200,
        unknown: 1,
        ..Plan::small(7)
    };
    let history = generate::history(plan);
    let writes = history.iter().filter(
        |record| matches!(record, Record::Operation(operation) if matches!(operation.request, Request::Put(_))),
    );
    println!("{} records, {} puts", history.len(), writes.count());
    let begun = Instant::now();
    let (log, mut anomalies) = checkers::canonical::read(&history, &expectations());
    anomalies.extend(checkers::revision::check(&history, &log, &expectations()).1);
    println!(
        "revision checker: 100000 operations, log to revision {}, {:?}",
        log.last(),
        begun.elapsed()
    );
    assert!(log.last() > 30_000, "{}", log.last());
    assert!(anomalies.is_empty(), "{anomalies:#?}");
}

#[test]
fn all_checkers_accept_a_long_correct_history() {
    let plan = Plan {
        operations: 50_000,
        processes: 12,
        keys: 500,
        unknown: 1,
        mix: Mix::Simple,
        ..Plan::small(11)
    };
    let history = generate::history(plan);
    let promises = vec![
        Promise::Set {
            prefix: "none/".to_owned(),
        },
        Promise::Lists {
            prefix: "none/".to_owned(),
        },
        Promise::Registers {
            prefix: "none/".to_owned(),
        },
    ];
    let begun = Instant::now();
    let anomalies = check_all(
        &history,
        &Expectations {
            promises,
            ..expectations()
        },
    );
    println!("all checkers: {} records, {:?}", history.len(), begun.elapsed());
    assert!(anomalies.is_empty(), "{anomalies:#?}");
}
