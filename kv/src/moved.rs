//! Decides what requests see of keys that have moved to another cluster. `store::apply::moves` changes the table.
//!
//! | request | result |
//! |---|---|
//! | inside the prefixes, or with a lease of their keys | refused |
//! | a range that spans them | leaves them out at every revision; refused while the move can still be abandoned |
//! | a watch that spans them | compacted at the move, so that its client lists again; later ones leave them out |
//!
//! No client therefore reads the old copy, receives its deletes, or can tell whether it exists.
//!
//! Keys that are arriving from another cluster count as moved to it. Once they are served, their earlier revisions count
//! as compacted.

use std::{collections::BTreeSet, ops::ControlFlow};

use bytes::Bytes;
use prost::Message;
use proto::{
    CLUSTER_VERSION, Error, KeyRange, LEAVES_OUT_FROM, MovePhase, Prefixes,
    etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, request_op::Request},
    node::{PrefixMove, PrefixMoves, command::Op},
};

use crate::{
    auth::{KeyRanges, is_attached_within},
    engine::{Family, Row, Rows, corrupt},
    format::{layout, record::RecordRef},
};

/// Maximum number of prefixes in the table, which every request consults.
pub const MOVED_PREFIXES_MAX: usize = 128;
const PREFIX_BYTES_MAX: usize = 1024;
/// Limits of one step of a removal, during which other writes wait. All members must delete the same keys, so these are
/// part of the data format.
const REMOVAL_KEYS_MAX: usize = 500;
const REMOVAL_BYTES_MAX: usize = 2 << 20;

/// Number of keys of a lease that cost about as much to scan as the seeks that replace the rest of the scan.
const SCANNED_LEASE_KEYS_MAX: usize = 64;

/// The error for a move that exceeds [`MOVED_PREFIXES_MAX`].
pub const TOO_MANY_PREFIXES: Error =
    Error::InvalidArgument("dipper: at most 128 prefixes can move out of one cluster. Use fewer, shorter prefixes");

/// The keys that have moved from this cluster to others.
#[derive(Debug, Default, PartialEq)]
pub struct Moved {
    table: PrefixMoves,
    /// The prefixes of each move in `table`.
    prefixes: Vec<Prefixes>,
    /// The keys of all moves.
    keys: KeyRanges,
    /// The prefixes of all moves whose old copy still exists.
    copied: Prefixes,
    /// Each prefix that has arrived, in the order of `table`.
    arrived: Vec<Prefixes>,
}

/// A value that changes whenever a move can end watches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MovedEpoch {
    last_id: u64,
    moves: usize,
    /// Whether no revision has followed the last move yet.
    is_at_move: bool,
}

impl Moved {
    pub(crate) fn new(table: PrefixMoves) -> Self {
        let prefixes = table.moves.iter().map(|moved| Prefixes::from(&moved.prefixes[..]));
        let prefixes: Vec<Prefixes> = prefixes.collect();
        let copies = table.moves.iter().filter(|moved| moved.removed_at == 0);
        let arrived = table.arrived.iter();
        Self {
            arrived: arrived.map(|arrived| Prefixes::new([arrived.prefix.clone()])).collect(),
            keys: KeyRanges::new(prefixes.iter().flat_map(Prefixes::ranges)),
            prefixes,
            copied: Prefixes::new(copies.flat_map(|moved| moved.prefixes.iter().cloned())),
            table,
        }
    }

    pub(crate) fn open(rows: &impl Rows) -> Self {
        let row = rows.get(Family::Meta, layout::MOVES).unwrap_or_default();
        Self::new(PrefixMoves::decode(row).unwrap_or_else(|error| corrupt(format_args!("row of moves: {error}"))))
    }

    /// Returns the stored table.
    pub fn table(&self) -> &PrefixMoves {
        &self.table
    }

    /// Returns the keys that this cluster does not serve.
    pub fn keys(&self) -> &KeyRanges {
        &self.keys
    }

    /// Returns the epoch at the store's `revision`.
    pub fn epoch(&self, revision: i64) -> MovedEpoch {
        MovedEpoch {
            last_id: self.table.last_id,
            moves: self.table.moves.len(),
            is_at_move: self.table.moves.last().is_some_and(|moved| moved.revision >= revision),
        }
    }

