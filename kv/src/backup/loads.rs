//! Turns a backup's state into the `load` steps of a restore into a running cluster, and decides which leases survive.
//!
//! | lease | result |
//! |---|---|
//! | has the same TTL and records in both states | keeps its ID, so its holder notices nothing |
//! | any other lease of the running cluster | ends, so its holder's next renewal fails |
//! | any other lease of the backup | gets a new ID that no client renews, and expires after its TTL |
//!
//! Otherwise a holder would keep renewing a lock that it has lost, or one that it has released. An unchanged lease ends
//! too if a changed one precedes it in the queue of a lock or an election, because its holder may have led since.
//!
//! The running cluster's moved prefixes stay moved. The backup's keys in them become the old copy, or are left out if
//! that was removed.
//!
//! A standby instead gets the backup's leases, moved prefixes and users as they are.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    sync::Arc,
};

use bytes::Bytes;
use proto::{
    Prefixes,
    node::{ChangedLease, PrefixMoves, RestoreLoad, RestoreOpen, RestoredKey},
    restore::LeaseDigest,
};

use crate::{
    engine::{Engine, Family, Rows, Snapshot},
    format::{
        event::EventRef,
        layout,
        record::{RecordRef, StoredRecord, row_hash},
    },
    history::values,
    moved::leases_within,
    mutants,
    options::Portion,
    read::view::{LeaseRow, View},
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
/// Number of keys after which a page of digests ends, so that it arrives within the request's deadline.
const DIGESTED_KEYS: usize = 50_000;

/// The `load` steps that fill a cleared cluster with a backup. Send all of [`Loads::next_leases`] before the first of
/// [`Loads::next_keys`].
pub struct Loads<E: Engine> {
    backup: Arc<View<E>>,
    /// The prefixes that a standby follows. Empty for all keys.
    selected: Prefixes,
    /// For a standby: the first event that was not searched for deletes yet. Otherwise, and at the end, `None`.
    next_event: Option<Bytes>,
    /// The moved prefixes whose old copy was removed.
    omitted: Prefixes,
    /// The other moved prefixes.
    copied: Prefixes,
    /// The new ID of each changed lease, by its ID in the backup and whether the key is in `copied`.
    new_ids: BTreeMap<(i64, bool), i64>,
    /// The lease changes that were not returned yet, last first.
    lease_changes: Vec<ChangedLease>,
    ended_leases: usize,
    /// The first key that was not returned yet, or `None` at the end.
    next_key: Option<Bytes>,
    open: RestoreOpen,
}

impl<E: Engine> Loads<E> {
    /// Plans the restore of `backup` into a cluster with the leases `running` and the moved prefixes `moves`. `random`
    /// supplies the new lease IDs. Reads all keys that have a lease.
    pub fn new(
        backup: Arc<View<E>>,
        running: &[LeaseDigest],
        moves: &PrefixMoves,
        mut random: impl FnMut() -> u64,
    ) -> Self {
        let prefixes = |is_removed: bool| {
            let moves = moves
                .moves
                .iter()
                .filter(|moved| moved.removed_to.is_empty() != is_removed);
            Prefixes::new(moves.flat_map(|moved| moved.prefixes.iter().cloned()))
        };
        let copied = prefixes(false);
        // Keys that were arriving stay with their record, which only a cluster without moves takes from the backup.
        let backup_moves = backup.moved.table().moves.iter();
        let has_own_moves = moves.last_id > 0 || mutants::is("restore-omits-arrivals");
        let arriving = backup_moves.filter(|moved| moved.arrival.is_some() && has_own_moves);
        let arriving = arriving.flat_map(|moved| &moved.prefixes);
        let omitted = Prefixes::new(prefixes(true).as_slice().iter().chain(arriving).cloned());
        let in_copy = leases_within(&backup.snapshot, &copied);
        let in_copy: BTreeSet<i64> = in_copy.iter().map(|lease| lease.id).collect();
        let leases = backup.lease_rows();
        let mut ended: BTreeMap<i64, &LeaseDigest> = running.iter().map(|lease| (lease.id, lease)).collect();
        let mut used: BTreeSet<i64> = leases.iter().map(|lease| lease.id).collect();
        used.extend(ended.keys());
        used.insert(0);
        let mut new_ids = BTreeMap::new();
        let mut lease_changes = Vec::new();
        let kept = backup.surviving_leases(&leases, &ended);
        for lease in leases {
            if kept.contains(&lease.id) {
                ended.remove(&lease.id);
                continue;
            }
            // A lease with a moved key never expires, so the other keys need a lease of their own.
            let sides: &[bool] = if in_copy.contains(&lease.id) {
                &[false, true]
            } else {
                &[false]
            };
            for &is_copied in sides {
                let mut ids = std::iter::repeat_with(|| (random() >> 1) as i64);
                let id = ids.find(|id| used.insert(*id)).expect("the iterator is endless");
                new_ids.insert((lease.id, is_copied), id);
                let ttl = lease.ttl.max(1);
                lease_changes.push(ChangedLease { id, ttl });
            }
        }
        let open = RestoreOpen {
            leases: (running.len() - ended.len() + lease_changes.len()) as u64,
            moves: Some(without_timeouts(backup.moved.table())),
            ..RestoreOpen::default()
        };
        // The holders of the ended leases find out first.
        lease_changes.extend(ended.keys().map(|&id| ChangedLease { id, ttl: 0 }));
        Self {
            backup,
            selected: Prefixes::default(),
            next_event: None,
            omitted,
            copied,
            new_ids,
            lease_changes,
            ended_leases: ended.len(),
            next_key: Some(Bytes::new()),
            open,
        }
    }

    /// Plans the fill of a standby that has the leases `running`, and follows the keys with `prefixes` or all keys. It
    /// gets all leases, because later changes may attach its keys to any of them.
    pub fn of_standby(backup: Arc<View<E>>, running: &[LeaseDigest], prefixes: &Prefixes) -> Self {
        let mut ttls: BTreeMap<i64, i64> = running.iter().map(|lease| (lease.id, 0)).collect();
        let leases = backup.lease_rows();
        ttls.extend(leases.iter().map(|lease| (lease.id, lease.ttl.max(1))));
        let open = RestoreOpen {
            leases: leases.len() as u64,
            moves: prefixes.is_empty().then(|| backup.moved.table().clone()),
            users: Some(backup.auth().to_copy()),
            ..RestoreOpen::default()
        };
        Self {
            selected: prefixes.clone(),
            next_event: Some(layout::revision_key(backup.revision())),
            backup,
            omitted: Prefixes::default(),
            copied: Prefixes::default(),
            new_ids: BTreeMap::new(),
            ended_leases: ttls.len() - leases.len(),
            lease_changes: ttls.into_iter().map(|(id, ttl)| ChangedLease { id, ttl }).collect(),
            next_key: Some(Bytes::new()),
            open,
        }
    }

    /// Returns the number of the running cluster's leases that the restore ends.
    pub fn ended_leases(&self) -> usize {
        self.ended_leases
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
        let from = self.next_key.take()?;
        let snapshot = &self.backup.snapshot;
        let mut pairs: Vec<(Bytes, StoredRecord)> = Vec::new();
        let mut bytes = 0;
        snapshot.visit_once(Family::Cur, &from, |key, row| {
            if self.omitted.contains(key) || !self.selected.selects(key) {
                return ControlFlow::Continue(());
            }
            let record = RecordRef::read(row);
            bytes += key.len() + record.value.len();
            let key = Bytes::copy_from_slice(key);
            if pairs.len() == LOADED.rows || (bytes > LOADED.bytes && !pairs.is_empty()) {
                self.next_key = Some(key);
                return ControlFlow::Break(());
            }
            pairs.push((key, record.map(Bytes::copy_from_slice)));
            ControlFlow::Continue(())
        });
        let records = pairs.iter_mut().map(|(_, record)| record);
        values::load_all(records, |family, keys| snapshot.get_once(family, keys));
        let keys: Vec<RestoredKey> = pairs
            .into_iter()
            .map(|(key, record)| self.restored(key, record))
            .collect();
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
    pub fn into_open(self) -> RestoreOpen {
        assert!(
            self.lease_changes.is_empty() && self.next_key.is_none(),
            "a restore opens only after all its loads"
        );
        self.open
    }

    /// Converts a loaded record, and adds it to the totals.
    fn restored(&mut self, key: Bytes, record: StoredRecord) -> RestoredKey {
        let record = record.loaded();
        let new_id = self.new_ids.get(&(record.lease, self.copied.contains(&key)));
        let restored = RestoredKey {
            key,
            create_revision: record.create_revision,
            mod_revision: record.modified.main,
            mod_position: record.modified.sub,
            version: record.version,
            lease: new_id.copied().unwrap_or(record.lease),
            value: record.value,
        };
        let hash = row_hash(&restored.key, &record_of(&restored).encode());
        self.open.keys += 1;
        self.open.rows_hash = self.open.rows_hash.wrapping_add(hash);
        restored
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

    /// Returns the next leases after the ID `after`, in the order of unsigned IDs. Reads all their keys.
    pub fn lease_digests(&self, after: i64) -> Vec<LeaseDigest> {
        let from = [&layout::lease(after)[..], &[0]].concat();
        let rows = self.snapshot.scan(Family::Meta, &from, Some(&[layout::LEASE + 1]));
        let mut keys = 0;
        let mut digests = Vec::new();
        for (key, row) in rows.take(LOADED.rows) {
            digests.push(self.digest_of(LeaseRow::read(&key, &row), &mut keys));
            if keys >= DIGESTED_KEYS {
                break;
            }
        }
        digests
    }

    /// Returns the IDs of those of this backup's `leases` that stay as they are in a cluster with the leases `running`.
    fn surviving_leases(&self, leases: &[LeaseRow], running: &BTreeMap<i64, &LeaseDigest>) -> BTreeSet<i64> {
        let is_unchanged = |lease: &&LeaseRow| {
            let own = running.get(&lease.id);
            own.is_some_and(|own| **own == self.digest_of(**lease, &mut 0))
        };
        let (unchanged, changed): (Vec<&LeaseRow>, Vec<&LeaseRow>) = leases.iter().partition(is_unchanged);
        // The creation revision of the first changed key in each queue.
        let mut first_changed: BTreeMap<Bytes, i64> = BTreeMap::new();
        for (queue, created) in changed.iter().flat_map(|lease| self.queue_positions(lease.id)) {
            let first = first_changed.entry(queue).or_insert(created);
            *first = created.min(*first);
        }
        let is_overtaken =
            |(queue, created): (Bytes, i64)| first_changed.get(&queue).is_some_and(|first| *first < created);
        let ids = unchanged.iter().map(|lease| lease.id);
        ids.filter(|id| !self.queue_positions(*id).into_iter().any(is_overtaken))
            .collect()
    }

    /// Returns the queue and the creation revision of each key with which a lease holds or awaits a lock or a leadership.
    /// etcd's clients name such a key after the lease.
    fn queue_positions(&self, lease: i64) -> Vec<(Bytes, i64)> {
        let suffix = format!("/{lease:x}");
        let position = |key: Bytes| {
            let queue = key.strip_suffix(suffix.as_bytes())?;
            let row = self.snapshot.get(Family::Cur, &key)?;
            Some((Bytes::copy_from_slice(queue), RecordRef::read(&row).create_revision))
        };
        self.lease_keys(lease).into_iter().filter_map(position).collect()
    }

    /// Returns the digest of `lease`, and adds the number of its keys to `keys`.
    fn digest_of(&self, lease: LeaseRow, keys: &mut usize) -> LeaseDigest {
        let mut digest = LeaseDigest {
            id: lease.id,
            ttl: lease.ttl,
            keys_hash: None,
        };
        if self.membership.recorded_custody().is_partial() {
            return digest;
        }
        let prefix = layout::lease_keys(lease.id);
        let mut sum = 0_u64;
        for attached in self
            .snapshot
            .keys(Family::Meta, &prefix, Some(&layout::prefix_end(&prefix)))
        {
            let key = &attached[layout::LEASE_KEY_PREFIX_BYTES..];
            let row = self.snapshot.get(Family::Cur, key).expect("an attached key exists");
            sum = sum.wrapping_add(values::rehash(&self.snapshot, key, &row));
            *keys += 1;
        }
        digest.keys_hash = Some(sum);
        digest
    }
}
