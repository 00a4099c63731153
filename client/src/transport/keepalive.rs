//! The HTTP/2 keepalive of one connection, and the state that tells it when to ping.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use h2::{Ping, PingPong};
use tokio::time::timeout;

/// Pings the member after each `interval` without data. Returns when a ping fails or the connection closes.
pub(crate) async fn keep_alive(mut pings: PingPong, state: &State, interval: Duration, ping_timeout: Duration) {
    let mut wait = interval;
    while !state.is_closed.load(Ordering::Acquire) {
        tokio::time::sleep(wait).await;
        // Do not ping while data is arriving, because the pong would be queued behind it.
        let rest = interval.saturating_sub(state.idle_time());
        let is_quiet = rest.is_zero();
        wait = if is_quiet { interval } else { rest };
        // Ping only during a call: etcd penalizes every ping on a connection without calls, however infrequent.
        if is_quiet
            && state.calls.load(Ordering::Relaxed) > 0
            && !matches!(timeout(ping_timeout, pings.ping(Ping::opaque())).await, Ok(Ok(_)))
        {
            return;
        }
    }
}

#[derive(Debug)]
pub(crate) struct State {
    pub is_closed: AtomicBool,
    /// Number of responses that are not yet complete.
    calls: AtomicUsize,
    began: Instant,
    /// When response data last arrived, in milliseconds since `began`.
    last_activity_ms: AtomicU64,
}

impl State {
    pub fn new() -> Self {
        Self {
            is_closed: AtomicBool::new(false),
            calls: AtomicUsize::new(0),
            began: Instant::now(),
            last_activity_ms: AtomicU64::new(0),
        }
    }

    pub fn record_activity(&self) {
        self.last_activity_ms
            .store(self.began.elapsed().as_millis() as u64, Ordering::Relaxed);
    }

    /// Returns the time since response data last arrived.
    fn idle_time(&self) -> Duration {
        let last_activity = Duration::from_millis(self.last_activity_ms.load(Ordering::Relaxed));
        self.began.elapsed().saturating_sub(last_activity)
    }
}

/// A guard that counts one call in [`State::calls`].
#[derive(Debug)]
pub(crate) struct CallGuard(pub Arc<State>);

impl CallGuard {
    pub fn begin(state: &Arc<State>) -> Self {
        state.calls.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(state))
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.0.calls.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A guard that marks the connection as closed when its task finishes or is aborted.
pub(crate) struct CloseGuard(pub Arc<State>);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.0.is_closed.store(true, Ordering::Release);
    }
}
