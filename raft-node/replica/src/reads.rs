//! Linearizable reads. A read may be served once the state machine has applied the read index. The read index is the
//! leader's commit index, and a quorum must have confirmed that leader *after* the read arrived.
//!
//! ```text
//!   waiting --- this member leads ---> a round of raft-rs's read_index ---+
//!      ^   \--- another one leads ---> a request to the leader -----------+--> confirmed at index i
//!      +------- the leader changed, or refused the request                        --> applied i: answered
//! ```
//!
//! raft-rs 0.7 returns stale indexes when a context is reused or a `MsgReadIndex` is duplicated. So `MsgReadIndex`
//! never crosses the network, only the leader calls `read_index`, and each context is a unique (term, counter) pair.
//! raft-rs also drops reads silently when there is no leader or nothing is committed in the term yet. Those reads keep
//! waiting, and every step retries them.
//!
//! A request to the leader is resent with backoff under the same ID. All reads in the request arrived before the first
//! copy was sent, so a response to any copy is valid for them, however late it arrives.
//!
//! Lease requests are handled as reads: the leader responds only after a quorum confirms its leadership. See also
//! `renewals.rs`.

use std::collections::{BTreeMap, VecDeque};

use proto::{Error, node::peer_request::Body as RequestBody};

use super::{Time, pending::extract};
use crate::limits;

/// The kind of a read: a read index, a lease renewal or a remaining TTL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadKind {
    Index,
    Renew(Vec<i64>),
    Remaining(i64),
}

impl ReadKind {
    /// Returns the number of leases in the request, which is also the number of values in the response.
    pub fn leases(&self) -> usize {
        match self {
            Self::Index => 0,
            Self::Renew(ids) => ids.len(),
            Self::Remaining(_) => 1,
        }
    }
}

/// The requester of a read.
pub enum ReadOrigin<W> {
    Local(W),
    Peer {
        member: u64,
        request: u64,
        /// Whether the peer understands `LEASE_UNDECIDED`. Earlier releases do not.
        accepts_undecided: bool,
    },
    /// A read that the member issues itself at startup. The member starts serving clients when this read completes.
    Boot,
}

/// A read or lease request that has no response yet.
pub struct Read<W> {
    pub question: ReadKind,
    pub origin: ReadOrigin<W>,
    /// When the request arrived.
    pub since: Time,
    pub deadline: Time,
}

/// A request to the leader that has no response yet.
struct SentRead<W> {
    to: u64,
    body: RequestBody,
    first_sent_at: Time,
    resend_at: Time,
    backoff: Time,
    /// The reads, each with the position of its first lease in the request. Positions are stored because expired reads
    /// are removed.
    reads: Vec<(usize, Read<W>)>,
}

/// A request to send again.
pub struct Resend {
    pub to: u64,
    pub request: u64,
    pub body: RequestBody,
    /// Number of reads that are waiting for the response to this request.
    pub reads: usize,
}

/// All reads of a member that have no answer yet.
pub struct Reads<W> {
    pub waiting: VecDeque<Read<W>>,
    rounds: VecDeque<(Vec<u8>, Vec<Read<W>>)>,
    in_flight: BTreeMap<u64, SentRead<W>>,
    confirmed: BTreeMap<u64, Vec<Read<W>>>,
    /// Renewals that wait because a grant, revocation or expiry of one of their leases may be pending. Each renewal is
    /// stored with its read index.
    pub undecided: Vec<(u64, Read<W>)>,
}

impl<W> Reads<W> {
    /// Creates the initial state, which holds only the member's own startup read. The member starts serving when that
    /// read completes.
    pub fn at_boot() -> Self {
        let boot = Read {
            question: ReadKind::Index,
            origin: ReadOrigin::Boot,
            since: Time::ZERO,
            deadline: Time::MAX,
        };
        Self {
            waiting: VecDeque::from([boot]),
            rounds: VecDeque::new(),
            in_flight: BTreeMap::new(),
            confirmed: BTreeMap::new(),
            undecided: Vec::new(),
        }
    }

    pub fn open(&self) -> usize {
        self.waiting.len()
            + self.rounds.iter().map(|(_, reads)| reads.len()).sum::<usize>()
            + self.in_flight.values().map(|sent| sent.reads.len()).sum::<usize>()
            + self.confirmed.values().map(Vec::len).sum::<usize>()
            + self.undecided.len()
    }

