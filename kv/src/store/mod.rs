//! The state machine. It applies log entries, returns their outcomes, and publishes a view after every batch.
//!
//! ```text
//! apply(entries) -> decode -> commands (apply) -> one write -> publish -> outcomes
//!                                                               event cache, count index, view
//! ```
//! Nothing is durable before [`Store::flush`]. After a crash the engine reopens at its last flush, and the later
//! entries are applied again with the same results. The store uses no clock, randomness or threads.
//!
//! | module | role |
//! |---|---|
//! | `entry` | decodes a log entry and collects the results of its commands |
//! | `compression` | compresses the large values of an entry, and restores them |
//! | `apply` | the semantics of each command |
//! | `journal` | builds the journal row of an entry |
//! | `writer` | turns puts and deletes into rows, and writes a batch to the engine |
//! | `registry` | the leases, alarms, members, users and roles that commands consult in memory |
//! | `flush` | the disk work of a flush |
//! | `rollback`, `loading` | crash recovery when the store opens |
//! | `summary` | reads the rows that the startup checks need |
//! | `survivor` | lets one member continue alone after the loss of a quorum |
//! | `sweep` | deletes obsolete rows after a compaction |
//! | `hold` | keeps compacted history until the archive has it |

pub(crate) mod apply;
mod compression;
mod entry;
mod flush;
pub(crate) mod hold;
mod journal;
mod lineage;
mod loading;
mod registry;
mod rollback;
mod summary;
mod survivor;
mod sweep;
pub(crate) mod writer;

pub use self::{
    compression::compress_values,
    entry::{EntryOutcome, LogEntry},
    flush::Flush,
    summary::StateSummary,
};

use std::sync::{Arc, Weak};

use bytes::Bytes;
use prost::Message;
use proto::{
    COMPRESSION_FROM,
    node::{Command, CommandBatch, Lineage, Membership, command::Op},
};

use self::{
    compression::CompressedValues,
    hold::{FLUSH_MARK, HeldHistory, HistoryHold},
    registry::Registry,
    sweep::Sweeper,
    writer::{Writer, Written, key_cache::KeyCache},
};
use crate::{
    arena::Arena,
    engine::{Batch, Engine, Family, Rows},
    format::{
        event::{Before, EventRef},
        hash, layout,
        record::Revision,
        state::{Applied, State},
    },
    history::reference_window::{FarReferences, ReferenceRules, ReferenceWindow},
    integrity::{Hashes, IndexedHash},
    mutants,
    options::StoreOptions,
    read::{
        shared::{Recent, Shared},
        view::View,
    },
};

/// Maximum size of the previous-revision pointers, enough for 4 million revisions.
const POINTER_BYTES_MAX: usize = 16 << 20;

/// The state machine.
pub struct Store<E: Engine> {
    engine: E,
    options: StoreOptions,
    registry: Registry,
    state: State,
    shared: Arc<Shared>,
    view: Arc<View<E>>,
    /// Memory for event rows.
    arena: Arena,
    key_cache: KeyCache,
    reference_window: ReferenceWindow,
    reference_rules: ReferenceRules,
    sweeper: Sweeper,
    /// The last compacted revision whose files were reclaimed. Reset when the hold or a sweep releases more.
    reclaimed: i64,
    /// The historical ranges that were being sent at the last compaction. No files are reclaimed until they end.
    readers: Weak<()>,
    held: Option<HeldHistory>,
}

impl<E: Engine> Store<E> {
    /// Opens the store in `engine`. Panics on a corrupt row.
    pub fn open(engine: E, options: StoreOptions) -> Self {
        let state = loading::state(&engine.snapshot());
        rollback::roll_back(&engine, state.revision, &options);
        let snapshot = engine.snapshot();
        let registry = Registry::open(&snapshot);
        let shared = loading::shared(&snapshot, state, &options);
        let mut far = FarReferences::decode(&snapshot.get(Family::Meta, layout::FAR_REFERENCES).unwrap_or_default());
        far.compact(state.compact_revision);
        let reference_rules = ReferenceRules {
            floor: state.revision + 1,
            far,
            version: registry.membership.version,
        };
        let view = registry.view(snapshot, state, &shared);
        Self {
            engine,
            options,
            registry,
            state,
            shared,
            view,
            arena: Arena::default(),
            key_cache: KeyCache::new(options.cached_keys, options.growth_max, state.keys_total == 0),
            reference_window: ReferenceWindow::new(state.revision + 1, options.reference_window_bytes),
            reference_rules,
            sweeper: Sweeper::new(options.step),
            reclaimed: -1,
            readers: Weak::new(),
            held: None,
        }
    }

