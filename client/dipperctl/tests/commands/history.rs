//! `dipperctl history` and `get --at`: the authors of changes and past values.

use std::process::Command;

use serde_json::Value;
use testkit::text::assert_contains;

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
    // A command that is given a time says how it understood it, and an empty result says why.
    let has_time = args.contains(&"--at") || args.contains(&"--since");
    let notes = usize::from(has_time) + usize::from(stdout.is_empty());
    assert_eq!(stderr.lines().count(), notes, "{args:?}: {stderr}");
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
    let now = host::unix_ms() + 1;
    tokio::time::sleep(std::time::Duration::from_millis(30)).await;
    client.put("z", "later").await.unwrap();
    let at = format!("--at=@{}.{:03}", now / 1000, now % 1000);
    assert!(dipperctl(&["--endpoints", server.client_url(0), "get", "z", &at]).contains("found"));
}

/// Returns standard output and standard error of a command line that succeeds.
fn streams(program: &str, endpoint: &str, line: &str) -> (String, String) {
    let output = super::members::run(program, endpoint, &line.split(' ').collect::<Vec<_>>(), "");
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(output.status.success(), "{line}: {stderr}");
    (stdout, stderr)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn history_reports_omitted_changes_and_empty_results() {
    let (server, client) = one().await;
    // More changes than one request returns. They have the revisions 2 to 121.
    for version in 0..120 {
        client.put("k", version.to_string()).await.unwrap();
    }
    let check = |args: &str, first: i64, note: &str| {
        let (stdout, stderr) = streams(DIPPERCTL, server.client_url(0), &format!("-w json history {args}"));
        let revision = |line: &str| {
            serde_json::from_str::<Value>(line).unwrap()["revision"]
                .as_i64()
                .unwrap()
        };
        assert!(stdout.lines().map(revision).eq(first..122), "{args}: {stdout}");
        assert!(stderr.contains(note), "{args}: {stderr}");
        assert_eq!(stderr.contains("Showing"), note.contains("Showing"), "{args}: {stderr}");
    };
    check("k", 112, "Showing the last 10 changes; there are older ones");
    check("k --since 1h", 2, "");
    check("k --limit 0", 2, "");
    check("k --limit 120", 2, "");
    check(
        "k --limit 119 --since 1h",
        3,
        "Showing the last 119 changes; there are older",
    );
    check("k --prefix", 2, "");
    check("k --prefix --limit 120", 2, "");
    check(
        "k --prefix --limit 1",
        121,
        "Showing the last change; there are 120 in all",
    );
    check(
        "x",
        122,
        r#"No changes to the key "x" in the history. For the keys that start"#,
    );
    check(
        "x --prefix --since 1h",
        122,
        r#"No changes to keys with the prefix "x" since 2"#,
    );
    check("k --hex --limit 0", 2, "history ignores --hex");
    // The last change must be older than `--since`.
    let written_ms = host::unix_ms();
    super::members::wait_for("the clock advances", || host::unix_ms() > written_ms + 1);
    check("k --since now", 122, "It last changed in revision 121");

    client.compact(120).await.unwrap();
    check(
        "k --limit 2",
        120,
        "Showing the last 2 changes; there may be older ones",
    );
    let (stdout, stderr) = streams(DIPPERCTL, server.client_url(0), "history k");
    assert_contains(&stdout, "  the previous value is not in the history\n+ 118\n");
    assert!(stderr.contains("the cluster has compacted"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn get_reports_omitted_keys_and_ignored_arguments() {
    let (server, client) = one().await;
    for key in ["a/1", "a/2", "a/3"] {
        client.put(key, "v").await.unwrap();
    }
    let directory = tempfile::tempdir().unwrap();
    let etcdctl = directory.path().join("etcdctl");
    std::os::unix::fs::symlink(DIPPERCTL, &etcdctl).unwrap();
    for (args, note) in [
        ("a/ --prefix --limit 3", ""),
        ("b -w json", ""),
        ("a/ --prefix --limit 2", "Showing 2 of 3 keys because of --limit"),
        (
            "a/ --prefix --limit 1 --min-mod-rev 3",
            "Showing 1 of the matching keys because of --limit",
        ),
        (
            "a/ --prefix --min-mod-rev 9",
            "No key matches the revision filters; without them, the range has 3",
        ),
        ("a/3 --rev 2", r#"No key "a/3" at revision 2"#),
        ("b --prefix", r#"No keys with the prefix "b""#),
        ("a/2 a/1", r#"No keys: the range end "a/1" does not sort after "a/2""#),
        (
            "a/1 a/2 a/3",
            "Warning: get takes a key and a range end, and ignores further arguments",
        ),
        ("a/1 --rev=-1", "Warning: a negative --rev reads the latest revision"),
        (
            "a/1 -w fields --count-only --min-mod-rev 9",
            "Warning: the count ignores --limit and the revision filters",
        ),
        (
            "a/1 --identity key.txt",
            "Warning: --identity has no effect without --from",
        ),
    ] {
        let run = |program| streams(program, server.client_url(0), &format!("get {args}"));
        let (stdout, stderr) = run(DIPPERCTL);
        assert_eq!(stderr.trim_end(), note, "{args}");
        assert_eq!(run(etcdctl.to_str().unwrap()), (stdout, String::new()), "{args}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn last_changes_of_a_prefix_are_found_without_reading_its_whole_history() {
    let (server, client) = one().await;
    for key in ["quiet/a", "quiet/b", "quiet/c"] {
        client.put(key, "1").await.unwrap();
    }
    for _ in 0..6 {
        futures_util::future::try_join_all((0..200).map(|_| client.put("busy/a", "1").send()))
            .await
            .unwrap();
    }
    for (prefix, revisions, note) in [
        ("busy/", [1203, 1204], "there are older ones"),
        ("quiet/", [3, 4], "there are 3 in all"),
    ] {
        let line = format!("-w json history {prefix} --prefix --limit 2");
        let (stdout, stderr) = streams(DIPPERCTL, server.client_url(0), &line);
        let shown = stdout
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap()["revision"].clone());
        assert!(shown.eq(revisions), "{stdout}");
        assert!(stderr.contains(note), "{stderr}");
    }
}
