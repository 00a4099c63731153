//! Runs this program again by replacing its process image. For a member, that releases every file and thread, keeps the
//! process ID for the service manager, and avoids the restart delay of Kubernetes.

use std::{
    ffi::CString,
    os::unix::{ffi::OsStrExt as _, process::CommandExt as _},
    path::Path,
    process::Command,
};

use host::StartError;

use crate::{config::Variables, ending::Order};

/// Unlike the program's path, this link also works after an upgrade has replaced the file.
const PROGRAM: &str = "/proc/self/exe";

/// Runs this program again with `order`. Returns only if that fails.
pub fn restart(order: Option<&Order>) {
    let error = this_program()
        .args(std::env::args_os().skip(1))
        .env_remove(Order::VARIABLE)
        .envs(order.map(|order| (Order::VARIABLE, order.to_string())))
        .exec();
    eprintln!("dipper: cannot run {PROGRAM} to restart this member: {error}. Start it again");
}

/// Runs this program again as systemd would run it: in the root directory, and without the caller's variables, such as
/// credentials for a bucket. Returns only if that fails.
pub fn as_service(args: &[String], variables: &Variables) -> StartError {
    // systemd sets `HOME` too, and AWS profiles are read from there.
    let home = std::env::var_os("HOME").map(|path| ("HOME", path));
    let error = this_program()
        .args(args)
        .env_clear()
        .envs(home)
        .envs(variables)
        .current_dir("/")
        .exec();
    StartError::unusable(
        Path::new(PROGRAM),
        "running it with the variables of --env-file",
        &error,
    )
}

fn this_program() -> Command {
    let mut command = Command::new(PROGRAM);
    command.arg0(std::env::args_os().next().unwrap_or_default());
    command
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
