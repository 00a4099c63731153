//! The parts of a replica, its settings and its status.

use std::sync::Arc;

use kv::{Store, engine::Engine};
use proto::node::{Lineage, Room};

use crate::{
    config::ReplicaConfig,
    consensus::Raft,
    elections::{
        candidacy::Candidacy,
        contacts::Contacts,
        known_leader::KnownLeader,
        leader_timers::LeaderTimers,
        pace::{Pace, Pacer},
        placement::Placement,
        stalls::Stalls,
        step_down::Departures,
        timing::AdaptiveTiming,
        transfer::TransferRequests,
        unanimous::Unanimous,
    },
    log::{LogReader, Recovered},
    member_id::MemberId,
    membership::{changes::Changes, table::Members},
    outbox::{Outbox, Responses},
    output::Watermarks,
    replication::{
        apply_queue::ApplyQueue, durability::Durability, flow_control::FlowControl, history::History,
        retention::Retention, rollback::Rollback, snapshots::Snapshots, space::Space,
    },
    requests::{forwarder::Forwarder, leases::Leases, pending::Pending, proposer::Proposer, reads::Reads},
    status::RaftStatus,
    time::{Ticks, Time},
};

/// The deterministic core of one member: raft-rs and the pending requests.
pub struct Replica<W> {
    pub(super) now: Time,
    pub(super) ticks: Ticks,
    pub(super) raft: Raft,
    pub(super) outbox: Outbox,
    pub(super) responses: Responses<W>,
    pub(super) status: RaftStatus,

    pub(super) durability: Durability,
    pub(super) apply_queue: ApplyQueue,
    pub(super) flow_control: FlowControl,
    pub(super) retention: Retention,
    pub(super) snapshots: Snapshots,
    pub(super) space: Space,
    pub(super) rollback: Rollback,
    pub(super) history: History,

    pub(super) timing: AdaptiveTiming,
    pub(super) known_leader: KnownLeader,
    pub(super) candidacy: Candidacy,
    pub(super) leader_timers: LeaderTimers,
    pub(super) contacts: Contacts,
    pub(super) pacer: Pacer,
    pub(super) pace: Pace,
    pub(super) stalls: Stalls,
    pub(super) placement: Placement,
    pub(super) transfer_requests: TransferRequests<W>,
    pub(super) departures: Departures,
    pub(super) unanimous: Unanimous,

    pub(super) pending: Pending<W>,
    pub(super) forwarder: Forwarder,
    pub(super) proposer: Proposer,
    pub(super) reads: Reads<W>,
    pub(super) leases: Leases,

    pub(super) members: Members,
    pub(super) changes: Changes,
    /// See [`ReplicaConfig::checks_members`].
    pub(super) checks_members: bool,
}

impl<W> Replica<W> {
    /// Creates a replica from its log and state. The log must already be replayed (see `startup_replay.rs`).
    pub fn new<E: Engine>(config: &ReplicaConfig, found: &Recovered, reader: impl LogReader, store: &Store<E>) -> Self {
        Self::after(store.lineage(), config, found, reader, store)
    }

    /// Creates the replica of a member that has discarded its state, so that `store` is empty. `log` is the lineage that
    /// it reported then. The replica stays paused until it has a snapshot.
    pub fn without_state<E: Engine>(
        config: &ReplicaConfig,
        (found, log): (&Recovered, Lineage),
        reader: impl LogReader,
        store: &Store<E>,
    ) -> Self {
        assert!(store.is_empty(), "a discarded state stays empty");
        assert_eq!(
            log.last_index, found.last.index,
            "the log of a discarded state does not change"
        );
        // The committed entries count as applied, so that none is handed out.
        let applied = Lineage {
            last_index: log.committed.max(found.hard_state.commit),
            // The snapshot brings back the terms that this excerpt omits.
            known_from: None,
            ..log
        };
        Self {
            space: Space::without_state(),
            ..Self::after(applied, config, found, reader, store)
        }
    }

