//! Moves clients away from a member whose zone is drained. The member keeps serving every request that reaches it.
//!
//! ```text
//!   Serving --drain--> Leaving --after --drain-delay--> Closed          an undrain returns to Serving immediately
//!
//!   Leaving   readiness fails, and responses carry `dipper-drained`
//!   eviction  on entering Closed: open connections get a GOAWAY, and their streams end as they do on shutdown
//!   Closed    a new connection gets no response until it sends a request; see `transport/lifecycle.rs`
//! ```
//!
//! A drained member stays closed when it has no leader. It may have been cut off for the maintenance, and would then
//! attract clients that it cannot serve. No availability is lost: a drain leaves a quorum of voters outside the drained
//! zones, so every quorum includes a member that accepts clients.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use proto::node::Membership;
use slog::{Logger, info};
use tokio::{sync::watch, time::timeout};

/// A member's progress in moving its clients away.
pub struct Drain {
    delay: Duration,
    state: watch::Sender<State>,
    /// Whether the phase is not `Serving`. Every request reads this copy, which needs no lock.
    is_drained: AtomicBool,
    /// Number of open connections with a [`ClientMark`] that is set.
    clients: Arc<AtomicU64>,
    logger: Logger,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct State {
    pub phase: Phase,
    /// The generation of connections that are admitted now.
    pub generation: Generation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Serving,
    Leaving,
    Closed,
}

/// The number of evictions before a connection was admitted. An eviction applies to all earlier generations.
///
/// A stream has the generation of its connection. A client that reopens a stream before it has seen the GOAWAY is
/// therefore evicted again, while a client that reconnects because it has no other endpoint can stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation(u64);

impl Generation {
    /// The generation of connections and streams that are never evicted.
    pub(crate) const EXEMPT: Self = Self(u64::MAX);
}

impl Drain {
    /// Creates the state of a member that is not drained. `delay` is the value of `--drain-delay`.
    pub fn new(delay: Duration, logger: Logger) -> Self {
        Self {
            delay,
            state: watch::Sender::new(State {
                phase: Phase::Serving,
                generation: Generation(0),
            }),
            is_drained: AtomicBool::new(false),
            clients: Arc::default(),
            logger,
        }
    }

    /// Returns whether clients should use other members.
    pub fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    /// Returns the number of open connections that have carried client traffic. The result is at least 1 until the
    /// delay has passed, because load balancers may still send new clients.
    pub fn clients_remaining(&self) -> u64 {
        let is_closed = self.state().phase == Phase::Closed;
        self.clients.load(Ordering::Relaxed).max(u64::from(!is_closed))
    }

    /// Sets the phase at startup. A member that starts in a drained zone has no clients, so it skips the delay.
    pub(crate) fn start(&self, membership: &Membership, id: u64) {
        if must_drain(membership, id) {
            self.enter(Phase::Closed);
        }
    }

    /// Follows the drains and undrains of member `id` until `members` is closed.
    pub(crate) async fn follow(&self, mut members: watch::Receiver<Arc<Membership>>, id: u64) {
        let mut until = async |is_drained: bool| {
            let reached = members.wait_for(|membership| must_drain(membership, id) == is_drained);
            reached.await.is_ok()
        };
        loop {
            let next = match self.state().phase {
                Phase::Serving => until(true).await.then_some(Phase::Leaving),
                Phase::Leaving => match timeout(self.delay, until(false)).await {
                    Ok(is_undrained) => is_undrained.then_some(Phase::Serving),
                    Err(_) => Some(Phase::Closed),
                },
                Phase::Closed => until(false).await.then_some(Phase::Serving),
            };
            let Some(next) = next else { return };
            self.enter(next);
        }
    }

    fn enter(&self, phase: Phase) {
        self.is_drained.store(phase != Phase::Serving, Ordering::Relaxed);
        self.state.send_modify(|state| {
            state.phase = phase;
            state.generation.0 += u64::from(phase == Phase::Closed);
        });
        match phase {
            Phase::Serving => info!(self.logger, "zone undrained: accepting clients again"),
            Phase::Leaving => {
                info!(self.logger, "zone drained: failing readiness checks"; "drain-delay" => ?self.delay);
            }
            Phase::Closed => info!(self.logger, "zone drained: sending clients to other members"),
        }
    }

    pub(crate) fn state(&self) -> State {
        *self.state.borrow()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<State> {
        self.state.subscribe()
    }

    /// Returns a future that resolves once connections of `generation` are evicted.
    pub(crate) fn evicted(&self, generation: Generation) -> impl Future<Output = ()> + use<> {
        let mut state = self.subscribe();
        async move {
            if state.wait_for(|state| state.generation > generation).await.is_err() {
                pending::<()>().await;
            }
        }
    }

    /// Returns the mark for a new connection.
    pub(crate) fn client_mark(&self) -> Arc<ClientMark> {
        Arc::new(ClientMark {
            is_set: AtomicBool::new(false),
            clients: Arc::clone(&self.clients),
        })
    }
}

/// Returns whether member `id` must move its clients away. If removals have left only drained voters, the clients have
/// no other member to go to.
fn must_drain(membership: &Membership, id: u64) -> bool {
    membership.is_drained(id) && membership.voters().any(|voter| !membership.is_drained(voter.id))
}

/// Counts a connection in [`Drain::clients_remaining`], from its first client request until the mark is dropped.
pub(crate) struct ClientMark {
    is_set: AtomicBool,
    clients: Arc<AtomicU64>,
}

impl ClientMark {
    pub(crate) fn set(&self) {
        // A connection's requests all run on one thread, so this needs no read-modify-write.
        if !self.is_set.load(Ordering::Relaxed) {
            self.is_set.store(true, Ordering::Relaxed);
            self.clients.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for ClientMark {
    fn drop(&mut self) {
        if *self.is_set.get_mut() {
            self.clients.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