    /// Keeps the compacted history that `hold` has not released, including any that the state already holds. Call it
    /// once, directly after [`Store::open`]: a sweep or flush without a hold discards that history.
    pub fn hold_history(&mut self, hold: &HistoryHold) {
        let (rows, mut batch) = (self.engine.snapshot(), Batch::default());
        if let Some(held) = HeldHistory::open(hold, self.options.step, &rows, self.state.compact_revision, &mut batch) {
            self.engine.write(&batch);
            self.set_held(held);
            if self.membership().is_replacing_records() {
                // The stored floor may be from before the clear.
                self.advance_hold();
            }
        }
    }

    fn set_held(&mut self, held: HeldHistory) {
        self.sweeper.skip_tombstones_before(hold::first_tombstone());
        self.shared.write().hold_floor = Some(held.floor());
        self.held = Some(held);
    }

    /// Returns whether the store was never bootstrapped.
    pub fn is_empty(&self) -> bool {
        !self.registry.is_bootstrapped
    }

    /// Initializes a new store with its membership as of index 0, and flushes it.
    pub fn bootstrap(&mut self, membership: Membership) {
        assert!(self.is_empty(), "a store is bootstrapped once");
        let mut batch = Batch::default();
        batch.put(
            Family::Meta,
            Bytes::from_static(layout::MEMBERSHIP),
            membership.encode_to_vec().into(),
        );
        batch.put(Family::Meta, Bytes::from_static(layout::STATE), self.state.encode());
        self.engine.write(&batch);
        self.registry.membership = Arc::new(membership);
        self.registry.is_bootstrapped = true;
        self.flush();
        self.publish_view(self.engine.snapshot());
    }

    /// Returns the last applied entry.
    pub fn applied(&self) -> Applied {
        self.state.applied
    }

    /// Returns the complete lineage of the applied entries. Reads the disk.
    pub fn lineage(&self) -> Lineage {
        lineage::with_earlier_terms(&self.engine.snapshot(), self.registry.lineage_at(self.state.applied))
    }

    /// Returns the membership as of the last applied entry.
    pub fn membership(&self) -> &Arc<Membership> {
        &self.registry.membership
    }

    /// Returns the last applied entry that would survive a crash now. Reads the disk.
    pub fn flushed(&self) -> Applied {
        let row = self.engine.get_persisted(Family::Meta, layout::STATE);
        row.map_or_else(Applied::default, |row| State::decode(&row).applied)
    }

    /// Returns whether a compaction has made files obsolete since the last flush. The next flush reclaims them.
    pub fn has_obsolete_files(&self) -> bool {
        self.state.compact_revision > self.reclaimed.max(1) && self.readers.strong_count() == 0
    }

    /// Makes everything applied so far durable.
    pub fn flush(&mut self) {
        self.begin_flush().run().remove();
    }

    /// Prepares a flush. [`Flush::run`] does the slow disk work, and entries may be applied while it runs.
    pub fn begin_flush(&mut self) -> Flush<E> {
        let rows = self.shared.write().count_index.take_rows();
        let mut batch = Batch::default();
        for (low, row) in rows {
            match row {
                Some(row) => batch.put(Family::Meta, layout::count_index(&low), row),
                None => batch.delete(Family::Meta, layout::count_index(&low)),
            }
        }
        let mark = if self.held.is_some() { FLUSH_MARK } else { &[] };
        let revision = [&self.state.revision.to_be_bytes()[..], mark].concat().into();
        batch.put(Family::Meta, Bytes::from_static(layout::COUNT_INDEX_REVISION), revision);
        self.write_cleanup(&batch);
        let compacted = self.state.compact_revision;
        let has_obsolete_files = self.has_obsolete_files();
        if has_obsolete_files {
            self.reclaimed = compacted;
        }
        let last = || Revision {
            main: self.first_needed(compacted) - i64::from(!mutants::is("compaction-takes-one-more")),
            sub: i64::MAX,
        };
        Flush {
            engine: self.engine.clone(),
            reclaim: has_obsolete_files.then(|| layout::event_key(last())),
        }
    }

