//! One member's Raft state, with named operations on its role, its timers, its log and its configuration.

use std::sync::Arc;

use proto::node::{Command, Lineage, Member, Origin, reconfigure::Change};
use raft::{
    CAMPAIGN_ELECTION, Config, INVALID_ID, RaftState, RawNode, StateRole,
    eraftpb::{ConfChangeType, Entry, Message, MessageType, SnapshotMetadata},
};

use super::{
    codec::{batch_entry, change_entry, conf_change, conf_state, term_start},
    log_view::LogView,
};
use crate::{
    config::{QueueBytes, ReplicaConfig},
    limits,
    log::{EntryId, LogReader, Recovered},
    member_id::MemberId,
    status::Role,
};

/// A raft-rs node and its view of the log.
pub struct Raft {
    pub(super) raw: RawNode<LogView>,
    /// The Unix time that proposed batches record.
    wall_clock_ms: u64,
    /// The log's terms. Its indexes are out of date, so read it through [`Raft::lineage`].
    pub(super) terms: Arc<Lineage>,
    /// The source of the IDs of the terms that this member leads.
    pub(super) seed: u64,
    /// The command for the first entry of the term that this member is about to win.
    pub(super) first_command: Option<Command>,
    /// An index that was once committed, and the first command of a leader that lacks it. Any new term ends this.
    pub(super) if_rolled_back: Option<(u64, Command)>,
}

impl Raft {
    /// Creates the node from its recovered log, and from the `members` and the `applied` entries of its state machine.
    pub fn new(
        config: &ReplicaConfig,
        found: &Recovered,
        reader: impl LogReader,
        members: &[Member],
        applied: Lineage,
    ) -> Self {
        let (applied, terms) = (applied.last_index, extend_with_log(applied, found.last, &reader));
        let mut start = RaftState::new(found.hard_state.clone(), conf_state(members));
        // The commit index is persisted lazily, but an applied entry is certainly committed.
        start.hard_state.commit = start.hard_state.commit.max(applied);
        let view = LogView::new(Box::new(reader), start, found, config.queue_bytes.log_cache);
        Self::with_view(config, view, applied, terms)
    }

    /// Holds the part of `new` that is not generic, so that raft-rs is instantiated in this crate only.
    fn with_view(config: &ReplicaConfig, view: LogView, applied: u64, terms: Lineage) -> Self {
        let raw = RawNode::new(&raft_config(config, applied), view, &config.logger)
            .expect("the configuration was checked, and the log view answers initial_state");
        Self {
            raw,
            wall_clock_ms: 0,
            terms: Arc::new(terms),
            seed: config.seed ^ config.id.0.rotate_left(32),
            first_command: None,
            if_rolled_back: None,
        }
    }

    /// Passes a peer's message to raft-rs.
    pub fn step(&mut self, message: Message) {
        // An error only means that raft-rs ignored the message (unknown sender, dropped proposal).
        drop(self.raw.step(message));
        self.track_terms();
    }

    /// Counts the votes of all voters in this member's campaign. The first entry of its term then holds `command`.
    pub fn win_with(&mut self, command: Option<Command>) {
        let (own, term) = (self.id(), self.term());
        self.first_command = command;
        for voter in self.voters().into_iter().filter(|voter| *voter != own) {
            self.step(Message {
                msg_type: MessageType::MsgRequestVoteResponse,
                from: voter.0,
                to: own.0,
                term,
                ..Message::default()
            });
        }
        self.first_command = None;
    }

    /// Makes this member begin the next term with `command`, if it wins that term without the committed entry `index`.
    pub fn begin_term_if_lacking(&mut self, index: u64, command: Command) {
        self.if_rolled_back = Some((index, command));
    }

    #[cfg(test)]
    pub fn raw(&mut self) -> &mut RawNode<impl raft::Storage + use<>> {
        &mut self.raw
    }
}

/// The role and elections.
impl Raft {
    pub fn id(&self) -> MemberId {
        MemberId(self.raw.raft.id)
    }

    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    pub fn leader(&self) -> Option<MemberId> {
        MemberId::from_raw(self.raw.raft.leader_id)
    }

