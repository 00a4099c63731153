//! Breaks what a check stands for on real members, and expects doctor's verdict to follow.

use std::{fs, process::Command, time::Duration};

use serde_json::Value;
use testkit::{
    Cluster, Kind, http::ask, programs, proxy::Proxy, request, small_disk::SmallDisk, text::assert_contains,
};

use super::harness::{Doctor, LOAD_CHECKS};
use crate::members::wait_for;

fn await_verdict(cluster: &Cluster, text: &str, verdict: &str) {
    Doctor::at(cluster.client_url(0)).until(text, |report| {
        report.find(text).is_some_and(|found| found.verdict == verdict)
    });
}

/// Waits until the console's Overview has a finding with `text` and `verdict`.
fn await_console(cluster: &Cluster, text: &str, verdict: &str) {
    wait_for(text, || {
        let path = "/console/rpc/dipper.overview.Overview/Look";
        let response = ask(
            cluster.client_url(0),
            "POST",
            path,
            "Host: localhost\r\nX-Dipper-Console: 1\r\n",
            "{}",
            1,
        );
        let overview: Value = serde_json::from_str(&response.lines[0]).unwrap();
        let mut findings = overview["findings"].as_array().unwrap().iter();
        findings.any(|found| found["verdict"] == verdict && found["text"].as_str().unwrap().contains(text))
    });
}

#[test]
fn failing_backup_of_one_member_is_a_problem_until_one_succeeds() {
    let mut cluster = Cluster::prepare_dipper(2, &["--backup-interval=10s"]);
    let directories = ["good", "bad"].map(|name| cluster.directory().join(name));
    for (member, directory) in directories.iter().enumerate() {
        cluster
            .member_mut(member)
            .arguments
            .push(format!("--backup-dir={}", directory.display()));
    }
    fs::write(&directories[1], "").unwrap();
    cluster.start_all();
    await_verdict(&cluster, "The last scheduled backup of m1 has failed", "BAD");
    await_console(&cluster, "The last scheduled backup of m1 has failed", "BAD");
    await_console(&cluster, "Backups are not encrypted", "ADVICE");
    fs::remove_file(&directories[1]).unwrap();
    fs::create_dir(&directories[1]).unwrap();
    await_verdict(&cluster, "are enabled on m0, m1. The newest is", "ok");
}

