//! A read-only view of the state at one revision. The writer publishes one after every batch, and any number of readers
//! can share it.
//!
//! A view holds an engine snapshot and its state row. It also uses the shared event cache and count index. Those may
//! include later revisions, so the view subtracts the effect of changes after its own revision.
//!
//! Methods that may read the disk say so; call them on a thread that may block. See `events` for watches and
//! `range_chunks` for streaming.

use crate::{
    auth::Auth,
    check,
    engine::{Cached, Engine, Family, Rows, Snapshot},
    format::{
        hash::{self, HashKv},
        layout,
        record::StoredRecord,
        state::{Applied, State, header},
    },
    history::{
        MissingEvent,
        historical_cache::{CachedRows, PageRemainder},
        journal::{self, AtTime, Origin},
        values,
    },
    integrity::{self, IndexedHash},
    moved::Moved,
    read::{
        hash_scan::sum_of_rows,
        range::{self, At, Cost, Failure, REPLY_BYTES_MAX, Reserve, UNMEASURED_BYTES_MAX},
        range_size,
        shared::Shared,
    },
};
use bytes::Bytes;
use proto::{
    Access, Error, KeyRange,
    etcdserverpb::{AlarmMember, AlarmType, RangeRequest, RangeResponse},
    node::{Custody, Membership, Transfer, Transfers},
};
use std::{collections::BTreeSet, sync::Arc};

pub(crate) use proto::CLOSED_FOR_RESTORE;
/// The error for a write to a standby.
pub(crate) const READ_ONLY: Error = proto::Reason::ReadOnly.error();

/// The state as of one applied entry.
pub struct View<E: Engine> {
    pub(crate) snapshot: E::Snapshot,
    pub(crate) state: State,
    pub(crate) membership: Arc<Membership>,
    pub(crate) alarms: Arc<Vec<AlarmMember>>,
    pub(crate) auth: Arc<Auth>,
    pub(crate) moved: Arc<Moved>,
    pub(crate) leases_total: usize,
    pub(crate) ended_leases: Arc<BTreeSet<i64>>,
    pub(crate) shared: Arc<Shared>,
}

impl<E: Engine> Clone for View<E> {
    fn clone(&self) -> Self {
        Self {
            snapshot: self.snapshot.clone(),
            state: self.state,
            membership: self.membership.clone(),
            alarms: self.alarms.clone(),
            auth: self.auth.clone(),
            moved: self.moved.clone(),
            leases_total: self.leases_total,
            ended_leases: self.ended_leases.clone(),
            shared: self.shared.clone(),
        }
    }
}

/// A lease as the state machine stores it. Only the leader knows its expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRow {
    /// The lease ID.
    pub id: i64,
    /// The granted TTL in seconds.
    pub ttl: i64,
}

impl LeaseRow {
    pub(crate) fn read(key: &[u8], row: &[u8]) -> Self {
        Self {
            id: layout::number_at(key, 1),
            ttl: layout::number_at(row, 0),
        }
    }
}

impl<E: Engine> View<E> {
    /// Returns the store's revision.
    pub fn revision(&self) -> i64 {
        self.state.revision
    }

    /// Returns the revision below which history is compacted; -1 before the first compaction.
    pub fn compact_revision(&self) -> i64 {
        self.state.compact_revision
    }

    /// Returns the last entry whose effects are visible.
    pub fn applied(&self) -> Applied {
        self.state.applied
    }

    /// Returns the bytes that the live keys count against the quota.
    pub fn live_bytes(&self) -> u64 {
        self.state.live_bytes as u64
    }

    /// Returns the number of live keys.
    pub fn keys_total(&self) -> u64 {
        self.state.keys_total as u64
    }

    /// Returns the number of leases.
    pub fn leases_total(&self) -> usize {
        self.leases_total
    }

    /// Returns the cluster's membership.
    pub fn membership(&self) -> &Arc<Membership> {
        &self.membership
    }

