//! Batches local and forwarded writes into log entries.
//!
//! A batch is one entry. Regardless of its size, an entry costs every member a message, an fsync and several wake-ups.
//! One batch is in flight at a time, and writes that arrive meanwhile form the next batch. On a CPU-bound machine, this
//! alone gives batches of only 8 writes, because the fsync is short and responses wait for a CPU rather than for the
//! disk. So under load the leader adds a short batching delay:
//!
//! ```text
//!   close now      recent batches were small (no more writes are expected), or the batch has the
//!                  largest recent size, counting at most BATCH_TARGET_WRITES
//!   else wait      until it has, or no write arrived for BATCH_IDLE_GAP, or BATCH_DELAY_MAX after the previous batch
//! ```
//!
//! The largest recent batch estimates the number of clients: each client waits for its response, so a batch cannot have
//! more writes than there are clients. A steady stream of independent writes instead settles at one batch per
//! `BATCH_DELAY_MAX`. Waiting for only a fraction of that size would make its batches shrink until the delay is off.
//!
//! If batches follow each other closely and no client of a follower is waiting, the commit index is piggybacked on the
//! next batch. Sending it separately would cost a message, its responses and an apply on each follower. That work would
//! delay the response to the client, and therefore the client's next write.
//!
//! `pending` tracks writes until they commit, and `peers` forwards them.

use proto::{
    Error,
    node::{Command, CommandBatch, Origin, Origins},
};
use raft::eraftpb::{Entry, Message, MessageType};

use prost::Message as _;

use super::{Time, pending::Waiting, replica::Replica, timing};
use crate::{
    limits,
    log::{EntryId, LogReader},
};

/// Number of recent batches used to estimate the number of clients.
const RECENT_BATCHES: usize = 16;

/// Writes that a peer forwarded in one request.
pub struct FromPeer {
    pub member: u64,
    pub request: u64,
    /// The only term in which the writes may be proposed, or 0 if any term is allowed.
    pub term: u64,
    pub commands: Vec<Command>,
}

/// The writes in a batch that have the same source, and their offset in the batch.
struct Part<W> {
    offset: usize,
    from: From<W>,
}

enum From<W> {
    Peer { member: u64, request: u64 },
    Here(Vec<Waiting<W>>),
}

/// The state of the adaptive batching delay.
#[derive(Debug, Default)]
pub struct BatchDelay {
    closed_at: Time,
    /// Time between the last two batches.
    interval: Time,
    /// Whether the last batch contains writes forwarded by peers, which need the commit index to respond to their
    /// clients.
    is_awaited: bool,
    /// Ring buffer of recent batch sizes.
    cuts: [usize; RECENT_BATCHES],
    cut: usize,
    grew_at: Time,
    /// Number of waiting writes at the last call to `record_arrival`.
    seen: usize,
}

impl BatchDelay {
    fn record_arrival(&mut self, now: Time, writes: usize) {
        if writes != self.seen {
            (self.seen, self.grew_at) = (writes, now);
        }
    }

    fn cut(&mut self, now: Time, writes: usize, is_awaited: bool) {
        self.interval = now.saturating_sub(self.closed_at);
        (self.closed_at, self.is_awaited, self.seen) = (now, is_awaited, 0);
        self.cuts[self.cut % RECENT_BATCHES] = writes;
        self.cut += 1;
    }

    /// Returns the batch size worth waiting for: that of the largest recent batch.
    fn wanted(&self) -> usize {
        match self.cuts.iter().fold(0, |most, writes| most.max(*writes)) {
            most if most < limits::BATCH_DELAY_FROM_WRITES => 0,
            most => most.min(limits::BATCH_TARGET_WRITES),
        }
    }

    /// Returns the latest time at which to send the last batch's commit index to the followers. Until then, the leader
    /// waits for a next batch that can carry the index. A time in the past means that the index must be sent now.
    fn announce_by(&self) -> Time {
        if self.is_awaited || self.interval > limits::COMMIT_ANNOUNCE_DELAY_MAX {
            return Time::ZERO;
        }
        self.closed_at + limits::COMMIT_ANNOUNCE_DELAY_MAX
    }

    /// Returns the time at which to close the batch. A time in the past means that the batch must be closed now.
    fn until(&self) -> Time {
        let wanted = self.wanted();
        if self.seen >= wanted {
            return Time::ZERO;
        }
        (self.grew_at + limits::BATCH_IDLE_GAP).min(self.closed_at + limits::BATCH_DELAY_MAX)
    }
}

