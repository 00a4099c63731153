//! Turns a backup into the `load` steps for a cluster that is cleared.
//!
//! | cluster | keys | leases that end |
//! |---|---|---|
//! | in use, before cluster version 11 | as `rules` decides | as the policy decides |
//! | without a state | the backup's data and locks | all short ones, and those of the backup's locks |
//! | a standby | the backup's, with its leases, moved prefixes and users | those that the backup lacks |
//!
//! These steps cannot mark a lease. One that ends is deleted, so that its next renewal fails, and its keys get a new lease
//! that no client renews. A lock therefore stays blocked for its TTL.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    sync::Arc,
};

use bytes::Bytes;
use proto::{
    MovePhase, Prefixes,
    node::{ChangedLease, PrefixMove, PrefixMoves, RestoreLoad, RestoreOpen, RestoredKey},
};

use super::{
    difference::new_lease_id,
    merge::{Merge, Pair},
    rules::{LeasePolicy, Rules, ShortLeases, Source, is_taken, lock_leases, prefixes_of},
};
use crate::{
    engine::{Engine, Family, Rows, Snapshot},
    format::{
        event::EventRef,
        layout,
        record::{Record, RecordRef, Revision, row_hash},
    },
    history::values,
    moved::leases_within,
    mutants,
    options::Portion,
    read::view::View,
    store::apply::restore::record_of,
};

/// The size of one step. A step exceeds `bytes` only with a single key.
const LOADED: Portion = Portion {
    rows: 4096,
    bytes: 512 << 10,
};
/// Maximum size of a key's revisions, version and lease in a step, with the tags and lengths.
const KEY_OVERHEAD_BYTES: usize = 72;
// A proxy such as nginx accepts requests of 1 MiB by default.
const _: () = assert!(LOADED.bytes + LOADED.rows * KEY_OVERHEAD_BYTES < 1 << 20);

/// The `load` steps that fill a cleared cluster with a backup. Send all of [`Loads::next_leases`] before the first of
/// [`Loads::next_keys`].
pub struct Loads<E: Engine> {
    backup: Arc<View<E>>,
    selection: Selection<E>,
    pairs: Merge<E>,
    /// The key that did not fit into the last step.
    next_key: Option<RestoredKey>,
    /// The prefixes that a standby follows. Empty for all keys.
    selected: Prefixes,
    /// For a standby: the first event that was not searched for deletes yet. Otherwise, and at the end, `None`.
    next_event: Option<Bytes>,
    /// The new IDs of the backup's leases.
    new_ids: BTreeMap<i64, i64>,
    /// The lease changes that were not returned yet, last first.
    lease_changes: Vec<ChangedLease>,
    ended_ttls: Vec<i64>,
    open: RestoreOpen,
}

/// The choice of the records to load.
enum Selection<E: Engine> {
    Standby,
    InUse {
        rules: Rules<E>,
        cluster: Arc<View<E>>,
        /// The new IDs of the cluster's leases.
        new_ids: BTreeMap<i64, i64>,
        /// The last revision that was given to one of the cluster's records. Their own may be one of the backup's too.
        revision: i64,
    },
    Empty {
        rules: Rules<E>,
        /// The prefixes whose keys come from the backup as they are, because its table of moves does.
        adopted: Prefixes,
        /// The cluster's own moved prefixes that have an old copy. That gets the backup's keys without a lease.
        copied: Prefixes,
        /// The prefixes that get no keys.
        omitted: Prefixes,
    },
}

