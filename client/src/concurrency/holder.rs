//! Shared implementation of [`LockGuard`](crate::LockGuard) and [`Leadership`](crate::Leadership). Each holds the first
//! position in a queue of waiters, and releases that position on drop.

use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb::LeaseGrantResponse;
use tokio::{runtime::Handle, time::Instant};

use crate::{Client, Error, Place};

/// Default lease TTL of a lock or candidacy, the same as that of `etcdctl lock`.
pub(super) const DEFAULT_TTL_SECONDS: i64 = 10;

/// The holder of a lock or leadership: a [`Place`] that has reached the front of its queue.
#[derive(Debug)]
pub(super) struct Holder {
    pub place: Place,
    lease: RevokeOnDrop,
}

impl Holder {
    /// Joins the queue `name` and waits to reach its front. Leaves the queue on an error or if the future is dropped.
    pub async fn acquire(client: &Client, name: Bytes, value: Bytes, ttl_seconds: i64) -> Result<Self, Error> {
        let mut holder = Self::join(client, name, value, ttl_seconds).await?;
        holder.place.wait().await?;
        Ok(holder)
    }

    /// Like [`Holder::acquire`], but leaves the queue instead of waiting.
    pub async fn try_acquire(client: &Client, name: Bytes, ttl_seconds: i64) -> Result<Option<Self>, Error> {
        let mut holder = Self::join(client, name, Bytes::new(), ttl_seconds).await?;
        if holder.place.predecessor().await?.is_some() {
            holder.release().await?;
            return Ok(None);
        }
        // This confirms that the key still exists, and sets the fencing token.
        holder.place.wait().await?;
        Ok(Some(holder))
    }

    async fn join(client: &Client, name: Bytes, value: Bytes, ttl_seconds: i64) -> Result<Self, Error> {
        let granted = grant(client, ttl_seconds).await?;
        // Create the guard before the key, so that cancellation leaves no key behind. If the put is still in flight
        // when the guard revokes the lease, the server rejects the put.
        let lease = RevokeOnDrop {
            client: Some(client.clone()),
            id: granted.id,
            ttl: Duration::from_secs(granted.ttl.unsigned_abs()),
            runtime: Handle::current(),
        };
        let place = client.join_queue(name, value, &granted).await?;
        Ok(Self { place, lease })
    }

    /// Revokes the lease. If this fails or is cancelled, a background task tries again.
    pub async fn release(self) -> Result<(), Error> {
        let Self { place, mut lease } = self;
        place.leave().await?;
        lease.client = None;
        Ok(())
    }

    pub fn lease_id(&self) -> i64 {
        self.lease.id
    }
}

/// Grants a lease, retrying after an unknown outcome. That is safe because a duplicate lease has no keys, so it blocks
/// no client and eventually expires.
async fn grant(client: &Client, ttl_seconds: i64) -> Result<LeaseGrantResponse, Error> {
    let deadline = client.transport.deadline();
    loop {
        match client.lease_grant(ttl_seconds).await {
            Err(Error::UnknownOutcome { .. }) if Instant::now() < deadline => {}
            granted => return granted,
        }
    }
}

/// A guard that revokes a lease in a background task when it is dropped.
#[derive(Debug)]
struct RevokeOnDrop {
    /// The client that sends the revocation, or `None` once the lease has been revoked.
    client: Option<Client>,
    id: i64,
    ttl: Duration,
    /// The runtime for the revocation task, stored so that the guard can be dropped on any thread. A runtime that has
    /// shut down discards the task.
    runtime: Handle,
}

impl Drop for RevokeOnDrop {
    fn drop(&mut self) {
        let Some(client) = self.client.take() else { return };
        let (id, ttl) = (self.id, self.ttl);
        // Detaching the task is safe, because it stops retrying after one TTL. If the revocation fails, the lease
        // expires instead.
        self.runtime
            .spawn(async move { client.revoke_with_retries(id, ttl).await });
    }
}
