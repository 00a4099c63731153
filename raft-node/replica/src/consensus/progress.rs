//! The leader's view of each member's log, and the operations that steer what raft-rs sends to a follower.

use raft::{
    Progress, ProgressState, SnapshotStatus,
    eraftpb::{Message, MessageType},
};

use super::{codec::entry_bytes, node::Raft};
use crate::{limits, member_id::MemberId, status::LearnerProgress};

/// A copy of the leader's knowledge of one member.
#[derive(Clone, Copy)]
pub struct PeerProgress {
    pub state: ProgressState,
    /// The index up to which the member's log is known to match the leader's.
    pub matched: u64,
    /// The index of the next entry to send.
    pub next: u64,
    /// The last index of the snapshot that is being sent.
    pub pending_snapshot: u64,
    /// Whether the member has responded since the last quorum check.
    pub is_active: bool,
}

impl PeerProgress {
    fn of(progress: &Progress) -> Self {
        Self {
            state: progress.state,
            matched: progress.matched,
            next: progress.next_idx,
            pending_snapshot: progress.pending_snapshot,
            is_active: progress.recent_active,
        }
    }
}

impl Raft {
    /// Returns the progress of `member`, or `None` if it is not in the configuration.
    pub fn progress(&self, member: MemberId) -> Option<PeerProgress> {
        self.raw.raft.prs().get(member.0).map(PeerProgress::of)
    }

    /// Returns the progress of every member, including this one.
    pub fn all_progress(&self) -> impl Iterator<Item = (MemberId, PeerProgress)> {
        let all = self.raw.raft.prs().iter();
        all.map(|(id, progress)| (MemberId(*id), PeerProgress::of(progress)))
    }

    /// Returns the match index of `member`, or 0 if it is not in the configuration.
    pub fn matched(&self, member: MemberId) -> u64 {
        self.progress(member).map_or(0, |progress| progress.matched)
    }

    /// Returns the progress of the learners. Empty unless this member is leader.
    pub fn learners(&self) -> Vec<LearnerProgress> {
        let learners = self.raw.raft.prs().conf().learners();
        if !self.leads() || learners.is_empty() {
            return Vec::new();
        }
        let progress = |id| {
            let matched = self.progress(id)?.matched;
            Some(LearnerProgress { id, matched })
        };
        learners.iter().copied().map(MemberId).filter_map(progress).collect()
    }

    pub fn report_unreachable(&mut self, member: MemberId) {
        self.raw.report_unreachable(member.0);
    }

    pub fn report_snapshot(&mut self, to: MemberId, status: SnapshotStatus) {
        self.raw.report_snapshot(to.0, status);
    }

    /// Lets raft-rs send entries to `member`.
    pub fn resume_appends(&mut self, member: MemberId) {
        let raft = &mut self.raw.raft;
        raft.adjust_max_inflight_msgs(member.0, limits::APPENDS_IN_FLIGHT_MAX);
    }

    /// Keeps raft-rs from sending entries to `member` in the replicate state.
    pub fn pause_appends(&mut self, member: MemberId) {
        self.raw.raft.adjust_max_inflight_msgs(member.0, 0);
    }

    /// Sends one append to `member`, and returns the size of its entries.
    pub fn send_append(&mut self, member: MemberId) -> usize {
        let queued = self.raw.raft.msgs.len();
        self.raw.raft.send_append(member.0);
        self.raw.raft.msgs.get(queued).map_or(0, entry_bytes)
    }

    /// Sends an append, which carries the commit index, to every follower.
    pub fn broadcast_append(&mut self) {
        self.raw.raft.bcast_append();
    }

    /// Makes raft-rs search for the end of `member`'s log, as a new leader does.
    pub fn forget_progress(&mut self, member: MemberId) {
        let next = self.last_index() + 1;
        if let Some(progress) = self.progress_mut(member.0) {
            progress.matched = 0;
            progress.become_probe();
            progress.next_idx = next;
        }
    }

