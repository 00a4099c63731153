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
//! `leases.rs`.

use std::{
    collections::{BTreeMap, VecDeque},
    mem::take,
};

use proto::{
    Backoff, Error,
    node::{
        Lane, LeaseRemaining, LeaseRenew, ReadIndex, peer_reply::Body as ReplyBody, peer_request::Body as RequestBody,
    },
};

use super::{
    pending::extract,
    read::{Read, ReadKind, ReadOrigin},
};
use crate::{
    consensus::Raft,
    limits,
    member_id::MemberId,
    outbox::{Failed, Outbox, Responses},
    output::Answer,
    status::RaftStatus,
    time::Time,
};

const RESEND: Backoff = Backoff {
    min: limits::READ_RETRY,
    max: limits::READ_RETRY_MAX,
};

/// All reads of a member that have no response yet.
pub struct Reads<W> {
    waiting: VecDeque<Read<W>>,
    /// The open `ReadIndex` rounds, each with its context.
    rounds: VecDeque<(Vec<u8>, Vec<Read<W>>)>,
    in_flight: BTreeMap<u64, SentRead<W>>,
    confirmed: BTreeMap<u64, Vec<Read<W>>>,
    /// Renewals that wait because a grant, revocation or expiry of one of their leases may be pending. Each renewal is
    /// stored with its read index.
    undecided: Vec<(u64, Read<W>)>,
    last_context: u64,
    /// Whether the member's startup read has completed.
    pub is_serving: bool,
    rounds_total: u64,
    retries_total: u64,
}

/// A request to the leader that has no response yet.
struct SentRead<W> {
    to: MemberId,
    body: RequestBody,
    first_sent_at: Time,
    resend_at: Time,
    /// Number of delays so far. A broken connection resets it.
    delays: u32,
    /// The reads, each with the position of its first lease in the request. Positions are stored because expired reads
    /// are removed.
    reads: Vec<(usize, Read<W>)>,
}

impl<W> Reads<W> {
    /// Creates the initial state, which holds only the member's own startup read. The member starts serving when that
    /// read completes.
    pub fn at_boot() -> Self {
        let boot = Read {
            kind: ReadKind::Index,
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
            last_context: 0,
            is_serving: false,
            rounds_total: 0,
            retries_total: 0,
        }
    }

    pub fn open(&self) -> usize {
        self.waiting.len()
            + self.rounds.iter().map(|(_, reads)| reads.len()).sum::<usize>()
            + self.in_flight.values().map(|sent| sent.reads.len()).sum::<usize>()
            + self.confirmed.values().map(Vec::len).sum::<usize>()
            + self.undecided.len()
    }

    /// Returns whether a new read of this kind must be rejected because too many reads are waiting.
    pub fn is_full_for(&self, kind: &ReadKind) -> bool {
        let reserved = match kind {
            ReadKind::Renew(_) => 0,
            ReadKind::Index | ReadKind::Remaining(_) => limits::READS_RESERVED_FOR_RENEWALS,
        };
        self.open() + reserved >= limits::READS_WAITING_MAX
    }

    pub fn push(&mut self, read: Read<W>) {
        self.waiting.push_back(read);
    }

    /// Puts `reads` back at the front of the queue.
    pub fn put_back(&mut self, reads: Vec<Read<W>>) {
        for read in reads.into_iter().rev() {
            self.waiting.push_front(read);
        }
    }

    pub fn take_waiting(&mut self) -> Vec<Read<W>> {
        take(&mut self.waiting).into()
    }

    /// Dispatches all waiting reads. A leader starts one `ReadIndex` round for them, and a follower sends them to the
    /// leader.
    pub fn dispatch(&mut self, raft: &mut Raft, outbox: &mut Outbox, now: Time) {
        match raft.leader() {
            _ if self.waiting.is_empty() => {}
            Some(_) if raft.leads() => self.begin_round(raft, outbox),
            Some(leader) => self.send_to_leader(leader, outbox, now),
            None => {}
        }
    }

    pub fn report(&self, status: &mut RaftStatus) {
        status.serving = self.is_serving;
        status.reads_waiting = self.open();
        status.read_rounds = self.rounds_total;
        status.reads_asked_again = self.retries_total;
    }
}

/// The leader's `ReadIndex` rounds.
impl<W> Reads<W> {
    fn begin_round(&mut self, raft: &mut Raft, outbox: &mut Outbox) {
        if kv::mutants::is("read-before-noop") && !raft.has_committed_in_term() {
            let reads = self.take_waiting();
            return self.confirm_as_leader(reads, raft.committed(), outbox);
        }
        // raft-rs drops reads before the first commit of the term, so keep them waiting here.
        if !raft.has_committed_in_term() || self.rounds.len() >= limits::READ_ROUNDS_MAX {
            return;
        }
        self.last_context += u64::from(!kv::mutants::is("read-context-reused"));
        let context = [raft.term().to_be_bytes(), self.last_context.to_be_bytes()].concat();
        if raft.read_index(context.clone()) {
            self.rounds_total += 1;
            let reads = self.take_waiting();
            self.rounds.push_back((context, reads));
        }
    }

