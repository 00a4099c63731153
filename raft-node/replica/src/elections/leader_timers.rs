//! The leader's heartbeat and quorum-check timers. raft-rs cannot change a leader's intervals after startup, so the
//! replica runs these timers itself.

use super::timing::Timing;
use crate::{consensus::Raft, time::ticks};

/// The ticks since a leader's last heartbeat, and since its last quorum check or the start of a leadership transfer.
#[derive(Default)]
pub struct LeaderTimers {
    heartbeat: usize,
    election: usize,
    /// Whether the target of a transfer lacked entries at the last tick.
    is_transferee_behind: bool,
}

impl LeaderTimers {
    /// Advances the timers by one tick. Returns whether the leader has stepped down because it had no quorum.
    pub fn tick(&mut self, raft: &mut Raft, timing: Timing) -> bool {
        let is_behind = raft.transferee().map(|id| raft.matched(id) < raft.last_index());
        let was_behind = std::mem::replace(&mut self.is_transferee_behind, is_behind == Some(true));
        // A target that has caught up was just told to campaign. New entries would make it lose, and leave no leader.
        if raft.take_timer_restart() || (was_behind && is_behind == Some(false)) {
            self.election = 0;
        }
        self.election += 1;
        self.heartbeat += 1;
        if self.election >= ticks(timing.election) {
            self.election = 0;
            raft.check_quorum();
            if !raft.leads() {
                return true;
            }
            raft.abort_transfer();
        }
        if self.heartbeat >= ticks(timing.heartbeat) {
            self.heartbeat = 0;
            raft.send_heartbeats();
        }
        false
    }
}