/// The inputs that a replica can defer, and for how long. See [`Replica::idle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Idle {
    /// When the next step is due, even without input.
    pub until: Time,
    /// Number of queued writes at which the caller should run a step before `until`.
    pub writes: usize,
    /// Whether [`Input::Applied`](super::Input::Applied) can be deferred.
    pub applied: bool,
}

impl<W, R: LogReader> Replica<W, R> {
    /// Returns which inputs can be deferred, and until when.
    pub fn idle(&self) -> Idle {
        let applied = self.reads.open() == 0 && !self.was_throttled && !self.is_throttled();
        let tick = self.ticks.next();
        let rest = |until: Time, writes| Idle {
            until: until.min(tick),
            writes,
            applied,
        };
        if !self.leads() {
            let is_waiting = self.forwards_pause || !self.pending.may_forward(self.now);
            return rest(Time::MAX, if is_waiting { usize::MAX } else { 1 });
        }
        if self.is_blocked() {
            return rest(Time::MAX, usize::MAX);
        }
        let until = self.batch_delay.until();
        if self.batch_delay.seen > 0 && until > self.now {
            return rest(until, self.batch_delay.wanted() - self.batch_delay.seen);
        }
        // Schedule the wake-up for sending the commit index now, even if the entry has not committed yet. Shortening
        // the sleep later would cost an extra wake-up.
        let has_news = self.announced_commit < self.raw.raft.raft_log.last_index();
        let announce_by = Some(self.batch_delay.announce_by()).filter(|until| has_news && *until > self.now);
        rest(announce_by.unwrap_or(Time::MAX), 1)
    }

    /// Returns how many ticks the replica may sleep. Sleeping saves up to 100 wake-ups/s. An idle leader sleeps until
    /// its next heartbeat. An idle follower wakes at least one tick before its election timeout. A step handles elapsed
    /// ticks before inputs, so a longer sleep could trigger an election although a heartbeat has arrived.
    pub(super) fn idle_ticks(&self) -> u32 {
        let open = self.pending.waiting() + self.pending.changes() + self.pending.sent() + self.reads.open();
        let has_nothing_open = open == 0 && self.disk.unpersisted.is_empty() && self.leaders.moves.is_empty();
        let is_settled =
            self.leader() != 0 && self.leaders.handed_over_at.is_none() && self.snapshots.installing.is_none();
        if !has_nothing_open || !is_settled {
            return 1;
        }
        let heartbeat = timing::ticks(self.timing.heartbeat);
        let ticks = if self.leads() {
            heartbeat
        } else {
            let to_election = self.election_timeout().saturating_sub(self.raw.raft.election_elapsed);
            // Sleep for at most 2 heartbeat intervals. A heartbeat normally arrives sooner. Otherwise, the regular
            // wake-ups let this member distinguish a silent leader from a stall of its own process.
            let missed = 2 * heartbeat;
            to_election.saturating_sub(1).clamp(1, missed)
        } as u32;
        let is_due = !self.members.table.follows && self.lessor.is_due(self.now + limits::TICK * ticks);
        if is_due { 1 } else { ticks }
    }

    /// Returns whether new writes must wait for an fsync, a commit or the apply thread.
    fn is_blocked(&self) -> bool {
        self.disk.unpersisted.len() >= limits::WRITES_IN_FLIGHT_MAX || self.is_throttled()
    }

    /// Returns whether the uncommitted or the unapplied entries have reached their limit in bytes.
    fn is_throttled(&self) -> bool {
        self.leads() && (self.is_apply_queue_full() || self.raw.raft.uncommitted_size() >= self.queue_bytes.uncommitted)
    }

    /// Returns whether the commit index should be left for the next batch to carry. A follower's clients do not wait
    /// for that batch.
    pub(super) fn defers_commit_notice(&self) -> bool {
        let delay = &self.batch_delay;
        let is_free = self.raw.raft.lead_transferee.is_none() && !self.is_blocked();
        let is_delaying_batch = is_free && delay.seen > 0 && delay.until() > self.now;
        (is_delaying_batch && !delay.is_awaited) || delay.announce_by() > self.now
    }