impl<E: Engine> Loads<E> {
    /// Plans the restore of `backup` over the closed state `cluster`. Its records get revisions directly after
    /// `seen_revision`. `seed` is a random number.
    pub fn over(
        backup: Arc<View<E>>,
        cluster: Arc<View<E>>,
        policy: LeasePolicy,
        seen_revision: i64,
        seed: u64,
    ) -> Self {
        let running = cluster.lease_rows().into_iter().map(|lease| (lease.id, lease.ttl));
        let running: BTreeMap<i64, i64> = running.collect();
        let ended = policy.ended(&cluster, lock_leases(&cluster)).into_iter();
        let own_ids: BTreeMap<i64, i64> = ended.map(|id| (id, new_lease_id(id, seed))).collect();
        let renamed = |(id, ttl): (&i64, &i64)| (*own_ids.get(id).unwrap_or(id), *ttl);
        let mut wanted: BTreeMap<i64, i64> = running.iter().map(renamed).collect();
        let mut new_ids = own_ids.clone();
        for lease in backup
            .lease_rows()
            .into_iter()
            .filter(|lease| lease.ttl > policy.short_ttl)
        {
            if is_taken(&cluster, lease.id, lease.ttl) {
                new_ids.insert(lease.id, new_lease_id(lease.id, !seed));
            }
            wanted.insert(*new_ids.get(&lease.id).unwrap_or(&lease.id), lease.ttl);
        }
        let pairs = Merge::new(&backup, Some(&cluster));
        let selection = Selection::InUse {
            rules: Rules::new(Arc::clone(&backup), Some(&cluster), policy),
            revision: seen_revision.max(cluster.revision()).max(backup.revision()),
            cluster,
            new_ids: own_ids,
        };
        Self {
            new_ids,
            ..Self::with_leases(backup, selection, pairs, &running, &wanted)
        }
    }

    /// Plans the restore of `backup` into a cluster that has no keys to keep, with the leases `running` and the moved
    /// prefixes `moves`. `seed` is a random number.
    pub fn into_empty(
        backup: Arc<View<E>>,
        running: &[ChangedLease],
        moves: &PrefixMoves,
        policy: LeasePolicy,
        seed: u64,
    ) -> Self {
        let saved_moves = backup.moved.table().moves.iter();
        // Only a cluster without moves takes those of the backup.
        let adopts = moves.last_id == 0 && !mutants::is("restore-omits-arrivals");
        let adopted = prefixes_of(saved_moves.clone().filter(|_| adopts));
        let (copied, removed): (Vec<&PrefixMove>, _) =
            moves.moves.iter().partition(|moved| moved.removed_to.is_empty());
        let arriving = saved_moves.filter(|moved| moved.phase() == MovePhase::Arriving && !adopts);
        let omitted = prefixes_of(removed.into_iter().chain(arriving));

        let running: BTreeMap<i64, i64> = running.iter().map(|lease| (lease.id, lease.ttl)).collect();
        let mut wanted = running.clone();
        wanted.retain(|_, ttl| *ttl > policy.short_ttl);
        let moved = leases_within(&backup.snapshot, &adopted).into_iter();
        let moved: BTreeSet<i64> = moved.map(|lease| lease.id).collect();
        let locks = lock_leases(&backup);
        let mut new_ids = BTreeMap::new();
        for lease in backup.lease_rows() {
            let is_unchanged = policy.short == ShortLeases::Keep || moved.contains(&lease.id);
            let is_ended = !is_unchanged && locks.contains(&lease.id);
            if is_ended {
                wanted.remove(&lease.id);
            } else if !is_unchanged && lease.ttl <= policy.short_ttl {
                continue;
            }
            if is_ended || wanted.get(&lease.id).is_some_and(|ttl| *ttl != lease.ttl) {
                new_ids.insert(lease.id, new_lease_id(lease.id, seed));
            }
            wanted.insert(*new_ids.get(&lease.id).unwrap_or(&lease.id), lease.ttl.max(1));
        }
        let selection = Selection::Empty {
            rules: Rules::new(Arc::clone(&backup), None, policy),
            adopted,
            copied: prefixes_of(copied.into_iter()),
            omitted,
        };
        let pairs = Merge::new(&backup, None);
        let mut loads = Self::with_leases(backup, selection, pairs, &running, &wanted);
        loads.new_ids = new_ids;
        loads.open.moves = Some(without_timeouts(loads.backup.moved.table()));
        loads
    }

