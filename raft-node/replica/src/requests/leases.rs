//! Lease renewals and expiry on the leader. A renewal that arrives in time keeps its lease alive, however far apply
//! lags.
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
//! the renewal. A long lease is also undecided until a checkpoint has recorded its renewal (see `lease_clock.rs`).

use std::collections::BTreeMap;

use kv::LeaseChange;
use prost::Message as _;
use proto::node::{
    Command, CommandBatch, Forward, Lane, LeaseExpire, Membership, command::Op, peer_request::Body as RequestBody,
};

use super::{
    lease_clock::LeaseClock,
    lessor::{Lessor, Renewal},
    read::{Read, ReadKind},
};
use crate::{
    consensus::Raft,
    limits,
    outbox::Outbox,
    output::LEASE_UNDECIDED,
    replication::apply_queue::ApplyQueue,
    time::{ProcessStall, Time},
};

/// The leases, and the committed changes to them that are not applied yet.
#[derive(Default)]
pub struct Leases {
    lessor: Lessor,
    clock: LeaseClock,
    unapplied: UnappliedLeases,
    /// Number of ticks for which expiry stays paused after a process stall.
    expiry_pause_ticks: u32,
    pub is_expiry_held: bool,
}

/// Following the state machine and the role.
impl Leases {
    /// Replaces all leases, at startup and after installing a snapshot.
    pub fn replace(&mut self, leases: &[LeaseChange], now: Time) {
        self.lessor = Lessor::default();
        self.clock.forget_leases();
        self.apply(leases, now);
    }

    /// Records applied grants, revocations and checkpoints.
    pub fn apply(&mut self, changes: &[LeaseChange], now: Time) {
        for change in changes {
            self.lessor.change(change, now);
            self.clock.change(change, now);
        }
    }

    /// Restarts every TTL, because this member is now responsible for expiry.
    pub fn promote(&mut self, table: &Membership, now: Time) {
        self.lessor.promote(now, table.lease_grace());
    }

    /// Restarts every TTL if this member now leads. Otherwise forgets the proposed expiries.
    pub fn leader_changed(&mut self, raft: &Raft, table: &Membership, now: Time) {
        self.clock.leader_changed(raft, now);
        if raft.leads() {
            self.promote(table, now);
        } else {
            self.lessor.expiry_failed();
        }
    }

    /// Follows the applied index. Gives the long leases their age back, as soon as a new leader has applied the entries
    /// of earlier terms.
    pub fn record_applied(&mut self, raft: &Raft, now: Time) {
        self.clock.record_applied(raft.applied(), now);
        for (id, remaining) in self.clock.take_over(raft, now) {
            self.lessor.move_end(id, |_| now + remaining);
        }
    }

    /// Keeps the long leases from ageing during a `stall` that may have left the cluster without a quorum.
    pub fn discount(&mut self, stall: ProcessStall) {
        self.clock.discount(stall);
        for id in self.clock.long_leases() {
            self.lessor.move_end(id, |ends| ends + stall.length);
        }
    }

    /// Proposes a checkpoint if this member leads and one is due.
    pub fn checkpoint(&mut self, raft: &mut Raft, table: &Membership, now: Time) {
        if raft.leads() && table.version >= proto::LEASE_CLOCK_FROM && !table.follows {
            self.clock.checkpoint(raft, now);
        }
    }

    #[cfg(test)]
    pub fn expiry_refused(&mut self, ids: &[i64]) {
        self.lessor.expiry_refused(ids);
    }
}

/// Expiry.
impl Leases {
    /// Proposes the expiry of the leases whose TTL has ended, if this member is leader.
    pub fn expire(&mut self, raft: &mut Raft, table: &Membership, outbox: &mut Outbox, now: Time) {
        if kv::mutants::is("stale-leader-revokes") {
            self.revoke_as_follower(raft, outbox, now);
        }
        if self.may_expire(raft, table) && !self.is_expiry_held {
            let ids = self.lessor.take_expired(now, limits::LEASES_EXPIRED_PER_ENTRY_MAX);
            self.propose_expiry(&ids, raft);
        }
    }

    /// Proposes the expiry of those of `ids` whose TTL has ended, and returns the other such leases.
    pub fn expire_chosen(&mut self, mut ids: Vec<i64>, raft: &mut Raft, table: &Membership, now: Time) -> Vec<i64> {
        if !self.may_expire(raft, table) {
            return Vec::new();
        }
        ids.retain(|id| self.lessor.begin_expiry(*id, now));
        self.propose_expiry(&ids, raft);
        self.lessor.due(now).collect()
    }

    fn may_expire(&self, raft: &Raft, table: &Membership) -> bool {
        // Wait until all entries of earlier terms are applied, because such an entry may revoke a lease.
        raft.leads() && raft.has_applied_in_term() && expires_leases(table) && self.expiry_pause_ticks == 0
    }

    fn propose_expiry(&mut self, ids: &[i64], raft: &mut Raft) {
        if !ids.is_empty() && raft.propose(expiry(raft.term(), ids.to_vec())).is_none() {
            self.lessor.expiry_refused(ids);
        }
    }

