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
    ProgressState,
    eraftpb::{Message, MessageType},
};

use crate::{
    consensus::{Raft, codec::entry_bytes},
    limits,
    member_id::MemberId,
};

/// The leader's send window for each follower in the replicate state.
pub struct FlowControl {
    windows: BTreeMap<MemberId, Window>,
    in_flight_bytes_max: usize,
}

impl FlowControl {
    pub fn new(in_flight_bytes_max: usize) -> Self {
        Self {
            windows: BTreeMap::new(),
            in_flight_bytes_max,
        }
    }

    /// Sends entries to the lagging followers, and decides to which followers raft-rs may send new proposals.
    pub fn send_backlogs(&mut self, raft: &mut Raft) {
        if !raft.leads() {
            return self.windows.clear();
        }
        let is_replicating = |id| raft.progress(id).is_some_and(|p| p.state == ProgressState::Replicate);
        self.windows.retain(|id, _| is_replicating(*id));
        for (id, progress) in raft.all_progress() {
            if id != raft.id() && progress.state == ProgressState::Replicate {
                self.windows.entry(id).or_insert_with(Window::new);
            }
        }
        for (id, window) in &mut self.windows {
            window.send_backlog(*id, raft, self.in_flight_bytes_max);
        }
    }

    /// Counts an outgoing append against the window of its receiver.
    pub fn record_append(&mut self, append: &Message) {
        if let Some(last) = append.entries.last()
            && let Some(window) = self.windows.get_mut(&MemberId(append.to))
        {
            let bytes = entry_bytes(append);
            window.appends.push_back((last.index, bytes));
            window.bytes += bytes;
        }
    }

    /// Passes `message` to raft-rs. If it is a follower's response, prevents raft-rs from reacting with a duplicate
    /// probe or with a burst of appends.
    pub fn step(&mut self, message: Message, raft: &mut Raft) {
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse && raft.leads() {
            raft.end_probe_if_caught_up(MemberId(message.from));
        }
        let is_current = raft.leads() && message.term == raft.term();
        match message.get_msg_type() {
            MessageType::MsgAppendResponse if is_current => self.step_append_response(message, raft),
            MessageType::MsgHeartbeatResponse if is_current => raft.step_heartbeat_response(message),
            _ => raft.step(message),
        }
    }

    fn step_append_response(&mut self, response: Message, raft: &mut Raft) {
        let from = MemberId(response.from);
        let Some(progress) = raft.progress(from) else { return };
        if progress.state != ProgressState::Replicate {
            raft.pause_appends(from);
            self.windows.remove(&from);
        } else if progress.next <= raft.last_index() {
            raft.pause_appends(from);
            self.windows.entry(from).and_modify(|window| window.is_open = false);
        }
        raft.step_append_response(response);
    }
}

/// The unacknowledged appends to one follower.
struct Window {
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

    fn send_backlog(&mut self, to: MemberId, raft: &mut Raft, in_flight_max: usize) {
        let last = raft.last_index();
        let has_backlog = |raft: &Raft| raft.progress(to).is_some_and(|progress| progress.next <= last);
        let mut room = self
            .acknowledge(raft.matched(to), in_flight_max)
            .min(limits::BACKLOG_BYTES_PER_STEP_MAX);
        if room > 0 && (!self.is_open || has_backlog(raft)) {
            raft.resume_appends(to);
            // Without a backlog, this sends one empty append with the commit index, which the follower may have missed.
            loop {
                let sent = raft.send_append(to);
                room = room.saturating_sub(sent);
                if sent == 0 || room == 0 || !has_backlog(raft) {
                    break;
                }
            }
        }
        self.is_open = room > 0 && !has_backlog(raft);
        if !self.is_open {
            raft.pause_appends(to);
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
