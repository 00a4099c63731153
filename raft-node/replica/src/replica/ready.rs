//! Processes raft-rs's `Ready`: sends new entries to the log thread and committed ones to the apply thread, and reacts
//! to the progress of both.
//!
//! ```text
//!   Ready --entries--> log view (immediately) --Write--> log thread --Persisted--> messages that waited for it
//!         --committed--> Committed, with its waiters --> apply thread --Applied--> reads that waited for it
//! ```

use std::sync::Arc;

use proto::node::{Lane, MemberPace, Membership, PeerFrame, peer_frame::Body};
use raft::eraftpb::{Entry, Message, MessageType};

use super::state::Replica;
use crate::{
    consensus::codec::{encode, to_apply},
    log::EntryId,
    member_id::MemberId,
    output::{Committed, Install, Output, Write},
    replication::{
        guards,
        history::{self, Stamp},
        retention,
    },
    requests::read::{Read, ReadKind},
};

impl<W> Replica<W> {
    /// Adds the next `Ready` to `output`. Returns `false` if there is none.
    pub(super) fn take_ready(&mut self, output: &mut Output<W>) -> bool {
        let Some(mut ready) = self.raft.take_ready() else {
            return false;
        };
        for round in &ready.read_states {
            self.reads
                .round_confirmed(&round.request_ctx, round.index, &mut self.outbox);
            self.answer_applied_reads();
        }
        if ready.commits_change {
            self.members.committed_in(ready.number);
        }
        let staged = self.durability.stage(&mut ready, &self.raft, self.now);
        self.send(staged.messages);
        // The snapshot comes before the committed entries, which follow it in the log.
        if let Some(at) = ready.snapshot {
            self.begin_install(ready.number, at);
        }
        for entry in ready.committed {
            output.committed.push(self.queue_for_apply(entry));
        }
        match (staged.write, ready.snapshot) {
            (Some(Write { number, group }), Some(at)) => output.install = Some(Install { number, at, group }),
            (Some(write), None) => output.writes.push(write),
            (None, _) => self.raft.on_persisted(ready.number),
        }
        true
    }

    /// Queues raft messages for their peers. Snapshots are sent separately, with their files.
    fn send(&mut self, messages: Vec<Message>) {
        for mut message in messages {
            if self.members.is_joining() {
                guards::request_snapshot(&mut message);
            }
            let kind = message.get_msg_type();
            let lane = match kind {
                MessageType::MsgSnapshot => {
                    self.history.attach_to_snapshot(&mut message, &self.raft);
                    self.snapshots.queue(message);
                    continue;
                }
                MessageType::MsgAppend => {
                    self.flow_control.record_append(&message);
                    Lane::Bulk
                }
                _ => Lane::Urgent,
            };
            let to = MemberId(message.to);
            let Some(Stamp { term_id, lineage }) = history::stamp(&message, &self.raft) else {
                continue;
            };
            let fitness = self.placement.fitness();
            let frame = PeerFrame {
                body: Some(Body::Raft(encode(&message))),
                term_id,
                lineage,
                receiver_watermark: self.rollback.watermark_of(to),
                is_unfit_to_lead: fitness.is_unfit,
                is_stopping: self.refuses_leadership(),
                voters_reached: fitness.voters_reached,
                replicated: retention::replicated(&self.raft),
                quorum_pace: self.pacer.latest().filter(|_| kind == MessageType::MsgHeartbeat),
                member_pace: (kind == MessageType::MsgHeartbeatResponse).then(|| MemberPace {
                    applied: if self.space.is_paused() {
                        0
                    } else {
                        self.pace.applied(&self.raft)
                    },
                    latency_ms: Some(self.placement.latency().latest_ms()),
                }),
                cluster_space: (kind == MessageType::MsgHeartbeat)
                    .then(|| self.space.to_follower(to, &self.raft, || self.held_without(to))),
                member_space: self
                    .space
                    .to_leader(&self.raft, kind == MessageType::MsgHeartbeatResponse),
            };
            self.outbox.send(to, lane, frame);
        }
    }

