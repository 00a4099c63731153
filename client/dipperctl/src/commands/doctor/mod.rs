//! `doctor`: checks every member, describes each problem, and suggests a command to fix it.
//!
//! The checks themselves are in `raft-node/doctor`, which the web console uses too.

mod sample;

use std::time::Duration;

use clap::Args;
use doctor::{Finding, Verdict};

use crate::{
    args::{global::Global, parse},
    failure::{Exit, Failure},
    output::{Format, Output, json},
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
        let cluster = sample::sample_cluster(global, self.watch).await?;
        let findings = doctor::findings(&cluster);
        print(&findings, output)?;
        if findings.iter().any(|finding| finding.verdict == Verdict::Bad) {
            return Err(Failure::new(Exit::Error, ""));
        }
        Ok(())
    }
}

fn print(findings: &[Finding], output: Output) -> Result<(), Failure> {
    if output.format == Format::Simple {
        let mut lines: Vec<_> = findings.iter().flat_map(lines).collect();
        let bad = findings
            .iter()
            .filter(|finding| finding.verdict == Verdict::Bad)
            .count();
        let summary = match bad {
            0 => "\nNo problems found.".to_owned(),
            1 => "\n1 problem found.".to_owned(),
            more => format!("\n{more} problems found."),
        };
        lines.push(summary);
        return output.lines(&lines, "");
    }
    let row = |finding: &Finding| {
        let (check, verdict) = (finding.check.to_owned(), finding.verdict.label().to_owned());
        vec![check, verdict, finding.text.clone(), finding.fixes.join("; ")]
    };
    let object = |finding: &Finding| {
        let fixes: Vec<_> = finding.fixes.iter().map(|command| json::string(command)).collect();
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

fn lines(finding: &Finding) -> Vec<String> {
    let Finding {
        check,
        verdict,
        text,
        fixes,
    } = finding;
    let first = format!("{check:<13} {:<5} {text}", verdict.label());
    let commands = fixes.iter().map(|command| format!("{:20}$ {command}", ""));
    std::iter::once(first).chain(commands).collect()
}
