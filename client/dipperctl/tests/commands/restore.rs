//! `dipperctl restore` into a running cluster. `restore_seeds` adds faults.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use dipper_client::{
    Client, Error,
    restore::{RestoreClose, RestoreStep, Step},
};
use rustix::process::{Pid, Signal, kill_process};
use testkit::{
    Cluster, Kind,
    copies::{State, add_lease_and_user},
    files::entry_names,
    process::KillOnDrop,
    proxy::Proxy,
};

use super::{
    archive::await_revision,
    members::{DIPPERCTL, dipperctl, refusal, wait_for_async},
};

pub const STEP: i64 = 1_000_000_000;

/// A cluster with a directory for its files.
pub struct Site {
    pub cluster: Cluster,
    pub client: Client,
}

impl Site {
    pub fn start(members: usize, flags: &[&str]) -> Self {
        let mut cluster = Cluster::start(Kind::Dipper, members, flags);
        cluster.await_version();
        Self::of(cluster)
    }

    /// Starts one member that stays at the last release's cluster version, which allows no staging.
    pub fn held() -> Self {
        let mut cluster = Cluster::prepare_dipper(1, &["--hold-cluster-version"]);
        cluster.restart_ready(0);
        Self::of(cluster)
    }

    fn of(cluster: Cluster) -> Self {
        let client = Client::builder().endpoints(cluster.client_urls()).lazy().unwrap();
        fs::create_dir(cluster.directory().join("undo")).unwrap();
        Self {
            client: client.with_deadline(Duration::from_mins(1)),
            cluster,
        }
    }

    pub fn path(&self, name: &str) -> String {
        self.cluster.directory().join(name).display().to_string()
    }

    /// Runs `run` with the endpoints and `args`.
    pub fn call(&self, run: fn(&[&str]) -> String, args: &[&str]) -> String {
        run(&[&["--endpoints", &self.cluster.endpoints()], args].concat())
    }

    pub fn restore(&self, run: fn(&[&str]) -> String, args: &[&str]) -> String {
        let undo = self.path("undo");
        self.call(run, &[&["restore", "--yes", "--undo-dir", &undo], args].concat())
    }

    pub fn save(&self, name: &str) -> String {
        let path = self.path(name);
        self.call(dipperctl, &["snapshot", "save", &path]);
        path
    }

    pub fn state(&self, member: usize) -> State {
        State::of(self.cluster.client_url(member))
    }

    /// Writes small, large, deleted and leased keys that depend on `round`.
    pub async fn write(&self, round: u8, keys: usize) {
        let lease = self.client.lease_grant(3_000 + i64::from(round)).await.unwrap().id;
        for first in (0..keys).step_by(100) {
            let txn = (first..keys.min(first + 100)).fold(self.client.txn(), |txn, number| {
                let value = vec![round; if number % 50 == 0 { 10_000 } else { 20 }];
                txn.then_put(format!("key/{}", number * usize::from(round)), value)
            });
            txn.await.unwrap();
        }
        self.client
            .put(format!("leased/{round}"), "v")
            .lease(lease)
            .await
            .unwrap();
        self.client.delete(format!("key/1{round}")).prefix().await.unwrap();
    }
}

/// Returns the arguments of the command that `output` prints after `heading`.
pub fn printed_command<'a>(output: &'a str, heading: &str) -> Vec<&'a str> {
    let (_, rest) = output.split_once(heading).unwrap_or_else(|| panic!("{output}"));
    rest.lines().nth(1).unwrap().split_whitespace().skip(1).collect()
}