    pub fn leads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    pub fn role(&self) -> Role {
        match self.raw.raft.state {
            StateRole::Follower => Role::Follower,
            StateRole::PreCandidate => Role::PreCandidate,
            StateRole::Candidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        }
    }

    /// Makes this member a follower without a leader, in `term` or in its current term if that is later.
    pub fn become_follower_in(&mut self, term: u64) {
        self.raw.raft.become_follower(term.max(self.term()), INVALID_ID);
    }

    /// Makes this member a follower without a leader in its current term.
    pub fn become_follower(&mut self) {
        self.become_follower_in(self.term());
    }

    /// Advances the election timer of a member that is not leader. After `timeout_ticks`, a voter that
    /// `may_campaign` does so, and any other member forgets its leader. While it names a dead leader, a member would
    /// ignore vote requests and pass for healthy.
    pub fn tick_election_timer(&mut self, timeout_ticks: usize, may_campaign: bool) {
        self.raw.raft.set_randomized_election_timeout(timeout_ticks);
        if may_campaign && self.raw.raft.promotable() {
            self.raw.tick();
        } else {
            self.raw.raft.election_elapsed += 1;
            if self.raw.raft.pass_election_timeout() && self.leader().is_some() {
                self.become_follower();
            }
        }
        self.track_terms();
    }

    pub fn election_elapsed_ticks(&self) -> usize {
        self.raw.raft.election_elapsed
    }

    /// Restarts the election timer, unless this member is leader.
    pub fn restart_election_timer(&mut self) {
        self.rewind_election_timer(usize::MAX);
    }

    /// Sets the election timer back by up to `ticks`, unless this member is leader.
    pub fn rewind_election_timer(&mut self, ticks: usize) {
        if !self.leads() {
            self.raw.raft.election_elapsed = self.election_elapsed_ticks().saturating_sub(ticks);
        }
    }

    /// Starts a pre-vote if this member is a voter.
    pub fn campaign(&mut self) {
        if self.raw.raft.promotable() {
            // An error means that raft-rs cannot campaign yet.
            let _ = self.raw.campaign();
            self.track_terms();
        }
    }

    /// Starts an election in `term` without a pre-vote. Every committed entry must be applied.
    pub fn campaign_in(&mut self, term: u64) {
        self.become_follower_in(term - 1);
        self.raw.raft.campaign(CAMPAIGN_ELECTION);
        self.track_terms();
    }

    /// Passes a pre-vote request to raft-rs, and returns whether it was granted.
    pub fn step_pre_vote(&mut self, request: Message) -> bool {
        let queued = self.raw.raft.msgs.len();
        self.step(request);
        self.raw.raft.msgs.get(queued).is_some_and(|response| !response.reject)
    }

    /// Returns whether raft-rs has restarted this leader's election timer since the last call, as it does when a
    /// transfer starts. Leaves the timer at 1 tick, which makes raft-rs refuse vote requests.
    pub fn take_timer_restart(&mut self) -> bool {
        std::mem::replace(&mut self.raw.raft.election_elapsed, 1) == 0
    }

    /// Steps down unless a quorum has been active since the last call.
    pub fn check_quorum(&mut self) {
        let mut check = Message::default();
        check.set_msg_type(MessageType::MsgCheckQuorum);
        // This local message cannot fail.
        let _ = self.raw.raft.step(check);
    }

    pub fn send_heartbeats(&mut self) {
        self.raw.ping();
    }

    /// Returns the target of the leadership transfer that is running.
    pub fn transferee(&self) -> Option<MemberId> {
        self.raw.raft.lead_transferee.map(MemberId)
    }

    pub fn transfer_leader(&mut self, target: MemberId) {
        self.raw.transfer_leader(target.0);
    }

    /// Tells `target` again to campaign, if a transfer to it is running and it has the whole log. raft-rs tells it only
    /// once, and a member ignores that while it has a membership change to apply, such as its own promotion.
    pub fn repeat_transfer(&mut self, target: MemberId) {
        let raft = &mut self.raw.raft;
        let matched = raft.prs().get(target.0).map(|progress| progress.matched);
        if raft.lead_transferee == Some(target.0) && matched == Some(raft.raft_log.last_index()) {
            raft.send_timeout_now(target.0);
        }
    }

