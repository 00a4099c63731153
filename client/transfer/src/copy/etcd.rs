//! Replication to an etcd destination.
//!
//! etcd has no follow mode, so each revision is replayed as one request and this tool keeps the leases alive. Nothing
//! stops other clients from writing to it, but such a write shows up as a mismatch at the next revision.

use std::collections::BTreeMap;

use dipper_client::{
    Client, Compare, Error, KeepAlive, ServerError,
    etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest},
    follow::{ArchivedEvent, ChangedLease},
};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::{
    limits::{self, is_too_large},
    request_size::{REQUEST_BYTES, encoded_len},
    transaction::Transaction,
};
use crate::{failure::Failure, requests::revision_of, retry::retry};

/// Maximum number of concurrent renewals, each of which is a stream.
const RENEWALS_IN_FLIGHT: usize = 256;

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

    /// Restarts every TTL, which the source may have done since the last renewal here.
    pub async fn renew_all(&self) -> Result<(), Error> {
        let renew = async |id: &i64| {
            let renewed = retry(&self.client, async |client| client.lease_keep_alive_once(*id).await).await;
            ignore_error(&ServerError::LeaseNotFound, renewed)
        };
        let renewals = stream::iter(self.leases.keys()).map(renew);
        renewals.buffer_unordered(RENEWALS_IN_FLIGHT).try_collect().await
    }

    async fn revoke(&mut self, id: i64) -> Result<(), Error> {
        self.leases.remove(&id);
        let revoked = retry(&self.client, async |client| client.lease_revoke(id).await).await;
        ignore_error(&ServerError::LeaseNotFound, revoked)
    }

    /// Replays the events of one revision and checks that they produce the same revision number.
    pub async fn replay(&mut self, events: &[ArchivedEvent]) -> Result<(), Failure> {
        let actual = match events {
            [all] if all.is_delete && all.lease != 0 => self.delete_attached(all.lease).await,
            _ => transact(&self.client, events).await,
        };
        let actual = actual.map_err(|error| limits::explain(error, &self.client, events))?;
        let expected = events[0].revision;
        if actual != expected {
            return Err(Failure::diverged(&format!(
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

/// Applies `events` in one request and returns the resulting revision. Tries smaller forms of the request until etcd
/// accepts one.
async fn transact(client: &Client, events: &[ArchivedEvent]) -> Result<i64, Error> {
    let mut transaction = Transaction::new(events);
    if encoded_len(events) <= REQUEST_BYTES {
        match send_guarded(client, &transaction, events).await {
            Err(error) if is_too_large(&error) => {}
            result => return result,
        }
    }
    transaction.omit_unchanged(client).await?;
    match send_guarded(client, &transaction, events).await {
        Err(error) if is_too_large(&error) => send_unguarded(client, &transaction, events[0].revision).await,
        result => result,
    }
}

/// Sends the transaction with a compare that makes it idempotent. One with only deletes needs none.
async fn send_guarded(client: &Client, transaction: &Transaction<'_>, events: &[ArchivedEvent]) -> Result<i64, Error> {
    let mut request = transaction.request();
    let puts = events.iter().filter(|event| !event.is_delete);
    if let Some(put) = puts.min_by_key(|put| put.key.len()) {
        let guard = Compare::mod_revision(put.key.clone()).less(put.revision);
        request.compare = client.txn().when(guard).into_request().compare;
    }
    let response = retry(client, async |client| client.txn_with(request.clone()).await).await?;
    Ok(response.header.unwrap_or_default().revision)
}

/// Sends a request that has no space left for a compare. Each attempt first checks whether an earlier one took effect.
/// If a delayed attempt is applied as well, the next revision does not match.
async fn send_unguarded(client: &Client, transaction: &Transaction<'_>, revision: i64) -> Result<i64, Error> {
    retry(client, async |client| {
        let current = revision_of(client).await?;
        if current >= revision {
            return Ok(current);
        }
        let header = match transaction.single_put() {
            Some(put) if !put.ignore_value => {
                let request = client.put(put.key.clone(), put.value.clone()).lease(put.lease);
                let request = if put.ignore_lease {
                    request.ignore_lease()
                } else {
                    request
                };
                request.await?.header
            }
            _ => client.txn_with(transaction.request()).await?.header,
        };
        Ok(header.unwrap_or_default().revision)
    })
    .await
}

/// Treats the error `ignored` as success, because it means that an earlier attempt took effect.
pub fn ignore_error<T>(ignored: &ServerError, result: Result<T, Error>) -> Result<(), Error> {
    match result {
        Err(error) if error.row() != Some(ignored) => Err(error),
        _ => Ok(()),
    }
}