    /// Returns the users, roles and permissions.
    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// Returns the keys that have moved to other clusters.
    pub fn moved(&self) -> &Moved {
        &self.moved
    }

    /// Returns this view as if no key had moved, so that it reads old copies and their history. Clients must not see it.
    #[must_use]
    pub fn with_old_copies(&self) -> Self {
        Self {
            moved: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns the active alarms.
    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.alarms.to_vec()
    }

    /// Executes a range request. May read the disk.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        self.range_metered(request, &mut |_| Ok(()))
    }

    /// Executes a range request like [`View::range`], within the memory that `reserve` grants.
    pub fn range_metered(&self, request: &RangeRequest, reserve: Reserve<'_>) -> Result<RangeResponse, Error> {
        self.range_at(request, self.resolve_revision(request)?, reserve)
    }

    /// Returns the memory that the response to `request` would need, or 0 if the request would fail. Stops counting
    /// above `bytes_max`. May read the disk.
    pub fn range_bytes(&self, request: &RangeRequest, bytes_max: usize) -> usize {
        let Ok(at) = self.resolve_revision(request) else {
            return 0;
        };
        range_size::measure(&self.rows(), request, at, Cost::in_memory(request), bytes_max).unwrap_or(0)
    }

    /// Estimates the memory of the latest pair of `key`, rounding up. Returns `None` if that may need the disk.
    pub fn pair_bytes_cached(&self, key: &[u8]) -> Option<usize> {
        if let Some(value_bytes) = self.shared.value_sizes.get(key) {
            return Some(Cost::PAIR.of(key, value_bytes));
        }
        let Cached::Hit(row) = self.snapshot.get_cached(Family::Cur, key) else {
            return None;
        };
        Some(row.map_or(0, |row| Cost::PAIR.of(key, StoredRecord::decode(&row).value.len())))
    }

    /// Executes a range request using only data in memory, or returns `None` if that is not possible. Handles reads of
    /// a single cached key, counts of all keys, empty ranges and invalid requests.
    pub fn range_cached(&self, request: &RangeRequest) -> Option<Result<RangeResponse, Error>> {
        let at = match self.resolve_revision(request) {
            Ok(at) => at,
            Err(error) => return Some(Err(error)),
        };
        let mut reply = RangeResponse {
            header: header(self.revision()),
            ..Default::default()
        };
        match KeyRange::new(request.key.clone(), request.range_end.clone()) {
            KeyRange::Key(_) => self.fill_cached(&mut reply, request, at)?,
            range if range.is_empty() => {}
            KeyRange::From(key) if self.moved.keys().overlap(&key, None) => return None,
            KeyRange::From(key) if request.count_only && at == At::Latest && key <= b"\0"[..] => {
                reply.count = self.state.keys_total;
            }
            _ => return None,
        }
        Some(Ok(reply))
    }

