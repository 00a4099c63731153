//! Members with a wrong wall clock, simulated with libfaketime. They must still accept and expire tokens correctly, and
//! keep their newest backups.

use std::{
    fs,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use dipper_client::Client;
use proto::Error;
use serde_json::Value;

use testkit::{
    Cluster, Kind,
    request::{self, RangeExt},
    rpc::{block_on, call},
    wait::Wait,
};

const DEADLINE: Duration = Duration::from_mins(1);
const WAIT: Wait = Wait::up_to(DEADLINE).every_ms(100);
const YEAR_S: i64 = 365 * 86_400;
/// Wall-clock offset of each member, in seconds. Any two offsets differ by more than the default token TTL.
const SKEWS_S: [i64; 3] = [0, 600, -600];

/// Restarts a member with its wall clock off by `skew_s`, and checks that the skew took effect.
fn restart_with_skew(cluster: &mut Cluster, member: usize, skew_s: i64) {
    cluster.kill(member);
    cluster.member_mut(member).skew_clock(skew_s);
    cluster.restart(member);
    // Poll `/readyz`, because the harness's readiness check fails when authentication is enabled.
    WAIT.until("the member to be ready", || {
        cluster.http(member, "/readyz").is_ok_and(|(status, _)| status == 200)
    });
    let variables: Value = serde_json::from_str(&cluster.http(member, "/debug/vars").unwrap().1).unwrap();
    let measured_s = (variables["unix_ms"].as_i64().unwrap() - host::unix_ms()) / 1000;
    assert!((measured_s - skew_s).abs() < 60, "the skew is {measured_s} s");
}

fn skewed_cluster_with_auth(flag: &str) -> Cluster {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &["--bcrypt-cost=4", flag]);
    block_on(async {
        let client = Client::builder().endpoints([cluster.client_url(0)]).lazy().unwrap();
        client.user_add("root", "root").await.unwrap();
        client.role_add("root").await.unwrap();
        client.user_grant_role("root", "root").await.unwrap();
        client.auth_enable().await.unwrap();
    });
    for (member, skew_s) in SKEWS_S.into_iter().enumerate() {
        restart_with_skew(&mut cluster, member, skew_s);
    }
    cluster
}

fn log_in(cluster: &Cluster, member: usize) -> String {
    let mut token = None;
    // A login fails while the cluster elects a leader.
    WAIT.until("a login", || {
        match cluster.rpc(member).authenticate("root", "root") {
            Ok(response) => token = Some(response.token),
            Err(status) => assert_eq!(status.code(), tonic::Code::Unavailable, "{status}"),
        }
        token.is_some()
    });
    token.unwrap()
}

fn accepts(cluster: &Cluster, member: usize, token: &str) -> bool {
    let request = request::with_metadata(request::get("k").serializable(), "token", token);
    let mut rpc = cluster.rpc(member);
    let response = call(rpc.kv.range(request));
    response
        .inspect_err(|status| assert_eq!(status.message(), Error::InvalidAuthToken.text()))
        .is_ok()
}

fn all_accept(cluster: &Cluster, token: &str) -> bool {
    (0..cluster.len()).all(|member| accepts(cluster, member, token))
}

#[test]
#[ignore = "make test-faults: needs libfaketime"]
fn tokens_stay_valid_across_a_rolling_restart_despite_clock_skew() {
    let mut cluster = skewed_cluster_with_auth("--auth-token=simple");
    let tokens = [0, 1, 2].map(|member| log_in(&cluster, member));
    for token in &tokens {
        WAIT.until("all members to accept a fresh token", || all_accept(&cluster, token));
    }
    // Restart every member with a different skew. This also forces a leader change.
    for (member, skew_s) in [YEAR_S, -YEAR_S, 0].into_iter().enumerate() {
        restart_with_skew(&mut cluster, member, skew_s);
        for token in &tokens {
            WAIT.until("all members to accept an earlier token", || all_accept(&cluster, token));
        }
    }
}

