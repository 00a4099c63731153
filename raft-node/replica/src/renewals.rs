//! Lease renewals on the leader. A renewal that arrives in time keeps its lease alive, however far apply lags.
//!
//! ```text
//!   arrives             its leases are extended immediately, which is always safe
//!   confirmed at i      a quorum confirms the leadership, as for a read
//!   i is applied        the response comes from the lessor: the usual case
//!   or apply lags       the entries up to i are decoded. If none of them grants or ends a lease, the lessor already has
//!                       that lease's state as of i, and the response need not wait
//! ```
//! A lease is *undecided* while an unapplied entry or a proposed expiry affects it. Renewals are batched, so one
//! undecided lease would delay all other leases in its batch. The leader therefore responds after at most
//! [`limits::RENEWAL_DECIDED_WITHIN`] and reports that lease as [`LEASE_UNDECIDED`]. The keep-alive stream then retries
//! the renewal.

use std::collections::BTreeMap;

use prost::Message as _;
use proto::node::{CommandBatch, command::Op};

use super::{
    Time,
    lessor::Renewal,
    reads::{Read, ReadKind, ReadOrigin},
    replica::Replica,
};
use crate::{limits, log::LogReader};

/// Placeholder TTL in a renewal response for a lease whose state is not known yet. The caller must retry the renewal.
pub const LEASE_UNDECIDED: i64 = -2;

/// Tracks which leases are granted, revoked or expired by committed but unapplied entries. The entries are decoded only
/// while renewals are waiting.
#[derive(Default)]
pub(super) struct UnappliedLeases {
    /// Index of the last entry that was decoded.
    scanned: u64,
    /// Maps each lease ID to the index of the last entry that grants, revokes or expires the lease.
    last_entry: BTreeMap<i64, u64>,
    /// Index of the last entry that could affect any lease, such as an entry that could not be decoded.
    last_entry_for_all: u64,
}

impl UnappliedLeases {
    fn add(&mut self, index: u64, batch: &CommandBatch) {
        for op in batch.commands.iter().filter_map(|command| command.op.as_ref()) {
            match op {
                Op::LeaseGrant(grant) => self.last_entry.extend([(grant.id, index)]),
                Op::LeaseRevoke(revoke) => self.last_entry.extend([(revoke.id, index)]),
                Op::LeaseExpire(expire) => self.last_entry.extend(expire.ids.iter().map(|id| (*id, index))),
                Op::Follow(_) => self.last_entry_for_all = index,
                _ => {}
            }
        }
    }

    /// Returns whether applying the entries after `applied` up to `index` may grant or end the lease.
    fn may_change(&self, id: i64, applied: u64, index: u64) -> bool {
        let last = self.last_entry.get(&id).copied().unwrap_or(0);
        applied < index && (self.scanned < index || applied < last.max(self.last_entry_for_all))
    }
}

impl<W, R: LogReader> Replica<W, R> {
    /// If `question` is a renewal and this member is leader, extends the leases immediately, so that they cannot expire
    /// while the renewal waits for its response.
    pub(super) fn extend_on_arrival(&mut self, question: &ReadKind) {
        if let ReadKind::Renew(ids) = question
            && self.leads()
            && !kv::mutants::is("renewals-wait-for-apply")
        {
            for id in ids {
                self.lessor.renew(*id, self.now);
            }
        }
    }

    /// Responds to a renewal that was confirmed at read index `index`. If one of its leases is undecided and the
    /// renewal is not overdue, queues the renewal for a retry instead.
    pub(super) fn renew(&mut self, index: u64, read: Read<W>) {
        let ReadKind::Renew(ids) = &read.question else { return };
        let applied = self.raw.raft.raft_log.applied;
        let renew = |id: &i64| match self.lessor.renew(*id, self.now) {
            _ if self.unapplied_leases.may_change(*id, applied, index) => LEASE_UNDECIDED,
            Renewal::Renewed(ttl) => ttl,
            Renewal::Unknown => 0,
            Renewal::Expiring => LEASE_UNDECIDED,
        };
        let seconds: Vec<i64> = ids.iter().map(renew).collect();
        if !seconds.contains(&LEASE_UNDECIDED) || is_overdue(&read, self.now) {
            self.answer_lease(read.origin, seconds);
        } else {
            self.reads.undecided.push((index, read));
        }
    }

    /// Retries the renewals that had an undecided lease.
    pub(super) fn retry_undecided_renewals(&mut self) {
        if self.leads() {
            for (index, read) in std::mem::take(&mut self.reads.undecided) {
                self.renew(index, read);
            }
        }
    }

    /// Tries to respond to renewals that have waited too long for their read index to be applied. Called on every tick.
    pub(super) fn renew_ahead_of_apply(&mut self) {
        if !self.leads() || kv::mutants::is("renewals-wait-for-apply") {
            return;
        }
        let arrived_by = self.now.saturating_sub(limits::RENEWAL_APPLY_WAIT_MAX);
        self.reads.take_renewals_from_apply(arrived_by);
        if self.reads.undecided.is_empty() {
            if self.unapplied_leases.scanned <= self.raw.raft.raft_log.applied {
                self.unapplied_leases.last_entry.clear();
            }
            return;
        }
        self.scan_unapplied();
        self.retry_undecided_renewals();
    }

    fn scan_unapplied(&mut self) {
        let (leases, applied) = (&mut self.unapplied_leases, self.raw.raft.raft_log.applied);
        leases.last_entry.retain(|_, index| *index > applied);
        leases.scanned = leases.scanned.max(applied);
        let entries = &self.unapplied.entries;
        let first = entries.partition_point(|(index, _)| *index <= leases.scanned);
        let mut bytes = 0;
        for (index, data) in entries.range(first..) {
            // A gap in the indexes means that a snapshot is being installed.
            if *index != leases.scanned + 1 || bytes >= limits::RENEWAL_SCAN_BYTES_PER_TICK_MAX {
                break;
            }
            match CommandBatch::decode(data.clone()) {
                Ok(batch) => leases.add(*index, &batch),
                Err(_) => leases.last_entry_for_all = *index,
            }
            leases.scanned = *index;
            bytes += data.len();
        }
    }
}

/// Returns whether a renewal has waited long enough to get a response with `LEASE_UNDECIDED`. Always false for a peer
/// that does not understand that value.
fn is_overdue<W>(read: &Read<W>, now: Time) -> bool {
    let accepts_undecided = match read.origin {
        ReadOrigin::Peer { accepts_undecided, .. } => accepts_undecided,
        ReadOrigin::Local(_) | ReadOrigin::Boot => true,
    };
    accepts_undecided && now.saturating_sub(read.since) >= limits::RENEWAL_DECIDED_WITHIN
}
