//! The archive with real members: wiped clusters, damage, health reports, and archives of the last release. The crate
//! `archive` simulates many more faults.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    thread::sleep,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use dipper_client::{
    Client,
    etcdserverpb::{AlarmType, alarm_request::AlarmAction},
};
use serde_json::Value;
use testkit::{
    Cluster, Kind,
    ctl::{await_revision, dipperctl, dipperctl_path, refusal, run},
    members::Members,
    process::all_text,
    programs, request,
    rpc::block_on,
    state::dump,
    text::assert_contains,
    wait::wait_for,
};

const LOGINS: &[(&str, &str)] = &[("root", "secret")];

struct Archived {
    cluster: Cluster,
    archive: String,
    directory: tempfile::TempDir,
}

impl Archived {
    fn start(members: usize, configure: impl FnOnce(&mut Cluster)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let archive = directory.path().join("archive").display().to_string();
        let flag = format!("--backup-to={archive}");
        let mut cluster = Cluster::prepare_dipper(members, &[&flag]);
        configure(&mut cluster);
        cluster.start_all();
        Self {
            cluster,
            archive,
            directory,
        }
    }

    fn put(&self, key: &str) -> i64 {
        let response = dipperctl(&["--endpoints", &self.cluster.endpoints(), "-w", "json", "put", key, "v"]);
        serde_json::from_str::<Value>(&response).unwrap()["header"]["revision"]
            .as_i64()
            .unwrap()
    }

    /// Writes a key and waits until the first member reports it as restorable.
    fn put_archived(&self, key: &str) -> i64 {
        let revision = self.put(key);
        wait_for("the write to be archived", || {
            self.metric(0, "restorable_revision") >= revision
        });
        revision
    }

    fn metric(&self, member: usize, name: &str) -> i64 {
        self.cluster.metric(member, &format!("dipper_archive_{name}")) as i64
    }

    fn doctor(&self) -> String {
        String::from_utf8(run(dipperctl_path(), &self.cluster.endpoints(), &["doctor"], "").stdout).unwrap()
    }

    /// Runs `snapshot restore` with `dipperctl` or `refusal`.
    fn restore(&self, run: fn(&[&str]) -> String, flags: &[&str]) -> String {
        let parent = tempfile::tempdir_in(self.directory.path()).unwrap();
        let to = parent.path().join("restored").display().to_string();
        run(&[
            &[
                "snapshot",
                "restore",
                "--from",
                &self.archive,
                "--data-dir",
                &to,
                "--bump-revision=0",
            ],
            flags,
        ]
        .concat())
    }

    /// Restores a new cluster of one member, and returns its whole state.
    fn restored_state(&self, flags: &[&str], history_from: i64) -> String {
        let mut restored = Cluster::prepare_dipper(1, &[]);
        let restore = ["snapshot", "restore", "--from", &self.archive, "--bump-revision=0"];
        restored.restore_all(Path::new(dipperctl_path()), &[&restore[..], flags].concat());
        restored.start_all_and_probe("/readyz");
        dump(restored.client_url(0), history_from, LOGINS)
    }

    fn state(&self, history_from: i64) -> String {
        dump(self.cluster.client_url(0), history_from, LOGINS)
    }

    /// Runs `dipperctl` commands on the first member.
    fn change(&self, commands: &[&str]) {
        for command in commands {
            let endpoints = vec!["--endpoints", self.cluster.client_url(0)];
            dipperctl(&[endpoints, command.split(' ').collect()].concat());
        }
    }

    /// Raises or clears an alarm that no member clears automatically.
    fn set_alarm(&self, action: AlarmAction) {
        let request = request::alarm(action, 5, AlarmType::Nospace);
        block_on(async {
            let client = Client::builder()
                .endpoints([self.cluster.client_url(0)])
                .connect()
                .await;
            client.unwrap().alarm_with(request).await.unwrap();
        });
    }

