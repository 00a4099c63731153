//! Copies leases to the destination. Watches do not report lease changes.

use std::collections::{BTreeMap, BTreeSet};

use dipper_client::{Client, Code, Error, etcdserverpb::LeaseTimeToLiveRequest, follow::ChangedLease};
use futures_util::{StreamExt, TryStreamExt, stream};
use proto::Prefixes;

use super::target::Target;
use crate::{
    failure::Failure,
    plan::{Refusal, Side},
    requests::{linearizable_header, move_status, status},
    retry::retry,
};

/// Placeholder TTL in seconds for a lease that ended before its TTL could be read. Later events delete its keys.
const EXPIRED_LEASE_TTL: i64 = 60;
/// Maximum number of concurrent TTL requests to the source.
const LEASE_LOOKUP_CONCURRENCY: usize = 32;

/// Makes the destination's leases match the source's, and returns their IDs.
pub async fn sync(source: &Client, target: &mut Target) -> Result<BTreeSet<i64>, Failure> {
    if !target.prefixes.is_empty() {
        return sync_prefixes(source, target).await;
    }
    let wanted = list(source).await?;
    let present = list(&target.client).await?;
    let ended = present.difference(&wanted).map(|id| ChangedLease { id: *id, ttl: 0 });
    target.set_leases(&ended.collect::<Vec<_>>()).await?;
    copy(source, target, &(&wanted - &present)).await?;
    Ok(wanted)
}

/// Leaves the destination with the leases of its prefixes' keys. A lease without keys stays on the source.
async fn sync_prefixes(source: &Client, target: &mut Target) -> Result<BTreeSet<i64>, Failure> {
    let (wanted, held, present) = tokio::try_join!(
        move_status(source, &target.prefixes),
        move_status(&target.client, &target.prefixes),
        list(&target.client)
    )?;
    // A source that cannot move prefixes reports no leases.
    if !wanted.is_supported {
        return Err(Refusal::TooOld(Side::Source).into());
    }
    let ids: BTreeSet<i64> = wanted.leases.iter().map(|lease| lease.id).collect();
    let held: BTreeMap<i64, i64> = held.leases.iter().map(|lease| (lease.id, lease.ttl)).collect();
    let mut changes = wanted.leases;
    changes.retain(|lease| held.get(&lease.id) != Some(&lease.ttl));
    changes.extend(present.difference(&ids).map(|id| ChangedLease { id: *id, ttl: 0 }));
    target.set_leases(&changes).await?;
    Ok(ids)
}

/// Grants leases at the destination with the TTLs that they have at the source.
pub async fn copy(source: &Client, target: &mut Target, ids: &BTreeSet<i64>) -> Result<(), Failure> {
    let lookups = stream::iter(ids).map(|id| lease(source, *id));
    let leases: Vec<_> = lookups.buffered(LEASE_LOOKUP_CONCURRENCY).try_collect().await?;
    target.set_leases(&leases).await
}

/// Lists the cluster's leases. A member lists only the leases that it has applied, so a linearizable request to the
/// same member comes first.
pub async fn list(client: &Client) -> Result<BTreeSet<i64>, Error> {
    retry(client, async |client| {
        let (caught_up, listed) = (linearizable_header(client).await?, client.lease_list().await?);
        if listed.header.unwrap_or_default().member_id != caught_up.member_id {
            return Err(Error::Server {
                code: Code::Unavailable,
                text: "two requests reached different members; connect to members directly, not via a proxy".to_owned(),
                row: None,
            });
        }
        Ok(listed.leases.iter().map(|lease| lease.id).collect())
    })
    .await
}

/// Returns the number of leases that move with `prefixes`, or with all keys.
pub async fn count(source: &Client, prefixes: &Prefixes) -> Result<u64, Error> {
    if !prefixes.is_empty() {
        return Ok(move_status(source, prefixes).await?.leases.len() as u64);
    }
    match status(source).await? {
        status if status.header.is_some() => Ok(status.leases_total),
        _ => Ok(retry(source, Client::lease_list).await?.leases.len() as u64),
    }
}

async fn lease(source: &Client, id: i64) -> Result<ChangedLease, Error> {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let ttl = retry(source, async |client| client.lease_time_to_live(request).await)
        .await?
        .granted_ttl;
    Ok(ChangedLease {
        id,
        ttl: if ttl > 0 { ttl } else { EXPIRED_LEASE_TTL },
    })
}
