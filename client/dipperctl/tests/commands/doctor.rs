//! Tests that `dipperctl doctor` reports real problems, names the affected member, and raises no false alarms.

use std::process::{Command, Output};

use dipper_client::{Client, TestServer};
use testkit::programs;

use super::members::{DIPPERCTL, Members};

/// Topics of the findings that a busy test machine can cause even in a healthy cluster.
const LOAD_TOPICS: [&str; 6] = ["leader", "disk", "network", "processor", "load", "clocks"];

fn doctor(endpoint: &str) -> (Output, Vec<serde_json::Value>) {
    let output = Command::new(DIPPERCTL)
        .args(["--endpoints", endpoint, "doctor", "--watch", "500ms", "-w", "json"])
        .output()
        .unwrap();
    let findings = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output, findings)
}

/// Returns the texts of the findings with the verdict `BAD`.
fn problems(findings: &[serde_json::Value]) -> Vec<&str> {
    let bad = findings.iter().filter(|finding| finding["verdict"] == "BAD");
    bad.map(|finding| finding["text"].as_str().unwrap()).collect()
}

/// Like [`problems`], but omits the topics in `ignored`.
fn problems_except<'a>(findings: &'a [serde_json::Value], ignored: &[&str]) -> Vec<&'a str> {
    let is_checked = |finding: &&serde_json::Value| !ignored.contains(&finding["about"].as_str().unwrap());
    let checked = findings.iter().filter(is_checked).map(std::slice::from_ref);
    checked.flat_map(problems).collect()
}

#[test]
fn doctor_reports_flag_mismatch_and_dead_member() {
    check_flag_mismatch_and_dead_member(&LOAD_TOPICS);
}

#[tokio::test]
#[ignore = "make test-faults: asserts that fsync and network latency are low"]
async fn doctor_has_no_false_positives_on_a_quiet_machine() {
    check_flag_mismatch_and_dead_member(&[]);
    let (server, _client) = test_server_with_a_key().await;
    let (output, findings) = doctor(server.endpoint());
    assert!(output.status.success(), "{findings:#?}");
}

fn check_flag_mismatch_and_dead_member(ignored: &[&str]) {
    let mut members =
        Members::start_with(|at| ["--election-timeout=700", "--heartbeat-interval=30"][usize::from(at > 0)]);
    let (output, findings) = doctor(&members.urls[0]);
    assert_eq!(output.status.code(), Some(1));
    let differs = "--election-timeout differs: 500 at m1, m2; 700 at m0";
    assert_eq!(problems_except(&findings, ignored), [differs], "{findings:#?}");
    let about: Vec<_> = findings
        .iter()
        .map(|finding| finding["about"].as_str().unwrap())
        .collect();
    for topic in [
        "members",
        "leader",
        "version",
        "disk",
        "network",
        "processor",
        "load",
        "clocks",
        "files",
        "space",
        "backups",
    ] {
        assert!(about.contains(&topic), "{topic} is not in {about:?}");
    }
    members.kill(2);
    let (_, findings) = doctor(&members.urls[0]);
    let problems = problems(&findings);
    assert!(
        problems
            .iter()
            .any(|text| text.starts_with("m2 does not answer at http://127.0.0.1:")),
        "{problems:?}"
    );
    assert!(
        !problems.iter().any(|text| text.starts_with("only")),
        "2 of 3 members are a quorum: {problems:?}"
    );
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
    let (output, findings) = doctor(server.endpoint());
    assert!(!findings.is_empty(), "{output:?}");
    assert!(problems_except(&findings, &LOAD_TOPICS).is_empty(), "{findings:#?}");
    assert_eq!(output.status.success(), problems(&findings).is_empty(), "{findings:#?}");
    drop(server);
    assert!(
        client
            .with_deadline(std::time::Duration::from_millis(200))
            .status()
            .await
            .is_err()
    );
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
