//! Requests between members, and the responses to reads and lease requests.
//!
//! A follower needs the leader for three kinds of request. It forwards writes and learns the ID of their entry, it
//! requests a read index, and it relays lease requests. Every request has a unique ID, and a response to an ID that is
//! no longer pending is dropped. Reads are idempotent, so they are resent under the same ID. A request with writes is
//! never resent.

use bytes::Bytes;
use prost::Message as _;
use proto::{
    Error,
    node::{
        Accepted, Forward, Lane, LeaseRemaining, LeaseRenew, LeaseTimes, NotDone, Origins, PeerFrame, PeerReply,
        PeerRequest, ReadIndex, peer_frame::Body, peer_reply::Body as ReplyBody, peer_request::Body as RequestBody,
    },
};
use protobuf::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};

use super::{
    Answer, Outgoing, Time,
    members::{changes_raft, reconfigures},
    pending::Waiting,
    proposals::FromPeer,
    reads::{Read, ReadKind, ReadOrigin},
    replica::Replica,
    snapshot::encode,
    timing::request_timeout,
};
use crate::{
    limits,
    log::{EntryId, LogReader},
};

impl<W, R: LogReader> Replica<W, R> {
    pub(super) fn frame(&mut self, now: Time, from: u64, frame: PeerFrame) {
        if self.members.is_removed(from) && !kv::mutants::is("removed-are-heard") {
            return;
        }
        if let Some(evidence) = frame.receiver_watermark {
            self.check_watermark(evidence);
        }
        // These frames do not show that the sender takes part in Raft, so they do not count as contact.
        match frame.body {
            Some(Body::Watermark(watermark)) => return self.record_watermark(from, watermark),
            Some(Body::Recover(nonce)) => return self.recover_peer(from, nonce),
            Some(Body::Recovered(recovered)) => return self.finish_recovery(recovered),
            _ => {}
        }
        if from == self.leaders.unheard {
            self.leaders.unheard = 0;
        }
        if self.leads() {
            self.members.record_contact(from, now);
        } else if from == self.leaders.last {
            self.leaders.heard_at = now;
        }
        match frame.body {
            Some(Body::Raft(bytes)) => {
                self.placement.record_fitness(from, frame.is_unfit_to_lead);
                self.raft_frame(now, from, &bytes);
            }
            Some(Body::Request(request)) => self.request(now, from, request),
            Some(Body::Reply(reply)) => self.reply(reply),
            Some(Body::Resigned(term)) => self.resigned(from, term),
            // The peer transport handles snapshot files.
            _ => {}
        }
    }

    fn raft_frame(&mut self, now: Time, from: u64, bytes: &Bytes) {
        let mut message = Message::default();
        // Parse by copying. `merge_from_carllerche_bytes` would share the buffer and keep the whole frame alive.
        if message.merge_from_bytes(bytes).is_err() || message.from != from || message.to != self.id {
            return;
        }
        match message.get_msg_type() {
            // Ignore these message types, which members never send to each other (see reads.rs and pending.rs).
            MessageType::MsgPropose
            | MessageType::MsgReadIndex
            | MessageType::MsgReadIndexResp
            | MessageType::MsgTransferLeader
            // raft-rs gets a `MsgSnapshot` only after the snapshot's files have arrived (see snapshot.rs).
            | MessageType::MsgSnapshot => {}
            // Drop a message that the leader sent before it resigned. Accepting the message would make this member
            // follow that leader again.
            MessageType::MsgAppend | MessageType::MsgHeartbeat if self.leaders.resigned == (from, message.term) => {}
            // raft-rs ignores a pre-vote request while there is a leader. Keep the request, to respond as soon as the
            // leader is known to be lost.
            MessageType::MsgRequestPreVote if self.leader() != 0 => {
                self.leaders.early_pre_vote = Some(message.clone());
                self.step_raft(now, message);
            }
            _ => self.step_raft(now, message),
        }
    }

