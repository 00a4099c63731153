//! Decides which record a key has after a restore into a running cluster.
//!
//! A key with a short lease, or the key of a lock, is *transient*: it says which client is alive or leads now. Taking it
//! from a backup would revive a former leader, and deleting it would give a held lock away. All other keys are data.
//!
//! | in the cluster | in the backup | result |
//! |---|---|---|
//! | transient | absent, or with a lease | the cluster's |
//! | data | with a short lease that the cluster still has, and no lock | the backup's |
//! | data, or absent | transient | absent |
//! | any other pair | | the backup's |
//!
//! The keys of a prefix that has moved in either state stay as they are.

use std::{collections::BTreeSet, sync::Arc};

use proto::{Prefixes, node::PrefixMove};

use super::merge::Pair;
use crate::{
    engine::{Engine, Family, Rows},
    format::{
        layout,
        record::{Record, StoredRecord},
    },
    history::values,
    mutants,
    read::view::{LeaseRow, View},
};

/// The operator's choices for leases.
#[derive(Clone, Copy, Debug)]
pub struct LeasePolicy {
    /// The longest TTL of a short lease, in seconds.
    pub short_ttl: i64,
    /// The short leases that can no longer be renewed afterwards.
    pub short: ShortLeases,
}

/// The fate of a cluster's short leases, and of those that have the key of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShortLeases {
    /// Only those with the key of a lock end, because a leader may have cached the discarded data.
    EndLocks,
    /// All end.
    End,
    /// None ends, and an empty cluster gets the backup's.
    Keep,
}

impl Default for LeasePolicy {
    fn default() -> Self {
        Self {
            short_ttl: 300,
            short: ShortLeases::EndLocks,
        }
    }
}

impl LeasePolicy {
    /// Returns the cluster's leases that end, given those that have the key of a lock.
    pub(super) fn ended<E: Engine>(self, cluster: &View<E>, mut locks: BTreeSet<i64>) -> BTreeSet<i64> {
        match self.short {
            ShortLeases::EndLocks => {}
            ShortLeases::Keep => locks.clear(),
            ShortLeases::End => {
                let short = cluster
                    .lease_rows()
                    .into_iter()
                    .filter(|lease| lease.ttl <= self.short_ttl);
                locks.extend(short.map(|lease| lease.id));
            }
        }
        // A lease that has moved with its keys is another cluster's.
        locks.retain(|id| cluster.moved.check_lease(&cluster.snapshot, *id).is_ok());
        locks
    }
}

/// The state from which a key takes its record. If that state lacks the key, so does the result.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Backup,
    Cluster,
    Neither,
}

/// The rules for one backup and one cluster.
pub(super) struct Rules<E: Engine> {
    pub backup: Arc<View<E>>,
    pub policy: LeasePolicy,
    /// The prefixes that stay as they are.
    pub kept: Prefixes,
}

impl<E: Engine> Rules<E> {
    pub fn new(backup: Arc<View<E>>, cluster: Option<&View<E>>, policy: LeasePolicy) -> Self {
        let kept = cluster.map_or_default(|cluster| {
            // Until a move is confirmed, the backup's copy of its keys is the only one.
            let saved = backup.moved.table().moves.iter().filter(|moved| moved.is_confirmed);
            prefixes_of(cluster.moved.table().moves.iter().chain(saved))
        });
        Self { backup, policy, kept }
    }

    pub fn source(&self, pair: &Pair, cluster: Option<&View<E>>) -> Source {
        let is_transient = |record: &Option<StoredRecord>, view: &View<E>| {
            record
                .as_ref()
                .is_some_and(|record| self.is_transient(&pair.key, record.lease, view))
        };
        let is_saved_without_lease = pair.saved.as_ref().is_some_and(|saved| saved.lease == 0);
        let is_kept = cluster.is_some_and(|cluster| is_transient(&pair.present, cluster))
            && !is_saved_without_lease
            && !mutants::is("restore-frees-locks");
        if is_kept || self.kept.contains(&pair.key) {
            Source::Cluster
        } else if is_transient(&pair.saved, &self.backup) && !self.returns_to_its_holder(pair, cluster) {
            Source::Neither
        } else {
            Source::Backup
        }
    }

    /// Returns whether the key has become data since the backup, as in an earlier restore, while its holder lives on. That
    /// has no reason to write it again.
    fn returns_to_its_holder(&self, pair: &Pair, cluster: Option<&View<E>>) -> bool {
        let (Some(saved), Some(_), Some(cluster)) = (&pair.saved, &pair.present, cluster) else {
            return false;
        };
        let is_alive =
            |lease: LeaseRow| cluster.lease(saved.lease) == Some(lease) && !is_taken(cluster, lease.id, lease.ttl);
        !is_lock(&pair.key, saved.lease) && self.backup.lease(saved.lease).is_some_and(is_alive)
    }

    /// Returns whether a cluster without a state gets the backup's transient `key` with `lease`. A lock's holder may still
    /// be alive.
    pub fn is_loaded_anyway(&self, key: &[u8], lease: i64) -> bool {
        self.policy.short == ShortLeases::Keep || is_lock(key, lease)
    }

    fn is_transient(&self, key: &[u8], lease: i64, view: &View<E>) -> bool {
        lease != 0
            && view
                .lease(lease)
                .is_some_and(|row| row.ttl <= self.policy.short_ttl || is_lock(key, lease))
    }
}

/// Returns whether the holder of `lease` holds or awaits a lock or a leadership with `key`. etcd's clients and servers
/// name such a key after the lease.
pub fn is_lock(key: &[u8], lease: i64) -> bool {
    let sign = if lease < 0 { "-" } else { "" };
    lease != 0 && key.ends_with(format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes())
}

/// Returns the leases that have the key of a lock. Reads the names of all leased keys.
pub(super) fn lock_leases<E: Engine>(view: &View<E>) -> BTreeSet<i64> {
    let rows = view
        .snapshot
        .keys(Family::Meta, &[layout::LEASE_KEY], Some(&[layout::LEASE_KEY + 1]));
    let lock = |row: bytes::Bytes| {
        let lease = layout::number_at(&row, 1);
        is_lock(&row[layout::LEASE_KEY_PREFIX_BYTES..], lease).then_some(lease)
    };
    rows.filter_map(lock).collect()
}

/// Returns whether the backup's lease `id` with `ttl` needs another ID, because `cluster` has a different lease with it.
pub(super) fn is_taken<E: Engine>(cluster: &View<E>, id: i64, ttl: i64) -> bool {
    let is_different = |own_ttl| own_ttl != ttl || cluster.moved.check_lease(&cluster.snapshot, id).is_err();
    cluster.lease(id).is_some_and(|own| is_different(own.ttl))
}

/// Returns whether the cluster's record `present` differs from `wanted` in more than the revision of its last change.
pub(super) fn differs<E: Engine>(wanted: &Record, present: &StoredRecord, cluster: &View<E>) -> bool {
    (wanted.create_revision, wanted.version, wanted.lease, wanted.value.len())
        != (
            present.create_revision,
            present.version,
            present.lease,
            present.value.len(),
        )
        || wanted.value != values::load(&cluster.snapshot, present.clone()).value
}

pub(super) fn prefixes_of<'a>(moves: impl Iterator<Item = &'a PrefixMove>) -> Prefixes {
    Prefixes::new(moves.flat_map(|moved| moved.prefixes.iter().cloned()))
}
