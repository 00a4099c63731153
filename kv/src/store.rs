//! The state machine as a value: entries in, outcomes out, a View for readers after every batch.
//!
//! ```text
//! apply(entries) -> decode -> commands (apply.rs) -> one write -> publish -> outcomes
//!                                                                  ring, fences, View
//! ```
//! Nothing here is durable before [`Store::flush`]: after a crash the engine reopens at its last flush and the
//! entries since are applied again, with the same results. No clock, no randomness, no thread.

mod entry;
mod options;
mod sweep;

pub use self::options::StoreOptions;

use crate::{
    apply::{self, LeaseChange, Response},
    arena::Arena,
    engine::{Batch, Engine, Family, Rows, Void},
    hash,
    integrity::{Agreed, Hashes},
    large::LARGE_FROM,
    layout, members, mutants, opening,
    reach::{FAR_FROM, Far, Names, Reach},
    recent_keys::RecentKeys,
    record::{EventRef, Revision},
    registry::Registry,
    shared::{Recent, Shared},
    state::{Applied, State},
    tally::Tally,
    view::View,
    writer::{Writer, Written},
};
use bytes::Bytes;
use prost::Message;
use proto::{
    Error,
    node::{CommandBatch, Membership},
};
use std::sync::Arc;

/// Maximum bytes of entries that are decoded at once, give or take one entry. Decoding can multiply the size by 40.
const DECODED_BYTES_MAX: usize = 2 << 20;

/// An entry of the log, as the state machine needs it.
#[derive(Clone, Debug, Default)]
pub struct LogEntry {
    /// Its index: the one after the last applied.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// An encoded `CommandBatch`; empty for an entry of raft's own.
    pub data: Bytes,
    /// Whether the entry changes who the members are. It is applied by itself, see [`Store::apply`].
    pub changes_members: bool,
}

/// What an entry did.
#[derive(Debug)]
pub struct EntryOutcome {
    /// Its index.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// One per command, in order. The result of a command that no client awaits on this member has no key-value pairs,
    /// and for a transaction no responses to its operations.
    pub results: Vec<Result<Response, Error>>,
    /// Memory for the key-value pairs that were collected for the results.
    pub response_bytes: usize,
    /// Leases that came and went, in order.
    pub lease_changes: Vec<LeaseChange>,
    /// The same in numbers.
    pub tally: Tally,
    /// Commands that somebody traces: their positions, and the bytes that say for whom.
    pub traces: Vec<(usize, Bytes)>,
}

/// A flush that has begun: everything applied before is durable once it has run.
#[must_use = "nothing is durable before it runs"]
pub struct Flush<E> {
    engine: E,
    /// The last event that a compaction has made void.
    reclaim: Option<Bytes>,
}

impl<E: Engine> Flush<E> {
    /// Waits for the disk. What is durable then makes files void.
    pub fn run(self) -> Void {
        if let Some(last) = &self.reclaim {
            self.engine.set_aside(Family::Ev, last);
        }
        self.engine.flush();
        let reclaimed = self.reclaim.map(|last| self.engine.reclaim(Family::Ev, &last));
        reclaimed.unwrap_or_else(|| Void::new(Vec::new()))
    }
}

/// The state machine.
pub struct Store<E: Engine> {
    engine: E,
    options: StoreOptions,
    registry: Registry,
    state: State,
    shared: Arc<Shared>,
    view: Arc<View<E>>,
    /// For rows of events.
    arena: Arena,
    known: RecentKeys,
    reach: Reach,
    names: Names,
    /// Whether the engine has a place for large values.
    stores_apart: bool,
    /// Whether nothing forgotten is left to sweep.
    is_swept: bool,
    /// The last row of each kind that was swept: whoever began before it would walk over all that are gone.
    swept: [Bytes; 3],
    /// The compaction whose files were given back.
    reclaimed: i64,
}