    fn request(&mut self, now: Time, from: u64, request: PeerRequest) {
        let accepts_undecided =
            matches!(&request.body, Some(RequestBody::LeaseRenew(renew)) if renew.accepts_undecided);
        let question = match request.body {
            Some(RequestBody::Forward(forward)) => {
                // Do not append a command that this build does not know: it would crash every member that applies it.
                let is_known = forward.commands.iter().all(|command| command.op.is_some());
                if self.leads() && is_known && !forward.commands.is_empty() {
                    let writes = FromPeer {
                        member: from,
                        request: request.id,
                        term: forward.term,
                        commands: forward.commands,
                    };
                    match &writes.commands[..] {
                        [only] if reconfigures(only) => self.members.queue_forwarded(writes),
                        // Reject a configuration change that is batched with other commands. No release sends that.
                        several if several.iter().any(changes_raft) => {
                            self.refuse_forward(from, request.id, &Error::RequestTooLarge);
                        }
                        // Accept a `DismissMember` that is batched with other writes, because version 0.1 sends that.
                        _ => self.from_peers.push_back(writes),
                    }
                } else {
                    self.not_done(from, request.id, false);
                }
                return;
            }
            Some(RequestBody::ReadIndex(_)) => ReadKind::Index,
            Some(RequestBody::LeaseRenew(renew)) => ReadKind::Renew(renew.ids),
            Some(RequestBody::LeaseRemaining(remaining)) => ReadKind::Remaining(remaining.id),
            None => return,
        };
        self.extend_on_arrival(&question);
        if self.leads() && !self.reads.is_full_for(&question) {
            let origin = ReadOrigin::Peer {
                member: from,
                request: request.id,
                accepts_undecided,
            };
            let deadline = now + request_timeout(self.timing.election);
            self.reads.waiting.push_back(Read {
                question,
                origin,
                since: now,
                deadline,
            });
        } else {
            self.not_done(from, request.id, self.leads());
        }
    }

    fn reply(&mut self, reply: PeerReply) {
        match reply.body {
            Some(ReplyBody::Accepted(accepted)) => {
                let id = (accepted.index, accepted.term);
                if accepted.names_origins {
                    self.leaders.origins_recorded_in = accepted.term;
                }
                let failed = self
                    .pending
                    .accepted(reply.id, id, accepted.offset as usize, self.unapplied.handed_out);
                self.fail(failed);
            }
            Some(ReplyBody::NotDone(_)) => {
                self.pending.not_done(reply.id);
                let reads = self.reads.answered(reply.id);
                self.status.reads_asked_again += self.reads.put_back(reads) as u64;
            }
            Some(ReplyBody::ReadIndex(index)) => {
                let reads = self.reads.answered(reply.id);
                self.confirm(index, reads);
            }
            Some(ReplyBody::LeaseTimes(times)) => {
                for (offset, read) in self.reads.answered_with_offsets(reply.id) {
                    let seconds = times.seconds.iter().skip(offset).take(read.question.leases());
                    let seconds = seconds.copied().collect();
                    if let ReadOrigin::Local(waiter) = read.origin {
                        self.answers.push((waiter, Answer::Leases(seconds)));
                    }
                }
            }
            Some(ReplyBody::Refused(text)) => {
                let error = Error::TABLE.iter().find(|error| error.text() == text);
                let failed = self.pending.refused(reply.id, error.unwrap_or(&Error::Unhealthy));
                self.fail(failed);
            }
            None => {}
        }
    }

    pub(super) fn refuse_forward(&mut self, member: u64, request: u64, error: &Error) {
        let refused = ReplyBody::Refused(error.text().to_owned());
        self.reply_to(member, request, refused, Lane::Bulk);
    }

    /// Tells `member` that the writes it forwarded in `request` start at `offset` in entry `id`. If `id` is `None`,
    /// tells `member` that the writes were not appended.
    pub(super) fn answer_forward(&mut self, member: u64, request: u64, id: Option<EntryId>, offset: u64) {
        match id {
            Some(EntryId { index, term }) => {
                let accepted = Accepted {
                    index,
                    term,
                    offset,
                    names_origins: true,
                };
                self.reply_to(member, request, ReplyBody::Accepted(accepted), Lane::Bulk);
            }
            None => self.not_done(member, request, true),
        }
    }

    /// Rejects all queued peer requests, because this member is no longer leader.
    pub(super) fn refuse_peers(&mut self) {
        let mut writes = std::mem::take(&mut self.from_peers);
        writes.extend(self.members.take_forwarded());
        for FromPeer { member, request, .. } in writes {
            self.not_done(member, request, false);
        }
        for read in self.reads.take_peer_reads() {
            if let ReadOrigin::Peer { member, request, .. } = read.origin {
                self.not_done(member, request, false);
            }
        }
    }

    pub(super) fn not_done(&mut self, member: u64, request: u64, busy: bool) {
        let body = ReplyBody::NotDone(NotDone {
            busy,
            leader: self.leader(),
        });
        self.reply_to(member, request, body, Lane::Urgent);
    }

