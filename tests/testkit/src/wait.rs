//! Polling with a deadline.

use std::{
    fmt::Display,
    thread,
    time::{Duration, Instant},
};

const WAIT: Wait = Wait::up_to(Duration::from_mins(3)).every_ms(100);

/// Polls `is_done` until it returns true. Panics after 3 minutes.
pub fn wait_for(what: &str, is_done: impl FnMut() -> bool) {
    WAIT.until(what, is_done);
}

/// Like [`wait_for`], for an async condition. Other tasks keep running during the wait.
pub async fn wait_for_async(what: &str, is_done: impl AsyncFnMut() -> bool) {
    WAIT.until_async(what, is_done).await;
}

/// A timeout and a polling interval. The timeout starts anew with each wait, and panics when it expires.
#[derive(Clone, Copy)]
#[must_use]
pub struct Wait {
    timeout: Duration,
    interval: Duration,
}

impl Wait {
    /// Polls every 50 ms for at most `timeout`.
    pub const fn up_to(timeout: Duration) -> Self {
        let interval = Duration::from_millis(50);
        Self { timeout, interval }
    }

    pub const fn every_ms(self, interval_ms: u64) -> Self {
        let interval = Duration::from_millis(interval_ms);
        Self { interval, ..self }
    }

    /// Waits until `is_done` returns true. `what` describes that condition.
    #[track_caller]
    pub fn until(self, what: &str, mut is_done: impl FnMut() -> bool) {
        let began = Instant::now();
        while !is_done() {
            thread::sleep(self.next_pause(began, &what));
        }
    }

    /// Like [`Wait::until`], for async tests.
    pub async fn until_async(self, what: &str, mut is_done: impl AsyncFnMut() -> bool) {
        let began = Instant::now();
        while !is_done().await {
            let pause = self.next_pause(began, &what);
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns the first successful result of `attempt`. A timeout reports the last error.
    #[track_caller]
    pub fn until_ok<T, E: Display>(self, mut attempt: impl FnMut() -> Result<T, E>) -> T {
        let began = Instant::now();
        loop {
            match attempt() {
                Ok(value) => return value,
                Err(error) => thread::sleep(self.next_pause(began, &error)),
            }
        }
    }

    #[track_caller]
    fn next_pause(self, began: Instant, what: &dyn Display) -> Duration {
        let timeout = self.timeout;
        assert!(began.elapsed() < timeout, "timed out after {timeout:?}: {what}");
        self.interval
    }
}