    /// Scans and hashes all keys that were live at `revision`. A `revision` of 0 means the latest revision.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        self.refuse_if_cleared()?;
        let at = range::at(revision, self.revision(), self.compact_revision())?;
        let sum = self.check_compacted(at, sum_of_rows(&self.snapshot, at, self.shared.options.step))?;
        // As in etcd, report the requested revision, or the current one for 0.
        let hash_revision = if revision == 0 { self.revision() } else { revision };
        Ok(HashKv {
            hash: hash::folded(sum),
            compact_revision: self.compact_revision(),
            hash_revision,
        })
    }

    /// Returns the same result as [`View::hash_kv`] at this view's revision, but from the incrementally updated hash
    /// and without a scan.
    pub fn hash_kv_maintained(&self) -> HashKv {
        HashKv {
            hash: hash::folded(self.state.rows_hash),
            compact_revision: self.compact_revision(),
            hash_revision: self.revision(),
        }
    }

    /// Returns a hash that is equal on all members that applied the same entries.
    pub fn state_hash(&self) -> u64 {
        hash::of_state(&self.state, &self.membership)
    }

    /// Returns the recorded state hashes of recent entries, oldest first. The last element is the hash of this view.
    pub fn recent_state_hashes(&self) -> Vec<IndexedHash> {
        let mut hashes: Vec<IndexedHash> = self.shared.read().hashes.iter().collect();
        hashes.retain(|(index, _)| *index < self.applied().index);
        hashes.push((self.applied().index, self.state_hash()));
        hashes
    }

    /// Returns whether `member` has a CORRUPT alarm while the rest of the cluster keeps serving. Returns false if the
    /// whole cluster is stopped.
    pub fn is_marked_corrupt(&self, member: u64) -> bool {
        let is_corrupt = |alarm: &AlarmMember| alarm.alarm == AlarmType::Corrupt as i32 && alarm.member_id == member;
        self.alarms.iter().any(is_corrupt) && !self.is_stopped()
    }

    /// Returns which cluster serves the keys that have not moved by prefix.
    pub fn custody(&self) -> Custody {
        self.membership.custody(&self.alarms)
    }

    /// Returns the member ID of the alarm with which a move has closed the cluster.
    pub fn move_alarm_id(&self) -> Option<u64> {
        self.membership.alarms_of_moves(&self.alarms).next()
    }

    /// Returns the record of the move that has closed the cluster, if that was announced.
    pub fn departure(&self) -> Option<Transfer> {
        self.transfers().departure_of_all_keys().cloned()
    }

    /// Returns the receipts of moves, and the departures that have closed keys, each with its revision.
    pub fn transfers(&self) -> Transfers {
        let mut transfers = self.membership.transfers.clone().unwrap_or_default();
        transfers.departures.retain_mut(|departure| {
            let closed_at = if departure.prefixes.is_empty() {
                let mut alarms = self.membership.alarms_of_moves(&self.alarms);
                alarms.any(|id| id == departure.move_id).then_some(self.revision())
            } else {
                let mut moves = self.moved.table().moves.iter();
                let moved = moves.find(|moved| {
                    (moved.id, moved.destination_id) == (departure.move_id, departure.other_id)
                        && moved.prefixes == departure.prefixes
                });
                moved.map(|moved| moved.revision)
            };
            departure.revision = closed_at.unwrap_or(0);
            closed_at.is_some()
        });
        transfers
    }

    /// Returns whether CORRUPT alarms stop the whole cluster from serving.
    pub fn is_stopped(&self) -> bool {
        let alarms = self.alarms.iter().map(|alarm| (alarm.alarm, alarm.member_id));
        integrity::stops_cluster(alarms, &self.membership)
    }

    /// Scans all live keys and returns whether their hash equals the incrementally updated hash in the state row. Calls
    /// `pause` every 4 MiB. May read the disk for a long time.
    pub fn verify_rows(&self, pause: impl FnMut()) -> bool {
        integrity::sum_of_latest_rows(&self.snapshot, pause) == self.state.rows_hash
    }

    /// Returns the time and author of `revision`. Returns the default `Origin` if the revision is compacted or was
    /// applied by a release without a journal. May read the disk.
    pub fn origin(&self, revision: i64) -> Origin {
        journal::origin(&self.snapshot, revision)
    }

    /// Returns the first revision from `from` on that has an event, or else this view's revision unless `from` is later.
    /// May read the disk.
    pub fn next_changed_revision(&self, from: i64) -> i64 {
        let start = layout::revision_key(from);
        let next = self.snapshot.keys(Family::Ev, &start, None).next();
        next.map_or(self.revision(), |key| layout::revision_of(&key).main)
            .max(from)
    }

    /// Returns the last revision created at or before `time_ms`. May read the disk, and takes longer for older times.
    pub fn at_time(&self, time_ms: u64) -> AtTime {
        let found = journal::at_time(&self.snapshot, &self.state, time_ms);
        // The revision at which a restore has reopened the cluster has no journal row.
        let restore = self.membership.finished_restores().next_back();
        let restore = restore.filter(|last| last.time_ms <= time_ms && last.revision == self.compact_revision());
        match (found, restore) {
            (AtTime::Before(_), Some(last)) => AtTime::Revision(last.revision, last.time_ms),
            _ => found,
        }
    }

    /// Validates a range request and resolves its revision.
    pub(crate) fn resolve_revision(&self, request: &RangeRequest) -> Result<At, Error> {
        check::check_range(request)?;
        self.refuse_if_unreadable()?;
        self.moved.check_read(request, proto::CLUSTER_VERSION)?;
        range::at(request.revision, self.revision(), self.compact_revision())
    }

    /// Executes a validated range request. A large response is measured first, so that an oversized response is
    /// rejected without being built.
    pub(crate) fn range_at(
        &self,
        request: &RangeRequest,
        at: At,
        reserve: Reserve<'_>,
    ) -> Result<RangeResponse, Error> {
        let too_large = || range::too_large(REPLY_BYTES_MAX);
        if range_size::upper_bound(&self.state, at) > REPLY_BYTES_MAX {
            if let Some(reply) = self.range_within(request, at, UNMEASURED_BYTES_MAX, reserve)? {
                return Ok(reply);
            }
            let exceeds = range_size::exceeds(&self.rows(), request, at, Cost::in_memory(request), REPLY_BYTES_MAX);
            if self.check_compacted(at, exceeds)? {
                return Err(too_large());
            }
        }
        self.range_within(request, at, REPLY_BYTES_MAX, reserve)?
            .ok_or_else(too_large)
    }

    /// Executes a validated range request, or returns `None` once it has collected more than `bytes_max`.
    pub(crate) fn range_within(
        &self,
        request: &RangeRequest,
        at: At,
        bytes_max: usize,
        reserve: Reserve<'_>,
    ) -> Result<Option<RangeResponse>, Error> {
        let count = |range: &KeyRange| self.count(range, at);
        match range::range(&self.rows(), request, at, (self.revision(), bytes_max), reserve, count) {
            Ok(reply) => {
                reserve(Cost::of_pairs(&reply.kvs))?;
                if let Some(last) = reply.kvs.last().filter(|_| reply.more) {
                    let next = [&last.key[..], &[0]].concat();
                    self.cache_remainder(request, at, next.into(), reply.count - reply.kvs.len() as i64);
                }
                Ok(Some(reply))
            }
            Err(Failure::TooLarge) => Ok(None),
            Err(Failure::Refused(error)) => Err(error),
            Err(Failure::MissingEvent) => self.check_compacted(at, Err(MissingEvent)),
        }
    }

    /// Returns the snapshot's rows together with the historical-read cache.
    pub(crate) fn rows(&self) -> CachedRows<'_, E::Snapshot> {
        CachedRows {
            rows: &self.snapshot,
            historical_cache: &self.shared.historical_cache,
            options: &self.shared.options,
            left_out: self.moved.keys(),
        }
    }

    pub(crate) fn revision_at(&self, at: At) -> i64 {
        match at {
            At::Latest => self.revision(),
            At::Revision(revision) => revision,
        }
    }

    /// Caches `keys` as the number of keys from `next` to the end of the range, so that the request for the next page
    /// need not count them again.
    pub(crate) fn cache_remainder(&self, request: &RangeRequest, at: At, next: Bytes, keys: i64) {
        let to = KeyRange::new(request.key.clone(), request.range_end.clone()).to();
        // The cache outlives a move, which changes the count without a new revision.
        let is_stable = !self.moved.keys().overlap(&next, to.as_deref());
        if is_stable && range::is_in_order_of_keys(request) && !range::has_filter(request) {
            self.shared.historical_cache.cache_remainder(PageRemainder {
                revision: self.revision_at(at),
                from: next,
                to,
                keys,
            });
        }
    }

    /// Converts a `MissingEvent` error to `Error::Compacted`. Panics if the revision `at` is not compacted.
    pub(crate) fn check_compacted<T>(&self, at: At, found: Result<T, MissingEvent>) -> Result<T, Error> {
        match (found, at) {
            (Ok(found), _) => Ok(found),
            (Err(MissingEvent), At::Revision(revision)) if self.is_compacted_by_now(revision) => Err(Error::Compacted),
            (Err(MissingEvent), at) => panic!("an event needed to read at {at:?} is missing but was not compacted"),
        }
    }

    /// Returns whether a revision is compacted, including by a compaction that is newer than this view.
    pub(crate) fn is_compacted_by_now(&self, revision: i64) -> bool {
        revision < self.shared.read().compact_revision
    }

    /// Returns whether some changes after a revision may be deleted by now: they are compacted and not held.
    pub(crate) fn is_history_lost_after(&self, revision: i64) -> bool {
        let recent = self.shared.read();
        revision < recent.hold_floor.unwrap_or(recent.compact_revision)
    }

    /// Fails if the keys and leases are partial, because a restore has begun to replace them.
    pub fn refuse_if_cleared(&self) -> Result<(), Error> {
        self.membership.recorded_custody().admits(Access::Inspect)
    }

    /// Fails on a standby, and on a cluster that a move has closed. Another cluster expires their leases, so a renewal here
    /// would make the holder of a lock believe in a lease that it has lost.
    pub fn refuse_if_leases_are_elsewhere(&self) -> Result<(), Error> {
        self.custody().admits(Access::Renew)
    }

    /// Fails if the keys may be corrupt or partial.
    pub(crate) fn refuse_if_unreadable(&self) -> Result<(), Error> {
        self.refuse_if_cleared()?;
        if self.is_stopped() { Err(Error::Corrupt) } else { Ok(()) }
    }

    /// Fills in the response for a single key if that needs no disk read.
    fn fill_cached(&self, reply: &mut RangeResponse, request: &RangeRequest, at: At) -> Option<()> {
        let Cached::Hit(row) = self.snapshot.get_cached(Family::Cur, &request.key) else {
            return None;
        };
        let mut record = row.as_ref().map(StoredRecord::decode);
        if let Some(stored) = record.take_if(|_| !request.keys_only && !request.count_only) {
            record = Some(values::load_cached(&self.snapshot, stored)?);
        }
        let is_conclusive = match (at, &record) {
            (At::Latest, _) => true,
            (At::Revision(revision), Some(record)) => record.modified.main <= revision,
            (At::Revision(_), None) => false,
        };
        is_conclusive.then(|| range::fill_single(&self.snapshot, reply, request, record))
    }
}

