//! Runs every command that `doctor` suggests, as printed, on a cluster in the state that prompts it. The finding must
//! go away, and writes must keep working.

use std::{fs, time::Duration};

use ::doctor::Command;
use dipper_client::{
    Client,
    etcdserverpb::{AlarmType, alarm_request::AlarmAction},
};
use serde_json::Value;
use testkit::{Cluster, Kind, ca::Authority, http::ask, ports::Port, request, rpc::block_on};

use super::harness::{Doctor, Finding, LOAD_CHECKS, STEADY, assert_writes_work, enable_auth, paste, start_replacement};
use crate::members::{DIPPERCTL, dipperctl, run, wait_for};

/// Returns the test that runs `command`. A new command does not compile until it is listed here.
#[expect(dead_code, reason = "only the exhaustive match matters")]
fn test_of(command: &Command) -> fn() {
    match command {
        Command::AddLearner { .. } | Command::Promote(_) => one_member_grows_to_three_without_refusing_a_write,
        Command::Remove(_) => unstarted_voter_and_dead_learner_are_removed,
        Command::Replace(_) => lost_member_is_replaced,
        Command::DisarmAlarms => corrupt_member_is_replaced_and_its_alarm_disarmed,
        Command::Undrain(_) => zones_are_diagnosed_through_a_drain_and_an_outage,
    }
}

fn assert_healthy(doctor: &Doctor, cluster: &Cluster) {
    doctor.until("3 healthy voting members", |report| {
        let has_no_advice = report.problems_except(&LOAD_CHECKS).is_empty() && report.find("voting member").is_none();
        report.find("All 3 members are running").is_some() && has_no_advice
    });
    assert_writes_work(&["--endpoints", cluster.client_url(0)]);
}

/// Adds a member without starting it.
fn add_member(cluster: &Cluster, flags: &str) {
    paste(&format!(
        "dipperctl --endpoints {} member add {flags}",
        cluster.client_url(0)
    ));
}

#[test]
fn one_member_grows_to_three_without_refusing_a_write() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[STEADY]);
    let endpoint = cluster.client_url(0).to_owned();
    let doctor = Doctor::at(&endpoint);
    for size in ["has 1 voting member,", "has 2 voting members,"] {
        let advice = doctor.until_offers(size, "member add");
        // With its placeholders, the command is a comment.
        assert_eq!(advice.paste(), "");
        let new = cluster.lay_out_newcomer();
        let command = advice.script.last().unwrap().trim_start_matches("# ");
        let command = command.replace("NAME", &format!("m{new}"));
        paste(&command.replace("http://HOST:2380", &cluster.member(new).peer_url));
        assert_writes_work(&["--endpoints", &endpoint]);

        cluster.member_mut(new).arguments.push(STEADY.to_owned());
        cluster.restart(new);
        doctor.until_offers(size, "member promote").paste();
        assert_writes_work(&["--endpoints", &endpoint]);
        doctor.until_gone(size);
    }
    assert_healthy(&doctor, &cluster);
}

#[test]
fn unstarted_voter_and_dead_learner_are_removed() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[STEADY]);
    let doctor = Doctor::at(cluster.client_url(0));
    let learner = cluster.lay_out_newcomer();
    add_member(
        &cluster,
        &format!("m3 --learner --peer-urls {}", cluster.member(learner).peer_url),
    );
    cluster.member_mut(learner).arguments.push(STEADY.to_owned());
    cluster.restart(learner);
    doctor.until_reports("All 4 members are running");
    wait_for("the learner to publish its name", || {
        dipperctl(&["--endpoints", cluster.client_url(0), "member", "list"]).contains(", m3, ")
    });
    cluster.kill(learner);
    let unused = Port::reserve();
    add_member(&cluster, &format!("m4 --peer-urls {}", unused.url()));

    let report = doctor.until("both removals", |report| report.commands().len() == 2);
    paste(&report.get("was added but has never started").accepted());
    assert_writes_work(&["--endpoints", cluster.client_url(0)]);
    paste(&report.get("m3 is unreachable").accepted());
    assert_healthy(&doctor, &cluster);
}

#[test]
fn lost_member_is_replaced() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[STEADY]);
    let doctor = Doctor::at(&cluster.endpoints());
    cluster.kill(2);
    let advice = doctor.until_offers("m2 is unreachable", "member replace");
    assert!(!advice.script.concat().contains(cluster.client_url(2)), "{advice:?}");
    // The member may merely be stopped, so pasting the advice must change nothing.
    assert_eq!(advice.paste(), "");
    let members = dipperctl(&["--endpoints", cluster.client_url(0), "member", "list"]);
    assert_eq!(members.lines().count(), 3, "{members}");
    let printed = paste(&advice.accepted());
    assert_writes_work(&["--endpoints", cluster.client_url(0)]);
    start_replacement(&mut cluster, 2, &printed);
    assert_healthy(&doctor, &cluster);
}

/// Also runs the console's form of the commands.
#[test]
fn replacing_a_member_that_then_returns_does_no_harm() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[STEADY]);
    cluster.kill(2);
    paste(&console_advice(&cluster, "m2 is unreachable").accepted());
    cluster.restart_ready(2);
    assert_writes_work(&["--endpoints", cluster.client_url(2)]);
    // The old member now responds at the peer URL of its replacement.
    paste(&console_advice(&cluster, "was added but has never started").accepted());
    assert_healthy(&Doctor::at(cluster.client_url(0)), &cluster);
}

