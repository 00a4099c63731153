//! Says which cluster serves a key: [`Custody`] for a whole cluster, and [`MovePhase`] for the prefixes of one move.
//!
//! Both are derived from stored records. Apply depends on them, so a change needs a new cluster version.

use std::time::Duration;

use crate::{
    Error, Reason,
    etcdserverpb::{AlarmMember, AlarmType},
    move_alarm,
    node::{Custody, Membership, PrefixMove, Restore, Transfer, Transfers, restore::Phase},
};

/// The error for a request that a restore has closed the cluster to. Clients of etcd wait it out and retry, and know that
/// a write was not executed.
pub const CLOSED_FOR_RESTORE: Error = Error::NoLeader;

/// Maximum grace period of the leases that a move brings from etcd.
pub const LEASE_GRACE_MAX: Duration = Duration::from_hours(1);

/// A class of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reads of keys.
    Read,
    /// Reads of history, hashes, leases and snapshots, which a move needs after it has closed its source.
    Inspect,
    /// Changes to keys and leases by clients.
    Write,
    /// Lease renewals.
    Renew,
    /// Lease expiry.
    Expire,
}

impl Custody {
    /// Derives the custody from a cluster's records. `is_moved` tells whether it has the alarm of a move.
    pub fn of(is_moved: bool, follows: bool, restore: Option<&Restore>) -> Self {
        match (restore.map(Restore::phase), follows) {
            _ if is_moved => Self::Moved,
            (Some(Phase::Closed), false) => Self::ClosedForRestore,
            (Some(Phase::Closed), true) => Self::ClosedForFill,
            (Some(Phase::Clearing | Phase::Loading), false) => Self::Restoring,
            (Some(Phase::Clearing | Phase::Loading), true) => Self::Filling,
            (None | Some(Phase::Finished | Phase::Abandoned), false) => Self::Open,
            (None | Some(Phase::Finished | Phase::Abandoned), true) => Self::Standby,
        }
    }

    /// Fails with the client's error unless a cluster in this state admits `access`.
    ///
    /// | | read | inspect | write | renew | expire |
    /// |---|---|---|---|---|---|
    /// | `Open` | yes | yes | yes | yes | yes |
    /// | `Standby`, `ClosedForFill` | yes | yes | | | |
    /// | `ClosedForRestore` | yes | yes | | yes | |
    /// | `Restoring` | | | | yes | |
    /// | `Filling` | | | | | |
    /// | `Moved` | | yes | | | |
    pub fn admits(self, access: Access) -> Result<(), Error> {
        use Access::{Expire, Inspect, Read, Renew, Write};
        use Custody::{ClosedForFill, ClosedForRestore, Filling, Moved, Open, Restoring, Standby};
        match (self, access) {
            (Open, _)
            | (Standby | ClosedForFill | ClosedForRestore, Read | Inspect)
            | (ClosedForRestore | Restoring, Renew)
            | (Moved, Inspect) => Ok(()),
            (Standby, Write | Renew | Expire) | (ClosedForFill | Filling, Renew) => Err(Reason::ReadOnly.error()),
            (ClosedForRestore | ClosedForFill | Restoring | Filling, _) => Err(CLOSED_FOR_RESTORE),
            (Moved, _) => Err(Error::Corrupt),
        }
    }

    /// Returns whether the keys are a copy of another cluster's.
    pub fn is_standby(self) -> bool {
        matches!(self, Self::Standby | Self::ClosedForFill | Self::Filling)
    }

    /// Returns whether a restore or a fill has begun to replace the keys, and has not finished.
    pub fn is_partial(self) -> bool {
        matches!(self, Self::Restoring | Self::Filling)
    }
}

impl Membership {
    /// Returns the custody of a cluster with `alarms`.
    pub fn custody(&self, alarms: &[AlarmMember]) -> Custody {
        let is_moved = self.alarms_of_moves(alarms).next().is_some();
        Custody::of(is_moved, self.follows, self.restore.as_ref())
    }

    /// Returns the member IDs of those `alarms` with which moves have closed the cluster.
    pub fn alarms_of_moves(&self, alarms: &[AlarmMember]) -> impl Iterator<Item = u64> {
        let corrupt = alarms.iter().filter(|alarm| alarm.alarm == AlarmType::Corrupt as i32);
        let ids = corrupt.map(|alarm| alarm.member_id);
        ids.filter(|id| move_alarm::is_of_move(*id) && self.member(*id).is_none())
    }
}

impl Transfers {
    /// Returns the latest departure that is not limited to prefixes.
    pub fn into_departure_of_all_keys(self) -> Option<Transfer> {
        self.departures
            .into_iter()
            .rfind(|departure| departure.prefixes.is_empty())
    }
}

/// The state of the keys in one row of a cluster's table of moves. The cluster serves them in none of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MovePhase {
    /// They are being copied into this cluster.
    Arriving,
    /// This cluster has closed them, and the move can still be abandoned.
    Closed,
    /// The destination may be open.
    Confirmed,
    /// The destination was open, and this cluster has the old copy.
    Finished,
    /// Part of the old copy is deleted.
    Removing,
    /// The old copy is deleted.
    Removed,
}

impl PrefixMove {
    /// Returns the state of the keys.
    pub fn phase(&self) -> MovePhase {
        if self.arrival.is_some() {
            MovePhase::Arriving
        } else if !self.is_confirmed {
            MovePhase::Closed
        } else if !self.is_finished {
            MovePhase::Confirmed
        } else if self.removed_at > 0 {
            MovePhase::Removed
        } else if self.removed_to.is_empty() {
            MovePhase::Finished
        } else {
            MovePhase::Removing
        }
    }

    /// Returns the ID of the source's move, if this is an arrival that had all its keys.
    pub fn completed_by(&self) -> Option<u64> {
        let id = self.arrival.as_ref()?.source_move_id;
        (id != 0).then_some(id)
    }
}
