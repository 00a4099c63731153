//! Leader-dependent behaviour: handling pending requests when the leader changes, expiring leases, and transferring
//! leadership.

use std::cmp::Reverse;

use proto::{
    Error,
    node::{Command, Forward, Lane, LeaseExpire, command::Op, peer_request::Body as RequestBody},
};
use raft::{
    CAMPAIGN_TRANSFER,
    eraftpb::{Message, MessageType},
};

use super::{
    Answer, Time,
    election::LeaderTimers,
    replica::Replica,
    succession::{Departure, Vacancy},
    timing::ticks,
};
use crate::{limits, log::LogReader};

/// State about past leaders and leadership transfers in progress.
pub(super) struct LeadershipState<W> {
    pub(super) last: u64,
    /// The most recent known leader and its term.
    pub(super) last_elected: (u64, u64),
    /// When this member lost its leader. `None` while a leader is known, and before the first leader is known.
    pub(super) none_since: Option<Time>,
    /// ID of the member that has sent nothing since its connection broke, or 0 if there is no such member. If that
    /// member is the leader, it is probably down. Writes then wait for the next leader instead of being forwarded and
    /// lost.
    pub(super) unheard: u64,
    /// When the latest message arrived from the leader in `last`.
    pub(super) heard_at: Time,
    /// The latest term whose leader has confirmed that it records, in each entry, which peer requests the entry holds.
    pub(super) origins_recorded_in: u64,
    pub(super) vacancy: Option<Vacancy>,
    pub(super) timers: LeaderTimers,
    /// The last pre-vote request that arrived while this member had a leader. It is replayed if the leader is lost.
    pub(super) early_pre_vote: Option<Message>,
    /// The last leader that resigned, and its term.
    pub(super) resigned: (u64, u64),
    /// Why this member is about to give up leadership, and when that was recorded.
    pub(super) leaving: Option<(Departure, Time)>,
    pub(super) handed_over_at: Option<Time>,
    /// The latest term whose election a leadership transfer started.
    pub(super) transfer_term: u64,
    /// Pending `MoveLeader` requests: target, waiter and deadline.
    pub(super) moves: Vec<(u64, W, Time)>,
}

impl<W> Default for LeadershipState<W> {
    fn default() -> Self {
        Self {
            last: 0,
            last_elected: (0, 0),
            none_since: None,
            unheard: 0,
            heard_at: Time::ZERO,
            origins_recorded_in: 0,
            vacancy: None,
            timers: LeaderTimers::default(),
            early_pre_vote: None,
            resigned: (0, 0),
            leaving: None,
            handed_over_at: None,
            transfer_term: 0,
            moves: Vec::new(),
        }
    }
}

impl<W, R: LogReader> Replica<W, R> {
    /// Detects a leader change inside raft-rs and updates the state that depends on the leader.
    pub(super) fn notice_leader(&mut self) {
        let leader = self.leader();
        if leader == self.leaders.last {
            return;
        }
        let elected = (leader, self.raw.raft.term);
        if leader != 0 && elected != self.leaders.last_elected {
            self.leaders.last_elected = elected;
            self.status.leader_changes += 1;
            self.observe_leader(leader);
        }
        let doubted_since = if self.leaders.last == 0 {
            self.now
        } else {
            self.leaders.heard_at
        };
        self.pending.mark_in_doubt(leader, doubted_since);
        self.status.reads_asked_again += self.reads.requeue_after_leader_change() as u64;
        if self.leaders.last == self.id {
            self.note_departure();
        }
        if leader == self.id {
            self.lessor.promote(self.now);
            self.members.leads_since(self.now);
            self.leaders.timers = LeaderTimers::default();
        } else {
            self.lessor.expiry_failed();
            self.leaders.handed_over_at = None;
            self.refuse_peers();
        }
        if leader != 0 {
            for (target, waiter, _) in std::mem::take(&mut self.leaders.moves) {
                let answer = if target == leader {
                    Answer::Moved
                } else {
                    Answer::Failed(Error::LeaderChanged)
                };
                self.answers.push((waiter, answer));
            }
        }
        self.leaders.last = leader;
        self.leaders.none_since = (leader == 0).then_some(self.now);
    }