    /// Sends waiting writes to the leader.
    pub(super) fn forward_waiting(&mut self) {
        let leader = self.leader();
        if leader == 0 || leader == self.id || leader == self.leaders.unheard || self.forwards_pause {
            return;
        }
        while self.pending.waiting() > 0 && self.pending.may_forward(self.now()) {
            let writes = self.pending.take_waiting(limits::ENTRY_BYTES_MAX);
            self.forward(leader, writes);
        }
    }

    pub(super) fn forward(&mut self, leader: u64, writes: Vec<Waiting<W>>) {
        let commands = writes.iter().map(|write| write.command.clone()).collect();
        let (request, term) = (self.new_request(), self.raw.raft.term);
        // The leader records the origin (member and request ID) of forwarded writes, but not of membership changes.
        let is_named = self.leaders.origins_recorded_in == term && !writes.iter().any(Waiting::reconfigures);
        let to = (leader, is_named.then_some(term));
        self.pending.forwarded(request, to, self.now(), writes);
        let forward = RequestBody::Forward(Forward { commands, term });
        self.send_request(leader, request, forward, Lane::Bulk);
    }

    /// Checks whether a committed entry holds writes that this member forwarded, using the request IDs recorded in the
    /// entry. This identifies the writes even if the leader's response was lost.
    pub(super) fn read_origins(&mut self, entry: &Entry) {
        if entry.context.is_empty() || !self.pending.has_forwards_in_flight() {
            return;
        }
        // The context of an entry only ever holds `Origins`.
        let Ok(named) = Origins::decode(&entry.context[..]) else {
            return;
        };
        let own = self.id;
        for origin in named.origins.iter().filter(|origin| origin.member == own) {
            self.pending
                .found(origin.request, (entry.index, entry.term), origin.offset as usize);
        }
    }

    /// Dispatches all waiting reads. A leader starts one `ReadIndex` round for them, and a follower sends them to the
    /// leader.
    pub(super) fn dispatch_waiting_reads(&mut self, now: Time) {
        if kv::mutants::is("read-without-index") {
            for read in std::mem::take(&mut self.reads.waiting) {
                self.answer_read(read);
            }
        }
        if self.reads.waiting.is_empty() || self.leader() == 0 {
            return;
        }
        if self.leads() {
            self.begin_round();
        } else {
            self.send_reads_to_leader(now);
        }
    }

    fn begin_round(&mut self) {
        if kv::mutants::is("read-before-noop") && !self.raw.raft.commit_to_current_term() {
            let context = self.new_context();
            self.reads.begin_round(context.clone());
            self.round_confirmed(&context, self.raw.raft.raft_log.committed);
            return;
        }
        // raft-rs drops reads before the first commit of the term, so keep them waiting here.
        if !self.raw.raft.commit_to_current_term() || self.reads.rounds() >= limits::READ_ROUNDS_MAX {
            return;
        }
        let context = self.new_context();
        let taken = |replica: &Self| replica.raw.raft.pending_read_count() + replica.raw.raft.ready_read_count();
        let before = taken(self);
        self.raw.read_index(context.clone());
        if taken(self) > before {
            self.status.read_rounds += 1;
            self.reads.begin_round(context);
        }
    }

    fn send_reads_to_leader(&mut self, now: Time) {
        if self.reads.recently_sent(now) >= limits::READ_REQUESTS_MAX {
            return;
        }
        let leader = self.leader();
        let (mut index, mut renew) = (Vec::new(), Vec::new());
        for read in std::mem::take(&mut self.reads.waiting) {
            match &read.question {
                ReadKind::Index => index.push(read),
                ReadKind::Renew(_) => renew.push(read),
                ReadKind::Remaining(id) => {
                    let body = RequestBody::LeaseRemaining(LeaseRemaining { id: *id });
                    self.send_read_request(now, leader, body, vec![read]);
                }
            }
        }
        if !index.is_empty() {
            self.send_read_request(now, leader, RequestBody::ReadIndex(ReadIndex {}), index);
        }
        if !renew.is_empty() {
            let ids = renew.iter().flat_map(|read| match &read.question {
                ReadKind::Renew(ids) => ids.clone(),
                _ => Vec::new(),
            });
            let body = RequestBody::LeaseRenew(LeaseRenew {
                ids: ids.collect(),
                accepts_undecided: true,
            });
            self.send_read_request(now, leader, body, renew);
        }
    }

