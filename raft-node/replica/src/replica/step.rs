//! The replica's step function, which passes inputs to the concerns and collects their decisions in an output.
//!
//! A step handles the elapsed ticks and then every input. Next, it turns waiting writes into entries, and waiting reads
//! into one `ReadIndex` round. Finally it drains raft-rs's `Ready`s.

use proto::Error;

use super::{pause::PAUSED, state::Replica};
use crate::{
    elections::{campaign_order::CampaignOrder, stalls::hangs_without_entry},
    input::{Idle, Input},
    limits,
    membership::change_rules::ChangeRules,
    output::{Answer, Output},
    replication::history,
    requests::{
        forwarder::Destination,
        pending::Waiting,
        proposer::Backlog,
        read::{Read, ReadKind, ReadOrigin},
    },
    status::Departure,
    time::{ProcessStall, Time, ticks},
};

impl<W> Replica<W> {
    /// Handles everything that happened since the last step and returns the resulting actions. `now` must not decrease.
    pub fn step(&mut self, now: Time, inputs: impl IntoIterator<Item = Input<W>>) -> Output<W> {
        self.now = self.now.max(now);
        let late = now.saturating_sub(self.ticks.next());
        if late >= limits::STALL_THRESHOLD {
            self.handle_stall(late);
        }
        // Handle ticks before inputs, so that a vote request is checked against an up-to-date election timer.
        for _ in 0..self.ticks.take(now) {
            self.handle(now, Input::Tick);
        }
        for input in inputs {
            self.handle(now, input);
        }
        let output = self.take_output();
        self.ticks.plan(self.idle_ticks());
        output
    }

    /// Handles a stall of this process that lasted for `length`. Messages and disk completions from that period have
    /// not been read yet, so the period must not count as peer silence, a slow fsync or a stalled apply thread.
    ///
    /// Stalls can recur more often than any timeout, so a stall may postpone a timer, but must not restart it.
    pub(crate) fn handle_stall(&mut self, length: Time) {
        let stall = ProcessStall { length, now: self.now };
        self.candidacy.postpone_after_stall(&mut self.raft);
        self.leases.pause_expiry();
        if length >= self.timing.current().election {
            self.leases.discount(stall);
        }
        self.placement.latency().record_stall(length);
        self.durability.discount(stall);
        self.known_leader.discount(stall);
        self.contacts.discount(stall);
        self.space.discount(stall);
        if self.raft.leads() {
            self.pace.discount(stall);
        }
    }

    pub(crate) fn handle(&mut self, now: Time, input: Input<W>) {
        self.now = self.now.max(now);
        match input {
            Input::Tick => self.tick(),
            Input::Stopping => self.placement.stop(),
            Input::GiveUp => self.expire(Time::MAX),
            Input::Propose {
                command,
                waiter,
                deadline,
            } => self.propose(Waiting {
                command,
                waiter,
                deadline,
            }),
            Input::Read { waiter, deadline } => self.read(ReadKind::Index, waiter, deadline),
            Input::LeaseRenew { ids, waiter, deadline } => self.read(ReadKind::Renew(ids), waiter, deadline),
            Input::LeaseRemaining { id, waiter, deadline } => self.read(ReadKind::Remaining(id), waiter, deadline),
            Input::ExpireLeases { ids, waiter } => self.expire_leases(ids, waiter),
            Input::MoveLeader {
                target,
                waiter,
                deadline,
            } => self.move_leader(target, waiter, deadline),
            Input::DiskSpace(space) => {
                self.space.record_own(space);
                self.check_space();
            }
            Input::Frame { from, frame } => self.frame(from, frame),
            Input::RoundTrip { peer, time } => self.timing.record_round_trip(peer, time, self.now),
            Input::NotForwarded { request } => {
                self.pending.not_done(request);
                self.forwarder.pause();
            }
            Input::Unreachable { member } => self.unreachable(member),
            Input::Gone { member } => self.gone(member),
            Input::Persisted { number } => self.persisted(number),
            Input::Applied {
                index,
                lease_changes,
                members,
            } => {
                if let Some(table) = members {
                    self.members_changed(index, table);
                }
                self.leases.apply(&lease_changes, self.now);
                self.applied(index);
            }
            Input::Flushed { applied } => self.retention.record_flush(applied.index),
            Input::SnapshotMade { at, members } => self.snapshots.made(at, &members, &mut self.raft),
            Input::SnapshotSent { to, ok } => self.snapshots.sent(to, ok, &mut self.raft),
            Input::SnapshotArrived { from, message } => self.snapshot_arrived(from, &message),
            Input::Installed {
                number,
                index,
                leases,
                members,
                lineage,
            } => {
                self.snapshots.installed(number);
                self.raft.adopt_earlier_terms(&lineage);
                self.persisted(number);
                self.leases.replace(&leases, self.now);
                self.members_changed(index, members);
                self.applied(index);
            }
        }
    }