    /// Counts the election that `message` belongs to, if a leadership transfer started it.
    pub(super) fn notice_transfer(&mut self, message: &Message) {
        let term = match message.get_msg_type() {
            MessageType::MsgTimeoutNow => message.term + 1,
            MessageType::MsgRequestVote if message.context == CAMPAIGN_TRANSFER => {
                self.expect_leader(message.from);
                message.term
            }
            _ => return,
        };
        if term > self.leaders.transfer_term {
            self.leaders.transfer_term = term;
            self.status.leader_transfers += 1;
        }
    }

    /// Returns whether this member is between two leaders because of a transfer that has not timed out.
    pub(super) fn awaits_transfer(&self) -> bool {
        let is_recent = |since: Time| self.now.saturating_sub(since) < self.timing.election;
        self.leaders.transfer_term == self.raw.raft.term && self.leaders.none_since.is_some_and(is_recent)
    }

    /// Fails pending reads and sent writes if this member has had no leader for too long, so that clients try another
    /// member. Does nothing before the first leader after startup is known, so those requests keep waiting.
    pub(super) fn abandon_if_leaderless(&mut self) {
        let election = self.timing.round_trip * limits::ELECTION_ROUND_TRIPS;
        let timeout = limits::LEADERLESS_MAX.max(self.flags.election / 2) + election;
        if self
            .leaders
            .none_since
            .is_some_and(|since| self.now.saturating_sub(since) >= timeout)
        {
            let failed = self.pending.abandon_sent(&Error::TimeoutDueToLeaderFail);
            self.fail(failed);
            let failed = self.reads.abandon(self.now.saturating_sub(timeout));
            self.fail_reads(failed);
        }
    }

    pub(super) fn expire_leases(&mut self) {
        if kv::mutants::is("stale-leader-revokes") && !self.leads() && self.leader() != 0 {
            self.revoke_as_follower();
        }
        // Wait until all entries of earlier terms are applied, because such an entry may revoke a lease. A cluster that
        // replicates (follows) another cluster expires no leases, because the source cluster does that.
        if !self.leads() || !self.raw.raft.apply_to_current_term() || self.members.table.follows {
            return;
        }
        if self.expiry_pause_ticks > 0 {
            return;
        }
        let ids = self.lessor.take_expired(self.now, limits::LEASES_EXPIRED_PER_ENTRY_MAX);
        if ids.is_empty() {
            return;
        }
        let expire = LeaseExpire {
            term: self.raw.raft.term,
            ids: ids.clone(),
        };
        let command = Command::from(Op::LeaseExpire(expire));
        if self.append(vec![command], Vec::new()).is_none() {
            self.lessor.expiry_refused(&ids);
        }
    }

    /// Injected bug for tests: a follower expires leases although it has seen no renewals, and bypasses the term check
    /// of the expiry command.
    fn revoke_as_follower(&mut self) {
        let ids = self.lessor.take_expired(self.now, limits::LEASES_EXPIRED_PER_ENTRY_MAX);
        if ids.is_empty() {
            return;
        }
        let term = self.raw.raft.term;
        let command = Command::from(Op::LeaseExpire(LeaseExpire { term, ids }));
        let request = self.new_request();
        let forward = RequestBody::Forward(Forward {
            commands: vec![command],
            term: 0,
        });
        self.send_request(self.leader(), request, forward, Lane::Bulk);
    }

    pub(super) fn move_leader(&mut self, target: Option<u64>, waiter: W, deadline: Time) {
        if !self.leads() {
            self.answers.push((waiter, Answer::Failed(Error::NotLeader)));
            return;
        }
        let Some(target) = target.or_else(|| self.best_follower()) else {
            self.answers.push((waiter, Answer::Failed(Error::Unhealthy)));
            return;
        };
        if target == self.id {
            self.answers.push((waiter, Answer::Moved));
        } else if self.voters().contains(&target) {
            self.set_departure_reason(Departure::Asked);
            self.raw.transfer_leader(target);
            self.leaders.moves.push((target, waiter, deadline));
        } else {
            self.answers.push((waiter, Answer::Failed(Error::BadLeaderTransferee)));
        }
    }

