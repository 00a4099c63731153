//! Tests that `doctor` names the state of a cluster after an operator's accident, and that its advice works.

use std::{fs, path::PathBuf, time::Duration};

use testkit::{Cluster, Kind, ca, files};

use super::harness::{Doctor, Finding, LOAD_CHECKS, assert_writes_work, enable_auth, paste};
use crate::members::{dipperctl, wait_for};

const WITHIN: Duration = Duration::from_mins(1);

/// Prepares 3 members with automatic membership. Each has its own list and secret.
fn prepare_automatic(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare_dipper(3, flags);
    for member in 0..3 {
        let (list, secret) = (file(&cluster, member, "list"), file(&cluster, member, "secret"));
        fs::write(&secret, "0123456789abcdef").unwrap();
        declare(&cluster, member, 3);
        let arguments = &mut cluster.member_mut(member).arguments;
        arguments.retain(|flag| !flag.starts_with("--initial-cluster=") && !flag.contains("cluster-state"));
        arguments.extend([
            "--initial-cluster-state=auto".to_owned(),
            format!("--initial-cluster-file={}", list.display()),
            format!("--join-secret-file={}", secret.display()),
        ]);
    }
    cluster
}

fn start_automatic(flags: &[&str]) -> Cluster {
    let mut cluster = prepare_automatic(flags);
    cluster.start_all();
    cluster
}

fn file(cluster: &Cluster, member: usize, kind: &str) -> PathBuf {
    cluster.directory().join(format!("m{member}.{kind}"))
}

/// Declares the first `count` members in the list of `member`.
fn declare(cluster: &Cluster, member: usize, count: usize) {
    let lines = (0..count).map(|index| format!("m{index}={}\n", cluster.member(index).peer_url));
    ca::replace(&file(cluster, member, "list"), lines.collect::<String>().as_bytes());
}

fn wipe(cluster: &mut Cluster, member: usize) {
    cluster.kill(member);
    fs::remove_dir_all(&cluster.member(member).data_dir).unwrap();
}

fn await_healthy(doctor: &Doctor) {
    doctor.until("a healthy cluster", |report| {
        report.find("All 3 members are running").is_some() && report.problems_except(&LOAD_CHECKS).is_empty()
    });
}

/// Returns the part of a comment in the advice that begins with `start`.
fn command_in<'a>(finding: &'a Finding, start: &str) -> &'a str {
    let command = finding.script.iter().find_map(|line| Some(&line[line.find(start)?..]));
    command.unwrap_or_else(|| panic!("no {start:?} in {finding:#?}"))
}

#[test]
fn second_cluster_is_reported_until_its_member_rejoins() {
    let mut cluster = start_automatic(&[]);
    wipe(&mut cluster, 0);
    declare(&cluster, 0, 1);
    // A leader that saw m0 while it was still empty would remove it.
    (1..3).for_each(|member| cluster.pause(member));
    cluster.restart_ready(0);
    (1..3).for_each(|member| cluster.resume(member));
    let doctor = Doctor::at(&cluster.endpoints());
    let report = doctor.until_reports("The endpoints belong to 2 clusters");
    assert_eq!(report.get("The endpoints belong to 2 clusters").verdict, "BAD");
    // The other checks cover the larger cluster, although the first endpoint is not part of it.
    report.get("m0 is missing at");

    wipe(&mut cluster, 0);
    declare(&cluster, 0, 3);
    cluster.restart(0);
    await_healthy(&doctor);
}

#[test]
fn forced_member_next_to_a_live_majority_is_a_second_history() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    (0..3).for_each(|member| cluster.kill(member));
    cluster.member_mut(0).arguments.push("--force-new-cluster".to_owned());
    // The other members must not reach it, or it would tell them that they were removed.
    let elsewhere = testkit::ports::Port::reserve();
    let arguments = &mut cluster.member_mut(0).arguments;
    arguments.push(format!("--listen-peer-urls={}", elsewhere.url()));
    cluster.restart_ready(0);
    (1..3).for_each(|member| cluster.restart(member));
    Doctor::at(&cluster.endpoints()).until_reports("2 clusters with the same cluster ID");
    Doctor::at(cluster.client_url(0)).until_reports("m0 still has --force-new-cluster");
}

#[test]
fn invalid_list_and_different_secret_are_reported_until_they_are_corrected() {
    let mut cluster = start_automatic(&[]);
    let doctor = Doctor::at(cluster.client_url(0));
    ca::replace(&file(&cluster, 1, "list"), b"m1 http://m1:2380");
    let invalid = "The list of members is invalid, according to m1: ";
    assert_eq!(doctor.until_reports(invalid).get(invalid).check, "membership");
    declare(&cluster, 1, 3);
    doctor.until_gone(invalid);

    let mut restart_with = |secret: &str| {
        fs::write(file(&cluster, 2, "secret"), secret).unwrap();
        cluster.kill(2);
        cluster.restart_ready(2);
    };
    restart_with("fedcba9876543210");
    doctor.until_reports("The join secrets or tokens differ");
    restart_with("0123456789abcdef");
    await_healthy(&doctor);
}

#[test]
fn member_that_cannot_found_a_cluster_names_the_different_secret() {
    let mut cluster = prepare_automatic(&[]);
    fs::write(file(&cluster, 0, "secret"), "fedcba9876543210").unwrap();
    let metrics = testkit::ports::Port::reserve();
    let flag = format!("--listen-metrics-urls={}", metrics.url());
    cluster.member_mut(0).arguments.push(flag);
    (0..3).for_each(|member| cluster.restart(member));
    for url in [&cluster.member(0).peer_url, &metrics.url()] {
        let doctor = Doctor::at(url).with(&["--command-timeout=1s"]);
        let report = doctor.until_reports("does not have the same --join-secret-file");
        report.get(&format!("The member at {url} is waiting to start"));
    }
}

