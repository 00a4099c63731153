//! Generates docs/reference/contract.md, which lists whether Dipper supports each RPC, flag, command and metric of etcd 3.7, by
//! probing a running cluster and the binaries.
//!
//! With `DIPPER_WRITE_DOCS=1` the test writes the page. Otherwise it checks that the page is up to date.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    process::Command,
};

use api::rpc::Rpc;
use raft_node::config::{Effect, FLAGS};
use testkit::{http::ask, manual::assert_page};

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

fn row(page: &mut String, name: &str, why_not: Option<&str>) {
    let support = why_not.map_or("yes".to_owned(), |why| format!("no: {why}"));
    writeln!(page, "| {name} | {support} |").unwrap();
}

fn table(page: &mut String, heading: &str, column: &str) {
    write!(page, "\n## {heading}\n\n| {column} | Dipper |\n|---|---|\n").unwrap();
}

/// Returns the reason for each unsupported RPC, by its method in lower case.
fn calls(page: &mut String, members: &Members) -> BTreeMap<String, String> {
    table(page, "Calls", "gRPC");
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
        row(
            page,
            &format!("`{}/{}`", rpc.service(), rpc.method()),
            refusal.as_deref(),
        );
        unsupported.extend(refusal.map(|why| (rpc.method().to_lowercase(), why)));
    }
    unsupported
}

fn flags(page: &mut String) {
    table(page, "Server flags", "Flag of etcd 3.4 to 3.7");
    for flag in FLAGS.iter().filter(|flag| !flag.is_own()) {
        let name = format!("`--{}`", flag.name);
        match flag.effect {
            Effect::Read => row(page, &name, None),
            Effect::Nothing => writeln!(page, "| {name} | accepted: {} |", flag.about).unwrap(),
            Effect::Refused => writeln!(page, "| {name} | default value only: {} |", flag.about).unwrap(),
        }
    }
}

fn commands(page: &mut String, unsupported: &BTreeMap<String, String>) {
    table(page, "Commands", "Command");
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
        row(page, &format!("`{name}`"), why_not.or(refusal.map(String::as_str)));
    }
}

fn metrics(page: &mut String, members: &Members) {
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
    table(page, "Metrics", "Metric");
    for (name, why_not) in rows(METRICS) {
        let is_exported = known.contains(name);
        assert!(
            is_exported != why_not.is_some(),
            "{name} is exported: {is_exported}, but contract/metrics says {why_not:?}"
        );
        row(page, &format!("`{name}`"), why_not);
    }
}

#[test]
fn contract_page_is_up_to_date() {
    let members = Members::start();
    let mut page = "# etcd 3.7 feature support\n\nA test generates this page from a running cluster and the binaries. \
        [Compatibility](../start/compatibility.md) describes how\nthe supported features differ from etcd, and [Configuration](configuration.md) also lists Dipper's own flags.\n`defrag` and `etcdutl migrate` count as supported, but change nothing.\n"
        .to_owned();
    let unsupported = calls(&mut page, &members);
    flags(&mut page);
    commands(&mut page, &unsupported);
    metrics(&mut page, &members);
    assert_page("contract.md", &page);
}