    /// Returns the oldest revision whose events a compaction must keep: the compacted revision, or an older one that
    /// later events may reference or that is held for the archive.
    fn first_needed(&self, compacted: i64) -> i64 {
        let after = layout::revision_key(compacted + 1);
        let kept = compacted.min(self.history_floor() + 1);
        let mut needed = kept.min(self.reference_rules.far.needed().unwrap_or(kept));
        // A floor only bounds the references. If few events follow, as in a quiet store, their actual references count.
        let mut left = self.options.step;
        for (_, row) in self.view.snapshot.scan(Family::Ev, &after, None) {
            let event = EventRef::read(&row);
            if !left.take(row.len()) {
                return needed.min(event.floor().unwrap_or(needed));
            }
            if let Before::Referenced(then) = event.before() {
                needed = needed.min(then.main);
            }
        }
        needed.min(self.reference_window.floor())
    }

    /// Returns the revision after which all changes are kept: the hold's floor, or else the compacted revision.
    fn history_floor(&self) -> i64 {
        self.held
            .as_ref()
            .map_or(self.state.compact_revision, HeldHistory::floor)
    }

    /// Deletes some of the tombstones, replaced blobs and journal rows that a compaction made obsolete, and of the
    /// chunks of restores that have ended. Returns false when none are left. Neither the timing of a sweep nor losing it in a crash changes any result or hash.
    ///
    /// With a [`HistoryHold`], call it periodically: it also applies changes to the hold.
    pub fn sweep(&mut self) -> bool {
        let is_measuring = self.advance_hold();
        let (compacted, floor) = (self.state.compact_revision, self.history_floor());
        let mut batch = Batch::default();
        let staging_id = self.membership().staging.as_ref().map(|staging| staging.id);
        let has_more = self.sweeper.step(&self.view.snapshot, compacted, floor, &mut batch)
            | self.sweeper.drop_chunks(&self.view.snapshot, staging_id, &mut batch);
        if !batch.is_empty() {
            // The swept rows free their space only with another flush.
            self.reclaimed = -1;
        }
        self.write_cleanup(&batch);
        has_more || is_measuring
    }

    /// Advances the hold's floor, if there is a hold. Returns whether the held history is not fully measured yet.
    fn advance_hold(&mut self) -> bool {
        let Some(held) = &mut self.held else { return false };
        let (before, mut batch) = (held.floor(), Batch::default());
        if self.registry.membership.is_replacing_records() {
            // The restore deletes the values that the held events refer to.
            held.release_through(self.state.compact_revision);
        }
        let has_more = held.advance(&self.view.snapshot, self.state.compact_revision, &mut batch);
        if held.floor() != before {
            // Readers and the stored state learn of the new floor before anything below it is deleted.
            self.shared.write().hold_floor = Some(held.floor());
            self.sweeper.resume();
            self.reclaimed = -1;
        }
        self.write_cleanup(&batch);
        has_more
    }

    /// Writes `batch` and publishes a new view. The current view's snapshot pins the deleted rows, and would otherwise
    /// do so until the next write.
    fn write_cleanup(&mut self, batch: &Batch) {
        if !batch.is_empty() {
            self.engine.write(batch);
            self.publish_view(self.engine.snapshot());
        }
    }

    /// Applies the entries that follow the last applied one, and publishes a view with their changes. The results omit
    /// key-value pairs, see [`EntryOutcome::results`].
    ///
    /// If an entry raises the cluster version, the new storage features take effect only with the next call. The member
    /// can thus first mark its data directory as unreadable by earlier releases. Membership changes are one of those
    /// features, so an entry that changes the membership must be the only element of `entries`.
    pub fn apply(&mut self, entries: &[LogEntry]) -> Vec<EntryOutcome> {
        self.apply_and_respond(entries, |_| None)
    }

