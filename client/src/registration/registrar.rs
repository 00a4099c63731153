//! The task that keeps the keys of a registration in the store.
//!
//! ```text
//! renew the lease, or grant one --> write the keys that lack it --> watch them, and write new values
//!   ^                                                                  |
//!   +------ no renewal for a TTL, a deleted key, or a failed watch ----+
//! ```
//!
//! The task keeps its lease until the cluster says that it is gone. A lease survives a loss of quorum, so observers
//! then see no change at all.

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, future::try_join_all, stream::SelectAll};
use proto::{
    etcdserverpb::ResponseHeader,
    mvccpb::{Event, KeyValue, event::EventType},
};
use tokio::{
    sync::{oneshot, watch},
    time::sleep,
};
use tonic::Code;
use tracing::{info, warn};

use crate::{
    Client, Committed, Error, KeepAlive, KeepAliveState, ServerError, StmKeys, Watcher, transport::backoff::Backoff,
};

/// Time for which one keep-alive waits out an outage. Each new one starts with a short backoff again.
const FIRST_RENEWAL_TIMEOUT: Duration = Duration::from_mins(1);

/// The last known state of a [`Registration`](crate::Registration).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RegistrationState {
    /// The keys exist, and this lease was renewed within its TTL.
    Registered { lease_id: i64 },
    /// The keys are missing or may be, and the client is trying to restore them. Holds the latest cause.
    Restoring(Error),
    /// A key was overwritten under another lease, for example by a newer registration. The client writes the key again
    /// once it is deleted.
    Superseded,
}

/// The keys of a registration.
pub(super) type Entries = BTreeMap<Bytes, Entry>;

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub value: Bytes,
    /// Numbers the changes of all values of a registration, starting at 1.
    pub generation: u64,
}

pub(super) fn generation_of(entries: &Entries) -> u64 {
    entries.values().map(|entry| entry.generation).max().unwrap_or(0)
}

/// The reason for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Occasion {
    /// The keys may have been lost. A backup may also have brought back earlier values and leases.
    Restore,
    /// A key was overwritten, or has a new value.
    Change,
}

pub(super) struct Registrar {
    pub client: Client,
    pub entries: watch::Receiver<Entries>,
    pub ttl_seconds: i64,
    pub lease_id: Option<i64>,
    pub state: watch::Sender<RegistrationState>,
    /// The latest generation of `entries` that is in the store.
    pub written: watch::Sender<u64>,
}

impl Registrar {
    /// Maintains the keys until `deregistered` gets a message or is closed, and then removes them.
    pub async fn run(mut self, deregistered: oneshot::Receiver<()>) -> Result<(), Error> {
        let is_awaited = tokio::select! {
            biased;
            result = deregistered => result.is_ok(),
            never = self.maintain() => match never {},
        };
        // A put that is still in flight cannot outlive this, because the server rejects one with a revoked lease.
        if is_awaited {
            return self.deregister().await;
        }
        // After a drop, the application may already have reused a key, so one without a lease must stay.
        let Some(lease_id) = self.lease_id else { return Ok(()) };
        let ttl = Duration::from_secs(self.ttl_seconds.max(1).unsigned_abs());
        self.client.revoke_in_background(lease_id, ttl).await
    }

    async fn maintain(&mut self) -> Infallible {
        let mut backoff = Backoff::default();
        loop {
            let Err(error) = self.hold(&mut backoff).await;
            warn!(lease_id = self.lease_id, %error, "the registration may be lost: restoring it");
            if error.row() == Some(&ServerError::LeaseNotFound) {
                self.lease_id = None;
            }
            self.state.send_replace(RegistrationState::Restoring(error));
            sleep(backoff.next_delay()).await;
        }
    }

    /// Registers the keys, and returns once they may be gone.
    async fn hold(&mut self, backoff: &mut Backoff) -> Result<Infallible, Error> {
        let lease_id = match self.lease_id {
            Some(id) => id,
            None => self.client.grant_with_retries(self.ttl_seconds).await?.id,
        };
        self.lease_id = Some(lease_id);
        let patient = self
            .client
            .with_deadline(self.client.deadline().max(FIRST_RENEWAL_TIMEOUT));
        let mut keep_alive = patient.lease_keep_alive(lease_id);
        renewed(&mut keep_alive).await?;
        let header = self.write(lease_id, Occasion::Restore).await?.header;
        let changes = self.watch(&header).await?;
        info!(lease_id, "registered");
        self.state.send_replace(RegistrationState::Registered { lease_id });
        let renewals = async {
            loop {
                renewed(&mut keep_alive).await?;
                // Only a registration that has lasted resets the backoff, in case another program keeps deleting keys.
                backoff.reset();
            }
        };
        tokio::select! {
            lost = renewals => lost,
            lost = self.follow(lease_id, changes) => lost,
        }
    }

