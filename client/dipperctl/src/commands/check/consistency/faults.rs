//! Runs the user's fault command, and records when it ran.
//!
//! Only the command can undo its fault, so it is never killed. At the end of a run, or after an interrupt, it gets
//! `--recovery-timeout` to finish, then SIGTERM, and then as long again to exit.

use std::{env, io, process::Stdio, time::Duration};

use checkers::history::{Fault, Record};
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::{
    process::Command,
    time::{sleep, timeout},
};

use super::session::{RETRY_PAUSE, Session};
use crate::output::print_note;

/// Runs `command`, if there is one, with pauses of `interval` until `duration` has passed. A failure ends the run.
pub async fn inject(
    command: Option<&str>,
    interval: Duration,
    duration: Duration,
    recovery_timeout: Duration,
    session: &Session,
) {
    let Some(command) = command else { return };
    while session.pause(interval).await {
        print_note(&format!(
            "{:>4} s  running the fault command",
            session.elapsed().as_secs()
        ));
        let from = session.now();
        let result = run(command, duration, recovery_timeout, session).await;
        let fault = Fault {
            from,
            until: session.now(),
            what: command.to_owned(),
        };
        session.recorder.push(Record::Fault(fault), None);
        if let Err(error) = result {
            session.doubt(format!("the fault command failed: {error}"));
            session.stop();
        }
        if session.elapsed() + interval >= duration {
            return;
        }
    }
}

async fn run(command: &str, duration: Duration, limit: Duration, session: &Session) -> io::Result<()> {
    let mut child = shell(command, &session.endpoints().join(",")).spawn()?;
    let id = child.id().and_then(|id| Pid::from_raw(id as i32));
    let group = id.expect("a child has an ID until it is awaited");
    let mut guard = TerminateOnDrop(Some(group));
    let overdue = async {
        session.pause(duration.saturating_sub(session.elapsed())).await;
        sleep(limit).await;
    };
    tokio::select! {
        status = child.wait() => {
            guard.0 = None;
            let status = status?;
            return if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) };
        }
        () = overdue => drop(guard),
    }
    // The shell may exit immediately while a script that it started is still undoing the fault.
    let exit = async {
        drop(child.wait().await);
        while test_kill_process_group(group).is_ok() {
            sleep(RETRY_PAUSE).await;
        }
    };
    let ending = match timeout(limit, exit).await {
        Ok(()) => "has exited".to_owned(),
        Err(_) => format!("is still running as process group {}", group.as_raw_nonzero()),
    };
    Err(io::Error::other(format!(
        "it did not finish within --recovery-timeout, was sent SIGTERM, and {ending}"
    )))
}

fn shell(command: &str, endpoints: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).stdin(Stdio::null()).stdout(io::stderr());
    // In a group of its own, so that Ctrl-C reaches neither the command nor a member that it has restarted.
    shell.process_group(0);
    shell.env("CLUSTER_ENDPOINTS", endpoints);
    // This variable is only replaced, because etcdctl rejects `--endpoints` if it is set.
    if env::var_os("ETCDCTL_ENDPOINTS").is_some() {
        shell.env("ETCDCTL_ENDPOINTS", endpoints);
    }
    shell
}

/// The process group of a command that has not finished.
struct TerminateOnDrop(Option<Pid>);

impl Drop for TerminateOnDrop {
    fn drop(&mut self) {
        let Some(group) = self.0 else { return };
        // A command that tried to prompt on the terminal is stopped, and handles SIGTERM only after SIGCONT.
        let sent = kill_process_group(group, Signal::TERM).and_then(|()| kill_process_group(group, Signal::CONT));
        let action = match sent {
            Ok(()) => "sent SIGTERM to the fault command".to_owned(),
            Err(error) => format!("cannot signal the fault command: {error}"),
        };
        print_note(&format!("Warning: {action}. Check that it undoes its fault"));
    }
}
