//! Differential tests: Dipper (the subject) and a real etcd (the oracle) get the same random requests and must return
//! the same responses.
//!
//! `DIPPER_SEED` and `DIPPER_OPS` select the generated sequence. `DIPPER_DIFFERENCES` sets the number of differences
//! after which a run stops. `differential/compare.rs` lists the allowed differences, each with the etcd version that
//! introduced it.

mod compare;
mod concurrent;
mod generate;
mod large;
mod request;
mod run;
mod side;
mod users;
mod watching;

use std::{
    path::Path,
    sync::{Mutex, MutexGuard},
};

use run::Pair;
use side::Side;
use testkit::{Cluster, Kind, programs, rpc::block_on};

/// The etcd version whose behaviour Dipper follows.
const DIPPER_CONTRACT: (u32, u32) = (3, 7);
/// Number of operations in the main test.
const OPS: usize = 20_000;
/// Number of differences after which a run stops. Further differences are usually consequences of the first.
const DIFFERENCES_MAX: usize = 10;
/// Injected bugs that the comparison must detect.
const INJECTED_BUGS: [&str; 5] = [
    "count-after-filter",
    "noop-delete-bumps",
    "value-compare-missing",
    "reput-keeps-lease",
    "compaction-off-by-one",
];

/// Dipper implements the behaviour of etcd 3.7, so none of the allowed version differences apply to this test.
#[test]
#[ignore = "make test-compat: needs etcd 3.7"]
fn dipper_matches_etcd_37() {
    let _alone = alone();
    let etcd = programs::etcd_37();
    let subject = Side::new(Cluster::start(Kind::Dipper, 3, &[]), DIPPER_CONTRACT);
    assert_same(oracle(&etcd), subject, OPS);
}

#[test]
#[ignore = "make test-compat: needs etcd 3.7"]
fn authorization_matches_etcd_37() {
    const STEPS: usize = 3_000;
    let _alone = alone();
    let binary = programs::etcd_37();
    // Keep password hashing cheap.
    let flags = ["--bcrypt-cost=4"];
    let oracle = Cluster::start(Kind::Etcd { binary }, 1, &flags);
    let subject = Cluster::start(Kind::Dipper, 3, &flags);
    let seed = from_environment("DIPPER_SEED").unwrap_or(20_261_219);
    let (oracle_url, subject_url) = (oracle.client_url(0), subject.client_url(0));
    let found = block_on(users::differences(
        oracle_url,
        subject_url,
        seed,
        STEPS,
        DIFFERENCES_MAX,
    ));
    assert!(
        found.is_empty(),
        "{} differences:\n\n{}",
        found.len(),
        found.join("\n\n")
    );
}

#[test]
#[ignore = "make test-compat: needs Debian's etcd"]
fn dipper_matches_debians_etcd() {
    let _alone = alone();
    let etcd = programs::etcd();
    let subject = Side::new(Cluster::start(Kind::Dipper, 3, &[]), DIPPER_CONTRACT);
    assert_same(oracle(&etcd), subject, OPS);
}

#[test]
#[ignore = "make test-compat: needs etcd 3.5"]
fn dipper_matches_etcd_35() {
    let _alone = alone();
    let etcd = programs::etcd_35();
    let subject = Side::new(Cluster::start(Kind::Dipper, 3, &[]), DIPPER_CONTRACT);
    assert_same(oracle(&etcd), subject, OPS / 4);
}

/// Checks that the comparison has no false positives.
#[test]
#[ignore = "make test-full: runs only etcd, to check the test itself"]
fn differential_test_finds_no_differences_between_two_etcd_clusters() {
    let _alone = alone();
    let etcd = programs::etcd();
    let subject = Side::new(
        Cluster::start(Kind::Etcd { binary: etcd.clone() }, 3, &[]),
        programs::version(&etcd),
    );
    assert_same(oracle(&etcd), subject, OPS / 10);
}

/// Checks that the table of allowed differences covers everything that changed between etcd 3.4 and 3.5.
#[test]
#[ignore = "make test-full: runs only etcd, to check the test itself"]
fn differential_test_finds_only_allowed_differences_between_etcd_34_and_35() {
    let _alone = alone();
    let (etcd, newer) = (programs::etcd(), programs::etcd_35());
    let subject = Side::new(
        Cluster::start(Kind::Etcd { binary: newer.clone() }, 1, &[]),
        programs::version(&newer),
    );
    assert_same(oracle(&etcd), subject, OPS / 10);
}

#[test]
#[ignore = "make test-faults: runs builds with injected bugs, and needs Debian's etcd"]
fn differential_test_detects_injected_bugs() {
    let _alone = alone();
    let etcd = programs::etcd();
    let run = |bug| {
        let subject = Side::new(Cluster::start(Kind::Mutant(bug), 1, &[]), DIPPER_CONTRACT);
        differences(oracle(&etcd), subject, OPS / 5, 1)
    };
    // First run the same build and sequence with no bug injected. If that run had differences, they would be mistaken
    // for detected bugs below.
    let unbroken = run("");
    assert!(
        unbroken.is_empty(),
        "difference without an injected bug: {}",
        unbroken[0]
    );
    for name in INJECTED_BUGS {
        let found = run(name);
        assert!(!found.is_empty(), "the injected bug {name} was not detected");
        println!("{name} was seen: {}", found[0]);
    }
}

fn oracle(etcd: &Path) -> Side {
    let cluster = Cluster::start(
        Kind::Etcd {
            binary: etcd.to_owned(),
        },
        1,
        &[],
    );
    Side::new(cluster, programs::version(etcd))
}

fn assert_same(oracle: Side, subject: Side, ops: usize) {
    let found = differences(oracle, subject, ops, DIFFERENCES_MAX);
    assert!(
        found.is_empty(),
        "{} differences:\n\n{}",
        found.len(),
        found.join("\n\n")
    );
}

fn differences(oracle: Side, subject: Side, ops: usize, differences_max: usize) -> Vec<String> {
    let differences_max = from_environment("DIPPER_DIFFERENCES").map_or(differences_max, |max| max as usize);
    let seed = from_environment("DIPPER_SEED").unwrap_or(20_261_122);
    let ops = from_environment("DIPPER_OPS").map_or(ops, |ops| ops as usize);
    block_on(async move {
        let mut pair = Pair::new(oracle, subject, differences_max).await;
        pair.run(seed, ops).await;
        if pair.differences.is_empty() {
            large::compare(&mut pair).await;
        }
        std::mem::take(&mut pair.differences)
    })
}

fn from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name} is not a number: {text:?}")),
    )
}

/// Takes a global lock so that these tests run one at a time, because each starts up to four servers. A lock that a
/// failed test has poisoned is still taken.
fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
