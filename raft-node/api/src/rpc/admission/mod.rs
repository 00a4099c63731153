//! Bounds the memory of clients' requests and responses, and shares it fairly between users.
//!
//! ```text
//!   Admission          one per server: a pool for each kind of memory (`pool`)
//!   ConnectionMemory   one per connection: closes the connection if it stalls with memory that another one needs
//!   Account            one per request that needs memory: its connection and its user
//!   Claim              an amount of memory, released on drop (`claim`)
//!   Meter              grows a claim while a response is built (`meter`)
//! ```
//! Small requests and responses make no claim, so they take no lock.
//!
//! A write reserves the memory for its response before it is proposed. If a value grows meanwhile and the response no
//! longer fits, it uses the *overdraft*, a pool that reads cannot fill.

mod claim;
mod delivery;
mod meter;
mod pool;

use std::{
    future::Future,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use kv::{REPLY_BYTES_MAX, Response, SMALL_RESPONSE_BYTES};
use proto::{Error, socket::Socket};
use tokio::{sync::Notify, time::sleep};

use self::{
    claim::Waiter,
    pool::{Pool, Tenant},
};
pub(crate) use self::{
    claim::{Claim, attach},
    meter::Meter,
    pool::Priority,
};
use crate::{
    client_limits::{Limit, LimitUse},
    limits::{
        DECODED_BYTES_MIN, DECODED_BYTES_PER_TXN_OP, GRPC_OVERHEAD_BYTES, LONG_SCANS_MAX, PROGRESS_BYTES_MIN,
        SHORT_RESPONSE_BYTES_MAX, STALL_CHECKS, STALL_TIMEOUT, USER_LOOKUPS_MAX,
    },
    member::Limits,
};

/// The kinds of memory. Each has its own pool, so that a holder of one kind can wait for the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Large HTTP frames that have arrived on a stream, and whose messages must wait.
    Frames,
    /// Request messages, encoded and decoded.
    Requests,
    /// Responses, from when they are built until they are written to the socket.
    Responses,
    /// Responses to applied writes that do not fit in [`Self::Responses`].
    Overdraft,
    /// Threads that build large responses. The unit is a thread instead of a byte.
    Scans,
    /// Shorter jobs on the blocking pool. The unit is the read of a single key.
    Jobs,
}

const KINDS: usize = 6;
/// The limit of each [`Kind`].
const LIMITS: [Limit; KINDS] = [
    Limit::FRAMES,
    Limit::REQUESTS,
    Limit::RESPONSES,
    Limit::RESPONSES,
    Limit::SCANS,
    Limit::DISK_READS,
];

/// The memory for the requests and responses of a member's clients.
pub(crate) struct Admission {
    pools: [Mutex<Pool<Waiter>>; KINDS],
    /// Counts how often a claim was refused or was still waiting. A rising count means that memory is short.
    demands: [AtomicU64; KINDS],
    connections: AtomicU64,
    decoded_bytes_max: usize,
    response_bytes_max: usize,
}

impl Admission {
    pub fn new(limits: &Limits) -> Arc<Self> {
        let requests = limits.memory.request_bytes();
        // More responses than this would only wait for the network.
        let response = limits.memory.built_response_bytes().min(REPLY_BYTES_MAX / 2 * 3);
        // The settings take precedence: a value that can be written can be read, and `--max-txn-ops` operations fit.
        let value_bytes_max = limits.max_request_bytes.saturating_add(GRPC_OVERHEAD_BYTES);
        let value_bytes_max = value_bytes_max.min(REPLY_BYTES_MAX);
        let overdraft = limits.memory.overdraft_bytes().max(2 * value_bytes_max);
        let txn_bytes_max = limits.max_txn_ops.saturating_mul(DECODED_BYTES_PER_TXN_OP);
        let pools = [
            Pool::new(requests, requests),
            Pool::new(2 * requests, requests),
            Pool::new(response + response / 4, response).with_short_max(SHORT_RESPONSE_BYTES_MAX),
            Pool::new(overdraft, usize::MAX),
            Pool::new(LONG_SCANS_MAX, 1),
            Pool::per_tenant(USER_LOOKUPS_MAX),
        ];
        Arc::new(Self {
            pools: pools.map(Mutex::new),
            demands: Default::default(),
            connections: AtomicU64::new(0),
            decoded_bytes_max: (requests / 2).max(DECODED_BYTES_MIN).max(txn_bytes_max),
            response_bytes_max: response.max(value_bytes_max).min(REPLY_BYTES_MAX),
        })
    }