    /// Completes the round `context` with read index `index`. A quorum has confirmed that this member was still leader
    /// after the round began.
    pub fn round_confirmed(&mut self, context: &[u8], index: u64, outbox: &mut Outbox) {
        let position = self.rounds.iter().position(|(own, _)| own == context);
        if let Some((_, reads)) = position.and_then(|position| self.rounds.remove(position)) {
            self.confirm_as_leader(reads, index, outbox);
        }
    }

    /// Sends `index` to the peers that only requested it, and queues the other reads until it is applied.
    fn confirm_as_leader(&mut self, mut reads: Vec<Read<W>>, index: u64, outbox: &mut Outbox) {
        reads.retain(|read| match read.requester() {
            Some(peer) if read.kind == ReadKind::Index => {
                outbox.reply(peer, Lane::Urgent, ReplyBody::ReadIndex(index));
                false
            }
            _ => true,
        });
        self.confirmed.entry(index).or_default().extend(reads);
    }

    /// Rejects the waiting reads that came from peers, because this member is no longer leader.
    pub fn redirect_peers(&mut self, raft: &Raft, outbox: &mut Outbox) {
        let reads = extract(&mut self.waiting, |read| read.requester().is_some());
        for peer in reads.iter().filter_map(Read::requester) {
            outbox.redirect(peer, raft.leader());
        }
    }
}

/// A follower's requests to the leader.
impl<W> Reads<W> {
    fn send_to_leader(&mut self, leader: MemberId, outbox: &mut Outbox, now: Time) {
        let is_recent = |sent: &&SentRead<W>| now.saturating_sub(sent.first_sent_at) < limits::READ_RETRY;
        if self.in_flight.values().filter(is_recent).count() >= limits::READ_REQUESTS_MAX {
            return;
        }
        let (mut index, mut renew, mut ids) = (Vec::new(), Vec::new(), Vec::new());
        for read in take(&mut self.waiting) {
            match &read.kind {
                ReadKind::Index => index.push(read),
                ReadKind::Renew(own) => {
                    ids.extend(own);
                    renew.push(read);
                }
                ReadKind::Remaining(id) => {
                    let body = RequestBody::LeaseRemaining(LeaseRemaining { id: *id });
                    self.send(leader, body, vec![read], outbox, now);
                }
            }
        }
        if !index.is_empty() {
            self.send(leader, RequestBody::ReadIndex(ReadIndex {}), index, outbox, now);
        }
        if !renew.is_empty() {
            let accepts_undecided = true;
            let body = RequestBody::LeaseRenew(LeaseRenew { ids, accepts_undecided });
            self.send(leader, body, renew, outbox, now);
        }
    }

    /// Sends `body` to member `to` on behalf of `reads`.
    fn send(&mut self, to: MemberId, body: RequestBody, reads: Vec<Read<W>>, outbox: &mut Outbox, now: Time) {
        let mut leases = 0;
        let with_offset = |read: Read<W>| {
            let offset = leases;
            leases += read.kind.leases();
            (offset, read)
        };
        let sent = SentRead {
            to,
            body: body.clone(),
            first_sent_at: now,
            resend_at: now + RESEND.delay(0),
            delays: 1,
            reads: reads.into_iter().map(with_offset).collect(),
        };
        let request = outbox.new_request_id();
        self.in_flight.insert(request, sent);
        outbox.request(to, Lane::Urgent, request, body);
    }

    /// Resends the requests whose response is overdue, and doubles their delay.
    pub fn resend_overdue(&mut self, outbox: &mut Outbox, now: Time) {
        if kv::mutants::is("late-responses-dropped") {
            let overdue = self.in_flight.iter().filter(|(_, sent)| sent.resend_at <= now);
            for request in overdue.map(|(request, _)| *request).collect::<Vec<_>>() {
                self.not_done(request);
            }
        }
        for (request, sent) in self.in_flight.iter_mut().filter(|(_, sent)| sent.resend_at <= now) {
            sent.resend_at = now + RESEND.delay(sent.delays);
            sent.delays = sent.delays.saturating_add(1);
            self.retries_total += sent.reads.len() as u64;
            outbox.request(sent.to, Lane::Urgent, *request, sent.body.clone());
        }
    }

    /// Schedules the requests sent to `member` for a resend on the next tick, and resets their backoff. The requests
    /// may have been lost when the connection broke.
    pub fn connection_lost(&mut self, member: MemberId) {
        for sent in self.in_flight.values_mut().filter(|sent| sent.to == member) {
            (sent.resend_at, sent.delays) = (Time::ZERO, 0);
        }
    }

    /// Queues the reads of `request` until `index`, the leader's response, is applied.
    pub fn index_received(&mut self, request: u64, index: u64) {
        let reads = self.take_sent(request).into_iter().map(|(_, read)| read);
        self.confirmed.entry(index).or_default().extend(reads);
    }

