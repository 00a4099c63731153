//! The checks of `dipperctl restore` before it deletes a key: the backup's cluster, the changes, and the way back.

use std::{fs, path::Path, time::Duration};

use testkit::{copies::add_lease_and_user, files::files_below};

use super::{
    archive::await_revision,
    members::{dipperctl, refusal, wait_for_async},
    restore::{STEP, Site, go_back},
};

/// Returns a cluster that writes to the archive in `directory`, and the archive's location.
fn archiving(directory: &Path, flags: &[&str]) -> (Site, String) {
    let archive = directory.join("archive").display().to_string();
    let site = Site::start(1, &[&[format!("--backup-to={archive}").as_str()], flags].concat());
    await_revision(&archive, 1);
    (site, archive)
}

/// Writes a key, and waits until the member has archived it.
async fn put_archived(site: &Site) {
    let revision = site.client.put("limit", "new").await.unwrap().header.unwrap().revision;
    let line = format!("restorable_revision {revision}\n");
    wait_for_async("the archive", async || site.cluster.metrics(0).contains(&line)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_of_another_cluster_needs_its_own_flag() {
    let directory = tempfile::tempdir().unwrap();
    let (staging, archive) = archiving(directory.path(), &[]);
    let production = Site::start(1, &[]);
    for (site, value) in [(&staging, "staging"), (&production, "product")] {
        site.client.put("config", value).await.unwrap();
    }
    await_revision(&archive, 2);
    let (file, before) = (staging.save("staging.db"), production.state(0));
    for backup in [&[file.as_str()][..], &["--from", &archive]] {
        let output = production.restore(refusal, backup);
        let peer_url = &staging.cluster.member(0).peer_url;
        for part in [
            "ANOTHER CLUSTER",
            peer_url,
            "reverts 1 key: config",
            "--allow-other-cluster",
        ] {
            assert!(output.contains(part), "{part}: {output}");
        }
        production.state(0).assert_copies(&before);
    }
    let output = production.restore(dipperctl, &[&file, "--allow-other-cluster"]);
    let restored = production.state(0).without_numbering();
    restored.assert_copies(&staging.state(0).without_numbering());
    go_back(&production, &output);
    let restored = production.state(0).without_numbering();
    restored.assert_copies(&before.without_numbering());
}

#[tokio::test(flavor = "multi_thread")]
async fn time_selects_an_earlier_timeline_and_a_new_cluster_revives_no_user() {
    let directory = tempfile::tempdir().unwrap();
    let (mut lost, archive) = archiving(directory.path(), &[]);
    lost.call(dipperctl, &["user", "add", "revoked:secret"]);
    lost.client.put("limit", "good").await.unwrap();
    await_revision(&archive, 2);
    let time = jiff::Timestamp::now().to_string();
    tokio::time::sleep(Duration::from_millis(10)).await;
    lost.call(dipperctl, &["user", "delete", "revoked"]);
    lost.call(dipperctl, &["user", "add", "later:secret"]);
    lost.client.put("limit", "bad").await.unwrap();
    await_revision(&archive, 3);
    lost.cluster.kill(0);

    let mut new = Site::start(1, &[&format!("--backup-to={archive}")]);
    for round in ["into the empty cluster", "beside its own timeline"] {
        new.restore(dipperctl, &["--from", &archive, "--at", &time]);
        assert_eq!(new.client.get("limit").await.unwrap().kvs[0].value, "good", "{round}");
        assert_eq!(new.client.user_list().await.unwrap().users, ["later"], "{round}");
        put_archived(&new).await;
    }
    new.call(dipperctl, &["user", "delete", "later"]);
    new.call(dipperctl, &["user", "add", "last:secret"]);
    put_archived(&new).await;
    new.cluster.kill(0);
    let new = Site::start(1, &[&format!("--backup-to={archive}")]);
    new.restore(dipperctl, &["--from", &archive, "--at", &time]);
    assert_eq!(new.client.user_list().await.unwrap().users, ["last"]);
    let output = new.restore(refusal, &["--from", &archive, "--at", "2020-01-02 03:04:05+01:00"]);
    assert!(output.contains("cannot read 2020-01-02T02:04:05"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_warns_of_secrets_under_a_retired_key() {
    let site = Site::start(1, &[]);
    let write = async |name: &str, key: &str| {
        let value = format!("k8s:enc:aescbc:v1:{key}:cipher:text");
        site.client.put(format!("/registry/secrets/shop/{name}"), value).await
    };
    write("a", "old").await.unwrap();
    write("b", "new").await.unwrap();
    let backup = site.save("backup.db");
    let output = site.restore(dipperctl, &[&backup, "--dry-run"]);
    assert!(!output.contains("Warning"), "{output}");
    write("a", "new").await.unwrap();
    let output = site.restore(dipperctl, &[&backup, "--dry-run"]);
    assert!(
        output.contains("1 Secret under the encryption key aescbc:v1:old,"),
        "{output}"
    );
    assert!(!output.contains("v1:new"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_from_the_time_of_a_split_deletes_no_prefix() {
    let (main, pods) = (Site::start(1, &[]), Site::start(1, &[]));
    for key in ["pods/a", "other/a"] {
        main.client.put(key, "v").await.unwrap();
    }
    let transfer = |from: &Site, to: &Site, flag| {
        from.call(dipperctl, &["move", "--prefix=pods/", flag, &to.cluster.endpoints()]);
    };
    transfer(&main, &pods, "--yes");
    transfer(&main, &pods, "--remove-copy");
    let (backup, before) = (main.save("main.db"), pods.state(0));
    assert!(pods.restore(refusal, &[&backup]).contains("--allow-other-cluster"));
    pods.state(0).assert_copies(&before);
    let output = pods.restore(dipperctl, &[&backup, "--allow-other-cluster"]);
    assert!(output.contains("leaves them as they are"), "{output}");
    pods.client.delete("other/a").await.unwrap();
    pods.state(0)
        .without_numbering()
        .assert_copies(&before.without_numbering());

    transfer(&pods, &main, "--yes");
    let before = main.state(0).without_numbering();
    let output = main.restore(dipperctl, &[&backup]);
    assert!(output.contains("leaves them as they are"), "{output}");
    main.state(0).without_numbering().assert_copies(&before);
}

#[tokio::test(flavor = "multi_thread")]
async fn value_above_the_request_limit_is_staged_and_a_held_cluster_refuses_it_before_the_clear() {
    let source = Site::start(1, &["--max-request-bytes=67108864"]);
    source.client.put("large", vec![1; 33 << 20]).await.unwrap();
    let arguments = [&source.save("large.db"), "--allow-other-cluster"];
    let held = Site::held();
    held.write(1, 10).await;
    let before = held.state(0);
    let output = held.restore(refusal, &arguments);
    assert!(output.contains("do not reach the cluster"), "{output}");
    held.state(0).assert_copies(&before);
    held.client.put("open", "v").await.unwrap();

    let site = Site::start(1, &[]);
    site.write(1, 10).await;
    site.restore(dipperctl, &arguments);
    let kvs = site.client.get("").prefix().await.unwrap().kvs;
    assert!(kvs.len() == 1 && kvs[0].value == vec![1; 33 << 20]);
}

#[tokio::test(flavor = "multi_thread")]
async fn way_back_does_not_depend_on_the_archive() {
    let directory = tempfile::tempdir().unwrap();
    let (site, archive) = archiving(directory.path(), &[]);
    let put = async |key: &'static str| {
        let revision = site.client.put(key, "v").await.unwrap().header.unwrap().revision;
        await_revision(&archive, revision);
    };
    put("restored").await;
    put("in the damaged object").await;
    put("later").await;
    let before = site.state(0);
    for file in files_below(Path::new(&archive)) {
        let file = Path::new(&archive).join(file);
        // The member may be renaming a temporary file.
        let mut bytes = fs::read(&file).unwrap_or_default();
        if let Some(at) = bytes.windows(7).position(|text| text == b"damaged") {
            bytes[at] ^= 1;
            fs::write(&file, bytes).unwrap();
        }
    }
    let output = site.restore(dipperctl, &["--from", &archive, "--revision=2"]);
    go_back(&site, &output);
    site.state(0)
        .without_numbering()
        .assert_copies(&before.without_numbering());
}

#[tokio::test(flavor = "multi_thread")]
async fn way_back_is_encrypted_like_the_backups() {
    let directory = tempfile::tempdir().unwrap();
    let key = directory.path().join("key").display().to_string();
    let generated = dipperctl(&["snapshot", "keygen", &key]);
    let recipients = format!("--backup-recipients={}", generated.lines().next().unwrap());
    let (site, _) = archiving(directory.path(), &[&recipients]);
    add_lease_and_user(site.cluster.client_url(0), "user");
    let backup = site.save("backup.db");
    site.client.put("password", "confidential").await.unwrap();
    let before = site.state(0);
    let output = site.restore(dipperctl, &[&backup]);
    let undo = site.path("undo");
    let files = files_below(Path::new(&undo));
    assert!(!files.is_empty());
    for file in files {
        let bytes = fs::read(Path::new(&undo).join(file)).unwrap();
        assert!(!bytes.windows(12).any(|text| text == b"confidential"));
    }
    go_back(&site, &output.replace("KEYFILE", &key));
    site.state(0)
        .without_numbering()
        .assert_copies(&before.without_numbering());
}

#[tokio::test(flavor = "multi_thread")]
async fn revision_rises_by_a_step_only_if_the_cluster_may_have_been_wiped() {
    let mut site = Site::start(1, &[]);
    site.client.put("saved", "v").await.unwrap();
    let backup = site.save("backup.db");
    site.client.delete("saved").await.unwrap();
    let output = site.restore(dipperctl, &[&backup]);
    go_back(&site, &output);
    assert_eq!(site.state(0).revision, 3 + 2 * 3);

    // The same flags give the same IDs, and no key is left from before the backup's revision.
    site.cluster.kill(0);
    fs::remove_dir_all(&site.cluster.member(0).data_dir).unwrap();
    site.cluster.start_all();
    for _ in 0..3 {
        site.client.put("new", "v").await.unwrap();
    }
    site.call(dipperctl, &["compaction", "4"]);
    site.restore(dipperctl, &[&backup]);
    assert!(site.state(0).revision > STEP);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_enables_authentication_for_a_time_before_the_archive_has() {
    let directory = tempfile::tempdir().unwrap();
    let (lost, archive) = archiving(directory.path(), &[]);
    lost.client.put("limit", "early").await.unwrap();
    for line in [
        "user add root:secret",
        "auth enable",
        "--user=root:secret put limit late",
    ] {
        lost.call(dipperctl, &Vec::from_iter(line.split(' ')));
    }
    await_revision(&archive, 3);
    let new = Site::start(1, &[]);
    new.restore(dipperctl, &["--from", &archive, "--revision=2"]);
    assert!(new.restore(refusal, &["--from", &archive]).contains("--user"));
    assert_eq!(
        new.call(dipperctl, &["--user=root:secret", "get", "limit"]),
        "limit\nearly\n"
    );
}
