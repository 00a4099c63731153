//! Carries out the decisions in `elections`, and tells the other concerns when the leader changes.

use proto::Error;

use super::state::Replica;
use crate::{
    elections::{
        campaign_order::CampaignOrder,
        leader_timers::LeaderTimers,
        pace::Pacer,
        placement::PlacementFacts,
        stalls::{SlowDiskAction, hangs_without_entry},
        transfer,
    },
    member_id::MemberId,
    output::Answer,
    status::Departure,
    time::Time,
};

impl<W> Replica<W> {
    /// Detects a leader change inside raft-rs and updates the state that depends on the leader.
    pub(super) fn notice_leader(&mut self) {
        let (own, leader, now) = (Some(self.raft.id()), self.raft.leader(), self.now);
        let Some(change) = self.known_leader.observe(&self.raft, now) else {
            return;
        };
        if let Some(elected) = change.elected {
            self.placement.observe_leader(elected, self.members.table(), now);
        }
        self.space.forget_followers();
        self.pending.mark_in_doubt();
        // Requeue the reads before `redirect_peers`, which rejects only those that are waiting.
        self.reads.requeue_after_leader_change(self.raft.committed());
        if change.previous == own {
            let last_elected = self.known_leader.last_elected();
            self.departures
                .record(self.raft.term(), last_elected, self.timing.current(), now);
        }
        self.leases.leader_changed(&self.raft, self.members.table(), now);
        if leader == own {
            self.contacts.restart(now);
            self.leader_timers = LeaderTimers::default();
            self.pacer = Pacer::default();
        } else {
            self.stalls.end_transfer();
            self.redirect_peers();
        }
        if let Some(leader) = leader {
            self.transfer_requests.complete(leader, &mut self.responses);
        }
    }

    /// Advances the leader's timers or the election timer by one tick.
    pub(super) fn tick_timers(&mut self) {
        if self.raft.leads() {
            if self.leader_timers.tick(&mut self.raft, self.timing.current()) {
                self.resign(Departure::NoMajority);
            }
        } else {
            let may_campaign = self.may_campaign();
            let order = CampaignOrder::new(&self.raft, self.members.table(), self.known_leader.last_elected());
            self.candidacy
                .tick(&mut self.raft, may_campaign, &order, &self.timing, self.now);
        }
        if self.raft.leads() && self.contacts.has_lost_quorum(&self.raft, &self.timing, self.now) {
            self.resign(Departure::NoMajority);
        }
    }

    pub(super) fn campaign_if_due(&mut self) {
        if self.candidacy.take_due_campaign(&self.raft, self.now) && self.may_campaign() {
            self.raft.campaign();
        }
    }

    /// Returns whether this member may start an election. A member that is installing a snapshot cannot, because
    /// raft-rs would look for unapplied entries that the snapshot has replaced.
    fn may_campaign(&self) -> bool {
        self.may_lead() && !self.rollback.is_fenced()
    }

    /// Like [`Self::may_campaign`], but also true for a fenced member, which can win a unanimous election.
    pub(super) fn may_lead(&self) -> bool {
        !self.snapshots.is_installing()
            && !self.members.is_self_removed()
            && !self.history.is_diverged()
            && !self.space.is_paused()
    }

    pub(super) fn check_disk_stall(&mut self) {
        let oldest = self.durability.oldest_unsynced();
        match self.stalls.check_disk(oldest, &self.raft, &self.timing, self.now) {
            Some(SlowDiskAction::StartTransfer) => {
                self.departures.expect(Departure::SlowDisk, self.now);
                self.hand_over();
            }
            Some(SlowDiskAction::ContinueTransfer) => self.hand_over(),
            Some(SlowDiskAction::Resign) => self.resign(Departure::SlowDisk),
            // The change waits for the disk, and no client may be writing.
            None if self.members.are_changing() && hangs_without_entry(oldest, &self.raft, self.now) => {
                self.raft.propose_empty();
            }
            None => {}
        }
    }

    /// Measures the quorum's progress for the next heartbeats, and compares this leader with it.
    pub(super) fn check_pace(&mut self) {
        let (raft, timing, now) = (&self.raft, &self.timing, self.now);
        if !raft.leads() {
            if self.stalls.still_hangs(self.durability.oldest_unsynced(), timing, now) {
                self.pace.fall_behind(timing, now);
            }
            return;
        }
        self.pacer.record(raft.id(), self.pace.applied(raft));
        let quorum = self.pacer.measure(raft, &self.contacts, timing, now);
        self.pace.observe(quorum, raft.committed(), raft, timing, now);
        // A full queue holds back the writes of all members.
        if self.pace.is_behind() && self.apply_queue.is_full() {
            self.departures.expect(Departure::StalledApply, self.now);
            self.hand_over();
        }
    }

    pub(super) fn place_leader(&mut self) {
        self.leave_stopping_transferee();
        let facts = PlacementFacts {
            raft: &self.raft,
            table: self.members.table(),
            timing: &self.timing,
            contacts: &self.contacts,
            is_eligible: self.may_campaign() && !self.retention.is_short_of_space(),
            unsynced_since: self.durability.oldest_unsynced().map(|write| write.since),
            now: self.now,
        };
        if let Some((target, why)) = self.placement.tick(&facts) {
            self.departures.expect(why, self.now);
            self.raft.transfer_leader(target);
        }
    }

    /// Ends a transfer whose target turns out to be stopping, or to have exited. A stopping leader chooses another target.
    fn leave_stopping_transferee(&mut self) {
        if self.raft.transferee().is_some_and(|id| self.placement.is_stopping(id)) {
            self.raft.abort_transfer();
            self.placement.cancel_transfer(self.raft.id());
            if self.placement.fitness().is_stopping {
                self.hand_over();
            }
        }
    }

    pub(super) fn move_leader(&mut self, target: Option<MemberId>, waiter: W, deadline: Time) {
        match transfer::check_request(&self.raft, target.or_else(|| self.best_follower()), &self.placement) {
            Ok(chosen)
                if target.is_some() && transfer::is_unreachable(chosen, &self.contacts, &self.timing, self.now) =>
            {
                self.responses.push(waiter, Answer::Failed(Error::BadLeaderTransferee));
            }
            Ok(chosen) => {
                self.departures.expect(Departure::Asked, self.now);
                // A stopping leader may have chosen its successor already.
                if target.is_some() || self.raft.transferee().is_none() {
                    self.raft.transfer_leader(chosen);
                }
                self.transfer_requests.push(target, waiter, deadline);
            }
            Err(answer) => self.responses.push(waiter, answer),
        }
    }

    /// Starts or continues a leadership transfer to the best follower.
    pub(super) fn hand_over(&mut self) {
        if let Some(best) = self.best_follower() {
            transfer::hand_over(&mut self.raft, best);
        }
    }

    fn best_follower(&self) -> Option<MemberId> {
        transfer::best_follower(&self.raft, self.members.table(), &self.placement, &self.timing)
    }

    fn resign(&mut self, why: Departure) {
        self.departures.resign(why, &mut self.raft, &mut self.outbox, self.now);
    }
}
