//! The HTTP/2 keepalive of one connection, and the state that tells it when to ping.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use h2::{Ping, PingPong};
use tokio::time::{sleep, timeout};

/// Pings the member after each `interval` without data. Returns when nothing arrives for `ping_timeout` after a ping.
pub(crate) async fn keep_alive(mut pings: PingPong, state: &State, interval: Duration, ping_timeout: Duration) {
    let mut wait = interval;
    loop {
        sleep(wait).await;
        let rest = interval.saturating_sub(state.idle_time());
        let is_quiet = rest.is_zero();
        wait = if is_quiet { interval } else { rest };
        // etcd penalizes every ping on a connection without calls, however infrequent.
        if is_quiet && state.is_in_use() {
            let mut pong = pin!(pings.ping(Ping::opaque()));
            // The pong may be queued behind a large response, whose bytes prove as much.
            while timeout(ping_timeout, &mut pong).await.is_err() {
                if state.idle_time() >= ping_timeout {
                    return;
                }
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum CallKind {
    Unary,
    /// A call that may hold its HTTP/2 stream indefinitely.
    Streaming,
}

#[derive(Debug)]
pub(crate) struct State {
    is_closed: AtomicBool,
    /// Number of responses that are not yet complete, by [`CallKind`].
    calls: [AtomicUsize; 2],
    /// Whether a call has begun since data last arrived. Calls with short deadlines are rarely open when a ping is due.
    expects_data: AtomicBool,
    began: Instant,
    /// When data last arrived, in milliseconds since `began`.
    last_activity_ms: AtomicU64,
}

impl State {
    pub fn new() -> Self {
        Self {
            is_closed: AtomicBool::new(false),
            calls: Default::default(),
            expects_data: AtomicBool::new(false),
            began: Instant::now(),
            last_activity_ms: AtomicU64::new(0),
        }
    }

    pub fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::Acquire)
    }

    pub fn calls(&self, kind: CallKind) -> usize {
        self.calls[kind as usize].load(Ordering::Relaxed)
    }

    fn is_in_use(&self) -> bool {
        self.calls(CallKind::Unary) + self.calls(CallKind::Streaming) > 0 || self.expects_data.load(Ordering::Relaxed)
    }

    pub fn record_activity(&self) {
        self.expects_data.store(false, Ordering::Relaxed);
        self.last_activity_ms
            .store(self.began.elapsed().as_millis() as u64, Ordering::Relaxed);
    }

    /// Returns the time since data last arrived.
    fn idle_time(&self) -> Duration {
        let last_activity = Duration::from_millis(self.last_activity_ms.load(Ordering::Relaxed));
        self.began.elapsed().saturating_sub(last_activity)
    }
}

/// A guard that counts one call in [`State::calls`].
#[derive(Debug)]
pub(crate) struct CallGuard {
    pub state: Arc<State>,
    kind: CallKind,
}

impl CallGuard {
    pub fn begin(state: &Arc<State>, kind: CallKind) -> Self {
        state.calls[kind as usize].fetch_add(1, Ordering::Relaxed);
        state.expects_data.store(true, Ordering::Relaxed);
        let state = Arc::clone(state);
        Self { state, kind }
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.state.calls[self.kind as usize].fetch_sub(1, Ordering::Relaxed);
    }
}

/// A guard that marks the connection as closed when its task finishes or is aborted.
pub(crate) struct CloseGuard(pub Arc<State>);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.0.is_closed.store(true, Ordering::Release);
    }
}
