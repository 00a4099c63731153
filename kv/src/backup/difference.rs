//! Turns the difference between a backup and a cluster into the chunks of a staged restore.
//!
//! The cluster keeps serving, so this works on a *mirror* of it, in rounds. The first round compares all keys, and each
//! later one those that have changed since. After each round, the chunks so far turn the mirror's state into the one that
//! `rules` describes.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use prost::Message;
use proto::node::{ChangedLease, RestoreCommit, RestoreStage, RestoreUsers, StagedChange, StagedChunk};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{
    merge::{Merge, Pair},
    rules::{LeasePolicy, Rules, Source, differs, is_lock, is_taken},
};
use crate::{
    engine::{Engine, Family, Rows},
    format::{event::EventRef, hash, layout, record::Record},
    history::values,
    mutants,
    read::view::View,
    store::apply::restore::FINAL_RAISE,
};

/// Maximum size of a chunk, unless it has a longer key. Members accept 512 KiB whatever their `--max-request-bytes`, and
/// a proxy such as nginx 1 MiB by default.
const CHUNK_BYTES: usize = 448 << 10;
/// Maximum number of changes or leases in a chunk, which bounds the time that a member needs to write it.
const CHUNK_ROWS: usize = 4096;
/// Maximum size of the tag and the length of a change.
const FRAMING_BYTES: usize = 4;

/// Error: prefixes have moved into or out of the cluster since the first round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MovesChanged;

/// The chunks of one restore.
pub struct Difference<E: Engine> {
    rules: Rules<E>,
    mirror: Arc<View<E>>,
    /// The keys that the first round has yet to compare.
    all_keys: Option<Merge<E>>,
    /// The key of the mirror's first event that no round has seen.
    next_event: Bytes,
    /// Other keys that this round must compare.
    pending: VecDeque<Bytes>,
    /// The hash of the last change to each key that has one, by the hash of the key. If two keys collide, they are only
    /// staged again.
    staged: BTreeMap<u64, u64>,
    /// The backup's long leases that keep their ID, with their TTLs.
    leases: BTreeMap<i64, i64>,
    /// The IDs of those that do not.
    new_ids: BTreeMap<i64, i64>,
    /// The mirror's keys of locks, with their leases.
    locks: BTreeMap<Bytes, i64>,
    /// The seed of the new lease IDs.
    seed: u64,
    /// The chunks that were not returned yet, and the size of the last one. Only that can still grow.
    queue: VecDeque<StagedChunk>,
    last_bytes: usize,
    /// The totals of the chunks that were returned.
    commit: RestoreCommit,
    changes: i64,
}

impl<E: Engine> Difference<E> {
    /// Begins the first round. `seed` is a random number.
    pub fn new(backup: Arc<View<E>>, mirror: Arc<View<E>>, policy: LeasePolicy, seed: u64) -> Self {
        let long = backup
            .lease_rows()
            .into_iter()
            .filter(|lease| lease.ttl > policy.short_ttl);
        let mut difference = Self {
            leases: long.map(|lease| (lease.id, lease.ttl)).collect(),
            all_keys: Some(Merge::new(&backup, Some(&mirror))),
            next_event: layout::revision_key(mirror.revision() + 1),
            rules: Rules::new(backup, Some(&mirror), policy),
            mirror,
            pending: VecDeque::new(),
            staged: BTreeMap::new(),
            new_ids: BTreeMap::new(),
            locks: BTreeMap::new(),
            seed,
            queue: VecDeque::new(),
            last_bytes: 0,
            commit: RestoreCommit::default(),
            changes: 0,
        };
        difference.rename_taken_leases();
        for (id, ttl) in difference.leases.clone() {
            difference.add_lease(ChangedLease { id, ttl });
        }
        difference
    }

    /// Begins the next round, on a later state of the mirror. That must have all its events since the first round.
    pub fn advance(&mut self, mirror: Arc<View<E>>) -> Result<(), MovesChanged> {
        assert!(self.all_keys.is_none(), "the first round is unfinished");
        if mirror.moved.table() != self.mirror.moved.table() {
            return Err(MovesChanged);
        }
        self.mirror = mirror;
        self.rename_taken_leases();
        Ok(())
    }

    /// Returns the next chunk of this round, or `None` after its last. May read the disk for a long time.
    pub fn next_chunk(&mut self) -> Option<RestoreStage> {
        while self.queue.len() <= 1
            && let Some(pair) = self.next_pair()
        {
            self.compare(pair);
        }
        let chunk = self.queue.pop_front()?;
        let number = self.commit.chunks;
        self.commit.chunks += 1;
        self.commit.chunks_hash = self
            .commit
            .chunks_hash
            .wrapping_add(hash::of_chunk(number, &chunk.encode_to_vec()));
        Some(RestoreStage {
            number,
            chunk: Some(chunk),
        })
    }

    /// Adds the chunks that the commit applies: the leases that end, and the changes to `users`. Returns the TTLs of those
    /// leases. Call it once, in the last round, after [`Self::next_chunk`] has returned `None`.
    pub fn add_final_chunks(&mut self, users: Vec<RestoreUsers>) -> Vec<i64> {
        assert!(self.queue.is_empty(), "the round is unfinished");
        let locks = self.locks.values().copied().collect();
        let ended = Vec::from_iter(self.rules.policy.ended(&self.mirror, locks));
        self.queue.extend(ended.chunks(CHUNK_ROWS).map(|ids| StagedChunk {
            ended_leases: ids.to_vec(),
            ..StagedChunk::default()
        }));
        self.queue.extend(users.into_iter().map(|users| StagedChunk {
            users: Some(users),
            ..StagedChunk::default()
        }));
        self.commit.final_chunks = self.queue.len() as u64;
        ended
            .iter()
            .filter_map(|id| Some(self.mirror.lease(*id)?.ttl))
            .collect()
    }

