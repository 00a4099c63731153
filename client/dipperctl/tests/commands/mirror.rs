//! `dipperctl make-mirror` between two clusters: no key or change is lost, even across a destination outage.
#![allow(clippy::disallowed_methods, reason = "the test waits for child processes")]

use std::{
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use testkit::{Kind, process::KillOnDrop, wait::Wait};

use super::members::{DIPPERCTL, run, start};

const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);

fn ctl(endpoint: &str, args: &[&str]) -> Vec<u8> {
    let output = run(DIPPERCTL, endpoint, args, "");
    assert!(
        output.status.success(),
        "{args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    output.stdout
}

fn await_equal(source: &str, destination: &str) {
    let all = |endpoint| ctl(endpoint, &["get", "", "--prefix"]);
    Wait::up_to(CONVERGENCE_TIMEOUT).until("the clusters converge", || all(source) == all(destination));
}

#[test]
fn mirror_survives_destination_outage() {
    check_destination_outage(&Kind::Dipper);
}

#[test]
#[ignore = "make test-compat: needs etcd"]
fn mirror_survives_destination_outage_on_etcd() {
    check_destination_outage(&Kind::etcd());
}

fn check_destination_outage(kind: &Kind) {
    let source = start(kind, 1);
    let mut destination = start(kind, 1);
    let (from, to) = (source.address(0).to_owned(), destination.address(0).to_owned());
    // Write more keys than fit in one page or one transaction.
    let load = "bench put --total 2500 --key-space-size 2500 --sequential-keys --val-size 16";
    ctl(&from, &load.split(' ').collect::<Vec<_>>());
    let mirror = Command::new(DIPPERCTL)
        .args(["--endpoints", &from, "--command-timeout", "1s", "make-mirror", &to])
        .stderr(Stdio::null())
        .spawn();
    let mut mirror = KillOnDrop(mirror.unwrap());
    await_equal(&from, &to);
    destination.kill(0);
    let thousand = format!("{}1", "0".repeat(28));
    for change in [
        &["put", "a", "1"][..],
        &["put", "a", "2"],
        &["put", "b", "1"],
        &["del", "b"],
        // This deletes more keys in one revision than fit in one transaction.
        &["del", &thousand, "--prefix"],
    ] {
        ctl(&from, change);
    }
    thread::sleep(Duration::from_secs(2));
    destination.restart_ready(0);
    await_equal(&from, &to);
    assert!(mirror.0.try_wait().unwrap().is_none(), "make-mirror exited");
}

#[test]
fn mirror_gives_each_kubernetes_object_its_own_revision() {
    let (source, destination) = (start(&Kind::Dipper, 1), start(&Kind::Dipper, 1));
    let (from, to) = (source.address(0), destination.address(0));
    for index in 0..20 {
        let object = format!(r#"{{"apiVersion":"v1","kind":"Pod","metadata":{{"uid":"{index}"}}}}"#);
        ctl(from, &["put", &format!("/registry/pods/shop/{index}"), &object]);
    }
    let mut mirror = Command::new(DIPPERCTL);
    mirror
        .args(["--endpoints", from, "make-mirror", to])
        .stderr(Stdio::null());
    let _mirror = KillOnDrop(mirror.spawn().unwrap());
    await_equal(from, to);
    let status: serde_json::Value = serde_json::from_slice(&ctl(to, &["get", "any", "-w", "json"])).unwrap();
    assert_eq!(status["header"]["revision"], 21);
}
