//! Tests that `dipperctl doctor` reports real problems, names the affected member, and raises no false alarms.

mod accidents;
mod conditions;
mod fixes;
mod harness;

use std::time::Duration;

use dipper_client::{Client, TestServer};
use testkit::{Cluster, Kind, ports::Port, programs};

use self::harness::{Doctor, LOAD_CHECKS, STEADY, assert_writes_work, enable_auth};
use super::members::{DIPPERCTL, Members, dipperctl, refusal, run, wait_for};

#[test]
fn doctor_reports_flag_mismatch_and_dead_member() {
    check_flag_mismatch_and_dead_member(&LOAD_CHECKS);
}

#[tokio::test]
#[ignore = "make test-faults, alone: asserts that fsync and network latency are low"]
async fn doctor_has_no_false_positives_on_a_quiet_machine() {
    check_flag_mismatch_and_dead_member(&[]);
    let (server, _client) = test_server_with_a_key().await;
    let report = Doctor::at(server.endpoint()).run();
    assert_eq!(report.exit_code, Some(0), "{report:#?}");
}

fn check_flag_mismatch_and_dead_member(ignored: &[&str]) {
    let mut members =
        Members::start_with(|at| ["--election-timeout=700", "--heartbeat-interval=30"][usize::from(at > 0)]);
    let doctor = Doctor::at(&members.urls[0]);
    let report = doctor.until_reports("All 3 members are running");
    assert_eq!(report.exit_code, Some(1));
    let differs = "--election-timeout differs: 500 on m1, m2; 700 on m0";
    assert_eq!(report.problems_except(ignored), [differs], "{report:#?}");
    for check in "members leader version disk network processor load clocks files space backups".split(' ') {
        let mut findings = report.findings.iter();
        assert!(
            findings.any(|finding| finding.check == check),
            "no {check}: {report:#?}"
        );
    }
    assert!(report.find("zone").is_none(), "{report:#?}");
    members.kill(2);
    let report = doctor.until_reports("m2 is unreachable at http://127.0.0.1:");
    assert!(report.find("No quorum").is_none(), "{report:#?}");
}

#[test]
fn doctor_shows_the_steps_of_automatic_membership() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, "0123456789abcdef").unwrap();
    let secret_flag = format!("--join-secret-file={}", secret.path().display());
    let flags = [STEADY, "--initial-cluster-state=auto", &secret_flag];
    let mut cluster = Cluster::start(Kind::Dipper, 3, &flags);
    let lost = (cluster.await_leader(Duration::from_mins(1)) + 1) % 3;
    cluster.kill(lost);
    std::fs::remove_dir_all(&cluster.member(lost).data_dir).unwrap();
    cluster.restart(lost);
    let doctor = Doctor::at(cluster.client_url((lost + 1) % 3));
    doctor.until_reports("removed a member that had lost its data, added a learner, promoted a learner");
    doctor.until_reports("joined the cluster with an empty data directory");
    doctor.until_reports("Automatic membership is on. Voting members: 3. Configured members: 3");
}

/// Starts 3 members, of which member `i` advertises the client URL `advertised(cluster, i)`.
fn start_advertising(kind: &Kind, advertised: impl Fn(&Cluster, usize) -> String) -> Cluster {
    let flags: &[&str] = if matches!(kind, Kind::Etcd { .. }) {
        &[]
    } else {
        &[STEADY, "--bcrypt-cost=4"]
    };
    let mut cluster = Cluster::prepare(&std::env::temp_dir(), kind, 3, flags);
    for member in 0..3 {
        let flag = format!("--advertise-client-urls={}", advertised(&cluster, member));
        let arguments = &mut cluster.member_mut(member).arguments;
        arguments.retain(|argument| !argument.starts_with("--advertise-client-urls"));
        arguments.push(flag);
    }
    cluster.start_all();
    cluster
}

#[test]
fn doctor_checks_every_member_through_one_forwarded_port() {
    let closed = Port::reserve();
    let mut cluster = start_advertising(&Kind::Dipper, |_, _| closed.url());
    cluster.kill(2);
    cluster.member_mut(2).arguments.push("--max-txn-ops=7".to_owned());
    cluster.restart_ready(2);
    enable_auth(&["--endpoints", cluster.client_url(0)]);
    assert_eq!(cluster.http(0, "/debug/members").unwrap().0, 401);

    let doctor = Doctor::at(cluster.client_url(0)).with(&["--user", "root:secret"]);
    let report = doctor.until_reports("dipperctl cannot reach m1, m2 directly");
    let differs = "--max-txn-ops differs: 128 on m0, m1; 7 on m2";
    assert_eq!(report.problems_except(&LOAD_CHECKS), [differs], "{report:#?}");
    assert_eq!(report.get("dipperctl cannot reach m1, m2").verdict, "note");
    assert_eq!(report.commands(), [""; 0]);
}