    fn stop(&mut self) {
        for member in 0..self.cluster.len() {
            assert!(self.cluster.stop(member, Duration::from_mins(1)).success());
        }
    }

    fn spans(&self) -> Vec<Value> {
        let listed = run(
            dipperctl_path(),
            "",
            &["-w=json", "snapshot", "list", "--from", &self.archive],
            "",
        );
        assert!(listed.status.success(), "{listed:?}");
        serde_json::from_slice(&listed.stdout).unwrap()
    }

    /// Returns the files of the only timeline in `changes` or `snapshots`, oldest first.
    fn files(&self, kind: &str) -> Vec<PathBuf> {
        let timeline = Path::new(&self.archive).join(self.spans()[0]["cluster"].as_str().unwrap());
        let mut files: Vec<_> = fs::read_dir(timeline.join(kind))
            .unwrap()
            .map(|file| file.unwrap().path())
            // A member that is killed during a write leaves a temporary file, which is not part of the archive.
            .filter(|path| !path.to_string_lossy().contains('#'))
            .collect();
        files.sort();
        files
    }
}

#[test]
fn old_and_new_cluster_can_both_be_restored_from_one_archive_after_a_data_wipe() {
    let mut archived = Archived::start(1, |_| {});
    archived.put("first");
    let last = archived.put_archived("second");
    let old = archived.spans()[0]["cluster"].as_str().unwrap().to_owned();
    let old_state = archived.state(last);
    archived.cluster.kill(0);
    fs::remove_dir_all(&archived.cluster.member(0).data_dir).unwrap();
    // Beside its archive, the empty member would start closed.
    let flag = archived
        .cluster
        .member(0)
        .arguments
        .iter()
        .position(|flag| flag.starts_with("--backup-to="));
    let flag = archived.cluster.member_mut(0).arguments.remove(flag.unwrap());
    archived.cluster.restart_ready(0);
    archived.cluster.kill(0);
    archived.cluster.member_mut(0).arguments.push(flag);
    archived.cluster.restart_ready(0);
    archived.put_archived("fresh");

    assert!(archived.restore(refusal, &[]).contains("contains 2 clusters"));
    // The newer timeline has the lower revision, so neither is the latest.
    let verify = ["snapshot", "verify", "--from", &archived.archive];
    assert_contains(&refusal(&verify), "contains 2 clusters");
    let restored = archived.restore(dipperctl, &["--cluster", &old]);
    assert_contains(&restored, &format!("restored 2 keys at revision {last} "));
    assert!(restored.contains("has a newer timeline"), "{restored}");
    assert_eq!(archived.restored_state(&["--cluster", &old], last), old_state);
    let spans = archived.spans();
    let new = spans
        .iter()
        .filter_map(|span| span["cluster"].as_str())
        .find(|id| *id != old);
    assert_contains(
        &archived.restore(dipperctl, &["--cluster", new.unwrap()]),
        "restored 1 keys",
    );
}

#[test]
fn archived_files_are_private() {
    let archived = Archived::start(1, |_| {});
    archived.put_archived("in the snapshot");
    archived.put_archived("in a change object");
    for kind in ["snapshots", "changes"] {
        let file = &archived.files(kind)[0];
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
        let modes: Vec<_> = file.ancestors().take(3).map(mode).collect();
        assert_eq!(modes, [0o600, 0o700, 0o700], "{kind}");
    }
}

#[test]
fn verify_checks_the_new_timeline_after_a_restore() {
    let mut archived = Archived::start(1, |_| {});
    archived.put_archived("old");
    archived.cluster.kill(0);
    fs::remove_dir_all(&archived.cluster.member(0).data_dir).unwrap();
    let restore = ["snapshot", "restore", "--from", &archived.archive, "--bump-above=0"];
    archived.cluster.restore_all(Path::new(dipperctl_path()), &restore);
    archived.cluster.restart_ready(0);
    let revision = archived.put_archived("new");
    let report = dipperctl(&["snapshot", "verify", "--from", &archived.archive]);
    assert_contains(&report, "the latest of 2 timelines");
    assert_contains(&report, &format!("restored up to revision {revision};"));
}

