//! Tests dipperctl's commands that work on files, comparing with etcdutl where possible.

use std::{
    fs,
    path::Path,
    process::{Command, Output},
};

use dipper_client::Client;
use testkit::{
    Kind,
    copies::{State, add_lease_and_user},
    files::{contents, metric},
    programs,
    values::describe,
};

use super::members::{DIPPERCTL, Members, dipperctl, refusal, start, start_member, wait_for};

fn run(program: &Path, arguments: &[&str]) -> Output {
    Command::new(program).args(arguments).output().unwrap()
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd and etcdutl 3.7"]
async fn hashkv_matches_etcdutl() {
    let etcdutl = programs::etcd_37().with_file_name("etcdutl");
    let etcd = start(&Kind::etcd(), 1);
    let endpoint = etcd.address(0);
    let client = Client::builder().endpoints([endpoint]).connect().await.unwrap();
    let directory = tempfile::tempdir().unwrap();
    let save = |name: &str| {
        let file = directory.path().join(name);
        let file = file.to_str().unwrap().to_owned();
        let saved = run(
            Path::new(DIPPERCTL),
            &["--endpoints", endpoint, "snapshot", "save", &file],
        );
        assert!(saved.status.success(), "{saved:?}");
        file
    };
    let empty = save("empty");
    for round in 0..3 {
        for key in 0..20 {
            client.put(format!("k{key}"), format!("{round}")).send().await.unwrap();
        }
        // Delete the keys that start with `k1`. The next round, if any, recreates them.
        client.delete("k1").prefix().send().await.unwrap();
    }
    let whole = save("whole");
    let last = client.get("k").send().await.unwrap().header.unwrap().revision;
    let mut compacted = Vec::new();
    // Compare the hashes at a revision in the middle, at a revision that deletes keys, and at the last revision.
    for revision in [30, 43, last] {
        client.compact(revision).await.unwrap();
        compacted.push(save(&format!("compacted-{revision}")));
    }
    for file in [&empty, &whole].into_iter().chain(&compacted) {
        for revision in ["0", "2", "25", "43", "44", &last.to_string(), "1000"] {
            for format in ["simple", "json", "fields"] {
                // etcdutl compacts the file that it opens, so give it a copy.
                let copy = directory.path().join("copy");
                fs::copy(file, &copy).unwrap();
                let arguments = |file| ["hashkv", file, "--rev", revision, "-w", format];
                let theirs = run(&etcdutl, &arguments(copy.to_str().unwrap()));
                let ours = run(Path::new(DIPPERCTL), &arguments(file));
                let seen = |output: &Output| {
                    (
                        output.status.code(),
                        String::from_utf8_lossy(&output.stdout).into_owned(),
                    )
                };
                assert_eq!(seen(&ours), seen(&theirs), "{file} {revision} {format}");
            }
        }
    }
}

#[test]
fn offline_defrag_and_migrate_only_check_their_arguments() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    let defragment = || run(Path::new(DIPPERCTL), &["defrag", "--data-dir", path]).status.code();
    assert_eq!(defragment(), Some(1));
    let migrate = |version: &str| {
        let flags = ["migrate", "--data-dir", path, "--target-version", version];
        run(Path::new(DIPPERCTL), &flags).status.code()
    };
    assert_eq!(migrate("3.7"), Some(1));
    fs::write(directory.path().join("FORMAT"), "").unwrap();
    assert_eq!(defragment(), Some(0));
    assert_eq!((migrate("3.7"), migrate("3.6")), (Some(0), Some(1)));
    let own = ["migrate", "--data-dir", path, "--target-version", "0.3"];
    let stderr = String::from_utf8(run(Path::new(DIPPERCTL), &own).stderr).unwrap();
    assert!(stderr.contains("Dipper's own versions need no migration"), "{stderr}");
}

