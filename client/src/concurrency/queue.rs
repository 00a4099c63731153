//! Locks and elections: a queue of keys under `name/`, in which the oldest key holds the lock.
//!
//! etcd's client libraries and the server-side Lock and Election services use the same key layout, so their locks and
//! this crate's locks exclude each other. Each waiter is stored as a key, so it keeps its position if the member that
//! it contacted fails.
//!
//! Every [`Place`] has its own lease and therefore its own key, which is deleted only when that lease ends. A delayed
//! request from one `Place` cannot affect another.

use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb::{
    LeaseGrantResponse, ResponseHeader,
    range_request::{SortOrder, SortTarget},
    response_op::Response,
    watch_create_request::FilterType,
};
use tokio::time::sleep;

use crate::{Client, Compare, Error, Get, IntoBytes, KeepAlive, KeepAliveState, lease::lease_not_found};

/// Delay before a holder reopens the watch on its own key after that watch fails.
const WATCH_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A position in the queue of a lock or election.
///
/// [`Place::leave`] releases the position immediately. Dropping a `Place` keeps the position until its lease expires.
#[derive(Debug)]
pub struct Place {
    client: Client,
    name: Bytes,
    key: Bytes,
    create_revision: i64,
    revision: i64,
    lease: i64,
    alive: KeepAlive,
}

impl Client {
    /// Joins the queue of the lock or election `name`. Election observers see `value` once this position is first. If
    /// this program crashes, the position is released after `ttl_seconds`.
    ///
    /// Most programs should use [`Client::lock`] or [`Client::election`], which are built on this low-level API.
    ///
    /// ```no_run
    /// # async fn nightly(client: dipper_client::Client) -> Result<(), dipper_client::Error> {
    /// let mut place = client.queue("nightly-job", "host 7", 10).await?;
    /// place.wait().await?;
    /// // The lock is held until `place.lost()` returns.
    /// place.leave().await
    /// # }
    /// ```
    pub async fn queue(&self, name: impl IntoBytes, value: impl IntoBytes, ttl_seconds: i64) -> Result<Place, Error> {
        let (name, value) = (name.into_shared(), value.into_shared());
        let granted = self.grant_with_retries(ttl_seconds).await?;
        self.join_queue(name, value, &granted).await
    }

    /// Creates the key of a new position, attached to a lease that no other position uses.
    pub(super) async fn join_queue(
        &self,
        name: Bytes,
        value: Bytes,
        granted: &LeaseGrantResponse,
    ) -> Result<Place, Error> {
        let is_new = Compare::create_revision(key_of(&name, granted)).equal(0);
        let place = self.join_queue_if(is_new, name, value, granted).await?;
        place.ok_or_else(lease_not_found)
    }

    /// Like [`Client::join_queue`], but writes nothing and returns `None` unless the queue is empty. Contenders that
    /// joined in order to check would keep each other from ever being first.
    pub(super) async fn join_empty_queue(
        &self,
        name: Bytes,
        granted: &LeaseGrantResponse,
    ) -> Result<Option<Place>, Error> {
        let is_empty = Compare::create_revision([&name[..], b"/"].concat()).equal(0).prefix();
        self.join_queue_if(is_empty, name, Bytes::new(), granted).await
    }

    /// Creates the position's key if `condition` holds, which must be false once that key exists.
    async fn join_queue_if(
        &self,
        condition: Compare,
        name: Bytes,
        value: Bytes,
        granted: &LeaseGrantResponse,
    ) -> Result<Option<Place>, Error> {
        let alive = self.lease_keep_alive(granted.id);
        let key = key_of(&name, granted);
        let put = self.put(&key, value).lease(granted.id);
        let create = &self.txn().when(condition).then(put).or_else_get(&key).into_request();
        // No other client creates this key, so the transaction is safe to repeat.
        let reply = self.repeat_write(|client| async move { client.txn_with(create.clone()).await });
        let reply = reply.await?;
        let revision = revision(reply.header.as_ref());
        let found = reply.responses.into_iter().find_map(|one| match one.response {
            Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
            _ => None,
        });
        if !reply.succeeded && found.is_none() {
            return Ok(None);
        }
        Ok(Some(Place {
            client: self.clone(),
            name,
            key,
            create_revision: found.map_or(revision, |found| found.create_revision),
            revision,
            lease: granted.id,
            alive,
        }))
    }

    /// Returns a request for the oldest key in the queue `name`, which belongs to the current holder.
    pub(super) fn first_in_queue(&self, name: &Bytes) -> Get<'_> {
        let prefix = [&name[..], b"/"].concat();
        self.get(prefix)
            .prefix()
            .limit(1)
            .sort(SortTarget::Create, SortOrder::Ascend)
    }
}

