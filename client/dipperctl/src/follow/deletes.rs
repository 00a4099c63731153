//! A short form for a revision that deleted more keys than a request can name.
//!
//! A watch tells each deleted key, but the request that deleted them was short: it ended a lease, or named a few ranges. Which of
//! these it was shows in the destination, which is at the revision before.

use bytes::Bytes;
use dipper_client::{Client, Error, etcdserverpb::LeaseTimeToLiveRequest, follow::ArchivedEvent};

/// The same changes in the same order, with deletes of many keys as one.
pub async fn shortened(destination: &Client, revision: &[ArchivedEvent]) -> Result<Vec<ArchivedEvent>, Error> {
    if let Some(lease) = ended_lease(destination, revision).await? {
        return Ok(vec![ArchivedEvent {
            lease,
            ..revision[0].clone()
        }]);
    }
    let puts = revision.iter().filter(|event| !event.is_delete);
    let puts: Vec<&Bytes> = puts.map(|event| &event.key).collect();
    let mut short = Vec::new();
    for mut run in revision.chunk_by(is_next_delete) {
        while !run.is_empty() {
            let (range, rest) = run.split_at(neighbours(destination, run, &puts).await?);
            let range_end = if range.len() > 1 { end(range) } else { Bytes::new() };
            short.push(ArchivedEvent {
                range_end,
                ..range[0].clone()
            });
            run = rest;
        }
    }
    Ok(short)
}

fn is_next_delete(one: &ArchivedEvent, next: &ArchivedEvent) -> bool {
    one.is_delete && next.is_delete && one.key < next.key
}

fn end(range: &[ArchivedEvent]) -> Bytes {
    [&range[range.len() - 1].key[..], &[0]].concat().into()
}

/// The lease whose keys are exactly those that the revision deleted.
async fn ended_lease(destination: &Client, revision: &[ArchivedEvent]) -> Result<Option<i64>, Error> {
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

/// How many deletes at the start of a run have no other key between them.
async fn neighbours(destination: &Client, run: &[ArchivedEvent], puts: &[&Bytes]) -> Result<usize, Error> {
    // Mostly it is all of them, which is tried first.
    let (mut known, mut most, mut tried) = (1, run.len(), run.len());
    while known < most {
        let keys = run[0].key.clone()..end(&run[..tried]);
        let before = destination.get(keys.start.clone()).range_end(keys.end.clone());
        let count = before.revision(run[0].revision - 1).count_only().await?.count;
        if count == tried as i64 && !puts.iter().any(|put| keys.contains(*put)) {
            known = tried;
        } else {
            most = tried - 1;
        }
        tried = (known + most).div_ceil(2);
    }
    Ok(known)
}