impl<E: Engine> Store<E> {
    /// Opens what the engine holds. Panics on a row that no dipper wrote.
    pub fn open(engine: E, options: StoreOptions) -> Self {
        opening::undo_unpublished(&engine);
        let snapshot = engine.snapshot();
        let state = opening::state(&snapshot);
        let registry = Registry::open(&snapshot);
        let shared = opening::shared(&snapshot, state, options.ring_bytes);
        let far = snapshot.get(Family::Meta, layout::FAR).map(|row| Far::decode(&row));
        let may_be_far = registry.membership.version >= FAR_FROM;
        let names = Names::new(state.revision + 1, far, may_be_far, &state);
        let membership = registry.membership.clone();
        let alarms = Arc::new(registry.alarm_members());
        let view = Arc::new(View {
            snapshot,
            state,
            membership,
            alarms,
            auth: registry.auth.clone(),
            shared: shared.clone(),
        });
        Self {
            engine,
            options,
            registry,
            state,
            shared,
            view,
            arena: Arena::default(),
            known: RecentKeys::new(options.known_keys, options.growth_max, state.keys_total == 0),
            reach: Reach::new(state.revision + 1, options.reach_bytes),
            names,
            stores_apart: false,
            is_swept: false,
            swept: [layout::GONE_AT, layout::REPLACED_AT, layout::JOURNAL].map(|kind| Bytes::copy_from_slice(&[kind])),
            reclaimed: -1,
        }
    }

    /// Whether it was never bootstrapped.
    pub fn is_empty(&self) -> bool {
        !self.registry.is_bootstrapped
    }

    /// Starts a new state machine with the membership as of index 0, durably.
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

    /// Makes a member the only one, durably, and removes all others. For a cluster that has lost its majority for good: no
    /// entry says so, and no other member may have the same state any more.
    pub fn keep_only(&mut self, id: u64) {
        let membership = members::only(&self.registry.membership, id);
        let mut batch = Batch::default();
        batch.put(
            Family::Meta,
            Bytes::from_static(layout::MEMBERSHIP),
            membership.encode_to_vec().into(),
        );
        self.engine.write(&batch);
        self.registry.membership = Arc::new(membership);
        self.flush();
        self.publish_view(self.engine.snapshot());
    }

    /// The last entry applied.
    pub fn applied(&self) -> Applied {
        self.state.applied
    }

    /// The members, as of the last entry applied.
    pub fn membership(&self) -> &Arc<Membership> {
        &self.registry.membership
    }

    /// The last entry applied in what a crash now would leave. Reads the disk.
    pub fn flushed(&self) -> Applied {
        let row = self.engine.get_persisted(Family::Meta, layout::STATE);
        row.map_or_else(Applied::default, |row| State::decode(&row).applied)
    }

    /// What deletes would write once more at most, because a compaction may have dropped the events that made it.
    pub fn unnamed_bytes(&self) -> u64 {
        self.names.unnamed_bytes(self.state.live_bytes)
    }

    /// Whether a compaction has made files void since the last flush, which gives them back.
    pub fn has_void(&self) -> bool {
        self.state.compact_revision > self.reclaimed.max(1)
    }

    /// A flush is due after so many revisions, however small they are.
    pub fn buffered_revisions(&self) -> i64 {
        options::buffered_revisions(&self.state)
    }

    /// Makes everything applied so far durable.
    pub fn flush(&mut self) {
        self.begin_flush().run().remove();
    }

    /// The same in two parts: the second takes as long as the disk does, and entries may be applied meanwhile.
    pub fn begin_flush(&mut self) -> Flush<E> {
        let rows = self.shared.write().fences.take_rows();
        let mut batch = Batch::default();
        for (low, row) in rows {
            match row {
                Some(row) => batch.put(Family::Meta, layout::fences(&low), row),
                None => batch.delete(Family::Meta, layout::fences(&low)),
            }
        }
        let revision = Bytes::copy_from_slice(&self.state.revision.to_be_bytes());
        batch.put(Family::Meta, Bytes::from_static(layout::FENCES_REVISION), revision);
        self.engine.write(&batch);
        let compacted = self.state.compact_revision;
        let has_void = self.has_void();
        self.reclaimed = self.reclaimed.max(compacted);
        let last = || Revision {
            main: self.first_needed(compacted) - i64::from(!mutants::is("compaction-takes-one-more")),
            sub: i64::MAX,
        };
        Flush {
            engine: self.engine.clone(),
            reclaim: has_void.then(|| layout::event_key(last())),
        }
    }