#[test]
fn truncated_archive_object_is_reported_by_verify_and_does_not_stop_archiving() {
    let mut archived = Archived::start(1, |_| {});
    let before = archived.put_archived("before");
    archived.put_archived("lost");
    let location = archived.archive.clone();
    let verify = ["snapshot", "verify", "--from", &location];
    assert!(dipperctl(&verify).contains("intact snapshots: 1; gaps: 0"));
    archived.cluster.kill(0);
    let changes = archived.files("changes");
    fs::File::options()
        .write(true)
        .open(changes.last().unwrap())
        .unwrap()
        .set_len(10)
        .unwrap();
    assert!(archived.restore(refusal, &[]).contains("checksum mismatch"));
    archived.cluster.restart_ready(0);
    let after = archived.put_archived("after");

    assert_contains(
        &archived.restore(dipperctl, &[]),
        &format!("restored 3 keys at revision {after} "),
    );
    assert_contains(
        &archived.restore(dipperctl, &["--revision", &before.to_string()]),
        "restored 1 keys",
    );
    assert_eq!(archived.spans().len(), 2);
    let report = refusal(&verify);
    assert_contains(&report, "checksum mismatch");
    assert_contains(&report, "gaps: 1");
    assert!(dipperctl(&[&verify[..], &["--latest"]].concat()).contains(&format!("up to revision {after};")));
}

#[test]
fn corrupt_snapshot_is_skipped_by_restore_and_reported_by_verify() {
    let archived = Archived::start(1, |_| {});
    archived.put_archived("first");
    let endpoint = archived.cluster.endpoints();
    dipperctl(&["--endpoints", &endpoint, "lease", "grant", "600"]);
    // More than 64 MiB of changes make the next snapshot due.
    for _ in 0..50 {
        assert!(
            run(dipperctl_path(), &endpoint, &["put", "large"], &"x".repeat(1_400_000))
                .status
                .success()
        );
    }
    wait_for("a second snapshot", || archived.spans()[0]["snapshots"] == 2);
    let last = archived.put_archived("last");
    archived.cluster.pause(0);
    let location = archived.archive.clone();
    let verify = ["snapshot", "verify", "--from", &location];
    assert!(dipperctl(&verify).contains("intact snapshots: 2; gaps: 0"));

    let snapshots = archived.files("snapshots");
    let mut bytes = fs::read(&snapshots[1]).unwrap();
    bytes[5_000] ^= 1;
    fs::write(&snapshots[1], bytes).unwrap();
    let restored = archived.restore(dipperctl, &[]);
    assert!(restored.contains("Trying the snapshot before it"), "{restored}");
    assert_contains(&restored, &format!("restored 3 keys at revision {last} "));
    archived.cluster.resume(0);
    assert_eq!(archived.restored_state(&[], last), archived.state(last));
    archived.cluster.pause(0);
    assert!(refusal(&verify).contains("checksum mismatch"));
    // An intact file with the wrong content.
    fs::copy(&snapshots[0], &snapshots[1]).unwrap();
    assert!(refusal(&verify).contains("differs from the result of replaying"));
}