    pub fn abort_transfer(&mut self) {
        self.raw.raft.abort_leader_transfer();
    }
}

/// The log.
impl Raft {
    pub fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    pub fn last_term(&self) -> u64 {
        self.raw.raft.raft_log.last_term()
    }

    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.raw.raft.raft_log.term(index).ok()
    }

    pub fn persisted(&self) -> u64 {
        self.raw.raft.raft_log.persisted
    }

    pub fn committed(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    pub fn applied(&self) -> u64 {
        self.raw.raft.raft_log.applied
    }

    pub fn has_committed_in_term(&self) -> bool {
        self.raw.raft.commit_to_current_term()
    }

    pub fn has_applied_in_term(&self) -> bool {
        self.raw.raft.apply_to_current_term()
    }

    pub fn uncommitted_bytes(&self) -> usize {
        self.raw.raft.uncommitted_size()
    }

    /// Returns the entries that raft-rs has handed out for writing.
    pub fn log(&self) -> &LogView {
        self.raw.store()
    }

    /// Drops the entries up to and including `index` from the log view, and returns the last of them.
    pub fn truncate(&mut self, index: u64) -> EntryId {
        let term = raft::Storage::term(self.log(), index).expect("the entry lies between the first and the last");
        let to = EntryId { index, term };
        self.raw.mut_store().truncate(to);
        to
    }

    pub fn set_wall_clock(&mut self, ms: u64) {
        self.wall_clock_ms = ms;
    }

    /// Appends one entry with `command` and returns its ID, or `None` if raft-rs drops the proposal.
    pub fn propose(&mut self, command: Command) -> Option<EntryId> {
        self.propose_batch(vec![command], Vec::new())
    }

    /// Like [`Self::propose`], for the writes of clients.
    pub fn propose_batch(&mut self, commands: Vec<Command>, origins: Vec<Origin>) -> Option<EntryId> {
        self.append(batch_entry(commands, origins, self.wall_clock_ms))
    }

    /// Like [`Self::propose`], for an entry without commands.
    pub fn propose_empty(&mut self) -> Option<EntryId> {
        self.append(Entry::default())
    }

    fn append(&mut self, entry: Entry) -> Option<EntryId> {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.id().0;
        message.mut_entries().push(entry);
        // Bypass `RawNode`, which rejects `MsgPropose` as a message from the network.
        self.raw.raft.step(message).ok()?;
        Some(EntryId {
            index: self.last_index(),
            term: self.term(),
        })
    }

    /// Starts a `ReadIndex` round, and returns whether raft-rs has accepted it.
    pub fn read_index(&mut self, context: Vec<u8>) -> bool {
        let rounds = |raw: &RawNode<LogView>| raw.raft.pending_read_count() + raw.raft.ready_read_count();
        let before = rounds(&self.raw);
        self.raw.read_index(context);
        rounds(&self.raw) > before
    }

    /// Offers lagging peers a snapshot that ends at entry `at` and has `members`.
    pub fn offer_snapshot(&mut self, at: EntryId, members: &[Member]) {
        let mut metadata = SnapshotMetadata {
            index: at.index,
            term: at.term,
            ..SnapshotMetadata::default()
        };
        metadata.set_conf_state(conf_state(members));
        self.raw.mut_store().set_snapshot(Some(metadata));
    }

    pub fn withdraw_snapshot(&mut self) {
        self.raw.mut_store().set_snapshot(None);
    }

    /// Returns whether raft-rs has accepted a snapshot that no `Ready` has handed out yet.
    pub fn has_accepted_snapshot(&self) -> bool {
        let snapshot = self.raw.snap();
        snapshot.is_some_and(|snapshot| snapshot.get_metadata().index > 0)
    }
}

/// The configuration.
impl Raft {
    /// Returns the voters in ascending order.
    pub fn voters(&self) -> Vec<MemberId> {
        let mut voters: Vec<_> = self.raw.raft.prs().conf().voters().ids().iter().map(MemberId).collect();
        voters.sort_unstable();
        voters
    }