    /// Applies entries like [`Store::apply`], and builds full responses for the commands that clients await on this
    /// member. `awaited(i)` returns the positions of the awaited commands within `entries[i]`. The resulting state does
    /// not depend on `awaited`.
    pub fn apply_and_respond<I: IntoIterator<Item = usize>>(
        &mut self,
        entries: &[LogEntry],
        awaited: impl Fn(usize) -> I,
    ) -> Vec<EntryOutcome> {
        assert!(
            entries.len() <= 1 || entries.iter().all(|entry| !entry.changes_members),
            "a membership change must be applied alone"
        );
        self.begin_version();
        let mut outcomes = Vec::with_capacity(entries.len());
        loop {
            let (first, mut bytes) = (outcomes.len(), 0);
            let fits = |entry: &&LogEntry| {
                let fits = bytes < self.options.decoded_bytes_max;
                bytes += entry.expanded_bytes();
                fits
            };
            let end = first + entries[first..].iter().take_while(fits).count();
            self.apply_batch(&entries[first..end], &awaited, &mut outcomes);
            if outcomes.len() == entries.len() {
                return outcomes;
            }
        }
    }

    /// Enables the storage features that the cluster version allows.
    pub(crate) fn begin_version(&mut self) {
        self.reference_rules.version = self.membership().version;
    }

    /// Returns a view of the state as of the last applied entry.
    pub fn view(&self) -> Arc<View<E>> {
        self.view.clone()
    }

    /// Returns a hash that is equal on all members that applied the same entries.
    pub fn state_hash(&self) -> u64 {
        hash::of_state(&self.state, &self.registry.membership)
    }

    /// Returns the underlying engine.
    pub fn engine(&self) -> &E {
        &self.engine
    }

    /// Applies `entries` in one write batch and appends their outcomes to `outcomes`. The length of `outcomes` gives
    /// the entry position that is passed to `awaited`. Stops after an entry with a step of a restore.
    fn apply_batch<I: IntoIterator<Item = usize>>(
        &mut self,
        entries: &[LogEntry],
        awaited: &impl Fn(usize) -> I,
        outcomes: &mut Vec<EntryOutcome>,
    ) {
        let mut compressed = CompressedValues::default();
        let mut batches: Vec<CommandBatch> = Vec::with_capacity(entries.len());
        for entry in entries {
            let batch = entry::decode(entry, &mut compressed);
            let is_restore_step = |command: &Command| matches!(command.op, Some(Op::RestoreStep(_)));
            let is_last = batch.commands.iter().any(is_restore_step);
            batches.push(batch);
            if is_last {
                break;
            }
        }
        if self.membership().is_replacing_records() {
            // The sweep must be complete before a load. Out-of-line values are stored by revision, so a late sweep of
            // an old one could delete a restored one.
            while self.sweep() {}
        }
        if self.reference_rules.version < COMPRESSION_FROM {
            compressed = CompressedValues::default();
        }
        let response_bytes_max = self.options.response_bytes_max;
        let mut spent_bytes = outcomes.iter().map(|outcome| outcome.response_bytes).sum();
        self.write(|writer| {
            writer.compressed_values = compressed;
            let mut keys = Vec::new();
            for command in batches.iter().flat_map(|batch| &batch.commands) {
                apply::prefetch_keys(command, &mut keys);
            }
            writer.prefetch(keys);
            let (mut hashes, mut is_awaited) = (Vec::new(), Vec::new());
            for (entry, batch) in entries.iter().zip(&batches) {
                is_awaited.clear();
                is_awaited.resize(batch.commands.len(), false);
                for position in awaited(outcomes.len()).into_iter().take(batch.commands.len()) {
                    is_awaited[position] = true;
                }
                let outcome = entry::apply(writer, entry, batch, &is_awaited, (response_bytes_max, spent_bytes));
                spent_bytes += outcome.response_bytes;
                outcomes.push(outcome);
                if Hashes::is_due(entry.index) {
                    hashes.push((entry.index, hash::of_state(&writer.state, &writer.registry.membership)));
                }
            }
            ((), hashes)
        });
    }