/// Returns the lease clock in `rows`, or `None` before the first checkpoint.
pub(crate) fn lease_clock_ms<R: Rows>(rows: &R) -> Option<u64> {
    let row = rows.get(Family::Meta, layout::LEASE_CLOCK)?;
    Some(layout::number_at(&row, 0) as u64)
}

/// Returns the ID and the start of each lease in `rows` that has a start.
pub(crate) fn lease_starts_ms<R: Rows>(rows: &R) -> Vec<(i64, u64)> {
    let rows = rows.scan(Family::Meta, &[layout::LEASE_START], Some(&[layout::LEASE_START + 1]));
    rows.map(|(key, row)| (layout::number_at(&key, 1), layout::number_at(&row, 0) as u64))
        .collect()
}

/// Returns all leases in `rows`, ordered by ID.
pub(crate) fn lease_rows<R: Rows>(rows: &R) -> Vec<LeaseRow> {
    let rows = rows.scan(Family::Meta, &[layout::LEASE], Some(&[layout::LEASE + 1]));
    let mut leases: Vec<_> = rows.map(|(key, row)| LeaseRow::read(&key, &row)).collect();
    // The rows are sorted as unsigned numbers, but IDs are signed.
    leases.sort_by_key(|lease| lease.id);
    leases
}