#[test]
fn doctor_finds_a_dead_member_behind_a_shared_client_url() {
    check_dead_member_behind_a_shared_client_url(&Kind::Dipper);
}

#[test]
#[ignore = "make test-compat: needs the last release"]
fn doctor_finds_a_dead_member_of_the_last_release() {
    let binary = programs::last_release();
    check_dead_member_behind_a_shared_client_url(&Kind::Other { binary });
}

fn check_dead_member_behind_a_shared_client_url(kind: &Kind) {
    let mut cluster = start_advertising(kind, |cluster, _| cluster.client_url(0).to_owned());
    cluster.kill(2);
    let dead = format!("m2 is unreachable at {}: ", cluster.member(2).peer_url);
    let report = Doctor::at(cluster.client_url(0)).until_reports(&dead);
    assert_eq!(report.problems_except(&LOAD_CHECKS), [&report.get(&dead).text]);
    assert_eq!(report.exit_code, Some(1));

    wait_for("top to skip the members that it cannot tell from m0", || {
        let top = dipperctl(&["--endpoints", cluster.client_url(0), "top", "--reports=1"]);
        top.contains("no statistics from m1: a different member responds")
    });
}

#[test]
#[ignore = "make test-compat: needs the last release"]
fn doctor_names_a_member_whose_release_is_too_old_for_the_cluster() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[STEADY]);
    let newcomer = cluster.add_newcomer(false);
    cluster.member_mut(newcomer).binary = programs::last_release();
    cluster.restart(newcomer);
    let report = Doctor::at(cluster.client_url(0)).until_reports("runs an older release");
    assert!(report.find("peer link is broken").is_none(), "{report:#?}");
}

#[test]
#[ignore = "make test-compat: needs etcd"]
fn doctor_tells_dead_from_unreachable_members_of_etcd() {
    let closed = Port::reserve();
    let mut cluster = start_advertising(&Kind::etcd(), |_, _| closed.url());
    let doctor = Doctor::at(cluster.client_url(0));
    let report = doctor.until("both peers to be connected", |report| {
        let is_connected = |name| report.find(&format!("{name} is connected to the cluster")).is_some();
        is_connected("m1") && is_connected("m2")
    });
    assert_eq!(report.problems_except(&LOAD_CHECKS), [""; 0]);
    assert_eq!(report.commands(), [""; 0]);

    cluster.kill(2);
    let report = doctor.until("only m2 to be down", |report| {
        report.find("m2 is unreachable").is_some() && !report.commands().is_empty()
    });
    assert_eq!(report.problems_except(&LOAD_CHECKS).len(), 1, "{report:#?}");
    assert_writes_work(&["--endpoints", cluster.client_url(0)]);
    harness::paste(&report.get("m2 is unreachable").accepted());
    doctor.until_gone("m2 is unreachable");
    assert_writes_work(&["--endpoints", cluster.client_url(0)]);
}

#[test]
fn doctor_counts_elections_but_not_planned_leader_transfers() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[STEADY]);
    let (doctor, endpoints) = (Doctor::at(cluster.client_url(0)), cluster.endpoints());
    let id = format!("{:x}", cluster.member_id(1));
    let mut restart_as_leader = |stop: fn(&mut Cluster)| {
        for _ in 0..4 {
            cluster.await_leader(Duration::from_mins(1));
            dipperctl(&["--endpoints", &endpoints, "--command-timeout=1m", "move-leader", &id]);
            // Every member must have seen this leader before it goes away.
            cluster.await_ready(Duration::from_mins(1)).unwrap();
            stop(&mut cluster);
            cluster.await_leader(Duration::from_mins(1));
            cluster.restart_ready(1);
        }
    };
    restart_as_leader(|cluster| assert!(cluster.stop(1, Duration::from_mins(1)).success()));
    doctor.until_reports("is the leader (term");

    restart_as_leader(|cluster| cluster.kill(1));
    let report = doctor.until_reports("unplanned leader elections");
    assert_eq!(report.get("unplanned leader elections").verdict, "BAD");
}