    /// Returns whether the log may hold a configuration change that is not applied yet.
    pub fn has_pending_change(&self) -> bool {
        self.raw.raft.has_pending_conf()
    }

    /// Like [`Self::propose`], for a `command` that makes the configuration change `change`.
    pub fn propose_change(&mut self, command: &Command, change: &Change) -> Option<EntryId> {
        if kv::mutants::is("changes-overlap") {
            self.raw.raft.pending_conf_index = 0;
        }
        let id = self.append(change_entry(command, change))?;
        // raft-rs silently turns a change that it rejects into an empty entry.
        assert_eq!(
            self.raw.raft.pending_conf_index, id.index,
            "raft-rs rejected a membership change that passed the checks"
        );
        Some(id)
    }

    /// Makes the configuration match `members`. A lagging member may need several changes.
    pub fn reconfigure(&mut self, members: &[Member]) {
        let wanted = conf_state(members);
        let known = self.raw.raft.prs().conf().to_conf_state();
        let add_learner = if kv::mutants::is("learner-votes") {
            ConfChangeType::AddNode
        } else {
            ConfChangeType::AddLearnerNode
        };
        // Apply one change at a time, additions before removals, so that there is always a voter.
        let mut apply = |id: &u64, kind| {
            let applied = self.raw.apply_conf_change(&conf_change(*id, kind));
            applied.expect("a single change of a configuration with voters");
        };
        for id in wanted.voters.iter().filter(|id| !known.voters.contains(id)) {
            apply(id, ConfChangeType::AddNode);
        }
        for id in wanted.learners.iter().filter(|id| !known.learners.contains(id)) {
            apply(id, add_learner);
        }
        let is_gone = |id: &&u64| !wanted.voters.contains(id) && !wanted.learners.contains(id);
        for id in known.voters.iter().chain(&known.learners).filter(is_gone) {
            apply(id, ConfChangeType::RemoveNode);
        }
    }
}

/// Extends `lineage`, that of the applied entries, with the log's entries up to `last`.
pub fn extend_with_log(mut lineage: Lineage, last: EntryId, reader: &impl LogReader) -> Lineage {
    while lineage.last_term().term < last.term && lineage.last_index < last.index {
        let term = lineage.last_term().term;
        // Terms never decrease, so bisect for the first entry of the next one.
        let (mut same, mut later) = (lineage.last_index, last.index);
        while later - same > 1 {
            let middle = same.midpoint(later);
            if reader.term(middle) > Some(term) {
                later = middle;
            } else {
                same = middle;
            }
        }
        let entries = reader.entries(later, later + 1, 0);
        lineage.begin_term(term_start(
            entries.first().expect("the log holds its unapplied entries"),
        ));
    }
    lineage
}

/// Builds the raft-rs configuration. The defaults are unsafe for production: one entry per message, no pre-vote, and no
/// size limits.
fn raft_config(config: &ReplicaConfig, applied: u64) -> Config {
    Config {
        id: config.id.0,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        applied,
        max_size_per_msg: limits::APPEND_BYTES_MAX,
        max_inflight_msgs: limits::APPENDS_IN_FLIGHT_MAX,
        check_quorum: true,
        pre_vote: !kv::mutants::is("removed-are-heard"),
        min_election_tick: config.election_ticks,
        // The replica chooses each timeout itself. See `elections/candidacy.rs`.
        max_election_tick: usize::MAX,
        // With `batch_append`, raft-rs can send an append whose entries have an index gap. See `replication/guards.rs`.
        batch_append: false,
        // Under load, followers learn the commit index from the next append. See `Proposer::announce_commit`.
        skip_bcast_commit: true,
        // raft-rs counts uncommitted bytes only if it has a limit. `is_throttled` applies a lower one to writes.
        max_uncommitted_size: 2 * QueueBytes::MAX.uncommitted as u64,
        max_committed_size_per_ready: limits::COMMITTED_BYTES_PER_READY_MAX,
        ..Config::default()
    }
}
