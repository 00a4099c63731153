//! Decides that this member is behind: it applies entries much later than a quorum does, so that its clients would be
//! better off elsewhere. The cause may be its disk, its link or its apply thread.
//!
//! Heartbeats tell each member the index that a quorum has applied, and the member times how long it takes to get there.
//! Distance delays the heartbeats as much as the entries, so it does not count. That quorum includes no member that is
//! behind, so only a minority can be. If the quorum itself lags, every member is needed, and none is behind.

use std::collections::BTreeMap;

use proto::node::QuorumPace;

use super::{contacts::Contacts, timing::AdaptiveTiming};
use crate::{
    consensus::Raft,
    limits,
    member_id::MemberId,
    time::{Lag, ProcessStall, Time},
};

/// The leader's measurement of the quorum's progress.
#[derive(Default)]
pub struct Pacer {
    applied: BTreeMap<MemberId, u64>,
    lag: Lag,
    latest: Option<QuorumPace>,
}

impl Pacer {
    /// Records a member's [`Pace::applied`].
    pub fn record(&mut self, member: MemberId, applied: u64) {
        self.applied.insert(member, applied);
    }

    pub fn measure(&mut self, raft: &Raft, contacts: &Contacts, timing: &AdaptiveTiming, now: Time) -> QuorumPace {
        let applied_by = |voter| match self.applied.get(&voter) {
            _ if voter != raft.id() && contacts.reachable_for(voter, now).is_none() => 0,
            Some(applied) => *applied,
            // Until its first report, a voter is judged by its log.
            None => raft.matched(voter).min(raft.committed()),
        };
        let mut indexes: Vec<u64> = raft.voters().into_iter().map(applied_by).collect();
        indexes.sort_unstable();
        let applied = indexes[(indexes.len() - 1) / 2];
        let lag = self.lag.measure(applied, raft.last_index(), now);
        // One round trip commits an entry, and another reports it as applied.
        let round_trips = 2 * timing.round_trip_to_quorum(raft, now);
        *self.latest.insert(QuorumPace {
            applied,
            lag_ms: lag.saturating_sub(round_trips).as_millis() as u32,
            sent_at_ms: now.as_millis() as u64,
        })
    }

    pub fn latest(&self) -> Option<QuorumPace> {
        self.latest
    }
}

/// This member's progress compared with the quorum's.
#[derive(Default)]
pub struct Pace {
    lag: Lag,
    observed_at: Option<Time>,
    /// The lag that a recent silence of the leader, or a recent lag of the quorum, explains. It shrinks as time passes.
    excused: Time,
    /// The current term, and the smallest difference between this member's clock and the time in its heartbeats.
    clock_offset_ms: Option<(u64, i64)>,
    behind_until: Option<Time>,
    /// Whether the last comparison found no lag.
    keeps_up: bool,
}

impl Pace {
    pub fn is_behind(&self) -> bool {
        self.behind_until.is_some()
    }

    /// Returns whether this member has caught up, and is behind only because it may lag again.
    pub fn is_recovering(&self) -> bool {
        self.is_behind() && self.keeps_up
    }

    /// Returns the applied index with which this member counts toward the quorum's progress.
    pub fn applied(&self, raft: &Raft) -> u64 {
        if self.is_behind() { 0 } else { raft.applied() }
    }

    /// Compares this member with the `quorum`. When the leader measured that, it knew this member to have the committed
    /// entries up to `acknowledged`.
    pub fn observe(&mut self, quorum: QuorumPace, acknowledged: u64, raft: &Raft, timing: &AdaptiveTiming, now: Time) {
        let silence = now.saturating_sub(self.observed_at.replace(now).unwrap_or(now));
        let quorum_lag = Time::from_millis(quorum.lag_ms.into());
        let excused = (limits::BEHIND_RATIO * silence.max(quorum_lag)).min(limits::BEHIND_EXCUSED_MAX);
        self.excused = self.excused.saturating_sub(silence).max(excused);

        let mut lag = self.lag.measure(raft.applied(), quorum.applied, now);
        let queued = self.time_in_queues(quorum.sent_at_ms, raft.term(), now);
        // Otherwise the narrow link is the leader's, and delays the quorum too.
        if acknowledged < quorum.applied {
            lag += queued;
        }

        let round_trip = raft.leader().map_or(Time::ZERO, |leader| timing.round_trip_to(leader));
        let lag_max = timing.flags().scaled(limits::BEHIND_LAG);
        let threshold = if self.is_behind() {
            lag_max / 4
        } else {
            lag_max.max(self.excused)
        };
        self.keeps_up = lag < threshold + round_trip;
        if !self.keeps_up {
            self.fall_behind(timing, now);
        }
        self.behind_until
            .take_if(|until| *until <= now || quorum_lag >= lag_max);
    }

    pub fn fall_behind(&mut self, timing: &AdaptiveTiming, now: Time) {
        self.keeps_up = false;
        self.behind_until = Some(now + timing.flags().scaled(limits::CAUGHT_UP_FOR));
    }

    /// Discounts a stall of this leader's process, which is neither lag nor silence.
    pub fn discount(&mut self, stall: ProcessStall) {
        self.lag.discount(stall);
        self.observed_at = None;
    }

    /// Returns how much longer a heartbeat has travelled than the fastest one. On a narrow link it waits behind entries.
    fn time_in_queues(&mut self, sent_at_ms: u64, term: u64, now: Time) -> Time {
        // Slowing this clock by 0.1% keeps clock drift from adding up.
        let offset_ms = ((now.as_millis() * 999 / 1000) as i64).saturating_sub_unsigned(sent_at_ms);
        self.clock_offset_ms
            .take_if(|(of, min)| *of != term || offset_ms < *min);
        let (_, min_ms) = self.clock_offset_ms.get_or_insert((term, offset_ms));
        Time::from_millis(offset_ms.abs_diff(*min_ms))
    }
}