    pub(super) fn refuses_leadership(&self) -> bool {
        self.placement.fitness().is_stopping || self.space.is_paused()
    }

    /// Skips the entries that the snapshot up to `at` replaces. `Input::Installed` later reports that the state machine
    /// has been replaced too.
    fn begin_install(&mut self, number: u64, at: EntryId) {
        self.snapshots.begin_install(number, at);
        self.space.snapshot_arrived();
        self.apply_queue.skip_to(at.index);
        self.members.skip_to(at.index);
        self.responses.fail_writes(self.pending.skipped(at.index));
        if kv::mutants::is("serve-while-installing") {
            let reads = self.reads.take_applied(at.index);
            self.answer_reads(reads);
        }
    }

    fn queue_for_apply(&mut self, entry: Entry) -> Committed<W> {
        let waiters = self.pending.committed(&entry, self.raft.id());
        let entry = to_apply(entry);
        self.apply_queue.push(&entry);
        Committed { entry, waiters }
    }

    pub(super) fn persisted(&mut self, number: u64) {
        self.raft.on_persisted(number);
        while let Some(messages) = self.durability.pop_persisted(number) {
            self.send(messages);
        }
        self.raft.evict();
        self.adopt_members();
    }

    pub(super) fn applied(&mut self, index: u64) {
        self.raft.on_applied(index);
        self.raft.evict();
        self.apply_queue.applied(index);
        self.leases.record_applied(&self.raft, self.now);
        let reads = self.reads.take_applied(index);
        self.answer_reads(reads);
        self.retry_undecided_renewals();
    }

    /// Handles a new member table from an applied change or an installed snapshot.
    pub(super) fn members_changed(&mut self, index: u64, table: Arc<Membership>) {
        self.members.offer(index, table);
        self.adopt_members();
    }

    fn adopt_members(&mut self) {
        let Some(change) = self.members.adopt(&mut self.raft, &self.durability) else {
            return;
        };
        if change.resumes_expiry {
            self.leases.promote(self.members.table(), self.now);
        }
        if change.changes_zones {
            self.placement.forget_failures();
        }
    }
}

/// The responses to reads and lease requests.
impl<W> Replica<W> {
    /// Responds to the reads whose read index has been applied.
    pub(super) fn answer_applied_reads(&mut self) {
        let reads = self.reads.take_applied(self.raft.applied());
        self.answer_reads(reads);
    }

    pub(super) fn answer_reads(&mut self, reads: Vec<Read<W>>) {
        for read in reads {
            if read.kind == ReadKind::Index {
                self.reads.complete(read, &mut self.responses);
            } else if self.raft.leads() {
                self.answer_lease_request(self.raft.applied(), read);
            } else {
                // Only the leader knows the TTLs.
                self.reads.put_back(vec![read]);
                self.redirect_peers();
            }
        }
    }

    pub(super) fn retry_undecided_renewals(&mut self) {
        if self.raft.leads() {
            for (index, read) in self.reads.take_undecided() {
                self.answer_lease_request(index, read);
            }
        }
    }

    /// Responds to a lease request that was confirmed at read index `index`, or queues it for a retry.
    fn answer_lease_request(&mut self, index: u64, read: Read<W>) {
        let applied = self.raft.applied();
        match self.leases.ttls(&read, index, applied, self.now) {
            Some(seconds) => read.respond_with_ttls(seconds, applied, &mut self.outbox, &mut self.responses),
            None => self.reads.push_undecided(index, read),
        }
    }

    /// Rejects all queued peer requests, because this member is no longer leader.
    pub(super) fn redirect_peers(&mut self) {
        self.proposer.redirect_peers(&self.raft, &mut self.outbox);
        self.changes.redirect_peers(&self.raft, &mut self.outbox);
        self.reads.redirect_peers(&self.raft, &mut self.outbox);
    }
}
