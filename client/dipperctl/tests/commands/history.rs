//! `dipperctl history` and `get --at`: the authors of changes and past values.

use std::process::Command;

use serde_json::Value;

use super::members::{DIPPERCTL, dipperctl, one, start_member};

fn run(endpoint: &str, args: &[&str]) -> String {
    let output = Command::new(DIPPERCTL)
        .args(["--endpoints", endpoint])
        .args(args)
        .output()
        .unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    if !output.status.success() {
        assert!(
            stdout.is_empty() && stderr.starts_with("Error: "),
            "{args:?}: {stdout}{stderr}"
        );
        return stderr;
    }
    // A command that is given a time says how it understood it, and nothing else.
    let has_time = args.contains(&"--at") || args.contains(&"--since");
    assert_eq!(stderr.lines().count(), usize::from(has_time), "{args:?}: {stderr}");
    assert_eq!(stderr.contains("Z is revision "), has_time, "{args:?}: {stderr}");
    stdout
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn history_shows_authors_diffs_and_past_values() {
    let (server, client) = one().await;
    let run = |args: &[&str]| tokio::task::block_in_place(|| run(server.client_url(0), args));
    client.put("app/size", "small").await.unwrap();
    std::thread::sleep(std::time::Duration::from_millis(30));
    let between = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap();
    let between = format!("@{}.{:03}", between.as_secs(), between.subsec_millis());
    std::thread::sleep(std::time::Duration::from_millis(30));
    for line in ["user add root:pw", "user grant-role root root", "auth enable"] {
        run(&line.split(' ').collect::<Vec<_>>());
    }
    let by_root = |args: &[&str]| run(&[&["--user", "root:pw"], args].concat());
    by_root(&["put", "app/size", "large"]);
    by_root(&["del", "app/size"]);
    by_root(&["put", "app/other", "1"]);

    let history = by_root(&["history", "app/size"]);
    let lines: Vec<&str> = history.lines().filter(|line| !line.is_empty()).collect();
    let [first, "+ small", second, "- small", "+ large", third, "- large"] = lines[..] else {
        panic!("{history}");
    };
    assert!(first.contains(" put from 127.0.0.1:"), "{history}");
    assert!(second.contains(" put by root from 127.0.0.1:"), "{history}");
    assert!(third.contains(" deleted by root from 127.0.0.1:"), "{history}");

    for size in 1..=3 {
        let value = "v".repeat(60_000 + size);
        for _ in 0..10 {
            by_root(&["put", "large", &value]);
        }
    }
    let large = by_root(&["-w", "json", "history", "large", "--limit", "30"]);
    assert_eq!(
        large.lines().count(),
        30,
        "a history too large for one response is paginated"
    );

    let all = by_root(&["-w", "json", "history", "--prefix", "app/", "--since", &between]);
    let all: Vec<Value> = all.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let kinds: Vec<_> = all.iter().map(|change| change["type"].as_str().unwrap()).collect();
    assert_eq!(kinds, ["PUT", "DELETE", "PUT"], "{all:?}");
    assert!(all.iter().all(|change| change["user"] == "root"), "{all:?}");

    assert_eq!(by_root(&["get", "app/size", "--at", &between]), "app/size\nsmall\n");
    assert_eq!(by_root(&["get", "app/size", "--at", "now"]), "");
    let too_early = by_root(&["get", "app/size", "--at", "a year ago"]);
    assert!(too_early.contains("no history before"), "{too_early}");
    let invalid_time = by_root(&["get", "app/size", "--at", "soon"]);
    assert!(invalid_time.contains("\"soon\" is not a valid time"), "{invalid_time}");
    let future = by_root(&["get", "app/size", "--at", "10 minutes"]);
    assert!(future.contains("is in the future"), "{future}");
    assert_eq!(by_root(&["get", "app/other", "--at", "-0s"]), "app/other\n1\n");
    assert!(run(&["history", "app/size"]).contains("user name is empty"));
}

#[tokio::test(flavor = "multi_thread")]
async fn time_is_resolved_after_a_delete_that_is_too_large_for_a_response() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = format!("--data-dir={}", directory.path().join("data").display());
    let (server, client) = start_member(&[&data_dir, "--memory-budget=32MiB"]);
    // The first delete exceeds tonic's default message size, and the second the member's limit.
    for keys in [6, 10] {
        for key in 0..keys {
            client.put(format!("a/{key}"), vec![0; 1 << 20]).await.unwrap();
        }
        client.delete("a/").prefix().await.unwrap();
    }
    for _ in 0..3 {
        client.put("z", "found").await.unwrap();
    }
    let now = doctor::unix_ms() + 1;
    tokio::time::sleep(std::time::Duration::from_millis(30)).await;
    client.put("z", "later").await.unwrap();
    let at = format!("--at=@{}.{:03}", now / 1000, now % 1000);
    assert!(dipperctl(&["--endpoints", server.client_url(0), "get", "z", &at]).contains("found"));
}