    /// Returns whether this cluster has ever begun a move, so that its state needs [`proto::MOVES_FROM`].
    pub(crate) fn is_used(&self) -> bool {
        self.table.last_id > 0
    }

    /// Returns whether the table has a field that needs [`proto::ARRIVALS_FROM`].
    pub(crate) fn needs_arrivals(&self) -> bool {
        self.table != without_arrivals(&self.table)
    }

    /// Returns whether no key has moved or arrived, so that no request needs a check.
    fn is_empty(&self) -> bool {
        self.table.moves.is_empty() && self.table.arrived.is_empty()
    }

    /// Returns whether `range` has only keys that one move has taken out of this cluster.
    pub fn has_left(&self, range: &KeyRange) -> bool {
        let mut departures = self.moves().filter(|(moved, _)| moved.phase() != MovePhase::Arriving);
        departures.any(|(_, prefixes)| KeyRanges::new(prefixes.ranges()).cover(range))
    }

    /// Returns the revision at which the last keys in `range` arrived, or 0 if that does not limit their history.
    pub fn arrived_at(&self, range: &KeyRange) -> i64 {
        let arrived = self.table.arrived.iter().zip(&self.arrived);
        let within = arrived.filter(|(_, prefix)| prefix.overlapping(range).is_some());
        within.map(|(arrived, _)| arrived.revision).max().unwrap_or(0)
    }

    /// Returns the earliest move that has a key in common with `prefixes`.
    pub fn overlapping(&self, prefixes: &Prefixes) -> Option<&PrefixMove> {
        let mut moves = self.moves();
        moves.find(|(_, own)| own.overlaps(prefixes)).map(|(moved, _)| moved)
    }

    /// Fails if `range` may not be read or watched. Otherwise returns the oldest revision at which it may be read, or 0
    /// if no move limits that.
    pub fn check(&self, range: &KeyRange) -> Result<i64, Error> {
        self.check_in(range, CLUSTER_VERSION)
    }

    /// Checks `range` for a command that is applied in the cluster `version`.
    fn check_in(&self, range: &KeyRange, version: u32) -> Result<i64, Error> {
        let mut oldest = self.arrived_at(range);
        for (moved, prefixes) in self.moves() {
            let Some(prefix) = prefixes.overlapping(range) else {
                continue;
            };
            let prefix = prefix.escape_ascii();
            if KeyRanges::new(prefixes.ranges()).cover(range) {
                return Err(Error::Moved(format!(
                    "dipper: the keys with the prefix \"{prefix}\" {}",
                    whereabouts(moved)
                )));
            }
            let end = if !moved.is_confirmed {
                "`dipperctl move` has finished"
            } else if version >= LEAVES_OUT_FROM {
                continue;
            } else if moved.removed_at > 0 {
                // A member of release 0.6 cannot leave keys out, and all members must agree on a command's result.
                oldest = oldest.max(moved.removed_at);
                continue;
            } else {
                "the upgrade has finished, or `dipperctl move --remove-copy` has removed their old copy"
            };
            return Err(Error::Moved(format!(
                "dipper: this range includes the keys with the prefix \"{prefix}\", which {}. Use a narrower range \
                 until {end}",
                whereabouts(moved)
            )));
        }
        Ok(oldest)
    }

    /// Returns the first revision at which a watch of `range` can start, at the store's `revision`. The client of an
    /// earlier one may hold keys that have left, or lack keys that have arrived.
    pub fn first_watchable(&self, range: &KeyRange, revision: i64) -> i64 {
        let spanned = self
            .moves()
            .filter(|(_, prefixes)| prefixes.overlapping(range).is_some());
        let left_out_at = spanned.map(|(moved, _)| match moved.arrival {
            // The beginning of an arrival has a revision of its own.
            Some(_) => moved.revision,
            // Before `LEAVES_OUT_FROM`, only the next write tells a list with the keys from one without. It ends both watches.
            None => revision.min(moved.revision + 1),
        });
        left_out_at.fold(self.arrived_at(range), i64::max) + 1
    }

