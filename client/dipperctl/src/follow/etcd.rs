//! An etcd as the destination. It knows nothing of following: each revision is one request, and its leases are kept alive from
//! here. Nothing keeps others from writing there, but the next revision shows that somebody did.

use std::collections::BTreeMap;

use dipper_client::{
    Client, Compare, Error, KeepAlive, ServerError,
    etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest, request_op::Request},
    follow::{ArchivedEvent, ChangedLease},
};

use super::{link::revision_of, parted};
use crate::{failure::Failure, insist::insist};

pub struct Etcd {
    client: Client,
    leases: BTreeMap<i64, KeepAlive>,
}

impl Etcd {
    /// From now on none of its leases ends.
    pub async fn hold(client: Client) -> Result<Self, Error> {
        let leases = insist(&client, Client::lease_list).await?.leases;
        let leases = leases
            .iter()
            .map(|lease| (lease.id, client.lease_keep_alive(lease.id)))
            .collect();
        Ok(Self { client, leases })
    }

    /// Grants a lease, or ends one that has no keys.
    pub async fn set_lease(&mut self, ChangedLease { id, ttl }: ChangedLease) -> Result<(), Error> {
        if ttl > 0 && !self.leases.contains_key(&id) {
            let grant = async |client: &Client| client.lease_grant_with(LeaseGrantRequest { ttl, id }).await;
            unless(&ServerError::LeaseExist, insist(&self.client, grant).await)?;
            self.leases.insert(id, self.client.lease_keep_alive(id));
        } else if ttl == 0 {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            let lease = insist(&self.client, async |client| client.lease_time_to_live(request).await).await?;
            if lease.keys.is_empty() {
                self.revoke(id).await?;
            }
        }
        Ok(())
    }

    async fn revoke(&mut self, id: i64) -> Result<(), Error> {
        self.leases.remove(&id);
        let revoked = insist(&self.client, async |client| client.lease_revoke(id).await).await;
        unless(&ServerError::LeaseNotFound, revoked)
    }

    /// Makes one revision.
    pub async fn redo(&mut self, events: &[ArchivedEvent]) -> Result<(), Failure> {
        let made = match events {
            [all] if all.is_delete && all.lease != 0 => self.delete_attached(all.lease).await?,
            _ => insist(&self.client, async |client| transact(client, events).await).await?,
        };
        let wanted = events[0].revision;
        if made != wanted {
            return Err(parted(&format!(
                "revision {wanted} of the source became {made} at the destination: somebody else wrote there, or a lease ended"
            )));
        }
        Ok(())
    }

    /// The lease is granted again, because the source may still have it.
    async fn delete_attached(&mut self, id: i64) -> Result<i64, Error> {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let ttl = insist(&self.client, async |client| client.lease_time_to_live(request).await)
            .await?
            .granted_ttl;
        self.revoke(id).await?;
        self.set_lease(ChangedLease { id, ttl }).await?;
        revision_of(&self.client).await
    }
}

/// The revision of the cluster behind the changes. A second attempt changes nothing.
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

/// An earlier attempt has done it, if the refusal is this one.
fn unless<T>(done: &ServerError, result: Result<T, Error>) -> Result<(), Error> {
    match result {
        Err(error) if error.row() != Some(done) => Err(error),
        _ => Ok(()),
    }
}
