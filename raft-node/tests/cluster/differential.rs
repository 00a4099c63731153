//! Dipper and a real etcd are asked the same random questions and must give the same answers.
//!
//! The sequence is generated, not recorded: `DIPPER_SEED` and `DIPPER_OPS` choose it, and
//! `DIPPER_DIFFERENCES` how many differences are collected before a run ends. What may differ is
//! listed in differential/compare.rs, each line with the etcd version that changed it.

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

use crate::harness::{Cluster, Kind, peers, rpc::block_on};
use run::Pair;
use side::Side;

/// The contract that Dipper follows.
const DIPPER_CONTRACT: (u32, u32) = (3, 7);
/// Operations of the main test; the issue asks for 20,000.
const OPS: usize = 20_000;
/// The next differences are mostly echoes of the first.
const DIFFERENCES_MAX: usize = 10;
/// Seeded bugs, each of which must be seen.
const BREAKS: [&str; 5] = [
    "count-after-filter",
    "noop-delete-bumps",
    "value-compare-missing",
    "reput-keeps-lease",
    "compaction-off-by-one",
];

/// Both follow the same contract: no difference is allowed for.
#[test]
fn dipper_answers_like_etcd_37() {
    let _alone = alone();
    let etcd = peers::etcd_37();
    let subject = Side::new(Cluster::start(Kind::Dipper, 3, &[]), DIPPER_CONTRACT);
    assert_same(oracle(&etcd), subject, OPS);
}

#[test]
fn users_may_do_what_they_may_with_etcd_37() {
    const STEPS: usize = 3_000;
    let _alone = alone();
    let binary = peers::etcd_37();
    // Passwords are to cost little here.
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
fn dipper_answers_like_debians_etcd() {
    let _alone = alone();
    let etcd = peers::etcd();
    let subject = Side::new(Cluster::start(Kind::Dipper, 3, &[]), DIPPER_CONTRACT);
    assert_same(oracle(&etcd), subject, OPS);
}

#[test]
fn dipper_answers_like_etcd_35() {
    let _alone = alone();
    let etcd = peers::etcd_35();
    let subject = Side::new(Cluster::start(Kind::Dipper, 3, &[]), DIPPER_CONTRACT);
    assert_same(oracle(&etcd), subject, OPS / 4);
}

/// The comparison itself must not find differences where there are none.
#[test]
fn etcd_answers_like_etcd() {
    let _alone = alone();
    let etcd = peers::etcd();
    let subject = Side::new(
        Cluster::start(Kind::Etcd { binary: etcd.clone() }, 3, &[]),
        peers::version(&etcd),
    );
    assert_same(oracle(&etcd), subject, OPS / 10);
}

/// What etcd itself changed between 3.4 and 3.5 is in the table, and nothing else differs.
#[test]
fn etcd_35_answers_like_debians_etcd() {
    let _alone = alone();
    let (etcd, newer) = (peers::etcd(), peers::etcd_35());
    let subject = Side::new(
        Cluster::start(Kind::Etcd { binary: newer.clone() }, 1, &[]),
        peers::version(&newer),
    );
    assert_same(oracle(&etcd), subject, OPS / 10);
}

#[test]
fn differential_catches_breaks() {
    let _alone = alone();
    let etcd = peers::etcd();
    let run = |bug| {
        let subject = Side::new(Cluster::start(Kind::Mutant(bug), 1, &[]), DIPPER_CONTRACT);
        differences(oracle(&etcd), subject, OPS / 5, 1)
    };
    // Without a break the same build and sequence must be clean, or any difference would pass for the break.
    let unbroken = run("");
    assert!(
        unbroken.is_empty(),
        "without a break there is a difference: {}",
        unbroken[0]
    );
    for name in BREAKS {
        let found = run(name);
        assert!(!found.is_empty(), "the break {name} was not seen");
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
    Side::new(cluster, peers::version(etcd))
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

/// Each test starts up to four servers: one test at a time. A failed test does not spoil the others.
fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
