//! `dipperctl top` ranks a flooding client first, and reports a client that does not read its watch.

use std::{
    io::{BufRead, BufReader, Read, Write},
    process::{Command, Stdio},
    time::Duration,
};

use dipper_client::Client;
use rustix::process::{Pid, Signal};
use serde_json::Value;
use testkit::{Kind, process::KillOnDrop};

use super::members::{DIPPERCTL, one, start};

/// Runs `top` for one interval and returns the report.
fn top(endpoint: &str, more: &[&str]) -> Value {
    let output = Command::new(DIPPERCTL)
        .args([
            "--endpoints",
            endpoint,
            "-w",
            "json",
            "top",
            "--interval",
            "2s",
            "--reports",
            "1",
        ])
        .args(more)
        .output()
        .unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn top_reports_flooding_client_and_lagging_watch() {
    let (server, client) = one().await;
    let watch = Command::new(DIPPERCTL)
        .args(["--endpoints", server.client_url(0), "watch", "--prefix", "large/"])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let watch = KillOnDrop(watch);
    while top(server.client_url(0), &[])["watches"] == 0 {}
    testkit::member::signal_child(Pid::from_child(&watch.0), Signal::STOP);
    // Write more than the socket buffers and HTTP/2 flow-control windows can hold.
    for number in 0..60 {
        client.put(format!("large/{number}"), vec![7; 1 << 20]).await.unwrap();
    }
    let flood = tokio::spawn({
        let client = client.clone();
        async move {
            loop {
                drop(client.put("/flood/of/keys", "1").await);
                drop(client.get("/flood/of/keys").await);
            }
        }
    });
    client.get("/seldom/a/b").await.unwrap();
    let report = tokio::task::block_in_place(|| top(server.client_url(0), &[]));
    assert_eq!(report["prefix"][0]["name"], "/flood/of/", "{report:#}");
    assert_eq!(report["key"][0]["name"], "/flood/of/keys");
    assert_eq!(report["client"][0]["name"], "127.0.0.1", "{report:#}");
    assert!(report["all"]["operations"].as_u64().unwrap() > 20, "{report:#}");
    assert_eq!(report["behind"][0]["key"], "large/", "{report:#}");

    let gets = tokio::task::block_in_place(|| top(server.client_url(0), &["--method", "range"]));
    assert_eq!(gets["method"].as_array().unwrap().len(), 1, "{gets:#}");
    assert!(gets["all"]["micros"].as_u64().unwrap() > 0 && gets["all"]["sent_bytes"].as_u64().unwrap() > 0);
    flood.abort();
    tokio::time::sleep(Duration::from_millis(50)).await;
    let quiet = tokio::task::block_in_place(|| top(server.client_url(0), &["--prefix", "/seldom/"]));
    assert_eq!(quiet["all"]["operations"], 0, "{quiet:#}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn short_connections_of_one_host_add_up_in_one_row() {
    let (server, _) = one().await;
    let url = server.client_url(0).to_owned();
    let flood = tokio::spawn(async move {
        for number in 0..1_000_000 {
            let client = Client::builder().endpoints([&url]).lazy().unwrap();
            drop(client.put(format!("jobs/{number}"), "").await);
        }
    });
    let report = tokio::task::block_in_place(|| top(server.client_url(0), &["--rows=1", "--prefix=jobs/"]));
    flood.abort();
    let (client, operations) = (&report["client"][0], &report["all"]["operations"]);
    assert!(operations.as_u64() > Some(1), "{report:#}");
    assert_eq!(&client["operations"], operations, "{report:#}");
    assert_eq!(client["method"], "Put");
    assert_eq!(client["prefix"], "jobs/");
}

#[test]
fn p_pauses_and_resumes_top() {
    let cluster = start(&Kind::Dipper, 1);
    let options = format!("--endpoints {} --command-timeout=1m", cluster.client_url(0));
    let line = format!("\"$CTL\" {options} top --interval=100ms");
    // `script` runs the line on a pseudo-terminal.
    let mut script = Command::new("timeout")
        .args(["--kill-after=5", "120", "script", "-qec", &line, "/dev/null"])
        .envs([("CTL", DIPPERCTL), ("SHELL", "/bin/sh")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut keys = script.stdin.take().unwrap();
    let mut screen = BufReader::new(script.stdout.take().unwrap());
    let mut read_until = |wanted: &str| {
        let mut drawn = Vec::new();
        while !drawn.ends_with(wanted.as_bytes()) {
            let read = screen.read_until(*wanted.as_bytes().last().unwrap(), &mut drawn);
            assert!(read.unwrap() > 0, "no {wanted:?} in {}", drawn.escape_ascii());
        }
        String::from_utf8(drawn).unwrap()
    };
    read_until("p to pause");
    keys.write_all(b"p").unwrap();
    read_until("p to resume");
    // This report takes 20 of the paused command's intervals.
    top(cluster.client_url(0), &[]);
    keys.write_all(b"p").unwrap();
    let while_paused = read_until("p to pause");
    assert!(!while_paused.contains("OPS/S"), "{while_paused:?}");
    read_until("OPS/S");
    keys.write_all(b"q").unwrap();
    screen.read_to_end(&mut Vec::new()).unwrap();
    assert!(script.wait().unwrap().success());
}
