//! What depends on who leads: whose word pending requests wait for, when leases end, and when a leader should
//! not be one any more.

use proto::{
    Error,
    node::{Command, Forward, Lane, LeaseExpire, command::Op, peer_request::Body as RequestBody},
};
use raft::eraftpb::Message;

use super::{
    Answer, Time,
    replica::Replica,
    succession::{Departure, Vacancy},
};
use crate::{limits, log::LogReader};

/// Who led, and who is to lead.
pub(super) struct Leaders<W> {
    pub(super) last: u64,
    /// The last one that there was, with its term.
    pub(super) last_elected: (u64, u64),
    /// Since when there is none, if there was one before.
    pub(super) none_since: Option<Time>,
    /// The member whose connection broke and that has not been heard since; 0 is none. If it leads, it is
    /// probably gone, and writes wait for the next leader instead of being lost on the way to this one.
    pub(super) unheard: u64,
    /// When the last leader said anything.
    pub(super) heard_at: Time,
    /// The term whose entries name the forwarded writes that they hold, as its leader has said.
    pub(super) names_origins_in: u64,
    pub(super) vacancy: Option<Vacancy>,
    /// The last request for a pre-vote that came while this member had a leader.
    pub(super) early_pre_vote: Option<Message>,
    /// Who resigned last, and in which term.
    pub(super) resigned: (u64, u64),
    /// Why this member is about to lead no more, and since when.
    pub(super) leaving: Option<(Departure, Time)>,
    pub(super) handed_over_at: Option<Time>,
    /// Who waits for which leader, and until when.
    pub(super) moves: Vec<(u64, W, Time)>,
}

impl<W> Default for Leaders<W> {
    fn default() -> Self {
        Self {
            last: 0,
            last_elected: (0, 0),
            none_since: None,
            unheard: 0,
            heard_at: Time::ZERO,
            names_origins_in: 0,
            vacancy: None,
            early_pre_vote: None,
            resigned: (0, 0),
            leaving: None,
            handed_over_at: None,
            moves: Vec::new(),
        }
    }
}

impl<W, R: LogReader> Replica<W, R> {
    /// Leaders come and go inside of raft-rs; what depends on it is set right here.
    pub(super) fn notice_leader(&mut self) {
        let leader = self.leader();
        if leader == self.leaders.last {
            return;
        }
        let elected = (leader, self.raw.raft.term);
        if leader != 0 && elected != self.leaders.last_elected {
            self.leaders.last_elected = elected;
            self.status.leader_changes += 1;
        }
        let doubted_since = if self.leaders.last == 0 {
            self.now
        } else {
            self.leaders.heard_at
        };
        self.pending.doubt(leader, doubted_since);
        self.status.reads_asked_again += self.reads.ask_again() as u64;
        if self.leaders.last == self.id {
            self.note_departure();
        }
        if leader == self.id {
            self.lessor.promote(self.now);
            self.members.leads_since(self.now);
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

    /// Answers the clients of a member that lost its leader long ago, so that they go elsewhere. At a start they wait
    /// for the first leader.
    pub(super) fn abandon_if_leaderless(&mut self) {
        let patience = limits::LEADERLESS_MAX.max(self.timing.election / 2);
        if self
            .leaders
            .none_since
            .is_some_and(|since| self.now.saturating_sub(since) >= patience)
        {
            let failed = self.pending.abandon_sent(&Error::TimeoutDueToLeaderFail);
            self.fail(failed);
            let failed = self.reads.abandon(self.now.saturating_sub(patience));
            self.fail_reads(failed);
        }
    }

    pub(super) fn expire_leases(&mut self) {
        if kv::mutants::is("stale-leader-revokes") && !self.leads() && self.leader() != 0 {
            self.revoke_though_deposed();
        }
        // Not before everything of earlier terms is applied: a lease may just have been revoked there. The cluster that this one
        // follows ends its leases itself.
        if !self.leads() || !self.raw.raft.apply_to_current_term() || self.members.table.follows {
            return;
        }
        if self.expiry_pause_ticks > 0 {
            return;
        }
        let ids = self.lessor.take_expired(self.now, limits::LEASES_EXPIRED_PER_TURN_MAX);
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

    /// A seeded bug: by a clock that knows of no renewal, and past the term in the command.
    fn revoke_though_deposed(&mut self) {
        let ids = self.lessor.take_expired(self.now, limits::LEASES_EXPIRED_PER_TURN_MAX);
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
        self.ask_peer(self.leader(), request, forward, Lane::Bulk);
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
            self.leaves_because(Departure::Asked);
            self.raw.transfer_leader(target);
            self.leaders.moves.push((target, waiter, deadline));
        } else {
            self.answers.push((waiter, Answer::Failed(Error::BadLeaderTransferee)));
        }
    }

    /// The voter that needs the least to lead, of those that were heard of lately if there are any: check-quorum
    /// forgets whom it has heard several times a second, so right now it may be nobody.
    pub(super) fn best_follower(&self) -> Option<u64> {
        let others = self.voters().into_iter().filter(|voter| *voter != self.id);
        others
            .filter_map(|voter| Some((voter, self.raw.raft.prs().get(voter)?)))
            .max_by_key(|(voter, progress)| (progress.recent_active, progress.matched, std::cmp::Reverse(*voter)))
            .map(|(voter, _)| voter)
    }

    /// Asks the best follower to lead, or another one if that has become doubtful.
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

    /// A leader whose disk hangs hands over; if nobody takes over in time, it steps down. It stays when the others
    /// commit nothing either: then their disks hang too, and a vote would take as long as a write.
    pub(super) fn watch_disk(&mut self) {
        self.abandon_if_hung();
        let since = self.disk.unpersisted.front().map(|(_, since, _)| *since);
        let hangs = since.is_some_and(|since| self.now.saturating_sub(since) >= self.timing.scaled(limits::SLOW_SYNC));
        if !hangs || !self.leads() || !self.is_overtaken() {
            self.leaders.handed_over_at = None;
            return;
        }
        if self.leaders.handed_over_at.is_none() {
            self.disk.hung_write = self.disk.unpersisted.front().map(|(number, ..)| *number);
            self.leaves_because(Departure::SlowDisk);
        }
        let since = *self.leaders.handed_over_at.get_or_insert(self.now);
        if self.now.saturating_sub(since) < self.timing.scaled(limits::HAND_OVER_SLOW_DISK) {
            self.hand_over();
            return;
        }
        self.resign(Departure::SlowDisk);
        self.leaders.handed_over_at = None;
    }

    /// Whether the others commit without this member: their disks are better than its own.
    fn is_overtaken(&self) -> bool {
        self.raw.raft.raft_log.committed > self.raw.raft.raft_log.persisted
    }

    /// A leader that handed over because of its disk cannot say what became of its writes while the disk hangs.
    /// Once for each time: as a follower it is slow, and whoever asks it waits.
    fn abandon_if_hung(&mut self) {
        let Some(hung) = self.disk.hung_write else { return };
        match self.disk.unpersisted.front() {
            Some((number, since, _)) if *number == hung => {
                if !self.leads() && self.now.saturating_sub(*since) >= self.timing.scaled(limits::HUNG_SYNC) {
                    self.disk.hung_write = None;
                    // Not the error of a lost leader: that would tell clients that this member is a good one to stay with.
                    let failed = self.pending.abandon_sent(&Error::Timeout);
                    self.fail(failed);
                    // They came while this member led. Sent now, they too would wait for its disk.
                    let failed = self.pending.abandon_waiting(&Error::NoLeader);
                    self.fail(failed);
                }
            }
            _ => self.disk.hung_write = None,
        }
    }
}