    fn tick(&mut self) {
        // The timing comes first, because most of the timeouts below scale with it.
        self.timing.derive(&self.raft, self.members.table());
        self.timing.report(&mut self.status);
        self.contacts.set_silence_max(self.timing.current().peer_silence_max());

        // The timers can change this member's role, so they run before everything that depends on the role.
        self.tick_timers();
        self.campaign_if_due();
        self.tick_recovery();

        // Placement starts no transfer while another is running, so a leader that must leave does so first.
        self.check_space();
        self.check_disk_stall();
        self.check_pace();
        self.place_leader();

        // Requests fail before the retries, so that nothing is resent or renewed for a client that has given up.
        self.expire(self.now);
        self.reads.resend_overdue(&mut self.outbox, self.now);
        self.renew_ahead_of_apply();

        // Only `take_output` looks at these two pauses.
        self.forwarder.resume();
        self.leases.tick();
    }

    pub(crate) fn take_output(&mut self) -> Output<W> {
        // A tick or an input may have changed the leader. That requeues reads, restarts the leases' TTLs and rejects
        // the requests of peers, all of which must happen before anything is dispatched.
        self.notice_leader();
        // Open or close each follower's window before the proposals, which raft-rs sends to the open ones immediately.
        self.flow_control.send_backlogs(&mut self.raft);
        if !self.space.is_paused() {
            self.dispatch_writes();
        }
        self.dispatch_reads();

        let mut output = Output::new(
            self.members.take_changed_table(),
            self.rollback.take_changed_watermarks(),
        );
        // Stop after a snapshot installation. Later writes must wait for the next output, so that they run after it.
        while output.install.is_none() && self.take_ready(&mut output) {}
        // The `Ready`s come first, because their appends may carry the commit index and their writes may persist it.
        let backlog = self.backlog();
        if self.proposer.announce_commit(&mut self.raft, backlog, self.now) {
            while self.take_ready(&mut output) {}
        }
        if !self.snapshots.is_installing() {
            output.writes.extend(self.durability.take_idle_write(self.now));
        }
        // raft-rs has run again and does not report a change of leader, so check once more. The status below must not
        // name a leader that the concerns have not seen.
        self.notice_leader();

        let truncation = self.retention.truncation(&self.raft, self.now);
        output.truncate = truncation.map(|index| self.raft.truncate(index));
        // A transfer keeps its checkpoint alive, so start the transfers before a new checkpoint can replace it.
        output.send_snapshots = self.snapshots.take_transfers(&mut self.raft);
        output.make_checkpoint = self.snapshots.take_checkpoint_to_make(&self.raft);
        output.remove_checkpoints = self.snapshots.take_unneeded_checkpoints();
        output.discard_snapshots = self.snapshots.take_stale(self.raft.committed());
        output.frames = self.outbox.take();
        for outgoing in &mut output.frames {
            history::attach_to_read_index(outgoing, &self.raft);
            if let Some(excerpt) = &mut outgoing.frame.lineage {
                self.history.add_earlier_terms(excerpt, outgoing.to, &self.raft);
            }
            if self.space.is_paused() {
                outgoing.frame.member_space = self.space.to_leader(&self.raft, false);
            }
        }
        output.answers = self.responses.take();
        self.update_status();
        output
    }

    /// Returns which inputs can be deferred, and until when.
    pub fn idle(&self) -> Idle {
        let for_writes = if self.space.is_paused() {
            Idle {
                until: Time::MAX,
                writes: 1,
                applied: true,
            }
        } else if self.raft.leads() {
            self.proposer.idle(&self.raft, self.backlog(), self.now)
        } else {
            let is_ready = self.forwarder.is_ready(&self.pending, self.now);
            Idle {
                until: Time::MAX,
                writes: if is_ready { 1 } else { usize::MAX },
                applied: !self.proposer.awaits_apply(&self.raft, self.backlog()),
            }
        };
        Idle {
            until: for_writes.until.min(self.ticks.next()),
            writes: for_writes.writes,
            applied: for_writes.applied && self.reads.open() == 0,
        }
    }

    /// Returns how many ticks the replica may sleep. Sleeping saves up to 100 wake-ups/s. An idle leader sleeps until
    /// its next heartbeat.
    pub(crate) fn idle_ticks(&self) -> u32 {
        let is_idle = self.pending.is_empty()
            && self.reads.open() == 0
            && self.transfer_requests.is_empty()
            && self.durability.writes_in_flight() == 0
            && self.raft.leader().is_some()
            && !self.stalls.is_transferring()
            && !self.snapshots.is_installing();
        if !is_idle {
            return 1;
        }
        let table = self.members.table();
        let ticks = if self.raft.leads() {
            ticks(self.timing.current().heartbeat)
        } else {
            let order = CampaignOrder::new(&self.raft, table, self.known_leader.last_elected());
            self.candidacy.idle_ticks(&self.raft, &order, &self.timing)
        } as u32;
        let is_expiry_due = self.leases.is_expiry_due(table, self.now + limits::TICK * ticks);
        if is_expiry_due { 1 } else { ticks }
    }
}

