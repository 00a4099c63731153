//! Runs this build's `dipperctl`.

use std::{
    io::Write as _,
    process::{Command, Output, Stdio},
    sync::LazyLock,
    thread::sleep,
    time::{Duration, Instant},
};

use serde_json::Value;

use crate::{process::all_text, programs};

/// Ends a command that hangs.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(4);
/// Time to wait for a change to be archived. The documented limit is 5 s, and the rest is slack for a busy machine.
pub const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the path of `dipperctl` as a string, which a command line can contain.
pub fn dipperctl_path() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| programs::built("dipperctl").display().to_string());
    &PATH
}

/// Runs `dipperctl`, asserts that it succeeds, and returns its stdout followed by its stderr.
pub fn dipperctl(args: &[&str]) -> String {
    dipperctl_within(COMMAND_TIMEOUT, args)
}

/// Like [`dipperctl`], with another time limit.
pub fn dipperctl_within(limit: Duration, args: &[&str]) -> String {
    output_of(args, true, limit)
}

/// Like [`dipperctl`], but asserts that the command fails.
pub fn refusal(args: &[&str]) -> String {
    output_of(args, false, COMMAND_TIMEOUT)
}

fn output_of(args: &[&str], succeeds: bool, limit: Duration) -> String {
    let output = Command::new("timeout")
        .args(["--kill-after=5", &limit.as_secs().to_string(), dipperctl_path()])
        .args(args)
        .output()
        .unwrap();
    let text = all_text(&output);
    assert_eq!(output.status.success(), succeeds, "{args:?}: {text}");
    text
}

/// Runs `dipperctl` or `etcdctl` to completion with `input` on stdin.
pub fn run(program: &str, endpoint: &str, args: &[&str], input: &str) -> Output {
    let mut child = Command::new(program)
        .env("ETCDCTL_API", "3")
        .env("ETCDCTL_ENDPOINTS", endpoint)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("{program}: {error}: `scripts/setup test` installs what tests need"));
    // Ignore write errors: the program may exit without reading its input.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    child.wait_with_output().unwrap()
}

/// Waits until the archive covers everything up to `revision` without a gap.
pub fn await_revision(archive: &str, revision: i64) {
    let deadline = Instant::now() + ARCHIVE_TIMEOUT;
    loop {
        let listed = dipperctl(&["-w", "json", "snapshot", "list", "--from", archive]);
        let spans: Vec<Value> = serde_json::from_str(&listed).unwrap_or_default();
        // The first snapshot alone does not count: the leader has yet to record it in a change object.
        let has_started = |span: &Value| revision > 1 || span["to"] != span["from"];
        // A new snapshot is a span of its own until the changes reach it.
        if let [span] = &spans[..]
            && has_started(span)
            && span["to_revision"].as_i64() >= Some(revision)
        {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "revision {revision} was not archived without a gap: {listed}"
        );
        sleep(Duration::from_millis(200));
    }
}
