//! Decides what to write to the log, and holds the messages that promise durability until the fsync has finished.

use std::{collections::VecDeque, mem::take};

use raft::eraftpb::{HardState, Message, MessageType};

use crate::{
    consensus::{Raft, Ready},
    limits,
    log::LogWrite,
    output::Write,
    time::{ProcessStall, Time},
};

/// The log writes in flight, and the messages that wait for them.
pub struct Durability {
    /// The writes that are not durable yet, each with the messages to send once it is.
    unsynced: VecDeque<(UnsyncedWrite, Vec<Message>)>,
    hard_state: HardState,
    /// Number of the first write that contains the current term.
    term_since: u64,
    /// The commit index in the last write to the log, and when that write was issued.
    written_commit: u64,
    written_at: Time,
    /// Sequence number of the last `Ready`.
    last_ready: u64,
    /// Whether the response to the last heartbeat was skipped.
    skipped_heartbeat_response: bool,
}

/// The number of a log write that is not durable yet, and the time when it was issued.
#[derive(Clone, Copy)]
pub struct UnsyncedWrite {
    pub number: u64,
    pub since: Time,
}

/// The immediate actions for one `Ready`.
pub struct Staged {
    pub messages: Vec<Message>,
    /// The write for the log thread, or `None` if the `Ready` already counts as durable.
    pub write: Option<Write>,
}

impl Durability {
    pub fn new(hard_state: HardState) -> Self {
        Self {
            unsynced: VecDeque::new(),
            written_commit: hard_state.commit,
            written_at: Time::ZERO,
            last_ready: 0,
            hard_state,
            term_since: 0,
            skipped_heartbeat_response: false,
        }
    }

    /// Takes the entries, the hard state and the messages out of `ready`. Returns what to write and what to send now,
    /// and holds the other messages.
    pub fn stage(&mut self, ready: &mut Ready, raft: &Raft, now: Time) -> Staged {
        let number = ready.number;
        self.last_ready = number;
        if let Some(hard_state) = ready.hard_state.take() {
            if hard_state.term != self.hard_state.term {
                self.term_since = number;
            }
            self.hard_state = hard_state;
        }
        // The commit of a membership change must be durable before it takes effect: see `Members::offer`.
        let must_sync = ready.must_sync || ready.commits_change;
        let is_forgotten = kv::mutants::is("vote-not-persisted") && ready.entries.is_empty();
        let group = LogWrite {
            entries: take(&mut ready.entries),
            // If only the commit index changed, it is persisted with the next write or by `take_idle_write`.
            hard_state: (must_sync && !is_forgotten).then(|| self.hard_state_to_write(now)),
        };

        let (mut messages, mut held) = (take(&mut ready.messages), take(&mut ready.persisted_messages));
        // A leader may send appends before its own fsync, but only if its term is durable. A sole voter becomes leader
        // before its term is durable. After a crash, it could lead the same term again and send learners different
        // entries with the same index and term.
        let is_term_durable = self.term_since < number && self.is_persisted(self.term_since);
        if !is_term_durable {
            held = concat(take(&mut messages), held);
        }
        held.retain(|message| !self.skips_heartbeat_response(message, raft));
        // raft-rs holds back all follower messages until the fsync. A heartbeat response needs only the term to be
        // durable, so send it now, as etcd's raft does. Otherwise the leader would step down when the disks of most
        // followers hang briefly.
        if is_term_durable {
            messages.extend(held.extract_if(.., |message| is_heartbeat_response(message)));
        }

        let needs_write = must_sync || !self.unsynced.is_empty();
        if !needs_write || kv::mutants::is("ack-before-sync") {
            messages = concat(messages, take(&mut held));
        }
        if needs_write {
            self.unsynced.push_back((UnsyncedWrite { number, since: now }, held));
        }
        Staged {
            messages,
            write: needs_write.then_some(Write { number, group }),
        }
    }

    /// Returns a write of the commit index once the log is idle. A member that restarts without a quorum applies
    /// entries only up to its persisted commit index. Without this write, a backup taken from such a member would lack
    /// the last acknowledged writes.
    pub fn take_idle_write(&mut self, now: Time) -> Option<Write> {
        let is_due = self.hard_state.commit > self.written_commit
            && now.saturating_sub(self.written_at) >= limits::COMMIT_PERSISTED_AFTER
            && self.unsynced.is_empty();
        is_due.then(|| Write {
            // No message waits for this write, so it can reuse the previous write number.
            number: self.last_ready,
            group: LogWrite {
                entries: Vec::new(),
                hard_state: Some(self.hard_state_to_write(now)),
            },
        })
    }

    /// Completes the oldest write if its number is at most `persisted`, and returns the messages that waited for it.
    pub fn pop_persisted(&mut self, persisted: u64) -> Option<Vec<Message>> {
        if self.oldest_unsynced()?.number > persisted {
            return None;
        }
        self.unsynced.pop_front().map(|(_, messages)| messages)
    }

    pub fn is_persisted(&self, number: u64) -> bool {
        self.oldest_unsynced().is_none_or(|oldest| number < oldest.number)
    }

    /// Returns the current term if it is durable.
    pub fn durable_term(&self) -> Option<u64> {
        self.is_persisted(self.term_since).then_some(self.hard_state.term)
    }

    pub fn oldest_unsynced(&self) -> Option<UnsyncedWrite> {
        self.unsynced.front().map(|(write, _)| *write)
    }

    pub fn writes_in_flight(&self) -> usize {
        self.unsynced.len()
    }

    pub fn discount(&mut self, stall: ProcessStall) {
        for (write, _) in &mut self.unsynced {
            stall.discount(&mut write.since);
        }
    }

    /// Returns the hard state to include in a new log write, and records that its commit index was written at `now`.
    fn hard_state_to_write(&mut self, now: Time) -> HardState {
        (self.written_commit, self.written_at) = (self.hard_state.commit, now);
        self.hard_state.clone()
    }

    /// Returns whether `message` is a heartbeat response that should be dropped. An idle follower responds only to
    /// every second heartbeat.
    fn skips_heartbeat_response(&mut self, message: &Message, raft: &Raft) -> bool {
        if !is_heartbeat_response(message) {
            return false;
        }
        let is_at_rest = self.unsynced.is_empty() && raft.committed() == raft.last_index();
        self.skipped_heartbeat_response = !self.skipped_heartbeat_response && is_at_rest && message.context.is_empty();
        self.skipped_heartbeat_response
    }
}

fn is_heartbeat_response(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgHeartbeatResponse
}

/// Joins two lists. One of them is almost always empty, and then nothing is allocated.
fn concat(mut first: Vec<Message>, second: Vec<Message>) -> Vec<Message> {
    if first.is_empty() {
        return second;
    }
    first.extend(second);
    first
}
