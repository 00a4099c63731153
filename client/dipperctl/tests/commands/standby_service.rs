//! `follow` without an operator: refills, sources that have lost writes, the standby's lag, and certificates.

use std::{
    fs,
    process::{Command, Stdio},
    time::Duration,
};

use dipper_client::{
    Client,
    follow::FollowRequest,
    restore::{RestoreStatusRequest, RestoreStatusResponse},
};
use proto::node::Heartbeat;
use rustix::process::{Pid, Signal, kill_process};
use testkit::{
    Cluster, Kind,
    ca::{Authority, replace},
    copies::{State, add_lease_and_user},
    files::{copy_tree, replace_tree},
    http::http_get,
    ports::Port,
    process::{KillOnDrop, all_text},
    proxy::Proxy,
    text::assert_contains,
};

use super::{
    archive::await_revision,
    follow::Following,
    members::{DIPPERCTL, dipperctl, refusal, run, wait_for, wait_for_async},
    move_limits::Single,
};

async fn status(cluster: &Single) -> RestoreStatusResponse {
    let status = cluster.client.restore_status(RestoreStatusRequest::default());
    status.await.unwrap()
}

/// Returns a standby that has, and has noted, the present state of `source`. No command feeds it.
async fn standby_of(source: &Single) -> Single {
    let standby = Single::start(Kind::Dipper);
    catch_up(source, &standby).await;
    standby
}

async fn catch_up(source: &Single, standby: &Single) {
    let mut following = Following::start(&["--endpoints", &source.url, &standby.url]);
    let revision = following.wait_for_catch_up(&source.client, &standby.client).await;
    let is_marked = async || {
        status(standby)
            .await
            .source_mark
            .is_some_and(|mark| mark.revision == revision)
    };
    wait_for_async("a heartbeat", is_marked).await;
}

/// Starts a killed member. A new client has no connection that the kill has broken.
fn restart(single: &mut Single) {
    single.cluster.restart_ready(0);
    let client = Client::builder().endpoints([&single.url]).lazy().unwrap();
    single.client = client.with_deadline(single.client.deadline());
}

async fn write_and_compact(source: &Single, count: usize) {
    for number in 0..count {
        source.client.put(format!("later/{number}"), "2").await.unwrap();
    }
    source.client.compact(source.revision().await).await.unwrap();
}

fn backup(source: &Single) -> String {
    let file = source.cluster.directory().join("backup").display().to_string();
    dipperctl(&["--endpoints", &source.url, "snapshot", "save", &file]);
    file
}

fn restore(source: &Single, file: &str) {
    let way_back = format!("--undo-dir={}", source.cluster.directory().display());
    dipperctl(&["--endpoints", &source.url, "restore", "--yes", &way_back, file]);
}

#[tokio::test]
async fn standby_continues_after_a_missed_compaction_an_election_and_a_restore() {
    let mut source = Single::start(Kind::Dipper);
    source.client.put("kept", "1").await.unwrap();
    source.client.put("deleted", "1").await.unwrap();
    let standby = standby_of(&source).await;
    let file = backup(&source);
    source.cluster.kill(0);
    restart(&mut source);
    source.client.delete("deleted").await.unwrap();
    add_lease_and_user(&source.url, "app");
    write_and_compact(&source, 3).await;

    let mut following = Following::start(&["--endpoints", &source.url, &standby.url]);
    following.wait_for_catch_up(&source.client, &standby.client).await;
    State::of(&standby.url).assert_copies(&State::of(&source.url));
    restore(&source, &file);
    source.client.put("after", "1").await.unwrap();
    following.wait_for_catch_up(&source.client, &standby.client).await;
    State::of(&standby.url).assert_copies(&State::of(&source.url));
}

#[tokio::test]
async fn standby_of_an_archive_continues_after_a_restore() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().display().to_string();
    let source = Single::of(Cluster::start(Kind::Dipper, 1, &[&format!("--backup-to={archive}")]));
    source.client.put("key", "1").await.unwrap();
    let file = backup(&source);
    source.client.put("key", "2").await.unwrap();
    await_revision(&archive, source.revision().await);
    let standby = Single::start(Kind::Dipper);
    let mut following = Following::start(&["--from", &archive, &standby.url]);
    following.wait_for_catch_up(&source.client, &standby.client).await;
    wait_for_async("a heartbeat", async || status(&standby).await.source_mark.is_some()).await;
    restore(&source, &file);
    source.client.put("after", "1").await.unwrap();
    following.wait_for_catch_up(&source.client, &standby.client).await;
    State::of(&standby.url).assert_copies(&State::of(&source.url));
}

