//! Prepares testkit's member processes, for both `member` and `operators`.

use std::{path::PathBuf, time::Duration};

pub use testkit::member::Member as Process;

/// Interval between checks of a process's state after a signal.
pub const SIGNAL_POLL: Duration = Duration::from_millis(2);

/// Returns a stopped process. Its binary and arguments must be set before it starts.
pub fn prepare(data_dir: PathBuf, log: PathBuf, client_url: String, peer_url: String) -> Process {
    Process {
        binary: PathBuf::new(),
        arguments: Vec::new(),
        variables: Vec::new(),
        data_dir,
        log,
        client_url,
        peer_url,
        child: None,
    }
}

/// Returns the flags for a member's name, data directory and addresses.
pub fn identity_flags(process: &Process, name: &str) -> Vec<String> {
    vec![
        format!("--name={name}"),
        format!("--data-dir={}", process.data_dir.display()),
        format!("--listen-peer-urls={}", process.peer_url),
        format!("--initial-advertise-peer-urls={}", process.peer_url),
        format!("--listen-client-urls={}", process.client_url),
        format!("--advertise-client-urls={}", process.client_url),
    ]
}
