//! Limits the bytes of entries that the leader has in flight to each follower.
//!
//! raft-rs counts only messages. It repeats a probe of up to 1 MiB after every heartbeat response, and it reads up to
//! 256 MiB from the log after one acknowledgement. The duplicates fill a slow link, and the reads block the event loop.
//!
//! ```text
//!   follower                     sender of entries                        after a heartbeat response
//!   probed                       raft-rs, once                            an empty append
//!   up to date, window has room  raft-rs, as entries are proposed         an empty append, if entries are in flight
//!   lagging, or window full      send_backlogs, while the window has room an empty append
//! ```
//! An empty append travels behind the entries on the same connection. Its response therefore shows whether they were
//! lost, however long they take to arrive.

use std::collections::{BTreeMap, VecDeque};

use raft::{
    Progress, ProgressState,
    eraftpb::{Message, MessageType},
};

use super::Replica;
use crate::{limits, log::LogReader};

/// The leader's send window for each follower in the replicate state.
pub(super) type Windows = BTreeMap<u64, Window>;

/// The unacknowledged appends to one follower.
pub(super) struct Window {
    /// The last index and the size of each append.
    appends: VecDeque<(u64, usize)>,
    bytes: usize,
    /// Grows with every acknowledged byte, so that little is wasted on a follower that drops its appends.
    bytes_max: usize,
    /// Whether raft-rs may send to the follower.
    is_open: bool,
}

impl Window {
    fn new() -> Self {
        Self {
            appends: VecDeque::new(),
            bytes: 0,
            bytes_max: limits::APPEND_BYTES_MAX as usize,
            is_open: false,
        }
    }

    /// Frees the appends up to index `matched`. Returns the number of bytes that may be sent now.
    fn acknowledge(&mut self, matched: u64, in_flight_max: usize) -> usize {
        while let Some(&(index, bytes)) = self.appends.front()
            && index <= matched
        {
            self.appends.pop_front();
            self.bytes -= bytes;
            self.bytes_max = (self.bytes_max + bytes).min(in_flight_max);
        }
        self.bytes_max.saturating_sub(self.bytes)
    }
}

impl<W, R: LogReader> Replica<W, R> {
    /// Sends entries to the lagging followers, and decides to which followers raft-rs may send new proposals.
    pub(super) fn send_backlogs(&mut self) {
        let (leads, progress) = (self.leads(), self.raw.raft.prs());
        let is_replicating = |id: u64| leads && progress.get(id).is_some_and(|p| p.state == ProgressState::Replicate);
        let mut windows = std::mem::take(&mut self.windows);
        windows.retain(|id, _| is_replicating(*id));
        for (id, _) in progress
            .iter()
            .filter(|(id, _)| **id != self.id && is_replicating(**id))
        {
            windows.entry(*id).or_insert_with(Window::new);
        }
        for (id, window) in &mut windows {
            self.send_backlog(*id, window);
        }
        self.windows = windows;
    }

    fn send_backlog(&mut self, to: u64, window: &mut Window) {
        let raft = &mut self.raw.raft;
        let last = raft.raft_log.last_index();
        let has_backlog = |progress: Option<&Progress>| progress.is_some_and(|p| p.next_idx <= last);
        let matched = raft.prs().get(to).map_or(0, |p| p.matched);
        let mut room = window
            .acknowledge(matched, self.queue_bytes.in_flight)
            .min(limits::BACKLOG_BYTES_PER_STEP_MAX);
        if room > 0 && (!window.is_open || has_backlog(raft.prs().get(to))) {
            raft.adjust_max_inflight_msgs(to, limits::APPENDS_IN_FLIGHT_MAX);
            // Without a backlog, this sends one empty append with the commit index, which the follower may have missed.
            loop {
                let queued = raft.msgs.len();
                raft.send_append(to);
                let sent = raft.msgs.get(queued).map_or(0, entry_bytes);
                room = room.saturating_sub(sent);
                if sent == 0 || room == 0 || !has_backlog(raft.prs().get(to)) {
                    break;
                }
            }
        }
        window.is_open = room > 0 && !has_backlog(raft.prs().get(to));
        if !window.is_open {
            raft.adjust_max_inflight_msgs(to, 0);
        }
    }

