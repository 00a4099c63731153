//! Compresses a revision that deleted more keys than one request can list.
//!
//! A watch reports every deleted key, but the original request was small: it revoked a lease or deleted a few ranges.
//! This module reconstructs it by querying the destination, which is still at the previous revision.

use bytes::Bytes;
use dipper_client::{Client, Error, etcdserverpb::LeaseTimeToLiveRequest, follow::ArchivedEvent};
use proto::{KeyRange, Prefixes};

use crate::requests::unless_etcd;

/// Returns equivalent changes in the same order, with runs of deletes merged into a lease revocation or ranges.
pub async fn coalesce_deletes(destination: &Client, revision: &[ArchivedEvent]) -> Result<Vec<ArchivedEvent>, Error> {
    if let Some(lease) = revoked_lease(destination, revision).await? {
        return Ok(vec![ArchivedEvent {
            lease,
            ..revision[0].clone()
        }]);
    }
    let puts = revision.iter().filter(|event| !event.is_delete);
    let puts: Vec<&Bytes> = puts.map(|event| &event.key).collect();
    let mut coalesced = Vec::new();
    // A count leaves out moved keys, but the replay of a range would delete their old copy.
    let moved = unless_etcd(destination.move_list().await)?.unwrap_or_default().moved;
    let moved = Prefixes::new(moved.into_iter().map(|moved| moved.prefix));
    let is_adjacent = |one: &ArchivedEvent, next: &ArchivedEvent| {
        let between = KeyRange::Between(one.key.clone(), next.key.clone());
        is_next_delete(one, next) && moved.overlapping(&between).is_none()
    };
    for mut run in revision.chunk_by(is_adjacent) {
        while !run.is_empty() {
            let (range, rest) = run.split_at(count_contiguous(destination, run, &puts).await?);
            let range_end = if range.len() > 1 { end(range) } else { Bytes::new() };
            coalesced.push(ArchivedEvent {
                range_end,
                ..range[0].clone()
            });
            run = rest;
        }
    }
    Ok(coalesced)
}

fn is_next_delete(one: &ArchivedEvent, next: &ArchivedEvent) -> bool {
    one.is_delete && next.is_delete && one.key < next.key
}

fn end(range: &[ArchivedEvent]) -> Bytes {
    [&range[range.len() - 1].key[..], &[0]].concat().into()
}

/// Returns the lease whose keys are exactly those that the revision deleted, if there is one.
async fn revoked_lease(destination: &Client, revision: &[ArchivedEvent]) -> Result<Option<i64>, Error> {
    if !revision.iter().all(|event| event.is_delete) {
        return Ok(None);
    }
    let first = destination.get(revision[0].key.clone()).await?.kvs;
    let Some(id) = first.first().map(|kv| kv.lease).filter(|lease| *lease != 0) else {
        return Ok(None);
    };
    let mut keys = destination
        .lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true })
        .await?
        .keys;
    keys.sort();
    Ok(keys.iter().eq(revision.iter().map(|event| &event.key)).then_some(id))
}

/// Returns how many deletes at the start of `run` have no other key between them.
async fn count_contiguous(destination: &Client, run: &[ArchivedEvent], puts: &[&Bytes]) -> Result<usize, Error> {
    // Binary search, starting with the whole run because that is the common case.
    let (mut low, mut high, mut tried) = (1, run.len(), run.len());
    while low < high {
        let keys = run[0].key.clone()..end(&run[..tried]);
        let before = destination.get(keys.start.clone()).range_end(keys.end.clone());
        let count = before.revision(run[0].revision - 1).count_only().await?.count;
        if count == tried as i64 && !puts.iter().any(|put| keys.contains(*put)) {
            low = tried;
        } else {
            high = tried - 1;
        }
        tried = (low + high).div_ceil(2);
    }
    Ok(low)
}
