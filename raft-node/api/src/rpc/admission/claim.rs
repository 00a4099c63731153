//! A claim on an amount of memory, which is released when the claim is dropped.

use std::{
    mem,
    sync::{MutexGuard, atomic::Ordering::Relaxed},
};

use bytes::Bytes;
use proto::Error;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

use super::{
    Account, Kind, LIMITS,
    pool::{Growth, Pool, Priority, Ticket},
};
use crate::limits::{STALL_CHECKS, STALL_TIMEOUT};

/// An amount of memory that is charged to an account.
pub(crate) struct Claim {
    account: Account,
    kind: Kind,
    bytes: usize,
    awaits_client: bool,
    /// A claim of another kind, which is released when this one is dropped.
    joined: Option<Box<Self>>,
}

/// A waiting request. The empty claim is filled and then sent, so that the memory is released if the request is gone.
pub(super) struct Waiter(Claim, oneshot::Sender<Claim>);

impl Claim {
    pub(super) fn new(account: Account, kind: Kind) -> Self {
        Self {
            account,
            kind,
            bytes: 0,
            awaits_client: false,
            joined: None,
        }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Raises the claim to at least `bytes`, or fails if they do not fit now.
    pub fn try_grow(&mut self, bytes: usize, priority: Priority) -> Result<(), Error> {
        if bytes <= self.bytes {
            return Ok(());
        }
        let growth = self.growth(bytes, priority);
        let fits = self.pool().try_grow(&self.account.tenant, growth);
        if !fits {
            self.account.count_demand(self.kind);
            return Err(Error::RequestTooManyRequests);
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Raises the claim like [`Self::try_grow`], for a request that is refused if that fails.
    pub fn grow_or_refuse(&mut self, bytes: usize, priority: Priority) -> Result<(), Error> {
        let grown = self.try_grow(bytes, priority);
        grown.map_err(|_| LIMITS[self.kind as usize].refuse())
    }

    /// Raises the claim to at least `bytes`, and waits for them until `deadline` if necessary.
    pub async fn grow(&mut self, bytes: usize, priority: Priority, deadline: Instant) -> Result<(), Error> {
        if self.try_grow(bytes, priority).is_err() {
            // The wait is boxed to keep the futures of all requests small.
            let added = Box::pin(self.wait(self.growth(bytes, priority), deadline)).await?;
            self.merge(added);
        }
        Ok(())
    }

    /// Sets the claim to `bytes`, whether or not they fit.
    pub fn set(&mut self, bytes: usize) {
        let own = mem::replace(&mut self.bytes, bytes);
        if own != bytes {
            let mut pool = self.pool();
            pool.resize(&self.account.tenant, own, bytes);
            grant_waiters(pool);
        }
    }

    /// Sets the claim to the size of a finished response, which awaits its client. Returns `None` for a small response.
    pub fn finish(mut self, bytes: usize) -> Option<Self> {
        (bytes > self.account.uncharged_bytes).then(|| {
            self.set(bytes);
            self.await_client();
            self
        })
    }

    /// Marks the memory as released only if the client reads or sends more. That makes the connection evictable.
    pub fn await_client(&mut self) {
        let connection = &self.account.connection;
        if mem::replace(&mut self.awaits_client, true) {
            return;
        }
        if connection.awaiting[self.kind as usize].fetch_add(1, Relaxed) == 0 {
            connection.began_awaiting.notify_one();
        }
    }

    /// Takes over the memory of another claim of the same account and kind.
    pub fn merge(&mut self, mut other: Self) {
        let (own, added) = (self.bytes, mem::take(&mut other.bytes));
        self.bytes += added;
        if own > 0 {
            // The sum may no longer be a short claim.
            let mut pool = self.pool();
            pool.resize(&self.account.tenant, added, 0);
            pool.resize(&self.account.tenant, own, self.bytes);
        }
    }

    /// Takes over another claim of the same account, which may be of another kind.
    pub fn join(&mut self, other: Self) {
        if self.kind == other.kind {
            self.merge(other);
        } else if let Some(joined) = &mut self.joined {
            joined.join(other);
        } else {
            self.joined = Some(Box::new(other));
        }
    }

    /// Releases up to `bytes`.
    pub fn shrink(&mut self, bytes: usize) {
        self.set(self.bytes.saturating_sub(bytes));
    }

    /// Moves the memory into a new claim, which does not await the client.
    pub fn take(&mut self) -> Self {
        let mut taken = self.account.claim(self.kind);
        taken.merge(mem::replace(self, self.account.claim(self.kind)));
        taken
    }

    async fn wait(&self, growth: Growth, deadline: Instant) -> Result<Self, Error> {
        let (sender, mut granted) = oneshot::channel();
        let _queued = self.enqueue(growth, Waiter(self.account.claim(self.kind), sender));
        while Instant::now() < deadline {
            // Stalled holders must see a new demand between any two of their checks.
            let soon = Instant::now() + STALL_TIMEOUT / STALL_CHECKS / 2;
            match timeout_at(soon.min(deadline), &mut granted).await {
                Ok(added) => return Ok(added.expect("a waiter leaves the queue only when it is granted or canceled")),
                Err(_) => self.account.count_demand(self.kind),
            }
        }
        Err(LIMITS[self.kind as usize].refuse())
    }

    fn enqueue(&self, growth: Growth, waiter: Waiter) -> Queued<'_> {
        let mut pool = self.pool();
        let ticket = pool.enqueue(&self.account.tenant, growth, waiter);
        // Memory may have been released since the claim was refused.
        grant_waiters(pool);
        Queued(self, ticket)
    }

    fn growth(&self, wanted: usize, priority: Priority) -> Growth {
        Growth {
            own: self.bytes,
            wanted,
            priority,
        }
    }

    fn pool(&self) -> MutexGuard<'_, Pool<Waiter>> {
        self.account.connection.admission.pool(self.kind)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.set(0);
        if self.awaits_client {
            let connection = &self.account.connection;
            connection.awaiting[self.kind as usize].fetch_sub(1, Relaxed);
        }
    }
}

/// A guard that removes a waiter from its queue.
struct Queued<'a>(&'a Claim, Ticket);

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let mut pool = self.0.pool();
        // The waiter's claim is empty, so dropping it takes no lock.
        if pool.dequeue(&self.0.account.tenant, self.1).is_some() {
            grant_waiters(pool);
        }
    }
}

/// Hands out memory to all waiters that fit.
fn grant_waiters(mut pool: MutexGuard<'_, Pool<Waiter>>) {
    let granted: Vec<_> = std::iter::from_fn(|| pool.grant_next()).collect();
    drop(pool);
    for (Waiter(mut claim, sender), bytes) in granted {
        claim.bytes = bytes;
        // The request is not polled while its client does not read the stream's responses.
        claim.await_client();
        drop(sender.send(claim));
    }
}

/// Keeps `claim` until `bytes` and all its slices are dropped.
pub(crate) fn attach(claim: Option<Claim>, bytes: Bytes) -> Bytes {
    struct Claimed {
        bytes: Bytes,
        _claim: Claim,
    }
    impl AsRef<[u8]> for Claimed {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    match claim {
        Some(claim) => Bytes::from_owner(Claimed { bytes, _claim: claim }),
        None => bytes,
    }
}
