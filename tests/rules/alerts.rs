//! Every BAD finding of doctor has a shipped alert, or a reason why it has none.

use std::{collections::BTreeMap, fs};

const TABLE: &str = include_str!("../../raft-node/doctor/alerts.md");
const RULES: &str = include_str!("../../deploy/prometheus/dipper.rules.yml");

/// Returns the file, the finding, and its alerts or reason, of each row.
fn rows() -> impl Iterator<Item = [&'static str; 3]> {
    let rows = TABLE.lines().filter(|line| line.starts_with("| `"));
    rows.map(|row| {
        let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
        [cells[0].trim_matches('`'), cells[1], cells[2]]
    })
}

#[test]
fn table_has_a_row_for_each_bad_finding() {
    let mut listed: BTreeMap<String, usize> = BTreeMap::new();
    for [file, ..] in rows() {
        *listed.entry(file.to_owned()).or_default() += 1;
    }
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(crate::root().join("raft-node/doctor/src/findings")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap().to_owned();
        if !["mod", "tests"].contains(&name.as_str()) {
            let source = fs::read_to_string(&path).unwrap();
            let count = source.matches("bad(").count() + source.matches("{ bad }").count();
            found.extend((count > 0).then_some((name, count)));
        }
    }
    assert_eq!(found, listed, "update raft-node/doctor/alerts.md");
}

#[test]
fn each_bad_finding_names_a_shipped_alert_or_a_reason() {
    for [file, finding, alerts] in rows() {
        if alerts.strip_prefix("None: ").is_some_and(|reason| reason.len() > 10) {
            continue;
        }
        for alert in alerts.split(", ") {
            let rule = format!("- alert: {}\n", alert.trim_matches('`'));
            assert!(RULES.contains(&rule), "{file}: {finding}: no alert {alert}");
        }
    }
}
