//! The lease checker: a lease must not expire early, and must not come back after it has ended.
//!
//! ```text
//!   grant 5 s  |--|                                       alive from the return until at least 5 s after the call
//!   keep alive         |--|                               alive until at least 5 s after this call
//!   end (the log deletes its keys)          seen: |       must not be observed before that time
//!   keep alive -> ttl 5                        |--|       called after the end was seen: a dead lease was renewed
//! ```
//!
//! A successful grant or keep-alive restarts the TTL at some point after its call. A lease has ended by the time any
//! client observes the end. A history that contradicts these two facts is wrong regardless of clocks, within a
//! tolerance of `lease_early_ms`. If a lease ID was granted more than once, timing cannot distinguish the grants, so
//! that lease is checked only against the canonical log.
//!
//! `revision` checks which keys a revocation deletes, and `promises` checks locks.

use super::{
    Anomaly,
    canonical::Log,
    describe,
    revision::{Claims, Floors, is_linearizable, lease_of_end},
};
use crate::{
    expectations::Expectations,
    history::{Indexed, Operation, Outcome, Record, Reply, Request, operations},
    model::{Refusal, revision_of},
};
use std::collections::{BTreeMap, BTreeSet};

const CHECKER: &str = "lease";
const NANOSECONDS_PER_S: u64 = 1_000_000_000;
const NANOSECONDS_PER_MS: u64 = 1_000_000;

/// Everything that the history says about one lease ID.
#[derive(Default)]
struct Lease<'a> {
    /// Grants that were acknowledged or have an unknown outcome.
    grants: Vec<Indexed<'a>>,
    /// The successful grant and keep-alives, as (history index, call time, return time, TTL).
    renewals: Vec<(usize, u64, u64, u64)>,
    /// Whether any keep-alive has an unknown outcome.
    has_unknown_renewal: bool,
    /// Revocations that were acknowledged or have an unknown outcome.
    revokes: Vec<Indexed<'a>>,
    /// The revisions at which the lease was revoked or expired. Each entry is (revision, time first observed, history
    /// index of the revoke request, if any).
    ends: Vec<(i64, u64, Option<usize>)>,
    granted_ttl_s: i64,
}

pub fn check(history: &[Record], log: &Log, claims: &Claims, expectations: &Expectations) -> Vec<Anomaly> {
    let early = expectations.lease_early_ms * NANOSECONDS_PER_MS;
    let mut leases = leases_of(history, log, claims);
    let late = expectations.lease_late_ms.map(|late| late * NANOSECONDS_PER_MS);
    let (observations, attachments) = (Observations::of(history), attachments(log));
    let mut anomalies = Vec::new();
    for (id, lease) in &mut leases {
        lease.renewals.sort_unstable_by_key(|(_, called, ..)| *called);
        if lease.grants.len() == 1 {
            anomalies.extend(lease.ended_early(*id, early, log));
            anomalies.extend(lease.renewed_after_its_end(*id, history, log));
            let attached = attachments.get(id).map_or(&[][..], Vec::as_slice);
            anomalies.extend(late.and_then(|late| lease.outlived(*id, late, &observations, attached)));
        }
    }
    for (index, operation) in operations(history) {
        let found = check_response(operation, &leases, early);
        let text = || format!("process {}: {}", operation.process, describe::operation(operation));
        let indexes = || {
            last_renewal(operation, &leases)
                .into_iter()
                .chain([index])
                .collect::<Vec<_>>()
        };
        anomalies.extend(found.map(|name| anomaly(name, text(), &indexes())));
    }
    anomalies.extend(attached(log, claims, &leases, expectations.closed));
    anomalies
}

fn anomaly(name: &str, text: String, indexes: &[usize]) -> Anomaly {
    Anomaly::new(CHECKER, name, text, indexes)
}

/// Returns the history index of the last grant or keep-alive of the operation's lease that returned before its call.
fn last_renewal(operation: &Operation, leases: &BTreeMap<i64, Lease<'_>>) -> Option<usize> {
    let mut named = BTreeSet::new();
    leases_named(&operation.request, &mut named);
    let mut renewals = leases.get(named.first()?)?.renewals.iter();
    let last = renewals.rfind(|(_, _, returned, _)| *returned < operation.invoked);
    last.map(|(index, ..)| *index)
}