    /// Returns the commit of the chunks that were returned, which writes them after `revision`.
    pub fn commit(&self, revision: i64) -> RestoreCommit {
        RestoreCommit {
            content_hash: self.mirror.content_hash(),
            revision,
            ..self.commit.clone()
        }
    }

    /// Returns the number of revisions between that of the commit and the one at which the cluster reopens.
    pub fn revisions(&self) -> i64 {
        self.changes + FINAL_RAISE
    }

    fn next_pair(&mut self) -> Option<Pair> {
        if let Some(pair) = self.all_keys.as_mut().and_then(Merge::next) {
            return Some(pair);
        }
        self.all_keys = None;
        if self.pending.is_empty() && !mutants::is("restore-stages-once") {
            let events = self.mirror.snapshot.scan(Family::Ev, &self.next_event, None);
            let mut last = None;
            for (at, row) in events.take(self.mirror.shared.options.page.rows) {
                self.pending.push_back(Bytes::copy_from_slice(EventRef::read(&row).key));
                last = Some(at);
            }
            if let Some(last) = last {
                self.next_event = [&last[..], &[0]].concat().into();
            }
        }
        Some(Pair::read(self.pending.pop_front()?, &self.rules.backup, &self.mirror))
    }

    /// Stages a change to the key, unless it will have the right record without one.
    fn compare(&mut self, pair: Pair) {
        let source = self.rules.source(&pair, Some(&self.mirror));
        let Pair { key, saved, present } = pair;
        match &present {
            Some(lock) if source == Source::Cluster && is_lock(&key, lock.lease) => {
                self.locks.insert(key.clone(), lock.lease)
            }
            _ => self.locks.remove(&key),
        };
        let key_hash = xxh3_64(&key);
        let staged = self.staged.get(&key_hash).copied();
        let wanted = match source {
            Source::Cluster if staged.is_none() => return,
            Source::Cluster => present
                .clone()
                .map(|record| values::load(&self.mirror.snapshot, record)),
            Source::Backup => saved.map(|record| Record {
                lease: self.restored_lease(record.lease),
                ..values::load(&self.rules.backup.snapshot, record)
            }),
            Source::Neither => None,
        };
        let is_right = match (&wanted, &present) {
            (Some(wanted), Some(present)) => !differs(wanted, present, &self.mirror),
            (wanted, present) => wanted.is_none() && present.is_none(),
        };
        if is_right && staged.is_none() {
            return;
        }
        let mut change = wanted.map_or_default(|record| StagedChange {
            key: Bytes::new(),
            value: record.value,
            create_revision: record.create_revision,
            version: record.version.max(1),
            lease: record.lease,
        });
        change.key = key;
        let change_hash = xxh3_64(&change.encode_to_vec());
        if self.staged.insert(key_hash, change_hash) != Some(change_hash) {
            self.add_change(change);
        }
    }

    /// Returns the ID that a lease of the backup has afterwards. etcd's files can hold keys whose lease no longer exists.
    fn restored_lease(&self, id: i64) -> i64 {
        let kept = self.rules.backup.lease(id).map(|_| id);
        self.new_ids.get(&id).copied().or(kept).unwrap_or(0)
    }

    fn rename_taken_leases(&mut self) {
        let taken = self.leases.extract_if(.., |id, ttl| is_taken(&self.mirror, *id, *ttl));
        for (id, ttl) in Vec::from_iter(taken) {
            let new_id = new_lease_id(id, self.seed);
            self.new_ids.insert(id, new_id);
            self.add_lease(ChangedLease { id: new_id, ttl });
            if self.all_keys.is_none() {
                self.pending.extend(self.rules.backup.lease_keys(id));
            }
        }
    }

    fn add_lease(&mut self, lease: ChangedLease) {
        self.chunk_for(lease.encoded_len()).leases.push(lease);
    }

    fn add_change(&mut self, mut change: StagedChange) {
        self.changes += 1;
        while change.encoded_len() > CHUNK_BYTES && !change.value.is_empty() {
            self.queue.push_back(StagedChunk {
                fragment: change.value.split_to(change.value.len().min(CHUNK_BYTES)),
                ..StagedChunk::default()
            });
            self.last_bytes = usize::MAX;
        }
        self.chunk_for(change.encoded_len()).changes.push(change);
    }

    /// Returns a chunk that has room for a row of `bytes`.
    fn chunk_for(&mut self, bytes: usize) -> &mut StagedChunk {
        let has_room = |last: &StagedChunk| {
            last.changes.len() + last.leases.len() < CHUNK_ROWS && self.last_bytes.saturating_add(bytes) <= CHUNK_BYTES
        };
        if !self.queue.back().is_some_and(has_room) {
            self.queue.push_back(StagedChunk::default());
            self.last_bytes = 0;
        }
        self.last_bytes += bytes + FRAMING_BYTES;
        self.queue.back_mut().expect("the queue has a chunk")
    }
}

/// Returns a random positive ID in place of the lease `id`.
pub(super) fn new_lease_id(id: i64, seed: u64) -> i64 {
    (xxh3_64_with_seed(&id.to_be_bytes(), seed) >> 1).max(1) as i64
}