    async fn watch(&self, header: &ResponseHeader) -> Result<SelectAll<Watcher>, Error> {
        let mut changes = SelectAll::new();
        for key in self.keys() {
            changes.push(self.client.watch(key).after(header).await?);
        }
        Ok(changes)
    }

    /// Writes new values and reattaches overwritten keys, until a key is deleted.
    async fn follow(&mut self, lease_id: i64, mut changes: SelectAll<Watcher>) -> Result<Infallible, Error> {
        let registered = RegistrationState::Registered { lease_id };
        loop {
            tokio::select! {
                Ok(()) = self.entries.changed() => {}
                Some(batch) = changes.next() => {
                    let events = batch?.events;
                    if events.iter().any(|event| event.r#type() == EventType::Delete) {
                        return Err(key_not_found());
                    }
                    let has_lease = |event: &Event| event.kv.as_ref().is_some_and(|kv| kv.lease == lease_id);
                    if events.iter().all(has_lease) && *self.state.borrow() == registered {
                        continue;
                    }
                }
            }
            let has_all_keys = self.write(lease_id, Occasion::Change).await?.value;
            let state = if has_all_keys {
                registered.clone()
            } else {
                RegistrationState::Superseded
            };
            if *self.state.borrow() != state {
                self.state.send_replace(state);
            }
        }
    }

    /// Writes the keys that lack the lease or have a new value, and returns whether all keys then have the lease.
    async fn write(&mut self, lease_id: i64, occasion: Occasion) -> Result<Committed<bool>, Error> {
        let entries = &self.entries.borrow_and_update().clone();
        let written = *self.written.borrow();
        let attach = |keys: StmKeys| async move {
            let stored = try_join_all(entries.keys().map(|key| keys.get(key))).await?;
            let mut has_all_keys = true;
            for ((key, entry), stored) in entries.iter().zip(stored) {
                // Only a value that was set later can have been undone while the key kept its lease.
                let is_undone = |kv: &KeyValue| entry.generation > 1 && kv.value != entry.value;
                match (stored.filter(|_| entry.generation <= written), occasion) {
                    (Some(kv), Occasion::Restore) if kv.lease == lease_id && !is_undone(&kv) => {}
                    (Some(kv), Occasion::Change) if kv.lease == 0 => keys.put_with_lease(key, kv.value, lease_id),
                    // Taking a key from another lease would make two registrations fight over it.
                    (Some(kv), Occasion::Change) => has_all_keys &= kv.lease == lease_id,
                    _ => keys.put_with_lease(key, &entry.value, lease_id),
                }
            }
            Ok(has_all_keys)
        };
        let write = |client: Client| async move { client.stm().run(attach).await };
        let committed = self.client.repeat_write(write).await?;
        self.written.send_replace(generation_of(entries));
        Ok(committed)
    }

    /// Revokes the lease, and deletes the keys that were overwritten too recently to have been reattached.
    async fn deregister(&self) -> Result<(), Error> {
        let deadline = self.client.transport.deadline();
        if let Some(lease_id) = self.lease_id {
            self.client.revoke_with_retries(lease_id).await?;
        }
        let names = &self.keys();
        let delete_detached = |keys: StmKeys| async move {
            let stored: Vec<Option<KeyValue>> = try_join_all(names.iter().map(|key| keys.get(key))).await?;
            for detached in stored.into_iter().flatten().filter(|kv| kv.lease == 0) {
                keys.delete(detached.key);
            }
            Ok(())
        };
        let write = |client: Client| async move { client.stm().run(delete_detached).await };
        self.client.until(deadline).repeat_write(write).await.map(drop)
    }

    fn keys(&self) -> Vec<Bytes> {
        self.entries.borrow().keys().cloned().collect()
    }
}

/// Waits for the next renewal.
async fn renewed(keep_alive: &mut KeepAlive) -> Result<(), Error> {
    match keep_alive.changed().await.ok_or_else(Error::runtime_gone)? {
        KeepAliveState::Lost(error) => Err(error),
        KeepAliveState::Starting | KeepAliveState::Alive(_) => Ok(()),
    }
}

pub(super) fn key_not_found() -> Error {
    Error::from_text(Code::NotFound, ServerError::KeyNotFound.text())
}