#[test]
fn standby_is_named_but_is_no_problem() {
    let source = Cluster::start(Kind::Dipper, 1, &[]);
    Doctor::at(source.client_url(0)).until_gone("standby");
    let standby = Cluster::start(Kind::Dipper, 1, &[]);
    crate::follow::fill(&["--endpoints", source.client_url(0), standby.client_url(0)]);
    let report = Doctor::at(standby.client_url(0)).until_reports("This cluster is a standby");
    assert_eq!(report.problems_except(&LOAD_CHECKS), [""; 0]);
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn small_disk_is_a_problem_only_when_it_is_nearly_full() {
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let wal_dir = cluster.directory().join("wal");
    fs::create_dir(&wal_dir).unwrap();
    let disk = SmallDisk::mount(&wal_dir, 256);
    cluster
        .member_mut(0)
        .arguments
        .push(format!("--wal-dir={}", wal_dir.display()));
    disk.serve(cluster.member_mut(0));
    cluster.start_all();
    let (doctor, text) = (Doctor::at(cluster.client_url(0)), "A disk of m0 is nearly full");
    let is_healthy = |report: &super::harness::Report| report.problems_except(&LOAD_CHECKS).is_empty();
    doctor.until("no problem", is_healthy);
    disk.fill(30 << 20);
    await_verdict(&cluster, text, "BAD");
    // The finding comes before writes are rejected.
    cluster.rpc(0).put(b"a", b"b").unwrap();
    disk.empty();
    doctor.until("no problem", is_healthy);
}

#[test]
#[ignore = "make test-faults: needs libfaketime and prlimit"]
fn wrong_clock_old_certificate_and_few_descriptors_are_problems() {
    let mut cluster = Cluster::prepare_dipper(2, &["--auto-tls"]);
    let flag = format!("--listen-client-urls={},https://127.0.0.1:0", cluster.client_url(1));
    cluster.member_mut(1).arguments.push(flag);
    cluster.start_all();
    await_verdict(&cluster, "The next TLS certificate expires in", "ok");
    cluster.kill(1);
    // Without its stored certificate, the member generates one that is valid for a year by its own clock.
    std::fs::remove_dir_all(cluster.member(1).data_dir.join("fixtures")).unwrap();
    cluster.member_mut(1).skew_clock(-360 * 86_400);
    cluster.restart_ready(1);
    await_verdict(&cluster, "ahead of the clock of m1", "BAD");
    await_verdict(
        &cluster,
        "certificate of m1 for its client port, or its CA, expires in",
        "BAD",
    );

    let _idle: Vec<_> = (0..200)
        .map(|_| std::net::TcpStream::connect(cluster.address(0)).unwrap())
        .collect();
    let limit = cluster.metric(0, "process_open_fds") + 30.0;
    let flags = [format!("--pid={}", cluster.pid(0)), format!("--nofile={limit}:")];
    assert!(Command::new("prlimit").args(flags).status().unwrap().success());
    await_verdict(&cluster, "file descriptors", "BAD");
}

#[test]
#[ignore = "make test-faults: needs strace"]
fn member_with_a_slow_disk_is_named_and_is_catching_up() {
    let cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let leader = cluster.await_leader(Duration::from_mins(1));
    let (slow, pid) = ((leader + 1) % 3, cluster.pid((leader + 1) % 3).to_string());
    // strace exits with the member.
    let mut strace = Command::new(programs::strace())
        .args([
            "-fqq",
            "-o/dev/null",
            "--inject=fsync,fdatasync:delay_enter=2s",
            "-p",
            &pid,
        ])
        .spawn()
        .unwrap();
    let writers = testkit::load::Writers::start(&[cluster.client_url(leader).to_owned()], 1);
    let catching_up = format!("m{slow} is catching up");
    await_verdict(&cluster, &catching_up, "BAD");
    Doctor::at(cluster.client_url(0)).until("the slow disk", |report| {
        let mut problems = report.problems_except(&[]).into_iter();
        problems.any(|text| text.starts_with("WAL fsync p99") && text.ends_with(&format!("on m{slow}")))
    });
    strace.kill().unwrap();
    strace.wait().unwrap();
    writers.stop();
    Doctor::at(cluster.client_url(0)).until_gone(&catching_up);
}

#[test]
#[ignore = "make test-faults: long run"]
fn link_that_becomes_slow_is_a_problem() {
    let mut cluster = Cluster::prepare_dipper(2, &[]);
    let proxies = [0, 1].map(|member| Proxy::for_member(&mut cluster, member, Duration::ZERO));
    cluster.start_all();
    Doctor::at(cluster.client_url(0)).until_reports("Peer round-trip time p99");
    for proxy in &proxies {
        proxy.set_round_trip_ms(300);
    }
    await_verdict(&cluster, "Peer round-trip time p99 is above", "BAD");
}

#[test]
fn history_has_its_length_and_age() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let (rpc, doctor) = (cluster.rpc(0), Doctor::at(cluster.client_url(0)));
    for _ in 0..5 {
        rpc.put(b"key", b"value").unwrap();
    }
    let report = doctor.until_reports("Revisions kept: 5, the oldest from ");
    assert_contains(&report.get("Revisions kept").text, "the files of m0 take ");
    rpc.compact(request::compact(6)).unwrap();
    doctor.until_reports("Revisions kept: 0. ");
}

#[test]
fn initial_cluster_that_names_a_replaced_member_is_noted() {
    const NOTE: &str = "names a former member";
    let mut cluster = Cluster::start(Kind::Dipper, 2, &[]);
    let doctor = Doctor::at(cluster.client_url(0));
    let (rpc, old) = (cluster.rpc(0), cluster.member_id(1));
    let new = cluster.add_newcomer(true);
    cluster.restart(new);
    let report = doctor.until_reports("All 3 members are running");
    assert!(report.find(NOTE).is_none(), "{report:#?}");

    wait_for("the promotion", || rpc.member_promote(cluster.member_id(new)).is_ok());
    wait_for("the removal", || rpc.member_remove(old).is_ok());
    let report = doctor.until_reports(&format!("The --initial-cluster of m0, m2 {NOTE}"));
    let list = format!("m0={},m2={}", cluster.member(0).peer_url, cluster.member(new).peer_url);
    assert_contains(&report.get(NOTE).script.concat(), &list);
}