    /// Registers a new connection.
    pub fn connect(self: &Arc<Self>) -> Arc<ConnectionMemory> {
        Arc::new(ConnectionMemory {
            admission: Arc::clone(self),
            id: self.connections.fetch_add(1, Relaxed),
            awaiting: Default::default(),
            demands: Default::default(),
            began_awaiting: Notify::new(),
            preparations: AtomicUsize::new(0),
        })
    }

    pub fn uses(&self) -> [LimitUse; 4] {
        let kinds = [Kind::Frames, Kind::Requests, Kind::Responses, Kind::Scans];
        let use_of = |kind: Kind| self.pool(kind).use_of(LIMITS[kind as usize]);
        kinds.map(|kind| {
            let (limit, mut used, capacity) = use_of(kind);
            if kind == Kind::Responses {
                used += use_of(Kind::Overdraft).1;
            }
            (limit, used, capacity)
        })
    }

    fn pool(&self, kind: Kind) -> MutexGuard<'_, Pool<Waiter>> {
        let pool = self.pools[kind as usize].lock();
        pool.expect("a panic aborts, so the lock is never poisoned")
    }
}

/// One connection's use of the [`Admission`].
pub(crate) struct ConnectionMemory {
    pub admission: Arc<Admission>,
    id: u64,
    /// The number of claims that are released only if the client reads or sends more.
    awaiting: [AtomicUsize; KINDS],
    /// This connection's part of [`Admission::demands`].
    demands: [AtomicU64; KINDS],
    began_awaiting: Notify,
    /// The number of live [`Preparation`]s.
    preparations: AtomicUsize,
}

/// A guard for the time in which a client gets no bytes because the member is still preparing them. That is no stall.
pub(crate) struct Preparation(Arc<ConnectionMemory>);

impl Drop for Preparation {
    fn drop(&mut self) {
        self.0.preparations.fetch_sub(1, Relaxed);
    }
}

impl ConnectionMemory {
    /// Returns the account of `user`, or that of the connection if authentication is disabled.
    pub fn account(self: &Arc<Self>, user: Option<Bytes>) -> Account {
        Account {
            tenant: user.map_or(Tenant::Connection(self.id), Tenant::User),
            connection: Arc::clone(self),
            uncharged_bytes: SMALL_RESPONSE_BYTES,
            response_bytes_max: self.admission.response_bytes_max,
        }
    }

    /// Returns the maximum memory that a request may need for decoding, in addition to its message.
    pub fn decoded_bytes_max(&self) -> usize {
        self.admission.decoded_bytes_max
    }

    /// Runs `serve`, which serves `socket`, and drops it if the client stalls with memory that another connection needs.
    /// Resetting a stream would not be enough, because its last bytes are in the connection's buffers.
    pub async fn evict_if_stalled(&self, socket: &Socket, serve: impl Future<Output = ()>) {
        // `FuturesUnordered` polls the check only after it was woken, so that requests do not pay for its locks.
        let mut stalled = FuturesUnordered::from_iter([self.stalled(|| delivery::delivered_bytes(socket))]);
        tokio::select! {
            biased;
            () = pin!(serve) => {}
            _ = stalled.next() => {}
        }
    }

