//! `dipperctl zone` against a cluster with one member in each of the zones `a`, `b` and `c`.

use std::time::Duration;

use dipper_client::cluster::ZoneListResponse;
use prost::Message as _;
use serde_json::{Value, json};
use testkit::{Cluster, Kind, text::assert_contains};

use super::members::{DIPPERCTL, dipperctl, refusal, run, wait_for};

/// Allows for a loaded machine.
const TIMEOUT: &str = "--command-timeout=20s";
/// Keeps a loaded machine from causing an election.
const STABLE: &str = "--election-timeout=3000";

fn start(flags: &[&str]) -> Cluster {
    let cluster = Cluster::start(Kind::Dipper, 3, &[&["--zone=m0=a,m1=b,m2=c"], flags].concat());
    wait_for("the labels", || !zone(cluster.client_url(0), "list").contains("(none)"));
    cluster
}

fn arguments<'a>(endpoints: &'a str, line: &'a str) -> Vec<&'a str> {
    let first = ["--endpoints", endpoints, TIMEOUT, "zone"];
    first.into_iter().chain(line.split(' ')).collect()
}

fn zone(endpoints: &str, line: &str) -> String {
    dipperctl(&arguments(endpoints, line))
}

#[track_caller]
fn assert_refused(endpoints: &str, line: &str, words: &str) {
    let printed = refusal(&arguments(endpoints, line));
    assert!(printed.contains(words), "{line}: {printed}");
}

fn list(endpoints: &str) -> Value {
    serde_json::from_str(&zone(endpoints, "list -w json")).unwrap()
}

#[test]
fn zones_and_preferences_are_printed_in_every_format() {
    let cluster = start(&[]);
    let at = cluster.client_url(0);
    assert_eq!(zone(at, "prefer c a"), "Preferred leader zones: c, a\n");
    let simple = zone(at, "list");
    let rows: Vec<Vec<_>> = simple.lines().map(|line| line.split(", ").collect()).collect();
    let without_leader: Vec<_> = rows
        .iter()
        .map(|row| [&row[..4], &row[5..]].concat().join(" "))
        .collect();
    assert_eq!(
        without_leader,
        ["a active 2 1 m0", "b active - 1 m1", "c active 1 1 m2"]
    );
    assert!(zone(at, "list -w table").contains("| ZONE | STATUS | PREFERENCE | VOTERS | LEADER | MEMBERS |"));
    let fields = zone(at, "list -w fields");
    assert_contains(&fields, "\"Preferred\" : \"c\" \"a\"\n");
    assert_contains(&fields, "\"m1\"\n\"Zone\" : \"b\"\n");
    let json = list(at);
    assert_eq!(
        (&json["preferred"], &json["members"][1]["zone"]),
        (&json!(["c", "a"]), &json!("b"))
    );
    let encoded = run(DIPPERCTL, at, &[TIMEOUT, "zone", "list", "-w", "protobuf"], "").stdout;
    let decoded = ZoneListResponse::decode(&encoded[..]).unwrap();
    assert_eq!(json["members"][2]["ID"], decoded.members[2].id);

    for (line, words) in [
        ("prefer", "required"),
        ("prefer a --none", "cannot be used with"),
        ("prefer b -w table", "table not supported"),
        ("prefer b x", "no member is in zone \"x\"; the zones are a, b, c"),
        ("drain x", "no member is in zone \"x\"; the zones are a, b, c"),
        ("undrain x", "no member is in zone \"x\"; the zones are a, b, c"),
    ] {
        assert_refused(at, line, words);
    }
    assert_eq!(list(at)["preferred"], json!(["c", "a"]));
    assert_eq!(zone(at, "prefer --none"), "No zone is preferred for the leader\n");
    assert_eq!(list(at)["preferred"], Value::Null);
}

#[test]
fn drain_needs_force_while_a_voter_in_another_zone_is_down() {
    let mut cluster = start(&["--drain-delay=0s", STABLE]);
    let leader = cluster.await_leader(Duration::from_mins(1));
    let (up, down) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(down);
    let (at, drained) = (cluster.client_url(up), ["a", "b", "c"][leader]);
    // Each command waits a whole timeout for the voter that is down. The timeout is therefore short, and a command that
    // exceeds it elsewhere is repeated.
    let await_drain = |flags: &[&str], exit_code: i32, words: &str| {
        let arguments = [&["--command-timeout=2s", "zone", "drain", drained], flags].concat();
        wait_for(words, || {
            let output = run(DIPPERCTL, at, &arguments, "");
            let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            println!("{printed}");
            output.status.code() == Some(exit_code) && printed.contains(words)
        });
    };
    await_drain(&[], 1, &format!("voters that are down: m{down} at"));
    assert_eq!(list(at)["drained"], Value::Null);

    await_drain(&["--force"], 0, &format!("Zone {drained} is drained"));
    let zones = list(at);
    assert_eq!(zones["drained"], json!([drained]));
    assert_eq!(zones["leader"], zones["members"][up]["ID"]);
}

#[test]
fn zone_stays_drained_after_a_timeout_and_force_cannot_drain_a_quorum() {
    // A member reports a remaining client until its delay has passed.
    let cluster = start(&["--drain-delay=10m", STABLE]);
    let leader = cluster.await_leader(Duration::from_mins(1));
    let at = cluster.client_url(leader);
    let [first, second] = [1, 2].map(|offset| ["a", "b", "c"][(leader + offset) % 3]);
    let timed_out = format!("zone {first} is not empty after 1s");
    assert_refused(at, &format!("drain {first} --timeout=1s"), &timed_out);
    assert_refused(at, &format!("drain {second} --force"), "would not be a quorum");
    assert_eq!(list(at)["drained"], json!([first]));
    assert_eq!(
        zone(at, &format!("undrain {first}")),
        format!("Zone {first} is in service\n")
    );
    assert_eq!(list(at)["drained"], Value::Null);
}

#[test]
fn cluster_without_zones_lists_its_members_and_explains_refusals() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let at = cluster.client_url(0);
    assert_eq!(zone(at, "list"), "(none), active, -, 1, m0, m0\n");
    for line in ["prefer a", "drain a", "undrain a"] {
        assert_refused(at, line, "zones are not enabled: start the members with --zone");
    }
}
