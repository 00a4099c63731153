//! Copies the keys with some prefixes into a cluster that is in use, while the source still serves them.
//!
//! Each page of keys is read at the revision up to which all changes were copied, so no compaction overtakes a long copy.
//! Every change carries its whole record, so it does not matter whether its key's page has been copied yet.

use std::{collections::BTreeMap, time::Instant};

use dipper_client::{
    Client, Error, ServerError,
    follow::{Arrival, ArrivalLoad, ArrivingLease, PrefixMove, Step},
    mvccpb::{Event, KeyValue},
};
use prost::Message;
use proto::Prefixes;

use super::{feed::changes, pages::Pages, rounds::Rounds};
use crate::{
    checks,
    failure::Failure,
    report::Progress,
    requests::{self, move_status, revision_of, take_step},
    retry::retry,
};

/// Limits of one load, during which the destination's other writes wait. Only a single key exceeds the bytes, so a load
/// fits every `--max-request-bytes` that its keys fit.
const LOAD_BYTES: usize = 256 << 10;
const LOAD_ROWS: usize = 500;

/// A copy that the destination expects.
pub struct Arriving {
    source: Client,
    destination: Client,
    prefixes: Prefixes,
    /// The destination's record of the copy, as of the last step.
    record: PrefixMove,
    /// The source's revision up to which all changes were copied.
    revision: i64,
}

impl Arriving {
    /// Makes the destination refuse the prefixes of `record`, and expect them.
    pub async fn begin(source: &Client, destination: &Client, record: PrefixMove) -> Result<Self, Failure> {
        let revision = revision_of(source).await?;
        take_step(destination, Step::Expect(record.clone())).await?;
        Ok(Self {
            source: source.clone(),
            destination: destination.clone(),
            prefixes: Prefixes::from(&record.prefixes[..]),
            record,
            revision,
        })
    }

    /// Copies all keys and leases, and catches up.
    pub async fn copy(&mut self) -> Result<(), Failure> {
        let expected_keys = count(&self.source, &self.prefixes, 0).await?;
        let mut progress = Progress::new();
        let mut pages = Pages::new(&self.prefixes);
        while !pages.is_done() {
            progress.report(format!("{} of about {expected_keys} keys copied", self.arrival().keys));
            self.catch_up().await?;
            let page = match pages.read(&self.source, self.revision).await {
                Err(error) if error.row() == Some(&ServerError::Compacted) => continue,
                page => page?,
            };
            pages.advance(&page);
            let pairs = page.kvs;
            checks::arrival::has_quota(&self.destination, pairs.iter().map(live_bytes).sum()).await?;
            let put = |pair| Event {
                kv: Some(pair),
                ..Event::default()
            };
            self.send_changes(pairs.into_iter().map(put).collect()).await?;
        }
        self.check_count().await?;
        let mut rounds = Rounds::until_steady();
        loop {
            let began = Instant::now();
            self.catch_up().await?;
            self.copy_ttls().await?;
            if rounds.is_last(began.elapsed()) {
                return Ok(());
            }
        }
    }

    /// Copies the rest of the keys that the move `source_move_id` has closed at the revision `last`.
    pub async fn complete(&mut self, last: i64, source_move_id: u64) -> Result<(), Failure> {
        while self.revision < last {
            self.copy_changes().await?;
        }
        self.copy_ttls().await?;
        self.send(ArrivalLoad {
            source_move_id,
            ..ArrivalLoad::default()
        })
        .await
    }

    /// Copies the changes up to the source's current revision.
    async fn catch_up(&mut self) -> Result<(), Failure> {
        let latest = self.copy_changes().await?;
        while self.revision < latest {
            self.copy_changes().await?;
        }
        Ok(())
    }

    /// Copies the next page of changes, and returns the source's revision.
    async fn copy_changes(&mut self) -> Result<i64, Failure> {
        let page = match changes(&self.source, &self.prefixes, self.revision + 1).await {
            Err(error) if error.row() == Some(&ServerError::Compacted) => {
                return Err(Failure::refused(
                    "the source has compacted changes that were not copied yet. Run this command again",
                ));
            }
            page => page?,
        };
        self.revision = self.revision.max(page.complete_revision);
        self.send_changes(page.events).await?;
        Ok(page.last_revision)
    }

