//! Models of the log and apply threads in `driver/log.rs` and `driver/apply.rs`. Queued writes share one write and one
//! fsync. The apply thread applies committed entries in batches, responds to the waiting clients, and flushes the
//! key-value store periodically.

use super::{
    digests::outcome_hash,
    disk::CrashKind,
    engine::SimEngine,
    member::{ApplyTask, LogTask},
    mutant::Mutant,
    swarm::{MS, US},
    world::{Event, Index, World, trace_event},
    zones::Slowness,
};
use kv::{LeaseChange, LogEntry, Store, engine::Engine as _};
use prost::Message as _;
use proto::node::CommandBatch;
use replica::{
    Committed, Input,
    log::{EntryId, InstallIntent, LogWrite},
};
use std::sync::Arc;

impl World {
    pub fn log(&mut self, index: Index) {
        let process = self.process(index);
        let (mut groups, mut number) = (Vec::new(), 0);
        while let Some(LogTask::Write(_)) = process.log_queue.front() {
            let Some(LogTask::Write(write)) = process.log_queue.pop_front() else {
                break;
            };
            number = write.number;
            groups.push(write.group);
        }
        if number > 0 {
            self.write(index, groups, number);
            return;
        }
        match self.process(index).log_queue.pop_front() {
            Some(LogTask::Truncate(to)) => {
                let node = &mut self.nodes[index];
                node.disk.truncate(to);
                node.durable.truncate(to.index);
            }
            Some(LogTask::Install(install)) => {
                let EntryId { index: at, term } = install.at;
                let directory = format!("state-{at}-{term}");
                let intent = InstallIntent {
                    index: at,
                    term,
                    directory,
                };
                let node = &mut self.nodes[index];
                node.disk.set_intent(Some(intent));
                let process = self.process(index);
                process.apply_queue.push_back(ApplyTask::Install(install.at));
                process.installing = Some(install);
                // The log thread stays busy until the apply thread has switched the key-value store to the snapshot.
                self.kick(index);
                return;
            }
            _ => {}
        }
        self.process(index).log_is_busy = false;
        self.kick(index);
    }

    fn write(&mut self, index: Index, groups: Vec<LogWrite>, number: u64) {
        let delay = if self.nodes[index].slow_until > self.now {
            self.rng.between(50 * MS, 900 * MS)
        } else if let Some(Slowness::Disk(ms)) = self.nodes[index].slowness
            && groups.iter().any(|group| group.hard_state.is_some())
        {
            // The write may have to wait for an fsync of MARK.
            self.rng.between(ms * MS, 2 * ms * MS)
        } else {
            let sync = if self.is_faulty { self.swarm.sync } else { US * 200 };
            self.rng.between(20 * US, sync.max(50 * US))
        };
        trace_event!(self, "{index} writes up to {number} in {delay:?}");
        let node = &mut self.nodes[index];
        node.disk.write(&groups);
        node.durable.pending = groups;
        if node.full_until > self.now {
            // ENOSPC during a write: the process exits, and part of the write may survive.
            self.go_down(index, CrashKind::PowerLost);
            let wait = self.nodes[index].full_until - self.now;
            self.after(wait, Event::Start(index));
            return;
        }
        self.for_node(index, delay, Event::Synced(index, number));
        if self.mutant == Mutant::PersistedBeforeSync {
            self.push(index, Input::Persisted { number });
        }
    }

    pub fn synced(&mut self, index: Index, number: u64) {
        if self.nodes[index].sync_fails {
            self.nodes[index].sync_fails = false;
            if self.mutant == Mutant::SyncRetried {
                // The pages were dropped and marked clean, so the second fsync succeeds without writing.
                self.nodes[index].disk.forget_pending();
            } else {
                self.go_down(index, CrashKind::SyncFailed);
                let down = self.rng.between(10 * MS, 1000 * MS);
                self.after(down, Event::Start(index));
                return;
            }
        }
        let node = &mut self.nodes[index];
        node.disk.sync();
        node.durable.sync();
        if self.mutant != Mutant::PersistedBeforeSync {
            self.push(index, Input::Persisted { number });
        }
        self.process(index).log_is_busy = false;
        self.kick(index);
    }

