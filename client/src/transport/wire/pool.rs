//! The open connections to one endpoint, and the attempt to add one.
//!
//! There is normally one connection. If the server limits concurrent streams, watches and other streaming calls may
//! take half of them, and then get another connection. Unary calls queue for the other half.
//!
//! An attempt runs in its own task, so it completes even if every caller's deadline is shorter. After a failed attempt,
//! callers get its error immediately until a backoff has passed.

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use bytes::Bytes;
use h2::client::SendRequest;
use tokio::{sync::watch, time::Instant};
use tracing::{debug, info, warn};

use super::dial::{Connection, Dialer, closed};
use crate::{
    error::NotSent,
    transport::{
        address::Target,
        backoff::Backoff,
        keepalive::{CallGuard, CallKind, State},
    },
};

/// Minimum age of a connection that is retired, which limits the rate of handshakes during an outage.
const RETIRED_AGE_MIN: Duration = Duration::from_secs(1);

/// The result of a connection attempt, or `None` while it runs.
type Outcome = Option<Result<(), NotSent>>;

#[derive(Debug)]
pub(super) struct Pool {
    pub dialer: Arc<Dialer>,
    connections: Arc<Mutex<Connections>>,
}

#[derive(Debug, Default)]
struct Connections {
    /// Oldest first.
    open: Vec<Connection>,
    /// The latest attempt. Dropping the last receiver cancels it.
    attempt: Option<watch::Receiver<Outcome>>,
    /// The end of the backoff, if the latest attempt failed.
    retry_at: Option<Instant>,
    backoff: Backoff,
    last_target: Option<Target>,
}

impl Pool {
    pub fn new(dialer: Dialer) -> Self {
        Self {
            dialer: Arc::new(dialer),
            connections: Arc::default(),
        }
    }

    /// Counts a call on a connection that has capacity for it, and connects first if there is none.
    pub async fn begin_call(&self, kind: CallKind) -> Result<(SendRequest<Bytes>, CallGuard), NotSent> {
        loop {
            let attempt = {
                let mut connections = self.connections();
                if let Some(open) = connections.open.iter().find(|open| has_capacity(open, kind)) {
                    return Ok((open.sender.clone(), CallGuard::begin(&open.state, kind)));
                }
                self.attempt(&mut connections)
            };
            self.wait_for(attempt).await?;
        }
    }

    /// Connects, unless a connection is open.
    pub async fn connect(&self) -> Result<(), NotSent> {
        let attempt = {
            let mut connections = self.connections();
            if !connections.open.is_empty() {
                return Ok(());
            }
            self.attempt(&mut connections)
        };
        self.wait_for(attempt).await
    }

    pub fn is_open(&self) -> bool {
        !self.connections().open.is_empty()
    }

    /// Returns when the oldest open connection was opened.
    pub fn opened_at(&self) -> Option<Instant> {
        self.connections().open.first().map(|open| open.opened_at)
    }

    /// Returns the address that unary calls go to, or last went to.
    pub fn target(&self) -> Option<Target> {
        let connections = self.connections();
        let open = connections.open.first().map(|open| open.target.clone());
        open.or_else(|| connections.last_target.clone())
    }

    /// Closes all connections, and fails their calls.
    pub fn close(&self) {
        for open in self.connections().open.drain(..) {
            open.task.abort();
        }
    }

    /// Gives no more calls to the connection with this state.
    pub fn retire(&self, state: &Arc<State>) {
        self.connections().open.retain(|open| !Arc::ptr_eq(&open.state, state));
    }

    /// Gives no more calls to any connection that is not recent.
    pub fn retire_old(&self) {
        let is_recent = |open: &Connection| open.opened_at.elapsed() < RETIRED_AGE_MIN;
        self.connections().open.retain(is_recent);
    }

    /// Returns the attempt that is running or backing off, or else starts one.
    fn attempt(&self, connections: &mut Connections) -> watch::Receiver<Outcome> {
        if let Some(attempt) = &connections.attempt {
            // The channel closes without an outcome if the task's runtime shuts down.
            let is_running = attempt.borrow().is_none() && attempt.has_changed().is_ok();
            if is_running || connections.retry_at.is_some_and(|at| Instant::now() < at) {
                return attempt.clone();
            }
        }
        let (outcome, attempt) = watch::channel(None);
        let pool = Arc::downgrade(&self.connections);
        let previous = connections.last_target.clone();
        tokio::spawn(add_connection(Arc::clone(&self.dialer), pool, previous, outcome));
        connections.attempt.insert(attempt).clone()
    }

    async fn wait_for(&self, mut attempt: watch::Receiver<Outcome>) -> Result<(), NotSent> {
        let outcome = attempt.wait_for(Option::is_some).await.map(|outcome| outcome.clone());
        match outcome.ok().flatten() {
            Some(Ok(())) if !self.is_open() => Err(NotSent::new(closed())),
            Some(outcome) => outcome,
            None => Err(NotSent::new("the connection's tokio runtime has shut down")),
        }
    }

    fn connections(&self) -> MutexGuard<'_, Connections> {
        lock(&self.connections)
    }
}

/// Locks the connections, and forgets those that have closed.
fn lock(connections: &Mutex<Connections>) -> MutexGuard<'_, Connections> {
    let mut connections = connections.lock().unwrap_or_else(PoisonError::into_inner);
    connections.open.retain(|open| open.state.is_open());
    connections
}

fn has_capacity(connection: &Connection, kind: CallKind) -> bool {
    let limit = || connection.sender.current_max_send_streams();
    match (connection.state.calls(CallKind::Streaming), kind) {
        (0, _) => true,
        (streaming, CallKind::Unary) => streaming < limit(),
        (streaming, CallKind::Streaming) => streaming < limit() / 2,
    }
}

async fn add_connection(
    dialer: Arc<Dialer>,
    pool: Weak<Mutex<Connections>>,
    previous: Option<Target>,
    outcome: watch::Sender<Outcome>,
) {
    let began = Instant::now();
    let dial = async {
        let targets = dialer.address.resolve().await?;
        dialer.dial_any(targets, previous.as_ref()).await
    };
    let result = tokio::select! {
        result = dial => result,
        () = outcome.closed() => return,
    };
    if let Some(pool) = pool.upgrade() {
        let mut connections = lock(&pool);
        outcome.send_replace(Some(connections.record(&dialer, began, result)));
    }
}

impl Connections {
    /// Records the result of the attempt that started at `began`.
    fn record(&mut self, dialer: &Dialer, began: Instant, result: io::Result<Connection>) -> Result<(), NotSent> {
        let endpoint = dialer.address.key();
        match result {
            Ok(connection) => {
                info!(endpoint, address = ?connection.target, "connected");
                if self.open.is_empty() {
                    dialer.health.record_connection(connection.round_trip);
                }
                self.retry_at = None;
                self.backoff = Backoff::default();
                self.last_target = Some(connection.target.clone());
                self.open.push(connection);
                Ok(())
            }
            Err(error) => {
                if self.retry_at.is_none() {
                    warn!(endpoint, %error, "cannot connect");
                } else {
                    debug!(endpoint, %error, "still cannot connect");
                }
                self.retry_at = Some(began + self.backoff.next_delay());
                Err(NotSent::new(error))
            }
        }
    }
}