#[tokio::test]
async fn standby_keeps_the_writes_that_its_source_has_lost() {
    for (is_wiped, is_compacted) in [(false, false), (false, true), (true, true)] {
        let mut source = Single::start(Kind::Dipper);
        // The first keys stay equal, so that no comparison at the start notices the loss.
        for number in 0..20 {
            let puts = (0..100).fold(source.client.txn(), |txn, key| {
                txn.then_put(format!("a/{number}/{key}"), "1")
            });
            puts.await.unwrap();
        }
        let (data, copy) = (
            source.cluster.member(0).data_dir.clone(),
            source.cluster.directory().join("copy"),
        );
        source.cluster.kill(0);
        copy_tree(&data, &copy);
        restart(&mut source);
        source.client.put("only/in/the/standby", "1").await.unwrap();
        let standby = standby_of(&source).await;
        let before = State::of(&standby.url);

        source.cluster.kill(0);
        if is_wiped {
            fs::remove_dir_all(&data).unwrap();
        } else {
            replace_tree(&copy, &data);
        }
        restart(&mut source);
        for _ in 0..30 {
            source.client.put("other", "1").await.unwrap();
        }
        if is_compacted {
            write_and_compact(&source, 1).await;
        }
        let text = refusal(&["follow", "--endpoints", &source.url, &standby.url]);
        assert_contains(&text, "may have the only copy of some writes");
        State::of(&standby.url).assert_copies(&before);
    }
}

#[tokio::test]
async fn standby_keeps_lost_writes_that_arrived_after_its_last_heartbeat() {
    for (is_running, is_compacted) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut source = Single::start(Kind::Dipper);
        // The first keys stay equal, so that only a comparison of all keys notices the loss.
        for number in 0..20 {
            let puts = (0..100).fold(source.client.txn(), |txn, key| {
                txn.then_put(format!("a/{number}/{key}"), "1")
            });
            puts.await.unwrap();
        }
        let standby = standby_of(&source).await;
        let (data, copy) = (
            source.cluster.member(0).data_dir.clone(),
            source.cluster.directory().join("copy"),
        );
        let link = Proxy::start(source.cluster.address(0), Duration::ZERO);
        let arguments = ["--endpoints", &link.address(), &standby.url];
        let mut following = Following::start(&arguments);
        source.client.put("both", "1").await.unwrap();
        following.wait_for_catch_up(&source.client, &standby.client).await;
        source.cluster.member(0).signal(Signal::STOP);
        copy_tree(&data, &copy);
        source.cluster.member(0).signal(Signal::CONT);
        source.client.put("only/in/the/standby", "1").await.unwrap();
        following.wait_for_catch_up(&source.client, &standby.client).await;
        link.set_cut(true);
        let following = is_running.then_some(following);
        let before = State::of(&standby.url);

        source.cluster.kill(0);
        replace_tree(&copy, &data);
        restart(&mut source);
        for _ in 0..5 {
            source.client.put("other", "1").await.unwrap();
        }
        if is_compacted {
            write_and_compact(&source, 1).await;
        }
        link.set_cut(false);
        if let Some(mut following) = following {
            wait_for("follow to stop", || following.has_failed());
        }
        let text = refusal(&[&["follow"], &arguments[..]].concat());
        assert_contains(&text, "may have the only copy of some writes");
        State::of(&standby.url).assert_copies(&before);
    }
}

#[tokio::test]
async fn standby_opens_on_its_old_state_while_a_refill_is_staged() {
    let mut source = Single::start(Kind::Dipper);
    source.client.put("old", "1").await.unwrap();
    let standby = standby_of(&source).await;
    let before = State::of(&standby.url);
    for key in 0..40 {
        source
            .client
            .put(format!("large/{key}"), vec![key; 600_000])
            .await
            .unwrap();
    }
    write_and_compact(&source, 1).await;
    let link = Proxy::start(standby.cluster.address(0), Duration::from_millis(100));
    let following = Following::start(&["--endpoints", &source.url, &link.address()]);
    let is_staging = async || status(&standby).await.staging.is_some_and(|staging| staging.chunks > 0);
    wait_for_async("the first chunks", is_staging).await;
    link.set_cut(true);
    drop(following);
    source.cluster.kill(0);
    State::of(&standby.url).assert_copies(&before);
    dipperctl(&["follow", "--end", &standby.url]);
    standby.client.put("open", "1").await.unwrap();
    assert_eq!(standby.client.get("").from_key().await.unwrap().count, 2);
}

