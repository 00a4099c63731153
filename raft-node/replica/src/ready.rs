//! Processes raft-rs's `Ready`: sends new entries to the log thread and committed ones to the apply thread, and tracks
//! the progress of both.
//!
//! ```text
//!   Ready --entries--> log view (immediately) --Write--> log thread --Persisted--> messages that waited for it
//!         --committed--> Committed, with its waiters --> apply thread --Applied--> reads that waited for it
//! ```

use std::collections::VecDeque;

use bytes::Bytes;
use raft::{
    Ready,
    eraftpb::{Entry, HardState, Message, MessageType},
};

use super::{
    Committed, Install, Output, Time, Write,
    members::{is_change, to_apply},
    replica::Replica,
};
use crate::{
    limits,
    log::{EntryId, LogReader, LogWrite},
};

/// Tracks how much of the log and the state machine is durable, and holds the messages that wait for an fsync.
pub(super) struct OnDisk {
    /// Log writes that are not durable yet, as (write number, time issued, messages to send once durable).
    pub(super) unpersisted: VecDeque<(u64, Time, Vec<Message>)>,
    pub(super) hard_state: HardState,
    /// Number of the first write that contains the current term.
    pub(super) term_since: u64,
    /// The last entry that the state machine has flushed to disk.
    pub(super) flushed: EntryId,
    /// Number of the log write whose hanging fsync made this member transfer leadership.
    pub(super) hung_write: Option<u64>,
    /// The commit index in the last write to the log, and when that write was issued.
    written_commit: u64,
    written_at: Time,
    /// Sequence number of the last `Ready`.
    last_ready: u64,
}

impl OnDisk {
    pub(super) fn new(hard_state: HardState) -> Self {
        Self {
            unpersisted: VecDeque::new(),
            written_commit: hard_state.commit,
            written_at: Time::ZERO,
            last_ready: 0,
            hard_state,
            term_since: 0,
            flushed: EntryId::default(),
            hung_write: None,
        }
    }

    /// Returns the hard state to include in a new log write, and records that its commit index was written at `now`.
    fn hard_state_to_write(&mut self, now: Time) -> HardState {
        (self.written_commit, self.written_at) = (self.hard_state.commit, now);
        self.hard_state.clone()
    }
}

/// The entries that were passed to the apply thread and are not applied yet.
pub(super) struct Unapplied {
    /// The last index passed to the apply thread.
    pub(super) handed_out: u64,
    /// Index and payload of each entry. The payload buffers are shared with the apply thread's queue.
    pub(super) entries: VecDeque<(u64, Bytes)>,
    pub(super) bytes: usize,
    /// The time and term at which this member, as leader, first found the queue full. Applying an entry clears it.
    pub(super) stalled_since: Option<(Time, u64)>,
}

impl Unapplied {
    pub(super) fn behind(applied: u64) -> Self {
        Self {
            handed_out: applied,
            entries: VecDeque::new(),
            bytes: 0,
            stalled_since: None,
        }
    }
}

impl<W, R: LogReader> Replica<W, R> {
    pub(super) fn take_ready(&mut self, mut ready: Ready, output: &mut Output<W>) {
        let number = ready.number();
        self.disk.last_ready = number;
        for state in ready.take_read_states() {
            self.round_confirmed(&state.request_ctx, state.index);
        }
        let mut group = LogWrite {
            entries: ready.take_entries(),
            hard_state: None,
        };
        if let Some(hard_state) = ready.hs() {
            if hard_state.term != self.disk.hard_state.term {
                self.disk.term_since = number;
            }
            self.disk.hard_state = hard_state.clone();
        }
        let is_term_durable = self.disk.term_since < number && self.is_persisted(self.disk.term_since);
        // A leader may send appends before its own fsync, but only if its term is durable. A sole voter becomes leader
        // before its term is durable. After a crash, it could lead the same term again and send learners different
        // entries with the same index and term.
        let mut held = ready.take_messages();
        if is_term_durable {
            self.send(std::mem::take(&mut held));
        }
        let snapshot = (!ready.snapshot().is_empty()).then(|| ready.snapshot().get_metadata().clone());
        // The commit of a membership change must be durable before it takes effect: see `members_changed`.
        let commits_change = ready.committed_entries().iter().any(is_change);
        if commits_change {
            self.members.committed_in(number);
        }
        let must_sync = ready.must_sync() || commits_change;
        let is_forgotten = kv::mutants::is("vote-not-persisted") && group.entries.is_empty();
        if must_sync && !is_forgotten {
            // If only the commit index changed, it is persisted with the next write or by `persist_commit_if_idle`.
            group.hard_state = Some(self.disk.hard_state_to_write(self.now));
        }
        let installed = snapshot.map(|metadata| self.begin_install(number, &metadata));
        // Entries may follow the snapshot in the same Ready.
        self.raw.mut_store().append(&group.entries);
        let committed = ready.take_committed_entries();
        let mut messages = held;
        messages.extend(ready.take_persisted_messages());
        messages.retain(|message| !self.skips_heartbeat_response(message));
        // raft-rs holds back all follower messages until the fsync. A heartbeat response needs only the term to be
        // durable, so send it now, as etcd's raft does. Otherwise the leader would step down when the disks of most
        // followers hang briefly.
        if is_term_durable {
            self.send(
                messages
                    .extract_if(.., |message| is_heartbeat_response(message))
                    .collect(),
            );
        }
        if kv::mutants::is("ack-before-sync") {
            self.send(std::mem::take(&mut messages));
        }
        self.raw.advance_append_async(ready);
        self.queue_for_apply(committed, output);
        if must_sync || !self.disk.unpersisted.is_empty() {
            self.disk.unpersisted.push_back((number, self.now, messages));
            match installed {
                Some(at) => output.install = Some(Install { number, at, group }),
                None => output.writes.push(Write { number, group }),
            }
        } else {
            self.raw.on_persist_ready(number);
            self.send(messages);
        }
    }