    /// Responds to the lease requests of `request` with their parts of `seconds`, the leader's response.
    pub fn ttls_received(&mut self, request: u64, seconds: &[i64], responses: &mut Responses<W>) {
        for (offset, read) in self.take_sent(request) {
            if let ReadOrigin::Local(waiter) = read.origin {
                let own = seconds.iter().skip(offset).take(read.kind.leases());
                responses.push(waiter, Answer::Leases(own.copied().collect()));
            }
        }
    }

    /// Requeues the reads of `request`, which the leader has rejected.
    pub fn not_done(&mut self, request: u64) {
        let reads = self.take_sent(request).into_iter().map(|(_, read)| read);
        self.retry(reads.collect());
    }

    fn take_sent(&mut self, request: u64) -> Vec<(usize, Read<W>)> {
        self.in_flight.remove(&request).map_or_else(Vec::new, |sent| sent.reads)
    }
}

/// Reads that have a read index.
impl<W> Reads<W> {
    /// Takes the reads whose read index is at most `applied`.
    pub fn take_applied(&mut self, applied: u64) -> Vec<Read<W>> {
        let mut ready = Vec::new();
        while self.confirmed.first_key_value().is_some_and(|(at, _)| *at <= applied) {
            ready.extend(self.confirmed.pop_first().into_iter().flat_map(|(_, reads)| reads));
        }
        ready
    }

    /// Responds to a plain read whose read index has been applied.
    pub fn complete(&mut self, read: Read<W>, responses: &mut Responses<W>) {
        match read.origin {
            ReadOrigin::Local(waiter) => responses.push(waiter, Answer::Read),
            ReadOrigin::Boot => self.is_serving = true,
            ReadOrigin::Peer(_) => {}
        }
    }

    /// Marks the renewals as undecided that have waited too long for their read index to be applied. Returns whether
    /// any renewal is undecided.
    pub fn release_slow_renewals(&mut self, now: Time) -> bool {
        let arrived_by = now.saturating_sub(limits::RENEWAL_APPLY_WAIT_MAX);
        let is_due = |read: &mut Read<W>| matches!(read.kind, ReadKind::Renew(_)) && read.since <= arrived_by;
        for (index, reads) in &mut self.confirmed {
            self.undecided
                .extend(reads.extract_if(.., is_due).map(|read| (*index, read)));
        }
        !self.undecided.is_empty()
    }

    /// Queues an undecided renewal, which was confirmed at `index`, for a retry.
    pub fn push_undecided(&mut self, index: u64, read: Read<W>) {
        self.undecided.push((index, read));
    }

    /// Takes the undecided renewals, each with its read index.
    pub fn take_undecided(&mut self) -> Vec<(u64, Read<W>)> {
        take(&mut self.undecided)
    }
}

/// Retries and failures.
impl<W> Reads<W> {
    /// Requeues the reads in open `ReadIndex` rounds and in requests to the leader, which a leader change invalidates.
    /// Confirmed lease requests are requeued too, because only the current leader can respond to them.
    ///
    /// So are the reads whose index is above `committed`. They need a leader anyway, and one that was restored from a copy
    /// may never reach that index.
    pub fn requeue_after_leader_change(&mut self, committed: u64) {
        let in_rounds = take(&mut self.rounds).into_iter().flat_map(|(_, reads)| reads);
        let sent = take(&mut self.in_flight).into_values().flat_map(|sent| sent.reads);
        let mut again: Vec<Read<W>> = in_rounds.chain(sent.map(|(_, read)| read)).collect();
        again.extend(self.take_undecided().into_iter().map(|(_, read)| read));
        for (index, reads) in &mut self.confirmed {
            again.extend(reads.extract_if(.., |read| read.kind != ReadKind::Index || *index > committed));
        }
        self.retry(again);
    }

    fn retry(&mut self, reads: Vec<Read<W>>) {
        self.retries_total += reads.len() as u64;
        self.put_back(reads);
    }

    /// Fails the reads that are past their deadline. A read that was not dispatched fails with `unsent`, and one
    /// whose read index was not applied with `unapplied`.
    pub fn expire(&mut self, now: Time, unsent: &Error, unapplied: &Error) -> Vec<Failed<W>> {
        let late = |read: &Read<W>| read.deadline <= now;
        let mut failed: Vec<(Read<W>, Error)> = extract(&mut self.waiting, late)
            .into_iter()
            .map(|read| (read, unsent.clone()))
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
                    .map(|read| (read, unapplied.clone())),
            );
        }
        self.confirmed.retain(|_, reads| !reads.is_empty());
        let undecided = self.undecided.extract_if(.., |(_, read)| late(read));
        failed.extend(undecided.map(|(_, read)| (read, Error::Timeout)));
        answers(failed)
    }
}

/// Returns the waiter and error of each failed read from a local client.
fn answers<W>(failed: impl IntoIterator<Item = (Read<W>, Error)>) -> Vec<Failed<W>> {
    failed
        .into_iter()
        .filter_map(|(read, error)| match read.origin {
            ReadOrigin::Local(waiter) => Some((waiter, error)),
            ReadOrigin::Peer(_) | ReadOrigin::Boot => None,
        })
        .collect()
}