impl Place {
    /// Waits until this position is first in the queue. Fails if the lease ends or the key is deleted.
    pub async fn wait(&mut self) -> Result<(), Error> {
        let first = async {
            while let Some((key, read_at)) = self.predecessor().await? {
                let deletion = self
                    .client
                    .watch(key)
                    .start_revision(read_at + 1)
                    .filter(FilterType::Noput);
                // After a deletion or a compaction, read the queue again.
                match deletion.await?.next().await {
                    Some(Err(Error::Compacted { .. }) | Ok(_)) | None => {}
                    Some(Err(error)) => return Err(error),
                }
            }
            // Check that this position's key still exists, because its lease may have expired during the wait.
            self.read_own_key().await?.ok_or_else(lease_not_found)
        };
        let mut state = self.alive.subscribe();
        self.revision = tokio::select! {
            first = first => first?,
            error = lost(&mut state) => return Err(error),
        };
        Ok(())
    }

    /// Returns the key just ahead of this position in the queue and the revision of the read, or `None` if this
    /// position is first.
    async fn predecessor(&self) -> Result<Option<(Bytes, i64)>, Error> {
        let before = self
            .client
            .first_in_queue(&self.name)
            .create_revisions(0, self.create_revision - 1);
        let before = before.sort(SortTarget::Create, SortOrder::Descend).await?;
        let read_at = revision(before.header.as_ref());
        Ok(before.kvs.into_iter().next().map(|before| (before.key, read_at)))
    }

    /// Waits until the lease has expired, was revoked, or could not be renewed in time. After this returns, another
    /// client may hold the lock.
    pub async fn lost(&mut self) -> Error {
        lost(&mut self.alive.subscribe()).await
    }

    /// Like [`Place::lost`], but also returns as soon as the key is deleted.
    pub(super) async fn lost_or_deleted(&self) -> Error {
        let deleted = async {
            // A failed watch does not mean that the position is lost, so retry. If the cluster stays unreachable, the
            // lease is reported as lost instead.
            while self.wait_for_deletion().await.is_err() {
                sleep(WATCH_RETRY_DELAY).await;
            }
        };
        let mut state = self.alive.subscribe();
        tokio::select! {
            error = lost(&mut state) => error,
            () = deleted => lease_not_found(),
        }
    }

    async fn wait_for_deletion(&self) -> Result<(), Error> {
        let Some(read_at) = self.read_own_key().await? else {
            return Ok(());
        };
        let watch = self.client.watch(self.key.clone()).start_revision(read_at + 1);
        let mut deletions = watch.filter(FilterType::Noput).await?;
        while let Some(batch) = deletions.next().await {
            if !batch?.events.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the store's current revision if this position's key still exists, and `None` otherwise.
    async fn read_own_key(&self) -> Result<Option<i64>, Error> {
        let own = self.client.get(self.key.clone()).await?;
        let exists = own.kvs.iter().any(|own| own.create_revision == self.create_revision);
        Ok(exists.then(|| revision(own.header.as_ref())))
    }

    /// Returns a condition that is true until this position's key is deleted.
    pub(super) fn key_exists(&self) -> Compare {
        Compare::create_revision(self.key.clone()).equal(self.create_revision)
    }

    /// Changes the value that observers see. Fails if the key was deleted.
    pub async fn proclaim(&mut self, value: impl IntoBytes) -> Result<(), Error> {
        self.set_value(value.into_shared()).await
    }

    pub(super) async fn set_value(&self, value: Bytes) -> Result<(), Error> {
        let put = self.client.put(&self.key, value).lease(self.lease);
        let reply = self.client.txn().when(self.key_exists()).then(put).await?;
        if reply.succeeded {
            Ok(())
        } else {
            Err(lease_not_found())
        }
    }

    /// Releases the position by revoking its lease. The next waiter, if any, takes over.
    pub async fn leave(self) -> Result<(), Error> {
        self.alive.close().await;
        self.client.revoke_with_retries(self.lease).await
    }

    /// Returns this position's key.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns a fencing token, which is valid once [`Place::wait`] has returned and is larger for each new holder. An
    /// external system should reject any request whose token is smaller than the largest token it has seen.
    pub fn revision(&self) -> i64 {
        self.revision
    }
}

fn key_of(name: &[u8], granted: &LeaseGrantResponse) -> Bytes {
    [name, format!("/{:x}", granted.id).as_bytes()].concat().into()
}

async fn lost(state: &mut tokio::sync::watch::Receiver<KeepAliveState>) -> Error {
    let is_lost = |state: &KeepAliveState| matches!(state, KeepAliveState::Lost(_));
    match state.wait_for(is_lost).await.as_deref() {
        Ok(KeepAliveState::Lost(error)) => error.clone(),
        _ => lease_not_found(),
    }
}

pub(super) fn revision(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}
