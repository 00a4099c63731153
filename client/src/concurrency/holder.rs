//! Shared implementation of [`LockGuard`](crate::LockGuard) and [`Leadership`](crate::Leadership). Each holds the first
//! position in a queue of waiters, and releases that position on drop.

use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb::LeaseGrantResponse;
use tokio::runtime::Handle;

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
        let (granted, lease) = RevokeOnDrop::grant(client, ttl_seconds).await?;
        let mut place = client.join_queue(name, value, &granted).await?;
        place.wait().await?;
        Ok(Self { place, lease })
    }

    /// Like [`Holder::acquire`], but returns `None` unless the queue is empty.
    pub async fn try_acquire(client: &Client, name: Bytes, ttl_seconds: i64) -> Result<Option<Self>, Error> {
        // Polling a held lock then costs one read, instead of three writes.
        if !client.first_in_queue(&name).await?.kvs.is_empty() {
            return Ok(None);
        }
        let (granted, lease) = RevokeOnDrop::grant(client, ttl_seconds).await?;
        let Some(place) = client.join_empty_queue(name, &granted).await? else {
            // A copy of the transaction whose outcome was unknown could still take the lock until the lease is gone.
            client.revoke_with_retries(granted.id).await?;
            lease.disarm();
            return Ok(None);
        };
        Ok(Some(Self { place, lease }))
    }

    /// Revokes the lease. If this fails or is cancelled, a background task tries again.
    pub async fn release(self) -> Result<(), Error> {
        self.place.leave().await?;
        self.lease.disarm();
        Ok(())
    }

    pub fn lease_id(&self) -> i64 {
        self.lease.id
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

impl RevokeOnDrop {
    /// Grants a lease and guards it. The guard exists before any key, so that cancellation leaves no key behind: if a
    /// put is still in flight when the guard revokes the lease, the server rejects the put.
    async fn grant(client: &Client, ttl_seconds: i64) -> Result<(LeaseGrantResponse, Self), Error> {
        let granted = client.grant_with_retries(ttl_seconds).await?;
        let guard = Self {
            client: Some(client.clone()),
            id: granted.id,
            ttl: Duration::from_secs(granted.ttl.unsigned_abs()),
            runtime: Handle::current(),
        };
        Ok((granted, guard))
    }

    fn disarm(mut self) {
        self.client = None;
    }
}

impl Drop for RevokeOnDrop {
    fn drop(&mut self) {
        let Some(client) = self.client.take() else { return };
        let (id, ttl) = (self.id, self.ttl);
        // Detaching the task is safe, because it stops retrying after one TTL. If the revocation fails, the lease
        // expires instead.
        self.runtime
            .spawn(async move { client.revoke_in_background(id, ttl).await });
    }
}