/// Waits until the console shows a finding that contains `text` and has a command.
fn console_advice(cluster: &Cluster, text: &str) -> Finding {
    let mut advice = None;
    wait_for(text, || {
        let (path, headers) = (
            "/console/rpc/dipper.overview.Overview/Look",
            "Host: localhost\r\nX-Dipper-Console: 1\r\n",
        );
        let response = ask(cluster.client_url(0), "POST", path, headers, "{}", 1);
        let overview: Value = serde_json::from_str(&response.lines[0]).unwrap();
        let mut findings = overview["findings"].as_array().unwrap().iter().map(Finding::from_json);
        advice = findings.find(|finding| {
            finding.text.contains(text) && finding.accepted().lines().any(|line| !line.starts_with('#'))
        });
        advice.is_some()
    });
    advice.unwrap()
}

#[test]
fn corrupt_member_is_replaced_and_its_alarm_disarmed() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[STEADY]);
    let doctor = Doctor::at(cluster.client_url(0));
    let alarm = request::alarm(AlarmAction::Activate, cluster.member_id(2), AlarmType::Corrupt);
    block_on(async {
        let client = Client::builder().endpoints([cluster.client_url(0)]).lazy().unwrap();
        client
            .with_deadline(Duration::from_mins(1))
            .alarm_with(alarm)
            .await
            .unwrap();
    });
    cluster.member_mut(2).await_exit(Duration::from_mins(1));

    let printed = paste(
        &doctor
            .until_offers("the data of m2 is corrupt", "member replace")
            .accepted(),
    );
    start_replacement(&mut cluster, 2, &printed);
    doctor
        .until_offers("still active for the removed member", "alarm disarm")
        .paste();
    assert_healthy(&doctor, &cluster);
}

#[test]
fn zones_are_diagnosed_through_a_drain_and_an_outage() {
    const SURVIVES: &str = "survives the loss of any one zone. Voting members: 1 in a, 1 in b, 1 in c";
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[STEADY, "--zone=m0=a,m1=b,m2=c"]);
    let endpoint = cluster.client_url(0).to_owned();
    let doctor = Doctor::at(&endpoint);
    doctor.until_reports(SURVIVES);
    paste(&format!("dipperctl --endpoints {endpoint} zone prefer c a"));
    doctor.until_reports("The leader, m2, is in the preferred zone c");

    paste(&format!("dipperctl --endpoints {endpoint} zone drain c"));
    let report = doctor.until_reports("The leader, m0, is in the preferred zone a");
    assert_eq!(report.problems_except(&LOAD_CHECKS), [""; 0], "{report:#?}");
    report.get("All 3 members are running");
    doctor.until_reports("Without m2 (drained), the loss of zone a or b would stop the cluster");
    let in_console = console_advice(&cluster, "Zone c is drained");
    assert!(
        in_console.script.concat().ends_with(" zone undrain c"),
        "{in_console:?}"
    );

    cluster.kill(1);
    let report = doctor.until_reports("The quorum depends on a drained zone");
    report.get("Zone c is drained").paste();
    let report = doctor.until_reports("Without m1 (unavailable), the loss of zone a or c would stop the cluster");
    assert!(report.find("drained").is_none(), "{report:#?}");
    assert_writes_work(&["--endpoints", &endpoint]);

    // The zones are readable without a quorum.
    cluster.kill(2);
    doctor.until_reports("No quorum");
    cluster.restart(1);
    cluster.restart(2);
    doctor.until_reports(SURVIVES);
}

#[test]
fn commands_carry_the_tls_flags_and_the_user_but_not_the_password() {
    let mut cluster = Cluster::prepare_dipper(1, &["--bcrypt-cost=4"]);
    let directory = cluster.directory().join("the operator's $files");
    fs::create_dir(&directory).unwrap();
    let authority = Authority::new(&directory, "ca");
    let certified = authority.certify("", 1);
    let [ca, cert, key] =
        [authority.file(), certified.certificate, certified.key].map(|path| path.display().to_string());
    let (plain, endpoint) = (
        cluster.client_url(0).to_owned(),
        format!("https://{}", cluster.address(0)),
    );
    let member = cluster.member_mut(0);
    member.arguments = member
        .arguments
        .iter()
        .map(|flag| flag.replace(&plain, &endpoint))
        .collect();
    let server = ["--trusted-ca-file", &ca, "--cert-file", &cert, "--key-file", &key];
    member.arguments.extend(server.map(str::to_owned));
    member.spawn();
    let tls = ["--cacert", &ca, "--cert", &cert, "--key", &key];
    let flags = [&["--endpoints", &endpoint][..], &tls].concat();
    assert_writes_work(&flags);
    let unused = Port::reserve();
    let add = [
        "--command-timeout=1m",
        "member",
        "add",
        "new",
        "--learner",
        "--peer-urls",
        &unused.url(),
    ];
    dipperctl(&[&flags[..], &add].concat());
    enable_auth(&flags);

    let login = [&tls[..], &["--user", "root:secret"]].concat();
    let doctor = Doctor::at(&endpoint).with(&login);
    let advice = doctor.until_offers("has never started", "member remove");
    let printed = run(
        DIPPERCTL,
        &endpoint,
        &[&login[..], &["doctor", "--watch=0s"]].concat(),
        "",
    )
    .stdout;
    let printed = String::from_utf8(printed).unwrap();
    let lines: Vec<_> = printed.lines().map(str::trim_start).collect();
    assert!(
        advice.script.iter().all(|line| lines.contains(&line.as_str())),
        "{printed}"
    );
    assert!(!printed.contains("secret"), "{printed}");

    // The variable stands in for the password prompt.
    paste(&format!("export ETCDCTL_PASSWORD=secret\n{}", advice.accepted()));
    doctor.until_gone("has never started");
    assert_writes_work(&[&["--endpoints", &endpoint][..], &login].concat());
}
