//! Passes the frames and snapshots of peers, and the news of broken connections, to the concerns.

use bytes::Bytes;
use proto::{
    Error,
    node::{
        Forward, PeerFrame, PeerReply, PeerRequest, QuorumPace, peer_frame::Body, peer_reply::Body as ReplyBody,
        peer_request::Body as RequestBody,
    },
};
use raft::eraftpb::{Message, MessageType};

use super::state::Replica;
use crate::{
    elections::{campaign_order::CampaignOrder, placement::Fitness, timing::request_timeout},
    input::has_message,
    member_id::MemberId,
    outbox::Requester,
    replication::{
        guards::{self, Guards, Screening},
        history::Stamp,
        snapshots::ArrivedSnapshot,
    },
    requests::{proposer::ForwardedWrites, read::Read},
};

impl<W> Replica<W> {
    pub(super) fn frame(&mut self, from: MemberId, frame: PeerFrame) {
        if self.members.is_removed(from) && !kv::mutants::is("removed-are-heard") {
            return;
        }
        let is_heartbeat = has_message(&frame, MessageType::MsgHeartbeat);
        let stamp = Stamp {
            term_id: frame.term_id,
            lineage: frame.lineage,
        };
        if !self.is_of_same_history(from, &stamp) {
            return;
        }
        if let Some(evidence) = frame.receiver_watermark {
            self.check_watermark(from, evidence);
        }
        if self.requests_earlier_terms(from, &stamp) {
            return;
        }
        self.notice_pause(from, frame.member_space);
        // These frames do not show that the sender takes part in Raft, so they do not count as contact.
        match frame.body {
            Some(Body::Watermark(watermark)) => return self.rollback.record_watermark(from, watermark),
            Some(Body::Recover(nonce)) => return self.recover_peer(from, nonce),
            Some(Body::Recovered(recovered)) => return self.rollback.finish_recovery(recovered, &mut self.raft),
            Some(Body::Leaderless(state)) => return self.unanimous.record(from, state, stamp.lineage, self.now),
            Some(Body::Endorsement(vote)) => return self.count_vote(from, vote.term, Some(vote.nonce)),
            _ => {}
        }
        self.known_leader.record_contact(from);
        if self.raft.leads() {
            self.contacts.record(from, self.now);
        }
        match frame.body {
            Some(Body::Raft(bytes)) => {
                let fitness = Fitness {
                    is_unfit: frame.is_unfit_to_lead,
                    is_stopping: frame.is_stopping,
                    voters_reached: frame.voters_reached,
                };
                self.placement.record_fitness(from, fitness);
                if let Some(pace) = frame.member_pace {
                    self.pacer.record(from, pace.applied);
                    self.placement.record_latency(from, pace.latency_ms, self.now);
                }
                if let Some(space) = frame.member_space.filter(|_| self.raft.leads()) {
                    self.space.record_follower(from, space, self.now);
                }
                self.raft_frame(from, &bytes, &stamp, frame.quorum_pace);
                if self.raft.leader() == Some(from) {
                    if is_heartbeat {
                        self.space.record_leader(frame.cluster_space);
                    }
                    self.retention.record_replicated(frame.replicated);
                }
            }
            Some(Body::Request(request)) => self.request(from, request),
            Some(Body::Reply(reply)) => self.reply(reply),
            Some(Body::Resigned(term)) => self.resigned(from, term),
            // The peer transport handles snapshot files.
            _ => {}
        }
    }

    /// Handles a broken connection to `member`.
    pub(super) fn unreachable(&mut self, member: MemberId) {
        self.raft.report_unreachable(member);
        self.known_leader.connection_lost(member);
        if self.raft.leader() == Some(member) {
            self.pending.mark_in_doubt();
        }
        self.reads.connection_lost(member);
    }

    /// Handles the exit of a member's process.
    pub(super) fn gone(&mut self, member: MemberId) {
        self.contacts.forget(member);
        self.placement.record_fitness(member, Fitness::STOPPING);
        if self.raft.leader() == Some(member) && !self.raft.leads() {
            self.leader_lost(member);
        }
    }

    fn resigned(&mut self, peer: MemberId, term: u64) {
        if self.known_leader.record_resignation(peer, term, &self.raft) {
            self.leader_lost(peer);
        }
    }

    /// Starts a fast failover, because `leader` is known to be gone.
    fn leader_lost(&mut self, leader: MemberId) {
        let order = CampaignOrder::new(&self.raft, self.members.table(), self.known_leader.last_elected());
        let order = order.without(leader);
        // Replay the pre-vote first, because granting it may postpone this member's own campaign.
        if let Some(pre_vote) = self
            .candidacy
            .leader_lost(&mut self.raft, &order, &self.timing, self.now)
            && !self.members.is_removed(MemberId(pre_vote.from))
            && !self.rollback.is_fenced()
        {
            self.step_raft(pre_vote);
        }
        self.campaign_if_due();
    }
}

/// Raft messages.
impl<W> Replica<W> {
    fn raft_frame(&mut self, from: MemberId, bytes: &Bytes, stamp: &Stamp, quorum: Option<QuorumPace>) {
        let Some(mut message) = guards::decode(bytes, from, self.raft.id()) else {
            return;
        };
        match message.get_msg_type() {
            // Drop a message that the leader sent before it resigned. Accepting the message would make this member
            // follow that leader again.
            MessageType::MsgAppend | MessageType::MsgHeartbeat
                if self.known_leader.has_resigned(from, message.term) =>
            {
                return;
            }
            // The leader learns the reason from this member's next response, and chooses another successor.
            MessageType::MsgTimeoutNow if self.refuses_leadership() => return,
            _ if !self.is_safe_after_restore(&mut message, stamp) => return,
            MessageType::MsgHeartbeat if message.term == self.raft.term() => {
                // A member that is still starting does not lag.
                let quorum = quorum.filter(|_| self.reads.is_serving).unwrap_or_default();
                self.pace
                    .observe(quorum, message.commit, &self.raft, &self.timing, self.now);
            }
            MessageType::MsgRequestPreVote if self.raft.leader().is_some() => {
                self.candidacy.keep_pre_vote(message.clone());
            }
            _ => {}
        }
        self.step_raft(message);
    }