    /// The first revision whose events are needed after a compaction: its own, or an earlier one that those behind it may
    /// name.
    fn first_needed(&self, compacted: i64) -> i64 {
        let behind = layout::revision_key(compacted + 1);
        let first = self.view.snapshot.scan(Family::Ev, &behind, None).next();
        let floor = first.map_or(Some(self.reach.floor()), |(_, row)| EventRef::read(&row).floor());
        let far = self.names.far.and_then(|far| far.needed(compacted));
        floor.into_iter().chain(far).fold(compacted, i64::min)
    }

    /// Applies entries, which follow on the last one applied, and publishes the View that shows them. Builds no
    /// responses, see [`EntryOutcome::results`].
    ///
    /// What a new version of the cluster allows begins with the next call: a member says first in its data directory that an
    /// earlier release cannot read it. So a change of members, which needs one, has a call of its own.
    pub fn apply(&mut self, entries: &[LogEntry]) -> Vec<EntryOutcome> {
        self.apply_and_respond(entries, |_| None)
    }

    /// Applies entries like [`Store::apply`], and builds the responses that clients await on this member. `awaited`
    /// maps the position of an entry in `entries` to the positions of those commands in the entry. It has no effect on
    /// the state.
    pub fn apply_and_respond<I: IntoIterator<Item = usize>>(
        &mut self,
        entries: &[LogEntry],
        awaited: impl Fn(usize) -> I,
    ) -> Vec<EntryOutcome> {
        let version = self.membership().version;
        assert!(
            entries.len() <= 1 || entries.iter().all(|entry| !entry.changes_members),
            "a change of members is applied by itself"
        );
        self.begin_version(version);
        let mut outcomes = Vec::with_capacity(entries.len());
        loop {
            let (first, mut bytes) = (outcomes.len(), 0);
            let fits = |entry: &&LogEntry| {
                let fits = bytes < DECODED_BYTES_MAX;
                bytes += entry.data.len();
                fits
            };
            let end = first + entries[first..].iter().take_while(fits).count();
            self.apply_batch(&entries[first..end], &awaited, &mut outcomes);
            if end == entries.len() {
                return outcomes;
            }
        }
    }

    /// What the cluster's version allows begins.
    pub(crate) fn begin_version(&mut self, version: u32) {
        self.names.may_be_far = version >= FAR_FROM;
        if version >= LARGE_FROM && !self.stores_apart {
            self.engine.store_apart();
            self.stores_apart = true;
        }
    }

    pub(crate) fn state(&self) -> State {
        self.state
    }

    /// The state as of the last entry applied.
    pub fn view(&self) -> Arc<View<E>> {
        self.view.clone()
    }

    /// The same on all members that applied the same entries.
    pub fn state_hash(&self) -> u64 {
        hash::of_state(&self.state, &self.registry.membership)
    }

    /// The engine below.
    pub fn engine(&self) -> &E {
        &self.engine
    }

    /// Applies entries in one write. `outcomes` holds those of the earlier entries of the same call.
    fn apply_batch<I: IntoIterator<Item = usize>>(
        &mut self,
        entries: &[LogEntry],
        awaited: &impl Fn(usize) -> I,
        outcomes: &mut Vec<EntryOutcome>,
    ) {
        let batches: Vec<CommandBatch> = entries.iter().map(entry::decode).collect();
        self.write(|writer| {
            let mut keys = Vec::new();
            for command in batches.iter().flat_map(|batch| &batch.commands) {
                apply::wanted(command, &mut keys);
            }
            writer.prefetch(keys);
            let (mut hashes, mut is_awaited) = (Vec::new(), Vec::new());
            for (entry, batch) in entries.iter().zip(&batches) {
                is_awaited.clear();
                is_awaited.resize(batch.commands.len(), false);
                for position in awaited(outcomes.len()).into_iter().take(batch.commands.len()) {
                    is_awaited[position] = true;
                }
                outcomes.push(entry::apply(writer, entry, batch, &is_awaited));
                if Hashes::is_due(entry.index) {
                    hashes.push((entry.index, hash::of_state(&writer.state, &writer.registry.membership)));
                }
            }
            ((), hashes)
        });
    }

