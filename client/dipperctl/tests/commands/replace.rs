//! `member replace` on a single machine: the printed command starts the new member next to the old one.

use std::{
    io::{BufRead as _, BufReader, Read as _},
    path::Path,
    process::{Command, Stdio},
};

use testkit::{Cluster, Kind, ports::Port, text::assert_contains};

use super::members::{DIPPERCTL, Members};

fn port_of(url: &str) -> u16 {
    url.rsplit(':').next().unwrap().parse().unwrap()
}

/// Reserves a peer port, and the client port that `member replace` derives from it.
fn reserve_ports(old_client: u16, old_peer: u16) -> (Port, Port) {
    let reserved = (0..1000).find_map(|_| {
        let peer = Port::reserve();
        let client = old_client.wrapping_add(peer.number().wrapping_sub(old_peer));
        let client = Some(client).filter(|&port| port >= 1024).and_then(Port::try_reserve)?;
        Some((peer, client))
    });
    reserved.expect("a free pair of ports")
}

#[test]
fn member_replace_prints_command_that_works_on_the_same_host() {
    let members = Members::start();
    let endpoints = members.urls.join(",");
    let list = Command::new(DIPPERCTL)
        .args(["--endpoints", &endpoints, "member", "list"])
        .output()
        .unwrap();
    let list = String::from_utf8(list.stdout).unwrap();
    let old: Vec<&str> = list
        .lines()
        .find(|line| line.contains(" m1, "))
        .unwrap()
        .split(", ")
        .collect();
    let (peer, _client) = reserve_ports(port_of(old[4]), port_of(old[3]));
    let url = peer.url();
    let mut replace = Command::new(DIPPERCTL)
        .args([
            "--endpoints",
            &members.urls[1],
            "member",
            "replace",
            "m1",
            "--peer-urls",
            &url,
        ])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdout = BufReader::new(replace.stdout.take().unwrap());
    let mut stderr = BufReader::new(replace.stderr.take().unwrap());
    let mut line = String::new();
    stderr.read_line(&mut line).unwrap();
    assert_eq!(
        line,
        format!("Waiting for the new member: {url} is unreachable. Start it as shown above ...\n")
    );
    let mut command = String::new();
    while !(command.contains("dipper \\") && command.ends_with("\n\n")) {
        assert_ne!(stdout.read_line(&mut command).unwrap(), 0, "{command}");
    }
    let command = &command[command.find("dipper \\").unwrap()..];
    let directory = tempfile::tempdir().unwrap();
    let programs = Path::new(DIPPERCTL).parent().unwrap().display().to_string();
    let mut new = Command::new("sh")
        .args(["-c", &format!("exec {command}")])
        .env("PATH", programs + ":" + &std::env::var("PATH").unwrap())
        .current_dir(&directory)
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let (mut end, mut progress) = (String::new(), String::new());
    stdout.read_to_string(&mut end).unwrap();
    stderr.read_to_string(&mut progress).unwrap();
    let status = replace.wait().unwrap();
    new.kill().unwrap();
    new.wait().unwrap();
    assert!(status.success() && end.contains(" has replaced "), "{end}{progress}");
}

#[test]
fn member_list_waits_until_the_members_are_the_named_voters() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    cluster.add_newcomer(true);
    let members = cluster.rpc(0).member_list().unwrap().members;
    let learner = members.iter().find(|member| member.is_learner).unwrap().id;
    let mut command = Command::new("timeout");
    command.args([
        "60",
        DIPPERCTL,
        "--endpoints",
        cluster.client_url(0),
        "member",
        "list",
        "--wait-for=m0",
    ]);
    let mut waiting = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut notes = BufReader::new(waiting.stderr.take().unwrap()).lines();
    assert_contains(&notes.next().unwrap().unwrap(), &format!("{learner:x} (unstarted)"));
    assert!(waiting.try_wait().unwrap().is_none());
    cluster.rpc(0).member_remove(learner).unwrap();
    let output = waiting.wait_with_output().unwrap();
    assert!(output.status.success());
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().count(), 1);
}
