//! Threads for clients, and polling.

use std::{
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use tokio::{runtime::Builder, task::LocalSet};

use super::command::{Result, failed};

/// Interval between checks of a process's state after a signal.
pub const SIGNAL_POLL: Duration = Duration::from_millis(2);

/// Runs `work` on a new thread with its own runtime. The thread inherits the caller's network namespace.
pub fn spawn<T: Send + 'static>(work: impl AsyncFnOnce() -> Result<T> + Send + 'static) -> JoinHandle<Result<T>> {
    thread::spawn(move || {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        LocalSet::new().block_on(&runtime, work())
    })
}

/// Waits for a thread, and turns its panic into an error.
pub fn join<T>(thread: JoinHandle<Result<T>>, name: &str) -> Result<T> {
    thread.join().unwrap_or_else(|_| failed(format!("{name} panicked")))
}

/// Calls `probe` until it returns a value. No call starts after `within`.
pub fn poll<T>(within: Duration, interval: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let began = Instant::now();
    while began.elapsed() < within {
        if let Some(value) = probe() {
            return Some(value);
        }
        thread::sleep(interval);
    }
    None
}
