//! Scenarios with real processes, run through the `jepsen` command line.
//!
//! The full set (`jepsen process run --set full`) and failover times (`jepsen process failover`) are not run here.

use std::process::{Command, Stdio};

use testkit::programs;

const JEPSEN: &str = env!("CARGO_BIN_EXE_jepsen");

#[track_caller]
fn assert_succeeds(command: &mut Command) {
    assert!(command.status().unwrap().success(), "see above");
}

#[test]
#[ignore = "make test-faults, alone: needs root"]
fn short_scenario_set_finds_no_anomalies() {
    assert_succeeds(Command::new(JEPSEN).args(["process", "run", "--set", "short"]));
}

#[test]
#[ignore = "make test-faults, alone: needs root and the latest release"]
fn lock_auth_and_mixed_version_scenarios_pass_under_faults() {
    assert_succeeds(
        Command::new(JEPSEN)
            .args(["process", "run", "--set", "features", "--previous"])
            .arg(programs::last_release()),
    );
}

#[test]
#[ignore = "make test-faults, alone: needs root, and injects a bug"]
fn injected_lock_cleanup_bug_is_reported_as_two_holders() {
    let ran = Command::new(JEPSEN)
        .args([
            "process",
            "run",
            "--set",
            "features",
            "--only",
            "locks-pause-any",
            "--binary",
        ])
        .arg(programs::built("dipper-mutant"))
        .env("DIPPER_MUTANT", "lock-cleanup-unguarded")
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&ran.stdout);
    println!("{report}");
    assert!(!ran.status.success() && report.contains("two lock holders"));
}

#[test]
#[ignore = "make test-faults, alone: needs root"]
fn zone_losses_keep_writes_reads_and_leader_placement() {
    assert_succeeds(
        Command::new(JEPSEN)
            .args(["zones", "--stores", "dipper", "--delays", "100", "--losses", "2"])
            .args(["--idle-seconds", "5", "--latency-seconds", "2"]),
    );
}

#[test]
#[ignore = "make test-faults: takes 1 minute"]
fn operator_mistakes_end_in_a_whole_cluster() {
    assert_succeeds(
        Command::new(JEPSEN)
            .args(["operators", "--seeds", "0..5", "--jobs", "5", "--dipper"])
            .arg(programs::dipper())
            .arg("--dipperctl")
            .arg(programs::built("dipperctl")),
    );
}

#[test]
fn run_fails_if_the_binary_is_missing() {
    let ran = Command::new(JEPSEN)
        .args(["process", "--binary", "no-such-dipper", "run", "--set", "short"])
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&ran.stderr);
    assert!(
        !ran.status.success() && stderr.contains("there is no no-such-dipper"),
        "{stderr}"
    );
}