fn leases_of<'a>(history: &'a [Record], log: &Log, claims: &Claims) -> BTreeMap<i64, Lease<'a>> {
    let floors = Floors::of(history);
    let mut leases: BTreeMap<i64, Lease<'a>> = BTreeMap::new();
    for (index, operation) in operations(history) {
        if matches!(operation.outcome, Outcome::Failed(_)) {
            continue;
        }
        let (called, returned) = (operation.invoked, operation.returned);
        match (&operation.request, &operation.outcome) {
            (Request::LeaseGrant { id, .. }, outcome) => {
                let lease = leases.entry(*id).or_default();
                lease.grants.push((index, operation));
                if let Outcome::Ok(Reply::LeaseGrant { ttl_s, .. }) = outcome {
                    lease.granted_ttl_s = *ttl_s;
                    lease.renewals.push((index, called, returned, nanoseconds(*ttl_s)));
                }
            }
            (Request::LeaseKeepAlive { id }, Outcome::Ok(Reply::LeaseKeepAlive { ttl_s, .. })) if *ttl_s > 0 => {
                let lease = leases.entry(*id).or_default();
                lease.renewals.push((index, called, returned, nanoseconds(*ttl_s)));
            }
            (Request::LeaseKeepAlive { id }, Outcome::Unknown(_)) => {
                leases.entry(*id).or_default().has_unknown_renewal = true;
            }
            (Request::LeaseRevoke { id }, _) => leases.entry(*id).or_default().revokes.push((index, operation)),
            _ => {}
        }
    }
    for (revision, events) in log.from(2) {
        let claimed_by = claims.index_of(revision);
        let is_revoke = |index: usize| matches!(&history[index], Record::Operation(operation) if matches!(operation.request, Request::LeaseRevoke { .. }));
        // A delete request that removes all keys of a lease does not end the lease.
        if claimed_by.is_none_or(is_revoke)
            && let Some(id) = lease_of_end(log.at(revision - 1), events)
        {
            let seen = floors.first_seen(revision);
            leases.entry(id).or_default().ends.push((revision, seen, claimed_by));
        }
    }
    leases
}

fn nanoseconds(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(NANOSECONDS_PER_S)
}

impl Lease<'_> {
    /// Returns whether a revocation may have been applied by `time`.
    fn may_be_revoked_by(&self, time: u64) -> bool {
        self.revokes.iter().any(|(_, revoke)| revoke.invoked <= time)
    }

    fn ended_early(&self, id: i64, early: u64, log: &Log) -> Option<Anomaly> {
        let (revision, seen, _) = self
            .ends
            .iter()
            .find(|(_, seen, claimed_by)| claimed_by.is_none() && !self.may_be_revoked_by(*seen))?;
        let (index, called, _, ttl) = self.renewals.iter().find(|(_, called, _, ttl)| {
            let until = called.saturating_add(*ttl);
            *called < *seen && seen.saturating_add(early) < until
        })?;
        let text = format!(
            "lease {id} had to last until {}, but revision {revision} had deleted its keys by {}",
            describe::time(called.saturating_add(*ttl)),
            describe::time(*seen)
        );
        let indexes = log.witness(*revision).into_iter().chain([*index]).collect::<Vec<_>>();
        Some(anomaly("lease expired early", text, &indexes))
    }

    /// Returns the earliest time at which the lease had certainly ended, and the index of the record that shows it.
    fn ended_at(&self, log: &Log) -> Option<(u64, usize)> {
        let ends = self.ends.iter();
        let by_log = ends.map(|(revision, seen, index)| (*seen, index.or(log.witness(*revision)).unwrap_or(0)));
        let acknowledged = self
            .revokes
            .iter()
            .filter(|(_, revoke)| matches!(revoke.outcome, Outcome::Ok(_)));
        by_log
            .chain(acknowledged.map(|(index, revoke)| (revoke.returned, *index)))
            .min()
    }

    fn renewed_after_its_end(&self, id: i64, history: &[Record], log: &Log) -> Option<Anomaly> {
        let (over, shown_by) = self.ended_at(log)?;
        let (index, ..) = self.renewals.iter().find(|(_, called, ..)| *called > over)?;
        let record = describe::record(&history[*index]);
        let text = format!("{record}: lease {id} had ended by {}", describe::time(over));
        Some(anomaly("dead lease renewed", text, &[shown_by, *index]))
    }

    /// Reports an anomaly if the lease still has keys more than `late` nanoseconds after it should have expired.
    /// `attached` lists the number of keys attached to the lease, as (revision, count).
    fn outlived(
        &self,
        id: i64,
        late: u64,
        observations: &Observations<'_>,
        attached: &[(i64, usize)],
    ) -> Option<Anomaly> {
        let ends = self
            .renewals
            .iter()
            .map(|(_, _, returned, ttl)| returned.saturating_add(*ttl));
        let deadline = ends.max()?.saturating_add(late);
        if self.has_unknown_renewal {
            return None;
        }
        let count_at = |revision: i64| {
            let after = attached.partition_point(|(since, _)| *since <= revision);
            attached[..after].last().map_or(0, |(_, count)| *count)
        };
        let gone_since = attached.last().filter(|(_, count)| *count == 0);
        let (index, operation, _) = observations
            .after(deadline, gone_since.map(|(since, _)| *since))
            .find(|(.., revision)| count_at(*revision) > 0)?;
        let text = format!(
            "lease {id} should have expired by {}, but has keys for {}",
            describe::time(deadline),
            describe::operation(operation)
        );
        Some(anomaly("lease outlived its TTL", text, &[*index]))
    }

    /// Returns the earliest time at which the lease may expire, given the last renewal that returned before `time`. The
    /// renewals must be sorted by call time and must all have the same TTL.
    fn last_renewal_before(&self, time: u64) -> Option<u64> {
        let called = self.renewals.partition_point(|(_, called, ..)| *called < time);
        let mut earlier = self.renewals[..called].iter().rev();
        let last = earlier.find(|(_, _, returned, _)| *returned < time);
        last.map(|(_, called, _, ttl)| called.saturating_add(*ttl))
    }

    /// Returns whether the lease must be alive throughout `operation`. This holds if the lease was renewed before the
    /// call, and can neither have expired nor have been revoked by the return.
    fn lives_during(&self, operation: &Operation, early: u64) -> bool {
        self.grants.len() == 1
            && !self.may_be_revoked_by(operation.returned)
            && self
                .last_renewal_before(operation.invoked)
                .is_some_and(|until| operation.returned.saturating_add(early) < until)
    }
}