#[tokio::test]
async fn standby_without_its_command_fails_doctor_and_its_backups() {
    let source = Single::start(Kind::Dipper);
    source.client.put("key", "1").await.unwrap();
    let directory = tempfile::tempdir().unwrap();
    let backups = format!("--backup-dir={}", directory.path().display());
    let standby = Single::of(Cluster::start(Kind::Dipper, 1, &[&backups, "--backup-interval=10s"]));
    catch_up(&source, &standby).await;
    let file = directory.path().join("saved").display().to_string();
    let save = ["--endpoints", &standby.url, "snapshot", "save", &file];
    dipperctl(&save);

    // This stands for the minute after the command has stopped.
    let heartbeat = Some(Heartbeat {
        lag_ms: Some(61_000),
        ..Heartbeat::default()
    });
    let request = FollowRequest {
        heartbeat,
        ..FollowRequest::default()
    };
    standby.client.follow(&request).await.unwrap();
    let doctor = run(DIPPERCTL, &standby.url, &["doctor"], "");
    assert!(!doctor.status.success());
    assert_contains(
        &all_text(&doctor),
        &format!("later writes of its source at {}", source.url),
    );
    assert_contains(&refusal(&save), "has not been current");
    wait_for("a failed backup", || {
        standby.cluster.metric(0, "dipper_backup_failures_total") > 0.0
    });

    // The source is idle.
    let _following = Following::start(&["--endpoints", &source.url, &standby.url]);
    wait_for("a heartbeat", || {
        standby.cluster.metric(0, "dipper_standby_lag_seconds") < 30.0
    });
    dipperctl(&save);
}

#[tokio::test]
async fn service_takes_its_settings_from_variables_and_survives_a_new_ca() {
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let [old, new] = ["old", "new"].map(|name| Authority::new(cluster.directory(), name));
    let (server, client) = (old.certify("server", 1), old.certify("follow", 2));
    let trusted = cluster.directory().join("trusted");
    replace(&trusted, (old.pem() + &new.pem()).as_bytes());
    let (secure, metrics) = (Port::reserve(), Port::reserve());
    let url = format!("https://{}", secure.address());
    let urls = format!("{},{url}", cluster.client_url(0));
    let member = cluster.member_mut(0);
    member.set_flag("listen-client-urls", &urls);
    member.set_flag("cert-file", server.certificate.to_str().unwrap());
    member.set_flag("key-file", server.key.to_str().unwrap());
    member.set_flag("trusted-ca-file", trusted.to_str().unwrap());
    cluster.start_all();
    let (mut source, mut standby) = (Single::of(cluster), Single::start(Kind::Dipper));
    source.client.put("key", "1").await.unwrap();

    let log = source.cluster.directory().join("follow.log");
    let dipperctl = |arguments: &[&str]| {
        let mut command = Command::new(DIPPERCTL);
        command.args(arguments).env("ETCDCTL_ENDPOINTS", &url);
        command.env("ETCDCTL_DESTINATION", standby.url.clone());
        command.env("ETCDCTL_LISTEN_METRICS", metrics.address());
        command
            .env("ETCDCTL_CACERT", &trusted)
            .env("ETCDCTL_CERT", &client.certificate);
        command.env("ETCDCTL_KEY", &client.key).stdin(Stdio::null());
        command
    };
    let (mut follow, mut end) = (dipperctl(&["follow"]), dipperctl(&["follow", "--end"]));
    let mut service = KillOnDrop(follow.stderr(fs::File::create(&log).unwrap()).spawn().unwrap());
    wait_for("health", || {
        http_get(&metrics.address(), "/health").is_ok_and(|(code, _)| code == 200)
    });
    assert_contains(
        &http_get(&metrics.address(), "/metrics").unwrap().1,
        "\ndipper_follow_lag_seconds ",
    );

    client.become_like(&new.certify("follow", 3));
    wait_for("the reload", || {
        fs::read_to_string(&log).unwrap().contains("TLS files have changed")
    });
    server.become_like(&new.certify("server", 4));
    replace(&trusted, new.pem().as_bytes());
    for restarted in [&mut source, &mut standby] {
        restarted.cluster.kill(0);
        restart(restarted);
    }
    source.client.put("key", "2").await.unwrap();
    let has_followed = async || {
        assert_eq!(
            service.0.try_wait().unwrap(),
            None,
            "{}",
            fs::read_to_string(&log).unwrap()
        );
        standby.revision().await == source.revision().await
    };
    wait_for_async("the standby to follow", has_followed).await;
    assert!(!fs::read_to_string(&log).unwrap().contains("Warning: ignoring"));

    kill_process(Pid::from_child(&service.0), Signal::TERM).unwrap();
    assert!(service.0.wait().unwrap().success());

    // The same settings open the standby, even while the service has its port.
    let _service = std::net::TcpListener::bind(metrics.address()).unwrap();
    source.cluster.kill(0);
    assert!(end.status().unwrap().success());
}