    /// Runs `change` as one write batch, and publishes the resulting view.
    pub(crate) fn write<T>(&mut self, change: impl FnOnce(&mut Writer<'_, E>) -> (T, Vec<IndexedHash>)) -> T {
        let shared = self.shared.clone();
        let was_compacted = self.state.compact_revision;
        let was_membership = Arc::clone(self.membership());
        self.reference_rules.floor = self.reference_window.floor();
        let mut writer = Writer::new(
            &self.engine,
            &shared,
            &mut self.registry,
            (&mut self.arena, &mut self.key_cache),
            self.state,
            &mut self.reference_rules,
        );
        let (done, hashes) = change(&mut writer);
        let written = writer.finish();
        self.publish(written, hashes);
        if self.state.compact_revision != was_compacted {
            self.shared.historical_cache.compact(self.state.compact_revision);
            self.reference_window.advance(self.state.compact_revision);
            self.reference_rules.far.compact(self.state.compact_revision);
            self.sweeper.resume();
        }
        if !Arc::ptr_eq(&was_membership, self.membership()) {
            self.sweeper.resume_chunks();
        }
        self.sweep();
        done
    }

    fn publish(&mut self, written: Written<E::Snapshot>, hashes: Vec<IndexedHash>) {
        let (first, next) = (self.state.revision + 1, written.state.revision + 1);
        self.reference_window.resize(
            self.options
                .reference_window_bytes
                .saturating_mul(self.key_cache.growth()),
        );
        self.reference_window.add(first, next, written.events_bytes);
        self.state = written.state;
        if let Some(changes) = &written.recent {
            self.shared
                .historical_cache
                .pointers
                .push(changes, POINTER_BYTES_MAX.min(self.options.event_cache_bytes / 8));
        }
        let mut recent = self.shared.write();
        if recent.compact_revision != self.state.compact_revision {
            // Readers never delay two compactions in a row.
            let readers = Arc::downgrade(&std::mem::take(&mut recent.history_pin));
            let is_overdue = self.readers.strong_count() > 0;
            self.readers = if is_overdue { Weak::new() } else { readers };
        }
        recent.hashes.extend(hashes);
        written.counted.add_to(&mut recent.count_index);
        let Recent {
            event_cache,
            revision,
            compact_revision,
            ..
        } = &mut *recent;
        match written.recent {
            Some(changes) => event_cache.push(changes, self.options.recent_revisions as i64),
            None => event_cache.restart(self.state.revision + 1),
        }
        (*revision, *compact_revision) = (self.state.revision, self.state.compact_revision);
        drop(recent);
        self.publish_view(written.snapshot);
    }

    fn publish_view(&mut self, snapshot: E::Snapshot) {
        self.view = self.registry.view(snapshot, self.state, &self.shared);
    }
}

#[cfg(test)]
mod tests {
    use proto::{
        COMMAND_VERSION, KeyRange,
        etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op::Request},
        node::{Command, command::Op},
    };

    use super::*;
    use crate::{MemoryEngine, PrevKv, engine::Rows, format::large_values::OUT_OF_LINE_FROM};

    fn store() -> Store<MemoryEngine> {
        let mut store = Store::open(MemoryEngine::default(), StoreOptions::default());
        store.bootstrap(Membership {
            version: OUT_OF_LINE_FROM,
            ..Membership::default()
        });
        store
    }

    fn apply(store: &mut Store<MemoryEngine>, op: Op) {
        let batch = CommandBatch {
            version: COMMAND_VERSION,
            commands: vec![Command::from(op)],
            ..CommandBatch::default()
        };
        store.apply(&[LogEntry {
            index: store.applied().index + 1,
            term: 1,
            data: batch.encode_to_vec().into(),
            changes_members: false,
        }]);
    }