#[test]
fn doctor_reports_a_member_without_the_backup_flag_and_a_missing_archive() {
    let archived = Archived::start(3, |cluster| {
        // Leadership must stay where the test moves it, even if a member or its disk stalls.
        for member in 0..3 {
            let arguments = &mut cluster.member_mut(member).arguments;
            arguments.push("--election-timeout=5000".to_owned());
        }
        cluster
            .member_mut(2)
            .arguments
            .retain(|flag| !flag.starts_with("--backup-to"));
    });
    let lead = |member: usize| {
        let status = dipperctl(&[
            "--endpoints",
            archived.cluster.client_url(member),
            "-w",
            "json",
            "endpoint",
            "status",
        ]);
        let id = serde_json::from_str::<Value>(&status).unwrap()[0]["Status"]["header"]["member_id"].as_u64();
        dipperctl(&[
            "--endpoints",
            &archived.cluster.endpoints(),
            "move-leader",
            &format!("{:x}", id.unwrap()),
        ]);
    };
    lead(0);
    let revision = archived.put_archived("a");
    wait_for("a follower to see it", || {
        archived.metric(1, "restorable_revision") == revision
    });
    let report = archived.doctor();
    assert_contains(&report, &format!("(revision {revision})"));
    assert_contains(&report, "has no --backup-to");

    lead(2);
    sleep(Duration::from_secs(3));
    archived.put("b");
    wait_for("the age to grow", || {
        archived.metric(0, "age_seconds") > 0 && archived.metric(1, "age_seconds") > 0
    });
    fs::rename(&archived.archive, archived.directory.path().join("moved")).unwrap();
    wait_for("doctor to notice", || {
        archived.doctor().contains("recent changes cannot be restored")
    });

    fs::create_dir_all(&archived.archive).unwrap();
    fs::write(Path::new(&archived.archive).join("dipper-archive"), "").unwrap();
    lead(0);
    archived.put_archived("c");
    assert!(archived.restore(dipperctl, &[]).contains("restored 3 keys"));
}

#[test]
fn unmounted_share_is_not_taken_for_an_empty_archive() {
    let mut archived = Archived::start(1, |_| {});
    let revision = archived.put_archived("mounted");
    let (mount_point, share) = (
        PathBuf::from(&archived.archive),
        archived.directory.path().join("share"),
    );
    let await_refusal = |archived: &Archived| {
        let refusals = || archived.cluster.member(0).log_text().matches("Mount its share").count();
        let before = refusals();
        wait_for("a refusal", || refusals() > before);
        assert_eq!(archived.spans(), Vec::<Value>::new());
    };
    fs::rename(&mount_point, &share).unwrap();
    fs::create_dir_all(&mount_point).unwrap();
    archived.put("unmounted");
    await_refusal(&archived);
    archived.cluster.kill(0);
    archived.cluster.restart_ready(0);
    await_refusal(&archived);

    archived.cluster.pause(0);
    fs::remove_dir_all(&mount_point).unwrap();
    fs::rename(&share, &mount_point).unwrap();
    archived.cluster.resume(0);
    archived.put_archived("mounted again");
    assert_eq!(archived.spans().len(), 1);
    assert_eq!(archived.restored_state(&[], revision), archived.state(revision));

    // Another location needs no confirmation.
    archived.stop();
    archived.archive.push_str("-new");
    archived.cluster.member_mut(0).set_flag("backup-to", &archived.archive);
    archived.cluster.restart_ready(0);
    archived.put_archived("elsewhere");
}

#[test]
fn restore_to_a_relative_time_prints_commands_that_give_other_members_the_same_state() {
    let archived = Archived::start(1, |_| {});
    archived.put_archived("early");
    let cluster = "a=http://127.0.0.1:1,b=http://127.0.0.1:2";
    let own = [
        "--name",
        "a",
        "--initial-advertise-peer-urls=http://127.0.0.1:1",
        "--initial-cluster",
        cluster,
    ];
    let printed = archived.restore(dipperctl, &[&own[..], &["--at", "now"]].concat());
    archived.put_archived("late");
    let command = printed
        .lines()
        .find_map(|line| line.strip_prefix("  dipperctl "))
        .unwrap();
    let output = Command::new("sh")
        .arg("-c")
        .arg(format!("\"$0\" {command}"))
        .arg(dipperctl_path())
        .output()
        .unwrap();
    let text = all_text(&output);
    assert!(
        command.contains("--name=b") && text.contains("restored 1 keys"),
        "{command}: {text}"
    );
    assert!(archived.restore(refusal, &["--at", "2999-01-01"]).contains("future"));
}