    /// Returns the revision at which the latest move of keys in `range` closed them, or 0 if none has moved.
    pub fn closed_at(&self, range: &KeyRange) -> i64 {
        let moves = self
            .moves()
            .filter(|(_, prefixes)| prefixes.overlapping(range).is_some());
        moves.map(|(moved, _)| moved.revision).max().unwrap_or(0)
    }

    /// Fails if a read may not be served in the cluster `version`.
    pub(crate) fn check_read(&self, request: &RangeRequest, version: u32) -> Result<(), Error> {
        if self.is_empty() {
            return Ok(());
        }
        let range = KeyRange::new(request.key.clone(), request.range_end.clone());
        if (1..self.check_in(&range, version)?).contains(&request.revision) {
            return Err(Error::Compacted);
        }
        Ok(())
    }

    /// Fails if a command of a client uses a moved key or lease in the cluster `version`.
    pub(crate) fn check_command(&self, rows: &impl Rows, op: &Op, version: u32) -> Result<(), Error> {
        match op {
            _ if self.is_empty() => Ok(()),
            Op::Put(put) => self.check_put(rows, put),
            Op::DeleteRange(delete) => self.check_delete(delete, version),
            Op::Txn(txn) => self.check_txn(rows, txn, version),
            Op::LeaseRevoke(revoke) => self.check_lease(rows, revoke.id),
            _ => Ok(()),
        }
    }

