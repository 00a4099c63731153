//! Generates the tables of docs/reference/contract.md, which list the RPCs, flags, commands and metrics of etcd 3.7 that
//! Dipper does not support, by probing a running cluster and the binaries.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Command,
};

use api::rpc::Rpc;
use raft_node::config::{Effect, FLAGS};
use testkit::{
    http::ask,
    manual::{assert_parts, prose, table},
};

use super::members::{DIPPERCTL, Members};

const COMMANDS: &str = include_str!("contract/commands");
const METRICS: &str = include_str!("contract/metrics");

/// Parses lines of the form `name` or `name: reason`. A reason marks the name as unsupported and explains why.
fn rows(text: &'static str) -> impl Iterator<Item = (&'static str, Option<&'static str>)> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| {
        line.split_once(": ")
            .map_or((line, None), |(name, why)| (name, Some(why)))
    })
}

/// The names that Dipper does not support, grouped by the reason.
#[derive(Default)]
struct Gaps(Vec<(String, Vec<String>)>);

impl Gaps {
    /// Adds `name` unless it is supported.
    fn add(&mut self, name: &str, why_not: Option<&str>) {
        let Some(why) = why_not else { return };
        let name = format!("`{name}`");
        match self.0.iter_mut().find(|(reason, _)| reason == why) {
            Some((_, names)) => names.push(name),
            None => self.0.push((why.to_owned(), vec![name])),
        }
    }

    fn table(&self, heading: &str) -> String {
        let rows = self.0.iter().map(|(why, names)| [names.join(", "), prose(why)]);
        table([heading, "Reason"], rows)
    }
}

/// Returns the reason for each unsupported RPC, by its method in lower case.
fn calls(gaps: &mut Gaps, members: &Members) -> BTreeMap<String, String> {
    let mut unsupported = BTreeMap::new();
    for rpc in Rpc::ALL.iter().filter(|rpc| !rpc.service().starts_with("dipper.")) {
        // Probe only unary RPCs. The streaming, lock and election RPCs are known to be supported, and calling them
        // would block. An unsupported RPC explains why in its error message.
        let is_unary = !rpc.has_response_stream() && rpc.service().starts_with("etcdserverpb.");
        let response = rpc
            .paths()
            .first()
            .filter(|_| is_unary)
            .map(|path| members.post(path, "{}"));
        let refusal = response.filter(|response| response.status == 501).map(|response| {
            let body: serde_json::Value = serde_json::from_str(&response.lines[0]).unwrap();
            body["message"].as_str().unwrap().to_owned()
        });
        gaps.add(&format!("{}/{}", rpc.service(), rpc.method()), refusal.as_deref());
        unsupported.extend(refusal.map(|why| (rpc.method().to_lowercase(), why)));
    }
    unsupported
}

fn flags(effect: Effect) -> Gaps {
    let mut gaps = Gaps::default();
    for flag in FLAGS.iter().filter(|flag| flag.effect == effect) {
        gaps.add(&format!("--{}", flag.name), Some(flag.about));
    }
    gaps
}

fn commands(gaps: &mut Gaps, unsupported: &BTreeMap<String, String>) {
    for (line, why_not) in rows(COMMANDS) {
        let (flags, words): (Vec<_>, Vec<_>) = line.split(' ').partition(|word| word.starts_with("--"));
        let name = words.join(" ");
        let help = Command::new(DIPPERCTL)
            .args(&words[1..])
            .arg("--help")
            .output()
            .unwrap();
        let known = help.status.success();
        let help = String::from_utf8(help.stdout).unwrap();
        let shown: BTreeSet<_> = help
            .split(|char: char| !char.is_ascii_alphanumeric() && char != '-')
            .collect();
        let missing: Vec<_> = flags.iter().filter(|flag| !shown.contains(*flag)).collect();
        assert!(missing.is_empty(), "dipperctl's {name} has no {missing:?}");
        assert!(
            known != why_not.is_some(),
            "dipperctl supports {name}: {known}, but contract/commands says {why_not:?}"
        );
        // dipperctl has such a command, but only for etcd clusters.
        let refusal = words.get(1).and_then(|command| unsupported.get(*command));
        gaps.add(&name, why_not.or(refusal.map(String::as_str)));
    }
}

fn metrics(members: &Members) -> Gaps {
    // Send a write and a read, because some metrics appear only after their first observation.
    members.post("kv/put", r#"{"key":"YQ=="}"#);
    members.post("kv/range", r#"{"key":"YQ=="}"#);
    members.post(
        "maintenance/alarm",
        r#"{"action":"ACTIVATE","memberID":"5","alarm":"NOSPACE"}"#,
    );
    let text = ask(&members.urls[0], "GET", "/metrics", "", "", usize::MAX)
        .lines
        .join("\n");
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let known: BTreeSet<_> = types.filter_map(|line| line.split(' ').next()).collect();
    let mut gaps = Gaps::default();
    for (name, why_not) in rows(METRICS) {
        let is_exported = known.contains(name);
        assert!(
            is_exported != why_not.is_some(),
            "{name} is exported: {is_exported}, but contract/metrics says {why_not:?}"
        );
        gaps.add(name, why_not);
    }
    gaps
}

#[test]
fn contract_page_is_up_to_date() {
    let members = Members::start();
    let mut operations = Gaps::default();
    let unsupported = calls(&mut operations, &members);
    commands(&mut operations, &unsupported);
    let parts = [
        ("etcd's RPCs and commands", operations.table("Not supported")),
        ("the refused flags", flags(Effect::Refused).table("Only the default")),
        ("the ignored flags", flags(Effect::Nothing).table("Without effect")),
        ("etcd's metrics", metrics(&members).table("Not exported")),
    ];
    assert_parts("contract.md", &parts);
}