    fn send_read_request(&mut self, now: Time, leader: u64, body: RequestBody, reads: Vec<Read<W>>) {
        let request = self.new_request();
        self.reads.record_sent(request, leader, now, body.clone(), reads);
        self.send_request(leader, request, body, Lane::Urgent);
    }

    /// Resends the read requests whose response is overdue.
    pub(super) fn resend_reads(&mut self) {
        for resend in self.reads.take_due_resends(self.now) {
            self.status.reads_asked_again += resend.reads as u64;
            if kv::mutants::is("late-responses-dropped") {
                let reads = self.reads.answered(resend.request);
                self.reads.put_back(reads);
            } else {
                self.send_request(resend.to, resend.request, resend.body, Lane::Urgent);
            }
        }
    }

    /// Completes the `ReadIndex` round `context` with read index `index`. A quorum has confirmed that this member was
    /// still leader after the round began.
    pub(super) fn round_confirmed(&mut self, context: &[u8], index: u64) {
        let mut reads = self.reads.end_round(context);
        for read in reads.extract_if(.., |read| read.question == ReadKind::Index && is_peer(read)) {
            if let ReadOrigin::Peer { member, request, .. } = read.origin {
                self.reply_to(member, request, ReplyBody::ReadIndex(index), Lane::Urgent);
            }
        }
        self.confirm(index, reads);
    }

    fn confirm(&mut self, index: u64, reads: Vec<Read<W>>) {
        self.reads.confirm(index, reads);
        for read in self.reads.applied(self.raw.raft.raft_log.applied) {
            self.answer_read(read);
        }
    }

    /// Responds to a read whose read index has been applied.
    pub(super) fn answer_read(&mut self, read: Read<W>) {
        match read.question {
            ReadKind::Index => match read.origin {
                ReadOrigin::Local(waiter) => self.answers.push((waiter, Answer::Read)),
                ReadOrigin::Boot => self.status.serving = true,
                ReadOrigin::Peer { .. } => {}
            },
            _ if !self.leads() => {
                self.reads.put_back(vec![read]);
                self.refuse_peers();
            }
            ReadKind::Remaining(id) => {
                let seconds = vec![self.lessor.remaining(id, self.now())];
                self.answer_lease(read.origin, seconds);
            }
            ReadKind::Renew(_) => self.renew(self.raw.raft.raft_log.applied, read),
        }
    }

    pub(super) fn answer_lease(&mut self, origin: ReadOrigin<W>, seconds: Vec<i64>) {
        match origin {
            ReadOrigin::Local(waiter) => self.answers.push((waiter, Answer::Leases(seconds))),
            ReadOrigin::Peer { member, request, .. } => {
                let times = LeaseTimes {
                    seconds,
                    index: self.raw.raft.raft_log.applied,
                };
                self.reply_to(member, request, ReplyBody::LeaseTimes(times), Lane::Urgent);
            }
            ReadOrigin::Boot => {}
        }
    }

    /// Queues raft messages for their peers. Snapshots are sent separately, with their files.
    pub(super) fn send(&mut self, messages: Vec<Message>) {
        for mut message in messages {
            if message.reject && self.members.is_joining() && message.get_msg_type() == MessageType::MsgAppendResponse {
                message.request_snapshot = 1;
            }
            if self.queue_if_snapshot(&message) {
                continue;
            }
            let lane = match message.get_msg_type() {
                MessageType::MsgAppend => {
                    self.record_append(&message);
                    Lane::Bulk
                }
                _ => Lane::Urgent,
            };
            let frame = PeerFrame {
                body: Some(Body::Raft(encode(&message))),
                receiver_watermark: self.rollback.watermark_of(message.to),
                is_unfit_to_lead: self.placement.is_unfit,
            };
            self.frames.push(Outgoing {
                to: message.to,
                lane,
                frame,
            });
        }
    }

    fn reply_to(&mut self, to: u64, id: u64, body: ReplyBody, lane: Lane) {
        let frame = PeerFrame::from(Body::Reply(PeerReply { id, body: Some(body) }));
        self.frames.push(Outgoing { to, lane, frame });
    }

    pub(super) fn send_request(&mut self, to: u64, id: u64, body: RequestBody, lane: Lane) {
        let frame = PeerFrame::from(Body::Request(PeerRequest { id, body: Some(body) }));
        self.frames.push(Outgoing { to, lane, frame });
    }
}

fn is_peer<W>(read: &Read<W>) -> bool {
    matches!(read.origin, ReadOrigin::Peer { .. })
}