    /// Creates a replica that continues after the entries in `lineage`.
    fn after<E: Engine>(
        lineage: Lineage,
        config: &ReplicaConfig,
        found: &Recovered,
        reader: impl LogReader,
        store: &Store<E>,
    ) -> Self {
        let (applied, table) = (lineage.last_index, store.membership());
        let raft = Raft::new(config, found, reader, &table.members, lineage);
        let timing = AdaptiveTiming::new(config);
        let mut leases = Leases::default();
        leases.replace(&store.view().leases_as_changes(), Time::ZERO);
        Self {
            now: Time::ZERO,
            ticks: Ticks::new(),
            outbox: Outbox::new(config.seed),
            responses: Responses::new(),
            status: RaftStatus {
                room: Room::UNLIMITED,
                ..RaftStatus::default()
            },
            durability: Durability::new(raft.hard_state()),
            apply_queue: ApplyQueue::new(applied, config.queue_bytes.unapplied),
            flow_control: FlowControl::new(config.queue_bytes.in_flight),
            retention: Retention::new(config.catch_up_entries),
            snapshots: Snapshots::new(config.seed >> 1),
            space: Space::new(),
            rollback: Rollback::default(),
            history: History::default(),
            known_leader: KnownLeader::new(raft.term()),
            candidacy: Candidacy::new(&raft, &timing, config.seed),
            leader_timers: LeaderTimers::default(),
            contacts: Contacts::new(timing.current().peer_silence_max()),
            pacer: Pacer::default(),
            pace: Pace::default(),
            stalls: Stalls::default(),
            placement: Placement::default(),
            transfer_requests: TransferRequests::new(),
            departures: Departures::default(),
            unanimous: Unanimous::default(),
            pending: Pending::new(config.queue_bytes.waiting),
            forwarder: Forwarder::default(),
            proposer: Proposer::new(config.queue_bytes.uncommitted),
            reads: Reads::at_boot(),
            members: Members::new(Arc::clone(table), applied),
            changes: Changes::default(),
            checks_members: config.checks_members,
            raft,
            timing,
            leases,
        }
    }

    /// Sets the watermarks that an earlier run has stored. Call it before the first step.
    pub fn restore_watermarks(&mut self, watermarks: Watermarks) {
        self.rollback.restore_watermarks(watermarks);
    }

    /// Sets whether disk space is low. While it is, no entries are kept for lagging members.
    pub fn set_short_of_space(&mut self, is_short: bool) {
        self.retention.set_short_of_space(is_short);
    }

    /// Sets the maximum size of the log that is kept for followers that are catching up.
    pub fn set_catch_up_bytes_max(&mut self, bytes: u64) {
        self.retention.set_catch_up_bytes_max(bytes);
    }

    /// Sets whether leases expire only through `Input::ExpireLeases`, because their deletes may not fit on the disks.
    pub fn hold_expiry(&mut self, is_held: bool) {
        self.leases.is_expiry_held = is_held;
    }

    /// Sets the wall-clock time in Unix milliseconds. It is recorded in proposed entries and affects no decision.
    pub fn set_wall_clock(&mut self, ms: u64) {
        self.raft.set_wall_clock(ms);
    }

    /// Returns the status as of the last step.
    pub fn status(&self) -> &RaftStatus {
        &self.status
    }

    /// Returns the index up to which this member, as leader, counts `member` as holding its log.
    pub fn matched(&self, member: MemberId) -> u64 {
        self.raft.matched(member)
    }

    pub(super) fn update_status(&mut self) {
        let (status, raft) = (&mut self.status, &self.raft);
        status.role = raft.role();
        status.term = raft.term();
        status.leader = raft.leader();
        status.last_index = raft.last_index();
        status.committed = raft.committed();
        status.applied = raft.applied();
        status.truncated = raft.log().truncated().index;
        status.terms = Arc::clone(raft.terms());
        status.is_diverged = self.history.is_diverged();
        status.voters = raft.voters();
        status.learners = raft.learners();
        status.awaits_transfer = self.known_leader.awaits_transfer(raft, &self.timing, self.now);
        status.is_electing = raft.leader().is_none()
            && (self.known_leader.was_just_lost(&self.timing, self.now) || self.unanimous.is_quorum_leaderless(raft));
        let is_paused = self.space.is_paused();
        status.is_behind = (self.pace.is_behind() || is_paused) && (raft.leader().is_some() || status.awaits_transfer);
        status.is_recovering = status.is_behind && self.pace.is_recovering() && !is_paused;
        status.unapplied_bytes = self.apply_queue.bytes();
        status.is_removed = self.members.is_self_removed();
        status.proposals_waiting = self.pending.waiting();
        status.proposals_sent = self.pending.sent();
        status.proposals_failed = self.responses.writes_failed();
        self.known_leader.report(status);
        self.contacts.report(status);
        self.departures.report(status);
        self.placement.report(status);
        self.rollback.report(status);
        self.reads.report(status);
        self.space.report(status);
    }
}

/// Access for the tests that set up a state which inputs cannot reach.
#[cfg(test)]
impl<W> Replica<W> {
    pub(crate) fn raft(&mut self) -> &mut Raft {
        &mut self.raft
    }

    pub(crate) fn timing(&mut self) -> &mut AdaptiveTiming {
        &mut self.timing
    }

    pub(crate) fn leases(&mut self) -> &mut Leases {
        &mut self.leases
    }

    pub(crate) fn members(&mut self) -> &mut Members {
        &mut self.members
    }
}