    /// Resolves when the connection has to be evicted. A slow client can take as long as it needs while its memory is
    /// not in demand.
    async fn stalled(&self, transferred_bytes: impl Fn() -> usize) {
        let is_awaiting = |kind: usize| self.awaiting[kind].load(Relaxed) > 0;
        let demands = |kind: usize| {
            let _pool = self.admission.pools[kind].lock();
            self.admission.demands[kind].load(Relaxed) - self.demands[kind].load(Relaxed)
        };
        loop {
            self.began_awaiting.notified().await;
            // Count checks instead of time, so that a pause of the member is not held against the client.
            let (mut mark, mut checks) = (transferred_bytes(), 0);
            while (0..KINDS).any(is_awaiting) {
                let before: [u64; KINDS] = std::array::from_fn(demands);
                sleep(STALL_TIMEOUT / STALL_CHECKS).await;
                checks += 1;
                if transferred_bytes() >= mark + PROGRESS_BYTES_MIN || self.preparations.load(Relaxed) > 0 {
                    (mark, checks) = (transferred_bytes(), 0);
                }
                if checks >= STALL_CHECKS
                    && let Some(kind) = (0..KINDS).find(|&kind| is_awaiting(kind) && demands(kind) > before[kind])
                {
                    return LIMITS[kind].record();
                }
            }
        }
    }
}

/// The connection and the user that a request's memory is charged to.
#[derive(Clone)]
pub(crate) struct Account {
    connection: Arc<ConnectionMemory>,
    tenant: Tenant,
    /// Size up to which a response needs no claim.
    pub uncharged_bytes: usize,
    /// Maximum memory of one response.
    pub response_bytes_max: usize,
}

impl Account {
    /// Returns an empty claim.
    pub fn claim(&self, kind: Kind) -> Claim {
        Claim::new(self.clone(), kind)
    }

    /// Keeps the connection from being evicted as stalled. It must have no other response that could hold memory.
    pub fn prepare(&self) -> Preparation {
        self.connection.preparations.fetch_add(1, Relaxed);
        Preparation(Arc::clone(&self.connection))
    }

    /// Claims memory for a response of `bytes`, which already exists, without waiting.
    pub fn try_hold(&self, bytes: usize, priority: Priority) -> Result<Option<Claim>, Error> {
        if bytes <= self.uncharged_bytes {
            return Ok(None);
        }
        let mut claim = self.claim(Kind::Responses);
        claim.grow_or_refuse(bytes, priority)?;
        Ok(claim.finish(bytes))
    }

    /// Charges a piece of a response that cannot be refused, until it has been sent.
    pub fn hold(&self, piece: Bytes) -> Bytes {
        if piece.len() <= self.uncharged_bytes {
            return piece;
        }
        attach(self.claim(Kind::Responses).finish(piece.len()), piece)
    }

    /// Claims memory for the response to an applied write, starting from the memory that was `reserved` for it. If even
    /// the overdraft has none, returns an error that says whether the write was applied.
    pub fn hold_applied(&self, response: &Response, reserved: Option<Claim>) -> Result<Option<Claim>, Error> {
        let bytes = response.memory_bytes();
        if bytes <= self.uncharged_bytes {
            return Ok(None);
        }
        let reserved_bytes = reserved.as_ref().map_or(0, Claim::bytes);
        let held = self.hold_or_overdraw(bytes, reserved);
        held.map_err(|refusal| {
            if response.is_lone_read() {
                refusal
            } else {
                response.withheld(reserved_bytes.max(self.uncharged_bytes))
            }
        })
    }

    /// Claims `bytes` for the response to an applied write, from the overdraft if necessary.
    pub fn hold_or_overdraw(&self, bytes: usize, reserved: Option<Claim>) -> Result<Option<Claim>, Error> {
        let mut claim = reserved.unwrap_or_else(|| self.claim(Kind::Responses));
        // The reservation was an estimate, and short claims may have filled the pool since.
        let is_reserved = bytes <= claim.bytes() + claim.bytes() / 8;
        if !is_reserved && claim.try_grow(bytes, Priority::High).is_err() {
            claim = self.claim(Kind::Overdraft);
            claim.grow_or_refuse(bytes, Priority::High)?;
        }
        Ok(claim.finish(bytes))
    }

    /// Returns a count that rises while claims of `kind` are refused or waiting.
    pub fn demands(&self, kind: Kind) -> u64 {
        self.connection.admission.demands[kind as usize].load(Relaxed)
    }

    fn count_demand(&self, kind: Kind) {
        // The pool's lock makes the two counts change together.
        let _pool = self.connection.admission.pool(kind);
        self.connection.demands[kind as usize].fetch_add(1, Relaxed);
        self.connection.admission.demands[kind as usize].fetch_add(1, Relaxed);
    }
}
