//! Steers the client of one connection away from a member that cannot serve it, or that is drained.
//!
//! | Step | Member that cannot serve | Drained member |
//! |---|---|---|
//! | Open connections | Get a GOAWAY | The same |
//! | Open streams | End if the fault outlasts a blip, and their client resumes them | End |
//! | A new connection | Waits for its handshake, until gRPC's `pick_first` has tried the next address | The same |
//! | A request | Is refused if it needs a leader, unless it has returned | Is served, unless its Go client is on trial |
//! | A client with another endpoint | Keeps being refused | Is parked if it is Go's: its next handshake waits for [`PARKED_FOR`] |
//!
//! A client that sends a request or a PING without waiting for the handshake is served immediately. Such are
//! `dipper-client`, proxies, browsers and HTTP/1.1 clients.
//!
//! A proxy sends the requests of many clients over one connection, so the library belongs to each request.

use std::{
    convert::Infallible,
    future::pending,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use proto::Error;
use tokio::{
    sync::{Notify, SetOnce},
    time::{Instant, sleep, sleep_until, timeout_at},
};
use tonic::Status;

use super::{
    Drain, Lifecycle,
    decision::{Action, Connection, Decision, Facts, Request, decide},
    library::{Library, Refusal},
    locked,
    refusals::Attempt,
    trial::Trial,
};
use crate::{
    connections::Slot,
    limits::{
        DRAINED_CONNECTION_IDLE_MAX, HANDSHAKE_DELAY, HANDSHAKE_DELAY_PER_ADDRESS, PARKED_FOR,
        REFUSED_REQUEST_RETURNS_WITHIN, RENEWALS_MOVE_AFTER, RESET_REQUEST_BYTES_MAX,
    },
    member::Member,
    rpc::table::Rpc,
};

/// Number of a request's bytes in its fingerprint. They include its length and usually its first key.
const FINGERPRINT_BYTES: usize = 1 << 10;

/// The start of a request, before anything of it is executed.
pub(crate) struct Opening<'a> {
    pub library: Library,
    pub rpc: Rpc,
    pub timeout: Option<Duration>,
    /// The first bytes of the body, or nothing for a client stream.
    pub bytes: &'a [u8],
    /// Whether a member without a leader can serve the request.
    pub is_local: bool,
}

/// The wait of a new connection for its handshake.
pub(crate) struct Hold {
    is_parked: bool,
    until: Instant,
    recalls: u64,
}

/// The steering of one connection.
pub(crate) struct Steering {
    lifecycle: Arc<Lifecycle>,
    host: IpAddr,
    connected_at: Instant,
    /// The number of evictions before the connection was admitted.
    evictions: u64,
    /// Whether a known library has sent a request. The peer is then that library or a proxy, and either survives a
    /// GOAWAY.
    survives_goaway: AtomicBool,
    /// `None` unless the client has waited for its handshake.
    trial: Option<Mutex<Trial>>,
    decided: Notify,
    /// Whether the connection counts in [`Lifecycle::clients_remaining`], and whether it has had a request lately.
    is_counted: AtomicBool,
    is_active: AtomicBool,
    is_parked: SetOnce<()>,
    must_close: SetOnce<()>,
    is_closing: SetOnce<()>,
}

impl Opening<'_> {
    /// Returns the length of the request's message, or 0 if that has not arrived.
    fn message_bytes(&self) -> u32 {
        let length = self.bytes.get(1..5).and_then(|length| length.try_into().ok());
        length.map_or(0, u32::from_be_bytes)
    }
}

impl Hold {
    /// Returns the hold of a new connection from `host`, if it must wait.
    pub fn begin<M: Member>(member: &M, host: IpAddr) -> Option<Self> {
        let lifecycle = member.lifecycle();
        let now = Instant::now();
        let state = Some(lifecycle.state()).filter(super::State::holds)?;
        let is_parked = state.drain == Drain::Evicted && locked(&lifecycle.refusals).parked.take(host, now);
        let time = if is_parked {
            PARKED_FOR
        } else {
            // A minority of the voters may be unavailable, and come first in the client's list.
            let voters = member.members().borrow().voters().count();
            let skipped = (voters.saturating_sub(1) / 2).clamp(1, 3);
            HANDSHAKE_DELAY + HANDSHAKE_DELAY_PER_ADDRESS * skipped as u32
        };
        Some(Self {
            is_parked,
            until: now + time,
            recalls: state.recalls,
        })
    }

