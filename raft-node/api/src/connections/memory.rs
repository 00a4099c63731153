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

use host::memory::MemoryBudget;

use crate::limits::{CONNECTION_ALLOWANCE_BYTES, OWNER_SHARE_RATIO};

/// The purpose of some memory. Each has its own pool, so a client with too many watches can still send requests.
#[derive(Clone, Copy)]
pub(crate) enum Use {
    /// Open requests and streams, and their unsent frames.
    Requests,
    Watches,
}

const USES: [Use; 2] = [Use::Requests, Use::Watches];

/// The bytes that the connections of one user or host have drawn, by [`Use`].
#[derive(Default)]
pub(super) struct Owner([AtomicUsize; 2]);

/// The size of each pool and the bytes drawn from it, by [`Use`].
pub(super) struct Pools {
    sizes: [usize; 2],
    drawn: [AtomicUsize; 2],
}

/// The bytes that one connection holds, by [`Use`].
pub(super) struct Account {
    owner: Arc<Owner>,
    held: [usize; 2],
    /// Whether the connection is being closed, so that its memory no longer counts.
    is_closed: bool,
}

impl Pools {
    pub fn new(memory: MemoryBudget) -> Self {
        Self {
            sizes: [memory.open_request_bytes(), memory.watch_bytes()],
            drawn: Default::default(),
        }
    }

    /// Returns whether unsent frames, which cannot be refused, have taken the request pool to twice its size.
    pub fn is_overdrawn(&self) -> bool {
        let pool = Use::Requests as usize;
        self.drawn[pool].load(Relaxed) > 2 * self.sizes[pool]
    }
}

impl Account {
    pub fn new(owner: Arc<Owner>) -> Self {
        Self {
            owner,
            held: [0; 2],
            is_closed: false,
        }
    }

    pub fn owner(&self) -> &Arc<Owner> {
        &self.owner
    }

    /// Returns whether the connection has an open request or an unsent response.
    pub fn is_busy(&self) -> bool {
        self.held[Use::Requests as usize] > 0
    }

    /// Returns the bytes of the owner and of this connection.
    pub fn size(&self, used_for: Use) -> (usize, usize) {
        let pool = used_for as usize;
        (self.owner.0[pool].load(Relaxed), self.held[pool])
    }

    pub fn may_add(&self, pools: &Pools, used_for: Use, bytes: usize) -> bool {
        let pool = used_for as usize;
        let more = self.drawn_at(self.held[pool] + bytes) - self.drawn_at(self.held[pool]);
        let free = || pools.sizes[pool].saturating_sub(pools.drawn[pool].load(Relaxed) + more);
        !self.is_closed && (more == 0 || self.owner.0[pool].load(Relaxed) + more <= OWNER_SHARE_RATIO * free())
    }

    /// Adds `bytes`, and returns whether that drew on the pool.
    pub fn add(&mut self, pools: &Pools, used_for: Use, bytes: usize) -> bool {
        let pool = used_for as usize;
        let more = self.drawn_at(self.held[pool] + bytes) - self.drawn_at(self.held[pool]);
        self.held[pool] += bytes;
        if more > 0 {
            self.owner.0[pool].fetch_add(more, Relaxed);
            pools.drawn[pool].fetch_add(more, Relaxed);
        }
        more > 0
    }

    pub fn remove(&mut self, pools: &Pools, used_for: Use, bytes: usize) {
        let pool = used_for as usize;
        let less = self.drawn_at(self.held[pool]) - self.drawn_at(self.held[pool] - bytes);
        self.held[pool] -= bytes;
        self.give_back(pools, pool, less);
    }

    /// Moves the account to another owner.
    pub fn transfer(&mut self, owner: Arc<Owner>) {
        for pool in USES.map(|used_for| used_for as usize) {
            let drawn = self.drawn_at(self.held[pool]);
            self.owner.0[pool].fetch_sub(drawn, Relaxed);
            owner.0[pool].fetch_add(drawn, Relaxed);
        }
        self.owner = owner;
    }

    /// Returns all memory to the pools ahead of its release, so that no further connection is evicted for it.
    pub fn close(&mut self, pools: &Pools) {
        for pool in USES.map(|used_for| used_for as usize) {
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