    /// Changes the state, and publishes the View that shows it.
    pub(crate) fn write<T>(&mut self, change: impl FnOnce(&mut Writer<'_, E>) -> (T, Vec<Agreed>)) -> T {
        let shared = self.shared.clone();
        let large_bytes = if self.stores_apart {
            self.options.large_bytes
        } else {
            usize::MAX
        };
        let bounds = (self.options.ring_bytes, self.options.piece_bytes_max, large_bytes);
        let was_compacted = self.state.compact_revision;
        self.names.floor = self.reach.floor();
        let mut writer = Writer::new(
            &self.engine,
            &shared,
            &mut self.registry,
            (&mut self.arena, &mut self.known),
            self.state,
            self.names,
            bounds,
        );
        let (done, hashes) = change(&mut writer);
        let written = writer.finish();
        self.publish(written, hashes);
        if self.state.compact_revision != was_compacted {
            self.shared.notebook.compact(self.state.compact_revision);
            let far = self
                .names
                .far
                .filter(|far| far.needed(self.state.compact_revision).is_some());
            self.names = Names::new(self.reach.floor(), far, self.names.may_be_far, &self.state);
            self.is_swept = false;
        }
        self.sweep();
        done
    }

    fn publish(&mut self, written: Written<E::Snapshot>, hashes: Vec<Agreed>) {
        let (first, next) = (self.state.revision + 1, written.state.revision + 1);
        self.reach
            .resize(self.options.reach_bytes.saturating_mul(self.known.growth()));
        self.reach.add(first, next, written.events_bytes);
        self.state = written.state;
        self.names = written.names;
        if let Some(changes) = &written.recent {
            self.shared.notebook.links.push(changes, self.options.ring_bytes / 2);
        }
        let mut recent = self.shared.write();
        recent.hashes.extend(hashes);
        written.counted.add_to(&mut recent.fences);
        let Recent {
            ring,
            revision,
            compact_revision,
            ..
        } = &mut *recent;
        match written.recent {
            Some(changes) => ring.push(changes, self.buffered_revisions(), 2 * self.known.growth()),
            None => ring.restart(self.state.revision + 1),
        }
        (*revision, *compact_revision) = (self.state.revision, self.state.compact_revision);
        drop(recent);
        self.publish_view(written.snapshot);
    }

    fn publish_view(&mut self, snapshot: E::Snapshot) {
        self.view = Arc::new(View {
            snapshot,
            state: self.state,
            membership: self.registry.membership.clone(),
            alarms: Arc::new(self.registry.alarm_members()),
            auth: self.registry.auth.clone(),
            shared: self.shared.clone(),
        });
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
    use crate::{MemoryEngine, PrevKv, engine::Rows};

    fn store() -> Store<MemoryEngine> {
        let mut store = Store::open(MemoryEngine::default(), StoreOptions::default());
        store.bootstrap(Membership {
            version: LARGE_FROM,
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
    fn pages_of_a_long_ring_have_each_event_once_with_what_it_replaced() {
        let mut store = store();
        for bytes in 0..3000 {
            apply(&mut store, put("k", bytes));
        }
        let (view, range) = (store.view(), KeyRange::new("k".into(), Bytes::new()));
        let (mut next, mut pages, mut replaced) = (3, 0, Vec::new());
        while next <= view.revision() {
            let page = view.events_in_memory(&range, next, usize::MAX, PrevKv::With);
            let page = page.expect("the ring has it").expect("it is kept");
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
    fn no_view_keeps_what_was_swept() {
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
    fn a_large_value_that_the_compacted_revision_set_and_deleted_is_still_watched() {
        let nested = |request| RequestOp {
            request: Some(Request::RequestTxn(TxnRequest {
                success: vec![RequestOp { request: Some(request) }],
                ..TxnRequest::default()
            })),
        };
        let (Op::Put(set), Op::DeleteRange(deleted)) = (put("k", 10_000), delete("k")) else {
            unreachable!("they are what their names say");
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
    fn a_compaction_frees_the_large_values_that_its_own_revision_replaced() {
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
            // Reading an event whose value is gone would panic.
            view.snapshot.scan(Family::Ev, &[], None).for_each(drop);
            let range = KeyRange::new("k".into(), Bytes::new());
            let first = view.compact_revision().max(1);
            let page = view
                .events(&range, first, usize::MAX, PrevKv::With)
                .expect("it is kept");
            assert!(
                page.events
                    .iter()
                    .all(|event| event.revision > first || event.prev.is_none())
            );
        }
    }
}
