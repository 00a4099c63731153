//! The state of a cluster, as one probe has found it.

use bytes::Bytes;
use dipper_client::Error;
use proto::{
    MovePhase, Prefixes, RESTORE_STEPS_FROM, TRANSFERS_FROM,
    etcdserverpb::{AlarmMember, AlarmType, ResponseHeader},
    move_alarm,
    node::{Custody, PrefixMove, PrefixMoves, Restore, Standby, Transfer, Transfers},
    restore::RestoreStatusResponse,
};

/// The result of observing a cluster. Each error is that of the failed request.
#[derive(Clone, Debug)]
pub enum Probe {
    Up(Box<Cluster>),
    /// No member responded. Only this can mean that the cluster is lost.
    Silent(Error),
    /// A member responded, but could not confirm a quorum in time.
    Stalled(Error),
    /// A member rejected the handshake, the login or the request, which proves that it runs.
    Rejected(Error),
}

/// The state of a cluster that has confirmed its quorum.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    pub id: u64,
    pub revision: i64,
    /// The cluster version, or `None` for etcd.
    pub version: Option<u32>,
    pub custody: Custody,
    /// The member IDs of the alarms with which moves have closed it.
    pub closures: Vec<u64>,
    /// A member that has the alarm CORRUPT, or 0 if the cluster could not tell which is corrupt.
    pub corrupt_member: Option<u64>,
    /// Whether it has never had a key, and has no lease.
    pub is_unwritten: bool,
    /// The prefixes that a standby follows. Empty for all keys.
    pub followed: Prefixes,
    pub restore: Option<Restore>,
    pub abandoned_moves: u64,
    pub moves: PrefixMoves,
    pub transfers: Transfers,
    /// The probed prefixes that it serves, but in which it has no key.
    pub empty_prefixes: Vec<Bytes>,
}

impl Cluster {
    /// Returns the state of an etcd, from its alarms and the header of a linearizable response.
    pub fn of_etcd(header: ResponseHeader, alarms: &[AlarmMember]) -> Self {
        let corrupt = alarms.iter().filter(|alarm| alarm.alarm() == AlarmType::Corrupt);
        let (closures, others): (Vec<u64>, Vec<u64>) = corrupt
            .map(|alarm| alarm.member_id)
            .partition(|id| move_alarm::is_of_move(*id));
        Self {
            id: header.cluster_id,
            revision: header.revision,
            custody: Custody::of(!closures.is_empty(), false, None),
            closures,
            corrupt_member: others.first().copied(),
            is_unwritten: header.revision <= 1,
            ..Self::default()
        }
    }

    /// Adds the `status` that only Dipper reports.
    #[must_use]
    pub fn with_status(self, status: RestoreStatusResponse, followed: Prefixes) -> Self {
        // A member of the last release reports only whether it has reached its newest version.
        let known_version = if status.is_supported { RESTORE_STEPS_FROM } else { 0 };
        Self {
            version: Some(status.cluster_version.max(known_version)),
            custody: Custody::of(!self.closures.is_empty(), status.follows, status.restore.as_ref()),
            is_unwritten: self.is_unwritten && status.leases_total == 0,
            followed,
            restore: status.restore,
            abandoned_moves: status.abandoned_moves,
            moves: status.moves.unwrap_or_default(),
            transfers: status.transfers.unwrap_or_default(),
            ..self
        }
    }

    pub fn is_etcd(&self) -> bool {
        self.version.is_none()
    }

    /// Returns whether it serves all keys with `prefixes`.
    pub fn serves(&self, prefixes: &Prefixes) -> bool {
        self.custody == Custody::Open && self.move_of(prefixes).is_none() && self.corrupt_member.is_none()
    }

    /// Returns whether it can store the records of a move.
    pub fn keeps_transfers(&self) -> bool {
        self.version >= Some(TRANSFERS_FROM)
    }

    /// Returns whether it is a Dipper cluster that has not reached the version of the last release yet.
    pub(super) fn is_too_old(&self) -> bool {
        self.version.is_some_and(|version| version < RESTORE_STEPS_FROM)
    }

    /// Returns whether its members are finishing a refill, which needs no command.
    pub fn is_finishing_refill(&self) -> bool {
        self.custody == Custody::Filling && self.restore.as_ref().is_some_and(|fill| !fill.is_cleared())
    }

    /// Returns the ID of the latest restore or fill, or 0.
    pub fn fill_id(&self) -> u64 {
        self.restore.as_ref().map_or(0, |restore| restore.id)
    }

    /// Returns the source of the latest fill, unless a restore has begun since.
    pub fn filled_from(&self) -> Option<&Standby> {
        self.restore.as_ref()?.standby.as_ref()
    }

    /// Returns whether a restore has begun since it was founded or filled.
    pub(super) fn was_restored(&self) -> bool {
        self.restore.is_some() && self.filled_from().is_none()
    }

