//! A member's lifecycle. It decides readiness and gRPC health, and whether clients are steered to other members.
//!
//! ```text
//!   Starting --> CatchingUp <--> Serving <--> Electing --> CutOff --> CatchingUp ...     the link to the cluster
//!
//!   zone drain     unready, and after --drain-delay Evicted: clients that have another endpoint are sent there
//!   stop, removal  unready, and after --drain-delay Closed: streams end and the ports close
//!   pause          unready, and after 3 s Down: clients' connections fail, and only probes and dipperctl are served
//!
//!   follow     updates the lifecycle from the member's status
//!   steering   one connection: when its handshake completes, when its streams end, and when it closes
//!   decision   whether a request is admitted, held or refused
//!   library    recognizes the client libraries, each of which retries different failures
//!   refusals   recognizes a refused request that returns
//!   trial      finds out whether a drained member's Go client has another endpoint
//! ```
//! Stock clients use every member that completes an HTTP/2 handshake, and none says whether it has other endpoints. So a
//! member refuses a request, before executing it, in a way that the client retries. If the request returns, the client
//! has nowhere else to go, and is treated as etcd would treat it.

mod decision;
mod follow;
pub(crate) mod library;
mod refusals;
pub(crate) mod steering;
mod trial;

use std::{
    future::pending,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{Stream, stream};
use slog::{Logger, info, warn};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

pub(crate) use self::follow::follow;
use self::refusals::Refusals;
use crate::limits::{BALANCER_CHECKS_WITHIN, EVICTED_CLIENTS_RETURN_WITHIN};

/// The lifecycle of the local member.
pub struct Lifecycle {
    delay: DrainDelay,
    state: watch::Sender<State>,
    /// Whether the member serves and is not leaving. Every request reads this copy, which needs no lock.
    is_plain: AtomicBool,
    refusals: Mutex<Refusals>,
    /// Number of connections that a drain waits for.
    clients: AtomicU64,
    /// The times of the last two readiness checks that passed, other than a kubelet's.
    checked_at: Mutex<[Option<Instant>; 2]>,
    logger: Logger,
}

/// The time for which a member is unready before it disconnects its clients.
#[derive(Clone, Copy, Debug)]
pub enum DrainDelay {
    /// A duration in `--drain-delay`, which also says that there is a load balancer.
    Given(Duration),
    /// `--drain-delay=auto`: the delay of a zone drain, and of a removal behind a load balancer. A stop has none.
    Auto(Duration),
}

impl DrainDelay {
    /// Returns the length of the delay.
    pub fn get(self) -> Duration {
        let (Self::Given(delay) | Self::Auto(delay)) = self;
        delay
    }
}

/// A member's relation to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    /// It has not caught up with a leader since its start.
    Starting,
    /// It has a leader, but lags too far to serve promptly.
    CatchingUp,
    /// It has caught up, but is not a voter, and so rejects most requests.
    Learner,
    /// It serves all requests.
    Serving,
    /// It has no leader, and neither has a quorum. No member could serve a client better.
    Electing,
    /// It has no leader, and takes no part in an election.
    CutOff,
}

impl Link {
    fn is_useful(self) -> bool {
        matches!(self, Self::Serving | Self::Electing)
    }