    /// Fails if a compare or either branch uses a moved key or lease.
    pub(crate) fn check_txn(&self, rows: &impl Rows, txn: &TxnRequest, version: u32) -> Result<(), Error> {
        if self.is_empty() {
            return Ok(());
        }
        for compare in &txn.compare {
            self.check_in(&KeyRange::new(compare.key.clone(), compare.range_end.clone()), version)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestRange(range)) => self.check_read(range, version)?,
                Some(Request::RequestPut(put)) => self.check_put(rows, put)?,
                Some(Request::RequestDeleteRange(delete)) => self.check_delete(delete, version)?,
                Some(Request::RequestTxn(nested)) => self.check_txn(rows, nested, version)?,
                None => {}
            }
        }
        Ok(())
    }

    fn check_put(&self, rows: &impl Rows, put: &PutRequest) -> Result<(), Error> {
        self.check(&KeyRange::Key(put.key.clone()))?;
        self.check_lease(rows, put.lease)
    }

    fn check_delete(&self, delete: &DeleteRangeRequest, version: u32) -> Result<(), Error> {
        let range = KeyRange::new(delete.key.clone(), delete.range_end.clone());
        self.check_in(&range, version).map(drop)
    }

    /// Fails if the lease `id` has moved with its keys.
    pub(crate) fn check_lease(&self, rows: &impl Rows, id: i64) -> Result<(), Error> {
        if id == 0 || !has_key_within(rows, id, &self.copied) {
            return Ok(());
        }
        let mut copies = self.moves().filter(|(moved, _)| moved.removed_at == 0);
        match copies.find(|(_, prefixes)| has_key_within(rows, id, prefixes)) {
            Some((moved, _)) => Err(Error::Moved(format!(
                "dipper: the lease {id:016x} and its keys {}",
                whereabouts(moved)
            ))),
            None => Ok(()),
        }
    }

    /// Fails if the keys with `prefixes` cannot move. `leases` are the leases of those keys.
    pub(crate) fn check_movable(&self, prefixes: &Prefixes, leases: &[LeaseSides]) -> Result<(), Error> {
        let is_too_long = prefixes.as_slice().iter().any(|prefix| prefix.len() > PREFIX_BYTES_MAX);
        // Health checks and tools read the key "\0" to learn the revision.
        if prefixes.is_empty() || prefixes.contains(b"\0") || is_too_long {
            return Err(Error::InvalidArgument(
                "dipper: a prefix must have 1 to 1,024 bytes, and cannot be a single zero byte",
            ));
        }
        if let Some(other) = self.overlapping(prefixes) {
            let theirs = Prefixes::from(&other.prefixes[..]);
            return Err(Error::Moved(format!(
                "dipper: the keys with the prefix {theirs} {}, and cannot be part of another move",
                whereabouts(other)
            )));
        }
        let used: usize = self.table.moves.iter().map(|moved| moved.prefixes.len()).sum();
        if used + prefixes.as_slice().len() > MOVED_PREFIXES_MAX {
            return Err(TOO_MANY_PREFIXES);
        }
        match leases.iter().find(|lease| lease.has_outside) {
            Some(LeaseSides { id, .. }) => Err(Error::Moved(format!(
                "dipper: the lease {id:016x} has keys both inside and outside {prefixes}, and cannot be in two clusters. \
                 List them with `dipperctl lease timetolive {id:016x} --keys`, and move them together or give them \
                 separate leases"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the IDs of the leases that have moved with their keys, and are still stored.
    pub(crate) fn leases(&self, rows: &impl Rows) -> BTreeSet<i64> {
        let copies = self.moves().filter(|(moved, _)| moved.removed_at == 0);
        let leases = copies.flat_map(|(_, prefixes)| leases_within(rows, prefixes));
        leases.map(|lease| lease.id).collect()
    }

    fn moves(&self) -> impl Iterator<Item = (&PrefixMove, &Prefixes)> {
        self.table.moves.iter().zip(&self.prefixes)
    }
}

/// Returns the end of a sentence about the keys of a move.
fn whereabouts(moved: &PrefixMove) -> String {
    let text = match moved.phase() {
        MovePhase::Arriving => "are still moving here from the cluster at",
        MovePhase::Closed => "are moving to the cluster at",
        _ => "have moved to the cluster at",
    };
    format!("{text} {}", moved.destination)
}

/// Returns `table` as a member of release 0.6 decodes it.
pub(crate) fn without_arrivals(table: &PrefixMoves) -> PrefixMoves {
    let known = |moved: &PrefixMove| PrefixMove {
        timeout_ms: 0,
        source_id: 0,
        arrival: None,
        ..moved.clone()
    };
    PrefixMoves {
        moves: table.moves.iter().map(known).collect(),
        last_id: table.last_id,
        arrived: Vec::new(),
    }
}

/// Where the keys of a lease are, relative to some prefixes.
#[derive(Clone, Copy)]
pub(crate) struct LeaseSides {
    pub(crate) id: i64,
    has_inside: bool,
    has_outside: bool,
}

/// Returns the leases that have a key with one of `prefixes`.
///
/// Writes wait for this when a move closes. It scans the keys of small leases, which is much cheaper than a seek for
/// each, and seeks within the large ones.
pub(crate) fn leases_within(rows: &impl Rows, prefixes: &Prefixes) -> Vec<LeaseSides> {
    let ranges = KeyRanges::new(prefixes.ranges());
    let mut leases: Vec<LeaseSides> = Vec::new();
    let mut from = Some(Bytes::from_static(&[layout::LEASE_KEY]));
    while let Some(start) = from.take() {
        let mut keys = 0;
        rows.visit(Family::Meta, &start, Some(&[layout::LEASE_KEY + 1]), |row, _| {
            let id = layout::number_at(row, 1);
            if leases.last().is_none_or(|last| last.id != id) {
                leases.pop_if(|last| !last.has_inside);
                leases.push(LeaseSides {
                    id,
                    has_inside: false,
                    has_outside: false,
                });
                keys = 0;
            }
            let lease = leases.last_mut().expect("the row's lease was added");
            let is_inside = prefixes.contains(&row[layout::LEASE_KEY_PREFIX_BYTES..]);
            lease.has_inside |= is_inside;
            lease.has_outside |= !is_inside;
            keys += 1;
            if keys < SCANNED_LEASE_KEYS_MAX {
                return ControlFlow::Continue(());
            }
            from = Some(layout::prefix_end(&layout::lease_keys(id)));
            ControlFlow::Break(())
        });
        if let Some(large) = leases.last_mut().filter(|_| from.is_some()) {
            large.has_inside = has_key_within(rows, large.id, prefixes);
            large.has_outside = large.has_inside && !is_attached_within(rows, large.id, &ranges);
        }
    }
    leases.pop_if(|last| !last.has_inside);
    leases
}

/// Returns whether a key with one of `prefixes` is attached to `lease`. Each seek skips the prefixes up to the lease's next
/// key, so a lease whose keys are close together costs 1 or 2 seeks.
pub(crate) fn has_key_within(rows: &impl Rows, lease: i64, prefixes: &Prefixes) -> bool {
    let Some(last) = prefixes.as_slice().last() else {
        return false;
    };
    let end = layout::prefix_end(&layout::lease_key(lease, last));
    let mut rest = prefixes.as_slice();
    while let Some(first) = rest.first() {
        let from = layout::lease_key(lease, first);
        let Some((row, _)) = rows.scan(Family::Meta, &from, Some(&end)).next() else {
            return false;
        };
        let key = &row[layout::LEASE_KEY_PREFIX_BYTES..];
        let (passed, later) = rest.split_at(rest.partition_point(|prefix| prefix[..] <= *key));
        if passed.last().is_some_and(|prefix| key.starts_with(prefix)) {
            return true;
        }
        rest = later;
    }
    false
}

/// Returns the rows that the next step of a removal deletes, and whether they are the last. The scan starts after the
/// earlier steps, because the engine would have to skip their tombstones.
pub(crate) fn next_of_copy(rows: &impl Rows, moved: &PrefixMove) -> (Vec<Row>, bool) {
    let (mut found, mut bytes) = (Vec::new(), 0);
    for range in Prefixes::from(&moved.prefixes[..]).ranges() {
        let (from, end) = (range.from().max(&moved.removed_to), range.to());
        if end.as_ref().is_some_and(|end| end <= from) {
            continue;
        }
        for (key, row) in rows.scan(Family::Cur, from, end.as_deref()) {
            if found.len() == REMOVAL_KEYS_MAX || bytes >= REMOVAL_BYTES_MAX {
                return (found, false);
            }
            bytes += key.len() + RecordRef::read(&row).value.len();
            found.push((Bytes::copy_from_slice(&key), row));
        }
    }
    (found, true)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The rows that attach keys to leases, and the number of seeks in them.
    struct Attached {
        rows: BTreeSet<Bytes>,
        seeks: Cell<usize>,
    }

    impl Rows for Attached {
        fn get(&self, _: Family, key: &[u8]) -> Option<Bytes> {
            self.rows.contains(key).then(Bytes::new)
        }

        fn scan<'a>(&'a self, _: Family, from: &'a [u8], to: Option<&'a [u8]>) -> impl Iterator<Item = Row> + 'a {
            self.seeks.set(self.seeks.get() + 1);
            let is_within = move |row: &&Bytes| row[..] >= *from && to.is_none_or(|to| row[..] < *to);
            self.rows
                .iter()
                .filter(is_within)
                .map(|row| (row.clone(), Bytes::new()))
        }
    }

    #[test]
    fn check_of_a_lease_does_not_seek_for_every_moved_prefix() {
        let moves = (0..MOVED_PREFIXES_MAX).map(|number| PrefixMove {
            prefixes: vec![format!("/{number:03}/").into()],
            destination: format!("cluster-{number}"),
            removed_at: i64::from(number == 50),
            ..PrefixMove::default()
        });
        let moved = Moved::new(PrefixMoves {
            moves: moves.collect(),
            ..PrefixMoves::default()
        });
        // The lease's keys, and the seeks of a lease that stays or the destination of one that has moved.
        let cases: [(&[&str], Result<usize, &str>); 8] = [
            (&[], Ok(1)),
            (&["!", "z"], Ok(1)),
            (&["/007", "/0070"], Ok(3)),
            (&["/050/removed"], Ok(2)),
            (&["/000/"], Err("cluster-0")),
            (&["/127/last"], Err("cluster-127")),
            (&["/003x", "/009/key"], Err("cluster-9")),
            (&["/003x", "/004/key", "/005/key"], Err("cluster-4")),
        ];
        for (keys, expected) in cases {
            let own = keys.iter().map(|key| layout::lease_key(7, key.as_bytes()));
            let neighbours = [6, 8].map(|lease| layout::lease_key(lease, b"/001/key"));
            let rows = Attached {
                rows: own.chain(neighbours).collect(),
                seeks: Cell::new(0),
            };
            match (moved.check_lease(&rows, 7), expected) {
                (Ok(()), Ok(seeks)) => assert_eq!(rows.seeks.get(), seeks, "{keys:?}"),
                (Err(error), Err(destination)) => assert!(error.text().ends_with(destination), "{error}"),
                (result, _) => panic!("{keys:?}: {result:?}"),
            }
        }
    }
}
