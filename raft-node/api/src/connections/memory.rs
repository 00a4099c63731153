//! Counts the memory that connections hold, per connection, per owner and in total.
//!
//! An owner may hold [`OWNER_SHARE_RATIO`] times as much of a pool as is still free. A single owner can thus use most of
//! the pool, and some of it always remains for the next one.
//!
//! A connection draws on a pool in whole steps of [`CONNECTION_ALLOWANCE_BYTES`], rounded down. Its first few requests
//! and watches are therefore never refused, and most requests touch no counter that threads share.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use host::resources::memory::MemoryBudget;

use crate::client_limits::{Limit, LimitUse};
use crate::limits::{CONNECTION_ALLOWANCE_BYTES, OWNER_SHARE_RATIO};

/// The purpose of some memory. Watches have their own pool, so a client with too many can still send requests.
#[derive(Clone, Copy)]
pub(crate) enum Use {
    /// Open requests that end soon. Their pool is a quarter larger for them, so that they pass a full set of streams.
    Requests,
    /// Open streams and waits for a lock, which share that pool.
    Streams,
    Watches,
    /// Unsent frames, which cannot be refused. They count against their owner's requests, and against no one else's.
    Frames,
}

const REQUESTS: usize = 0;
const WATCHES: usize = 1;
const FRAMES: usize = 2;

impl Use {
    pub(super) fn limit(self) -> Limit {
        match self {
            Self::Watches => Limit::WATCHES,
            _ => Limit::OPEN_REQUESTS,
        }
    }

    fn pool(self) -> usize {
        match self {
            Self::Requests | Self::Streams => REQUESTS,
            Self::Watches => WATCHES,
            Self::Frames => FRAMES,
        }
    }
}

/// The bytes that the connections of one user or host have drawn, by pool.
#[derive(Default)]
pub(super) struct Owner([AtomicUsize; 3]);

/// The size of each pool and the bytes drawn from it.
pub(super) struct Pools {
    sizes: [usize; 3],
    drawn: [AtomicUsize; 3],
}

/// The bytes that one connection holds, by pool.
pub(super) struct Account {
    owner: Arc<Owner>,
    held: [usize; 3],
    /// Whether the connection is being closed, so that its memory no longer counts.
    is_closed: bool,
}

impl Pools {
    pub fn new(memory: MemoryBudget) -> Self {
        Self {
            sizes: [memory.open_request_bytes(), memory.watch_bytes(), 0],
            drawn: Default::default(),
        }
    }

    pub fn use_of(&self, used_for: Use) -> LimitUse {
        let pool = used_for.pool();
        (used_for.limit(), self.drawn[pool].load(Relaxed), self.sizes[pool])
    }

    /// Returns whether requests and unsent frames together take twice the size of the request pool.
    pub fn is_overdrawn(&self) -> bool {
        self.drawn[REQUESTS].load(Relaxed) + self.drawn[FRAMES].load(Relaxed) > 2 * self.sizes[REQUESTS]
    }
}

impl Account {
    pub fn new(owner: Arc<Owner>) -> Self {
        Self {
            owner,
            held: [0; 3],
            is_closed: false,
        }
    }

    pub fn owner(&self) -> &Arc<Owner> {
        &self.owner
    }

    /// Returns whether the connection has an open request or an unsent response.
    pub fn is_busy(&self) -> bool {
        self.held[REQUESTS] + self.held[FRAMES] > 0
    }

    /// Returns the bytes of requests and unsent frames, of the owner and of this connection.
    pub fn size(&self) -> (usize, usize) {
        let owned = self.owner.0[REQUESTS].load(Relaxed) + self.owner.0[FRAMES].load(Relaxed);
        (owned, self.held[REQUESTS] + self.held[FRAMES])
    }

    pub fn may_add(&self, pools: &Pools, used_for: Use, bytes: usize) -> bool {
        let pool = used_for.pool();
        let size = pools.sizes[pool] + usize::from(matches!(used_for, Use::Requests)) * pools.sizes[pool] / 4;
        let more = self.drawn_at(self.held[pool] + bytes) - self.drawn_at(self.held[pool]);
        let is_request = pool == REQUESTS;
        let is_within_share = || {
            let unsent = usize::from(is_request) * self.owner.0[FRAMES].load(Relaxed);
            let free = size.saturating_sub(pools.drawn[pool].load(Relaxed) + unsent + more);
            self.owner.0[pool].load(Relaxed) + unsent + more <= OWNER_SHARE_RATIO * free
        };
        // A client that reads no responses would otherwise never draw on the pool for its requests.
        let is_behind = is_request && self.drawn_at(self.held[FRAMES]) > 0;
        !self.is_closed && ((more == 0 && !is_behind) || is_within_share())
    }

    /// Adds `bytes`, and returns whether that drew on the pool.
    pub fn add(&mut self, pools: &Pools, used_for: Use, bytes: usize) -> bool {
        let pool = used_for.pool();
        let more = self.drawn_at(self.held[pool] + bytes) - self.drawn_at(self.held[pool]);
        self.held[pool] += bytes;
        if more > 0 {
            self.owner.0[pool].fetch_add(more, Relaxed);
            pools.drawn[pool].fetch_add(more, Relaxed);
        }
        more > 0
    }

    pub fn remove(&mut self, pools: &Pools, used_for: Use, bytes: usize) {
        let pool = used_for.pool();
        let less = self.drawn_at(self.held[pool]) - self.drawn_at(self.held[pool] - bytes);
        self.held[pool] -= bytes;
        self.give_back(pools, pool, less);
    }

    /// Moves the account to another owner.
    pub fn transfer(&mut self, owner: Arc<Owner>) {
        for pool in [REQUESTS, WATCHES, FRAMES] {
            let drawn = self.drawn_at(self.held[pool]);
            self.owner.0[pool].fetch_sub(drawn, Relaxed);
            owner.0[pool].fetch_add(drawn, Relaxed);
        }
        self.owner = owner;
    }

    /// Returns all memory to the pools ahead of its release, so that no further connection is evicted for it.
    pub fn close(&mut self, pools: &Pools) {
        for pool in [REQUESTS, WATCHES, FRAMES] {
            self.give_back(pools, pool, self.drawn_at(self.held[pool]));
        }
        self.is_closed = true;
    }

    fn give_back(&self, pools: &Pools, pool: usize, bytes: usize) {
        if bytes > 0 {
            self.owner.0[pool].fetch_sub(bytes, Relaxed);
            pools.drawn[pool].fetch_sub(bytes, Relaxed);
        }
    }

    fn drawn_at(&self, held: usize) -> usize {
        if self.is_closed {
            0
        } else {
            held - held % CONNECTION_ALLOWANCE_BYTES
        }
    }
}