    /// Handles a snapshot whose files have arrived and are verified. raft-rs decides whether to install it.
    pub(super) fn snapshot_arrived(&mut self, from: MemberId, bytes: &Bytes) {
        let Some(snapshot) = ArrivedSnapshot::decode(bytes, from, self.raft.id()) else {
            return;
        };
        if let Some(mut message) = snapshot.message {
            let stamp = Stamp::of_snapshot(&message);
            if self.is_of_same_history(from, &stamp)
                && !self.requests_earlier_terms(from, &stamp)
                && self.is_safe_after_restore(&mut message, &stamp)
            {
                self.step_raft(message);
                self.raft.adopt_terms(snapshot.at, stamp.lineage);
            }
        }
        self.snapshots.arrived(snapshot.at, &self.raft);
    }

    /// Passes `message` to raft-rs, unless the guards drop it.
    fn step_raft(&mut self, mut message: Message) {
        if self.ignores_while_paused(&message) {
            return;
        }
        let guards = Guards {
            is_apply_queue_full: self.apply_queue.is_full(),
            is_paused: self.space.is_paused(),
            state: self.space.state(),
            is_joining: self.members.is_joining(),
            is_installing: self.snapshots.is_installing(),
        };
        match guards.screen(&mut message, &self.raft) {
            Screening::Pass => {}
            Screening::Drop => return,
            Screening::Backpressure => {
                self.status.appends_refused += 1;
                return;
            }
        }
        let (from, table) = (MemberId(message.from), self.members.table());
        if let Some(candidate) = self.known_leader.notice_transfer(&message) {
            self.placement.expect_leader(candidate, table);
        }
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse && self.transfer_requests.awaits(from) {
            self.raft.repeat_transfer(from);
        }
        if let Some(paused) = self.space.paused_follower(from)
            && message.get_msg_type() == MessageType::MsgHeartbeatResponse
            && message.term == self.raft.term()
        {
            let snapshot_after = paused.wants_snapshot.then_some(paused.last_index);
            self.raft.step_heartbeat_response_of_paused(message, snapshot_after);
        } else if message.get_msg_type() != MessageType::MsgRequestPreVote {
            self.flow_control.step(message, &mut self.raft);
        } else if self.raft.step_pre_vote(message) {
            let order = CampaignOrder::new(&self.raft, table, self.known_leader.last_elected());
            self.candidacy
                .yield_to(from, &mut self.raft, &order, &self.timing, self.now);
        }
        guards::assert_progress_is_valid(from, &self.raft);
    }
}

/// Requests between members.
impl<W> Replica<W> {
    fn request(&mut self, member: MemberId, request: PeerRequest) {
        let from = Requester {
            member,
            request: request.id,
        };
        match request.body {
            Some(RequestBody::Forward(forward)) => self.forwarded_writes(from, forward),
            Some(RequestBody::Withdraw(withdraw)) => {
                self.proposer.withdraw(from, withdraw, &self.raft, &mut self.outbox);
            }
            Some(body) => self.relayed_read(from, body),
            None => {}
        }
    }

    fn forwarded_writes(&mut self, from: Requester, forward: Forward) {
        match ForwardedWrites::new(from, forward) {
            Some(writes) if self.raft.leads() => {
                if let Some(writes) = self.changes.intercept(writes, &mut self.outbox) {
                    self.proposer.queue(writes);
                }
            }
            _ => self.outbox.redirect(from, self.raft.leader()),
        }
    }

    fn relayed_read(&mut self, from: Requester, body: RequestBody) {
        let deadline = self.now + request_timeout(self.timing.current().election);
        let Some(read) = Read::of_peer(from, body, self.now, deadline) else {
            return;
        };
        self.leases.extend_on_arrival(&read.kind, &self.raft, self.now);
        if !self.raft.leads() {
            self.outbox.redirect(from, self.raft.leader());
        } else if self.reads.is_full_for(&read.kind) {
            self.outbox.busy(from, self.raft.leader());
        } else {
            self.reads.push(read);
        }
    }

    fn reply(&mut self, reply: PeerReply) {
        match reply.body {
            Some(ReplyBody::Accepted(accepted)) => {
                let failed = self
                    .pending
                    .accepted(reply.id, &accepted, self.apply_queue.handed_out());
                self.responses.fail_writes(failed);
            }
            Some(ReplyBody::WithdrawnAfter(index)) => {
                self.pending.withdrawn(reply.id, index, self.apply_queue.handed_out());
            }
            Some(ReplyBody::NotDone(_)) => {
                self.pending.not_done(reply.id);
                self.reads.not_done(reply.id);
            }
            Some(ReplyBody::ReadIndex(index)) => {
                self.reads.index_received(reply.id, index);
                self.answer_applied_reads();
            }
            Some(ReplyBody::LeaseTimes(times)) => {
                self.reads.ttls_received(reply.id, &times.seconds, &mut self.responses);
            }
            Some(ReplyBody::Refused(text)) => {
                let error = Error::TABLE.iter().find(|error| error.text() == text);
                let failed = self.pending.refused(reply.id, error.unwrap_or(&Error::Unhealthy));
                self.responses.fail_writes(failed);
            }
            None => {}
        }
    }
}