#[tokio::test]
async fn an_offline_snapshot_has_every_acknowledged_write() {
    check_offline_snapshot(&Kind::Dipper, DIPPERCTL).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.7"]
async fn etcd_restores_an_offline_snapshot() {
    let binary = programs::etcd_37();
    let etcdutl = binary.with_file_name("etcdutl");
    check_offline_snapshot(&Kind::Etcd { binary }, etcdutl.to_str().unwrap()).await;
}

/// Saves a snapshot from a killed member's files, and restores it with `tool` to a cluster of `kind`.
async fn check_offline_snapshot(kind: &Kind, tool: &str) {
    let (source, target) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let paths = [
        source.path().join("data"),
        source.path().join("wal"),
        target.path().join("saved.db"),
    ];
    let [data_dir, wal_dir, file] = paths.each_ref().map(|path| path.to_str().unwrap());
    let directories = ["--data-dir", data_dir, "--wal-dir", wal_dir];
    let (member, client) = start_member(&directories);
    client.get("k").send().await.unwrap();
    let lease = client.lease_grant(3600).await.unwrap().id;
    for key in 0..50 {
        client
            .put(format!("k{key}"), vec![key; 400 * usize::from(key)])
            .send()
            .await
            .unwrap();
        if key == 30 {
            // A compaction schedules a flush. Wait for it, so that the later writes are only in the log.
            let before = client.status().await.unwrap().raft_index;
            client.compact(30).await.unwrap();
            wait_for("the flush", || {
                let page = member.metrics(0);
                metric(&page, "dipper_flushed_index").unwrap() > before as f64
            });
        }
    }
    client.delete("k1").prefix().send().await.unwrap();
    client.put("k-last", "leased").lease(lease).send().await.unwrap();
    add_lease_and_user(member.client_url(0), "app");
    let expected = State::of(member.client_url(0));

    let save = [&["snapshot", "save", file][..], &directories].concat();
    assert!(refusal(&save).contains("is in use by another process"));
    drop(member);
    assert!(refusal(&save[..5]).contains("it was created with --wal-dir"));
    assert!(contents(target.path()).is_empty());

    let before = contents(source.path());
    let printed = dipperctl(&save);
    for words in ["40 keys at revision 53", "replaying the log", "Snapshot saved at"] {
        assert!(printed.contains(words), "{printed}");
    }
    assert!(contents(source.path()) == before, "the source has changed");
    assert_eq!(
        fs::read_dir(target.path()).unwrap().count(),
        1,
        "temporary files are left"
    );

    let restored = Members::of(kind, &[tool, "snapshot", "restore", file, "--bump-revision=0"]);
    State::of(&restored.urls[0]).assert_copies(&expected);
}

#[tokio::test]
async fn offline_snapshot_can_be_saved_from_every_released_data_directory_format() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../raft-node/tests/fixtures");
    for version in 1..=host::data_dir::FORMAT_VERSION {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["source", "saved.db", "restored"].map(|name| directory.path().join(name));
        let [source, file, restored] = paths.each_ref().map(|path| path.to_str().unwrap());
        let fixture = fixtures.join(format!("data-v{version}"));
        assert!(
            run(Path::new("cp"), &["-r", fixture.to_str().unwrap(), source])
                .status
                .success()
        );
        dipperctl(&["snapshot", "save", "--data-dir", source, file]);
        assert!(contents(Path::new(source)).values().eq(contents(&fixture).values()));

        dipperctl(&["snapshot", "restore", file, "--data-dir", restored, "--bump-revision=0"]);
        let (member, client) = start_member(&["--data-dir", restored]);
        let found = client.get("a").from_key().send().await.unwrap().kvs;
        let found = found.iter().map(|kv| {
            let (key, value) = (String::from_utf8_lossy(&kv.key), describe(&kv.value));
            let (create, modified, version, lease) = (kv.create_revision, kv.mod_revision, kv.version, kv.lease);
            format!("  {key}={value} create {create} mod {modified} version {version} lease {lease}")
        });
        // The `.answers` file starts with the keys at the latest revision.
        let answers = fs::read_to_string(fixture.with_extension("answers")).unwrap();
        let expected = answers.lines().skip(1).take_while(|line| line.starts_with(' '));
        assert_eq!(
            found.collect::<Vec<_>>(),
            expected.collect::<Vec<_>>(),
            "format {version}"
        );
        State::of(member.client_url(0)).assert_copies(&super::members::restored(Path::new(source)).await);
    }
}