    pub fn rounds(&self) -> usize {
        self.rounds.len()
    }

    /// Returns whether a new read of this kind must be rejected because too many reads are waiting.
    pub fn is_full_for(&self, question: &ReadKind) -> bool {
        let reserved = match question {
            ReadKind::Renew(_) => 0,
            ReadKind::Index | ReadKind::Remaining(_) => limits::READS_RESERVED_FOR_RENEWALS,
        };
        self.open() + reserved >= limits::READS_WAITING_MAX
    }

    /// Returns the number of requests to the leader whose response is not overdue yet.
    pub fn recently_sent(&self, now: Time) -> usize {
        let is_recent = |sent: &&SentRead<W>| now.saturating_sub(sent.first_sent_at) < limits::READ_RETRY;
        self.in_flight.values().filter(is_recent).count()
    }

    /// Moves all waiting reads into a new `ReadIndex` round.
    pub fn begin_round(&mut self, context: Vec<u8>) {
        let reads = std::mem::take(&mut self.waiting).into();
        self.rounds.push_back((context, reads));
    }

    /// Closes a round that raft-rs has confirmed, and returns its reads.
    pub fn end_round(&mut self, context: &[u8]) -> Vec<Read<W>> {
        let Some(at) = self.rounds.iter().position(|(own, _)| own == context) else {
            return Vec::new();
        };
        self.rounds.remove(at).map_or_else(Vec::new, |(_, reads)| reads)
    }

    /// Records that `body` was sent to member `to` on behalf of `reads`.
    pub fn record_sent(&mut self, request: u64, to: u64, now: Time, body: RequestBody, reads: Vec<Read<W>>) {
        let mut leases = 0;
        let with_offset = |read: Read<W>| {
            let offset = leases;
            leases += read.question.leases();
            (offset, read)
        };
        let sent = SentRead {
            to,
            body,
            first_sent_at: now,
            resend_at: now + limits::READ_RETRY,
            backoff: limits::READ_RETRY,
            reads: reads.into_iter().map(with_offset).collect(),
        };
        self.in_flight.insert(request, sent);
    }

    /// Removes `request` from the requests in flight and returns its reads.
    pub fn answered(&mut self, request: u64) -> Vec<Read<W>> {
        let reads = self.answered_with_offsets(request).into_iter();
        reads.map(|(_, read)| read).collect()
    }

    /// Removes `request` from the requests in flight and returns its reads, each with the position of its first lease
    /// in the response.
    pub fn answered_with_offsets(&mut self, request: u64) -> Vec<(usize, Read<W>)> {
        self.in_flight.remove(&request).map_or_else(Vec::new, |sent| sent.reads)
    }

    /// Moves renewals from `confirmed` to `undecided` if they arrived at or before `arrived_by`. They then no longer
    /// wait for their read index to be applied.
    pub fn take_renewals_from_apply(&mut self, arrived_by: Time) {
        let is_due = |read: &mut Read<W>| matches!(read.question, ReadKind::Renew(_)) && read.since <= arrived_by;
        for (index, reads) in &mut self.confirmed {
            self.undecided
                .extend(reads.extract_if(.., is_due).map(|read| (*index, read)));
        }
    }

    /// Queues `reads` until `index` is applied.
    pub fn confirm(&mut self, index: u64, reads: impl IntoIterator<Item = Read<W>>) {
        self.confirmed.entry(index).or_default().extend(reads);
    }

    /// Takes the reads whose read index is at most `index`.
    pub fn applied(&mut self, index: u64) -> Vec<Read<W>> {
        let mut ready = Vec::new();
        while self.confirmed.first_key_value().is_some_and(|(at, _)| *at <= index) {
            ready.extend(self.confirmed.pop_first().into_iter().flat_map(|(_, reads)| reads));
        }
        ready
    }

    /// Requeues the reads in open `ReadIndex` rounds and in requests to the leader, which a leader change invalidates.
    /// Confirmed lease requests are requeued too, because only the current leader can respond to them. Returns the
    /// number of requeued reads.
    pub fn requeue_after_leader_change(&mut self) -> usize {
        let mut again: Vec<Read<W>> = Vec::new();
        again.extend(
            std::mem::take(&mut self.rounds)
                .into_iter()
                .flat_map(|(_, reads)| reads),
        );
        again.extend(
            std::mem::take(&mut self.in_flight)
                .into_values()
                .flat_map(|sent| sent.reads)
                .map(|(_, read)| read),
        );
        again.extend(std::mem::take(&mut self.undecided).into_iter().map(|(_, read)| read));
        for reads in self.confirmed.values_mut() {
            again.extend(reads.extract_if(.., |read| read.question != ReadKind::Index));
        }
        self.put_back(again)
    }

