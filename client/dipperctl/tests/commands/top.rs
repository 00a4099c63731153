//! `dipperctl top` ranks a flooding client first, and reports a client that does not read its watch.

use std::{
    process::{Command, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal};
use serde_json::Value;
use testkit::process::KillOnDrop;

use super::members::{DIPPERCTL, one};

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
    assert!(
        report["client"][0]["name"].as_str().unwrap().starts_with("127.0.0.1:"),
        "{report:#}"
    );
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