    /// Closes and proposes a batch if one is due.
    pub(super) fn propose_waiting(&mut self) {
        self.was_throttled = self.is_throttled();
        if !self.leads() || self.raw.raft.lead_transferee.is_some() || self.is_blocked() {
            return;
        }
        let is_awaited = !self.from_peers.is_empty();
        let forwarded: usize = self.from_peers.iter().map(|theirs| theirs.commands.len()).sum();
        self.batch_delay
            .record_arrival(self.now, forwarded + self.pending.waiting());
        if self.batch_delay.seen == 0 || self.batch_delay.until() > self.now {
            return;
        }
        let (mut bytes, mut writes) = (0, 0);
        while bytes < limits::PROPOSED_BYTES_PER_STEP_MAX && !self.is_throttled() {
            let (commands, parts) = self.take_batch();
            if commands.is_empty() {
                break;
            }
            bytes += commands.iter().map(Command::encoded_len).sum::<usize>();
            writes += commands.len();
            let id = self.append(commands, origins(&parts));
            for part in parts {
                self.settle(part, id);
            }
            if id.is_none() {
                break;
            }
        }
        self.batch_delay.cut(self.now, writes, is_awaited);
    }

    /// Returns whether every member runs a version that can apply `command`. A committed command cannot be skipped, and
    /// an unknown command would crash a member. So the leader checks every local and forwarded command before appending
    /// it.
    pub(super) fn is_known_to_all(&self, command: &Command) -> bool {
        proto::is_known_to_all(command, self.members.table.version)
    }

