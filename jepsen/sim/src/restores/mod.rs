//! Disks that are restored from copies, and the recovery from a lost quorum.
//!
//! ```text
//!   nemesis    rolls back one member or a quorum so that nothing may be lost, or restores any members
//!   epochs     what the checkers assume after a restore or a forced recovery, which may lose writes
//!   checks     the invariants that keep two histories apart
//!   operator   runs `dipperctl recover` if the healed cluster stays down
//! ```

mod checks;
mod epochs;
mod nemesis;
mod operator;

use serde::{Deserialize, Serialize};

pub use self::{epochs::Epoch, nemesis::DiskCopy};

/// Statistics that show which of these states the runs have reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreCounts {
    /// Rollbacks of a quorum that must lose nothing.
    pub quorum_rollbacks: u64,
    /// Restores of any members from any copies.
    pub restores: u64,
    pub unanimous_elections: u64,
    /// Number of times that a cluster continued from an earlier entry.
    pub forks: u64,
    /// Members that found their history abandoned.
    pub divergences: u64,
    /// Members that kept their data for an operator.
    pub kept_copies: u64,
    pub recoveries: u64,
}

impl RestoreCounts {
    pub fn add(&mut self, other: &Self) {
        self.quorum_rollbacks += other.quorum_rollbacks;
        self.restores += other.restores;
        self.unanimous_elections += other.unanimous_elections;
        self.forks += other.forks;
        self.divergences += other.divergences;
        self.kept_copies += other.kept_copies;
        self.recoveries += other.recoveries;
    }
}
