//! A member's simulated process: startup, crashes and Raft event-loop iterations. The logic is the real code
//! (`startup_replay.rs`, `Replica::step`); this module executes its output.

use super::{
    auto::Phase,
    branch::Branch,
    disk::{CrashKind, Recovery},
    engine::SimEngine,
    entries::{Entries, Position},
    members::{MachineRole, voters},
    mutant::Mutant,
    swarm::{MS, US},
    world::{Event, Index, Node, OpId, World, id_of, index_of, trace_event},
    zones::Placements,
};
use dipper_watch::Watchers;
use kv::{Flush, Store, StoreOptions};
use proto::node::Membership;
use replica::{
    Committed, Derived, Input, Install, MemberId, Output, Replica, ReplicaConfig, SnapshotToSend, Time, Watermarks,
    Write,
    limits::TICK,
    log::{EntryId, Log as _},
    log_start_after_install, recover,
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

pub enum LogTask {
    Write(Write),
    Truncate(EntryId),
    Install(Install),
}

pub enum ApplyTask {
    Entries(VecDeque<Committed<OpId>>),
    Checkpoint(u64),
    Forget(EntryId),
    Install(EntryId),
}

/// A running member.
pub struct Process {
    pub replica: Replica<OpId>,
    /// The key-value store. `None` only while entries are being applied.
    pub store: Option<Store<SimEngine>>,
    /// The replica's log, including the entries that are not durable yet.
    pub entries: Entries,
    /// The last term in which this process was leader.
    pub led_term: u64,
    pub born: Time,
    pub inbox: Vec<Input<OpId>>,
    pub turn_is_due: bool,
    /// The time at which an idle Raft thread next wakes up.
    wakes: Time,
    pub log_queue: VecDeque<LogTask>,
    pub log_is_busy: bool,
    pub apply_queue: VecDeque<ApplyTask>,
    pub apply_is_due: bool,
    pub installing: Option<Install>,
    pub flushed: u64,
    /// The flush in progress, if any.
    pub flushing: Option<Flush<SimEngine>>,
    /// Checkpoints by number.
    pub checkpoints: BTreeMap<u64, (EntryId, SimEngine)>,
    /// The watches on this member.
    pub watchers: Watchers,
    pub contexts: BTreeSet<Vec<u8>>,
    /// The time at which the Raft thread was last notified of a membership change.
    pub members_known_at: Time,
    /// The member table that the peer transport uses.
    pub table: Arc<Membership>,
    /// The latest watermarks. The disk is always one update behind.
    watermarks: Option<Watermarks>,
    pub placements: Placements,
}

impl Process {
    fn new(replica: Replica<OpId>, store: Store<SimEngine>, entries: Entries, born: Time) -> Self {
        Self {
            replica,
            entries,
            led_term: 0,
            flushed: store.flushed().index,
            flushing: None,
            watchers: Watchers::new(store.view().revision()),
            table: Arc::clone(store.membership()),
            store: Some(store),
            born,
            inbox: Vec::new(),
            turn_is_due: true,
            wakes: Time::MAX,
            log_queue: VecDeque::new(),
            log_is_busy: false,
            apply_queue: VecDeque::new(),
            apply_is_due: false,
            installing: None,
            checkpoints: BTreeMap::new(),
            contexts: BTreeSet::new(),
            members_known_at: born,
            watermarks: None,
            placements: Placements::default(),
        }
    }

    pub fn store(&self) -> &Store<SimEngine> {
        self.store.as_ref().expect("the store is not used during apply")
    }

    pub fn store_mut(&mut self) -> &mut Store<SimEngine> {
        self.store.as_mut().expect("the store is not used during apply")
    }

    /// Notifies the watchers, as the apply thread does after publishing a `View`.
    pub fn publish(&self) {
        self.watchers.published(&self.store().view());
    }
}

impl World {
    pub fn start(&mut self, index: Index) {
        let node = &self.nodes[index];
        if node.asleep_until > self.now {
            return;
        }
        let is_spare = node.role == MachineRole::Spare && self.auto.is_none();
        if node.process.is_some() || node.is_halted || is_spare || node.full_until > self.now {
            if node.full_until > self.now {
                let wait = node.full_until - self.now;
                self.after(wait, Event::Start(index));
            }
            return;
        }
        if !self.passes_waiting(index) {
            return;
        }
        trace_event!(self, "start {index}");
        let is_first = self.nodes[index].incarnation == 0;
        if !is_first && let Err(why) = self.nodes[index].recover_log(index) {
            assert!(
                self.nodes[index].is_damaged,
                "member {index} refuses to start, though nothing of its disk was damaged: {why}"
            );
            trace_event!(self, "{index} refuses to start: {why}");
            self.judge.refusals += 1;
            if self.auto.is_some() {
                return self.restart_as(index, Phase::Damaged { is_id_readable: true });
            }
            self.nodes[index].is_halted = true;
            return;
        }
        self.nodes[index].finish_installation(&self.judge.branches);
        let disk = &mut self.nodes[index].disk;
        disk.staged.clear();
        let mut recovered = disk.log.recovered().clone();
        let mut store = Store::open(disk.engine.clone(), self.swarm.store);
        let discarded = disk.discarded.clone().filter(|_| store.is_empty());
        let founded = match self.auto {
            Some(_) => self.nodes[index].auto.founded.as_ref(),
            None => (self.nodes[index].role == MachineRole::Founder).then(|| self.judge.tables().at(0)),
        };
        if let Some(table) = founded.filter(|_| store.is_empty() && discarded.is_none()) {
            store.bootstrap((**table).clone());
        }
        if std::mem::take(&mut self.nodes[index].auto.is_chosen) {
            self.continue_alone(index, &mut recovered, &mut store);
        }
        let config = self.replica_config(index);
        let reader = self.nodes[index].disk.log.reader();
        let replica = match discarded {
            Some(log) => Ok(Replica::without_state(&config, (&recovered, log), reader, &store)),
            None => recover(&config, &recovered, reader, &mut store, |store, entries| {
                self.checked_apply(index, store, entries, &[]);
            }),
        };
        let mut replica = replica.unwrap_or_else(|why| panic!("member {index}: {why}"));
        replica.restore_watermarks(self.nodes[index].disk.watermarks.clone());
        self.nodes[index].auto.voters = voters(store.membership());
        self.check_member_table(index, &store);
        let node = &mut self.nodes[index];
        node.incarnation += 1;
        node.paused_until = self.now;
        node.process = Some(Process::new(replica, store, node.durable.entries.clone(), self.now));
        if self.auto.is_none() {
            // The startup may have applied a removal. With automatic membership, the polls find that out.
            let table = Arc::clone(&self.process(index).table);
            self.members_adopted(index, &table);
        }
        self.for_node(index, US, Event::Turn(index));
        self.for_node(index, 100 * MS, Event::Mark(index));
        self.start_pings(index);
    }

    fn replica_config(&mut self, index: Index) -> ReplicaConfig {
        ReplicaConfig {
            id: MemberId(id_of(index)),
            election_ticks: self.swarm.election.div_duration_f32(TICK).round() as usize,
            heartbeat_ticks: self.swarm.heartbeat.div_duration_f32(TICK).round() as usize,
            derived: match self.swarm.topology {
                Some(_) => Derived::ElectionTimeoutAndHeartbeat,
                None => Derived::Nothing,
            },
            catch_up_entries: self.swarm.catch_up,
            queue_bytes: self.swarm.queue_bytes,
            checks_members: true,
            seed: self.rng.number(),
            logger: slog::Logger::root(slog::Discard, slog::o!()),
        }
    }

    /// Stops the process and applies the effects on its disk.
    pub fn go_down(&mut self, index: Index, how: CrashKind) {
        if std::mem::take(&mut self.nodes[index].auto.is_waiting) {
            self.nodes[index].life += 1;
        }
        if self.nodes[index].process.is_none() {
            return;
        }
        trace_event!(self, "{index} goes down: {how:?}");
        self.judge.crashes += 1;
        let chance = self.rng.pick(&[0, 300, 700, 1000]);
        let rng = &mut self.rng;
        let node = &mut self.nodes[index];
        node.life += 1;
        node.process = None;
        node.parked.clear();
        node.paused_until = Time::ZERO;
        node.disk.go_down(how, || rng.permille(chance));
        if self.mutant == Mutant::SyncIsLost {
            node.disk.lose_everything();
        }
        self.fail_pending_requests(index);
        self.drop_watch_streams(index);
        if how == CrashKind::Killed {
            self.notify_peers_of_exit(index);
        }
    }

    /// Runs one iteration of the Raft event loop, if there is input to process or a timer is due.
    pub fn turn(&mut self, index: Index) {
        let local = self.local(index);
        let renewals = self.renewals_in_inbox(index);
        let must_fence = self.receives_proof_of_rollback(index);
        let process = self.process(index);
        process.turn_is_due = false;
        let is_awake = !process.inbox.is_empty() || local >= process.replica.idle().until;
        let output = is_awake.then(|| {
            let inputs = std::mem::take(&mut process.inbox);
            process.replica.step(local, inputs)
        });
        assert!(
            !must_fence || process.replica.status().rollbacks > 0,
            "member {index} ignores the proof that its disk was rolled back"
        );
        let until = process.replica.idle().until;
        if until < process.wakes || process.wakes <= local {
            process.wakes = until;
            // Wait slightly longer than `wait`, so that the deadline has passed even if the member's clock runs slow.
            let wait = until.saturating_sub(local);
            self.for_node(index, wait + wait / 500 + US, Event::Turn(index));
        }
        if let Some(output) = output {
            self.track_entries(index, &output);
            self.check_status(index, &output.frames);
            self.check_matched(index);
            self.count_placements(index, output.members.as_deref());
            self.renewals_arrived(index, renewals);
            self.execute_output(index, output);
        }
    }

    /// Updates the record of the replica's log.
    fn track_entries(&mut self, index: Index, output: &Output<OpId>) {
        let Node { process, disk, .. } = &mut self.nodes[index];
        let entries = &mut process.as_mut().expect("the member has just stepped").entries;
        for write in &output.writes {
            entries.write(&write.group.entries);
        }
        let Some(Install { at, group, .. }) = &output.install else {
            return self.check_lineage(index);
        };
        // The replica may hold back later entries until its next output, so the lineage is checked then.
        let staged = disk.staged.get(at).expect("the snapshot to install is staged");
        *entries = self.judge.branches[staged.branch()].entries.up_to(at.index);
        entries.write(&group.entries);
    }

    fn execute_output(&mut self, index: Index, output: Output<OpId>) {
        self.check_committed(index, &output.committed);
        for frame in output.frames {
            self.send(index, frame);
        }
        self.check_contexts(index);
        if let Some(stored) = output
            .watermarks
            .and_then(|latest| self.process(index).watermarks.replace(latest))
        {
            self.nodes[index].disk.watermarks = stored;
        }
        if let Some(table) = output.members {
            self.members_adopted(index, &table);
        }
        let process = self.process(index);
        process.log_queue.extend(output.writes.into_iter().map(LogTask::Write));
        if !output.committed.is_empty() {
            process
                .apply_queue
                .push_back(ApplyTask::Entries(output.committed.into()));
        }
        for (op, answer) in output.answers {
            self.answered(index, op, answer);
        }
        let process = self.process(index);
        process.log_queue.extend(output.truncate.map(LogTask::Truncate));
        process
            .apply_queue
            .extend(output.make_checkpoint.map(ApplyTask::Checkpoint));
        for checkpoint in output.remove_checkpoints {
            process.checkpoints.remove(&checkpoint);
        }
        for snapshot in output.send_snapshots {
            self.send_snapshot(index, snapshot);
        }
        let process = self.process(index);
        process.log_queue.extend(output.install.map(LogTask::Install));
        process
            .apply_queue
            .extend(output.discard_snapshots.into_iter().map(ApplyTask::Forget));
        self.kick(index);
    }

    fn send_snapshot(&mut self, from: Index, snapshot: SnapshotToSend) {
        let SnapshotToSend {
            to,
            checkpoint,
            at,
            message,
        } = snapshot;
        let found = self.process(from).checkpoints.get(&checkpoint);
        let (made, image) = found.cloned().expect("the checkpoint exists");
        assert_eq!(at, made, "the checkpoint is for another entry");
        let delay = self.rng.between(MS, 300 * MS);
        trace_event!(self, "{from} sends {to} a snapshot at {at:?}");
        let to = index_of(to.0);
        self.after(
            delay + 3 * self.latency(from, to),
            Event::Snapshot {
                from,
                to,
                at,
                image,
                message,
            },
        );
    }

    /// Wakes the log and apply threads if they have queued work.
    pub fn kick(&mut self, index: Index) {
        let Some(process) = self.nodes[index].process.as_mut() else {
            return;
        };
        if !process.log_is_busy && !process.log_queue.is_empty() {
            process.log_is_busy = true;
            let delay = self.rng.between(US, 50 * US);
            self.for_node(index, delay, Event::Log(index));
        }
        let process = self.process(index);
        if !process.apply_is_due && !process.apply_queue.is_empty() {
            process.apply_is_due = true;
            let most = if self.is_faulty {
                self.swarm.apply
            } else {
                self.swarm.healthy_apply
            };
            let delay = self.rng.between(US, most) + self.checkpoint_cost(index);
            self.for_node(index, delay, Event::Apply(index));
        }
    }
}

impl Node {
    /// Returns whether the entry at `position` is durable on this node, or was before a rollback.
    pub fn has_stored(&self, position: Position) -> bool {
        let mut logs = self.forgotten.iter().chain([&self.durable]);
        logs.any(|log| log.entries.holds(position))
    }

    /// Recovers the log and checks it against the record of durable writes.
    fn recover_log(&mut self, index: Index) -> Result<(), String> {
        match self.disk.recover() {
            Recovery::Damaged(why) => Err(why),
            Recovery::Log(found) => {
                let covered = found
                    .install_intent
                    .as_ref()
                    .map_or(found.last.index, |intent| intent.index.max(found.last.index));
                let applied = |engine: &SimEngine| Store::open(engine.clone(), StoreOptions::default()).applied();
                if self.is_damaged && applied(&self.disk.engine).index > covered {
                    let state = applied(&self.disk.engine);
                    return Err(format!(
                        "the state has applied {state:?}, the log ends at {:?}",
                        found.last
                    ));
                }
                self.durable.check_found(index, &found, &self.disk.log.reader());
                Ok(())
            }
        }
    }

    /// Completes an interrupted snapshot installation: switches the key-value store to the snapshot, then resets the
    /// log.
    fn finish_installation(&mut self, branches: &[Branch]) {
        let Some((at, hard_state)) = log_start_after_install(self.disk.log.recovered()) else {
            return;
        };
        let staged = self.disk.staged.get(&at);
        self.disk.engine = staged.expect("the snapshot being installed is staged").crash();
        self.disk.reset(at, &hard_state);
        self.disk.log.crash(0);
        let source = &branches[self.disk.engine.branch()];
        self.durable.reset(&source.entries, at, &hard_state);
    }
}
