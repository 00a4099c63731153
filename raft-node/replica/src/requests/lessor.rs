//! Lease expiry times. The set of leases is replicated, but only the leader knows when each one expires. A new leader
//! restarts every TTL, except as `lease_clock.rs` describes, so a failover can extend a lease but never shorten it.
//!
//! This module only selects the leases to expire. The leader proposes the expiry, and a lease ends when that proposal
//! is applied. A proposal from an older term is rejected when it is applied. Between proposal and apply, the lease is
//! *expiring*, and a renewal must wait for the outcome.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kv::LeaseChange;

use crate::time::Time;

#[derive(Clone, Copy)]
struct Lease {
    ttl: i64,
    ends: Time,
    expiring: bool,
}

/// All leases of the cluster. The expiry times are meaningful only on the leader.
#[derive(Default)]
pub struct Lessor {
    leases: BTreeMap<i64, Lease>,
    by_end: BTreeSet<(Time, i64)>,
}

/// The result of a renewal.
#[derive(Debug, PartialEq, Eq)]
pub enum Renewal {
    Renewed(i64),
    Unknown,
    /// The lease's expiry has been proposed. Retry the renewal once that proposal has been applied or rejected.
    Expiring,
}

impl Lessor {
    /// Records an applied grant or revocation.
    pub fn change(&mut self, change: &LeaseChange, now: Time) {
        match change {
            LeaseChange::Granted { id, ttl } => self.grant(*id, *ttl, now),
            LeaseChange::Revoked { id } => self.revoke(*id),
            LeaseChange::Started { .. } | LeaseChange::Checkpoint { .. } => {}
        }
    }

    /// Restarts every lease's TTL, and adds `grace` to it until its next renewal. Called when this member becomes leader.
    pub fn promote(&mut self, now: Time, grace: Duration) {
        self.by_end.clear();
        for (id, lease) in &mut self.leases {
            lease.ends = end(now + grace, lease.ttl);
            lease.expiring = false;
            self.by_end.insert((lease.ends, *id));
        }
    }

    /// Makes the leases `ids` eligible for expiry again, because the proposal to expire them was dropped. Leases in
    /// earlier proposals must stay in the expiring state. Those proposals are already in the log, so a renewal would be
    /// acknowledged and then undone.
    pub fn expiry_refused(&mut self, ids: &[i64]) {
        for id in ids {
            if let Some(lease) = self.leases.get_mut(id) {
                lease.expiring = false;
                self.by_end.insert((lease.ends, *id));
            }
        }
    }

    /// Clears the expiring state of all leases. Called when this member is no longer leader.
    pub fn expiry_failed(&mut self) {
        for (id, lease) in self.leases.iter_mut().filter(|(_, lease)| lease.expiring) {
            lease.expiring = false;
            self.by_end.insert((lease.ends, *id));
        }
    }

    /// Restarts a lease's TTL.
    pub fn renew(&mut self, id: i64, now: Time) -> Renewal {
        let Some(lease) = self.leases.get_mut(&id) else {
            return Renewal::Unknown;
        };
        if lease.expiring {
            return Renewal::Expiring;
        }
        self.by_end.remove(&(lease.ends, id));
        lease.ends = end(now, lease.ttl);
        self.by_end.insert((lease.ends, id));
        Renewal::Renewed(lease.ttl)
    }

    /// Moves the end of a lease to the time that `to` returns for its current end, unless it is expiring.
    pub fn move_end(&mut self, id: i64, to: impl FnOnce(Time) -> Time) {
        if let Some(lease) = self.leases.get_mut(&id).filter(|lease| !lease.expiring) {
            self.by_end.remove(&(lease.ends, id));
            lease.ends = to(lease.ends);
            self.by_end.insert((lease.ends, id));
        }
    }

    /// Returns the remaining TTL of a lease in seconds, rounded down as in etcd. Returns -1 if the lease does not
    /// exist.
    pub fn remaining(&self, id: i64, now: Time) -> i64 {
        // Clients never see more than the granted TTL, even during a grace period.
        let seconds = |lease: &Lease| lease.ttl.min(lease.ends.saturating_sub(now).as_secs() as i64);
        self.leases.get(&id).map_or(-1, seconds)
    }

    /// Returns whether any lease expires at or before the time `then`.
    pub fn is_due(&self, then: Time) -> bool {
        self.by_end.first().is_some_and(|(ends, _)| *ends <= then)
    }

    /// Returns the IDs of up to `count_max` expired leases, earliest expiry first, and marks those leases as expiring.
    pub fn take_expired(&mut self, now: Time, count_max: usize) -> Vec<i64> {
        let mut expired: Vec<i64> = self.due(now).take(count_max).collect();
        expired.retain(|id| self.begin_expiry(*id, now));
        expired
    }

    /// Returns the leases whose TTL has ended and that are not expiring, earliest first.
    pub fn due(&self, now: Time) -> impl Iterator<Item = i64> {
        self.by_end.range(..=(now, i64::MAX)).map(|(_, id)| *id)
    }

    /// Marks a lease as expiring if it is due, and returns whether it was.
    pub fn begin_expiry(&mut self, id: i64, now: Time) -> bool {
        let Some(lease) = self.leases.get_mut(&id).filter(|lease| lease.ends <= now) else {
            return false;
        };
        lease.expiring = true;
        self.by_end.remove(&(lease.ends, id))
    }

    fn grant(&mut self, id: i64, ttl: i64, now: Time) {
        self.revoke(id);
        let lease = Lease {
            ttl,
            ends: end(now, ttl),
            expiring: false,
        };
        self.by_end.insert((lease.ends, id));
        self.leases.insert(id, lease);
    }

    fn revoke(&mut self, id: i64) {
        if let Some(lease) = self.leases.remove(&id) {
            self.by_end.remove(&(lease.ends, id));
        }
    }
}

fn end(now: Time, ttl: i64) -> Time {
    now + Duration::from_secs(u64::try_from(ttl).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    #[test]
    fn chosen_lease_does_not_expire_if_it_was_renewed_meanwhile() {
        let mut lessor = Lessor::default();
        lessor.change(&LeaseChange::Granted { id: 7, ttl: 5 }, S);
        assert!(lessor.due(6 * S).eq([7]));
        lessor.renew(7, 6 * S);
        assert_eq!(
            [7, 11, 12].map(|now| lessor.begin_expiry(7, now * S)),
            [false, true, false]
        );
    }

    #[test]
    fn lease_expiry_is_proposed_only_once_and_a_new_leader_restarts_the_ttl() {
        let mut lessor = Lessor::default();
        lessor.change(&LeaseChange::Granted { id: 7, ttl: 5 }, S);
        assert_eq!(lessor.remaining(7, 2 * S), 4);
        assert_eq!(lessor.renew(7, 4 * S), Renewal::Renewed(5));
        assert!(lessor.take_expired(8 * S, 10).is_empty());
        lessor.promote(8 * S, Duration::ZERO);
        assert!(lessor.take_expired(12 * S, 10).is_empty());
        assert_eq!(lessor.take_expired(13 * S, 10), [7]);
        assert!(lessor.take_expired(14 * S, 10).is_empty(), "proposed once");
        assert_eq!(lessor.renew(7, 14 * S), Renewal::Expiring);
        lessor.expiry_failed();
        assert_eq!(lessor.take_expired(14 * S, 10), [7]);
        lessor.change(&LeaseChange::Revoked { id: 7 }, 14 * S);
        assert_eq!(lessor.renew(7, 14 * S), Renewal::Unknown);
        assert_eq!(lessor.remaining(7, 14 * S), -1);
    }
}