    /// Returns the best target for a leadership transfer: the other voter with the highest match index, preferring
    /// recently active voters, and among those the healthy ones in the best zone. Inactive voters are not excluded,
    /// because check-quorum clears every `recent_active` flag several times a second.
    pub(super) fn best_follower(&self) -> Option<u64> {
        let others = self.voters().into_iter().filter(|voter| *voter != self.id);
        others
            .filter_map(|voter| Some((voter, self.raw.raft.prs().get(voter)?)))
            .max_by_key(|&(voter, progress)| {
                let zone = self.rank_if_healthy(voter).map(Reverse);
                let distance = ticks(self.round_trips.to(voter));
                (
                    progress.recent_active,
                    zone,
                    progress.matched,
                    Reverse((distance, voter)),
                )
            })
            .map(|(voter, _)| voter)
    }

    /// Starts a leadership transfer to the best follower. If a transfer is already running, changes its target only
    /// when the current target is inactive and the best follower is active.
    pub(super) fn hand_over(&mut self) {
        let was_heard = |voter: u64| {
            self.raw
                .raft
                .prs()
                .get(voter)
                .is_some_and(|progress| progress.recent_active)
        };
        let asked = self.raw.raft.lead_transferee;
        let Some(target) = self.best_follower() else { return };
        if asked.is_none_or(|asked| !was_heard(asked) && was_heard(target)) {
            self.raw.transfer_leader(target);
        }
    }

    /// Transfers leadership if this leader's disk hangs, and steps down if no follower takes over in time. Keeps
    /// leadership if the followers are not committing entries either: their disks also hang, so an election would be as
    /// slow as a write.
    pub(super) fn check_disk_stall(&mut self) {
        self.abandon_if_hung();
        let since = self.disk.unpersisted.front().map(|(_, since, _)| *since);
        let hangs = since.is_some_and(|since| self.now.saturating_sub(since) >= self.flags.scaled(limits::SLOW_SYNC));
        if !hangs || !self.leads() || !self.are_followers_ahead() {
            self.leaders.handed_over_at = None;
            return;
        }
        if self.leaders.handed_over_at.is_none() {
            self.disk.hung_write = self.disk.unpersisted.front().map(|(number, ..)| *number);
            self.set_departure_reason(Departure::SlowDisk);
        }
        let since = *self.leaders.handed_over_at.get_or_insert(self.now);
        if self.now.saturating_sub(since) < self.timing.scaled(limits::HAND_OVER_SLOW_DISK) {
            self.hand_over();
            return;
        }
        self.resign(Departure::SlowDisk);
        self.leaders.handed_over_at = None;
    }

    /// Transfers leadership if this leader's apply queue is full and stalled, because it then holds back the writes of
    /// all members. One large entry can stall every member, so a member that leads again during the same stall stays.
    pub(super) fn check_apply_stall(&mut self) {
        if !self.leads() || !self.is_apply_queue_full() {
            return;
        }
        let term = self.raw.raft.term;
        let (since, first_term) = *self.unapplied.stalled_since.get_or_insert((self.now, term));
        if term == first_term && self.now.saturating_sub(since) >= self.flags.scaled(limits::APPLY_STALL_MAX) {
            self.set_departure_reason(Departure::StalledApply);
            self.hand_over();
        }
    }

    /// Returns whether entries have committed that this member has not persisted, which means that the followers' disks
    /// are faster.
    fn are_followers_ahead(&self) -> bool {
        self.raw.raft.raft_log.committed > self.raw.raft.raft_log.persisted
    }

    /// Fails the pending writes of a former leader whose disk still hangs, because the member cannot learn their
    /// outcome. This happens once per hang. Afterwards the member behaves like any slow follower, and new requests
    /// wait.
    fn abandon_if_hung(&mut self) {
        let Some(hung) = self.disk.hung_write else { return };
        match self.disk.unpersisted.front() {
            Some((number, since, _)) if *number == hung => {
                if !self.leads() && self.now.saturating_sub(*since) >= self.timing.scaled(limits::HUNG_SYNC) {
                    self.disk.hung_write = None;
                    // Use a plain timeout error, because a leader-failure error makes clients retry on this member.
                    let failed = self.pending.abandon_sent(&Error::Timeout);
                    self.fail(failed);
                    // These writes arrived while this member was leader. If they were forwarded now, their responses
                    // would still wait for this member's disk.
                    let failed = self.pending.abandon_waiting(&Error::NoLeader);
                    self.fail(failed);
                }
            }
            _ => self.disk.hung_write = None,
        }
    }
}
