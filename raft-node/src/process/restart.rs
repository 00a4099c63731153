//! Restarts a member by replacing its process image. That releases every file and thread, keeps the process ID for the
//! service manager, and avoids the restart delay of Kubernetes.

use std::{
    ffi::CString,
    os::unix::{ffi::OsStrExt as _, process::CommandExt as _},
    path::Path,
    process::Command,
};

use crate::ending::Order;

/// Runs this program again with `order`. Returns only if that fails.
pub fn restart(order: Option<&Order>) {
    let mut arguments = std::env::args_os();
    // Unlike the program's path, this link also works after an upgrade has replaced the file.
    let error = Command::new("/proc/self/exe")
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .env_remove(Order::VARIABLE)
        .envs(order.map(|order| (Order::VARIABLE, order.to_string())))
        .exec();
    eprintln!("dipper: cannot run /proc/self/exe to restart this member: {error}. Start it again");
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
