//! Replication to an etcd destination.
//!
//! etcd has no follow mode, so each revision is replayed as one request and this tool keeps the leases alive. Nothing
//! stops other clients from writing to it, but such a write shows up as a mismatch at the next revision.

use std::collections::BTreeMap;

use dipper_client::{
    Client, Compare, Error, KeepAlive, ServerError,
    etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest, request_op::Request},
    follow::{ArchivedEvent, ChangedLease},
};

use super::{diverged, revision::revision_of};
use crate::{failure::Failure, support::retry::retry};

pub struct Etcd {
    client: Client,
    leases: BTreeMap<i64, KeepAlive>,
}

impl Etcd {
    /// Starts renewing all of the destination's leases, so that none expires.
    pub async fn new(client: Client) -> Result<Self, Error> {
        let leases = retry(&client, Client::lease_list).await?.leases;
        let leases = leases
            .iter()
            .map(|lease| (lease.id, client.lease_keep_alive(lease.id)))
            .collect();
        Ok(Self { client, leases })
    }

    /// Grants the lease or, if `ttl` is 0, revokes it provided that it has no keys.
    pub async fn set_lease(&mut self, ChangedLease { id, ttl }: ChangedLease) -> Result<(), Error> {
        if ttl > 0 && !self.leases.contains_key(&id) {
            let grant = async |client: &Client| client.lease_grant_with(LeaseGrantRequest { ttl, id }).await;
            ignore_error(&ServerError::LeaseExist, retry(&self.client, grant).await)?;
            self.leases.insert(id, self.client.lease_keep_alive(id));
        } else if ttl == 0 {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            let lease = retry(&self.client, async |client| client.lease_time_to_live(request).await).await?;
            if lease.keys.is_empty() {
                self.revoke(id).await?;
            }
        }
        Ok(())
    }

    async fn revoke(&mut self, id: i64) -> Result<(), Error> {
        self.leases.remove(&id);
        let revoked = retry(&self.client, async |client| client.lease_revoke(id).await).await;
        ignore_error(&ServerError::LeaseNotFound, revoked)
    }

    /// Replays the events of one revision and checks that they produce the same revision number.
    pub async fn replay(&mut self, events: &[ArchivedEvent]) -> Result<(), Failure> {
        let actual = match events {
            [all] if all.is_delete && all.lease != 0 => self.delete_attached(all.lease).await?,
            _ => retry(&self.client, async |client| transact(client, events).await).await?,
        };
        let expected = events[0].revision;
        if actual != expected {
            return Err(diverged(&format!(
                "source revision {expected} became revision {actual} at the destination: another client wrote to it, \
                 or a lease expired"
            )));
        }
        Ok(())
    }

    /// Deletes a lease's keys by revoking it, then grants it again because the source may still have it. Returns the
    /// resulting revision.
    async fn delete_attached(&mut self, id: i64) -> Result<i64, Error> {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let ttl = retry(&self.client, async |client| client.lease_time_to_live(request).await)
            .await?
            .granted_ttl;
        self.revoke(id).await?;
        self.set_lease(ChangedLease { id, ttl }).await?;
        revision_of(&self.client).await
    }
}

/// Applies `events` in one idempotent transaction and returns the resulting revision.
async fn transact(client: &Client, events: &[ArchivedEvent]) -> Result<i64, Error> {
    let mut txn = client.txn();
    if let Some(put) = events.iter().find(|event| !event.is_delete) {
        txn = txn.when(Compare::mod_revision(put.key.clone()).less(put.revision));
    }
    for event in events.iter().cloned() {
        txn = txn.then(if event.is_delete {
            Request::RequestDeleteRange(client.delete(event.key).range_end(event.range_end).into_request())
        } else {
            Request::RequestPut(client.put(event.key, event.value).lease(event.lease).into_request())
        });
    }
    Ok(txn.await?.header.unwrap_or_default().revision)
}

/// Treats the error `ignored` as success, because it means that an earlier attempt took effect.
fn ignore_error<T>(ignored: &ServerError, result: Result<T, Error>) -> Result<(), Error> {
    match result {
        Err(error) if error.row() != Some(ignored) => Err(error),
        _ => Ok(()),
    }
}
