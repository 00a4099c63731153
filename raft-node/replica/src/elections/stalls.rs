//! Decides that a leader should give up leadership because its disk hangs.

use super::timing::AdaptiveTiming;
use crate::{
    consensus::Raft,
    limits,
    replication::durability::UnsyncedWrite,
    time::{Lag, Time},
};

/// The stalls that this member has had as leader, and that may not be over.
#[derive(Default)]
pub struct Stalls {
    committing: Lag,
    /// The time until which slow commits show that the followers' disks are not much faster.
    stays_until: Time,
    /// When the transfer away from a hanging disk began.
    transferring_since: Option<Time>,
    /// Number of the log write whose hanging fsync made this member transfer leadership.
    hung_write: Option<u64>,
}

/// The next action of a leader whose disk hangs.
pub enum SlowDiskAction {
    StartTransfer,
    ContinueTransfer,
    /// No follower has taken over in time.
    Resign,
}

/// Returns whether this leader's `oldest` log write is overdue although all entries are durable. The log thread may hang
/// in MARK, a truncation or a commit index. Only a new entry can show whether the followers' disks still work.
pub fn hangs_without_entry(oldest: Option<UnsyncedWrite>, raft: &Raft, now: Time) -> bool {
    let is_overdue = oldest.is_some_and(|write| now.saturating_sub(write.since) >= limits::SLOW_SYNC / 2);
    is_overdue && raft.leads() && raft.persisted() == raft.last_index()
}

impl Stalls {
    /// Returns what to do if this leader's `oldest` log write hangs. The leader stays if the followers are not
    /// committing entries much sooner: their disks are slow too, so an election would be as slow as a write.
    pub fn check_disk(
        &mut self,
        oldest: Option<UnsyncedWrite>,
        raft: &Raft,
        timing: &AdaptiveTiming,
        now: Time,
    ) -> Option<SlowDiskAction> {
        let hangs = |write: &UnsyncedWrite| now.saturating_sub(write.since) >= timing.flags().scaled(limits::SLOW_SYNC);
        let commit_lag = self.committing.measure(raft.committed(), raft.last_index(), now);
        if raft.leads() && !commit_lag.is_zero() && !self.is_transferring() {
            let their_sync = commit_lag.saturating_sub(timing.round_trip_to_quorum(raft, now));
            let patience = (their_sync * limits::SLOWER_RATIO).min(limits::PLACEMENT_DELAY);
            self.stays_until = self.stays_until.max(now + patience);
        }
        let are_followers_ahead = raft.committed() > raft.persisted() && now >= self.stays_until;
        let Some(hung) = oldest.filter(|write| hangs(write) && raft.leads() && are_followers_ahead) else {
            self.transferring_since = None;
            return None;
        };
        let Some(since) = self.transferring_since else {
            self.transferring_since = Some(now);
            self.hung_write = Some(hung.number);
            return Some(SlowDiskAction::StartTransfer);
        };
        if now.saturating_sub(since) < timing.current().scaled(limits::HAND_OVER_SLOW_DISK) {
            return Some(SlowDiskAction::ContinueTransfer);
        }
        self.transferring_since = None;
        Some(SlowDiskAction::Resign)
    }

    /// Returns `true` once, when the write that made this member give up leadership has hung for as long again.
    pub fn still_hangs(&mut self, oldest: Option<UnsyncedWrite>, timing: &AdaptiveTiming, now: Time) -> bool {
        let time = 2 * timing.flags().scaled(limits::SLOW_SYNC);
        let hung = oldest.filter(|write| now.saturating_sub(write.since) >= time);
        hung.is_some_and(|write| self.hung_write.take() == Some(write.number))
    }

    /// Returns whether a transfer away from a hanging disk is running.
    pub fn is_transferring(&self) -> bool {
        self.transferring_since.is_some()
    }

    /// Records that this member does not lead.
    pub fn end_transfer(&mut self) {
        self.transferring_since = None;
    }
}