#[test]
fn doctor_offers_no_command_without_a_quorum_even_if_it_cannot_log_in() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[STEADY, "--bcrypt-cost=4"]);
    let endpoint = cluster.client_url(0).to_owned();
    let doctor = Doctor::at(&endpoint);
    (1..3).for_each(|member| cluster.kill(member));
    let report = doctor.until_reports("No quorum: 1 of 3 voting members reachable, 2 needed");
    assert_eq!((report.exit_code, report.commands()), (Some(1), vec![]));

    cluster.restart_ready(1);
    doctor.until_gone("No quorum");
    assert_writes_work(&["--endpoints", &endpoint]);

    enable_auth(&["--endpoints", &endpoint]);
    let refused = refusal(&["--endpoints", &endpoint, "doctor"]);
    assert!(refused.contains("user name is empty"), "{refused}");
    cluster.kill(1);
    let report = doctor.until_reports("writes and logins fail");
    assert_eq!((report.exit_code, report.commands()), (Some(1), vec![]));
    report.get(&format!("{endpoint} has no leader, and is connected to 0 of"));

    let doctor = doctor.with(&["--user", "root:secret"]);
    let report = doctor.until_reports("No quorum: 1 of 3 voting members reachable, 2 needed");
    assert_eq!((report.exit_code, report.commands()), (Some(1), vec![]));
}

#[test]
fn full_quota_is_reported_until_keys_are_deleted() {
    let cluster = Cluster::start(Kind::Dipper, 1, &["--quota-backend-bytes=100000"]);
    let endpoint = cluster.client_url(0);
    let (doctor, value) = (Doctor::at(endpoint), "x".repeat(96_000));
    dipperctl(&["--endpoints", endpoint, "put", "large", &value]);
    wait_for("the alarm", || {
        run(DIPPERCTL, endpoint, &["put", "more", &value], "");
        doctor.run().find("NOSPACE alarm: m0 is out of quota").is_some()
    });
    let quota = "of its 100 kB quota";
    assert_eq!(doctor.until_reports(quota).get(quota).verdict, "BAD");

    dipperctl(&["--endpoints", endpoint, "del", "--prefix", ""]);
    let report = doctor.until_gone("NOSPACE");
    assert_eq!(report.problems_except(&LOAD_CHECKS), [""; 0]);
    assert_writes_work(&["--endpoints", endpoint]);
}

#[test]
fn disabled_quota_is_not_a_full_quota() {
    let cluster = Cluster::start(Kind::Dipper, 1, &["--quota-backend-bytes=-1"]);
    let report = Doctor::at(cluster.client_url(0)).until_reports("m0 is running");
    assert_eq!(report.problems_except(&LOAD_CHECKS), [""; 0]);
}

async fn test_server_with_a_key() -> (TestServer, Client) {
    let server = TestServer::of(&programs::dipper()).await.unwrap();
    let client = Client::builder()
        .endpoints([server.endpoint()])
        .connect()
        .await
        .unwrap();
    client.put("ship", "argo").await.unwrap();
    assert_eq!(client.get("ship").await.unwrap().kvs[0].value, "argo");
    (server, client)
}

/// No other test may start a `TestServer` while this test runs, because it asserts that the process has no `TestServer`
/// directory left.
#[tokio::test]
async fn test_server_passes_doctor_and_removes_its_directory_on_drop() {
    let (server, client) = test_server_with_a_key().await;
    let report = Doctor::at(server.endpoint()).until_reports("is running");
    assert_eq!(report.problems_except(&LOAD_CHECKS), [""; 0]);
    assert_eq!(report.exit_code == Some(0), report.problems_except(&[]).is_empty());
    drop(server);
    assert!(client.with_deadline(Duration::from_millis(200)).status().await.is_err());
    let left: Vec<_> = std::fs::read_dir(std::env::temp_dir()).unwrap().flatten().collect();
    let ours = format!("dipper-test-{}-", std::process::id());
    assert!(
        !left
            .iter()
            .any(|left| left.file_name().to_string_lossy().starts_with(&ours))
    );

    let refused = TestServer::of("no/dipper".as_ref()).await.unwrap_err().to_string();
    assert!(refused.contains("no/dipper") && refused.contains("DIPPER"), "{refused}");
}
