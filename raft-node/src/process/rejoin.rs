//! Restarts a member that automatic membership must replace, or that has failed to leave its cluster.
//!
//! The member records why it stopped, and then replaces its process image. That releases every file and thread, keeps
//! the process ID for the service manager, and avoids the restart delay of Kubernetes.

use std::{
    ffi::CString,
    os::unix::{ffi::OsStrExt as _, process::CommandExt as _},
    path::Path,
    process::Command,
    sync::OnceLock,
};

use host::{
    Cause,
    data_dir::{Held, Phase},
};
use slog::{Logger, error, warn};

use crate::{
    config::Config,
    node::{ExitReason, Order},
};

/// The member's configuration, if it uses automatic membership. The panic hook needs it.
static CONFIG: OnceLock<Config> = OnceLock::new();
/// Set once the process must run again.
static IS_DUE: OnceLock<()> = OnceLock::new();
/// The order of `dipperctl recover`. Only the next process image gets it.
static ORDER: OnceLock<Order> = OnceLock::new();

/// Enables this module if `config` selects automatic membership.
pub fn enable(config: &Config) {
    if config.auto.is_some() {
        CONFIG.get_or_init(|| config.clone());
    }
}

/// Records the damage that a panic has found. The next start might not read the damaged block, and would crash again later.
pub fn note_damage() {
    if let Some(config) = CONFIG.get()
        && let Err(error) = config.auto_dir().mark(Phase::Damaged)
    {
        eprintln!("dipper: {error}");
    }
}

/// Returns the phase that `ending` calls for and its reason, if automatic membership replaces the member then.
pub fn phase_after(ending: &ExitReason) -> Option<(Phase, &str)> {
    CONFIG.get()?;
    match ending {
        ExitReason::Removed(reason) => Some((Phase::Removed, reason)),
        ExitReason::Corrupt(reason) | ExitReason::Diverged(reason) => Some((Phase::Damaged, reason)),
        ExitReason::Fatal(fatal) if matches!(fatal.cause, Some(Cause::DamagedFile | Cause::Amnesia)) => {
            Some((Phase::Damaged, &fatal.text))
        }
        _ => None,
    }
}

/// Records that the member, which holds `held`, must be replaced. Returns whether [`restart_if_due`] will restart it.
pub fn prepare((phase, reason): (Phase, &str), held: Option<Held>, logger: &Logger) -> bool {
    let Some(config) = CONFIG.get() else {
        return false;
    };
    match config.auto_dir().mark_holding(phase, held) {
        Ok(()) => {
            warn!(logger, "restarting, to rejoin the cluster if this member is declared"; "reason" => reason);
            restart();
            true
        }
        Err(refusal) => {
            error!(logger, "cannot record that this member must be replaced"; "error" => %refusal);
            false
        }
    }
}

/// Makes [`restart_if_due`] restart the member.
pub fn restart() {
    IS_DUE.get_or_init(|| ());
}

/// Makes [`restart_if_due`] restart the member with `order`.
pub fn restart_to_recover(order: Order) {
    ORDER.get_or_init(|| order);
    restart();
}

/// Runs this program again if [`restart`] has asked for that and no stop signal has arrived. Returns `false` if it
/// should have, but could not.
pub fn restart_if_due() -> bool {
    if IS_DUE.get().is_none() || super::signals::was_received() {
        return true;
    }
    let mut arguments = std::env::args_os();
    // Unlike the program's path, this link also works after an upgrade has replaced the file.
    let error = Command::new("/proc/self/exe")
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .env_remove(Order::VARIABLE)
        .envs(ORDER.get().map(|order| (Order::VARIABLE, order.to_string())))
        .exec();
    eprintln!("dipper: cannot run /proc/self/exe to restart this member: {error}. Start it again");
    false
}

/// Names the process after its first argument, which a restart keeps. The kernel names it after the executed path, and
/// tools such as `pgrep` and kube-bench would no longer find it. Must be called on the main thread.
pub fn restore_process_name() {
    let program = std::env::args_os().next().unwrap_or_default();
    if let Some(name) = Path::new(&program).file_name()
        && let Ok(name) = CString::new(name.as_bytes())
        && let Err(error) = rustix::thread::set_name(&name)
    {
        eprintln!("dipper: cannot set the process name: {error}");
    }
}