#[test]
fn restore_to_a_point_before_auth_was_enabled_needs_consent() {
    let mut archived = Archived::start(1, |_| {});
    let early = format!("--revision={}", archived.put_archived("early"));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let at = format!("--at=@{}.{:03}", now.as_secs(), now.subsec_millis());
    let last = archived.put_archived("last");
    archived.restore(dipperctl, &[&at]);
    archived.change(&["user add root:secret", "user grant-role root root", "auth enable"]);
    archived.stop();

    let directory = archived.directory.path().join("restored");
    let to = format!("--data-dir={}", directory.display());
    for point in [&early, &at, &format!("--revision={last}")] {
        let restore = ["snapshot", "restore", "--from", &archived.archive, &to, point];
        assert_contains(&refusal(&restore), "add --allow-auth-disabled");
        assert_eq!(fs::read_dir(&directory).map_or(0, Iterator::count), 0);
        archived.restore(dipperctl, &[point, "--allow-auth-disabled"]);
    }

    let before_login = archived.files("changes");
    archived.cluster.start_all_and_probe("/readyz");
    archived.change(&["--user=root:secret put first v", "--user=root:secret put second v"]);
    archived.stop();
    archived.restore(dipperctl, &[&format!("--revision={}", last + 1)]);

    // Without the object that holds `auth enable`, the author of a later write reveals it.
    let mentions_root = |file: &PathBuf| fs::read(file).unwrap().windows(4).any(|bytes| bytes == b"root");
    let first_lost = before_login.iter().position(mentions_root).unwrap();
    for file in &before_login[first_lost..] {
        fs::remove_file(file).unwrap();
    }
    assert_contains(&archived.restore(refusal, &[&early]), "add --allow-auth-disabled");
}

#[test]
fn restore_keeps_user_and_lease_changes_after_the_last_key_write() {
    let mut archived = Archived::start(1, |_| {});
    let revision = archived.put_archived("key");
    archived.change(&[
        "lease grant 600",
        "role add reader",
        "role grant-permission reader read key",
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
    ]);
    let state = |url: &str| dump(url, revision, LOGINS);
    let expected = state(archived.cluster.client_url(0));
    let has_one_lease = expected.matches("\nlease ").count() == 1;
    assert!(expected.contains("enabled true") && has_one_lease, "{expected}");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let at = format!("--at=@{}.{:03}", now.as_secs(), now.subsec_millis());

    // The restore by time comes first, because it waits until the archive covers that time.
    for (name, flags) in [("by-time", &[at.as_str()][..]), ("newest", &[])] {
        assert_eq!(archived.restored_state(flags, revision), expected, "{name}");
    }
    archived.cluster.kill(0);
    dipperctl(&["snapshot", "verify", "--from", &archived.archive]);

    // A revision does not include what followed it, so the restore names a log index that does.
    let printed = archived.restore(refusal, &["--revision", &revision.to_string()]);
    let index = printed.split_once("use --log-index ").unwrap().1.split(' ').next();
    assert_eq!(
        archived.restored_state(&["--log-index", index.unwrap()], revision),
        expected
    );

    // Several members agree on the newest state, even if the storage's clock was wrong.
    for storage_lag in [Duration::ZERO, Duration::from_hours(1)] {
        for file in archived.files("changes") {
            let file = fs::File::open(file).unwrap();
            let modified = file.metadata().unwrap().modified().unwrap();
            file.set_modified(modified - storage_lag).unwrap();
        }
        let restore = [
            dipperctl_path(),
            "snapshot",
            "restore",
            "--from",
            &archived.archive,
            "--bump-revision=0",
        ];
        let restored = Members::of(&Kind::Dipper, &restore);
        assert_eq!(state(&restored.urls[0]), expected, "{storage_lag:?}");
    }
}