    /// Fails unless both clusters have the same number of keys.
    async fn check_count(&mut self) -> Result<(), Failure> {
        let keys = loop {
            self.catch_up().await?;
            match count(&self.source, &self.prefixes, self.revision).await {
                Err(error) if error.row() == Some(&ServerError::Compacted) => {}
                keys => break keys?,
            }
        };
        let copied = self.arrival().keys;
        if keys != copied {
            return Err(Failure::refused(format!(
                "the source has {keys} keys, but {copied} were copied"
            )));
        }
        Ok(())
    }

    /// Gives the copied leases the TTLs that they have on the source.
    async fn copy_ttls(&mut self) -> Result<(), Failure> {
        let (wanted, held) = tokio::try_join!(
            move_status(&self.source, &self.prefixes),
            move_status(&self.destination, &self.prefixes)
        )?;
        let held: BTreeMap<i64, i64> = held.leases.iter().map(|lease| (lease.id, lease.ttl)).collect();
        let wanted = wanted.leases.iter().map(|lease| ArrivingLease {
            id: lease.id,
            ttl: lease.ttl.max(1),
        });
        let changed: Vec<_> = wanted.filter(|lease| held.get(&lease.id) != Some(&lease.ttl)).collect();
        for leases in changed.chunks(LOAD_ROWS) {
            self.send(ArrivalLoad {
                leases: leases.to_vec(),
                ..ArrivalLoad::default()
            })
            .await?;
        }
        Ok(())
    }

    async fn send_changes(&mut self, changes: Vec<Event>) -> Result<(), Failure> {
        let mut changes = changes.into_iter().peekable();
        while let Some(first) = changes.next() {
            let mut bytes = first.encoded_len();
            let mut load = ArrivalLoad {
                changes: vec![first],
                ..ArrivalLoad::default()
            };
            while load.changes.len() < LOAD_ROWS
                && let Some(next) = changes.next_if(|next| bytes + next.encoded_len() <= LOAD_BYTES)
            {
                bytes += next.encoded_len();
                load.changes.push(next);
            }
            self.send(load).await?;
        }
        Ok(())
    }

    async fn send(&mut self, load: ArrivalLoad) -> Result<(), Failure> {
        let arrival = self.arrival();
        let load = ArrivalLoad {
            attempt: arrival.attempt,
            number: arrival.loads + 1,
            source_revision: self.revision,
            ..load
        };
        let table = match take_step(&self.destination, Step::Load(load)).await {
            Err(error) if error.row() == Some(&ServerError::RequestTooLarge) => {
                return Err(Failure::refused(
                    "a key is too large for the destination. Give it the source's --max-request-bytes",
                ));
            }
            response => response?.moves,
        };
        let mut moves = table.into_iter().flat_map(|table| table.moves);
        let record = moves.find(|moved| moved.id == self.record.id);
        self.record = record.ok_or_else(|| Failure::refused("the destination has lost its record of the copy"))?;
        Ok(())
    }

    fn arrival(&self) -> Arrival {
        self.record.arrival.as_deref().copied().unwrap_or_default()
    }
}

/// Returns the number of the keys with `prefixes`, and about the bytes that they count against a quota.
pub async fn measure(source: &Client, prefixes: &Prefixes) -> Result<(u64, u64), Error> {
    let mut pages = Pages::new(prefixes);
    let mut progress = Progress::new();
    let mut keys = 0;
    let mut bytes = 0;
    while !pages.is_done() {
        if keys > 0 {
            progress.report(format!("{keys} keys measured"));
        }
        let page = pages.read(source, 0).await?;
        pages.advance(&page);
        let pairs = page.kvs;
        keys += pairs.len() as u64;
        bytes += pairs.iter().map(live_bytes).sum::<u64>();
    }
    Ok((keys, bytes))
}

fn live_bytes(pair: &KeyValue) -> u64 {
    (pair.key.len() + pair.value.len()) as u64
}

async fn count(source: &Client, prefixes: &Prefixes, revision: i64) -> Result<u64, Error> {
    let mut keys = 0;
    for prefix in prefixes.as_slice() {
        keys += retry(source, async |client| requests::count(client, prefix, revision).await).await?;
    }
    Ok(keys)
}
