//! Batches the leader's own writes and the forwarded ones into log entries. `batch_delay` decides when.

use std::collections::{BTreeMap, VecDeque};

use prost::Message as _;
use proto::{
    Error,
    node::{Command, Forward, Lane, Origin, Withdraw, peer_reply::Body as ReplyBody},
};

use super::{
    batch_delay::BatchDelay,
    pending::{Pending, Waiting},
};
use crate::{
    consensus::Raft,
    input::Idle,
    limits,
    log::EntryId,
    member_id::MemberId,
    outbox::{Failed, Outbox, Requester},
    time::Time,
};

/// The leader's next batch.
pub struct Proposer {
    forwarded: VecDeque<ForwardedWrites>,
    /// The last withdrawn request ID of each process, which is known by its member and its first request ID.
    withdrawn: BTreeMap<(MemberId, u64), u64>,
    delay: BatchDelay,
    uncommitted_bytes_max: usize,
    /// Whether a full queue held back writes in the last step. A commit later in that step may have made space, so the
    /// next `Input::Applied` must not be deferred.
    was_throttled: bool,
    announced_commit: u64,
}

/// Writes that a peer forwarded in one request.
pub struct ForwardedWrites {
    pub from: Requester,
    /// The only term in which the writes may be proposed, or 0 if any term is allowed.
    term: u64,
    pub commands: Vec<Command>,
}

impl ForwardedWrites {
    /// Returns `None` if the request is empty or has a command that this build does not know. Such a command would
    /// crash every member that applies it.
    pub fn new(from: Requester, forward: Forward) -> Option<Self> {
        let Forward { commands, term } = forward;
        let is_known = commands.iter().all(|command| command.op.is_some());
        (is_known && !commands.is_empty()).then_some(Self { from, term, commands })
    }
}

/// The state of the stages after the proposer, which can hold back new writes.
#[derive(Clone, Copy)]
pub struct Backlog {
    pub log_writes: usize,
    pub is_apply_queue_full: bool,
}

/// The commands of one entry, and their sources. Each source is stored with the offset of its first command.
struct Batch<W> {
    commands: Vec<Command>,
    forwarded: Vec<(usize, Requester)>,
    local_offset: usize,
    local: Vec<Waiting<W>>,
}

impl Proposer {
    pub fn new(uncommitted_bytes_max: usize) -> Self {
        Self {
            forwarded: VecDeque::new(),
            withdrawn: BTreeMap::new(),
            delay: BatchDelay::default(),
            uncommitted_bytes_max,
            was_throttled: false,
            announced_commit: 0,
        }
    }

    /// Closes and proposes a batch if one is due. Returns the local writes that have failed.
    ///
    /// A committed command cannot be skipped, and an unknown command would crash a member. So every command is checked
    /// against the cluster's `version` before it is appended.
    pub fn propose<W>(
        &mut self,
        pending: &mut Pending<W>,
        raft: &mut Raft,
        outbox: &mut Outbox,
        backlog: Backlog,
        version: u32,
        now: Time,
    ) -> Vec<Failed<W>> {
        let mut failed = Vec::new();
        self.was_throttled = self.is_throttled(raft, backlog);
        if !raft.leads() || raft.transferee().is_some() || self.is_blocked(raft, backlog) {
            return failed;
        }
        let is_awaited = !self.forwarded.is_empty();
        let forwarded: usize = self.forwarded.iter().map(|theirs| theirs.commands.len()).sum();
        self.delay.record_arrival(now, forwarded + pending.waiting());
        if !self.delay.is_due(now) {
            return failed;
        }
        let (mut bytes, mut writes) = (0, 0);
        while bytes < limits::PROPOSED_BYTES_PER_STEP_MAX && !self.is_throttled(raft, backlog) {
            let batch = self.take_batch(pending, raft, outbox, version, &mut failed);
            if batch.commands.is_empty() {
                break;
            }
            bytes += batch.commands.iter().map(Command::encoded_len).sum::<usize>();
            writes += batch.commands.len();
            if !batch.append(pending, raft, outbox) {
                break;
            }
        }
        self.delay.close(now, writes, is_awaited);
        failed
    }

    /// Queues forwarded writes for the next batch.
    pub fn queue(&mut self, writes: ForwardedWrites) {
        self.forwarded.push_back(writes);
    }

    /// Promises a peer to append none of its requests up to that of `from`. A broken connection may still deliver them.
    pub fn withdraw(&mut self, from: Requester, withdraw: Withdraw, raft: &Raft, outbox: &mut Outbox) {
        if raft.leads() && raft.term() == withdraw.term {
            let last = self.withdrawn.entry((from.member, withdraw.first)).or_default();
            *last = from.request.max(*last);
            outbox.reply(from, Lane::Bulk, ReplyBody::WithdrawnAfter(raft.last_index()));
        }
    }

    fn is_withdrawn(&self, from: Requester) -> bool {
        let mut processes = self.withdrawn.range((from.member, 0)..=(from.member, from.request));
        processes.any(|(_, last)| from.request <= *last)
    }

    /// Rejects the queued forwarded writes, because this member is no longer leader.
    pub fn redirect_peers(&mut self, raft: &Raft, outbox: &mut Outbox) {
        self.withdrawn.clear();
        for writes in std::mem::take(&mut self.forwarded) {
            outbox.redirect(writes.from, raft.leader());
        }
    }

