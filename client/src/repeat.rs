//! Repeats calls that the transport does not: writes that are known to be safe to repeat, attempts that lost a race,
//! and setup that should outlast an outage. See `transport::retry` for the attempts within one call.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use proto::etcdserverpb::LeaseGrantResponse;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use crate::{Client, Error, ServerError, transport::backoff::Backoff};

/// Number of copies of a write that are sent within the call deadline if none gets a response.
const COPIES_PER_DEADLINE: u32 = 3;

impl Client {
    /// Sends a write that is safe to repeat, until a member responds or the call deadline passes. `write` gets a client
    /// whose deadline is the time that is left.
    ///
    /// A slow copy is hedged, because etcd takes 7 s to give up on a write that it has forwarded to a failed leader.
    pub(crate) async fn repeat_write<T, F>(&self, write: impl Fn(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let deadline = self.transport.deadline();
        let hedge_after = self.deadline() / COPIES_PER_DEADLINE;
        let mut copies = FuturesUnordered::from_iter([write(self.clone())]);
        let mut next_copy_at = Instant::now() + hedge_after;
        let mut backoff = Backoff::default();
        let mut failure: Option<Error> = None;
        loop {
            tokio::select! {
                biased;
                Some(result) = copies.next() => match result {
                    Err(error) if error.is_outage() => {
                        // Any other error would claim that nothing has changed.
                        failure.take_if(|first| error.is_unknown_outcome() && !first.is_unknown_outcome());
                        failure.get_or_insert(error);
                        next_copy_at = next_copy_at.min(Instant::now() + backoff.next_delay());
                    }
                    result => return result,
                },
                () = sleep_until(next_copy_at), if next_copy_at < deadline => {
                    copies.push(write(self.until(deadline)));
                    next_copy_at = Instant::now() + hedge_after;
                }
                else => return Err(failure.expect("every copy has failed")),
            }
        }
    }

    /// Returns a client for a call that starts now and must end at `deadline`.
    pub(crate) fn until(&self, deadline: Instant) -> Self {
        self.with_deadline(deadline.saturating_duration_since(Instant::now()))
    }

    /// Grants a lease. Repeating that is safe because a duplicate has no keys, so it blocks no client and expires.
    pub(crate) async fn grant_with_retries(&self, ttl_seconds: i64) -> Result<LeaseGrantResponse, Error> {
        self.repeat_write(|client| async move { client.lease_grant(ttl_seconds).await })
            .await
    }

    /// Revokes `lease`, and treats a lease that no longer exists as success.
    pub(crate) async fn revoke_with_retries(&self, lease: i64) -> Result<(), Error> {
        let revoke = self.repeat_write(|client| async move { client.lease_revoke(lease).await });
        match revoke.await {
            Err(error) if error.row() == Some(&ServerError::LeaseNotFound) => Ok(()),
            revoked => revoked.map(drop),
        }
    }

    /// Like [`Client::revoke_with_retries`], but no caller is waiting, so an unknown outcome is retried for up to
    /// `ttl`.
    pub(crate) async fn revoke_in_background(&self, lease: i64, ttl: Duration) -> Result<(), Error> {
        let expires_at = Instant::now() + ttl;
        loop {
            match self.revoke_with_retries(lease).await {
                Err(Error::UnknownOutcome { .. }) if Instant::now() < expires_at => {}
                revoked => return revoked,
            }
        }
    }
}

/// Sends a conditional write, and tries once to settle an unknown outcome by sending it again.
///
/// The write must change an existing key whose revision it compares. A key never returns to a revision, so at most one
/// copy applies. An absent key does not qualify, because it can become absent again.
pub(crate) async fn settle<T, F>(write: impl Fn() -> F, is_written: fn(&T) -> bool) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    match write().await {
        // A conflict may be with the first copy. Even an equal value does not tell which client wrote it.
        Err(unknown @ Error::UnknownOutcome { .. }) => write().await.ok().filter(is_written).ok_or(unknown),
        result => result,
    }
}

/// The backoff of an optimistic update. Without it, each of N contenders would need about N/2 attempts.
pub(crate) struct Contention<'a> {
    client: &'a Client,
    deadline: Instant,
    backoff: Backoff,
}

impl<'a> Contention<'a> {
    pub fn new(client: &'a Client) -> Self {
        Self {
            client,
            deadline: client.transport.deadline(),
            backoff: Backoff::default(),
        }
    }

    /// Pauses after a conflict. Fails at the call deadline.
    pub async fn back_off(&mut self) -> Result<(), Error> {
        if self.backoff.pause_before(self.deadline).await {
            return Ok(());
        }
        let cause = "other clients kept changing the key".to_owned();
        Err(Error::Timeout { cause }.at(&self.client.active_endpoints()))
    }
}

/// How long the setup of a cache, registration, lock or campaign waits for an unavailable cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Patience {
    CallDeadline,
    Unlimited,
}

impl Patience {
    /// Runs `attempt`. With unlimited patience, repeats it until it succeeds or the server rejects it.
    pub async fn retry<T, F>(self, attempt: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut backoff = Backoff::default();
        loop {
            match attempt().await {
                Err(error) if self == Self::Unlimited && is_transient(&error) => {
                    warn!(%error, "waiting for the cluster");
                }
                result => return result,
            }
            sleep(backoff.next_delay()).await;
        }
    }
}

/// Returns whether an attempt that starts from scratch may succeed: an outage can also take a lease or a revision away.
pub(crate) fn is_transient(error: &Error) -> bool {
    use ServerError::{Compacted, FutureRev, LeaseNotFound};
    error.is_outage() || matches!(error.row(), Some(Compacted | FutureRev | LeaseNotFound))
}
