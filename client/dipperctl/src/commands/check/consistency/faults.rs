//! Runs the user's fault command, and records when it ran.

use std::{io, process::Stdio, time::Duration};

use checkers::history::{Fault, Record};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{process::Command, time::timeout};

use super::recorder::Recorder;
use crate::output::print_note;

/// Time for the command to undo its fault after SIGTERM.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Runs `command`, if there is one, with pauses of `interval` until `duration` has passed. A failure ends the run.
pub async fn inject(
    command: Option<&str>,
    interval: Duration,
    duration: Duration,
    recovery_timeout: Duration,
    recorder: &Recorder,
) {
    let Some(command) = command else { return };
    let deadline = duration.saturating_add(recovery_timeout);
    while recorder.pause(interval).await {
        print_note(&format!(
            "{:>4} s  running the fault command",
            recorder.elapsed().as_secs()
        ));
        let from = recorder.now();
        let result = run(command, recorder, deadline.saturating_sub(recorder.elapsed())).await;
        recorder.push(Record::Fault(Fault {
            from,
            until: recorder.now(),
            what: command.to_owned(),
        }));
        if let Err(error) = result {
            recorder.doubt(format!("the fault command failed: {error}"));
            recorder.stop();
        }
        if recorder.elapsed() + interval >= duration {
            return;
        }
    }
}

async fn run(command: &str, recorder: &Recorder, limit: Duration) -> io::Result<()> {
    // In a group of its own, so that SIGTERM reaches the shell's children, and Ctrl-C spares a restarted member.
    let mut child = Command::new("sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(io::stderr())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()?;
    let status = tokio::select! {
        status = child.wait() => status?,
        _ = recorder.pause(limit) => {
            if let Some(group) = child.id().and_then(|id| Pid::from_raw(id as i32)) {
                kill_process_group(group, Signal::TERM)?;
            }
            drop(timeout(GRACE_PERIOD, child.wait()).await);
            return Err(io::Error::other("it was still running at the end, and was sent SIGTERM"));
        }
    };
    if !status.success() {
        return Err(io::Error::other(status.to_string()));
    }
    Ok(())
}