#[test]
#[ignore = "make test-faults: needs libfaketime"]
fn tokens_expire_on_every_member_despite_clock_skew() {
    const TTL: Duration = Duration::from_secs(3);
    let directory = tempfile::tempdir().unwrap();
    let key = directory.path().join("key");
    fs::write(&key, [7; 32]).unwrap();
    let jwt = format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl=3s", key.display());
    for flag in ["--auth-token-ttl=3", &jwt] {
        let cluster = skewed_cluster_with_auth(flag);
        let mut tokens = Vec::new();
        for member in 0..3 {
            WAIT.until("all members to accept a fresh token", || {
                tokens.push(log_in(&cluster, member));
                all_accept(&cluster, tokens.last().unwrap())
            });
        }
        // The members have cached the tokens so far. Wait a second, so that new logins yield different tokens that no
        // member has cached.
        thread::sleep(Duration::from_secs(1));
        tokens.extend((0..3).map(|member| log_in(&cluster, member)));
        // Sleep instead of polling, because using a simple token extends its lifetime. The extra TTL covers the delay
        // with which members exchange their clock readings.
        thread::sleep(2 * TTL);
        for token in &tokens {
            let accepted = [0, 1, 2].map(|member| accepts(&cluster, member, token));
            assert_eq!(accepted, [false; 3], "{flag}: {token}");
        }
    }
}

/// Returns the paths of all backups that member 0 has written, in the order in which they were written.
fn written_backups(cluster: &Cluster) -> Vec<PathBuf> {
    let log = cluster.member(0).log_text();
    let lines = log.lines().filter(|line| line.contains("wrote a backup"));
    let lines = lines.filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.map(|line| line["path"].as_str().unwrap().into()).collect()
}

fn backup_count(directory: &Path) -> usize {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths
        .filter(|path| path.extension().is_some_and(|end| end == "db"))
        .count()
}

#[test]
#[ignore = "make test-faults: needs libfaketime"]
fn newest_backups_are_kept_after_clock_jumps() {
    const KEEP: usize = 2;
    let directory = tempfile::tempdir().unwrap();
    let backup_dir = format!("--backup-dir={}", directory.path().display());
    // The interval is too long for a scheduled backup during the test. A restarted member therefore writes a backup
    // only if it cannot trust the timestamp of the newest one.
    let flags = ["--backup-interval=1h", "--backup-keep=2", &backup_dir];
    let mut cluster = Cluster::start(Kind::Dipper, 1, &flags);
    WAIT.until("the first backup", || written_backups(&cluster).len() == 1);
    for (before, skew_s) in (1..).zip([YEAR_S, 2 * YEAR_S, 0, -YEAR_S, YEAR_S / 2]) {
        restart_with_skew(&mut cluster, 0, skew_s);
        WAIT.until("another backup", || written_backups(&cluster).len() > before);
        WAIT.until("pruning", || backup_count(directory.path()) == KEEP);
        let written = written_backups(&cluster);
        // The directory has exactly `KEEP` files. One of them may reuse the name of a pruned backup of the same second.
        let newest = &written[written.len() - KEEP..];
        assert_ne!(newest[0], newest[1]);
        assert!(newest.iter().all(|path| path.exists()), "skew {skew_s} s: {written:?}");
    }
}

#[test]
#[ignore = "make test-faults: needs libfaketime"]
fn backup_age_metric_is_correct_after_the_clock_jumps_back() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let backup_dir = format!("--backup-dir={}", directory.path().display());
    let flags = ["--backup-interval=1h".to_owned(), backup_dir];
    cluster.member_mut(0).arguments.extend(flags);
    let age_s = |cluster: &Cluster| -> u64 {
        let page = cluster.metrics(0);
        let value = page
            .lines()
            .find_map(|line| line.strip_prefix("dipper_backup_age_seconds "));
        value.unwrap().parse().unwrap()
    };
    for (count, skew_s) in [(1, YEAR_S), (2, 0)] {
        restart_with_skew(&mut cluster, 0, skew_s);
        WAIT.until("a backup", || written_backups(&cluster).len() == count);
        WAIT.until("the age to advance", || (2..600).contains(&age_s(&cluster)));
    }
    // Restart with the clock 30 minutes ahead. No new backup is due yet, so the member reports the age of the existing
    // backup.
    restart_with_skew(&mut cluster, 0, 1800);
    WAIT.until("the age to be restored", || (1800..2400).contains(&age_s(&cluster)));
    assert_eq!(written_backups(&cluster).len(), 2);
}
