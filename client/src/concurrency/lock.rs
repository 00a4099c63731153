//! A distributed mutex: the [`Lock`] builder and the [`LockGuard`] that holds it.

use bytes::Bytes;

use super::holder::{DEFAULT_TTL_SECONDS, Holder};
use crate::{Client, Compare, Error, IntoBytes, repeat::Patience};

impl Client {
    /// Builds a request for the distributed lock `name`. Awaiting the request waits for the lock and returns a
    /// [`LockGuard`].
    ///
    /// Waiters acquire the lock in the order in which they arrived. The lock is not reentrant. It uses the keys under
    /// `name/` as etcd does, so it also excludes `etcdctl lock` and Go's `concurrency.Mutex`.
    ///
    /// A holder can lose the lock without noticing, for example during a long pause. Make writes conditional on
    /// [`LockGuard::is_owner`], and pass [`LockGuard::fencing_token`] to other systems.
    ///
    /// ```no_run
    /// # async fn nightly(client: dipper_client::Client) -> Result<(), dipper_client::Error> {
    /// let guard = client.lock("locks/report").await?;
    /// let response = client.txn().when(guard.is_owner()).then_put("report", "done").await?;
    /// if !response.succeeded {
    ///     println!("the lock was lost, so nothing was written");
    /// }
    /// guard.unlock().await
    /// # }
    /// ```
    #[doc(alias = "mutex")]
    pub fn lock(&self, name: impl IntoBytes) -> Lock<'_> {
        Lock {
            client: self,
            name: name.into_shared(),
            ttl_seconds: DEFAULT_TTL_SECONDS,
            patience: Patience::CallDeadline,
        }
    }

    /// Acquires the lock `name` if it is free. Shorthand for [`Lock::try_acquire`].
    pub async fn try_lock(&self, name: impl IntoBytes) -> Result<Option<LockGuard>, Error> {
        self.lock(name).try_acquire().await
    }
}

/// A lock request, created by [`Client::lock`]. Await it or call [`Lock::acquire`] to wait for the lock.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before .await or acquire()"]
pub struct Lock<'a> {
    client: &'a Client,
    name: Bytes,
    ttl_seconds: i64,
    patience: Patience,
}

impl Lock<'_> {
    /// Sets the TTL of the lock's lease. If the holder crashes, the lock is released within this time. Default 10 s.
    pub fn ttl(mut self, seconds: i64) -> Self {
        self.ttl_seconds = seconds;
        self
    }

    /// Makes [`Lock::acquire`] outlast any outage. If its lease is lost, it queues again at the end. Errors that
    /// waiting cannot fix, such as a denied permission, are still returned.
    pub fn wait_for_ready(mut self) -> Self {
        self.patience = Patience::Unlimited;
        self
    }

    /// Waits for the lock without a time limit.
    ///
    /// This is cancel safe, so it can be wrapped in `tokio::time::timeout`: dropping the future removes the waiter in a
    /// background task.
    ///
    /// # Errors
    ///
    /// Fails if a request to the cluster fails, or if the lease is lost during the wait. The lock is then not held.
    pub async fn acquire(self) -> Result<LockGuard, Error> {
        let acquire = || Holder::acquire(self.client, self.name.clone(), Bytes::new(), self.ttl_seconds);
        self.patience.retry(acquire).await.map(LockGuard)
    }

    /// Acquires the lock, or returns `None` if another client holds it or waits for it. Of several concurrent attempts
    /// on a free lock, one succeeds. This is cancel safe.
    pub async fn try_acquire(self) -> Result<Option<LockGuard>, Error> {
        let holder = Holder::try_acquire(self.client, self.name, self.ttl_seconds).await?;
        Ok(holder.map(LockGuard))
    }
}

/// A held lock, returned by [`Client::lock`]. A background task keeps its lease alive, also across a leader failover.
///
/// Dropping the guard releases the lock in a background task. If that fails, or the runtime shuts down first, the lock
/// is released when its lease expires. Call [`LockGuard::unlock`] to wait for the release.
#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard(Holder);

impl LockGuard {
    /// Releases the lock by revoking its lease. Succeeds if the lock was already lost.
    pub async fn unlock(self) -> Result<(), Error> {
        self.0.release().await
    }

    /// Waits until the lock is lost or may have been lost, and returns the cause.
    ///
    /// The cause is [`ServerError::LeaseNotFound`](crate::ServerError::LeaseNotFound) if the lease expired or was
    /// revoked, or the key was deleted. If no renewal succeeded for a full TTL, the cause is the last renewal's error.
    ///
    /// This method is cancel safe. Each call opens a new watch, so create and pin the future once before polling it in
    /// a loop.
    ///
    /// ```no_run
    /// # async fn build_report() {}
    /// # async fn nightly(client: dipper_client::Client) -> Result<(), dipper_client::Error> {
    /// let guard = client.lock("locks/report").ttl(30).await?;
    /// tokio::select! {
    ///     () = build_report() => {}
    ///     error = guard.lost() => return Err(error),
    /// }
    /// guard.unlock().await
    /// # }
    /// ```
    pub async fn lost(&self) -> Error {
        self.0.place.lost_or_deleted().await
    }

    /// Returns a transaction condition that is true only while this guard holds the lock.
    ///
    /// Use the condition with a client in the same [namespace](Client::namespace) as the lock.
    pub fn is_owner(&self) -> Compare {
        self.0.place.key_exists()
    }

    /// Returns a fencing token, which is larger for each new lock holder. An external system should reject any request
    /// whose token is smaller than the largest token it has seen.
    pub fn fencing_token(&self) -> i64 {
        self.0.place.revision()
    }

    /// Returns the holder's key: the lock's name, a slash, and the lease ID in hexadecimal.
    pub fn key(&self) -> &Bytes {
        self.0.place.key()
    }

    /// Returns the ID of the lock's lease. Keys attached to it are deleted when the lock is released.
    pub fn lease_id(&self) -> i64 {
        self.0.lease_id()
    }
}