    /// Counts an outgoing append against the window of its receiver.
    pub(super) fn record_append(&mut self, append: &Message) {
        if let Some(last) = append.entries.last()
            && let Some(window) = self.windows.get_mut(&append.to)
        {
            let bytes = entry_bytes(append);
            window.appends.push_back((last.index, bytes));
            window.bytes += bytes;
        }
    }

    /// Passes `message` to raft-rs. If it is a follower's response, prevents raft-rs from reacting with a duplicate
    /// probe or with a burst of appends.
    pub(super) fn step_with_flow_control(&mut self, message: Message) {
        let is_current = self.leads() && message.term == self.raw.raft.term;
        match message.get_msg_type() {
            MessageType::MsgAppendResponse if is_current => self.step_append_response(message),
            MessageType::MsgHeartbeatResponse if is_current => self.step_heartbeat_response(message),
            // An error only means that raft-rs ignored the message (unknown sender, dropped proposal).
            _ => drop(self.raw.step(message)),
        }
    }

    fn step_append_response(&mut self, response: Message) {
        let (from, last) = (response.from, self.raw.raft.raft_log.last_index());
        let Some(progress) = self.raw.raft.mut_prs().get_mut(from) else {
            return;
        };
        if progress.state != ProgressState::Replicate {
            progress.ins.set_cap(0);
            self.windows.remove(&from);
        } else if progress.next_idx <= last {
            progress.ins.set_cap(0);
            self.windows.entry(from).and_modify(|window| window.is_open = false);
        }
        // raft-rs ignores the acknowledgement of an empty probe at the match index, and would probe forever.
        if progress.state == ProgressState::Probe
            && !response.reject
            && (response.index, progress.next_idx) == (progress.matched, progress.matched + 1)
            && progress.pending_request_snapshot == 0
        {
            progress.become_replicate();
        }
        drop(self.raw.step(response));
    }

    fn step_heartbeat_response(&mut self, response: Message) {
        let (from, first) = (response.from, self.raw.raft.raft_log.first_index());
        let Some(progress) = self.raw.raft.mut_prs().get_mut(from) else {
            return;
        };
        let (state, next) = (progress.state, progress.next_idx);
        let is_waiting = state != ProgressState::Snapshot && progress.is_paused();
        let needs_snapshot = next < first || progress.pending_request_snapshot != 0;
        if is_waiting && needs_snapshot && state == ProgressState::Replicate {
            progress.become_probe();
        }
        if !is_waiting || needs_snapshot {
            return drop(self.raw.step(response));
        }
        if state == ProgressState::Probe {
            // This is the only state in which a heartbeat response does not make raft-rs resume probing.
            progress.state = ProgressState::Snapshot;
        }
        drop(self.raw.step(response));
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(from) {
            (progress.state, progress.paused) = (state, state == ProgressState::Probe);
            let index = progress.next_idx - 1;
            self.send_empty_append(from, index);
        }
    }

    /// Sends an append without entries, which the follower accepts only if it has the entry at `index`.
    fn send_empty_append(&mut self, to: u64, index: u64) {
        let raft = &mut self.raw.raft;
        let Ok(log_term) = raft.raft_log.term(index) else {
            return;
        };
        raft.msgs.push(Message {
            msg_type: MessageType::MsgAppend,
            from: self.id,
            to,
            term: raft.term,
            index,
            log_term,
            commit: raft.raft_log.committed,
            ..Message::default()
        });
    }
}

fn entry_bytes(append: &Message) -> usize {
    append.entries.iter().map(super::storage::cost).sum()
}
