//! The reasons for which a plan refuses to go on, and the command that leads out of each.

use bytes::Bytes;
use dipper_client::Error;
use proto::{
    Prefixes,
    node::{Custody, PrefixMove},
};

use super::{
    observed::{Cluster, Probe},
    step::Side,
};

/// The reason for which a command cannot take its next step. A move in it is a row of the source, unless noted.
#[derive(Clone, Debug, PartialEq)]
pub enum Refusal {
    /// A cluster gave no usable response, with this error.
    Unreachable(Side, Error),
    /// A cluster rejected the handshake, the login or the request, with this error.
    Rejected(Side, Error),
    /// A cluster has not reached the version of the last release.
    TooOld(Side),
    /// The destination cannot give the leases from etcd their grace period.
    NoLeaseGrace,
    /// The source and the destination have probably been exchanged.
    Swapped,

    /// This member of the source has the alarm CORRUPT.
    SourceCorrupt(u64),
    SourceFollows,
    /// A restore or a fill has closed this cluster.
    Restoring(Side),
    /// A cluster has an unfinished move, so it can give up or take no other keys.
    Busy(Side, Box<PrefixMove>),
    /// Only Dipper can move prefixes.
    PrefixesOfEtcd,
    /// The source has no key with this prefix.
    EmptyPrefix(Bytes),
    /// The prefixes overlap those of this move, or are still arriving in the source.
    Overlaps(Box<PrefixMove>),
    DestinationClosed,
    DestinationHasData,
    /// The destination is a standby of these prefixes, or of all keys.
    FollowsOtherKeys(Prefixes),
    /// These prefixes have left the destination, and would return only in part.
    PartialReturn(Prefixes),
    /// The destination has the old copy of this move, and the source may not have received those keys.
    UnverifiedOldCopy(Box<PrefixMove>),

    /// The source is closed, and the destination is a standby at an earlier revision.
    Behind {
        last: i64,
        reached: i64,
    },
    /// The source is closed at this revision, and the destination is a standby that has it.
    CaughtUp(i64),
    /// A move of all keys has finished at this revision.
    Finished(i64),
    /// The source is closed, and the destination is an etcd.
    ClosedForEtcd {
        last: i64,
        reached: i64,
    },
    /// The source is closed for another cluster, whose endpoints it may have recorded.
    OtherDestination(Option<String>),
    /// The source is closed, and the destination is open without having received these keys.
    Unverified,
    /// An earlier command has closed the prefixes, and may still run.
    Unfinished(Box<PrefixMove>),
    /// The source has confirmed this move.
    Confirmed(Box<PrefixMove>),
    /// The source serves the keys.
    NoMove,

    /// The destination is the cluster to which the keys moved, but has lost them.
    DestinationLostKeys,
    /// The destination serves the keys.
    DestinationServes,
    /// The destination has given the keys to the cluster at these endpoints, if it has recorded them.
    MovedOn(Option<String>),
    /// The destination is silent, and may have accepted writes.
    MayHaveWrites,
    /// This cluster is to be given up, but responded with this error.
    NotLost(Side, Error),
    /// The other cluster is silent, but the move has recorded these endpoints for it.
    OtherEndpoints(String),
    /// The destination has a complete copy, and the source has lost its keys or its record of the move.
    OnlyCopy,
    /// The removal of the old copy has begun.
    CopyRemoved,
    /// The destination is not known to be open, so the old copy may be the only one.
    NotOpen,
    /// The destination has no key with this prefix.
    MissingPrefix(Bytes),
    /// The destination cannot show that it has received this move.
    NoReceipt(Box<PrefixMove>),

    /// The destination is no standby.
    NotFollowing,
    FillUnfinished,
    /// The source of a standby serves requests.
    SourceRuns,

    /// Another command has reopened the source, or abandoned the move.
    Reopened,
    /// Another command is moving the source to a different cluster.
    Contested,
    /// The destination's copy is no longer the one that this command has verified.
    CopyChanged,
}

/// A command with the same clusters and prefixes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    Resume,
    Abandon,
    /// An abandonment that gives up the destination's writes.
    ForceAbandon,
    /// A removal of the old copy for which the operator vouches.
    ForceRemoval,
}

impl Refusal {
    /// Returns the command that the operator should run next, if the endpoints and the credentials are right.
    pub fn remedy(&self) -> Option<Remedy> {
        match self {
            Self::CaughtUp(_) | Self::Unfinished(_) | Self::Confirmed(_) | Self::NotOpen | Self::MayHaveWrites => {
                Some(Remedy::Resume)
            }
            Self::Behind { .. } => Some(Remedy::Abandon),
            Self::ClosedForEtcd { .. } | Self::DestinationLostKeys | Self::OnlyCopy => Some(Remedy::ForceAbandon),
            Self::NoReceipt(_) => Some(Remedy::ForceRemoval),
            _ => None,
        }
    }
}

impl Probe {
    /// Returns the cluster, or the refusal of a command that cannot wait for it.
    pub(crate) fn up(&self, side: Side) -> Result<&Cluster, Refusal> {
        match self {
            Self::Up(cluster) => Ok(cluster),
            Self::Silent(error) | Self::Stalled(error) => Err(Refusal::Unreachable(side, error.clone())),
            Self::Rejected(error) => Err(Refusal::Rejected(side, error.clone())),
        }
    }

    /// Returns the cluster, or `None` if it is worth waiting for.
    pub(super) fn awaited(&self, side: Side) -> Result<Option<&Cluster>, Refusal> {
        match self {
            Self::Silent(_) | Self::Stalled(_) => Ok(None),
            _ => self.up(side).map(Some),
        }
    }

    /// Returns the cluster, or `None` if it is silent, and so may be lost.
    pub(super) fn unless_lost(&self, side: Side) -> Result<Option<&Cluster>, Refusal> {
        match self {
            Self::Up(cluster) => Ok(Some(cluster)),
            Self::Silent(_) => Ok(None),
            Self::Rejected(_) if kv::mutants::is("rejection-means-lost") => Ok(None),
            Self::Stalled(error) | Self::Rejected(error) => Err(Refusal::NotLost(side, error.clone())),
        }
    }
}

impl Cluster {
    /// Returns how far the move of all keys out of this closed cluster has come.
    pub(super) fn state_of_move(&self, destination: &Probe) -> Refusal {
        let destination = match destination.up(Side::Destination) {
            Ok(destination) => destination,
            Err(Refusal::Unreachable(..)) => return Refusal::MayHaveWrites,
            Err(refusal) => return refusal,
        };
        let last = self.revision;
        let reached = destination.revision;
        let is_own_standby = destination.followed.is_empty() && destination.may_be_copy_of(self);
        match destination.custody {
            Custody::Moved => Refusal::MovedOn(destination.moved_to()),
            _ if destination.has_received_all_of(self) => Refusal::Finished(last),
            _ if self.closures_for(destination.id).is_empty() => Refusal::OtherDestination(self.moved_to()),
            _ if destination.is_etcd() => Refusal::ClosedForEtcd { last, reached },
            Custody::Standby if reached == last && is_own_standby => Refusal::CaughtUp(last),
            Custody::Standby if reached <= last => Refusal::Behind { last, reached },
            Custody::Standby | Custody::Filling => Refusal::DestinationLostKeys,
            Custody::Open if destination.is_unwritten => Refusal::DestinationLostKeys,
            Custody::Open => Refusal::Unverified,
            _ => Refusal::Restoring(Side::Destination),
        }
    }
}