    /// Writes the commit index to the log once the log is idle. A member that restarts without a quorum applies entries
    /// only up to its persisted commit index. Without this write, a backup taken from such a member would lack the last
    /// acknowledged writes.
    pub(super) fn persist_commit_if_idle(&mut self, output: &mut Output<W>) {
        let disk = &mut self.disk;
        if disk.hard_state.commit > disk.written_commit
            && self.now.saturating_sub(disk.written_at) >= limits::COMMIT_PERSISTED_AFTER
            && disk.unpersisted.is_empty()
            && self.snapshots.installing.is_none()
        {
            let group = LogWrite {
                entries: Vec::new(),
                hard_state: Some(disk.hard_state_to_write(self.now)),
            };
            // No message waits for this write, so it can reuse the previous write number.
            let number = disk.last_ready;
            output.writes.push(Write { number, group });
        }
    }

    /// Returns whether `message` is a heartbeat response that should be dropped. An idle follower responds only to
    /// every second heartbeat.
    fn skips_heartbeat_response(&mut self, message: &Message) -> bool {
        if !is_heartbeat_response(message) {
            return false;
        }
        let log = &self.raw.raft.raft_log;
        let is_at_rest = self.disk.unpersisted.is_empty() && log.committed == log.last_index();
        self.skipped_heartbeat_reply = !self.skipped_heartbeat_reply && is_at_rest && message.context.is_empty();
        self.skipped_heartbeat_reply
    }

    /// Sends the commit index to the followers, unless an upcoming append will carry it. While entries are in flight,
    /// the next append carries the index, and a separate message would double the traffic.
    pub(super) fn announce_commit(&mut self, output: &mut Output<W>) {
        let committed = self.raw.raft.raft_log.committed;
        let is_news = committed != self.announced_commit && committed == self.raw.raft.raft_log.last_index();
        if !self.leads() || !is_news || self.defers_commit_notice() {
            return;
        }
        self.announced_commit = committed;
        self.raw.raft.bcast_append();
        while self.raw.has_ready() {
            let ready = self.raw.ready();
            self.take_ready(ready, output);
        }
    }

    pub(super) fn queue_for_apply(&mut self, entries: Vec<Entry>, output: &mut Output<W>) {
        for entry in entries {
            assert_eq!(
                entry.index,
                self.unapplied.handed_out + 1,
                "committed entries have a gap"
            );
            self.unapplied.handed_out = entry.index;
            self.read_origins(&entry);
            self.pending.settle_before(entry.term);
            let waiters = self.pending.committed(entry.index, entry.term);
            let entry = to_apply(entry);
            self.unapplied.bytes += entry.data.len();
            self.unapplied.entries.push_back((entry.index, entry.data.clone()));
            output.committed.push(Committed { entry, waiters });
        }
    }

    pub(super) fn is_apply_queue_full(&self) -> bool {
        self.unapplied.bytes > self.queue_bytes.unapplied
    }

    pub(super) fn is_persisted(&self, number: u64) -> bool {
        self.disk
            .unpersisted
            .front()
            .is_none_or(|(oldest, ..)| number < *oldest)
    }

    pub(super) fn persisted(&mut self, number: u64) {
        self.raw.on_persist_ready(number);
        while self.disk.unpersisted.front().is_some_and(|(own, ..)| *own <= number) {
            if let Some((_, _, messages)) = self.disk.unpersisted.pop_front() {
                self.send(messages);
            }
        }
        self.evict();
        self.adopt_members();
    }

    pub(super) fn applied(&mut self, index: u64) {
        self.raw.advance_apply_to(index);
        self.unapplied.stalled_since = None;
        while self.unapplied.entries.front().is_some_and(|(own, _)| *own <= index) {
            self.unapplied.bytes -= self.unapplied.entries.pop_front().map_or(0, |(_, data)| data.len());
        }
        self.evict();
        let ready = self.reads.applied(index);
        for read in ready {
            self.answer_read(read);
        }
        self.retry_undecided_renewals();
    }

    pub(super) fn evict(&mut self) {
        let (persisted, applied) = (self.raw.raft.raft_log.persisted, self.raw.raft.raft_log.applied);
        self.raw.mut_store().evict(persisted, applied);
    }
}

fn is_heartbeat_response(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgHeartbeatResponse
}
