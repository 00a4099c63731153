//! Reads leases and the keys that are attached to them.

use std::collections::BTreeSet;

use bytes::Bytes;
use proto::{Error, Prefixes, node::ChangedLease};

use crate::{
    auth::{self, KeyRanges},
    engine::{Engine, Family, Rows},
    format::layout,
    moved::leases_within,
    read::{
        range::Reserve,
        view::{LeaseRow, View, lease_clock_ms, lease_rows, lease_starts_ms},
    },
};

const LEASES_PER_PAGE: usize = 4096;

/// A lease change that the lease expiry timer must know about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was granted.
    Granted {
        /// The lease ID.
        id: i64,
        /// The TTL in seconds.
        ttl: i64,
    },
    /// A lease was revoked or expired.
    Revoked {
        /// The lease ID.
        id: i64,
    },
    /// A checkpoint recorded the grant or renewal of a long lease.
    Started {
        /// The lease ID.
        id: i64,
        /// The reading of the lease clock at which the TTL begins.
        clock_ms: u64,
    },
    /// A checkpoint advanced the lease clock.
    Checkpoint {
        /// The new reading.
        clock_ms: u64,
    },
}

impl<E: Engine> View<E> {
    /// Returns the changes that lead from an empty store to these leases and this lease clock. Leases that have moved to
    /// another cluster are left out. May read the disk.
    pub fn leases_as_changes(&self) -> Vec<LeaseChange> {
        let clock_ms = lease_clock_ms(&self.snapshot).unwrap_or(0);
        let granted = self.lease_rows().into_iter();
        let moved = self.moved.leases(&self.snapshot);
        let granted = granted.filter(|lease| !moved.contains(&lease.id));
        let started = lease_starts_ms(&self.snapshot).into_iter();
        granted
            .map(|LeaseRow { id, ttl }| LeaseChange::Granted { id, ttl })
            .chain(started.map(|(id, clock_ms)| LeaseChange::Started { id, clock_ms }))
            .chain([LeaseChange::Checkpoint { clock_ms }])
            .collect()
    }

    /// Returns the IDs of the leases that have not moved to another cluster, in order. May read the disk.
    pub fn leases(&self) -> Vec<i64> {
        let moved = self.moved.leases(&self.snapshot);
        let ids = self.lease_rows().into_iter().map(|lease| lease.id);
        ids.filter(|id| !moved.contains(id)).collect()
    }

    /// Returns all leases, ordered by ID. May read the disk.
    pub fn lease_rows(&self) -> Vec<LeaseRow> {
        lease_rows(&self.snapshot)
    }

    /// Returns the leases that have a key with one of `prefixes`, and the reason why those keys cannot move to another
    /// cluster, if there is one. May read the disk.
    pub fn leases_within(&self, prefixes: &Prefixes) -> (Vec<LeaseRow>, Option<Error>) {
        let within = leases_within(&self.snapshot, prefixes);
        let ids: BTreeSet<i64> = within.iter().map(|lease| lease.id).collect();
        let mut leases = self.lease_rows();
        leases.retain(|lease| ids.contains(&lease.id));
        (leases, self.moved.check_movable(prefixes, &within).err())
    }

    /// Returns one lease. May read the disk.
    pub fn lease(&self, id: i64) -> Option<LeaseRow> {
        let row = self.snapshot.get(Family::Meta, &layout::lease(id))?;
        Some(LeaseRow {
            id,
            ttl: layout::number_at(&row, 0),
        })
    }

    /// Returns whether a restore has ended the renewals of a lease. Such a lease lasts until it expires or is revoked.
    pub fn is_lease_ended(&self, id: i64) -> bool {
        self.ended_leases.contains(&id)
    }

    /// Returns `ids` with 0, which no lease has, in place of each ended lease.
    pub fn without_ended_leases(&self, ids: &[i64]) -> Vec<i64> {
        ids.iter()
            .map(|&id| if self.is_lease_ended(id) { 0 } else { id })
            .collect()
    }

    /// Returns the next leases after the ID `after`, in the order of unsigned IDs. May read the disk.
    pub fn lease_page(&self, after: i64) -> Vec<ChangedLease> {
        let from = [&layout::lease(after)[..], &[0]].concat();
        let rows = self.snapshot.scan(Family::Meta, &from, Some(&[layout::LEASE + 1]));
        let leases = rows.take(LEASES_PER_PAGE).map(|(key, row)| LeaseRow::read(&key, &row));
        leases.map(|LeaseRow { id, ttl }| ChangedLease { id, ttl }).collect()
    }

    /// Returns the keys attached to a lease, in order. May read the disk.
    pub fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.lease_keys_metered(id, &mut |_| Ok(()))
            .expect("no memory was refused")
    }

    /// Returns the keys of a lease like [`View::lease_keys`], within the memory that `reserve` grants.
    pub fn lease_keys_metered(&self, id: i64, reserve: Reserve<'_>) -> Result<Vec<Bytes>, Error> {
        let prefix = layout::lease_keys(id);
        let end = layout::prefix_end(&prefix);
        let rows = self.snapshot.scan(Family::Meta, &prefix, Some(&end));
        let mut bytes = 0;
        rows.map(|(row, _)| {
            bytes += size_of::<Bytes>() + row.len();
            reserve(bytes).map(|()| row.slice(layout::LEASE_KEY_PREFIX_BYTES..))
        })
        .collect()
    }

    /// Returns whether all keys attached to a lease are in `ranges`. May read the disk.
    pub fn is_attached_within(&self, lease: i64, ranges: &KeyRanges) -> bool {
        auth::is_attached_within(&self.snapshot, lease, ranges)
    }

    /// Returns whether every key that has a lease is in `ranges`. May read the disk.
    pub fn are_attached_within(&self, ranges: &KeyRanges) -> bool {
        let rows = self
            .snapshot
            .scan(Family::Meta, &[layout::LEASE_KEY], Some(&[layout::LEASE_KEY + 1]));
        rows.map(|(row, _)| row)
            .all(|row| ranges.contains(&row[layout::LEASE_KEY_PREFIX_BYTES..]))
    }
}
