//! Shows what a restore would lose, by comparing the revisions of the cluster's keys with the backup's.

use bytes::Bytes;
use dipper_client::{Client, etcdserverpb::RangeRequest, mvccpb::KeyValue, restore::RestoreStatusResponse};
use display::{bytes, escape};
use kv::{RocksEngine, View, auth::KeyRanges};
use proto::{Prefixes, node::PrefixMoves};
use transfer::{restore::is_cleared, retry};

use super::backup::Backup;
use crate::{
    failure::Failure,
    output::{counted, print_note, progress::keys_bar, timestamp},
};

const PAGE_KEYS: i64 = 10_000;
/// Number of keys that are named for each kind of loss, and the length at which a name is cut.
const EXAMPLES_MAX: usize = 3;
const EXAMPLE_BYTES_MAX: usize = 100;

/// The keys with one kind of loss.
#[derive(Default)]
struct Tally {
    count: u64,
    examples: Vec<String>,
}

#[derive(Default)]
struct Losses {
    deleted: Tally,
    reverted: Tally,
    /// Number of the cluster's keys that the backup has too.
    common: i64,
    /// Number of the backup's keys outside the moved prefixes.
    in_backup: i64,
}

/// Prints both states, and their differences.
pub async fn print(client: &Client, status: &RestoreStatusResponse, backup: &Backup) -> Result<(), Failure> {
    let view = backup.state.view();
    let header = status.header.unwrap_or_default();
    let own_moves = status.moves.clone().unwrap_or_default();
    let time = backup.time_ms.map(timestamp::format);
    print_note(&format!(
        "The backup has {} ({}) and {}, at revision {}{}",
        counted(view.keys_total(), "key"),
        bytes(view.live_bytes()),
        counted(view.leases_total() as u64, "lease"),
        view.revision(),
        time.map_or_else(String::new, |time| format!(" of {time}"))
    ));
    if status.restore.as_ref().is_some_and(|restore| restore.id == 0) {
        print_note(&format!(
            "Cluster {:016x} is new, and awaits a restore",
            header.cluster_id
        ));
    } else if is_cleared(status) {
        let source = status.restore.as_ref().map_or("", |restore| &restore.source);
        print_note(&format!(
            "Cluster {:016x} is closed by an unfinished restore of {}, which this one replaces",
            header.cluster_id,
            escape(source)
        ));
    } else {
        print_note(&format!(
            "Cluster {:016x} has {} ({}) and {}, at revision {}",
            header.cluster_id,
            counted(status.keys, "key"),
            bytes(status.live_bytes),
            counted(status.leases_total, "lease"),
            header.revision
        ));
        let moved = KeyRanges::new(prefixes_of(&own_moves).ranges());
        // A cluster that has ever moved keys keeps its own moves.
        let restored = if own_moves.last_id > 0 {
            view.with_old_copies()
        } else {
            View::clone(&view)
        };
        let losses = compare(client, &restored, &moved, status.keys).await?;
        print_note(&format!(
            "The restore discards the cluster's history, and:\n  deletes {}\n  reverts {}\n  recreates {}",
            losses.deleted.describe(),
            losses.reverted.describe(),
            counted((losses.in_backup - losses.common).unsigned_abs(), "key")
        ));
    }
    print_moves(&own_moves, view.moved().table());
    Ok(())
}

/// Compares all keys outside `moved`. The cluster is open, so the result is approximate.
async fn compare(client: &Client, backup: &View<RocksEngine>, moved: &KeyRanges, keys: u64) -> Result<Losses, Failure> {
    let bar = keys_bar(keys, "comparing");
    let mut losses = Losses::default();
    for (from, to) in moved.gaps() {
        // In a request, the key "\0" stands for both the first key and the end.
        let bound = |key: &[u8]| Bytes::copy_from_slice(if key.is_empty() { b"\0" } else { key });
        let end = bound(to.unwrap_or_default());
        let mut from = Some(bound(from));
        let count = RangeRequest {
            key: from.clone().unwrap_or_default(),
            range_end: end.clone(),
            count_only: true,
            ..RangeRequest::default()
        };
        losses.in_backup += backup.range(&count).map_or(0, |range| range.count);
        while let Some(key) = from.take() {
            let read = async |client: &Client| {
                let range = client.get(key.clone()).range_end(end.clone());
                range.keys_only().limit(PAGE_KEYS).await
            };
            let page = retry(client, read).await?;
            bar.inc(page.kvs.len() as u64);
            for own in &page.kvs {
                losses.add(own, backup);
            }
            let last = page.kvs.last().filter(|_| page.more);
            from = last.map(|last| [&last.key[..], &[0]].concat().into());
        }
    }
    bar.finish_and_clear();
    Ok(losses)
}

impl Losses {
    fn add(&mut self, own: &KeyValue, backup: &View<RocksEngine>) {
        let request = RangeRequest {
            key: own.key.clone(),
            keys_only: true,
            ..RangeRequest::default()
        };
        let Some(saved) = backup.range(&request).ok().and_then(|mut range| range.kvs.pop()) else {
            return self.deleted.add(&own.key);
        };
        self.common += 1;
        if (saved.create_revision, saved.mod_revision) != (own.create_revision, own.mod_revision) {
            self.reverted.add(&own.key);
        }
    }
}

impl Tally {
    fn add(&mut self, key: &[u8]) {
        self.count += 1;
        if self.examples.len() < EXAMPLES_MAX {
            let shown = &key[..key.len().min(EXAMPLE_BYTES_MAX)];
            self.examples.push(escape(&String::from_utf8_lossy(shown)));
        }
    }

    fn describe(&self) -> String {
        let examples = self.examples.join(", ");
        let keys = counted(self.count, "key");
        match self.count as usize {
            0 => keys,
            1..=EXAMPLES_MAX => format!("{keys}: {examples}"),
            _ => format!("{keys}, such as {examples}"),
        }
    }
}

/// Says what becomes of the prefixes that have moved in either state.
fn print_moves(own: &PrefixMoves, saved: &PrefixMoves) {
    let kept = if own.last_id > 0 { own } else { saved };
    for moved in &kept.moves {
        print_note(&format!(
            "The keys with the prefix {} are in the cluster at {}, and are not restored",
            Prefixes::from(&moved.prefixes[..]),
            escape(&moved.destination)
        ));
    }
    let kept = prefixes_of(kept);
    for moved in &saved.moves {
        let prefixes = Prefixes::from(&moved.prefixes[..]);
        if prefixes.as_slice().iter().all(|prefix| kept.contains(prefix)) {
            continue;
        }
        let result = if moved.removed_to.is_empty() {
            "as they were before that move"
        } else {
            "from the backup, which lacks them, so they are DELETED"
        };
        print_note(&format!(
            "Warning: the keys with the prefix {prefixes} were in the cluster at {} when the backup was made. This \
             cluster serves them now, and restores them {result}",
            escape(&moved.destination)
        ));
    }
}

fn prefixes_of(table: &PrefixMoves) -> Prefixes {
    Prefixes::new(table.moves.iter().flat_map(|moved| moved.prefixes.iter().cloned()))
}
