//! A short run of the crash test.

use std::process::Command;

use testkit::programs;

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn store_matches_its_model_after_kills_restores_and_full_disks() {
    // Cargo's variable for the binary has a hyphen in its name, so the shell of `scripts/rustc` drops it.
    let binary = programs::built("crash-test");
    let status = Command::new(binary).args(["--generations=32", "--seed=1"]).status();
    assert!(status.unwrap().success(), "the crash test failed: see its output");
}