pub fn go_back(site: &Site, output: &str) {
    let undo = site.path("undo");
    dipperctl(
        &[
            &printed_command(output, "To go back")[..],
            &["--yes", "--undo-dir", &undo],
        ]
        .concat(),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_replaces_the_keys_and_the_printed_command_goes_back() {
    let site = Site::start(3, &[]);
    add_lease_and_user(site.cluster.client_url(0), "user");
    site.write(1, 300).await;
    let kept = site.client.lease_grant(200).await.unwrap().id;
    site.client.put("kept", "v").lease(kept).await.unwrap();
    let saved = site.state(0);
    let backup = site.save("backup.db");
    site.write(2, 300).await;
    let replaced = site.state(0);
    let members = site.client.member_list().await.unwrap();
    let mut watcher = site.client.watch("").prefix().open().await.unwrap();

    let output = site.restore(dipperctl, &[&backup]);
    assert!(output.contains("deletes 156 keys, such as key/"), "{output}");
    let changes = ["deletes ", "reverts ", "recreates "].map(|verb| {
        let (_, rest) = output.split_once(verb).unwrap();
        rest.split(' ').next().unwrap().parse::<i64>().unwrap()
    });
    let step = changes.iter().sum::<i64>() + 2;
    for member in 0..3 {
        let state = site.state(member);
        assert_eq!(state.revision, replaced.revision + step);
        state
            .without_numbering()
            .assert_copies(&saved.clone().without_numbering());
    }
    let after = site.client.member_list().await.unwrap();
    assert_eq!(after.members, members.members);
    assert_eq!(after.header.unwrap().cluster_id, members.header.unwrap().cluster_id);
    assert!(matches!(watcher.next().await, Some(Err(Error::Compacted { .. }))));
    assert_eq!(site.client.lease_keep_alive_once(kept).await.unwrap().ttl, 200);

    go_back(&site, &output);
    let state = site.state(1);
    assert_eq!(state.revision, replaced.revision + 2 * step);
    state.without_numbering().assert_copies(&replaced.without_numbering());
}

#[tokio::test(flavor = "multi_thread")]
async fn way_back_has_the_writes_and_users_that_arrive_while_the_restore_is_staged() {
    let site = Site::start(1, &[]);
    site.write(1, 300).await;
    let saved = site.state(0).without_numbering();
    let backup = site.save("backup.db");
    // The delay makes room for many writes between the snapshot and the close.
    let (mut child, mut lines, _proxy) = start_restore(&site, &backup, Duration::from_millis(100));
    assert!(lines.any(|line| line.starts_with("Saving")));
    add_lease_and_user(site.cluster.client_url(0), "late");
    let (url, mut acknowledged) = (site.cluster.client_url(0).to_owned(), 0);
    let written = tokio::task::spawn_blocking(move || {
        let rpc = testkit::rpc::Rpc::connect(&url);
        while rpc.put(format!("key/{acknowledged}").as_bytes(), b"late").is_ok() {
            acknowledged += 1;
        }
        acknowledged
    });
    let acknowledged = written.await.unwrap();
    let output = lines.collect::<Vec<_>>().join("\n");
    assert!(child.0.wait().unwrap().success() && acknowledged > 0, "{output}");
    site.call(dipperctl, &["user", "delete", "late"]);
    site.call(dipperctl, &["role", "delete", "late"]);
    site.state(0).without_numbering().assert_copies(&saved);

    go_back(&site, &output.replace("--log-index", "--users=backup --log-index"));
    let kvs = site.client.get("key/").prefix().await.unwrap().kvs;
    assert_eq!(kvs.iter().filter(|kv| kv.value == "late").count(), acknowledged);
    assert_eq!(site.client.user_list().await.unwrap().users, ["late"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn archive_restores_a_revision() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().display().to_string();
    let site = Site::start(1, &[&format!("--backup-to={archive}")]);
    await_revision(&archive, 1);
    site.write(1, 200).await;
    let earlier = site.state(0);
    await_revision(&archive, earlier.revision);
    site.write(2, 200).await;
    // The archive does not have these writes yet.
    let replaced = site.state(0);
    let revision = earlier.revision.to_string();
    let output = site.restore(dipperctl, &["--from", &archive, "--revision", &revision]);
    site.state(0)
        .without_numbering()
        .assert_copies(&earlier.without_numbering());
    go_back(&site, &output);
    site.state(0)
        .without_numbering()
        .assert_copies(&replaced.without_numbering());
}

#[tokio::test(flavor = "multi_thread")]
async fn file_is_restored_above_the_lost_cluster_in_the_members_archive() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().display().to_string();
    let flag = format!("--backup-to={archive}");
    let mut lost = Site::start(1, &[&flag]);
    await_revision(&archive, 1);
    lost.write(1, 10).await;
    let backup = lost.save("backup.db");
    lost.write(2, 10).await;
    let seen = lost.state(0).revision;
    await_revision(&archive, seen);
    lost.cluster.kill(0);
    let new = Site::start(1, &[&flag]);
    new.restore(dipperctl, &[&backup]);
    assert_eq!(new.state(0).revision, seen + STEP);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_takes_the_users_and_one_in_use_keeps_its_own() {
    let old = Site::start(1, &[]);
    old.write(1, 10).await;
    add_lease_and_user(old.cluster.client_url(0), "revoked");
    old.call(dipperctl, &["user", "add", "root:old"]);
    old.call(dipperctl, &["user", "grant-role", "root", "root"]);
    old.client.auth_enable().await.unwrap();
    let backup = old.path("backup.db");
    old.call(dipperctl, &["--user=root:old", "snapshot", "save", &backup]);
    let logins = [("root", "old"), ("root", "new"), ("revoked", "revoked")];
    let state = |site: &Site| State::with_logins(site.cluster.client_url(0), &logins).without_numbering();
    let saved = state(&old);

    let new = Site::start(1, &[]);
    new.restore(dipperctl, &[&backup]);
    state(&new).assert_copies(&saved);
    assert!(new.client.get("key/0").await.is_err());

    let denied = old.restore(refusal, &["--user=revoked:revoked", &backup]);
    assert!(denied.contains("needs the root role"), "{denied}");
    old.call(dipperctl, &["--user=root:old", "user", "delete", "revoked"]);
    let root = Client::builder()
        .endpoints(old.cluster.client_urls())
        .user("root", "old");
    root.lazy().unwrap().user_change_password("root", "new").await.unwrap();
    let revoked = state(&old);
    old.restore(dipperctl, &["--user=root:new", &backup]);
    state(&old).assert_copies(&revoked);
    let output = old.restore(dipperctl, &["--user=root:new", &backup, "--users=backup"]);
    old.call(dipperctl, &["--user=revoked:revoked", "get", "revoked"]);
    old.call(dipperctl, &["--user=root:new", "user", "list"]);
    let going_back = printed_command(&output, "To go back");
    dipperctl(
        &[
            &going_back[..],
            &["--password=new", "--yes", "--undo-dir", &old.path("undo")],
        ]
        .concat(),
    );
    state(&old).assert_copies(&revoked);

    let open = Site::start(1, &[]);
    open.client.put("in use", "v").await.unwrap();
    let refused = open.restore(refusal, &[&backup]);
    assert!(refused.contains("any client could read the restored data"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_changes_nothing() {
    let large = Site::start(1, &[]);
    for number in 0..3 {
        large
            .client
            .put(format!("{number}"), vec![number; 1 << 20])
            .await
            .unwrap();
    }
    let too_large = large.save("large.db");
    let site = Site::start(1, &["--quota-backend-bytes=2000000"]);
    site.write(1, 10).await;
    let backup = site.save("backup.db");
    let bytes = fs::read(&backup).unwrap();
    let (truncated, flipped) = (site.path("truncated.db"), site.path("flipped.db"));
    fs::write(&truncated, &bytes[..bytes.len() / 2]).unwrap();
    fs::write(&flipped, [&bytes[..9000], &[!bytes[9000]], &bytes[9001..]].concat()).unwrap();
    let before = site.state(0);
    let both = format!("{},{}", site.cluster.endpoints(), large.cluster.endpoints());
    let (missing, undo) = (site.path("missing"), site.path("undo"));
    for (args, cause) in [
        (&[&truncated[..]][..], "truncated"),
        (&[&flipped], "sha256"),
        (&[&missing], "No such file"),
        (&[&too_large, "--allow-other-cluster"], "--quota-backend-bytes"),
        (&[&backup, "--undo-dir", &missing], "--undo-dir"),
        (&[&backup, "--at", "10m ago"], "--at"),
        (&["--from", &undo], "no archive found"),
        (&["--from", &undo, "--at", "teatime"], "teatime"),
        (&[&backup, "--endpoints", &both], "different clusters"),
    ] {
        let output = site.restore(refusal, args);
        assert!(output.contains(cause), "{args:?}: {output}");
    }
    let unconfirmed = site.call(refusal, &["restore", &backup, "--undo-dir", &undo]);
    assert!(unconfirmed.contains("Add --yes"), "{unconfirmed}");
    site.restore(dipperctl, &[&backup, "--dry-run"]);
    site.state(0).assert_copies(&before);
    let status = site
        .client
        .restore_status(dipper_client::restore::RestoreStatusRequest::default());
    assert_eq!(status.await.unwrap().restore, None);
    assert_eq!(entry_names(Path::new(&undo)), [] as [&Path; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_reopens_without_heartbeats_and_its_leases_expire_again() {
    let site = Site::start(1, &[]);
    let lease = site.client.lease_grant(2).await.unwrap().id;
    site.client.put("leased", "v").lease(lease).await.unwrap();
    let close = RestoreClose {
        timeout_ms: 3_500,
        ..RestoreClose::default()
    };
    let step = Some(Step::Close(close));
    site.client.restore_step(&RestoreStep { id: 1, step }).await.unwrap();
    let refused = site.cluster.client_url(0).to_owned();
    let refused = tokio::task::spawn_blocking(move || testkit::rpc::Rpc::connect(&refused).put(b"k", b"v"));
    assert_eq!(refused.await.unwrap().unwrap_err().message(), "etcdserver: no leader");
    // The client retries until the cluster is open. The lease has outlived its TTL by then.
    site.client.put("leased", "w").lease(lease).await.unwrap();
    wait_for_async("the expiry", async || {
        site.client.get("leased").await.unwrap().count == 0
    })
    .await;
}

/// Starts a restore through a link with `delay`. Also returns the lines of its standard error.
fn start_restore(
    site: &Site,
    backup: &str,
    delay: Duration,
) -> (KillOnDrop, impl Iterator<Item = String> + use<>, Proxy) {
    let proxy = Proxy::start(site.cluster.address(0), delay);
    let mut command = Command::new(DIPPERCTL);
    command.args(["--endpoints", &proxy.url(), "restore", "--yes", backup]);
    command.args(["--undo-dir", &site.path("undo")]);
    // A killed command leaves its scratch data behind.
    command.env("TMPDIR", site.cluster.directory());
    let mut child = KillOnDrop(command.stderr(Stdio::piped()).spawn().unwrap());
    let lines = BufReader::new(child.0.stderr.take().unwrap()).lines();
    (child, lines.map(Result::unwrap), proxy)
}

#[tokio::test(flavor = "multi_thread")]
async fn signal_before_the_commit_changes_nothing() {
    let site = Site::start(1, &[]);
    site.write(1, 100).await;
    let backup = site.save("backup.db");
    site.write(2, 100).await;
    let before = site.state(0);
    for (signal, line) in [
        (Signal::HUP, "Saving"),
        (Signal::INT, "Closed"),
        (Signal::KILL, "Closed"),
    ] {
        let (mut child, mut lines, _proxy) = start_restore(&site, &backup, Duration::from_millis(250));
        assert!(lines.any(|printed| printed.starts_with(line)));
        kill_process(Pid::from_child(&child.0), signal).unwrap();
        assert!(!child.0.wait().unwrap().success());
        // This waits until the cluster is open.
        site.client.delete("missing").await.unwrap();
        site.state(0).assert_copies(&before);
        let left = entry_names(Path::new(&site.path("undo")));
        assert_eq!(left.len(), usize::from(signal == Signal::KILL), "{left:?}");
    }
    let part = entry_names(Path::new(&site.path("undo"))).remove(0);
    let refused = site.restore(refusal, &[&site.path(&format!("undo/{}", part.display()))]);
    assert!(refused.contains("way back is incomplete"), "{refused}");
}

/// Starts a restore of a held cluster, and returns once it has cleared that. Its standard error is closed then.
async fn restore_until_cleared(site: &Site, backup: &str) -> (KillOnDrop, Proxy) {
    // The delay lets a signal arrive between the clear and the open.
    let (child, mut lines, proxy) = start_restore(site, backup, Duration::from_millis(250));
    assert!(lines.any(|line| line.starts_with("To go back")));
    let revision = async || site.client.status().await.unwrap().header.unwrap().revision;
    wait_for_async("the clear", async || revision().await > STEP).await;
    (child, proxy)
}

#[tokio::test(flavor = "multi_thread")]
async fn hangup_after_the_clear_of_a_held_cluster_does_not_stop_the_restore() {
    let site = Site::held();
    site.write(1, 100).await;
    let saved = site.state(0).without_numbering();
    let backup = site.save("backup.db");
    site.write(2, 100).await;
    let (mut child, _proxy) = restore_until_cleared(&site, &backup).await;
    kill_process(Pid::from_child(&child.0), Signal::HUP).unwrap();
    assert!(child.0.wait().unwrap().success());
    site.state(0).without_numbering().assert_copies(&saved);
}

#[tokio::test(flavor = "multi_thread")]
async fn command_that_is_killed_after_the_clear_is_finished_by_the_same_command() {
    let site = Site::held();
    site.write(1, 100).await;
    let saved = site.state(0);
    let backup = site.save("backup.db");
    site.write(2, 100).await;
    let replaced = site.state(0);
    let undo = site.path("undo");
    drop(restore_until_cleared(&site, &backup).await);
    let hurried = site.client.with_deadline(Duration::from_secs(1));
    assert!(hurried.get("key/0").await.is_err());

    let output = site.restore(dipperctl, &[&backup]);
    assert!(output.contains("closed by an unfinished restore"), "{output}");
    site.state(0)
        .without_numbering()
        .assert_copies(&saved.without_numbering());
    assert_eq!(entry_names(Path::new(&undo)).len(), 1);
    go_back(&site, &output);
    site.state(0)
        .without_numbering()
        .assert_copies(&replaced.without_numbering());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-compat: needs etcd 3.7"]
async fn snapshot_of_etcd_is_restored_into_a_running_cluster() {
    let etcd = Site::of(Cluster::start(Kind::etcd_37(), 1, &[]));
    add_lease_and_user(etcd.cluster.client_url(0), "user");
    etcd.write(1, 300).await;
    etcd.write(2, 300).await;
    let backup = etcd.save("etcd.db");
    let site = Site::start(3, &[]);
    site.restore(dipperctl, &[&backup]);
    site.state(2)
        .without_numbering()
        .assert_copies(&etcd.state(0).without_numbering());
    let refused = etcd.restore(refusal, &[&backup]);
    assert!(refused.contains("needs Dipper 0.7"), "{refused}");
}