    /// Switches `member` from the probe state to the replicate state if it has the whole log. raft-rs keeps probing a
    /// formerly unreachable member until that member acknowledges a new entry, and an idle cluster has no new entries.
    /// The next burst of writes would then reach the member one round trip late, by which time a leader that keeps a
    /// short log may have truncated them.
    pub fn end_probe_if_caught_up(&mut self, member: MemberId) {
        let last = self.last_index();
        if let Some(progress) = self.progress_mut(member.0)
            && progress.state == ProgressState::Probe
            && progress.matched == last
            && progress.pending_request_snapshot == 0
        {
            progress.become_replicate();
        }
    }

    /// Returns the last index at which the log of the sender of `rejection` can match this one. It skips all entries
    /// of later terms than the sender's.
    pub fn last_possible_match(&self, rejection: &Message) -> u64 {
        let (log, hint) = (&self.raw.raft.raft_log, rejection.reject_hint);
        if rejection.log_term == 0 || hint > log.last_index() {
            return hint;
        }
        log.find_conflict_by_term(hint, rejection.log_term).0
    }

    /// Passes an append response of the current term to this leader.
    pub fn step_append_response(&mut self, response: Message) {
        // raft-rs ignores the acknowledgement of an empty probe at the match index, and would probe forever.
        if let Some(progress) = self.progress_mut(response.from)
            && progress.state == ProgressState::Probe
            && !response.reject
            && (response.index, progress.next_idx) == (progress.matched, progress.matched + 1)
            && progress.pending_request_snapshot == 0
        {
            progress.become_replicate();
        }
        self.step(response);
    }

    /// Passes a heartbeat response of the current term to this leader. If appends to the sender are paused, sends it an
    /// empty append, where raft-rs would repeat its entries.
    pub fn step_heartbeat_response(&mut self, response: Message) {
        let (from, first) = (response.from, self.raw.raft.raft_log.first_index());
        let Some(progress) = self.progress_mut(from) else {
            return;
        };
        let (state, next) = (progress.state, progress.next_idx);
        let is_waiting = state != ProgressState::Snapshot && progress.is_paused();
        let needs_snapshot = next < first || progress.pending_request_snapshot != 0;
        if is_waiting && needs_snapshot && state == ProgressState::Replicate {
            progress.become_probe();
        }
        if !is_waiting || needs_snapshot {
            return self.step(response);
        }
        if state == ProgressState::Probe {
            // This is the only state in which a heartbeat response does not make raft-rs resume probing.
            progress.state = ProgressState::Snapshot;
        }
        self.step(response);
        if let Some(progress) = self.progress_mut(from) {
            (progress.state, progress.paused) = (state, state == ProgressState::Probe);
            let index = progress.next_idx - 1;
            self.send_empty_append(from, index);
        }
    }

    /// Like [`Self::step_heartbeat_response`], for a follower that takes no entries. Sends it nothing, unless it
    /// wants a snapshot that ends after the index `snapshot_after`.
    pub fn step_heartbeat_response_of_paused(&mut self, response: Message, snapshot_after: Option<u64>) {
        let (from, applied) = (response.from, self.applied());
        let Some(progress) = self.progress_mut(from) else {
            return;
        };
        if progress.state == ProgressState::Snapshot {
            return self.step(response);
        }
        if progress.state == ProgressState::Replicate {
            progress.become_probe();
        }
        // The follower would ignore a snapshot whose last entry it has.
        if let Some(index) = snapshot_after.filter(|index| *index < applied) {
            progress.pending_request_snapshot = index + 1;
            return self.step(response);
        }
        progress.pending_request_snapshot = 0;
        progress.state = ProgressState::Snapshot;
        self.step(response);
        if let Some(progress) = self.progress_mut(from) {
            progress.state = ProgressState::Probe;
            progress.paused = true;
        }
    }

    /// Sends an append without entries, which the follower accepts only if it has the entry at `index`.
    fn send_empty_append(&mut self, to: u64, index: u64) {
        let Some(log_term) = self.term_at(index) else { return };
        let append = Message {
            msg_type: MessageType::MsgAppend,
            from: self.id().0,
            to,
            term: self.term(),
            index,
            log_term,
            commit: self.committed(),
            ..Message::default()
        };
        self.raw.raft.msgs.push(append);
    }

    fn progress_mut(&mut self, member: u64) -> Option<&mut Progress> {
        self.raw.raft.mut_prs().get_mut(member)
    }
}
