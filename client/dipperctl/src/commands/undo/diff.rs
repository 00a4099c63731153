//! Compares the past and the current keys of a range, and decides what to write.

use std::collections::HashMap;

use bytes::Bytes;
use dipper_client::{Client, ServerError, etcdserverpb::LeaseTimeToLiveRequest, mvccpb::KeyValue};
use host::snapshots::Import;
use kubernetes::Object;
use kv::backup::{LeasePolicy, is_lock};

use super::{
    cursor::{Bounds, Keys, State},
    namespace::Namespace,
    outage::with_retries,
    plan::Scope,
    report::{Action, Skip},
    step::Step,
};
use crate::{
    failure::Failure,
    output::go_format::quoted,
    support::past::{self, Past},
};

/// Maximum number of leases whose state is cached.
const CACHED_LEASES_MAX: usize = 100_000;

/// A comparison, with its inputs.
pub struct Diff<'a> {
    pub client: &'a Client,
    pub scope: &'a Scope,
    pub past: &'a Past,
    /// Whether the past comes from an archive that must share this cluster's history.
    pub is_own_archive: bool,
    pub deleted_only: bool,
    pub drop_expired_leases: bool,
    /// The namespace of the undo. Its objects count as deleted while they terminate.
    pub namespace: Option<&'a Namespace>,
    pub leases: HashMap<i64, Lease>,
}

/// The present state of a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Lease {
    Gone,
    /// Its holder renews it often, so its keys describe the present.
    Short,
    Long,
}

impl Diff<'_> {
    /// Calls `visit` for each key within `bounds`, now or in the past, with the step that would put it back.
    pub async fn run(
        &mut self,
        bounds: &Bounds,
        mut visit: impl FnMut(Option<Action>, Step) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        if self.is_own_archive && self.past.revision > self.scope.start_revision {
            let evidence = format!("the cluster has not reached revision {}", self.past.revision);
            return Err(past::foreign_archive(&evidence));
        }
        let mut old_keys = Keys::new(self.client, State::Past(self.past), bounds)?;
        let mut current_keys = Keys::new(self.client, State::Present, bounds)?;
        loop {
            let (old_key, current_key) = (old_keys.peek().await?, current_keys.peek().await?);
            let Some(key) = old_key.into_iter().chain(current_key).min() else {
                return Ok(());
            };
            let (old, current) = (old_keys.take(&key), current_keys.take(&key));
            let (old, current) = (old.as_ref(), current.as_ref());
            self.check_shared_history(old, current)?;
            let mut step = self.step(key, old, current);
            let action = self.decide(&mut step, old, current).await?;
            visit(action, step)?;
        }
    }

    fn step(&self, key: Bytes, old: Option<&KeyValue>, current: Option<&KeyValue>) -> Step {
        Step {
            key,
            // A key that changed after the command started gets a guard that fails.
            guard: current.map_or(0, |kv| kv.mod_revision.min(self.scope.start_revision)),
            value: old.map(|kv| kv.value.clone()),
            lease: old.or(current).map_or(0, |kv| kv.lease),
            create_revision: old.map_or(0, |kv| kv.create_revision),
            ..Step::default()
        }
    }

    /// Returns the action that turns `current` into `old`, if one is needed, and sets the lease of `step` for it.
    async fn decide(
        &mut self,
        step: &mut Step,
        old: Option<&KeyValue>,
        current: Option<&KeyValue>,
    ) -> Result<Option<Action>, Failure> {
        if let Some(current) = current {
            let is_deleted = |old: &KeyValue| self.namespace.is_some_and(|own| own.is_deleting(&old.value, current));
            if self.deleted_only && !old.is_some_and(is_deleted) {
                return Ok(None);
            }
            if let Some(old) = old.filter(|old| old.value == current.value)
                && (old.lease == current.lease || self.lease(old.lease).await? == Lease::Gone)
            {
                return Ok(None);
            }
            if is_lock(&current.key, current.lease) || is_election(current) {
                step.lease = current.lease;
                return Ok(Some(Action::Skip(Skip::Lock)));
            }
            // A lease that has just expired is about to delete its keys.
            if self.lease(current.lease).await? != Lease::Long {
                step.lease = current.lease;
                return Ok(Some(Action::Skip(Skip::ShortLease)));
            }
        }
        let Some(old) = old else {
            return Ok(Some(Action::Delete));
        };
        if is_lock(&old.key, old.lease) {
            return Ok(Some(Action::Skip(Skip::Lock)));
        }
        if self.lease(old.lease).await? == Lease::Gone {
            if !self.drop_expired_leases {
                return Ok(Some(Action::Skip(Skip::LeaseGone)));
            }
            step.lease = 0;
        }
        Ok(Some(current.map_or(Action::Create, |_| Action::Change)))
    }

    /// Returns the state of the lease `id`. A key without a lease counts as having a long one.
    async fn lease(&mut self, id: i64) -> Result<Lease, Failure> {
        if let Some(lease) = self.leases.get(&id).copied().or((id == 0).then_some(Lease::Long)) {
            return Ok(lease);
        }
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let lease = match with_retries(self.client, async |client| client.lease_time_to_live(request).await).await {
            Err(error) if error.row() == Some(&ServerError::LeaseNotFound) => Lease::Gone,
            // Its keys stay, and the write of a deleted one is refused for that key alone.
            Err(error) if error.row() == Some(&ServerError::PermissionDenied) => Lease::Short,
            Ok(found) if found.ttl < 0 => Lease::Gone,
            Ok(found) if found.granted_ttl <= LeasePolicy::default().short_ttl => Lease::Short,
            result => result.map(|_| Lease::Long)?,
        };
        if self.leases.len() >= CACHED_LEASES_MAX {
            self.leases.clear();
        }
        self.leases.insert(id, lease);
        Ok(lease)
    }

    /// Fails if a key that has not changed since the past revision differs in the archive.
    fn check_shared_history(&self, old: Option<&KeyValue>, current: Option<&KeyValue>) -> Result<(), Failure> {
        // A restore or a recovery brings back keys with their old revisions, and shows as a step of the revision.
        let is_continuous = self.is_own_archive && self.scope.start_revision - self.past.revision < Import::STEP;
        let unchanged = current.filter(|kv| is_continuous && kv.mod_revision <= self.past.revision);
        match unchanged {
            Some(kv) if old.is_none_or(|old| old.value != kv.value) => Err(past::foreign_archive(&format!(
                "key {} has not changed since revision {}, but differs in the archive",
                quoted(&kv.key),
                kv.mod_revision
            ))),
            _ => Ok(()),
        }
    }
}

/// Returns whether `pair` is a Kubernetes Lease, whose holder may be a leader.
pub fn is_election(pair: &KeyValue) -> bool {
    let is_lease = |object: Object| object.kind == "Lease" && !object.is_custom();
    pair.key.rsplit(|byte| *byte == b'/').nth(2) == Some(b"leases") && Object::read(&pair.value).is_some_and(is_lease)
}
