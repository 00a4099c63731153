//! Lets the threads that write to a full disk wait for space, instead of ending the process.

#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "waiting for the disk has no effect on any result"
)]

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

/// Interval between the attempts of a waiting thread.
const RETRY_EVERY: Duration = Duration::from_millis(50);

/// The number of a member's threads that wait for disk space. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct SpaceWait(Arc<AtomicU32>);

impl SpaceWait {
    /// Returns whether a thread is waiting.
    pub fn is_waiting(&self) -> bool {
        self.0.load(Relaxed) > 0
    }

    /// Blocks until `has_space` returns true.
    pub fn until(&self, mut has_space: impl FnMut() -> bool) {
        if has_space() {
            return;
        }
        self.0.fetch_add(1, Relaxed);
        loop {
            std::thread::sleep(RETRY_EVERY);
            if has_space() {
                break;
            }
        }
        self.0.fetch_sub(1, Relaxed);
    }
}

/// A database's policy for a full disk. Its operations fail until a running member makes them wait, because a start or
/// an offline command could not report that it waits. Clones share the policy.
#[derive(Clone, Debug, Default)]
pub struct WhenFull(Arc<OnceLock<SpaceWait>>);

impl WhenFull {
    /// Makes operations wait from now on.
    pub fn wait(&self, wait: &SpaceWait) {
        self.0.get_or_init(|| wait.clone());
    }

    /// Runs `operation`. If operations wait, repeats it for as long as it fails with an error that `may_repeat`.
    pub fn run<T, E>(
        &self,
        may_repeat: impl Fn(&E) -> bool,
        mut operation: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        let mut result = operation();
        if let Some(wait) = self.0.get()
            && result.as_ref().is_err_and(&may_repeat)
        {
            wait.until(|| {
                result = operation();
                !result.as_ref().is_err_and(&may_repeat)
            });
        }
        result
    }
}

/// Returns whether RocksDB's error `message` says that a disk is full.
///
/// After such an error in a flush, RocksDB refuses every write without executing it. It checks the free space every 5 s,
/// repeats the flush into new files, and then accepts writes again.
pub fn is_disk_full(message: &str) -> bool {
    message.contains("No space left on device")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_member_repeats_an_operation_and_only_on_a_full_disk() {
        let (policy, wait) = (WhenFull::default(), SpaceWait::default());
        let run = |results: &[Result<(), &'static str>]| {
            let mut results = results.iter().copied();
            let mut has_waited = false;
            let operation = || {
                has_waited |= wait.is_waiting();
                results.next().unwrap()
            };
            (policy.run(|error| *error == "full", operation), has_waited)
        };
        assert_eq!(run(&[Err("full")]), (Err("full"), false));
        policy.wait(&wait);
        assert_eq!(run(&[Err("full"), Err("full"), Ok(())]), (Ok(()), true));
        assert_eq!(run(&[Err("full"), Err("full"), Err("other")]), (Err("other"), true));
        assert_eq!(run(&[Err("other")]), (Err("other"), false));
        assert!(!wait.is_waiting());
    }
}