/// Linearizable operations sorted by call time, each with the revision that it observed.
struct Observations<'a> {
    by_call: Vec<(usize, &'a Operation, i64)>,
    /// For each position in `by_call`, the lowest revision observed by the operations at or after that position.
    lowest: Vec<i64>,
}

impl<'a> Observations<'a> {
    fn of(history: &'a [Record]) -> Observations<'a> {
        let seen = operations(history).filter(|(_, operation)| is_linearizable(&operation.request));
        let seen = seen.filter_map(|(index, operation)| match &operation.outcome {
            Outcome::Ok(reply) => Some((index, operation, revision_of(reply)?)),
            _ => None,
        });
        let mut by_call: Vec<_> = seen.collect();
        by_call.sort_by_key(|(_, operation, _)| operation.invoked);
        let mut lowest: Vec<i64> = by_call.iter().map(|(.., revision)| *revision).collect();
        for at in (1..lowest.len()).rev() {
            lowest[at - 1] = lowest[at - 1].min(lowest[at]);
        }
        Observations { by_call, lowest }
    }

    /// Returns the operations called after `time`. As a shortcut, returns nothing if `revision` is given and none of
    /// those operations observed an older revision.
    fn after(&self, time: u64, revision: Option<i64>) -> impl Iterator<Item = &(usize, &'a Operation, i64)> {
        let first = self
            .by_call
            .partition_point(|(_, operation, _)| operation.invoked <= time);
        let all_later = revision.is_some_and(|revision| self.lowest.get(first).is_none_or(|low| *low >= revision));
        let end = if all_later { first } else { self.by_call.len() };
        self.by_call[first..end].iter()
    }
}

/// Returns, for each lease, its number of attached keys after every change, as (revision, count).
fn attachments(log: &Log) -> BTreeMap<i64, Vec<(i64, usize)>> {
    let mut attachments: BTreeMap<i64, Vec<(i64, usize)>> = BTreeMap::new();
    let mut count = |lease: i64, revision: i64, is_more: bool| {
        if lease != 0 {
            let counts = attachments.entry(lease).or_default();
            let last = counts.last().map_or(0, |(_, count)| *count);
            counts.push((revision, if is_more { last + 1 } else { last.saturating_sub(1) }));
        }
    };
    for (revision, events) in log.from(2) {
        for event in events {
            let before = log.at(revision - 1).get(&event.kv.key);
            count(before.map_or(0, |kv| kv.lease), revision, false);
            if !event.is_delete {
                count(event.kv.lease, revision, true);
            }
        }
    }
    attachments
}

/// Checks one lease-related response. Returns the name of the anomaly, or `None` if the response is valid.
fn check_response(operation: &Operation, leases: &BTreeMap<i64, Lease<'_>>, early: u64) -> Option<&'static str> {
    let lives = |id: &i64| leases.get(id).is_some_and(|lease| lease.lives_during(operation, early));
    let ttl_of = |id: &i64| {
        leases
            .get(id)
            .filter(|lease| lease.grants.len() == 1)
            .map(|lease| lease.granted_ttl_s)
    };
    match (&operation.request, &operation.outcome) {
        (Request::LeaseGrant { ttl_s: asked, .. }, Outcome::Ok(Reply::LeaseGrant { ttl_s, .. })) => {
            (ttl_s < asked).then_some("granted TTL too short")
        }
        (Request::LeaseGrant { id, .. }, Outcome::Failed(text)) if Refusal::LeaseExists.matches_error(text) => {
            let grants = leases.get(id).map_or(&[][..], |lease| &lease.grants);
            let has_reason = grants.iter().any(|(_, grant)| grant.invoked <= operation.returned);
            (!has_reason).then_some("refused without a reason")
        }
        (Request::LeaseKeepAlive { id }, Outcome::Ok(Reply::LeaseKeepAlive { ttl_s, .. })) => {
            if *ttl_s <= 0 {
                return lives(id).then_some("live lease reported dead");
            }
            let is_other = ttl_of(id).is_some_and(|granted| granted > 0 && granted != *ttl_s);
            is_other.then_some("renewed with the wrong TTL")
        }
        (
            Request::LeaseTimeToLive { id },
            Outcome::Ok(Reply::LeaseTimeToLive {
                ttl_s, granted_ttl_s, ..
            }),
        ) => {
            if *ttl_s < 0 {
                return lives(id).then_some("live lease reported dead");
            }
            let is_other = ttl_of(id).is_some_and(|granted| granted > 0 && granted != *granted_ttl_s);
            (is_other || ttl_s > granted_ttl_s).then_some("renewed with the wrong TTL")
        }
        (request, Outcome::Failed(text)) if Refusal::LeaseNotFound.matches_error(text) => {
            let mut named = BTreeSet::new();
            leases_named(request, &mut named);
            let all_live = !named.is_empty() && named.iter().all(lives);
            all_live.then_some("live lease reported dead")
        }
        _ => None,
    }
}

fn leases_named(request: &Request, named: &mut BTreeSet<i64>) {
    match request {
        Request::Put(put) if put.lease != 0 => {
            named.insert(put.lease);
        }
        Request::LeaseRevoke { id } | Request::LeaseKeepAlive { id } | Request::LeaseTimeToLive { id } => {
            named.insert(*id);
        }
        Request::Txn(txn) => {
            for request in txn.success.iter().chain(&txn.failure) {
                leases_named(request, named);
            }
        }
        _ => {}
    }
}

/// Checks that keys are attached only to leases that were granted and have not ended in the log.
fn attached(log: &Log, claims: &Claims, leases: &BTreeMap<i64, Lease<'_>>, closed: bool) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    for (revision, events) in log.from(2) {
        for event in events.iter().filter(|event| !event.is_delete && event.kv.lease != 0) {
            let mut indexes = Vec::from_iter(claims.index_of(revision).or(log.witness(revision)));
            let Some(lease) = leases.get(&event.kv.lease).filter(|lease| !lease.grants.is_empty()) else {
                if closed {
                    let text = format!("revision {revision} puts {} on lease {}", event.kv.key, event.kv.lease);
                    anomalies.push(anomaly("lease never granted", text, &indexes));
                }
                continue;
            };
            let ended = lease.ends.iter().find(|(end, ..)| *end < revision);
            if let Some((end, ..)) = ended.filter(|_| lease.grants.len() == 1) {
                let text = format!(
                    "revision {revision} puts {} on lease {}, which revision {end} has ended",
                    event.kv.key, event.kv.lease
                );
                indexes.extend(log.witness(*end));
                anomalies.push(anomaly("write on a dead lease", text, &indexes));
            }
        }
    }
    anomalies
}