/// The requests of this member's clients.
impl<W> Replica<W> {
    fn propose(&mut self, write: Waiting<W>) {
        let unapplied_entries = self.raft.committed().saturating_sub(self.raft.applied());
        if self.space.is_paused() {
            let refusal = self.refusal_while_paused();
            self.responses.fail_writes(vec![(write.waiter, refusal)]);
        } else if self.pending.admits(&write.command, unapplied_entries) {
            self.pending.wait(write);
        } else {
            self.responses
                .fail_writes(vec![(write.waiter, Error::RequestTooManyRequests)]);
        }
    }

    fn read(&mut self, kind: ReadKind, waiter: W, deadline: Time) {
        self.leases.extend_on_arrival(&kind, &self.raft, self.now);
        if self.reads.is_full_for(&kind) {
            return self
                .responses
                .push(waiter, Answer::Failed(Error::RequestTooManyRequests));
        }
        self.reads.push(Read {
            kind,
            origin: ReadOrigin::Local(waiter),
            since: self.now,
            deadline,
        });
    }

    fn expire_leases(&mut self, ids: Vec<i64>, waiter: W) {
        // A new leader must restart the TTLs first.
        self.notice_leader();
        let due = self
            .leases
            .expire_chosen(ids, &mut self.raft, self.members.table(), self.now);
        self.responses.push(waiter, Answer::Leases(due));
    }

    /// Proposes the lease expiries, the writes and the membership changes that are due, or forwards them to the leader.
    fn dispatch_writes(&mut self) {
        let (backlog, table, now) = (self.backlog(), self.members.table(), self.now);
        let (pending, raft, outbox) = (&mut self.pending, &mut self.raft, &mut self.outbox);
        self.leases.expire(raft, table, outbox, now);
        self.leases.checkpoint(raft, table, now);
        let failed = self
            .proposer
            .propose(pending, raft, outbox, backlog, table.version, now);
        self.responses.fail_writes(failed);
        if raft.leads() {
            // Membership changes come last, because one may start a leadership transfer, which blocks proposals.
            self.change_members();
        } else if let Some(leader) = self.known_leader.forward_target(raft) {
            let to = Destination {
                leader,
                term: raft.term(),
            };
            self.forwarder.forward(pending, to, outbox, now);
        }
    }

    fn change_members(&mut self) {
        let rules = ChangeRules {
            members: &self.members,
            contacts: &self.contacts,
            placement: &self.placement,
            is_strict: self.checks_members,
            now: self.now,
        };
        let (pending, raft, outbox) = (&mut self.pending, &mut self.raft, &mut self.outbox);
        if self.members.is_self_removed() || self.changes.propose(pending, &rules, raft, outbox, &mut self.responses) {
            self.departures.expect(Departure::Removed, self.now);
            self.hand_over();
        }
    }

    fn dispatch_reads(&mut self) {
        if kv::mutants::is("read-without-index") {
            let reads = self.reads.take_waiting();
            self.answer_reads(reads);
        }
        self.reads.dispatch(&mut self.raft, &mut self.outbox, self.now);
        if kv::mutants::is("read-before-noop") {
            self.answer_applied_reads();
        }
    }

    fn backlog(&self) -> Backlog {
        let needs_entry = hangs_without_entry(self.durability.oldest_unsynced(), &self.raft, self.now);
        let log_writes = self.durability.writes_in_flight();
        Backlog {
            log_writes: if needs_entry { 0 } else { log_writes },
            is_apply_queue_full: self.apply_queue.is_full(),
        }
    }

    /// Tries to respond to renewals that have waited too long for their read index to be applied.
    fn renew_ahead_of_apply(&mut self) {
        if !self.raft.leads() || kv::mutants::is("renewals-wait-for-apply") {
            return;
        }
        if self.reads.release_slow_renewals(self.now) {
            self.leases.scan_unapplied(&self.apply_queue, self.raft.applied());
            self.retry_undecided_renewals();
        } else {
            self.leases.forget_scanned(self.raft.applied());
        }
    }

    /// Fails the requests whose deadline is at or before `now`.
    fn expire(&mut self, now: Time) {
        let unsent = self.raft.leader().map_or(Error::NoLeader, |_| Error::Timeout);
        self.responses.fail_writes(self.pending.expire(now, &unsent));
        let unapplied = if self.space.is_paused() {
            PAUSED
        } else {
            Error::TimeoutWaitAppliedIndex
        };
        self.responses.fail_reads(self.reads.expire(now, &unsent, &unapplied));
        self.transfer_requests.expire(now, &mut self.responses);
    }
}
