//! Runs the command of `lock NAME -- COMMAND`, and terminates it when the lock is lost.

use std::{
    ffi::{OsStr, OsString},
    fs, io,
    os::unix::{ffi::OsStringExt, process::ExitStatusExt},
    process::ExitStatus,
};

use dipper_client::Place;
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};
use tokio::process::{Child, Command};

use crate::{
    failure::{Exit, Failure},
    output::print_note,
};

/// Runs `program` while holding the lock, and exits with the program's status. dipperctl ignores interrupts meanwhile,
/// so the lock is not released until `program` exits.
pub async fn run(mut handle: Place, program: &OsStr, args: impl Iterator<Item = OsString>) -> Result<(), Failure> {
    let mut command = Command::new(program);
    command.args(args).env("ETCD_LOCK_REV", handle.revision().to_string());
    command.env("ETCD_LOCK_KEY", OsString::from_vec(handle.key().to_vec()));
    let status = match spawn(&mut command) {
        Ok(mut running) => tokio::select! {
            status = running.wait() => status,
            _ = handle.lost() => {
                print_note("Error: session expired: terminating the command, because another client may acquire the lock");
                terminate(running).await?;
                return Err(Failure::new(Exit::Error, ""));
            }
        },
        Err(error) => Err(error),
    };
    handle.leave().await?;
    let status = status.map_err(|error| {
        let program = program.to_string_lossy();
        Failure::new(Exit::Error, format!("exec: {program:?}: {error}"))
    })?;
    if !status.success() {
        print_note(&format!("Error: {}", format_exit_status(status)));
        std::process::exit(status.code().unwrap_or(255));
    }
    Ok(())
}

/// Starts `command` so that it gets SIGTERM if dipperctl is killed, which ends the renewals of the lock.
#[allow(
    unsafe_code,
    reason = "the signal can be requested only by the child, before its exec"
)]
fn spawn(command: &mut Command) -> io::Result<Child> {
    // SAFETY: the closure makes one system call, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::TERM))?)) };
    command.spawn()
}

/// Sends SIGTERM to `child` and its descendants, and waits for `child`. A shell passes no signal on, and a process group
/// of its own would take the terminal from the command.
async fn terminate(mut child: Child) -> io::Result<()> {
    let mut pending = Vec::from_iter(child.id().and_then(|id| Pid::from_raw(id as i32)));
    while let Some(process) = pending.pop() {
        // Read these first, because they get another parent when the process exits.
        pending.extend(children(process));
        // The process may have exited already.
        let _ = kill_process(process, Signal::TERM);
    }
    child.wait().await.map(drop)
}

fn children(process: Pid) -> Vec<Pid> {
    let threads = fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero()));
    let threads = threads.into_iter().flatten().flatten();
    let lists: String = threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok())
        .collect();
    let ids = lists.split_whitespace().filter_map(|id| id.parse().ok());
    ids.filter_map(Pid::from_raw).collect()
}

/// Formats an exit status like etcdctl.
fn format_exit_status(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (None, signal) => format!("killed by signal {}", signal.unwrap_or_default()),
    }
}