    /// Waits until the handshake may complete.
    pub async fn wait(&self, lifecycle: &Lifecycle) {
        let is_over = lifecycle.until(|state| !state.holds() || state.recalls != self.recalls);
        let _ = timeout_at(self.until, is_over).await;
    }
}

impl Steering {
    /// Admits a connection from `host`. `waited` is its hold, if the client has waited that out.
    pub fn new(lifecycle: &Arc<Lifecycle>, host: IpAddr, waited: Option<&Hold>) -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Self {
            lifecycle: Arc::clone(lifecycle),
            host,
            connected_at: now,
            evictions: lifecycle.state().evictions,
            survives_goaway: AtomicBool::new(false),
            trial: waited.map(|hold| Mutex::new(Trial::new(hold.is_parked, now))),
            decided: Notify::new(),
            is_counted: AtomicBool::new(false),
            is_active: AtomicBool::new(false),
            is_parked: SetOnce::new(),
            must_close: SetOnce::new(),
            is_closing: SetOnce::new(),
        })
    }

    /// Records a request of an application, which a drain waits for.
    pub fn count_request(&self) {
        // A connection's requests all run on one thread, so this needs no read-modify-write.
        self.is_active.store(true, Relaxed);
        if !self.is_counted.load(Relaxed) && !self.is_parked_again_soon() {
            self.is_counted.store(true, Relaxed);
            self.lifecycle.clients.fetch_add(1, Relaxed);
        }
    }

    /// Records a gRPC request of `library`. Returns whether the request needs [`Self::screen`].
    pub fn must_screen(&self, library: Library) -> bool {
        if library == Library::Unknown {
            return false;
        }
        self.survives_goaway.store(true, Relaxed);
        !self.lifecycle.is_plain.load(Relaxed)
    }

    /// Admits a request, or returns its refusal.
    pub async fn screen<M: Member>(&self, member: &M, opening: Opening<'_>) -> Result<(), Status> {
        let mut request = Request {
            library: opening.library,
            rpc: opening.rpc,
            timeout: opening.timeout,
            fingerprint: self.fingerprint(&opening),
            is_small: opening.message_bytes() <= RESET_REQUEST_BYTES_MAX,
            is_local: opening.is_local,
            arrived_at: Instant::now(),
            refusal_due_at: None,
        };
        loop {
            let facts = facts(member);
            let decision = self.decide(&mut request, &facts);
            if decision.closes {
                let _ = self.must_close.set(());
            }
            match decision.action {
                Action::Admit => return Ok(()),
                Action::Refuse(refusal) => return Err(refusal.status()),
                Action::RefuseAfterClose(refusal) => {
                    self.is_closing.wait().await;
                    return Err(refusal.status());
                }
                Action::Hold(until) => {
                    let link = facts.link;
                    let _ = timeout_at(until, self.lifecycle.until(|state| state.link != link)).await;
                }
            }
        }
    }

    fn decide(&self, request: &mut Request, facts: &Facts) -> Decision {
        let mut trial = self.trial.as_ref().map(locked);
        let connection = Connection {
            host: self.host,
            connected_at: self.connected_at,
            trial: trial.as_deref_mut(),
        };
        let decision = decide(request, connection, &mut locked(&self.lifecycle.refusals), facts);
        self.decided.notify_one();
        decision
    }

    /// Returns the refusal with which etcd's Go client tries an unexecuted request elsewhere, unless it has returned.
    pub fn redirect(&self, library: Library, rpc: Rpc, message: &[u8], timeout: Option<Duration>) -> Option<Status> {
        let refusal = library
            .refusal(rpc, false)
            .filter(|refusal| *refusal == Refusal::GoError)?;
        let mut hasher = DefaultHasher::new();
        (self.connected_at, rpc as usize, message).hash(&mut hasher);
        let attempt = Attempt {
            fingerprint: hasher.finish(),
            timeout,
            refusal,
            connected_at: self.connected_at,
        };
        let count = locked(&self.lifecycle.refusals).refuse(attempt, Instant::now());
        count.map(|_| refusal.status())
    }

    /// Resolves when the connection must get a GOAWAY. The caller then calls [`Self::set_closing`].
    pub async fn closed(&self, slot: &Slot) {
        let lifecycle = &self.lifecycle;
        let evictions = self.evictions;
        let is_evicted = lifecycle.until(|state| {
            state.drain_eviction > evictions || (state.evictions > evictions && self.survives_goaway.load(Relaxed))
        });
        tokio::select! {
            () = is_evicted => {}
            &() = self.must_close.wait() => {}
            () = self.has_other_endpoint() => {
                locked(&lifecycle.refusals).parked.add(self.host, Instant::now());
                let _ = self.is_parked.set(());
            }
            never = self.uncount_when_idle(slot) => match never {},
        }
    }

    pub fn set_closing(&self) {
        let _ = self.is_closing.set(());
    }

    /// Returns a future that resolves when a stream of `rpc` on this connection must end.
    pub fn stream_ends(
        self: &Arc<Self>,
        library: Library,
        rpc: Rpc,
        requires_leader: bool,
    ) -> impl Future<Output = ()> + Send + Sync + use<> {
        let this = Arc::clone(self);
        async move {
            let lifecycle = &this.lifecycle;
            let is_evicted = |state: &super::State| state.drain_eviction > this.evictions;
            let after = library.stream_moves_after(rpc, requires_leader);
            tokio::select! {
                () = lifecycle.until(is_evicted) => {}
                &() = this.is_parked.wait() => {}
                () = lifecycle.stays_faulty(after.unwrap_or_default()), if after.is_some() => {}
            }
        }
    }

    /// Returns the error that ends a keep-alive stream, once a renewal that begins now would do better elsewhere.
    pub async fn renewal_stalls(steering: Option<&Self>, library: Library) -> Error {
        let Some(this) = steering.filter(|_| library.resumes(Rpc::LeaseKeepAlive)) else {
            return pending().await;
        };
        sleep(RENEWALS_MOVE_AFTER).await;
        this.lifecycle.until(|state| state.link.is_faulty()).await;
        library.stream_error()
    }

    /// Resolves once the trial shows that the client has another endpoint.
    async fn has_other_endpoint(&self) {
        let Some(trial) = &self.trial else {
            return pending().await;
        };
        loop {
            let conclusive_at = {
                let trial = locked(trial);
                // A parked client that needs this member has requests waiting, and sends them right away.
                let is_idle = trial.was_parked && !self.is_active.load(Relaxed);
                let idle_until = is_idle.then(|| self.connected_at + REFUSED_REQUEST_RETURNS_WITHIN);
                trial.conclusive_at().or(idle_until)
            };
            match conclusive_at {
                Some(at) if Instant::now() < at => sleep_until(at).await,
                Some(_) if self.lifecycle.state().drain == Drain::Evicted => return,
                _ => self.decided.notified().await,
            }
        }
    }

    /// Stops counting the connection of a drained member while the client does not use it.
    async fn uncount_when_idle(&self, slot: &Slot) -> Infallible {
        loop {
            self.lifecycle.until(|state| state.drain == Drain::Evicted).await;
            sleep(DRAINED_CONNECTION_IDLE_MAX).await;
            if !self.is_active.swap(false, Relaxed) && !slot.is_busy() {
                self.uncount();
            }
        }
    }

    fn uncount(&self) {
        if self.is_counted.swap(false, Relaxed) {
            self.lifecycle.clients.fetch_sub(1, Relaxed);
        }
    }

    /// Returns whether the client was parked and is about to be parked again, so that a drain need not wait for it.
    fn is_parked_again_soon(&self) -> bool {
        let was_parked = self.trial.as_ref().is_some_and(|trial| locked(trial).was_parked);
        was_parked && self.lifecycle.is_drained() && self.connected_at.elapsed() < PARKED_FOR / 2
    }

    fn fingerprint(&self, request: &Opening<'_>) -> u64 {
        let mut hasher = DefaultHasher::new();
        let bytes = &request.bytes[..request.bytes.len().min(FINGERPRINT_BYTES)];
        (self.host, request.library as u8, request.rpc as usize, bytes).hash(&mut hasher);
        hasher.finish()
    }
}

impl Drop for Steering {
    fn drop(&mut self) {
        self.uncount();
    }
}

fn facts<M: Member>(member: &M) -> Facts {
    let lifecycle = member.lifecycle();
    let state = lifecycle.state();
    let status = member.cluster_status();
    Facts {
        now: Instant::now(),
        link: state.link,
        link_since: state.link_since,
        has_leader: status.leader != 0,
        has_served: status.serving,
        is_drained: state.drain == Drain::Evicted,
        drain_delay: lifecycle.delay.get(),
        request_timeout: member.limits().request_timeout,
    }
}