#[test]
fn archiving_continues_after_the_peers_file_is_deleted() {
    let mut archived = Archived::start(1, |_| {});
    let revision = archived.put_archived("before");
    fs::remove_file(archived.cluster.member(0).data_dir.join("PEERS")).unwrap();
    // The archiver may be in the middle of a step, which could include the first write.
    archived.put_archived("during");
    archived.put_archived("after");
    let expected = archived.state(revision);
    archived.cluster.kill(0);
    assert_eq!(archived.restored_state(&[], revision), expected);
}

#[test]
fn clean_stop_archives_the_last_writes() {
    for members in [1, 3] {
        let mut archived = Archived::start(members, |_| {});
        let revision = archived.put_archived("key");
        // The leader has just written an object, so its next one is not due for 2 s.
        archived.change(&["put last v", "lease grant 600", "role add reader"]);
        archived.set_alarm(AlarmAction::Activate);
        let expected = archived.state(revision);
        assert!(expected.contains("alarm NOSPACE"), "{expected}");
        archived.stop();
        assert_eq!(archived.restored_state(&[], revision), expected);
    }
}

#[test]
fn verify_fails_if_the_archive_is_too_old_or_has_lost_an_object() {
    let mut archived = Archived::start(1, |_| {});
    archived.put_archived("first");
    archived.put_archived("second");
    archived.put("third");
    archived.stop();
    let verify = ["snapshot", "verify", "--from", &archived.archive];
    let report = dipperctl(&[&verify[..], &["--max-age=1h"]].concat());
    assert_contains(&report, "newest state: 20");
    assert_contains(&report, "encrypted: no");
    assert!(refusal(&[&verify[..], &["--max-age=1ms"]].concat()).contains("older than --max-age"));
    // The last object has the third write.
    for file in archived.files("changes").iter().rev().skip(1) {
        fs::remove_file(file).unwrap();
    }
    assert!(refusal(&verify).contains("problem: the change object"));
    assert!(archived.restore(refusal, &[]).contains("gap after revision"));
}

#[test]
#[ignore = "make test-compat: needs the last release"]
fn archive_written_by_the_previous_release_can_be_restored_and_appended_to() {
    let release = &programs::last_release();
    let mut archived = Archived::start(1, |cluster| cluster.member_mut(0).binary = release.into());
    archived.cluster.pin_version();
    wait_for("a snapshot", || {
        Path::new(&archived.archive).is_dir() && !archived.spans().is_empty()
    });
    let old = archived.put("old");
    await_revision(&archived.archive, old);
    archived.cluster.kill(0);
    assert!(archived.restore(dipperctl, &[]).contains("restored 1 keys"));

    archived.cluster.member_mut(0).binary = programs::dipper();
    archived.cluster.restart_ready(0);
    archived.put_archived("new");
    // Roll back, and upgrade again. The last archived entries have no revision.
    archived.set_alarm(AlarmAction::Activate);
    archived.set_alarm(AlarmAction::Deactivate);
    archived.stop();
    archived.cluster.member_mut(0).binary = release.into();
    archived.cluster.restart_ready(0);
    await_revision(&archived.archive, archived.put("rolled back"));
    archived.cluster.kill(0);
    archived.cluster.member_mut(0).binary = programs::dipper();
    archived.cluster.restart_ready(0);
    archived.change(&["lease grant 600", "user add ann:secret"]);
    archived.put_archived("upgraded");
    assert_eq!(archived.restored_state(&[], old), archived.state(old));

    let spans = archived.spans();
    assert!(spans.len() == 1 && spans[0]["snapshots"] == 1, "{spans:?}");
    assert!(archived.restore(dipperctl, &[]).contains("restored 4 keys"));
    assert_contains(
        &archived.restore(dipperctl, &["--revision", &old.to_string()]),
        "restored 1 keys",
    );
}