    /// Advances the durable-index file (MARK). Runs periodically, so that writes do not wait for it.
    pub fn mark(&mut self, index: Index) {
        self.nodes[index].disk.raise_mark();
        self.for_node(index, 100 * MS, Event::Mark(index));
    }

    /// Resets the log after the key-value store was switched to a snapshot.
    pub fn installed(&mut self, index: Index) {
        let process = self.process(index);
        let leases = process.store().view().leases_as_changes();
        let members = Arc::clone(process.store().membership());
        let lineage = process.store().lineage();
        let install = process.installing.take().expect("an installation is in progress");
        let (number, at) = (install.number, install.at);
        let (hard_state, behind) = install.log();
        let node = &mut self.nodes[index];
        node.disk.reset(at, &hard_state);
        let source = &self.judge.branches[node.disk.engine.branch()];
        node.durable.reset(&source.entries, at, &hard_state);
        if let Some(write) = behind {
            node.disk.write(std::slice::from_ref(&write));
            node.durable.pending = vec![write];
            node.disk.sync();
            node.durable.sync();
        }
        self.judge.snapshots += 1;
        self.push(
            index,
            Input::Installed {
                number,
                index: at.index,
                leases,
                members,
                lineage,
            },
        );
        self.process(index).log_is_busy = false;
        self.kick(index);
    }

    pub fn apply(&mut self, index: Index) {
        let stall = self.nodes[index].apply_stalls_until.saturating_sub(self.now);
        if !stall.is_zero() {
            // Check again within 100 ms, because healing the cluster ends the stall early.
            return self.for_node(index, stall.min(100 * MS), Event::Apply(index));
        }
        let slice = 1 + self.rng.below(6) as usize;
        let process = self.process(index);
        process.apply_is_due = false;
        match process.apply_queue.pop_front() {
            Some(ApplyTask::Entries(mut entries)) => {
                let now: Vec<Committed<u64>> = entries.drain(..slice.min(entries.len())).collect();
                if !entries.is_empty() {
                    process.apply_queue.push_front(ApplyTask::Entries(entries));
                }
                self.apply_entries(index, now);
            }
            Some(ApplyTask::Checkpoint(number)) => {
                process.store_mut().flush();
                let at = process.store().applied();
                let at = EntryId {
                    index: at.index,
                    term: at.term,
                };
                let image = process.store().engine().crash();
                process.checkpoints.insert(number, (at, image));
                self.report_flushed(index);
                let members = Arc::clone(self.process(index).store().membership());
                self.push(index, Input::SnapshotMade { at, members });
            }
            Some(ApplyTask::Forget(at)) => drop(self.nodes[index].disk.staged.remove(&at)),
            Some(ApplyTask::Install(at)) => self.install(index, at),
            None => {}
        }
        self.kick(index);
    }

    fn install(&mut self, index: Index, at: EntryId) {
        self.process(index).flushing = None;
        let node = &mut self.nodes[index];
        let staged = node.disk.staged.get(&at);
        node.disk.engine = staged.expect("the snapshot to install is staged").crash();
        let store = Store::open(node.disk.engine.clone(), self.swarm.store);
        let applied = store.applied();
        assert_eq!(
            (applied.index, applied.term),
            (at.index, at.term),
            "the snapshot is not at the announced entry"
        );
        self.check_member_table(index, &store);
        self.check_state(index, at.index, store.view().state_hash());
        let process = self.process(index);
        process.store = Some(store);
        process.flushed = at.index;
        process.publish();
        let delay = self.rng.between(US, 20 * MS);
        self.for_node(index, delay, Event::Installed(index));
    }

