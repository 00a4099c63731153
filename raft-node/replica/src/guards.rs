//! Drops or corrects messages that raft-rs 0.7.0 would mishandle. The comment on each check describes the failure that
//! the check prevents.

use raft::{
    ProgressState,
    eraftpb::{Message, MessageType},
};

use super::{Replica, Time};
use crate::log::LogReader;

impl<W, R: LogReader> Replica<W, R> {
    /// Passes `message` to raft-rs, after dropping or correcting anything that version 0.7.0 would mishandle.
    pub(super) fn step_raft(&mut self, now: Time, mut message: Message) {
        self.now = self.now.max(now);
        if !self.passes_fence(&mut message) {
            return;
        }
        if message.get_msg_type() == MessageType::MsgAppendResponse && message.reject {
            // raft-rs 0.7.0 lacks the fix in raft-rs #557, so a late rejection could set `next` below `matched`.
            let matched = self
                .raw
                .raft
                .prs()
                .get(message.from)
                .map_or(0, |progress| progress.matched);
            if message.index <= matched && message.request_snapshot == 0 {
                return;
            }
            message.reject_hint = message.reject_hint.max(matched);
            message.log_term = 0;
        }
        if message.get_msg_type() == MessageType::MsgAppend && !message.entries.is_empty() && self.is_apply_queue_full()
        {
            // Backpressure: apply is lagging, so drop the append to bound memory. The leader resends it later.
            self.status.appends_refused += 1;
            return;
        }
        if message.get_msg_type() == MessageType::MsgAppend && self.members.is_joining() {
            // A joining member needs a snapshot, because the log does not hold the initial state. Rewrite the append so
            // that raft-rs learns the leader but rejects it for a missing previous entry. `send` adds the snapshot
            // request.
            message.entries.clear();
            message.index = message.index.max(1);
            message.log_term = message.log_term.max(1);
        }
        // raft-rs's `batch_append` adds entries to a queued empty append without checking where that append starts.
        // After a rejection in the same step, the receiver would acknowledge an entry that it does not have.
        let has_gap = message
            .entries
            .first()
            .is_some_and(|first| first.index != message.index + 1);
        let is_untimely = message.get_msg_type() == MessageType::MsgTimeoutNow && self.snapshots.installing.is_some();
        if has_gap || is_untimely {
            return;
        }
        self.notice_transfer(&message);
        let from = message.from;
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse && self.leads() {
            self.end_probe_if_caught_up(from);
        }
        match message.get_msg_type() {
            MessageType::MsgRequestPreVote => self.step_pre_vote(message),
            _ => self.step_with_flow_control(message),
        }
        if let Some(progress) = self.raw.raft.prs().get(from)
            && self.leads()
        {
            assert!(
                progress.next_idx > progress.matched,
                "raft: next {} of member {from:x} is not above matched {}",
                progress.next_idx,
                progress.matched
            );
        }
    }

    /// Switches `member` from the probe state to the replicate state if it has the whole log. raft-rs keeps probing a
    /// formerly unreachable member until that member acknowledges a new entry, and an idle cluster has no new entries.
    /// The next burst of writes would then reach the member one round trip late, by which time a leader that keeps a
    /// short log may have truncated them.
    fn end_probe_if_caught_up(&mut self, member: u64) {
        let last = self.raw.raft.raft_log.last_index();
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(member)
            && progress.state == ProgressState::Probe
            && progress.matched == last
            && progress.pending_request_snapshot == 0
        {
            progress.become_replicate();
        }
    }
}