    /// Returns the requests that are due to be resent, and doubles their backoff.
    pub fn take_due_resends(&mut self, now: Time) -> Vec<Resend> {
        let due = self.in_flight.iter_mut().filter(|(_, sent)| sent.resend_at <= now);
        due.map(|(request, sent)| {
            sent.backoff = (sent.backoff * 2).min(limits::READ_RETRY_MAX);
            sent.resend_at = now + sent.backoff;
            Resend {
                to: sent.to,
                request: *request,
                body: sent.body.clone(),
                reads: sent.reads.len(),
            }
        })
        .collect()
    }

    /// Schedules the requests sent to `member` for a resend on the next tick, and resets their backoff. The requests
    /// may have been lost when the connection broke.
    pub fn connection_lost(&mut self, member: u64) {
        for sent in self.in_flight.values_mut().filter(|sent| sent.to == member) {
            (sent.resend_at, sent.backoff) = (Time::ZERO, limits::READ_RETRY / 2);
        }
    }

    pub fn put_back(&mut self, reads: Vec<Read<W>>) -> usize {
        let count = reads.len();
        for read in reads.into_iter().rev() {
            self.waiting.push_front(read);
        }
        count
    }

    /// Takes the waiting reads that came from peers. Called when this member is no longer leader.
    pub fn take_peer_reads(&mut self) -> Vec<Read<W>> {
        extract(&mut self.waiting, |read| matches!(read.origin, ReadOrigin::Peer { .. }))
    }

    /// Fails the local reads that arrived at or before the time `before`, so that clients of a leaderless member try
    /// another member. Newer reads keep waiting instead of failing fast, because etcd clients retry immediately after
    /// an error.
    pub fn abandon(&mut self, before: Time) -> Vec<(W, Error)> {
        let is_over = |read: &Read<W>| matches!(read.origin, ReadOrigin::Local(_)) && read.since <= before;
        let mut reads = extract(&mut self.waiting, is_over);
        for confirmed in self.confirmed.values_mut() {
            reads.extend(confirmed.extract_if(.., |read| is_over(read)));
        }
        self.confirmed.retain(|_, reads| !reads.is_empty());
        answers(reads.into_iter().map(|read| (read, Error::NoLeader)))
    }

    /// Fails the reads that are past their deadline.
    pub fn expire(&mut self, now: Time, leaderless: bool) -> Vec<(W, Error)> {
        let late = |read: &Read<W>| read.deadline <= now;
        let unasked = if leaderless { Error::NoLeader } else { Error::Timeout };
        let mut failed: Vec<(Read<W>, Error)> = extract(&mut self.waiting, late)
            .into_iter()
            .map(|read| (read, unasked.clone()))
            .collect();
        for (_, reads) in &mut self.rounds {
            failed.extend(
                reads
                    .extract_if(.., |read| late(read))
                    .map(|read| (read, Error::Timeout)),
            );
        }
        for sent in self.in_flight.values_mut() {
            let expired = sent.reads.extract_if(.., |(_, read)| late(read));
            failed.extend(expired.map(|(_, read)| (read, Error::Timeout)));
        }
        self.in_flight.retain(|_, sent| !sent.reads.is_empty());
        for reads in self.confirmed.values_mut() {
            failed.extend(
                reads
                    .extract_if(.., |read| late(read))
                    .map(|read| (read, Error::TimeoutWaitAppliedIndex)),
            );
        }
        self.confirmed.retain(|_, reads| !reads.is_empty());
        let undecided = self.undecided.extract_if(.., |(_, read)| late(read));
        failed.extend(undecided.map(|(_, read)| (read, Error::Timeout)));
        answers(failed)
    }
}

/// Returns the waiter and error of each failed read from a local client.
fn answers<W>(failed: impl IntoIterator<Item = (Read<W>, Error)>) -> Vec<(W, Error)> {
    failed
        .into_iter()
        .filter_map(|(read, error)| match read.origin {
            ReadOrigin::Local(waiter) => Some((waiter, error)),
            ReadOrigin::Peer { .. } | ReadOrigin::Boot => None,
        })
        .collect()
}