    fn apply_entries(&mut self, index: Index, committed: Vec<Committed<u64>>) {
        let entries: Vec<LogEntry> = committed.iter().map(|committed| committed.entry.clone()).collect();
        let mut store = self.process(index).store.take().expect("one apply at a time");
        let table = Arc::clone(store.membership());
        let outcomes = self.checked_apply(index, &mut store, &entries, &committed);
        let has_new_table = !Arc::ptr_eq(&table, store.membership());
        let process = self.process(index);
        process.store = Some(store);
        process.publish();
        let mut lease_changes: Vec<LeaseChange> = Vec::new();
        for (committed, outcome) in committed.into_iter().zip(outcomes) {
            if !committed.waiters.is_empty() {
                let batch = CommandBatch::decode(committed.entry.data.clone()).expect("it was just applied");
                for (offset, op) in committed.waiters {
                    self.written(op, outcome.index, &batch.commands[offset], &outcome.results[offset]);
                }
            }
            lease_changes.extend(outcome.lease_changes);
        }
        let flush = self.rng.below(1000);
        let flush_every = self.swarm.flush_every;
        let process = self.process(index);
        let applied = process.store().applied().index;
        if let Some(begun) = process.flushing.take() {
            begun.run().remove();
            self.report_flushed(index);
        } else if applied - process.flushed >= flush_every || flush < 10 {
            // The flush completes after the next apply, unless a crash comes first.
            process.flushing = Some(process.store_mut().begin_flush());
        } else if flush < 30 {
            // RocksDB also flushes spontaneously.
            process.store().engine().flush();
            self.report_flushed(index);
        }
        let has_changed = has_new_table || entries.iter().any(|entry| entry.changes_members);
        let members = has_changed.then(|| Arc::clone(self.process(index).store().membership()));
        if has_changed {
            self.process(index).members_known_at = self.now;
        }
        let input = Input::Applied {
            index: applied,
            lease_changes,
            members,
        };
        self.push(index, input);
    }

    fn report_flushed(&mut self, index: Index) {
        let process = self.process(index);
        let flushed = process.store().flushed();
        if flushed.index > process.flushed {
            process.flushed = flushed.index;
            let applied = EntryId {
                index: flushed.index,
                term: flushed.term,
            };
            self.push(index, Input::Flushed { applied });
        }
    }

    /// Applies entries, and compares each result with the result on the first member that applied the entry.
    pub fn checked_apply(
        &mut self,
        index: Index,
        store: &mut Store<SimEngine>,
        entries: &[LogEntry],
        committed: &[Committed<u64>],
    ) -> Vec<kv::EntryOutcome> {
        let mut outcomes = Vec::with_capacity(entries.len());
        for (position, entry) in entries.iter().enumerate() {
            // Entries that are replayed after a restart have no waiting clients.
            let waiters = committed.get(position).map_or(&[][..], |committed| &committed.waiters);
            let mut entry = entry.clone();
            if self.mutant == Mutant::EntryIsSkipped && index == 1 && self.rng.permille(5) {
                entry.data = bytes::Bytes::new();
            }
            self.check_entry(index, store, &entry);
            let (revision, table) = (store.view().revision(), Arc::clone(store.membership()));
            let outcome = store
                .apply_and_respond(std::slice::from_ref(&entry), |_| waiters.iter().map(|(at, _)| *at))
                .pop()
                .expect("one outcome for one entry");
            assert_eq!(outcome.index, entry.index);
            assert!(
                outcome.response_bytes == 0 || !waiters.is_empty(),
                "member {index} built responses for entry {}, which no client awaits there",
                entry.index
            );
            if self.is_first(index, entry.index) {
                if entry.changes_members {
                    self.members_changed(index, entry.index, store.membership());
                } else if !Arc::ptr_eq(&table, store.membership()) {
                    self.zones_changed(entry.index, store.membership());
                }
                self.first_applied(index, &entry, &outcome);
            }
            self.check_outcome(index, entry.index, outcome_hash(&outcome));
            self.check_state(index, entry.index, store.state_hash());
            self.check_events(index, store, revision + 1);
            outcomes.push(outcome);
        }
        outcomes
    }
}
