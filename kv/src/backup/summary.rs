//! Counts what a restore would change, for its plan.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    merge::{Merge, Pair},
    rules::{LeasePolicy, Rules, Source, differs, lock_leases},
};
use crate::{
    engine::Engine,
    format::{large_values::OUT_OF_LINE_BYTES_MIN, record::StoredRecord},
    history::values,
    read::view::View,
    store::writer::key_cache::LIVE_ROW_BYTES,
};

/// Number of keys that a tally names.
const EXAMPLES_MAX: usize = 3;
/// Size of the rows of one change without its key and values, and the number of them that have its key.
const CHANGE_BYTES: usize = 160;
const KEY_COPIES: usize = 5;

/// The keys with one kind of change.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Their number.
    pub count: u64,
    /// The first few.
    pub examples: Vec<Bytes>,
}

/// The consequences of restoring a backup over a state.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The keys that are deleted.
    pub deleted: Tally,
    /// The keys that get another value or version.
    pub reverted: Tally,
    /// The keys that return.
    pub recreated: Tally,
    /// The cluster's transient keys, which stay.
    pub kept: Tally,
    /// The backup's transient keys that the cluster lacks, and that do not return.
    pub omitted: Tally,
    /// The TTLs of the cluster's leases that end, in seconds.
    pub ended_ttls: Vec<i64>,
    /// The size of the changes.
    pub staged_bytes: u64,
    /// The disk space that the changes and their chunks take, until the restore has freed the old keys' space.
    pub disk_bytes: u64,
    /// The same for going back.
    pub disk_bytes_back: u64,
    /// The bytes that count against the quota afterwards.
    pub live_bytes: u64,
    /// The number of leases afterwards, at most.
    pub leases: u64,
    /// Whether the cluster has a key from before the backup that the backup lacks. The two then have different histories.
    pub has_other_history: bool,
    /// Whether both have a key that was created at the same revision.
    pub has_common_key: bool,
}

impl Summary {
    /// Compares all keys of `backup` and `cluster`, which is `None` if it has no state. Calls `progress` for each key.
    pub fn of<E: Engine>(
        backup: &Arc<View<E>>,
        cluster: Option<&Arc<View<E>>>,
        policy: LeasePolicy,
        mut progress: impl FnMut(),
    ) -> Self {
        let pairs = Merge::new(backup, cluster);
        let cluster = cluster.map(Arc::as_ref);
        let rules = Rules::new(Arc::clone(backup), cluster, policy);
        let mut summary = Self::default();
        if let Some(cluster) = cluster {
            let ended = policy.ended(cluster, lock_leases(cluster)).into_iter();
            summary.ended_ttls = ended.filter_map(|id| Some(cluster.lease(id)?.ttl)).collect();
            summary.live_bytes = cluster.live_bytes();
            let long = backup
                .lease_rows()
                .into_iter()
                .filter(|lease| lease.ttl > policy.short_ttl);
            let created = long.filter(|lease| cluster.lease(lease.id) != Some(*lease));
            summary.leases = (cluster.leases_total() + created.count()) as u64;
        }
        for pair in pairs {
            progress();
            if !rules.kept.contains(&pair.key) {
                summary.add(&pair, &rules, cluster);
            }
        }
        summary
    }

    /// Returns the number of keys that change.
    pub fn changes(&self) -> u64 {
        self.deleted.count + self.reverted.count + self.recreated.count
    }

    fn add<E: Engine>(&mut self, pair: &Pair, rules: &Rules<E>, cluster: Option<&View<E>>) {
        let Pair { key, saved, present } = pair;
        let is_different = match (saved, present, cluster) {
            (Some(saved), Some(present), Some(cluster)) => {
                differs(&values::load(&rules.backup.snapshot, saved.clone()), present, cluster)
            }
            _ => true,
        };
        let is_earlier = |present: &StoredRecord| present.modified.main <= rules.backup.revision();
        self.has_other_history |= is_different && present.as_ref().is_some_and(is_earlier);
        let created = [saved, present].map(|record| record.as_ref().map(|record| record.create_revision));
        self.has_common_key |= created[0] == created[1];
        let (tally, wanted) = match (rules.source(pair, cluster), saved, present) {
            (Source::Cluster, ..) => return self.kept.add(key),
            (Source::Neither, Some(saved), None) if cluster.is_none() && rules.is_loaded_anyway(key, saved.lease) => {
                (&mut self.recreated, Some(saved))
            }
            (Source::Neither, _, None) => return self.omitted.add(key),
            (Source::Neither, ..) | (Source::Backup, None, _) => (&mut self.deleted, None),
            (Source::Backup, _, None) => (&mut self.recreated, saved.as_ref()),
            (Source::Backup, ..) if is_different => (&mut self.reverted, saved.as_ref()),
            (Source::Backup, ..) => return,
        };
        tally.add(key);
        let [new, old] = [wanted, present.as_ref()].map(|record| record.map(|record| record.value.len()));
        let live_bytes =
            |value: Option<usize>| value.map_or(0, |value| (key.len() + value) as u64 + LIVE_ROW_BYTES as u64);
        self.live_bytes = (self.live_bytes + live_bytes(new)).saturating_sub(live_bytes(old));
        self.staged_bytes += (key.len() + new.unwrap_or(0)) as u64;
        self.disk_bytes += disk_bytes(key, old.unwrap_or(0), new.unwrap_or(0));
        self.disk_bytes_back += disk_bytes(key, new.unwrap_or(0), old.unwrap_or(0));
    }
}

impl Tally {
    fn add(&mut self, key: &Bytes) {
        self.count += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(key.clone());
        }
    }
}

/// Returns the disk space for replacing a value of `old_bytes`. The new value is in its chunk and its record. The event
/// has a copy of each value that is not stored out of line.
fn disk_bytes(key: &[u8], old_bytes: usize, new_bytes: usize) -> u64 {
    let copied = [old_bytes, new_bytes]
        .into_iter()
        .filter(|bytes| *bytes < OUT_OF_LINE_BYTES_MIN);
    (CHANGE_BYTES + KEY_COPIES * key.len() + 2 * new_bytes + copied.sum::<usize>()) as u64
}
