//! A cluster of any release starts on this build with its whole state, even if it was killed in the middle of writes.
//!
//! Each release has written three data directories, whose logs end at different entries:
//!
//! ```text
//!   lagging    |----------|
//!   follower   |--------------------|          has every acknowledged write
//!   leader     |--------------------------|    also has a tail that was never committed
//! ```
//! The tail survives only if the old leader is elected again. The tests force each outcome by starting two members first.

mod generator;
mod saved;
mod state;

use std::{
    env,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use dipper_client::Client;
use host::data_dir::FORMAT_VERSION;
use proto::{CLUSTER_VERSION, etcdserverpb::CompactionRequest};
use testkit::{Cluster, files::entry_names, old_data::fixture, process::all_text, programs, rpc::block_on};

use self::saved::{EXTENSION, ROLES, Saved, Tail};
use crate::upgrade::await_format;

/// The variable that names the fixture of a process inside a network namespace.
const INSIDE: &str = "DIPPER_TEST_OLD_CLUSTER";
/// A cluster that has ever removed a member keeps its formats for the first minute after a start.
const RAISED_WITHIN: Duration = Duration::from_mins(3);

#[test]
#[ignore = "make test-compat: needs network namespaces, and waits for a minute"]
fn killed_cluster_of_every_release_starts_whole_and_raises_its_version() {
    for_each_release(|saved| {
        let mut cluster = saved.start(Tail::Kept);
        assert_same_state(saved, &cluster, &saved.expected(Tail::Kept));
        let written = write(saved, &cluster, 1);

        let is_raised =
            |cluster: &Cluster| (0..3).all(|i| cluster.metric(i, "dipper_cluster_version") >= CLUSTER_VERSION.into());
        let raised = cluster.await_condition(0, Instant::now() + RAISED_WITHIN, is_raised);
        raised.expect("the cluster raises its version");
        await_format(&cluster, FORMAT_VERSION);
        assert_same_state(saved, &cluster, &written);

        write(saved, &cluster, 2);
        compact(&saved.client(&cluster, 0));
        let compacted = state::describe(saved, &cluster, 0);
        kill_and_restart(&mut cluster);
        assert_same_state(saved, &cluster, &compacted);
    });
}

#[test]
#[ignore = "make test-compat: needs network namespaces"]
fn killed_cluster_of_every_release_starts_whole_under_another_leader() {
    for_each_release(|saved| {
        let mut cluster = saved.start(Tail::Dropped);
        assert_same_state(saved, &cluster, &saved.expected(Tail::Dropped));
        let written = write(saved, &cluster, 1);
        kill_and_restart(&mut cluster);
        assert_same_state(saved, &cluster, &written);
    });
}

#[test]
#[ignore = "make test-compat: needs xz"]
fn backup_file_of_every_release_restores_the_recorded_state() {
    for name in fixture_names() {
        let saved = Saved::unpack(&name, &ROLES);
        // The first release has no backups.
        if saved.has_users() {
            let mut cluster = Cluster::prepare_dipper(1, &[]);
            let file = saved.path("backup.db").display().to_string();
            let arguments = ["snapshot", "restore", &file, "--bump-revision=0"];
            cluster.restore_all(&programs::built("dipperctl"), &arguments);
            cluster.start_all_and_probe("/readyz");
            let found = state::describe_backup(&saved, &cluster, 0);
            assert_same_text(&name, &found, &saved.read("backup.answers"));
        }
    }
}

/// Runs `check` on the fixture of each release. The directories store their peer URLs, so each fixture gets its own
/// network namespace, in which the calling test runs again.
fn for_each_release(check: impl Fn(&Saved)) {
    if let Ok(name) = env::var(INSIDE) {
        let saved = Saved::unpack(&name, &[]);
        let _ports = saved.reserve_peer_ports();
        check(&saved);
        return;
    }
    let test = thread::current().name().expect("the name of the test").to_owned();
    let is_root = rustix::process::getuid().is_root();
    let run = |name: &str| {
        let output = Command::new("unshare")
            .args([if is_root { "-n" } else { "-rn" }, "sh", "-c"])
            .args(["ip link set lo up && exec \"$@\"", "sh"])
            .arg(env::current_exe().unwrap())
            .args(["--exact", &test, "--ignored", "--nocapture"])
            .env(INSIDE, name)
            .output();
        let text = all_text(&output.expect("unshare is installed"));
        assert!(text.contains("ok. 1 passed"), "release {name}:\n{text}");
    };
    let names = fixture_names();
    thread::scope(|scope| {
        for name in &names {
            scope.spawn(|| run(name));
        }
    });
}

/// Returns the names of all fixtures, and asserts that no earlier release of the changelog lacks one.
fn fixture_names() -> Vec<String> {
    let files = entry_names(&fixture("clusters"));
    let names = files.iter().map(|file| file.to_str()?.strip_suffix(EXTENSION));
    let names: Vec<String> = names.map(|name| name.expect("a packed fixture").to_owned()).collect();
    let headings = include_str!("../../CHANGELOG.md").lines();
    for version in headings.filter_map(|line| line.strip_prefix("## ")?.split(' ').next()) {
        let is_saved = names.iter().any(|name| name == version);
        assert!(
            is_saved || version == env!("CARGO_PKG_VERSION"),
            "release {version} has no fixture: run scripts/save-fixtures"
        );
    }
    names
}

/// Asserts that every member has the state `expected`, and that none has needed another member's copy to reach it.
#[track_caller]
fn assert_same_state(saved: &Saved, cluster: &Cluster, expected: &str) {
    for i in 0..3 {
        assert_same_text(&format!("member {i}"), &state::describe(saved, cluster, i), expected);
        let installed = cluster.metric(i, "dipper_snapshots_installed_total");
        assert!(installed < 1.0, "member {i} has replaced its state");
    }
}

#[track_caller]
fn assert_same_text(whose: &str, found: &str, expected: &str) {
    let [found, expected] = [found, expected].map(|text| text.lines().chain(["(end)"]));
    for (found, expected) in found.zip(expected) {
        assert!(
            found == expected,
            "{whose} has\n{found:.300}\ninstead of\n{expected:.300}"
        );
    }
}

/// Replaces and deletes old large values through different members. Returns the new state, which all members must have.
fn write(saved: &Saved, cluster: &Cluster, round: u64) -> String {
    let key = |folder: &str| format!("{folder}/{round}");
    let value = generator::incompressible(100 + round);
    let [first, second, third] = [0, 1, 2].map(|i| saved.client(cluster, i));
    block_on(async {
        let put = first.put(key("noise"), value.clone()).prev_kv().await.unwrap();
        assert!(put.prev_kv.unwrap().value == generator::incompressible(round));
        let delete = second.delete(key("text")).prev_kv().await.unwrap();
        assert!(delete.prev_kvs[0].value == generator::compressible(&key("text")));
        assert!(third.get(key("noise")).await.unwrap().kvs[0].value == value);
        third.put(key("leased"), "new").lease(generator::LEASE).await.unwrap();
    });
    let written = state::describe(saved, cluster, 0);
    saved.assert_has_acknowledged_writes(&written);
    assert_same_state(saved, cluster, &written);
    written
}

/// Compacts all but the last 10 revisions.
fn compact(client: &Client) {
    block_on(async {
        let request = CompactionRequest {
            revision: client.get("a").await.unwrap().header.unwrap().revision - 10,
            physical: true,
        };
        client.compact_with(request).await.unwrap();
    });
}

fn kill_and_restart(cluster: &mut Cluster) {
    (0..3).for_each(|i| cluster.kill(i));
    cluster.start_all_and_probe("/readyz");
}