#[test]
fn snapshot_without_a_quorum_fails_and_is_kept_beside_the_last_good_one() {
    let mut members = Members::start();
    let directory = tempfile::tempdir().unwrap();
    let (file, endpoints) = (directory.path().join("saved.db"), members.endpoints());
    let save = |program: &Path| {
        run(
            program,
            &["--endpoints", &endpoints, "snapshot", "save", file.to_str().unwrap()],
        )
    };
    let saved = save(Path::new(DIPPERCTL));
    assert!(saved.status.success() && saved.stderr.is_empty(), "{saved:?}");
    let good = fs::read(&file).unwrap();
    dipperctl(&["--endpoints", &endpoints, "put", "later", "v"]);
    dipperctl(&["--endpoints", &members.urls[2], "get", "later"]);
    members.kill(0);
    members.kill(1);

    let etcdctl = directory.path().join("etcdctl");
    std::os::unix::fs::symlink(DIPPERCTL, &etcdctl).unwrap();
    let stale = format!("{}.stale", file.display());
    for program in [Path::new(DIPPERCTL), &etcdctl] {
        let saved = save(program);
        assert!(saved.status.code() == Some(1) && saved.stdout.is_empty(), "{saved:?}");
        let error = String::from_utf8(saved.stderr).unwrap();
        for words in ["may lack acknowledged writes", &stale, "snapshot save --data-dir"] {
            assert!(error.contains(words), "{error}");
        }
        assert!(fs::read(&file).unwrap() == good, "the good snapshot was replaced");
        assert!(dipperctl(&["snapshot", "status", &stale, "-w", "json"]).contains(r#""totalKey":1,"#));
        fs::remove_file(&stale).unwrap();
    }
}

#[tokio::test]
async fn snapshot_of_a_cluster_that_a_move_has_closed_is_not_stale() {
    let source = super::move_limits::Single::start(Kind::Dipper);
    source.raise(dipper_client::etcdserverpb::AlarmType::Corrupt, 0).await;
    let file = source.cluster.directory().join("saved.db");
    dipperctl(&["--endpoints", &source.url, "snapshot", "save", file.to_str().unwrap()]);
}

#[test]
fn called_by_etcds_names_it_has_their_version_completion_and_default_directory() {
    let directory = tempfile::tempdir().unwrap();
    let snapshot = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../raft-node/tests/fixtures/etcd/ran-3.4.db");
    for (name, version, data_dir) in [
        ("etcdctl", proto::ETCD_VERSION, "etcdctl.etcd"),
        ("etcdutl", proto::ETCD_VERSION, "etcdutl.etcd"),
        ("dipperctl", env!("CARGO_PKG_VERSION"), "dipperctl.dipper"),
    ] {
        let link = directory.path().join(name);
        std::os::unix::fs::symlink(DIPPERCTL, &link).unwrap();
        let stdout = |arguments: &[&str]| {
            let output = Command::new(&link).current_dir(&directory).args(arguments).output();
            let output = output.unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        let expected = format!("{name} version: {version}\nAPI version: 3.7\n");
        assert_eq!(stdout(&["version"]), expected);
        assert!(stdout(&["completion", "zsh"]).starts_with(&format!("#compdef {name}\n")));
        let file = snapshot.to_str().unwrap();
        stdout(&["snapshot", "restore", file, "--skip-hash-check", "--name", name]);
        assert!(directory.path().join(data_dir).join("FORMAT").exists());
    }
}
