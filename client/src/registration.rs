//! Keys that exist for as long as their process runs, and the task that restores them.
//!
//! ```text
//! renew the lease, or grant one --> put the keys, unless the lease has them --> watch them
//!   ^                                                                            |
//!   +---------- no renewal for a TTL, a deleted key, or a failed watch ----------+
//! ```
//!
//! The task keeps its lease until the cluster says that it is gone. A lease survives a loss of quorum, so observers
//! then see no change at all.

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream::SelectAll};
use proto::etcdserverpb::watch_create_request::FilterType;
use tokio::{
    sync::{oneshot, watch},
    task::JoinHandle,
    time::sleep,
};
use tonic::Code;
use tracing::{info, warn};

use crate::{
    Client, Compare, Error, IntoBytes, KeepAlive, KeepAliveState, ServerError, Watcher, lease::lease_not_found,
    transport::backoff::Backoff,
};

const DEFAULT_TTL_SECONDS: i64 = 10;

impl Client {
    /// Builds a registration, which keeps `key` in the store while this process runs. Await it to write the key and
    /// get a [`Registration`].
    ///
    /// The key should be unique to this process. The client needs permission to read and write it.
    pub fn register<K, V>(&self, key: impl IntoBytes<K>, value: impl IntoBytes<V>) -> Register<'_> {
        Register {
            client: self,
            entries: BTreeMap::from([(key.into_shared(), value.into_shared())]),
            ttl_seconds: DEFAULT_TTL_SECONDS,
        }
    }
}

/// A registration request, created by [`Client::register`]. Await it or call [`Register::start`].
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before .await or start()"]
pub struct Register<'a> {
    client: &'a Client,
    entries: BTreeMap<Bytes, Bytes>,
    ttl_seconds: i64,
}

impl Register<'_> {
    /// Adds another key. All keys share one lease, and are written in one transaction.
    pub fn and<K, V>(mut self, key: impl IntoBytes<K>, value: impl IntoBytes<V>) -> Self {
        self.entries.insert(key.into_shared(), value.into_shared());
        self
    }

    /// Sets the TTL of the lease. If the process crashes, its keys are deleted within this time. Default 10 s.
    pub fn ttl(mut self, seconds: i64) -> Self {
        self.ttl_seconds = seconds;
        self
    }

    /// Writes the keys and starts keeping them alive. Only this first attempt can fail: later ones are retried.
    ///
    /// After an error, or if the future is dropped, a background task removes any keys that were written.
    pub async fn start(self) -> Result<Registration, Error> {
        let (sender, state) = watch::channel(RegistrationState::Restoring(lease_not_found()));
        let (stop, stopped) = oneshot::channel();
        let registrar = Registrar {
            client: self.client.clone(),
            entries: self.entries,
            ttl_seconds: self.ttl_seconds,
            lease_id: None,
            backoff: Backoff::default(),
            state: sender,
        };
        let task = tokio::spawn(registrar.run(stopped));
        let mut registration = Registration { state, stop, task };
        match registration.changed().await.ok_or_else(runtime_gone)? {
            RegistrationState::Registered { .. } => Ok(registration),
            RegistrationState::Restoring(error) => Err(error),
        }
    }
}

/// The last known state of a [`Registration`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RegistrationState {
    /// The keys exist, and this lease was renewed within its TTL.
    Registered { lease_id: i64 },
    /// The keys are missing or may be, and the client is trying to restore them. Holds the latest cause.
    Restoring(Error),
}

/// Keys that a background task keeps in the store, created by [`Client::register`].
///
/// The task writes the keys again after their lease has expired, one of them was deleted, or the cluster was restored
/// from a backup. It does not react when a key is overwritten. To change a value without a gap, register the key again
/// and then drop the old registration.
///
/// Dropping the registration removes its keys in the background. If that fails, they expire with their lease.
#[derive(Debug)]
#[must_use = "the keys are removed when the registration is dropped"]
pub struct Registration {
    state: watch::Receiver<RegistrationState>,
    /// Dropped to stop the task.
    stop: oneshot::Sender<Infallible>,
    task: JoinHandle<Result<(), Error>>,
}

