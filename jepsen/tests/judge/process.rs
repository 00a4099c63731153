//! Eight scenarios with real processes, as anybody would run them.
//!
//! Not here: the forty (`jepsen process run --set full`) and how long failovers take (`jepsen process failover`).

use std::process::Command;

#[test]
fn the_short_set_finds_nothing() {
    let status = Command::new(env!("CARGO_BIN_EXE_jepsen"))
        .args(["process", "run", "--set", "short"])
        .status()
        .unwrap();
    assert!(status.success(), "see above");
}

#[test]
fn a_run_without_its_member_fails() {
    let ran = Command::new(env!("CARGO_BIN_EXE_jepsen"))
        .args(["process", "--binary", "no-such-dipper", "run", "--set", "short"])
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&ran.stderr);
    assert!(
        !ran.status.success() && said.contains("there is no no-such-dipper"),
        "{said}"
    );
}
