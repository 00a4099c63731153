//! `doctor`: checks every member, describes each problem, and suggests how to fix it.
//!
//! The checks themselves are in `raft-node/doctor`, which the web console uses too.

mod endpoints;
mod moved_clients;
pub mod pages;
mod sample;

use std::{env, time::Duration};

use clap::Args;
use doctor::{Cluster, Connection, Finding, Verdict};
use futures_util::future::join;

pub use self::sample::sample_cluster;
use crate::{
    args::{global::Global, parse},
    failure::{Exit, Failure},
    output::{Format, Output, json, shell},
    support::member_clients::member_clients,
};

#[derive(Debug, Args)]
pub struct Doctor {
    /// How long to observe the members
    #[arg(long, default_value = "3s", value_parser = parse::duration)]
    watch: Duration,
}

impl Doctor {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let output = global.output()?;
        let (endpoints, mut members) = join(endpoints::sample(global), member_clients(global)).await;
        let (mut endpoints, mut main) = (endpoints?, global.clone());
        if let Some(urls) = endpoints::of_main_cluster(&endpoints) {
            main.endpoints = urls;
            members = member_clients(&main).await;
        }
        let members = match members {
            Ok(members) => members,
            Err(failure) => {
                let findings = doctor::findings_without_members(&endpoints);
                if !findings.is_empty() {
                    print(&findings, &connection(&main, &Cluster::default()), &[], output)?;
                }
                return Err(failure);
            }
        };
        let cluster = sample_cluster(&main, &members, self.watch).await?;
        endpoints::sample_again(global, &mut endpoints).await?;
        let cluster = Cluster { endpoints, ..cluster };
        let findings = doctor::findings(&cluster);
        print(&findings, &connection(&main, &cluster), &cluster.unchecked(), output)?;
        if findings.iter().any(|finding| finding.verdict == Verdict::Bad) {
            return Err(Failure::new(Exit::Error, ""));
        }
        Ok(())
    }
}

/// Returns how a suggested command connects: like this command, but only to members that have a leader.
fn connection(global: &Global, cluster: &Cluster) -> Connection {
    let serving = cluster.serving_endpoints();
    let given = serving.iter().filter(|endpoint| global.endpoints.contains(endpoint));
    let endpoints = [given.cloned().collect(), serving.clone()]
        .into_iter()
        .find(|list| !list.is_empty());
    let mut hints = Vec::new();
    if env::args_os().any(|arg| arg.to_string_lossy().starts_with("--auth-jwt-token")) {
        hints.push("Add your --auth-jwt-token to the command.");
    }
    Connection {
        words: shell::connection_words(endpoints.as_ref().unwrap_or(&global.endpoints), env::args_os()),
        hints,
    }
}

fn print(findings: &[Finding], connection: &Connection, unchecked: &[&str], output: Output) -> Result<(), Failure> {
    if output.format == Format::Simple {
        let mut lines: Vec<_> = findings.iter().flat_map(|finding| lines(finding, connection)).collect();
        let bad = findings
            .iter()
            .filter(|finding| finding.verdict == Verdict::Bad)
            .count();
        let summary = match bad {
            0 if unchecked.is_empty() => "\nNo problems found.".to_owned(),
            0 => format!(
                "\nNo problems found. Not checked: {}.",
                display::escape(&unchecked.join(", "))
            ),
            1 => "\n1 problem found.".to_owned(),
            more => format!("\n{more} problems found."),
        };
        lines.push(summary);
        return output.lines(&lines, "");
    }
    let row = |finding: &Finding| {
        let (check, verdict) = (finding.check.to_owned(), finding.verdict.label().to_owned());
        let fixes = connection.script(&finding.fixes).join("; ");
        vec![check, verdict, finding.text.clone(), fixes]
    };
    let object = |finding: &Finding| {
        let script = connection.script(&finding.fixes);
        let fixes: Vec<_> = script.iter().map(|line| json::string(line)).collect();
        json::Object::new()
            .raw("about", json::string(finding.check))
            .raw("verdict", json::string(finding.verdict.label()))
            .raw("text", json::string(&finding.text))
            .list("mend", &fixes)
            .end()
    };
    let rows: Vec<_> = findings.iter().map(row).collect();
    let objects: Vec<_> = findings.iter().map(object).collect();
    output.rows(&["about", "verdict", "text", "mend"], &rows, &json::array(&objects))
}

fn lines(finding: &Finding, connection: &Connection) -> Vec<String> {
    let Finding {
        check,
        verdict,
        text,
        fixes,
    } = finding;
    let first = format!("{check:<13} {:<5} {text}", verdict.label());
    let script = connection.script(fixes).into_iter();
    let indented = script.map(|line| format!("{:20}{line}", ""));
    std::iter::once(first).chain(indented).collect()
}