    fn put(key: &'static str, value_bytes: usize) -> Op {
        Op::Put(PutRequest {
            key: key.into(),
            value: vec![b'v'; value_bytes].into(),
            ..PutRequest::default()
        })
    }

    fn delete(key: &'static str) -> Op {
        Op::DeleteRange(DeleteRangeRequest {
            key: key.into(),
            ..DeleteRangeRequest::default()
        })
    }

    fn compact(revision: i64) -> Op {
        Op::Compact(CompactionRequest {
            revision,
            physical: false,
        })
    }

    #[test]
    fn paging_through_the_event_cache_returns_each_event_once_with_its_previous_value() {
        let mut store = store();
        for bytes in 0..3000 {
            apply(&mut store, put("k", bytes));
        }
        let (view, range) = (store.view(), KeyRange::new("k".into(), Bytes::new()));
        let (mut next, mut pages, mut replaced) = (3, 0, Vec::new());
        while next <= view.revision() {
            let page = view.events_in_memory(&range, next, 4 << 20, PrevKv::With);
            let page = page.expect("the events are cached").expect("not compacted");
            replaced.extend(
                page.events
                    .into_iter()
                    .map(|event| event.prev.map(|prev| prev.value.len())),
            );
            (next, pages) = (page.next_revision, pages + 1);
        }
        assert_eq!((pages, replaced), (3, (0..2999).map(Some).collect()));
    }

    #[test]
    fn compacted_tombstones_are_removed_from_the_published_view() {
        let mut store = store();
        for (op, kept) in [
            (put("k", 0), 0),
            (delete("k"), 1),
            (put("later", 0), 1),
            (compact(4), 0),
        ] {
            apply(&mut store, op);
            assert_eq!(store.view().snapshot.count(Family::Gone, &[], None), kept);
        }
    }

    #[test]
    fn large_value_written_and_deleted_in_one_txn_survives_compaction_at_that_revision() {
        let nested = |request| RequestOp {
            request: Some(Request::RequestTxn(TxnRequest {
                success: vec![RequestOp { request: Some(request) }],
                ..TxnRequest::default()
            })),
        };
        let (Op::Put(set), Op::DeleteRange(deleted)) = (put("k", 10_000), delete("k")) else {
            unreachable!("the helpers return a put and a delete");
        };
        let both = TxnRequest {
            success: vec![
                nested(Request::RequestPut(set)),
                nested(Request::RequestDeleteRange(deleted)),
            ],
            ..TxnRequest::default()
        };
        let mut store = store();
        for (op, kept) in [
            (Op::Txn(proto::ReplicatedTxn::new(both).unwrap()), 1),
            (compact(2), 1),
            (put("later", 0), 1),
            (compact(3), 0),
        ] {
            apply(&mut store, op);
            let rows = &store.view().snapshot;
            assert_eq!(rows.count(Family::Val, &[], None), kept);
            let set = layout::revision_key(2);
            assert_eq!(rows.get(Family::Ev, &set).is_some(), kept == 1);
        }
    }

    #[test]
    fn compaction_frees_large_values_overwritten_or_deleted_at_the_compaction_revision() {
        let mut store = store();
        for (op, kept) in [
            (put("k", 10_000), 1),
            (put("k", 20_000), 2),
            (compact(3), 1),
            (delete("k"), 1),
            (compact(4), 0),
        ] {
            apply(&mut store, op);
            let view = store.view();
            assert_eq!(view.snapshot.count(Family::Val, &[], None), kept);
            // Loading panics if any remaining event has set a deleted out-of-line value.
            for (_, row) in view.snapshot.scan(Family::Ev, &[], None) {
                if let Some(record) = EventRef::read(&row).record() {
                    crate::history::values::load(&view.snapshot, record.within(&row));
                }
            }
            let range = KeyRange::new("k".into(), Bytes::new());
            let first = view.compact_revision().max(1);
            let page = view
                .events(&range, first, usize::MAX, PrevKv::With)
                .expect("not compacted");
            assert!(
                page.events
                    .iter()
                    .all(|event| event.revision > first || event.prev.is_none())
            );
        }
    }
}
