//! Leader election for applications: the [`Election`] handle and the [`Leadership`] that a campaign wins.

use bytes::Bytes;
use proto::mvccpb::KeyValue;

use super::holder::{DEFAULT_TTL_SECONDS, Holder};
use crate::{Client, Compare, Error, IntoBytes, Leaders, repeat::Patience};

impl Client {
    /// Returns a handle for campaigning in or observing the election `name`. Creating the handle sends no request.
    ///
    /// Candidates become leader in the order in which they arrived. The election uses the keys under `name/` as etcd
    /// does, so `etcdctl elect` and Go's `concurrency.Election` can take part.
    ///
    /// ```no_run
    /// # async fn schedule() {}
    /// # async fn lead(client: dipper_client::Client) -> Result<(), dipper_client::Error> {
    /// let leadership = client.election("elections/scheduler").campaign("host-7: starting").await?;
    /// leadership.proclaim("host-7: ready").await?;
    /// tokio::select! {
    ///     () = schedule() => {}
    ///     error = leadership.lost() => return Err(error),
    /// }
    /// leadership.resign().await
    /// # }
    /// ```
    pub fn election(&self, name: impl IntoBytes) -> Election {
        Election {
            client: self.clone(),
            name: name.into_shared(),
            ttl_seconds: DEFAULT_TTL_SECONDS,
            patience: Patience::CallDeadline,
        }
    }
}

/// A handle to an election, created by [`Client::election`].
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before campaign(), leader() or observe()"]
pub struct Election {
    client: Client,
    name: Bytes,
    ttl_seconds: i64,
    patience: Patience,
}

impl Election {
    /// Sets the TTL of each campaign's lease. If the leader crashes, the next candidate waits up to this long to take
    /// over. Default 10 s.
    pub fn ttl(mut self, seconds: i64) -> Self {
        self.ttl_seconds = seconds;
        self
    }

    /// Makes [`Election::campaign`] outlast any outage. If its lease is lost, it becomes a candidate again. Errors that
    /// waiting cannot fix, such as a denied permission, are still returned.
    pub fn wait_for_ready(mut self) -> Self {
        self.patience = Patience::Unlimited;
        self
    }

    /// Becomes a candidate and waits, without a time limit, to be elected. Observers then see `value`.
    ///
    /// Each call is a separate candidate. This is cancel safe: dropping the future withdraws the candidate in a
    /// background task.
    ///
    /// # Errors
    ///
    /// Fails if a request to the cluster fails, or if the lease is lost during the wait. The candidate is then
    /// withdrawn.
    pub async fn campaign(&self, value: impl IntoBytes) -> Result<Leadership, Error> {
        let value = value.into_shared();
        let acquire = || Holder::acquire(&self.client, self.name.clone(), value.clone(), self.ttl_seconds);
        self.patience.retry(acquire).await.map(Leadership)
    }

    /// Returns the current leader's key and value, or `None` if there is no candidate.
    pub async fn leader(&self) -> Result<Option<KeyValue>, Error> {
        let first = self.client.first_in_queue(&self.name).await?;
        Ok(first.kvs.into_iter().next())
    }

    /// Returns an observer that reports the current leader, each value that a leader proclaims, each new leader, and
    /// each vacancy.
    ///
    /// A leader that resigns before the observer has read its key is skipped.
    ///
    /// ```no_run
    /// # async fn observe(client: dipper_client::Client) -> Result<(), dipper_client::Error> {
    /// let mut leaders = client.election("elections/scheduler").observe();
    /// loop {
    ///     match leaders.changed().await? {
    ///         Some(leader) => println!("the leader is {:?}", leader.value),
    ///         None => println!("there is no leader"),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn observe(&self) -> Leaders {
        self.client.leaders(self.name.clone())
    }
}

/// A guard held by the winner of an election, returned by [`Election::campaign`]. A background task keeps the leader's
/// lease alive.
///
/// Dropping the guard resigns in a background task. If that task fails, or the runtime shuts down first, the leadership
/// ends when its lease expires. Call [`Leadership::resign`] to wait for the resignation.
#[derive(Debug)]
#[must_use = "the leader resigns when this is dropped"]
pub struct Leadership(Holder);

impl Leadership {
    /// Changes the value that observers see, without a new election.
    ///
    /// Fails with [`ServerError::LeaseNotFound`](crate::ServerError::LeaseNotFound) if the leadership was lost.
    pub async fn proclaim(&self, value: impl IntoBytes) -> Result<(), Error> {
        self.0.place.set_value(value.into_shared()).await
    }

    /// Gives up the leadership by revoking its lease. The next candidate, if any, takes over. Succeeds if the
    /// leadership was already lost.
    pub async fn resign(self) -> Result<(), Error> {
        self.0.release().await
    }

    /// Waits until the leadership is lost or may have been lost. See [`LockGuard::lost`](crate::LockGuard::lost).
    pub async fn lost(&self) -> Error {
        self.0.place.lost_or_deleted().await
    }

    /// Returns a transaction condition that is true only while this candidate is the leader.
    ///
    /// Use the condition with a client in the same [namespace](Client::namespace) as the election.
    pub fn is_leader(&self) -> Compare {
        self.0.place.key_exists()
    }

    /// Returns a fencing token, which is larger for each new leader. An external system should reject any request whose
    /// token is smaller than the largest token it has seen.
    pub fn fencing_token(&self) -> i64 {
        self.0.place.revision()
    }

    /// Returns the leader's key: the election's name, a slash, and the lease ID in hexadecimal.
    pub fn key(&self) -> &Bytes {
        self.0.place.key()
    }

    /// Returns the ID of the leader's lease. Keys attached to it are deleted when the leadership ends.
    pub fn lease_id(&self) -> i64 {
        self.0.lease_id()
    }
}