#[test]
fn waiting_members_are_named_and_the_suggested_recovery_works_with_authentication() {
    let mut cluster = start_automatic(&["--bcrypt-cost=4"]);
    let endpoint = cluster.client_url(0).to_owned();
    enable_auth(&["--endpoints", &endpoint]);
    (1..3).for_each(|member| wipe(&mut cluster, member));
    (1..3).for_each(|member| cluster.restart(member));
    let doctor = Doctor::at(&endpoint).with(&["--user", "root:secret"]);
    let reason = "is waiting to start: m0 has data but no leader";
    let report = doctor.until_reports(&format!("m1 {reason}"));
    assert!(report.find("not a member").is_none(), "{report:#?}");

    let (closed, peer_url) = (cluster.client_url(1), &cluster.member(1).peer_url);
    let alone = Doctor::at(closed).run();
    command_in(alone.get("No member responds at"), "add its peer URL");
    Doctor::at(&format!("{closed},{peer_url}")).until_reports(reason);

    let command = report.get("No quorum: 1 of 3").script.last().unwrap();
    paste(&format!(
        "ETCDCTL_PASSWORD=secret {} --yes",
        command.trim_start_matches("# ")
    ));
    await_healthy(&doctor);
}

#[test]
fn diverged_copy_is_reported_until_it_is_saved_and_deleted() {
    let mut cluster = start_automatic(&[]);
    (0..3).for_each(|member| cluster.kill(member));
    cluster.member_mut(0).arguments.push("--force-new-cluster".to_owned());
    cluster.restart_ready(0);
    cluster.stop(0, WITHIN);
    cluster.member_mut(0).arguments.pop();
    (1..3).for_each(|member| cluster.restart(member));
    assert_writes_work(&["--endpoints", cluster.client_url(1)]);
    cluster.restart(0);

    let doctor = Doctor::at(cluster.client_url(0));
    for name in ["m1", "m2"] {
        let text = format!("{name} may have acknowledged writes that the cluster lacks");
        let report = doctor.until_reports(&text);
        let finding = report.get(&text);
        assert_eq!(
            (finding.check.as_str(), finding.verdict.as_str()),
            ("membership", "BAD")
        );
        let directory = tempfile::tempdir().unwrap();
        let (save, delete) = (command_in(finding, "dipperctl snapshot"), command_in(finding, "rm -r"));
        paste(&format!("cd '{}'\n{save}\n{delete}", directory.path().display()));
        let saved = directory.path().read_dir().unwrap().next().unwrap().unwrap().path();
        let status = dipperctl(&["snapshot", "status", saved.to_str().unwrap(), "-w", "json"]);
        assert!(status.contains(r#""totalKey":1,"#), "{status}");
    }
    await_healthy(&doctor);
}

#[test]
fn copy_with_its_own_list_runs_next_to_the_original() {
    let (mut original, mut copy) = (start_automatic(&[]), prepare_automatic(&[]));
    let endpoint = copy.client_url(0).to_owned();
    check_copy_is_refused(&mut original, &mut copy, || {
        assert_writes_work(&["--endpoints", &endpoint]);
    });
    let probe = original.rpc(0).get(b"probe").unwrap();
    assert_eq!(probe.kvs, []);
}

#[test]
fn copy_that_dials_the_original_over_tls_is_refused_and_reported() {
    let [mut original, mut copy] = [(); 2].map(|()| {
        let mut cluster = Cluster::prepare_dipper(3, &["--peer-auto-tls"]);
        for member in 0..3 {
            let arguments = cluster.member_mut(member).arguments.iter_mut();
            let peer_flags =
                arguments.filter(|flag| flag.contains("peer-urls") || flag.starts_with("--initial-cluster="));
            peer_flags.for_each(|flag| *flag = flag.replace("http://", "https://"));
        }
        cluster
    });
    original.start_all();
    let doctor = Doctor::at(original.client_url(0));
    check_copy_is_refused(&mut original, &mut copy, || {
        doctor.until_reports("A second process at 127.0.0.1 uses the identity of m1");
    });
    wait_for("the copy to say why it is refused", || {
        copy.member(0)
            .log_text()
            .contains("it is dialling the original cluster")
    });
    let logged = original
        .member(0)
        .log_text()
        .matches("refusing a second process")
        .count();
    assert_eq!(logged, 2);
}

/// Starts `copy` on copies of the data of `original`, and asserts that this closes none of the original's connections.
fn check_copy_is_refused(original: &mut Cluster, copy: &mut Cluster, wait: impl Fn()) {
    (0..3).for_each(|member| original.kill(member));
    (0..3).for_each(|member| files::copy_tree(&original.member(member).data_dir, &copy.member(member).data_dir));
    original.start_all();
    let disconnects = || {
        let pages = (0..3).map(|member| original.metrics(member));
        let pages: Vec<_> = pages.map(|page| ::doctor::Metrics::parse(page.as_bytes())).collect();
        let series = pages
            .iter()
            .flat_map(|page| page.with_prefix("etcd_network_disconnected_peers_total"));
        series.map(|(_, count)| count as u64).collect::<Vec<_>>()
    };
    let before = disconnects();
    (0..3).for_each(|member| copy.restart(member));
    wait();
    assert_eq!((before.len(), disconnects()), (6, before));
}