    /// Returns whether its latest fill may have come from `source`. A fill from an archive names no source.
    pub(super) fn may_be_copy_of(&self, source: &Self) -> bool {
        self.filled_from()
            .is_none_or(|standby| [0, source.id].contains(&standby.source_id))
    }

    /// Returns those of its alarms that may belong to a move to the cluster `destination_id`.
    pub(super) fn closures_for(&self, destination_id: u64) -> Vec<u64> {
        let is_own = |id: &u64| move_alarm::is_of_move_to(*id, destination_id);
        self.closures.iter().copied().filter(is_own).collect()
    }

    /// Returns the first row of its table of moves that has a key with `prefixes`.
    pub fn move_of(&self, prefixes: &Prefixes) -> Option<&PrefixMove> {
        let overlaps = |moved: &&PrefixMove| Prefixes::from(&moved.prefixes[..]).overlaps(prefixes);
        self.moves.moves.iter().find(overlaps)
    }

    /// Returns its unfinished copy of exactly `prefixes` from `source`. That in a standby's table is another cluster's.
    pub fn arrival_from(&self, source: &Self, prefixes: &Prefixes) -> Option<&PrefixMove> {
        self.move_of(prefixes).filter(|arrival| {
            !self.custody.is_standby()
                && arrival.phase() == MovePhase::Arriving
                && arrival.prefixes == prefixes.as_slice()
                && arrival.destination_id == source.id
        })
    }

    /// Returns whether it has closed exactly `prefixes` for `destination`.
    pub(super) fn is_moving_to(&self, destination: &Self, prefixes: &Prefixes) -> bool {
        self.move_of(prefixes).is_some_and(|moved| {
            moved.phase() != MovePhase::Arriving
                && moved.prefixes == prefixes.as_slice()
                && moved.destination_id == destination.id
        })
    }

    /// Returns the records of the moves that have closed `prefixes` here.
    pub(super) fn departures(&self, prefixes: &Prefixes) -> impl Iterator<Item = &Transfer> {
        let departures = self.transfers.departures.iter();
        departures.filter(move |departure| departure.prefixes == prefixes.as_slice())
    }

    /// Returns the endpoints to which a move has taken all its keys, if it has recorded them.
    pub(super) fn moved_to(&self) -> Option<String> {
        let mut departures = self.transfers.departures.iter();
        let last = departures.rfind(|departure| departure.prefixes.is_empty());
        last.map(|departure| departure.other_endpoints.clone())
    }

    /// Returns whether the move of all keys out of the closed `source` has opened this cluster.
    pub(super) fn has_received_all_of(&self, source: &Self) -> bool {
        if !self.keeps_transfers() {
            return self.custody == Custody::Open
                && self.filled_from().is_some_and(|standby| standby.prefixes.is_empty())
                && self.may_be_copy_of(source)
                && !source.closures_for(self.id).is_empty()
                && self.revision >= source.revision;
        }
        self.transfers.receipts.iter().any(|receipt| {
            receipt.prefixes.is_empty() && receipt.other_id == source.id && receipt.revision == source.revision
        })
    }

    /// Returns whether `moved`, a row of `source`, has opened this cluster, and its keys were not replaced since.
    pub(super) fn has_received(&self, moved: &PrefixMove, source: &Self) -> bool {
        if self.id != moved.destination_id || moved.phase() == MovePhase::Closed {
            return false;
        }
        if kv::mutants::is("moves-trust-the-cluster-id") {
            return true;
        }
        let is_of_move = |receipt: &Transfer| {
            receipt.prefixes == moved.prefixes && receipt.move_id == moved.id && receipt.revision == moved.revision
        };
        self.transfers.receipts.iter().any(is_of_move) || self.shows_move_without_receipt(moved, source)
    }

    /// Recognizes a move from before cluster version 11 by the fill or the arrival, unless the cluster was ever restored.
    fn shows_move_without_receipt(&self, moved: &PrefixMove, source: &Self) -> bool {
        let has_arrived = |prefix: &Bytes| {
            let mut arrived = self.moves.arrived.iter();
            arrived.any(|arrived| arrived.prefix == prefix && arrived.revision > moved.revision)
        };
        let was_filled = self.filled_from().is_some_and(|fill| fill.prefixes == moved.prefixes)
            && self.may_be_copy_of(source)
            && self.revision >= moved.revision;
        let is_older = !self.keeps_transfers()
            || (source.departures(&Prefixes::from(&moved.prefixes[..]))).all(|departure| departure.move_id != moved.id);
        is_older
            && !self.was_restored()
            && self.custody == Custody::Open
            && self.empty_prefixes != moved.prefixes
            && (was_filled || moved.prefixes.iter().all(has_arrived))
    }
}