    /// Sends the commit index to the followers, unless an upcoming append will carry it. While entries are in flight,
    /// the next append carries the index, and a separate message would double the traffic. Returns whether it was sent.
    pub fn announce_commit(&mut self, raft: &mut Raft, backlog: Backlog, now: Time) -> bool {
        let committed = raft.committed();
        if !raft.leads() || committed == self.announced_commit || committed != raft.last_index() {
            return false;
        }
        let may_propose = raft.transferee().is_none() && !self.is_blocked(raft, backlog);
        if self.delay.defers_commit_notice(may_propose, now) {
            return false;
        }
        self.announced_commit = committed;
        raft.broadcast_append();
        true
    }

    /// Returns which inputs the batching of a leader can defer, and until when.
    pub fn idle(&self, raft: &Raft, backlog: Backlog, now: Time) -> Idle {
        let applied = !self.awaits_apply(raft, backlog);
        let idle = |until, writes| Idle { until, writes, applied };
        if self.is_blocked(raft, backlog) {
            return idle(Time::MAX, usize::MAX);
        }
        if self.delay.is_delaying(now) {
            return idle(self.delay.until(), self.delay.missing_writes());
        }
        // Schedule the wake-up for sending the commit index now, even if the entry has not committed yet. Shortening
        // the sleep later would cost an extra wake-up.
        let is_unannounced = self.announced_commit < raft.last_index();
        let announce_by = Some(self.delay.announce_by()).filter(|until| is_unannounced && *until > now);
        idle(announce_by.unwrap_or(Time::MAX), 1)
    }

    /// Returns whether progress of the apply thread may unblock writes.
    pub fn awaits_apply(&self, raft: &Raft, backlog: Backlog) -> bool {
        self.was_throttled || self.is_throttled(raft, backlog)
    }

    /// Returns whether new writes must wait for an fsync, a commit or the apply thread.
    fn is_blocked(&self, raft: &Raft, backlog: Backlog) -> bool {
        backlog.log_writes >= limits::WRITES_IN_FLIGHT_MAX || self.is_throttled(raft, backlog)
    }

    /// Returns whether the uncommitted or the unapplied entries have reached their limit in bytes.
    fn is_throttled(&self, raft: &Raft, backlog: Backlog) -> bool {
        raft.leads() && (backlog.is_apply_queue_full || raft.uncommitted_bytes() >= self.uncommitted_bytes_max)
    }

    /// Takes the writes of one entry: first the forwarded ones, then the local ones.
    fn take_batch<W>(
        &mut self,
        pending: &mut Pending<W>,
        raft: &Raft,
        outbox: &mut Outbox,
        version: u32,
        failed: &mut Vec<Failed<W>>,
    ) -> Batch<W> {
        let is_known = |command: &Command| proto::is_known_to_all(command, version);
        let (mut commands, mut forwarded, mut local, mut bytes) = (Vec::new(), Vec::new(), Vec::new(), 0);
        while bytes < limits::ENTRY_BYTES_MAX
            && let Some(theirs) = self.forwarded.pop_front()
        {
            if (theirs.term != 0 && theirs.term != raft.term()) || self.is_withdrawn(theirs.from) {
                outbox.redirect(theirs.from, raft.leader());
            } else if !theirs.commands.iter().all(is_known) {
                outbox.refuse(theirs.from, &Error::NotCapable);
            } else {
                bytes += theirs.commands.iter().map(Command::encoded_len).sum::<usize>();
                forwarded.push((commands.len(), theirs.from));
                commands.extend(theirs.commands);
            }
        }
        let local_offset = commands.len();
        if bytes < limits::ENTRY_BYTES_MAX {
            let room = if commands.is_empty() {
                usize::MAX
            } else {
                limits::ENTRY_BYTES_MAX - bytes
            };
            local = pending.take_waiting(room);
            let unknown = local.extract_if(.., |write| !is_known(&write.command));
            failed.extend(unknown.map(|write| (write.waiter, Error::NotCapable)));
            commands.extend(local.iter().map(|write| write.command.clone()));
        }
        Batch {
            commands,
            forwarded,
            local_offset,
            local,
        }
    }
}

impl<W> Batch<W> {
    /// Appends the batch and returns whether raft-rs has taken it. The result is sent to the peers that forwarded
    /// writes. Local writes are recorded as sent or are requeued.
    fn append(self, pending: &mut Pending<W>, raft: &mut Raft, outbox: &mut Outbox) -> bool {
        let origins = self.forwarded.iter().map(|(offset, from)| Origin {
            member: from.member.0,
            request: from.request,
            offset: *offset as u32,
        });
        let entry = raft.propose_batch(self.commands, origins.collect());
        for (offset, from) in self.forwarded {
            answer_forward(from, entry, offset, raft, outbox);
        }
        let Some(entry) = entry else {
            pending.put_back(self.local);
            return false;
        };
        for (position, write) in self.local.into_iter().enumerate() {
            pending.record_sent(entry, self.local_offset + position, write);
        }
        true
    }
}

/// Tells a peer that the writes it forwarded start at `offset` in `entry`, or that they were not appended.
pub fn answer_forward(to: Requester, entry: Option<EntryId>, offset: usize, raft: &Raft, outbox: &mut Outbox) {
    match entry {
        Some(entry) => outbox.accept(to, entry, offset),
        None => outbox.busy(to, raft.leader()),
    }
}
