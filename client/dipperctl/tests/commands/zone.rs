//! `dipperctl zone` against a cluster with one member in each of the zones `a`, `b` and `c`.

use dipper_client::cluster::ZoneListResponse;
use prost::Message as _;
use serde_json::{Value, json};
use testkit::{Cluster, Kind};

use super::members::{DIPPERCTL, dipperctl, refusal, run, wait_for};

/// Allows for a loaded machine.
const TIMEOUT: &str = "--command-timeout=20s";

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
    assert!(
        fields.contains("\"Preferred\" : \"c\" \"a\"\n") && fields.contains("\"m1\"\n\"Zone\" : \"b\"\n"),
        "{fields}"
    );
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
fn cluster_without_zones_lists_its_members_and_explains_refusals() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let at = cluster.client_url(0);
    assert_eq!(zone(at, "list"), "(none), active, -, 1, m0, m0\n");
    for line in ["prefer a", "drain a", "undrain a"] {
        assert_refused(at, line, "zones are not enabled: start the members with --zone");
    }
}
