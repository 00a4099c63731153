//! The cluster that the crate offers to applications' tests.

use std::{
    env, fs,
    io::{BufRead, BufReader},
    net::TcpStream,
    process::{Command, Stdio},
};

use dipper_client::{ServerError, TestCluster, TestClusterBuilder};
use testkit::{process::KillOnDrop, programs};

use crate::local_server::{WAIT, connect};

fn builder() -> TestClusterBuilder {
    TestCluster::builder().program(programs::dipper())
}

#[tokio::test]
async fn test_cluster_takes_flags_and_survives_kills_and_restarts() {
    let mut cluster = builder()
        .flag("--max-txn-ops=1")
        .flag("--log-level=error")
        .start()
        .await
        .unwrap();
    let client = connect(&cluster.endpoints().join(",")).await;
    client.put("k", "v").await.unwrap();
    let error = client.txn().then_get("a").then_get("b").await.unwrap_err();
    assert_eq!(error.row(), Some(&ServerError::TooManyOps));

    let first = cluster.ready().await.unwrap();
    cluster.kill(first).unwrap();
    let second = cluster.ready().await.unwrap();
    assert_ne!(first, second);
    cluster.kill(second).unwrap();
    assert!(cluster.ready().await.unwrap_err().to_string().contains("quorum"));
    (0..3).for_each(|member| cluster.restart(member).unwrap());
    cluster.ready().await.unwrap();
    assert_eq!(client.get("k").await.unwrap().kvs[0].value, "v");

    cluster.restart(3).unwrap_err();
    let directory = cluster.log(0).parent().unwrap().to_owned();
    let usage = testkit::process::stdout(Command::new("du").arg("-sk").arg(&directory));
    let kib: u64 = usage.split_whitespace().next().unwrap().parse().unwrap();
    assert!(kib < 16 << 10, "three members take {kib} KiB");
    drop(cluster);
    assert!(!directory.exists());
}

#[tokio::test]
async fn test_cluster_reports_bad_settings() {
    builder().members(0).start().await.unwrap_err();
    let error = builder().flag("--max-txn-ops=many").start().await.unwrap_err();
    assert!(error.to_string().contains("max-txn-ops"), "{error}");
}

#[tokio::test]
async fn test_cluster_ends_with_a_killed_process() {
    const IS_VICTIM: &str = "DIPPER_TEST_IS_VICTIM";
    if env::var_os(IS_VICTIM).is_some() {
        let cluster = builder().members(1).start().await.unwrap();
        eprintln!("{}", cluster.endpoints()[0]);
        std::io::stdin().read_line(&mut String::new()).unwrap();
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["test_cluster_ends_with_a_killed_process", "--nocapture"]);
    command.env(IS_VICTIM, "1").env("TMPDIR", directory.path());
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut victim = KillOnDrop(command.spawn().unwrap());
    let url = BufReader::new(victim.0.stderr.take().unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap();
    let address = url.strip_prefix("http://").expect(&url);
    TcpStream::connect(address).unwrap();
    drop(victim);
    WAIT.until("the member's end", || TcpStream::connect(address).is_err());
    WAIT.until("no files", || fs::read_dir(&directory).unwrap().next().is_none());
}