impl Registration {
    /// Returns the current state.
    pub fn state(&self) -> RegistrationState {
        self.state.borrow().clone()
    }

    /// Waits for a new state, and returns the latest. Returns `None` only if the task's runtime has shut down. This is
    /// cancel safe.
    pub async fn changed(&mut self) -> Option<RegistrationState> {
        self.state.changed().await.ok()?;
        Some(self.state.borrow_and_update().clone())
    }

    /// Removes the keys by revoking their lease, and waits for that.
    pub async fn deregister(self) -> Result<(), Error> {
        drop(self.stop);
        self.task.await.map_err(|_| runtime_gone())?
    }
}

struct Registrar {
    client: Client,
    entries: BTreeMap<Bytes, Bytes>,
    ttl_seconds: i64,
    lease_id: Option<i64>,
    backoff: Backoff,
    state: watch::Sender<RegistrationState>,
}

impl Registrar {
    async fn run(mut self, stopped: oneshot::Receiver<Infallible>) -> Result<(), Error> {
        tokio::select! {
            biased;
            _ = stopped => {}
            () = self.maintain() => {}
        }
        // A put that is still in flight cannot outlive this, because the server rejects one with a revoked lease.
        let Some(lease_id) = self.lease_id else { return Ok(()) };
        let ttl = Duration::from_secs(self.ttl_seconds.max(1).unsigned_abs());
        self.client.revoke_with_retries(lease_id, ttl).await
    }

    async fn maintain(&mut self) {
        loop {
            let Err(error) = self.hold().await;
            warn!(lease_id = self.lease_id, %error, "the registration may be lost: restoring it");
            if error.row() == Some(&ServerError::LeaseNotFound) {
                self.lease_id = None;
            }
            self.state.send_replace(RegistrationState::Restoring(error));
            sleep(self.backoff.next_delay()).await;
        }
    }

    /// Registers the keys, and returns once they may be gone.
    async fn hold(&mut self) -> Result<Infallible, Error> {
        let lease_id = match self.lease_id {
            Some(id) => id,
            None => self.client.lease_grant(self.ttl_seconds).await?.id,
        };
        self.lease_id = Some(lease_id);
        let mut keep_alive = self.client.lease_keep_alive(lease_id);
        renewed(&mut keep_alive).await?;
        let mut deletions = self.put_and_watch(lease_id).await?;
        info!(lease_id, "registered");
        self.state.send_replace(RegistrationState::Registered { lease_id });
        loop {
            tokio::select! {
                result = renewed(&mut keep_alive) => result?,
                Some(batch) = deletions.next() => {
                    batch?;
                    return Err(Error::from_text(Code::NotFound, ServerError::KeyNotFound.text()));
                }
            }
            // Only a registration that has lasted resets the backoff, in case another program keeps deleting the keys.
            self.backoff = Backoff::default();
        }
    }

    /// Writes the keys unless all have this lease, and returns a stream of their later deletions.
    async fn put_and_watch(&self, lease_id: i64) -> Result<SelectAll<Watcher>, Error> {
        let mut txn = self.client.txn();
        for (key, value) in &self.entries {
            let put = self.client.put(key, value).lease(lease_id);
            txn = txn.when(Compare::lease(key).equal(lease_id)).or_else(put);
        }
        let header = txn.await?.header.unwrap_or_default();
        let mut deletions = SelectAll::new();
        for key in self.entries.keys() {
            deletions.push(self.client.watch(key).after(&header).filter(FilterType::Noput).await?);
        }
        Ok(deletions)
    }
}

/// Waits for the next renewal.
async fn renewed(keep_alive: &mut KeepAlive) -> Result<(), Error> {
    match keep_alive.changed().await.ok_or_else(runtime_gone)? {
        KeepAliveState::Lost(error) => Err(error),
        KeepAliveState::Starting | KeepAliveState::Alive(_) => Ok(()),
    }
}

fn runtime_gone() -> Error {
    let cause = "the registration's tokio runtime has shut down".to_owned();
    Error::Unavailable { cause }
}
