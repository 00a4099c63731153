//! The replica's step function, which passes inputs to raft-rs and turns its `Ready`s into an output.
//!
//! A step handles the elapsed ticks and then every input. Next, it turns waiting writes into entries, and waiting reads
//! into one `ReadIndex` round. Finally it drains raft-rs's `Ready`s. New entries are added to the in-memory `LogView`
//! immediately, and are passed to the log thread for the fsync (`advance_append_async`). Messages that promise
//! durability wait for `Input::Persisted`. The leader sends its appends before its own fsync.

use std::{collections::VecDeque, sync::Arc};

use kv::{Store, engine::Engine};
use proto::{Error, node::Command};
use raft::{RawNode, StateRole};

use slog::Logger;

use super::{
    Answer, Input, Outgoing, Output, RaftStatus, Role, Time,
    campaign::Yields,
    checkpoints::Checkpoints,
    config::QueueBytes,
    flow_control::Windows,
    leadership::LeadershipState,
    lessor::Lessor,
    members::{Members, conf_state},
    pending::{Failed, Pending, Waiting},
    placement::Placement,
    proposals::{BatchDelay, FromPeer},
    reads::{Read, ReadKind, ReadOrigin, Reads},
    ready::{OnDisk, Unapplied},
    renewals::UnappliedLeases,
    retention::Retention,
    rollback::Rollback,
    round_trips::RoundTrips,
    snapshot::Snapshots,
    storage::{LogView, start_of},
    succession::Vacancy,
    ticks::Ticks,
    timing::{Derived, Timing},
};
use crate::{
    limits,
    log::{LogReader, Recovered},
};

/// The configuration of a replica.
pub struct ReplicaConfig {
    pub id: u64,
    /// Election timeout, in ticks of [`limits::TICK`].
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    /// Which of the two values above are only minimums, to be raised on a slow network.
    pub derived: Derived,
    /// Number of already applied entries kept for lagging members.
    pub catch_up_entries: u64,
    pub queue_bytes: QueueBytes,
    /// Whether to reject membership changes that would leave no reachable quorum.
    pub checks_members: bool,
    /// Seed for election timeouts, request IDs and checkpoint numbers. A real member picks a new seed at every start,
    /// whereas the simulator uses fixed seeds.
    pub seed: u64,
    pub logger: Logger,
}

/// The deterministic core of one member: raft-rs and the pending requests.
#[allow(clippy::struct_excessive_bools)] // The flags are independent.
pub struct Replica<W, R: LogReader> {
    pub(super) id: u64,
    pub(super) raw: RawNode<LogView<R>>,
    pub(super) pending: Pending<W>,
    pub(super) reads: Reads<W>,
    pub(super) lessor: Lessor,
    pub(super) unapplied_leases: UnappliedLeases,
    /// Number of ticks for which lease expiry stays paused after a process stall.
    pub(super) expiry_pause_ticks: u32,
    pub(super) members: Members,
    pub(super) checks_members: bool,
    pub(super) rollback: Rollback,
    pub(super) snapshots: Snapshots,
    pub(super) checkpoints: Checkpoints,
    pub(super) windows: Windows,
    pub(super) retention: Retention,
    /// Whether forwarding is paused until the next tick, because a request could not be sent to the leader.
    pub(super) forwards_pause: bool,
    pub(super) unapplied: Unapplied,
    pub(super) frames: Vec<Outgoing>,
    /// Forwarded writes that wait to be batched.
    pub(super) from_peers: VecDeque<FromPeer>,
    pub(super) batch_delay: BatchDelay,
    pub(super) answers: Vec<(W, Answer)>,
    pub(super) status: RaftStatus,
    next_request: u64,
    next_context: u64,
    pub(super) seed: u64,
    /// The configured timing. Timeouts of the disk scale with it.
    pub(super) flags: Timing,
    /// The timing in effect. Timeouts of the network scale with it.
    pub(super) timing: Timing,
    pub(super) derived: Derived,
    pub(super) round_trips: RoundTrips,
    pub(super) yields: Yields,
    pub(super) placement: Placement,
    pub(super) catch_up_entries: u64,
    pub(super) queue_bytes: QueueBytes,
    /// Whether a full queue held back writes in the last step. A commit later in that step may have made space, so the
    /// next `Input::Applied` must not be deferred.
    pub(super) was_throttled: bool,
    pub(super) is_short_of_space: bool,
    pub(super) wall_clock_ms: u64,
    pub(super) disk: OnDisk,
    pub(super) announced_commit: u64,
    pub(super) leaders: LeadershipState<W>,
    /// Whether the response to the last heartbeat was skipped.
    pub(super) skipped_heartbeat_reply: bool,
    pub(super) now: Time,
    pub(super) ticks: Ticks,
}

