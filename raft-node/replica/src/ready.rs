//! What raft-rs has ready, and what came back of it: entries to the log thread, committed ones to the apply
//! thread, and how far both have got.
//!
//! ```text
//!   Ready --entries--> log view (at once) --Write--> log thread --Persisted--> messages that waited for it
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

/// How far this member's disks are, and what waits for them.
pub(super) struct OnDisk {
    /// Writes that are not durable yet, with the messages that wait for them.
    pub(super) unpersisted: VecDeque<(u64, Time, Vec<Message>)>,
    pub(super) hard_state: HardState,
    /// The write that holds the hard state's term first.
    pub(super) term_since: u64,
    /// The last entry in the state there.
    pub(super) flushed: EntryId,
    /// The write whose sync hung when this member handed leadership over for it.
    pub(super) hung_write: Option<u64>,
    /// The commit index in the last write to the log, and when that write was issued.
    written_commit: u64,
    written_at: Time,
    /// The number of the last Ready.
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

    /// Returns the hard state for a write that is issued now.
    fn hard_state_to_write(&mut self, now: Time) -> HardState {
        (self.written_commit, self.written_at) = (self.hard_state.commit, now);
        self.hard_state.clone()
    }
}

/// What the apply thread has been given and not done yet.
pub(super) struct Unapplied {
    /// The last index that it was given.
    pub(super) handed_out: u64,
    /// Index and payload. The apply thread's queue shares the bytes.
    pub(super) entries: VecDeque<(u64, Bytes)>,
    pub(super) bytes: usize,
}

impl Unapplied {
    pub(super) fn behind(applied: u64) -> Self {
        Self {
            handed_out: applied,
            entries: VecDeque::new(),
            bytes: 0,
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
        // A leader's appends leave before its own sync. The only voter leads before even its term is durable, though: after a
        // crash it could lead in that term once more, and give learners other entries with the same index and term.
        let mut held = ready.take_messages();
        if is_term_durable {
            self.send(std::mem::take(&mut held));
        }
        let snapshot = (!ready.snapshot().is_empty()).then(|| ready.snapshot().get_metadata().clone());
        // That a change of the members is committed must be on the disk before anybody counts on it: see `members_changed`.
        let commits_change = ready.committed_entries().iter().any(is_change);
        if commits_change {
            self.members.committed_in(number);
        }
        let must_sync = ready.must_sync() || commits_change;
        let is_forgotten = kv::mutants::is("vote-not-persisted") && group.entries.is_empty();
        if must_sync && !is_forgotten {
            // A commit index alone waits for the next write, or for `persist_commit_if_idle`.
            group.hard_state = Some(self.disk.hard_state_to_write(self.now));
        }
        let installed = snapshot.map(|metadata| self.begin_install(number, &metadata));
        // Entries may follow the snapshot in the same Ready.
        self.raw.mut_store().append(&group.entries);
        let committed = ready.take_committed_entries();
        let mut messages = held;
        messages.extend(ready.take_persisted_messages());
        messages.retain(|message| !self.spares(message));
        // raft-rs holds back all that a follower says. That it lives and follows promises nothing that a sync has to
        // come before, but for the term's (etcd's raft says it at once, too); and when the disks of most followers
        // hang for a moment, their leader must not step down for it.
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
        self.hand_out(committed, output);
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

    /// Writes the commit index once the log is idle. A member that restarts without a quorum applies only what its own
    /// disk says is committed, so a snapshot of it would otherwise lack the last acknowledged writes.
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
            // No message waits for this write, so it needs no number of its own.
            let number = disk.last_ready;
            output.writes.push(Write { number, group });
        }
    }

    /// Whether a leader can do without an answer: to every other heartbeat, as long as nothing happens.
    fn spares(&mut self, message: &Message) -> bool {
        if !is_heartbeat_response(message) {
            return false;
        }
        let log = &self.raw.raft.raft_log;
        let is_at_rest = self.disk.unpersisted.is_empty() && log.committed == log.last_index();
        self.skipped_heartbeat_reply = !self.skipped_heartbeat_reply && is_at_rest && message.context.is_empty();
        self.skipped_heartbeat_reply
    }

    /// Tells followers the commit index when nothing else is about to: with entries on their way the next
    /// append or its successor carries it, and a message of its own would double the traffic.
    pub(super) fn announce_commit(&mut self, output: &mut Output<W>) {
        let committed = self.raw.raft.raft_log.committed;
        let is_news = committed != self.announced_commit && committed == self.raw.raft.raft_log.last_index();
        if !self.leads() || !is_news || self.is_gathering() || self.gathering.announce_by() > self.now {
            return;
        }
        self.announced_commit = committed;
        self.raw.raft.bcast_append();
        while self.raw.has_ready() {
            let ready = self.raw.ready();
            self.take_ready(ready, output);
        }
    }

    pub(super) fn hand_out(&mut self, entries: Vec<Entry>, output: &mut Output<W>) {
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

    /// How far the log may be truncated now.
    pub(super) fn truncate(&mut self) -> Option<EntryId> {
        let view = self.raw.store();
        let (first, last) = (view.truncated().index, view.last().index);
        let mut keep_from = last.saturating_sub(self.catch_up_entries());
        let progress = self.raw.raft.prs();
        // Check-quorum forgets who is active several times a second, and a member may be down only for a
        // moment: unless all of them are here, what they need to catch up stays.
        if self.leads() && progress.iter().all(|(_, p)| p.recent_active) {
            let slowest = progress.iter().map(|(_, p)| p.matched).min();
            keep_from = keep_from.max(slowest.unwrap_or(0).min(last));
        } else if !self.leads() {
            // Should it lead one day: others lag by little then, or have lagged too long already.
            keep_from = keep_from.max(view.mebibytes().last_before(limits::FOLLOWER_LOG_MEBIBYTES));
        }
        let in_flight = self.kept_for_snapshots(last);
        let view = self.raw.store();
        let to = keep_from.min(self.disk.flushed.index).min(in_flight);
        // In steps: a truncation is a write, and one entry is not worth it.
        let is_step = to >= first + limits::TRUNCATE_STEP.min(self.catch_up_entries().max(1));
        if !is_step && view.mebibytes().until(to) < limits::TRUNCATE_STEP_MEBIBYTES {
            return None;
        }
        let term = raft::Storage::term(view, to).expect("the entry lies between the first and the last");
        let to = EntryId { index: to, term };
        self.raw.mut_store().truncate(to);
        Some(to)
    }
}

fn is_heartbeat_response(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgHeartbeatResponse
}