    fn take_batch(&mut self) -> (Vec<Command>, Vec<Part<W>>) {
        let (mut commands, mut parts, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < limits::ENTRY_BYTES_MAX
            && let Some(theirs) = self.from_peers.pop_front()
        {
            if theirs.term != 0 && theirs.term != self.raw.raft.term {
                self.not_done(theirs.member, theirs.request, false);
                continue;
            }
            if !theirs.commands.iter().all(|command| self.is_known_to_all(command)) {
                self.refuse_forward(theirs.member, theirs.request, &Error::NotCapable);
                continue;
            }
            bytes += theirs.commands.iter().map(Command::encoded_len).sum::<usize>();
            let (member, request) = (theirs.member, theirs.request);
            let from = From::Peer { member, request };
            let offset = commands.len();
            parts.push(Part { offset, from });
            commands.extend(theirs.commands);
        }
        if bytes < limits::ENTRY_BYTES_MAX {
            let room = if commands.is_empty() {
                usize::MAX
            } else {
                limits::ENTRY_BYTES_MAX - bytes
            };
            let mut writes = self.pending.take_waiting(room);
            let early = writes.extract_if(.., |write| !self.is_known_to_all(&write.command));
            let early: Vec<_> = early.map(|write| (write.waiter, Error::NotCapable)).collect();
            self.fail(early);
            let offset = commands.len();
            commands.extend(writes.iter().map(|write| write.command.clone()));
            let from = From::Here(writes);
            parts.push(Part { offset, from });
        }
        (commands, parts)
    }

    /// Handles the append result for one part of a batch. `id` is the batch's entry, or `None` if the append failed.
    /// Local writes are recorded as sent or are requeued. For forwarded writes, the result is sent to the peer.
    fn settle(&mut self, part: Part<W>, id: Option<EntryId>) {
        match (part.from, id) {
            (From::Peer { member, request }, id) => self.answer_forward(member, request, id, part.offset as u64),
            (From::Here(writes), None) => self.pending.put_back(writes),
            (From::Here(writes), Some(EntryId { index, term })) => {
                for (position, write) in writes.into_iter().enumerate() {
                    let offset = part.offset + position;
                    self.pending.record_sent((index, term), offset, write);
                }
            }
        }
    }

    /// Appends one entry and returns its id, or `None` if raft-rs drops the proposal.
    pub(super) fn append(&mut self, commands: Vec<Command>, origins: Vec<Origin>) -> Option<EntryId> {
        let batch = CommandBatch {
            version: proto::batch_version(&commands),
            commands,
            time_ms: self.wall_clock_ms,
        };
        self.append_entry(Entry {
            data: batch.encode_to_vec().into(),
            context: Origins { origins }.encode_to_vec().into(),
            ..Entry::default()
        })
    }

    pub(super) fn append_entry(&mut self, entry: Entry) -> Option<EntryId> {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.id;
        message.mut_entries().push(entry);
        // Bypass `RawNode`, which rejects `MsgPropose` as a message from the network.
        self.raw.raft.step(message).ok()?;
        Some(EntryId {
            index: self.raw.raft.raft_log.last_index(),
            term: self.raw.raft.term,
        })
    }
}

/// Returns the origin (member, request ID and offset) of each forwarded request in a batch.
fn origins<W>(parts: &[Part<W>]) -> Vec<Origin> {
    let named = parts.iter().filter_map(|part| match part.from {
        From::Peer { member, request } => Some(Origin {
            member,
            request,
            offset: part.offset as u32,
        }),
        From::Here(_) => None,
    });
    named.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const NOW: Time = Duration::from_secs(5);
    const LARGE: usize = limits::BATCH_DELAY_FROM_WRITES;

    fn after(cuts: &[usize]) -> BatchDelay {
        let mut batch_delay = BatchDelay::default();
        for writes in cuts {
            batch_delay.cut(NOW, *writes, false);
        }
        batch_delay
    }

    #[test]
    fn write_is_proposed_without_batching_delay_if_recent_batches_were_small() {
        let mut batch_delay = after(&[LARGE - 1]);
        batch_delay.record_arrival(NOW, 1);
        assert!(batch_delay.until() <= NOW);
        let mut batch_delay = after(&[[LARGE].as_slice(), &[1; RECENT_BATCHES]].concat());
        batch_delay.record_arrival(NOW, 1);
        assert!(
            batch_delay.until() <= NOW,
            "a large batch is forgotten after {RECENT_BATCHES} small ones"
        );
    }

    #[test]
    fn each_new_write_extends_the_batching_delay_until_the_batch_reaches_its_expected_size() {
        let mut batch_delay = after(&[LARGE, 1, 1]);
        batch_delay.record_arrival(NOW, 1);
        assert_eq!(batch_delay.until(), NOW + limits::BATCH_IDLE_GAP);
        let later = NOW + limits::BATCH_IDLE_GAP / 2;
        batch_delay.record_arrival(later, 1);
        assert_eq!(batch_delay.until(), NOW + limits::BATCH_IDLE_GAP, "no write arrived");
        batch_delay.record_arrival(later, 2);
        assert_eq!(batch_delay.until(), later + limits::BATCH_IDLE_GAP);
        batch_delay.record_arrival(later, LARGE);
        assert!(batch_delay.until() <= later, "all expected writes arrived");
    }

    #[test]
    fn steady_stream_of_writes_keeps_its_batch_size() {
        let mut batch_delay = after(&[6]);
        for write in 1..=600 {
            let (now, writes) = (NOW + Duration::from_micros(500) * write, batch_delay.seen + 1);
            batch_delay.record_arrival(now, writes);
            if batch_delay.until() <= now {
                batch_delay.cut(now, writes, false);
            }
        }
        assert_eq!(batch_delay.cuts, [6; RECENT_BATCHES]);
    }

    #[test]
    fn batch_is_closed_when_it_is_full_or_reaches_the_maximum_delay() {
        let mut batch_delay = after(&[10 * limits::BATCH_TARGET_WRITES]);
        batch_delay.record_arrival(NOW, limits::BATCH_TARGET_WRITES);
        assert!(batch_delay.until() <= NOW);
        batch_delay.record_arrival(NOW + limits::BATCH_DELAY_MAX, 1);
        assert!(batch_delay.until() <= NOW + limits::BATCH_DELAY_MAX);
    }

    #[test]
    fn commit_notice_waits_for_next_batch_only_if_batches_are_frequent_and_no_follower_needs_it() {
        let soon = limits::COMMIT_ANNOUNCE_DELAY_MAX / 2;
        let announce_by = |interval: Time, is_awaited| {
            let mut batch_delay = after(&[1]);
            batch_delay.cut(NOW + interval, 1, is_awaited);
            batch_delay.announce_by()
        };
        assert_eq!(announce_by(soon, false), NOW + soon + limits::COMMIT_ANNOUNCE_DELAY_MAX);
        assert_eq!(announce_by(soon, true), Time::ZERO, "a client of a follower waits");
        assert_eq!(
            announce_by(3 * limits::COMMIT_ANNOUNCE_DELAY_MAX, false),
            Time::ZERO,
            "the next batch is not expected soon"
        );
    }
}
