//! The leader's heartbeat and quorum-check timers. raft-rs cannot change a leader's intervals after startup, so the
//! replica runs these timers itself.

use super::timing::Timing;
use crate::{consensus::Raft, time::ticks};

/// The ticks since a leader's last heartbeat, and since its last quorum check or the start of a leadership transfer.
#[derive(Default)]
pub struct LeaderTimers {
    heartbeat: usize,
    election: usize,
}

impl LeaderTimers {
    /// Advances the timers by one tick. Returns whether the leader has stepped down because it had no quorum.
    pub fn tick(&mut self, raft: &mut Raft, timing: Timing) -> bool {
        if raft.take_timer_restart() {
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