impl<W, R: LogReader> Replica<W, R> {
    /// Creates a replica from its log and state. The log must already be replayed (see `recovery.rs`).
    pub fn new<E: Engine>(config: &ReplicaConfig, found: &Recovered, reader: R, store: &Store<E>) -> Self {
        let applied = store.applied().index;
        let timing = Timing::from_ticks(config.heartbeat_ticks, config.election_ticks);
        let members = Members::new(Arc::clone(store.membership()), applied, timing.peer_silence_max());
        let mut start = start_of(found, conf_state(&members.table.members));
        // The commit index is persisted lazily, but an applied entry is certainly committed.
        start.hard_state.commit = start.hard_state.commit.max(applied);
        let hard_state = start.hard_state.clone();
        let raft_config = config.raft(applied);
        let view = LogView::new(reader, start, config.queue_bytes.log_cache);
        let raw = RawNode::new(&raft_config, view, &config.logger)
            .expect("the configuration was checked, and the log view answers initial_state");
        let mut lessor = Lessor::default();
        let leases = store.view().lease_rows();
        let leases: Vec<(i64, i64)> = leases.iter().map(|lease| (lease.id, lease.ttl)).collect();
        lessor.replace(&leases, Time::ZERO);
        let is_alone = conf_state(&members.table.members).voters == [config.id];
        let leaders = LeadershipState {
            vacancy: is_alone.then(|| Vacancy::new(raw.raft.term, Time::ZERO, 1, timing)),
            last_elected: (0, raw.raft.term),
            ..LeadershipState::default()
        };
        Self {
            id: config.id,
            raw,
            pending: Pending::default(),
            reads: Reads::at_boot(),
            lessor,
            unapplied_leases: UnappliedLeases::default(),
            expiry_pause_ticks: 0,
            members,
            checks_members: config.checks_members,
            rollback: Rollback::default(),
            snapshots: Snapshots::default(),
            checkpoints: Checkpoints::new(config.seed >> 1),
            windows: Windows::new(),
            retention: Retention::default(),
            forwards_pause: false,
            unapplied: Unapplied::behind(applied),
            frames: Vec::new(),
            from_peers: VecDeque::new(),
            batch_delay: BatchDelay::default(),
            answers: Vec::new(),
            status: RaftStatus::default(),
            next_request: config.seed,
            next_context: 0,
            seed: config.seed,
            flags: timing,
            timing,
            derived: config.derived,
            round_trips: RoundTrips::default(),
            yields: Yields::default(),
            placement: Placement::default(),
            catch_up_entries: config.catch_up_entries,
            queue_bytes: config.queue_bytes,
            was_throttled: false,
            is_short_of_space: false,
            wall_clock_ms: 0,
            disk: OnDisk::new(hard_state),
            announced_commit: 0,
            leaders,
            skipped_heartbeat_reply: false,
            now: Time::ZERO,
            ticks: Ticks::new(),
        }
    }

    /// Handles everything that happened since the last step and returns the resulting actions. `now` must not decrease.
    pub fn step(&mut self, now: Time, inputs: impl IntoIterator<Item = Input<W>>) -> Output<W> {
        self.now = self.now.max(now);
        let late = now.saturating_sub(self.ticks.next());
        if late >= limits::STALL_THRESHOLD {
            self.handle_stall(late);
        }
        // Handle ticks before inputs, so that a vote request is checked against an up-to-date election timer.
        for _ in 0..self.ticks.take(now) {
            self.handle(now, Input::Tick);
        }
        for input in inputs {
            self.handle(now, input);
        }
        let output = self.take_output();
        self.ticks.plan(self.idle_ticks());
        output
    }

