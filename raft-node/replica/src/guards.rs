//! What raft-rs 0.7.0 must not be given as it comes: see each guard for what it would do.

use raft::{
    ProgressState,
    eraftpb::{Message, MessageType},
};

use super::{Replica, Time};
use crate::{limits, log::LogReader};

impl<W, R: LogReader> Replica<W, R> {
    /// Gives raft a message, with the guards that raft 0.7.0 needs.
    pub(super) fn step_raft(&mut self, now: Time, mut message: Message) {
        self.now = self.now.max(now);
        if message.get_msg_type() == MessageType::MsgAppendResponse && message.reject {
            // raft-rs #557 is not in 0.7.0: a late rejection could set `next` below `matched`.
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
        if message.get_msg_type() == MessageType::MsgAppend
            && !message.entries.is_empty()
            && self.unapplied.bytes > limits::UNAPPLIED_BYTES_MAX
        {
            // The apply thread is behind: the leader sends again later, memory does not grow meanwhile.
            self.status.appends_refused += 1;
            return;
        }
        if message.get_msg_type() == MessageType::MsgHeartbeat
            && message.term >= self.raw.raft.term
            && message.commit > self.raw.raft.raft_log.last_index()
        {
            // A leader commits no further than what this member has acknowledged to it, and in one term nothing of that goes
            // from a log. So this log is an old copy. raft-rs would end the process without a reason.
            self.status.lost = Some(message.commit);
            return;
        }
        if message.get_msg_type() == MessageType::MsgAppend && self.members.is_joining() {
            // The state as of the first entry is not in the log: raft-rs gets to know the leader, and rejects an entry
            // that is not there. `send` adds the request for a snapshot.
            message.entries.clear();
            message.index = message.index.max(1);
            message.log_term = message.log_term.max(1);
        }
        // raft-rs's batch_append joins entries to a queued empty append without a look at where that one begins:
        // after a rejection in the same turn the receiver would acknowledge an entry that it does not have.
        let has_gap = message
            .entries
            .first()
            .is_some_and(|first| first.index != message.index + 1);
        let is_untimely = message.get_msg_type() == MessageType::MsgTimeoutNow && self.snapshots.installing.is_some();
        if has_gap || is_untimely {
            return;
        }
        let from = message.from;
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse && self.leads() {
            self.end_probe_if_caught_up(from);
        }
        // Err means that the message is of no use here (an unknown sender, a dropped proposal).
        let _ = self.raw.step(message);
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

    /// raft-rs probes a member that was unreachable until it acknowledges a new entry. In an idle cluster there is none, so the next
    /// burst of writes would reach that member a round trip late, when a short log may have lost them.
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