    /// Injected bug for tests: a follower expires leases although it has seen no renewals, and bypasses the term check
    /// of the expiry command.
    fn revoke_as_follower(&mut self, raft: &Raft, outbox: &mut Outbox, now: Time) {
        let Some(leader) = raft.leader().filter(|_| !raft.leads()) else {
            return;
        };
        let ids = self.lessor.take_expired(now, limits::LEASES_EXPIRED_PER_ENTRY_MAX);
        if !ids.is_empty() {
            let commands = vec![expiry(raft.term(), ids)];
            let request = outbox.new_request_id();
            let forward = RequestBody::Forward(Forward { commands, term: 0 });
            outbox.request(leader, Lane::Bulk, request, forward);
        }
    }

    /// Returns whether a lease expires at or before the time `then`.
    pub fn is_expiry_due(&self, table: &Membership, then: Time) -> bool {
        expires_leases(table) && self.lessor.is_due(then)
    }

    /// Pauses expiry after a process stall.
    pub fn pause_expiry(&mut self) {
        // Do not extend an active pause. Otherwise leases would never expire under repeated stalls.
        if self.expiry_pause_ticks == 0 {
            self.expiry_pause_ticks = limits::EXPIRY_PAUSE_TICKS;
        }
    }

    pub fn tick(&mut self) {
        self.expiry_pause_ticks = self.expiry_pause_ticks.saturating_sub(1);
    }
}

/// Lease requests.
impl Leases {
    /// If `kind` is a renewal and this member is leader, extends the leases immediately, so that they cannot expire
    /// while the renewal waits for its response.
    pub fn extend_on_arrival(&mut self, kind: &ReadKind, raft: &Raft, now: Time) {
        if let ReadKind::Renew(ids) = kind
            && raft.leads()
            && !kv::mutants::is("renewals-wait-for-apply")
        {
            for id in ids {
                self.lessor.renew(*id, now);
                self.clock.renew(*id, now);
            }
        }
    }

    /// Returns the TTLs for a lease request that was confirmed at read index `index`. Returns `None` if a renewal must
    /// be retried, because one of its leases is undecided and the renewal is not overdue.
    pub fn ttls<W>(&mut self, read: &Read<W>, index: u64, applied: u64, now: Time) -> Option<Vec<i64>> {
        let seconds = match &read.kind {
            ReadKind::Index => Vec::new(),
            ReadKind::Remaining(id) => vec![self.lessor.remaining(*id, now)],
            ReadKind::Renew(ids) => self.renew(ids, index, applied, now),
        };
        (!seconds.contains(&LEASE_UNDECIDED) || is_overdue(read, now)).then_some(seconds)
    }

    fn renew(&mut self, ids: &[i64], index: u64, applied: u64, now: Time) -> Vec<i64> {
        let renew = |id: &i64| match self.lessor.renew(*id, now) {
            _ if self.unapplied.may_change(*id, applied, index) => LEASE_UNDECIDED,
            Renewal::Renewed(ttl) if self.clock.renew(*id, now) => ttl,
            Renewal::Unknown => 0,
            Renewal::Renewed(_) | Renewal::Expiring => LEASE_UNDECIDED,
        };
        ids.iter().map(renew).collect()
    }

    /// Decodes some more of the entries in `queue`, to find the leases that they affect.
    pub fn scan_unapplied(&mut self, queue: &ApplyQueue, applied: u64) {
        let leases = &mut self.unapplied;
        leases.last_entry.retain(|_, index| *index > applied);
        leases.scanned = leases.scanned.max(applied);
        let mut bytes = 0;
        for (index, data) in queue.after(leases.scanned) {
            // A gap in the indexes means that a snapshot is being installed.
            if index != leases.scanned + 1 || bytes >= limits::RENEWAL_SCAN_BYTES_PER_TICK_MAX {
                break;
            }
            match CommandBatch::decode(data.clone()) {
                Ok(batch) => leases.add(index, &batch),
                Err(_) => leases.last_entry_for_all = index,
            }
            leases.scanned = index;
            bytes += data.len();
        }
    }

    /// Frees the results of earlier scans once all scanned entries are applied.
    pub fn forget_scanned(&mut self, applied: u64) {
        if self.unapplied.scanned <= applied {
            self.unapplied.last_entry.clear();
        }
    }
}

/// Tracks which leases are granted, revoked or expired by committed but unapplied entries. The entries are decoded only
/// while renewals are waiting.
#[derive(Default)]
struct UnappliedLeases {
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
                Op::RestoreStep(step) if step.only_stages() => {}
                Op::Follow(_) | Op::MoveStep(_) | Op::RaiseRevision(_) | Op::RestoreStep(_) => {
                    self.last_entry_for_all = index;
                }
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

/// Returns the commands that expire the leases `ids` in `term`.
fn expiry(term: u64, ids: Vec<i64>) -> Command {
    Command::from(Op::LeaseExpire(LeaseExpire { term, ids }))
}

/// Returns whether a renewal has waited long enough to get a response with `LEASE_UNDECIDED`.
fn is_overdue<W>(read: &Read<W>, now: Time) -> bool {
    now.saturating_sub(read.since) >= limits::RENEWAL_DECIDED_WITHIN
}

/// Returns whether leases expire. On a standby, its source expires them, and a restore must not lose their deletes.
fn expires_leases(table: &Membership) -> bool {
    table.recorded_custody().admits(proto::Access::Expire).is_ok()
}
