//! The comparison of all keys, with which `follow` and `move` begin.

use std::{
    io::{BufRead, BufReader},
    process::{Command, Stdio},
    time::Duration,
};

use serde_json::Value;
use testkit::{Cluster, Kind, copies::State, proxy::Proxy};

use super::{
    follow::Following,
    members::{DIPPERCTL, dipperctl, run},
    move_limits::Single,
};

/// Writes `keys` in one revision.
async fn put_all(member: &Single, keys: &[String]) {
    let puts = (keys.iter()).fold(member.client.txn(), |txn, key| txn.then_put(key.clone(), "v"));
    puts.await.unwrap();
}

fn numbered(keys: usize) -> Vec<String> {
    (0..keys).map(|number| format!("key/{number:03}")).collect()
}

#[tokio::test]
async fn follow_starts_even_if_the_first_page_takes_longer_than_the_command_timeout() {
    let source = Single::start(Kind::Dipper);
    for key in numbered(16) {
        source.client.put(key, vec![1; 100_000]).await.unwrap();
    }
    let destination = source.destination(&Kind::Dipper, &[]);
    source.client.put("last", "1").await.unwrap();
    let link = Proxy::start(source.url.trim_start_matches("http://"), Duration::ZERO);
    link.limit_connection_rate(1_000_000);
    let mut following = Following::start(&["--endpoints", &link.url(), "--command-timeout=1s", &destination.url]);
    following.wait_for_catch_up(&source.client, &destination.client).await;
    State::of(&destination.url).assert_copies(&State::of(&source.url));
}

#[tokio::test]
async fn move_on_a_slow_link_says_why_it_waits_and_switches_with_a_longer_pause() {
    let source = Single::start(Kind::Dipper);
    put_all(&source, &numbered(3)).await;
    let destination = source.destination(&Kind::Dipper, &[]);
    let expected = State::of(&source.url);
    let link = Proxy::start(source.url.trim_start_matches("http://"), Duration::ZERO);
    link.set_round_trip_ms(550);
    let arguments = ["--endpoints", &link.url(), "move", &destination.url];
    let mut command = Command::new("timeout");
    command.args(["120", DIPPERCTL]).args(arguments);
    command.arg("--max-pause=6s").stderr(Stdio::piped());
    let mut waiting = command.spawn().unwrap();
    let mut lines = BufReader::new(waiting.stderr.take().unwrap()).lines();
    let has_explained = lines.any(|line| line.unwrap().contains("exceeds --max-pause (6s)"));
    run("kill", "", &[&waiting.id().to_string()], "");
    waiting.wait().unwrap();
    assert!(has_explained);
    dipperctl(&[&arguments[..], &["--max-pause=60s"]].concat());
    State::of(&destination.url).assert_copies(&expected);
}

/// etcd's work for a page grows with the number of keys in its range, so open ranges would make `move` quadratic.
#[tokio::test]
async fn source_is_asked_for_an_open_range_only_on_the_last_page() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("audit.log");
    let flag = format!("--audit-log={}", log.display());
    let source = Single::of(Cluster::start(Kind::Dipper, 1, &[&flag]));
    put_all(&source, &numbered(120)).await;
    let destination = source.destination(&Kind::Dipper, &[]);
    source.move_to(&destination);
    let log = std::fs::read_to_string(log).unwrap();
    let lines = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    // The alarm closes the source. Later lines come from this test's comparison.
    let pages = lines
        .take_while(|line| line["operation"] != "Alarm")
        .filter(|line| line["operation"] == "Range" && line["at_revision"] == 2);
    let ends: Vec<_> = pages.filter_map(|line| line.get("range_end").cloned()).collect();
    assert_eq!(ends, ["key/015\0", "key/015\0", "key/047\0", "key/111\0", "\0"]);
}

#[tokio::test]
async fn key_that_only_one_cluster_has_is_found_at_the_bounds_of_a_page() {
    // The keys fill the first two pages exactly.
    let (original, keys) = (Single::start(Kind::Dipper), numbered(48));
    put_all(&original, &keys).await;
    let destination = original.destination(&Kind::Dipper, &[]);
    for odd in ["key/014+", "key/015", "key/015+", "key/047", "key/047+"] {
        let mut others: Vec<_> = keys.iter().filter(|key| *key != odd).cloned().collect();
        if others.len() == keys.len() {
            others.push(odd.to_owned());
        }
        let source = Single::start(Kind::Dipper);
        put_all(&source, &others).await;
        let output = source.refused_move_to(&destination);
        assert!(
            output.contains("the clusters differ") && output.contains(&format!("{odd:?}")),
            "{odd}: {output}"
        );
    }
}
