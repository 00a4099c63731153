//! `--initial-root-password-file`: no request is served before authentication is enabled, an interrupted setup is
//! finished, and later changes are not undone.

use std::{
    fs,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use dipper_client::Client;
use testkit::{
    Cluster, Kind,
    http::{ask, connects},
    rpc::block_on,
    wait::Wait,
};

use super::{CANARY, files_with};

/// Without preallocation, the search for the password need not read 3 reserve files of 256 MiB.
const FLAGS: &[&str] = &["--bcrypt-cost=4", "--election-timeout=5000", "--preallocate=false"];
const WAIT: Wait = Wait::up_to(Duration::from_mins(1)).every_ms(10);
const RANGE: &str = r#"{"key":"YQ==","serializable":true}"#;
const PUT: &str = r#"{"key":"YQ==","value":"YQ=="}"#;

fn prepare(members: usize) -> Cluster {
    Cluster::prepare_dipper(members, FLAGS)
}

/// Adds the flag to member `i`, with a file outside the cluster's directory.
fn add_flag(cluster: &mut Cluster, i: usize, password: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, format!("{password}\n")).unwrap();
    let flag = format!("--initial-root-password-file={}", file.path().display());
    cluster.member_mut(i).arguments.push(flag);
    file
}

fn post(url: &str, path: &str, body: &str) -> (u16, String) {
    let answer = ask(url, "POST", &format!("/v3/{path}"), "", body, 10);
    (answer.status, answer.lines.concat())
}

fn can_log_in(url: &str, password: &str) -> bool {
    let request = format!(r#"{{"name":"root","password":"{password}"}}"#);
    let (status, body) = post(url, "auth/authenticate", &request);
    assert!(status == 200 || body.contains("authentication failed"), "{body}");
    status == 200
}

fn assert_login_is_required(url: &str) {
    let (_, body) = post(url, "kv/range", RANGE);
    assert!(body.contains("user name is empty"), "{body}");
}

fn restart(cluster: &mut Cluster, i: usize) {
    cluster.kill(i);
    cluster.restart(i);
    WAIT.until("the member is ready", || {
        matches!(cluster.http(i, "/readyz"), Ok((200, _)))
    });
}

#[test]
fn new_cluster_serves_no_anonymous_request() {
    let mut cluster = prepare(3);
    let _files: Vec<_> = (0..3).map(|i| add_flag(&mut cluster, i, CANARY)).collect();
    let urls = cluster.client_urls();

    // One member has no quorum, so it stays in the state before the first step.
    cluster.member_mut(0).spawn();
    WAIT.until("the member listens", || connects(&urls[0]));
    for (path, body) in [("kv/put", PUT), ("kv/range", RANGE), ("maintenance/status", "{}")] {
        let (status, body) = post(&urls[0], path, body);
        assert!(status == 503 && body.contains("root"), "{path}: {status} {body}");
    }

    let is_ready = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            WAIT.until("the cluster is ready", || {
                let (status, body) = post(&urls[0], "kv/put", PUT);
                assert_ne!(status, 200, "{body}");
                is_ready.load(Ordering::Relaxed)
            });
        });
        (1..3).for_each(|i| cluster.member_mut(i).spawn());
        for (i, url) in urls.iter().enumerate() {
            WAIT.until("the member is ready", || {
                matches!(cluster.http(i, "/readyz"), Ok((200, _)))
            });
            assert_login_is_required(url);
            assert!(can_log_in(url, CANARY));
        }
        is_ready.store(true, Ordering::Relaxed);
    });

    (0..3).for_each(|i| cluster.kill(i));
    let mut found = Vec::new();
    files_with(CANARY, cluster.directory(), &mut found);
    assert!(found.is_empty(), "{found:?}");
}

#[test]
fn interrupted_setup_is_finished_after_a_restart() {
    for steps_done in 0..=3 {
        let mut cluster = Cluster::start(Kind::Dipper, 1, FLAGS);
        let urls = cluster.client_urls();
        block_on(async {
            let client = Client::builder().endpoints(&urls).connect().await.unwrap();
            if steps_done >= 1 {
                client.role_add("root").await.unwrap();
            }
            if steps_done >= 2 {
                client.user_add("root", CANARY).await.unwrap();
            }
            if steps_done >= 3 {
                client.user_grant_role("root", "root").await.unwrap();
            }
        });
        let _file = add_flag(&mut cluster, 0, CANARY);
        restart(&mut cluster, 0);
        assert_login_is_required(&urls[0]);
        assert!(can_log_in(&urls[0], CANARY), "after {steps_done} steps");
    }
}

#[test]
fn follower_enables_authentication_while_the_leader_lacks_the_flag() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, FLAGS);
    let follower = (cluster.await_leader(Duration::from_mins(1)) + 1) % 3;
    let _file = add_flag(&mut cluster, follower, CANARY);
    restart(&mut cluster, follower);
    for url in cluster.client_urls() {
        assert!(can_log_in(&url, CANARY));
        assert_login_is_required(&url);
    }
}

#[test]
fn changed_password_and_disabled_authentication_survive_restarts() {
    let mut cluster = prepare(1);
    let _file = add_flag(&mut cluster, 0, CANARY);
    cluster.start_all_and_probe("/readyz");
    let urls = cluster.client_urls();
    let root = |password: &str| Client::builder().endpoints(&urls).user("root", password).lazy();

    block_on(async { root(CANARY).unwrap().user_change_password("root", "changed").await }).unwrap();
    restart(&mut cluster, 0);
    assert!(!can_log_in(&urls[0], CANARY));

    block_on(async { root("changed").unwrap().auth_disable().await }).unwrap();
    restart(&mut cluster, 0);
    assert_eq!(post(&urls[0], "kv/put", PUT).0, 200);
}

#[test]
fn disabling_authentication_immediately_is_not_undone() {
    let mut cluster = prepare(1);
    let _file = add_flag(&mut cluster, 0, CANARY);
    cluster.start_all_and_probe("/readyz");
    let urls = cluster.client_urls();
    block_on(async {
        let root = Client::builder().endpoints(&urls).user("root", CANARY).lazy().unwrap();
        root.auth_disable().await.unwrap();
    });
    restart(&mut cluster, 0);
    assert_eq!(post(&urls[0], "kv/put", PUT).0, 200);
}

#[test]
fn cluster_with_other_users_is_left_alone() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, FLAGS);
    let urls = cluster.client_urls();
    block_on(async {
        let client = Client::builder().endpoints(&urls).connect().await.unwrap();
        client.user_add("ann", "password").await.unwrap();
    });
    let _file = add_flag(&mut cluster, 0, CANARY);
    restart(&mut cluster, 0);
    let (status, users) = post(&urls[0], "auth/user/list", "{}");
    assert!(status == 200 && users.contains(r#"["ann"]"#), "{users}");
}

#[test]
fn missing_or_empty_file_is_refused_by_name() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("empty"), "\n").unwrap();
    for (name, why) in [("missing", "cannot read the file"), ("empty", "the file is empty")] {
        let mut dipper = Command::new(Kind::Dipper.binary());
        dipper.args(["--check", "--initial-root-password-file", name]);
        let output = dipper.current_dir(&directory).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success());
        for part in ["--initial-root-password-file", name, why] {
            assert!(error.contains(part), "{error}");
        }
    }
}
