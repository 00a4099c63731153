//! Runs `dipperctl doctor`, and pastes its advice into a shell.

use std::{
    fs,
    path::Path,
    process::Command,
    thread::sleep,
    time::{Duration, Instant},
};

use serde_json::Value;
use testkit::Cluster;

use crate::members::{DIPPERCTL, dipperctl, wait_for};

/// Checks that a busy test machine can fail even in a healthy cluster.
pub const LOAD_CHECKS: [&str; 6] = ["leader", "disk", "network", "processor", "load", "clocks"];
/// A flag that keeps a busy test machine from causing elections.
pub const STEADY: &str = "--election-timeout=5000";
/// Refusals of a membership change that only mean "not yet": a member joined less than 5 s ago, or is catching up.
const TOO_EARLY: [&str; 2] = ["unhealthy cluster", "in sync with leader"];

/// The global flags with which `doctor` runs.
pub struct Doctor(Vec<String>);

#[derive(Debug)]
pub struct Report {
    pub exit_code: Option<i32>,
    pub findings: Vec<Finding>,
    stderr: String,
}

#[derive(Debug)]
pub struct Finding {
    pub check: String,
    pub verdict: String,
    pub text: String,
    pub script: Vec<String>,
}

impl Doctor {
    pub fn at(endpoints: &str) -> Self {
        Self(vec!["--endpoints".to_owned(), endpoints.to_owned()])
    }

    pub fn with(mut self, flags: &[&str]) -> Self {
        self.0.extend(flags.iter().map(|&flag| flag.to_owned()));
        self
    }

    pub fn run(&self) -> Report {
        let command = ["doctor", "--watch", "500ms", "-w", "json"];
        let output = Command::new(DIPPERCTL).args(&self.0).args(command).output().unwrap();
        let findings: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_default();
        Report {
            exit_code: output.status.code(),
            findings: findings.iter().map(Finding::from_json).collect(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Runs `doctor` until its report satisfies `is_wanted`. Panics after 2 minutes.
    pub fn until(&self, what: &str, is_wanted: impl Fn(&Report) -> bool) -> Report {
        let deadline = Instant::now() + Duration::from_mins(2);
        loop {
            let report = self.run();
            if !report.findings.is_empty() && is_wanted(&report) {
                return report;
            }
            let Report { findings, stderr, .. } = report;
            assert!(
                Instant::now() < deadline,
                "timed out waiting for {what}: {stderr}{findings:#?}"
            );
            sleep(Duration::from_millis(100));
        }
    }

    pub fn until_reports(&self, text: &str) -> Report {
        self.until(text, |report| report.find(text).is_some())
    }

    pub fn until_gone(&self, text: &str) -> Report {
        self.until(&format!("the end of {text:?}"), |report| report.find(text).is_none())
    }

    /// Waits for a finding that contains `text` and offers `command`.
    pub fn until_offers(&self, text: &str, command: &str) -> Finding {
        let is_wanted =
            |finding: &Finding| finding.text.contains(text) && finding.script.iter().any(|line| line.contains(command));
        let report = self.until(command, |report| report.findings.iter().any(is_wanted));
        report.findings.into_iter().find(is_wanted).unwrap()
    }
}

impl Report {
    pub fn find(&self, text: &str) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.text.contains(text))
    }

    pub fn get(&self, text: &str) -> &Finding {
        self.find(text).unwrap_or_else(|| panic!("no {text:?} in {self:#?}"))
    }

    /// Returns the texts of the findings with the verdict `BAD`, except those of the `ignored` checks.
    pub fn problems_except(&self, ignored: &[&str]) -> Vec<&str> {
        let is_problem = |finding: &&Finding| finding.verdict == "BAD" && !ignored.contains(&finding.check.as_str());
        let problems = self.findings.iter().filter(is_problem);
        problems.map(|finding| finding.text.as_str()).collect()
    }

    /// Returns the lines of advice that a shell would run, and the offered removals and replacements.
    pub fn commands(&self) -> Vec<&str> {
        let lines = self.findings.iter().flat_map(|finding| &finding.script);
        lines
            .map(|line| accepted(line))
            .filter(|line| !line.starts_with('#'))
            .collect()
    }
}

impl Finding {
    /// Reads a finding of `doctor -w json` or of the console, which omits empty fields.
    pub fn from_json(finding: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        Self {
            check: text(&finding["about"]),
            verdict: text(&finding["verdict"]),
            text: text(&finding["text"]),
            script: finding["mend"].as_array().into_iter().flatten().map(text).collect(),
        }
    }

    /// Pastes all lines of the advice into a shell, asserts that they succeed, and returns their output.
    pub fn paste(&self) -> String {
        paste(&self.script.join("\n"))
    }

    /// Returns the advice as an operator runs it who has decided to remove or replace the member.
    pub fn accepted(&self) -> String {
        let lines: Vec<_> = self.script.iter().map(|line| accepted(line)).collect();
        lines.join("\n")
    }
}

/// Uncomments `line` if it removes or replaces a member.
fn accepted(line: &str) -> &str {
    let changes_members = |command: &&str| command.contains(" member remove ") || command.contains(" member replace ");
    line.strip_prefix("#   ").filter(changes_members).unwrap_or(line)
}

/// Runs `script` in a shell, asserts that it succeeds, and returns its output.
pub fn paste(script: &str) -> String {
    let mut stdout = String::new();
    wait_for("the cluster to accept the change", || {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).env("PATH", path_with_programs());
        // The longer timeout is for a busy test machine.
        let output = shell.env("ETCDCTL_COMMAND_TIMEOUT", "1m").output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        let is_too_early = TOO_EARLY.iter().any(|refusal| stderr.contains(refusal));
        assert!(output.status.success() || is_too_early, "{script}\n{output:?}");
        stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        output.status.success()
    });
    stdout
}

fn path_with_programs() -> String {
    let programs = Path::new(DIPPERCTL).parent().unwrap();
    format!("{}:{}", programs.display(), std::env::var("PATH").unwrap())
}

/// Starts a new member in place of the stopped member `index`, with the command that `member replace` has `printed`.
pub fn start_replacement(cluster: &mut Cluster, index: usize, printed: &str) {
    let flags = printed.split_once("  dipper ").unwrap().1.split("\n\n").next().unwrap();
    let member = cluster.member_mut(index);
    fs::remove_dir_all(&member.data_dir).unwrap();
    let (program, data_dir) = (member.binary.display(), member.data_dir.display());
    let script = format!("exec '{program}' {} {STEADY} --data-dir '{data_dir}'", flags.trim_end());
    (member.binary, member.arguments) = ("sh".into(), vec!["-c".to_owned(), script]);
    member.spawn();
}

pub fn assert_writes_work(flags: &[&str]) {
    dipperctl(&[flags, &["--command-timeout=1m", "put", "probe", "1"]].concat());
}

/// Enables authentication, with the user `root` and the password `secret`.
pub fn enable_auth(flags: &[&str]) {
    for command in [
        "user add root:secret",
        "role add root",
        "user grant-role root root",
        "auth enable",
    ] {
        let command: Vec<_> = command.split(' ').collect();
        dipperctl(&[flags, &["--command-timeout=1m"], &command].concat());
    }
}
