//! Shows what a restore would lose, by comparing the cluster's keys with the backup's.

use bytes::Bytes;
use dipper_client::{Client, etcdserverpb::RangeRequest, mvccpb::KeyValue, restore::RestoreStatusResponse};
use display::{bytes, escape};
use kv::{RocksEngine, View, auth::KeyRanges};
use proto::{Prefixes, node::PrefixMoves};
use transfer::{
    Pages,
    checks::{Check, Skipped},
    restore::is_cleared,
};

use super::{backup::Backup, secrets::SecretKeys};
use crate::{
    failure::{Exit, Failure},
    output::{counted, print_note, progress::keys_bar},
};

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
    secrets: SecretKeys,
}

/// Prints both states, and their differences.
pub async fn print(client: &Client, status: &RestoreStatusResponse, backup: &Backup) -> Result<(), Failure> {
    let view = backup.state.view();
    let header = status.header.unwrap_or_default();
    let own_moves = status.moves.clone().unwrap_or_default();
    print_note(&format!(
        "The backup is of {}. It has {} ({}) and {}, at revision {}{}",
        backup.origin.describe(),
        counted(view.keys_total(), "key"),
        bytes(view.live_bytes()),
        counted(view.leases_total() as u64, "lease"),
        view.revision(),
        backup.time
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
        // A cluster that has ever moved keys keeps its own moves.
        let restored = if own_moves.last_id > 0 {
            view.with_old_copies()
        } else {
            View::clone(&view)
        };
        let losses = compare(client, &restored, &prefixes_of(&own_moves), status.keys).await?;
        print_note(&format!(
            "The restore discards the cluster's history, and:\n  deletes {}\n  reverts {}\n  recreates {}",
            losses.deleted.describe(),
            losses.reverted.describe(),
            counted((losses.in_backup - losses.common).unsigned_abs(), "key")
        ));
        for warning in SecretKeys::of(&restored).warnings(&losses.secrets) {
            print_note(&warning);
        }
    }
    print_moves(&own_moves, view.moved().table());
    Ok(())
}

/// Compares all keys outside `moved`. The cluster is open, so the result is approximate.
async fn compare(client: &Client, backup: &View<RocksEngine>, moved: &Prefixes, keys: u64) -> Result<Losses, Failure> {
    let bar = keys_bar(keys, "comparing");
    let mut losses = Losses::default();
    for (from, to) in KeyRanges::new(moved.ranges()).gaps() {
        // In a request, the key "\0" stands for both the first key and the end.
        let bound = |key: &[u8]| Bytes::copy_from_slice(if key.is_empty() { b"\0" } else { key });
        let count = RangeRequest {
            key: bound(from),
            range_end: bound(to.unwrap_or_default()),
            count_only: true,
            ..RangeRequest::default()
        };
        losses.in_backup += backup.range(&count).map_or(0, |range| range.count);
    }
    let mut pages = Pages::outside(moved);
    while !pages.is_done() {
        let page = pages.read(client, 0).await?;
        bar.inc(page.kvs.len() as u64);
        for own in &page.kvs {
            losses.add(own, backup);
        }
        pages.advance(&page);
    }
    bar.finish_and_clear();
    Ok(losses)
}

impl Losses {
    fn add(&mut self, own: &KeyValue, backup: &View<RocksEngine>) {
        self.secrets.add(own);
        let request = RangeRequest {
            key: own.key.clone(),
            ..RangeRequest::default()
        };
        let Some(saved) = backup.range(&request).ok().and_then(|mut range| range.kvs.pop()) else {
            return self.deleted.add(&own.key);
        };
        self.common += 1;
        // The lease is left out, because a restore may have given an unchanged key another lease ID.
        if (saved.create_revision, saved.mod_revision, &saved.value)
            != (own.create_revision, own.mod_revision, &own.value)
        {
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

/// Fails if the prefixes that had moved away in `backup` would cost the cluster with `status` its own keys.
pub fn check_moves(status: &RestoreStatusResponse, backup: &Backup, skipped: &Skipped) -> Result<(), Failure> {
    let own = status.moves.clone().unwrap_or_default();
    let kept = prefixes_of(&own);
    for moved in &backup.state.view().moved().table().moves {
        let prefixes = Prefixes::from(&moved.prefixes[..]);
        // A cluster without moves takes the backup's, and no later restore would undo that.
        if own.last_id == 0 && !backup.origin.is_own {
            return Err(Failure::new(
                Exit::Error,
                format!(
                    "the backup's cluster had moved the prefix {prefixes}, and this one would refuse those keys for \
                     good. Restore that backup into its own cluster, or into an empty one"
                ),
            ));
        }
        let has_returned = own.last_id > 0 && prefixes.as_slice().iter().any(|prefix| !kept.contains(prefix));
        if has_returned && !moved.removed_to.is_empty() && !skipped.0.contains(&Check::Moved) {
            let text = format!(
                "the restore would delete all keys with the prefix {prefixes}, which the backup lacks. Use a later \
                 backup, or move the prefix to another cluster first"
            );
            return Err(Check::Moved.refusal(text).into());
        }
    }
    Ok(())
}

fn prefixes_of(table: &PrefixMoves) -> Prefixes {
    Prefixes::new(table.moves.iter().flat_map(|moved| moved.prefixes.iter().cloned()))
}