    /// Plans the fill of a standby that has the leases `running`, and follows the keys with `prefixes` or all keys. It
    /// gets all leases, because later changes may attach its keys to any of them.
    pub fn of_standby(backup: Arc<View<E>>, running: &[ChangedLease], prefixes: &Prefixes) -> Self {
        let running = running.iter().map(|lease| (lease.id, lease.ttl)).collect();
        let wanted = backup
            .lease_rows()
            .into_iter()
            .map(|lease| (lease.id, lease.ttl.max(1)));
        let pairs = Merge::new(&backup, None);
        let mut loads = Self::with_leases(backup, Selection::Standby, pairs, &running, &wanted.collect());
        loads.selected = prefixes.clone();
        loads.next_event = Some(layout::revision_key(loads.backup.revision()));
        loads.open.moves = prefixes.is_empty().then(|| loads.backup.moved.table().clone());
        loads.open.users = Some(loads.backup.auth().to_copy());
        loads
    }

    /// Returns the loads that replace the leases `running` with `wanted`, each a TTL by its ID.
    fn with_leases(
        backup: Arc<View<E>>,
        selection: Selection<E>,
        pairs: Merge<E>,
        running: &BTreeMap<i64, i64>,
        wanted: &BTreeMap<i64, i64>,
    ) -> Self {
        let created = wanted.iter().filter(|(id, ttl)| running.get(id) != Some(ttl));
        let mut lease_changes: Vec<ChangedLease> = created.map(|(&id, &ttl)| ChangedLease { id, ttl }).collect();
        let ended = running.iter().filter(|(id, _)| !wanted.contains_key(id));
        // The holders of the ended leases find out first.
        lease_changes.extend(ended.clone().map(|(&id, _)| ChangedLease { id, ttl: 0 }));
        Self {
            backup,
            selection,
            pairs,
            next_key: None,
            selected: Prefixes::default(),
            next_event: None,
            new_ids: BTreeMap::new(),
            lease_changes,
            ended_ttls: ended.map(|(_, ttl)| *ttl).collect(),
            open: RestoreOpen {
                leases: wanted.len() as u64,
                ..RestoreOpen::default()
            },
        }
    }

    /// Returns the TTLs of the running cluster's leases that the restore ends.
    pub fn ended_ttls(&self) -> &[i64] {
        &self.ended_ttls
    }

    /// Returns the next step that ends or creates leases, or `None` after the last.
    pub fn next_leases(&mut self) -> Option<RestoreLoad> {
        let rest = self.lease_changes.len().saturating_sub(LOADED.rows);
        let leases = self.lease_changes.split_off(rest);
        (!leases.is_empty()).then(|| RestoreLoad {
            leases,
            ..RestoreLoad::default()
        })
    }

    /// Returns the next step that inserts keys, or `None` after the last. May read the disk.
    pub fn next_keys(&mut self) -> Option<RestoreLoad> {
        if let Some(deletes) = self.next_deletes() {
            return Some(deletes);
        }
        let mut keys = Vec::new();
        let mut bytes = 0;
        while let Some(restored) = self.next_key.take().or_else(|| self.read_key()) {
            bytes += restored.key.len() + restored.value.len();
            if keys.len() == LOADED.rows || (bytes > LOADED.bytes && !keys.is_empty()) {
                self.next_key = Some(restored);
                break;
            }
            keys.push(restored);
        }
        (!keys.is_empty()).then(|| RestoreLoad {
            keys,
            ..RestoreLoad::default()
        })
    }

    /// Returns the next step with deletes of the backup's last revision, or `None` after the last.
    fn next_deletes(&mut self) -> Option<RestoreLoad> {
        let from = self.next_event.take()?;
        let mut left = LOADED;
        let mut deleted = Vec::new();
        for (at, row) in self.backup.snapshot.scan(Family::Ev, &from, None) {
            let event = EventRef::read(&row);
            if event.record().is_some() || !self.selected.selects(event.key) {
                continue;
            }
            if left.is_used_up() {
                self.next_event = Some(at);
                break;
            }
            left.take(event.key.len());
            deleted.push(RestoredKey {
                key: Bytes::copy_from_slice(event.key),
                mod_position: layout::revision_of(&at).sub,
                ..RestoredKey::default()
            });
        }
        (!deleted.is_empty()).then(|| RestoreLoad {
            deleted,
            ..RestoreLoad::default()
        })
    }

    /// Returns the step that opens the cluster once it has all loads that were returned.
    pub fn into_open(mut self) -> RestoreOpen {
        assert!(
            self.lease_changes.is_empty() && self.next_keys().is_none(),
            "a restore opens only after all its loads"
        );
        self.open
    }

