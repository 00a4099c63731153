//! Archive format compatibility. An archive of an earlier release restores to the state that the release reported.
//!
//! ```text
//!   raft-node/tests/fixtures/archive-v2-encrypted/
//!     archive/     what `--backup-to` wrote: one snapshot, and the change objects after it
//!     identity     the private key of an encrypted archive, made for this fixture only
//!     *.answers    the flags that restore one moment, one line for each way, and the member's state at that moment
//! ```
//! Fixtures are never regenerated. From 0.5.0 on, each release has one in `archives/VERSION`.

use std::{
    fs,
    path::{Path, PathBuf},
    thread::sleep,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use dipper_client::{
    Client, Compare, Error,
    authpb::{Permission, permission::Type},
    etcdserverpb::{AlarmType, LeaseGrantRequest, alarm_request::AlarmAction},
    follow::MoveStatusRequest,
};
use testkit::{
    Cluster, Kind,
    ctl::{await_revision, dipperctl, dipperctl_path, refusal},
    files::{copy_tree, entry_names, files_below},
    old_data::{AGE_SECONDS, Release, describe_moves, fixture},
    request,
    rpc::{block_on, runtime},
    state,
    wait::{wait_for, wait_for_async},
};

/// The names of a fixture's `.answers` files.
const MOMENTS: [&str; 4] = ["snapshot", "last-key-write", "auth-enabled", "newest"];
/// Every password that a user of the fixtures ever had.
const LOGINS: &[(&str, &str)] = &[
    ("root", "root-1"),
    ("ann", "ann-1"),
    ("ann", "ann-2"),
    ("ann", "ann-3"),
    ("bob", "bob-1"),
    ("cat", "cat-1"),
    ("dan", "dan-1"),
];
/// Maximum size of a fixture. It is small because fixtures are checked into the repository.
const FIXTURE_BYTES_MAX: u64 = 150 << 10;

/// `9c3444b` wrote this fixture.
#[test]
fn archive_of_format_1_restores_the_recorded_states() {
    assert_restores("archive-v1");
}

/// Release 0.3.0 (`ab5e8065`) wrote this fixture.
#[test]
fn archive_of_format_2_restores_the_recorded_states() {
    assert_restores("archive-v2");
}

/// Release 0.3.0 (`ab5e8065`) wrote this fixture.
#[test]
fn encrypted_archive_of_format_2_restores_the_recorded_states() {
    assert_restores("archive-v2-encrypted");
}

/// Release 0.4.0 (`dbc26cd4`) wrote this fixture. Its change objects also record alarms.
#[test]
fn archive_of_format_2_with_alarms_restores_the_recorded_states() {
    assert_restores("archive-v2-alarms");
}

/// From 0.6.0 on, these archives have a moved prefix in the snapshot, and another in the change objects.
#[test]
fn archive_of_every_later_release_restores_the_recorded_states() {
    let versions = entry_names(&fixture("archives"));
    assert!(!versions.is_empty());
    for version in versions {
        assert_restores(&format!("archives/{}", version.display()));
    }
}

fn assert_restores(name: &str) {
    let directory = tempfile::tempdir().unwrap();
    let copy = directory.path().join("fixture");
    // The copy has new modification times, which a restore to a time must tolerate.
    copy_tree(&fixture(name), &copy);
    let (archive, identity) = (copy.join("archive"), copy.join("identity"));
    let mut source = vec!["--from", archive.to_str().unwrap()];
    if identity.exists() {
        source.extend(["--identity", identity.to_str().unwrap()]);
    }
    dipperctl(&[&["snapshot", "verify"], &source[..]].concat());
    for moment in MOMENTS {
        let answers = fs::read_to_string(copy.join(moment).with_extension("answers")).unwrap();
        let (restores, rest) = answers.split_once("history from ").unwrap();
        let (history_from, expected) = rest.split_once('\n').unwrap();
        assert!(!restores.is_empty());
        for restore in restores.lines() {
            let mut cluster = Cluster::prepare(directory.path(), &Kind::Dipper, 1, &[]);
            let arguments = ["snapshot"].into_iter().chain(restore.split(' '));
            // Some of the recorded moments precede `auth enable`.
            let arguments = arguments.chain(["--allow-auth-disabled", "--bump-revision=0"]);
            let mut arguments: Vec<&str> = arguments.chain(source.iter().copied()).collect();
            // Only a snapshot has the first revision, so the restore names that snapshot's log index instead.
            let log_index;
            if moment == "snapshot" && restore.contains("--revision") {
                let to = format!("--data-dir={}", directory.path().join("refused").display());
                let text = refusal(&[&arguments[..], &[&to]].concat());
                let (_, rest) = text.split_once("use --log-index ").unwrap();
                log_index = format!("--log-index={}", rest.split(' ').next().unwrap());
                arguments[2] = &log_index;
            }
            cluster.restore_all(Path::new(dipperctl_path()), &arguments);
            cluster.start_all_and_probe("/readyz");
            let found = state::dump(cluster.client_url(0), history_from.parse().unwrap(), LOGINS);
            let found = found + &moves(&cluster);
            let difference = similar::TextDiff::from_lines(expected, &found);
            assert!(
                found == expected,
                "{name}, {moment}, {restore}:\n{}",
                difference.unified_diff()
            );
        }
    }
}

/// Returns the moves of prefixes from the cluster, as text.
fn moves(cluster: &Cluster) -> String {
    // A client with a password also works while authentication is disabled.
    let root = client(cluster, Some(LOGINS[0]));
    describe_moves(&block_on(root.move_status(&MoveStatusRequest::default())).unwrap())
}

fn client(cluster: &Cluster, login: Option<(&str, &str)>) -> Client {
    let _inside = runtime().enter();
    let builder = Client::builder().endpoints([cluster.client_url(0)]);
    let builder = match login {
        Some((name, password)) => builder.user(name, password),
        None => builder,
    };
    builder.lazy().unwrap()
}

/// Writes the fixture of a release. A name that ends in `-encrypted` selects encryption.
#[test]
#[ignore = "scripts/save-fixtures runs it"]
fn generate_archive_fixture() {
    let release = Release::from_environment();
    let fixture = fixture(&format!("archives/{}", release.name));
    assert!(!fixture.exists(), "a fixture is never written again");
    let mut cluster = release.prepare(1, &["--bcrypt-cost=4"]);
    cluster.start_all();
    let directory = cluster.directory().join("fixture");
    fs::create_dir(&directory).unwrap();
    let mut generator = Generator {
        release,
        cluster,
        directory,
    };

    generator.move_away("early/", None);
    let anonymous = client(&generator.cluster, None);
    let snapshot = block_on(write_before_snapshot(&anonymous)).unwrap();
    generator.start_archiving();
    generator.record("snapshot", snapshot, &[&format!(" --revision={snapshot}"), &at_now()]);

    let root = client(&generator.cluster, Some(LOGINS[0]));
    let anonymous = client(&generator.cluster, None);
    block_on(set_alarm(&root, AlarmAction::Deactivate)).unwrap();
    generator.move_away("late/", Some(LOGINS[0]));
    let compacted = block_on(root.put("a", "3").send()).unwrap().header.unwrap().revision;
    let last = block_on(write_after_snapshot(&root, &anonymous)).unwrap();
    await_revision(&generator.archive(), last);
    // The archive does not record compactions, so a restored member has more history than its source.
    block_on(anonymous.compact(compacted)).unwrap();
    generator.record(
        "last-key-write",
        compacted,
        &[&format!(" --revision={last}"), &at_now()],
    );

    block_on(write_after_last_key(&anonymous)).unwrap();
    generator.record("auth-enabled", compacted, &[&at_now()]);

    block_on(root.user_change_password("ann", "ann-3")).unwrap();
    block_on(root.lease_revoke(5)).unwrap();
    generator.record("newest", compacted, &[""]);
    generator.finish(&fixture);
}

/// A member of an earlier release, and the fixture that it is writing.
struct Generator {
    release: Release,
    cluster: Cluster,
    directory: PathBuf,
}

impl Generator {
    fn archive(&self) -> String {
        self.directory.join("archive").display().to_string()
    }

    /// Writes a key with `prefix`, and moves it to another cluster.
    fn move_away(&self, prefix: &str, login: Option<(&str, &str)>) {
        let client = client(&self.cluster, login);
        block_on(client.put(format!("{prefix}1"), "1").send()).unwrap();
        let is_supported = || {
            block_on(client.move_status(&MoveStatusRequest::default()))
                .unwrap()
                .is_supported
        };
        wait_for("the cluster version", is_supported);
        let root = login.map(|(name, password)| format!("{name}:{password}"));
        self.release
            .move_away(self.cluster.client_url(0), root.as_deref(), prefix);
    }

    /// Restarts the member with an archive, which begins with a snapshot of the current state.
    fn start_archiving(&mut self) {
        let mut flags = vec![format!("--backup-to={}", self.archive())];
        if self.release.name.ends_with("-encrypted") {
            let identity = self.directory.join("identity");
            let output = dipperctl(&["snapshot", "keygen", identity.to_str().unwrap()]);
            flags.push(format!("--backup-recipients={}", output.lines().next().unwrap()));
        }
        self.cluster.stop(0, Duration::from_mins(1));
        self.cluster.member_mut(0).arguments.extend(flags);
        self.cluster.start_all_and_probe("/readyz");
        let log = || self.cluster.member(0).log_text();
        wait_for("a snapshot", || log().contains("wrote a snapshot"));
    }

    /// Writes the `.answers` file of the current state, which `snapshot restore` must reach with each of `flags`.
    fn record(&self, moment: &str, history_from: i64, flags: &[&str]) {
        let restores: String = flags.iter().map(|flag| format!("restore{flag}\n")).collect();
        let state = state::dump(self.cluster.client_url(0), history_from, LOGINS) + &moves(&self.cluster);
        let answers = format!("{restores}history from {history_from}\n{state}");
        fs::write(self.directory.join(moment).with_extension("answers"), answers).unwrap();
    }

    fn finish(mut self, fixture: &Path) {
        // No request shows whether a change without a revision is archived. The documented limit is 5 s.
        sleep(Duration::from_secs(6));
        self.cluster.kill(0);
        let bytes = |file: &PathBuf| fs::metadata(self.directory.join(file)).unwrap().len();
        let bytes: u64 = files_below(&self.directory).iter().map(bytes).sum();
        assert!(bytes < FIXTURE_BYTES_MAX, "{bytes} bytes");
        fs::create_dir_all(fixture.parent().unwrap()).unwrap();
        copy_tree(&self.directory, fixture);
    }
}

/// Returns the flag that restores the member's current time. Pauses keep that time apart from the changes around it.
fn at_now() -> String {
    sleep(Duration::from_millis(300));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    sleep(Duration::from_millis(300));
    format!(" --at=@{}.{:03}", now.as_secs() - AGE_SECONDS, now.subsec_millis())
}

/// Writes every kind of state and enables authentication. Returns the revision.
async fn write_before_snapshot(client: &Client) -> Result<i64, Error> {
    for id in [1, 2, 3] {
        grant_lease(client, id).await?;
    }
    for (key, value) in [("a", "1"), ("b/1", "1"), ("b/2", "1"), ("a", "2"), ("gone", "1")] {
        client.put(key, value).await?;
    }
    client.put(&b"\0binary\xff"[..], &b"\0\n\xff"[..]).await?;
    client.put("empty", "").await?;
    client.compact(4).await?;
    for (key, lease) in [("leased/1a", 1), ("leased/1b", 1), ("leased/2a", 2), ("leased/2b", 2)] {
        client.put(key, "1").lease(lease).await?;
    }
    client.delete("gone").await?;
    let txn = client.txn().then_put("t/1", "1").then_put("t/2", "1").send().await?;
    for (user, role) in [(LOGINS[0], "root"), (LOGINS[1], "writer"), (LOGINS[4], "reader")] {
        client.user_add(user.0, user.1).await?;
        client.role_add(role).await?;
        client.user_grant_role(user.0, role).await?;
    }
    client.user_add_without_password("service").await?;
    permit(client, "reader", Type::Read, "a", "z").await?;
    permit(client, "writer", Type::Write, "a", "").await?;
    permit(client, "writer", Type::Readwrite, "b/", "b0").await?;
    set_alarm(client, AlarmAction::Activate).await?;
    client.auth_enable().await?;
    Ok(txn.header.unwrap().revision)
}

/// Changes every kind of state and disables authentication. Returns the revision of the last put.
async fn write_after_snapshot(root: &Client, client: &Client) -> Result<i64, Error> {
    root.put("a", "4").await?;
    root.delete("b/").prefix().await?;
    root.user_change_password("ann", "ann-2").await?;
    root.user_add("cat", "cat-1").await?;
    root.role_add("auditor").await?;
    permit(root, "auditor", Type::Read, "\0", "\0").await?;
    root.user_grant_role("cat", "auditor").await?;
    root.role_revoke_permission("writer", b"a", b"").await?;
    root.auth_disable().await?;
    grant_lease(client, 4).await?;
    client.put("leased/4a", "1").lease(4).await?;
    client.put("leased/1b", "moved").lease(4).await?;
    client.lease_revoke(2).await?;
    let txn = client.txn().when(Compare::value("a").equal("4"));
    txn.then_put("t/1", "2")
        .then_delete("t/2")
        .then_put("gone", "back")
        .send()
        .await?;
    let expiring = client.lease_grant_with(LeaseGrantRequest { id: 9, ttl: 2 }).await?;
    client.put("expired", "1").lease(expiring.id).await?;
    wait_for_async("an expiry", async || client.get("expired").await.unwrap().count == 0).await;
    let last = client.put("z", "last").await?;
    Ok(last.header.unwrap().revision)
}

/// Changes leases, users, roles and alarms, and enables authentication. None of these creates a revision.
async fn write_after_last_key(client: &Client) -> Result<(), Error> {
    grant_lease(client, 5).await?;
    grant_lease(client, 6).await?;
    client.lease_revoke(3).await?;
    client.user_delete("bob").await?;
    client.role_delete("reader").await?;
    client.user_revoke_role("cat", "auditor").await?;
    client.user_add("dan", "dan-1").await?;
    client.role_add("late").await?;
    permit(client, "late", Type::Readwrite, "t/", "t0").await?;
    client.user_grant_role("dan", "late").await?;
    set_alarm(client, AlarmAction::Activate).await?;
    client.auth_enable().await.map(drop)
}

/// Grants a lease that outlives any test. Each lease has another TTL.
async fn grant_lease(client: &Client, id: i64) -> Result<(), Error> {
    let request = LeaseGrantRequest { id, ttl: id * 10_000 };
    client.lease_grant_with(request).await.map(drop)
}

async fn permit(client: &Client, role: &str, kind: Type, key: &'static str, end: &'static str) -> Result<(), Error> {
    let permission = Permission {
        perm_type: kind.into(),
        key: key.into(),
        range_end: end.into(),
    };
    client.role_grant_permission(role, permission).await.map(drop)
}

/// Raises or clears a NOSPACE alarm, which blocks writes.
async fn set_alarm(client: &Client, action: AlarmAction) -> Result<(), Error> {
    client
        .alarm_with(request::alarm(action, 5, AlarmType::Nospace))
        .await
        .map(drop)
}