    pub(super) fn handle(&mut self, now: Time, input: Input<W>) {
        self.now = self.now.max(now);
        match input {
            Input::Tick => self.tick(),
            Input::GiveUp => self.expire(Time::MAX),
            Input::Propose {
                command,
                waiter,
                deadline,
            } => self.propose(command, waiter, deadline),
            Input::Read { waiter, deadline } => self.read(ReadKind::Index, waiter, deadline),
            Input::LeaseRenew { ids, waiter, deadline } => self.read(ReadKind::Renew(ids), waiter, deadline),
            Input::LeaseRemaining { id, waiter, deadline } => self.read(ReadKind::Remaining(id), waiter, deadline),
            Input::MoveLeader {
                target,
                waiter,
                deadline,
            } => self.move_leader(target, waiter, deadline),
            Input::Frame { from, frame } => self.frame(self.now, from, frame),
            Input::RoundTrip { peer, time } => self.round_trips.record(peer, time, self.now),
            Input::NotForwarded { request } => {
                self.pending.not_done(request);
                self.forwards_pause = true;
            }
            Input::Unreachable { member } => self.unreachable(member),
            Input::Gone { member } => self.gone(member),
            Input::Persisted { number } => self.persisted(number),
            Input::Applied {
                index,
                lease_changes,
                members,
            } => {
                if let Some(members) = members {
                    self.members_changed(index, members);
                }
                for change in &lease_changes {
                    self.lessor.change(change, self.now);
                }
                self.applied(index);
            }
            Input::Flushed { applied } => self.disk.flushed = self.disk.flushed.max(applied),
            Input::SnapshotMade { at, members } => self.snapshot_made(at, &members),
            Input::SnapshotSent { to, ok } => self.snapshot_sent(to, ok),
            Input::SnapshotArrived { from, message } => self.snapshot_arrived(self.now, from, &message),
            Input::Installed {
                number,
                index,
                leases,
                members,
            } => {
                self.snapshots.installing = self.snapshots.installing.filter(|last| *last > number);
                self.persisted(number);
                self.lessor.replace(&leases, self.now);
                self.members_changed(index, members);
                self.applied(index);
            }
        }
    }

    /// Sets whether disk space is low. While it is, no entries are kept for lagging members.
    pub fn set_short_of_space(&mut self, is_short: bool) {
        self.is_short_of_space = is_short;
    }

    /// Sets the wall-clock time in Unix milliseconds. It is recorded in proposed entries and affects no decision.
    pub fn set_wall_clock(&mut self, ms: u64) {
        self.wall_clock_ms = ms;
    }

    /// Returns the number of entries to keep for lagging members.
    pub(super) fn catch_up_entries(&self) -> u64 {
        if self.is_short_of_space {
            0
        } else {
            self.catch_up_entries
        }
    }

    pub(super) fn take_output(&mut self) -> Output<W> {
        self.notice_leader();
        self.send_backlogs();
        self.expire_leases();
        self.propose_waiting();
        self.change_members();
        self.forward_waiting();
        self.dispatch_waiting_reads(self.now);
        let mut output = Output {
            frames: Vec::new(),
            writes: Vec::new(),
            committed: Vec::new(),
            answers: Vec::new(),
            truncate: None,
            send_snapshots: Vec::new(),
            remove_checkpoints: Vec::new(),
            make_checkpoint: None,
            install: None,
            discard_snapshots: Vec::new(),
            members: self.members.take_changed_table(),
            watermarks: self.rollback.take_changed(),
        };
        // Stop after a snapshot installation. Later writes must wait for the next output, so that they run after it.
        while self.raw.has_ready() && output.install.is_none() {
            let ready = self.raw.ready();
            self.take_ready(ready, &mut output);
        }
        self.announce_commit(&mut output);
        self.persist_commit_if_idle(&mut output);
        self.notice_leader();
        output.truncate = self.truncate();
        output.send_snapshots = self.snapshots_to_send();
        if self.raw.store().take_snapshot_wanted().is_some() {
            output.make_checkpoint = self.checkpoints.begin();
        }
        output.remove_checkpoints = self.checkpoints.take_unneeded();
        output.discard_snapshots = self.take_stale_snapshots();
        output.frames = std::mem::take(&mut self.frames);
        output.answers = std::mem::take(&mut self.answers);
        self.note_status();
        output
    }

    /// Returns the status as of the last step.
    pub fn status(&self) -> &RaftStatus {
        &self.status
    }

    pub(super) fn leader(&self) -> u64 {
        self.raw.raft.leader_id
    }

    pub(super) fn now(&self) -> Time {
        self.now
    }

    pub(super) fn leads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    pub(super) fn fail(&mut self, failed: Vec<Failed<W>>) {
        self.status.proposals_failed += failed.len() as u64;
        self.answers.extend(
            failed
                .into_iter()
                .map(|(waiter, error)| (waiter, Answer::Failed(error))),
        );
    }

    pub(super) fn fail_reads(&mut self, failed: Vec<(W, Error)>) {
        let failed = failed.into_iter();
        self.answers
            .extend(failed.map(|(waiter, error)| (waiter, Answer::Failed(error))));
    }

    pub(super) fn new_request(&mut self) -> u64 {
        self.next_request = self.next_request.wrapping_add(1);
        self.next_request
    }

