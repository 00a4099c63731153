//! Generates the manual's tables of flags and errors, and checks the messages that it quotes.

use std::{fmt::Write as _, fs};

use host::Cause;
use raft_node::config::{Effect, FLAGS, Flag};
use testkit::manual::{assert_parts, prose, table};

use crate::{root, tidy::tree};

/// The heading of each group of flags, and the group's first flag in `FLAGS`.
const GROUPS: [(&str, &str); 7] = [
    ("Member and listeners", "config-file"),
    ("Cluster", "initial-advertise-peer-urls"),
    ("Clients", "max-txn-ops"),
    ("Storage", "memory-budget"),
    ("Backups", "backup-interval"),
    ("TLS and authentication", "cert-file"),
    ("Logs and traces", "audit-log"),
];

#[test]
fn configuration_page_is_up_to_date() {
    let heading = |flag: &Flag| {
        GROUPS
            .iter()
            .find(|(_, first)| *first == flag.name)
            .map(|group| group.0)
    };
    let used: Vec<&Flag> = FLAGS.iter().filter(|flag| flag.effect == Effect::Read).collect();
    let mut tables = String::new();
    for group in used.chunk_by(|_, next| heading(next).is_none()) {
        let rows = group.iter().map(|flag| flag_row(flag));
        let table = table(["Flag", "Default", "Meaning"], rows);
        write!(tables, "### {}\n\n{table}", heading(group[0]).unwrap()).unwrap();
    }
    assert_parts(
        "configuration.md",
        &[("the flags in raft-node/src/config/table.rs", tables)],
    );
}

fn flag_row(flag: &Flag) -> [String; 3] {
    let default = match flag.default {
        "" => String::new(),
        default => format!("`{default}`"),
    };
    [format!("`--{}`", flag.name), default, prose(flag.about)]
}

#[test]
fn errors_page_is_up_to_date() {
    let startup = Cause::ALL.chunk_by(|one, next| one.advice() == next.advice());
    let startup = startup.map(|causes| {
        let phrases: Vec<String> = causes.iter().map(|cause| format!("`{}`", cause.phrase())).collect();
        [phrases.join(", "), prose(causes[0].advice())]
    });
    let startup = table(["Part of the message", "What to do"], startup);
    assert_parts("errors.md", &[("raft-node/host/src/error.rs", startup)]);
}

/// Log messages are in no table, so their rows are written by hand.
#[test]
fn every_message_on_the_errors_page_occurs_in_the_server() {
    let is_server = |path: &str| {
        let is_product = ["raft-node/", "kv/", "proto/"]
            .iter()
            .any(|part| path.starts_with(part));
        is_product && path.contains("/src/") && !path.contains("/tests")
    };
    let mut source = String::new();
    for (_, text) in tree().iter().filter(|(path, _)| is_server(path)) {
        // Join the lines of a continued string literal.
        source.extend(text.split("\\\n").map(str::trim_start));
    }
    let page = fs::read_to_string(root().join("docs/reference/errors.md")).unwrap();
    let cells = page
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
    let phrases: Vec<&str> = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    assert!(phrases.len() > 80, "only {} messages were found", phrases.len());
    let missing: Vec<_> = phrases.iter().filter(|phrase| !source.contains(**phrase)).collect();
    assert!(missing.is_empty(), "the server has no such messages: {missing:#?}");
}
