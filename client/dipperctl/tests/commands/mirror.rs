//! `dipperctl make-mirror` between two etcd clusters: no key or change is lost, even across a destination outage.
#![allow(clippy::disallowed_methods, reason = "the test waits for child processes")]

use std::{
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use super::cluster::{Cluster, run};

const DIPPERCTL: &str = env!("CARGO_BIN_EXE_dipperctl");
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);

struct Mirror(Child);

impl Drop for Mirror {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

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
    let began = Instant::now();
    let all = |endpoint| ctl(endpoint, &["get", "", "--prefix"]);
    while all(source) != all(destination) {
        assert!(
            began.elapsed() < CONVERGENCE_TIMEOUT,
            "the clusters did not converge within {CONVERGENCE_TIMEOUT:?}"
        );
        thread::sleep(Duration::from_millis(50));
    }
}

#[tokio::test]
async fn mirror_survives_destination_outage() {
    let source = Cluster::start(1).await;
    let mut destination = Cluster::start(1).await;
    let (from, to) = (source.members[0].endpoint(), destination.members[0].endpoint());
    // Write more keys than fit in one page or one transaction.
    let load = "bench put --total 2500 --key-space-size 2500 --sequential-keys --val-size 16";
    ctl(&from, &load.split(' ').collect::<Vec<_>>());
    let mirror = Command::new(DIPPERCTL)
        .args(["--endpoints", &from, "--command-timeout", "1s", "make-mirror", &to])
        .stderr(Stdio::null())
        .spawn();
    let mut mirror = Mirror(mirror.unwrap());
    await_equal(&from, &to);
    destination.members[0].kill();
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
    destination.members[0].start();
    await_equal(&from, &to);
    assert!(mirror.0.try_wait().unwrap().is_none(), "make-mirror exited");
}
