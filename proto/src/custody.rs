//! Says which cluster serves a key: [`Custody`] for a whole cluster, and [`MovePhase`] for the prefixes of one move.
//!
//! Both are derived from stored records. Apply depends on them, so a change needs a new cluster version.

use std::time::Duration;

use crate::{
    Error, Reason,
    etcdserverpb::AlarmMember,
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
            (Some(Phase::Clearing | Phase::Loading | Phase::Swapping), false) => Self::Restoring,
            (Some(Phase::Clearing | Phase::Loading | Phase::Swapping), true) => Self::Filling,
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

    /// Returns whether a restore or a fill has closed the cluster, and has not finished.
    pub fn is_being_replaced(self) -> bool {
        matches!(self, Self::ClosedForRestore | Self::ClosedForFill) || self.is_partial()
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

    /// Returns the custody without regard to alarms, so never [`Custody::Moved`]. An alarm can be raised on a standby or
    /// during a restore, whose keys are then still a copy or partial.
    pub fn recorded_custody(&self) -> Custody {
        self.custody(&[])
    }

    /// Returns the member IDs of those `alarms` with which moves have closed the cluster.
    pub fn alarms_of_moves(&self, alarms: &[AlarmMember]) -> impl Iterator<Item = u64> {
        let ids = alarms
            .iter()
            .filter(|alarm| alarm.is_of_move())
            .map(|alarm| alarm.member_id);
        ids.filter(|id| self.member(*id).is_none())
    }
}

impl Transfers {
    /// Returns the latest departure that is not limited to prefixes.
    pub fn departure_of_all_keys(&self) -> Option<&Transfer> {
        self.departures.iter().rfind(|departure| departure.prefixes.is_empty())
    }
}

impl Restore {
    /// Returns the endpoints from which this restore has filled a standby, if it is a fill from a cluster.
    pub fn source_endpoints(&self) -> Vec<String> {
        self.standby
            .as_ref()
            .map_or_default(|standby| standby.source_endpoints.clone())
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

impl MovePhase {
    /// Returns whether the keys have left this cluster, and their destination is known to have opened.
    pub fn has_finished(self) -> bool {
        matches!(self, Self::Finished | Self::Removing | Self::Removed)
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{etcdserverpb::AlarmType, move_alarm, node::Member};

    #[test]
    fn each_custody_follows_from_its_records_and_admits_its_requests() {
        use Custody::{ClosedForFill, ClosedForRestore, Filling, Moved, Open, Restoring, Standby};
        use Phase::{Abandoned, Clearing, Closed, Finished, Loading, Swapping};
        const ACCESSES: [Access; 5] = [
            Access::Read,
            Access::Inspect,
            Access::Write,
            Access::Renew,
            Access::Expire,
        ];
        // For each access: admitted (+), no leader (n), read-only (r) or corrupt (c).
        for (is_moved, follows, phase, custody, results) in [
            (false, false, None, Open, "+++++"),
            (false, false, Some(Finished), Open, "+++++"),
            (false, false, Some(Abandoned), Open, "+++++"),
            (false, false, Some(Closed), ClosedForRestore, "++n+n"),
            (false, false, Some(Clearing), Restoring, "nnn+n"),
            (false, false, Some(Loading), Restoring, "nnn+n"),
            (false, false, Some(Swapping), Restoring, "nnn+n"),
            (false, true, None, Standby, "++rrr"),
            (false, true, Some(Finished), Standby, "++rrr"),
            (false, true, Some(Closed), ClosedForFill, "++nrn"),
            (false, true, Some(Loading), Filling, "nnnrn"),
            (true, false, None, Moved, "c+ccc"),
            (true, true, Some(Loading), Moved, "c+ccc"),
        ] {
            let restore = phase.map(|phase| Restore {
                phase: phase.into(),
                ..Restore::default()
            });
            assert_eq!(Custody::of(is_moved, follows, restore.as_ref()), custody);
            let letter = |access| match custody.admits(access) {
                Ok(()) => '+',
                Err(Error::NoLeader) => 'n',
                Err(Error::Corrupt) => 'c',
                Err(error) if error == Reason::ReadOnly.error() => 'r',
                Err(error) => panic!("{error:?}"),
            };
            assert_eq!(String::from_iter(ACCESSES.map(letter)), results, "{custody:?}");
        }
    }

    #[test]
    fn alarm_of_a_member_is_no_move_whatever_its_id() {
        let id = move_alarm::id(7, 0);
        let alarms = [AlarmMember {
            member_id: id,
            alarm: AlarmType::Corrupt.into(),
        }];
        let mut membership = Membership::default();
        assert_eq!(membership.custody(&alarms), Custody::Moved);
        membership.members.push(Member {
            id,
            ..Member::default()
        });
        assert_eq!(membership.custody(&alarms), Custody::Open);
    }

    #[test]
    fn each_step_of_a_move_begins_a_phase() {
        let mut moved = PrefixMove::default();
        assert_eq!(moved.phase(), MovePhase::Closed);
        moved.is_confirmed = true;
        assert_eq!(moved.phase(), MovePhase::Confirmed);
        moved.is_finished = true;
        assert_eq!(moved.phase(), MovePhase::Finished);
        moved.removed_to = "k".into();
        assert_eq!(moved.phase(), MovePhase::Removing);
        moved.removed_at = 5;
        assert_eq!(moved.phase(), MovePhase::Removed);
        moved.arrival = Some(Box::default());
        assert_eq!(moved.phase(), MovePhase::Arriving);
    }
}