    fn is_faulty(self) -> bool {
        matches!(self, Self::CatchingUp | Self::CutOff)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Drain {
    None,
    Unready,
    Evicted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stop {
    None,
    Unready,
    Closed,
}

#[derive(Clone, Copy, Debug)]
struct State {
    link: Link,
    link_since: Instant,
    /// Whether the member has no lag, and is catching up only until it has shown that this lasts.
    is_recovering: bool,
    /// Since when the member has had no leader.
    leader_lost_at: Option<Instant>,
    drain: Drain,
    drain_since: Instant,
    stop: Stop,
    /// When load balancers could first have seen this member unready. `None` while it is ready.
    unready_since: Option<Instant>,
    /// Number of evictions. An eviction applies to the connections that were admitted before it.
    evictions: u64,
    /// The value of `evictions` after the last one for a drain, which also applies to streams and to unknown libraries.
    drain_eviction: u64,
    /// See [`Lifecycle::is_down`].
    is_down: bool,
    /// Number of times that the parked clients were recalled.
    recalls: u64,
}

impl State {
    fn is_ready(&self) -> bool {
        self.link.is_useful() && self.drain == Drain::None && self.stop == Stop::None && !self.is_down
    }

    /// Returns whether new connections wait for their handshake.
    fn holds(&self) -> bool {
        !self.link.is_useful() || self.drain == Drain::Evicted || self.is_down
    }
}

impl Lifecycle {
    /// Creates the lifecycle of a starting member.
    pub fn new(delay: DrainDelay, logger: Logger) -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Self {
            delay,
            state: watch::Sender::new(State {
                link: Link::Starting,
                link_since: now,
                is_recovering: false,
                leader_lost_at: None,
                drain: Drain::None,
                drain_since: now,
                stop: Stop::None,
                unready_since: now.checked_sub(delay.get()).or(Some(now)),
                evictions: 0,
                drain_eviction: 0,
                is_down: false,
                recalls: 0,
            }),
            is_plain: AtomicBool::new(false),
            refusals: Mutex::new(Refusals::new(now)),
            clients: AtomicU64::new(0),
            checked_at: Mutex::default(),
            logger,
        })
    }

    /// Returns the member's relation to its cluster.
    pub fn link(&self) -> Link {
        self.state().link
    }

    /// Returns the setting of `--drain-delay`.
    pub fn delay(&self) -> DrainDelay {
        self.delay
    }

    /// Returns whether the member's zone is drained, and clients have members in other zones to go to.
    pub fn is_drained(&self) -> bool {
        self.state().drain != Drain::None
    }

    /// Returns whether the member has begun to stop.
    pub fn is_stopping(&self) -> bool {
        self.state().stop != Stop::None
    }

    /// Returns whether the member is paused, and must look dead to its clients. Many libraries leave a member only if
    /// their connection fails.
    pub fn is_down(&self) -> bool {
        !self.is_plain.load(Relaxed) && self.state().is_down
    }

    /// Waits until the member is down, and was not before.
    pub(crate) async fn goes_down(&self) {
        self.until(|state| !state.is_down).await;
        self.until(|state| state.is_down).await;
    }

    /// Returns whether `dipper-client` should use other members.
    pub(crate) fn is_avoided(&self) -> bool {
        !self.is_plain.load(Relaxed) && {
            let state = self.state();
            state.link.is_faulty() || state.drain != Drain::None || state.stop != Stop::None || state.is_down
        }
    }

    /// Returns the number of connections that carry client traffic. The result is at least 1 while load balancers may
    /// still send new clients, and until evicted clients have had the time to return.
    pub fn clients_remaining(&self) -> u64 {
        let state = self.state();
        let is_settled = state.drain == Drain::Evicted && state.drain_since.elapsed() >= EVICTED_CLIENTS_RETURN_WITHIN;
        self.clients.load(Relaxed).max(u64::from(!is_settled))
    }

    /// Waits until the member is catching up.
    pub async fn falls_behind(&self) {
        self.until(|state| state.link == Link::CatchingUp).await;
    }

    /// Waits until the member is no longer starting or catching up.
    pub async fn caught_up(&self) {
        let is_caught_up = |state: &State| !matches!(state.link, Link::Starting | Link::CatchingUp);
        self.until(is_caught_up).await;
    }

    /// Returns when a member that has no leader now lost it, or `None` if it has had none since its start.
    pub(crate) fn leader_lost_at(&self) -> Option<Instant> {
        let state = self.state();
        // The lifecycle notices the loss a moment after the status shows it.
        (state.link != Link::Starting).then(|| state.leader_lost_at.unwrap_or_else(Instant::now))
    }

    /// Resolves once a fault has lasted for `time`. A fault that has already begun must also last as long again, so
    /// that a client which keeps coming back is disturbed ever less often.
    async fn stays_faulty(&self, time: Duration) {
        loop {
            self.until(|state| state.link.is_faulty()).await;
            let time = time + self.state().link_since.elapsed();
            if timeout(time, self.until(|state| !state.link.is_faulty())).await.is_ok() {
                continue;
            }
            // The fault may be over already.
            self.until(|state| !state.is_recovering).await;
            if self.link().is_faulty() {
                return;
            }
        }
    }

    /// Records that a readiness check has passed, which may be a load balancer's.
    pub(crate) fn record_readiness_check(&self) {
        let mut checked_at = locked(&self.checked_at);
        *checked_at = [checked_at[1], Some(Instant::now())];
    }

    /// Returns whether a load balancer is configured, or seems to check this member's readiness.
    pub fn has_load_balancer(&self) -> bool {
        matches!(self.delay, DrainDelay::Given(_))
            || locked(&self.checked_at)[0].is_some_and(|at| at.elapsed() < BALANCER_CHECKS_WITHIN)
    }

    /// Makes the member unready for good. Returns the time by which load balancers have noticed that.
    pub fn begin_stop(&self) -> Instant {
        self.update(|state| state.stop = state.stop.max(Stop::Unready));
        self.state().unready_since.unwrap_or_else(Instant::now) + self.delay.get()
    }

    /// Ends all streams and waits for locks, because the member's ports are about to close.
    pub fn close(&self) {
        self.update(|state| state.stop = Stop::Closed);
    }

    /// Returns a future that resolves after [`Self::close`].
    pub fn closed(&self) -> impl Future<Output = ()> + Send + Sync + use<> {
        self.until(|state| state.stop == Stop::Closed)
    }

    /// Returns a stream of the member's readiness, which is the status of its gRPC health service.
    pub(crate) fn readiness(&self) -> impl Stream<Item = bool> + use<> {
        let mut states = self.state.subscribe();
        states.mark_changed();
        stream::unfold(states, |mut states| async move {
            states.changed().await.ok()?;
            let state = *states.borrow_and_update();
            Some((state.is_ready(), states))
        })
    }

    fn set_link(&self, link: Link) {
        let before = self.link();
        if link == before {
            return;
        }
        self.update(|state| {
            state.link = link;
            state.link_since = Instant::now();
        });
        match link {
            Link::CutOff => warn!(self.logger, "cut off from the leader: sending clients to other members"),
            Link::CatchingUp => info!(self.logger, "catching up: sending clients to other members"),
            Link::Serving if before.is_faulty() => {
                info!(self.logger, "caught up: accepting clients again");
            }
            _ => {}
        }
    }

    pub(crate) fn set_drain(&self, drain: Drain) {
        self.update(|state| {
            state.drain = drain;
            state.drain_since = Instant::now();
            match drain {
                Drain::None => state.recalls += 1,
                Drain::Unready => {}
                Drain::Evicted => {
                    state.evictions += 1;
                    state.drain_eviction = state.evictions;
                }
            }
        });
        match drain {
            Drain::None => info!(self.logger, "zone undrained: accepting clients again"),
            Drain::Unready => {
                info!(self.logger, "zone drained: failing readiness checks"; "drain-delay" => ?self.delay.get());
            }
            Drain::Evicted => info!(self.logger, "zone drained: sending clients to other members"),
        }
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        self.state.send_modify(|state| {
            change(state);
            let is_plain = state.is_ready() && state.link == Link::Serving;
            self.is_plain.store(is_plain, Relaxed);
            if is_plain {
                state.unready_since = None;
            } else if !state.is_ready() {
                state.unready_since.get_or_insert_with(Instant::now);
            }
        });
    }

    fn state(&self) -> State {
        *self.state.borrow()
    }

    fn until<F: Fn(&State) -> bool + Send + Sync>(
        &self,
        is_reached: F,
    ) -> impl Future<Output = ()> + Send + Sync + use<F> {
        let mut states = self.state.subscribe();
        async move {
            if states.wait_for(is_reached).await.is_err() {
                pending::<()>().await;
            }
        }
    }
}

/// Locks `mutex`. Poisoning is ignored, because a panic aborts the process.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