    /// Reads the next key to load, and adds it to the totals.
    fn read_key(&mut self) -> Option<RestoredKey> {
        let (key, record) = loop {
            let pair = self.pairs.next()?;
            if let Some(record) = self.record(&pair) {
                break (pair.key, record);
            }
        };
        let restored = RestoredKey {
            key,
            create_revision: record.create_revision,
            mod_revision: record.modified.main,
            mod_position: record.modified.sub,
            version: record.version,
            lease: record.lease,
            value: record.value,
        };
        let hash = row_hash(&restored.key, &record_of(&restored).encode());
        self.open.keys += 1;
        self.open.rows_hash = self.open.rows_hash.wrapping_add(hash);
        Some(restored)
    }

    /// Returns the record that a key gets.
    fn record(&mut self, pair: &Pair) -> Option<Record> {
        let key = &pair.key;
        let saved_lease = pair.saved.as_ref().map_or(0, |saved| saved.lease);
        let is_restored = match &mut self.selection {
            Selection::Standby => self.selected.selects(key),
            Selection::InUse {
                rules,
                cluster,
                new_ids,
                revision,
            } => match rules.source(pair, Some(cluster)) {
                Source::Cluster => {
                    let mut record = values::load(&cluster.snapshot, pair.present.clone()?);
                    *revision += 1;
                    record.modified = Revision {
                        main: *revision,
                        sub: 0,
                    };
                    record.lease = *new_ids.get(&record.lease).unwrap_or(&record.lease);
                    return Some(record);
                }
                source => source == Source::Backup,
            },
            Selection::Empty { omitted, .. } if omitted.contains(key) => false,
            Selection::Empty { copied, .. } if copied.contains(key) => saved_lease == 0,
            Selection::Empty { rules, adopted, .. } => {
                adopted.contains(key)
                    || rules.is_loaded_anyway(key, saved_lease)
                    || rules.source(pair, None) == Source::Backup
            }
        };
        let mut record = values::load(&self.backup.snapshot, pair.saved.clone().filter(|_| is_restored)?);
        record.lease = *self.new_ids.get(&saved_lease).unwrap_or(&saved_lease);
        Some(record)
    }
}

/// Returns `table` without the timeouts after which a leader abandons a move. The move may have been confirmed since the
/// backup, and a cluster that is founded again with the same flags has the same ID.
fn without_timeouts(table: &PrefixMoves) -> PrefixMoves {
    let mut table = table.clone();
    for moved in table
        .moves
        .iter_mut()
        .filter(|_| !mutants::is("restore-keeps-timeouts"))
    {
        moved.timeout_ms = 0;
        moved.source_id = 0;
    }
    table
}

impl<E: Engine> View<E> {
    /// Returns an upper bound on the size of the steps of [`Loads`]. Reads all keys.
    pub fn load_bytes_max(&self) -> usize {
        let mut largest = 0;
        self.snapshot.visit_once(Family::Cur, &[], |key, row| {
            largest = largest.max(key.len() + RecordRef::read(row).value.len());
            ControlFlow::Continue(())
        });
        let rows = LOADED.rows.min(self.keys_total() as usize + self.leases_total());
        let batch = LOADED.bytes.min(self.live_bytes() as usize) + rows * KEY_OVERHEAD_BYTES;
        batch.max(largest + KEY_OVERHEAD_BYTES)
    }

    /// Returns the number of keys that `prefixes` select, and the bytes of their keys and values. Reads all keys, unless
    /// there are no prefixes.
    pub fn size_of(&self, prefixes: &Prefixes) -> (u64, u64) {
        if prefixes.is_empty() {
            return (self.keys_total(), self.live_bytes());
        }
        let mut keys = 0;
        let mut bytes = 0;
        self.snapshot.visit_once(Family::Cur, &[], |key, row| {
            if prefixes.contains(key) {
                keys += 1;
                bytes += (key.len() + RecordRef::read(row).value.len()) as u64;
            }
            ControlFlow::Continue(())
        });
        (keys, bytes)
    }
}