    pub(super) fn new_context(&mut self) -> Vec<u8> {
        self.next_context += u64::from(!kv::mutants::is("read-context-reused"));
        [self.raw.raft.term.to_be_bytes(), self.next_context.to_be_bytes()].concat()
    }

    /// Returns whether this member may start an election. A member that is installing a snapshot cannot, because raft-rs
    /// would look for unapplied entries that the snapshot has replaced.
    pub(super) fn may_campaign(&self) -> bool {
        self.snapshots.installing.is_none() && !self.status.is_removed && !self.rollback.is_fenced()
    }

    fn tick(&mut self) {
        self.derive_timing();
        self.forwards_pause = false;
        self.tick_timers();
        self.campaign_if_due();
        self.announce_watermark();
        self.check_disk_stall();
        self.check_apply_stall();
        self.place_leader();
        self.expire(self.now);
        self.abandon_if_leaderless();
        self.resend_reads();
        self.renew_ahead_of_apply();
        self.expiry_pause_ticks = self.expiry_pause_ticks.saturating_sub(1);
        // Fail the writes that were forwarded to a former leader only when a new leader is known. Otherwise the
        // clients' retries might go to the former leader again.
        if self.leader() != 0 {
            let before = self
                .now
                .saturating_sub(self.timing.scaled(limits::FORMER_LEADER_SILENCE));
            let failed = self.pending.expire_in_doubt(before, self.raw.raft.term);
            self.fail(failed);
        }
    }

    /// Fails the requests whose deadline is at or before `now`.
    fn expire(&mut self, now: Time) {
        let unsent = if self.leader() == 0 {
            Error::NoLeader
        } else {
            Error::Timeout
        };
        let failed = self.pending.expire(now, &unsent);
        self.fail(failed);
        let failed = self.reads.expire(now, self.leader() == 0);
        self.fail_reads(failed);
        for (_, waiter, _) in self.leaders.moves.extract_if(.., |(_, _, deadline)| *deadline <= now) {
            self.answers.push((waiter, Answer::Failed(Error::Timeout)));
        }
    }

    fn propose(&mut self, command: Command, waiter: W, deadline: Time) {
        let behind = self
            .raw
            .raft
            .raft_log
            .committed
            .saturating_sub(self.raw.raft.raft_log.applied);
        if self.pending.waiting() >= limits::PROPOSALS_WAITING_MAX
            || self.pending.waiting_bytes() >= self.queue_bytes.waiting
            || behind > limits::APPLY_GAP_MAX
        {
            self.fail(vec![(waiter, Error::RequestTooManyRequests)]);
            return;
        }
        self.pending.wait(Waiting {
            command,
            waiter,
            deadline,
        });
    }

    fn read(&mut self, question: ReadKind, waiter: W, deadline: Time) {
        self.extend_on_arrival(&question);
        if self.reads.is_full_for(&question) {
            self.answers
                .push((waiter, Answer::Failed(Error::RequestTooManyRequests)));
            return;
        }
        self.reads.waiting.push_back(Read {
            question,
            origin: ReadOrigin::Local(waiter),
            since: self.now,
            deadline,
        });
    }

    fn unreachable(&mut self, member: u64) {
        self.raw.report_unreachable(member);
        self.leaders.unheard = member;
        let failed = self.pending.lost(member, self.now);
        self.fail(failed);
        self.reads.connection_lost(member);
    }

    pub(super) fn voters(&self) -> Vec<u64> {
        let mut voters: Vec<u64> = self.raw.raft.prs().conf().voters().ids().iter().collect();
        voters.sort_unstable();
        voters
    }

    fn note_status(&mut self) {
        let (voters, learners) = (self.voters(), self.learners());
        self.status.awaits_transfer = self.awaits_transfer();
        let raft = &self.raw.raft;
        let status = &mut self.status;
        status.role = match raft.state {
            StateRole::Follower => Role::Follower,
            StateRole::PreCandidate => Role::PreCandidate,
            StateRole::Candidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        };
        status.is_fenced = self.rollback.is_fenced();
        status.term = raft.term;
        status.leader = raft.leader_id;
        status.last_index = raft.raft_log.last_index();
        status.committed = raft.raft_log.committed;
        status.applied = raft.raft_log.applied;
        status.unapplied_bytes = self.unapplied.bytes;
        status.truncated = self.raw.store().truncated().index;
        status.voters = voters;
        status.learners = learners;
        status.proposals_waiting = self.pending.waiting();
        status.proposals_sent = self.pending.sent();
        status.reads_waiting = self.reads.open();
    }
}
