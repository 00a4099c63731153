//! Clients that write keys and contend for the lock of a dataset.
//!
//! A holder renews its lease at the cluster that granted it until that refuses, and only then looks for the new owner.

use bytes::Bytes;
use proto::{
    etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest},
    node::command::Op,
};

use crate::{
    cluster::{key, read},
    copy::TTL,
    rules::{Broken, Cause, served},
    world::World,
};

/// A client that has taken a lock.
pub struct Holder {
    dataset: usize,
    epoch: u64,
    lease: i64,
    cluster: usize,
}

impl World {
    /// Puts or deletes a key of a dataset that a cluster serves.
    pub fn write(&mut self) -> Result<(), Broken> {
        let Some((at, group, dataset)) = self.pick_dataset() else {
            return Ok(());
        };
        let key = key(group, &self.rng.below(3).to_string());
        let exists = read(&self.clusters[at].view(), &key).is_ok_and(|pairs| !pairs.is_empty());
        let value = (!exists || self.rng.permille(700)).then(|| Bytes::from(self.serial().to_string()));
        let op = match value.clone() {
            Some(value) => Op::Put(PutRequest {
                key: key.clone(),
                value,
                ..PutRequest::default()
            }),
            None => Op::DeleteRange(DeleteRangeRequest {
                key: key.clone(),
                ..DeleteRangeRequest::default()
            }),
        };
        self.apply(at, op, &Cause::default())?
            .map_err(|error| format!("an owner has refused a write: {error}"))?;
        self.rules
            .acknowledge(dataset, key, value, self.clusters[at].view().revision())
    }

    /// Takes the lock of a dataset, if it is free.
    pub fn lock(&mut self) -> Result<(), Broken> {
        let Some((at, group, dataset)) = self.pick_dataset() else {
            return Ok(());
        };
        if read(&self.clusters[at].view(), &key(group, "lock/")).is_ok_and(|pairs| !pairs.is_empty()) {
            return Ok(());
        }
        let lease = self.serial() as i64;
        let put = PutRequest {
            key: key(group, &format!("lock/{lease:x}")),
            lease,
            ..PutRequest::default()
        };
        for op in [Op::LeaseGrant(LeaseGrantRequest { id: lease, ttl: TTL }), Op::Put(put)] {
            self.apply(at, op, &Cause::default())?
                .map_err(|error| format!("an owner has refused a lock: {error}"))?;
        }
        self.note("lock", format_args!("of dataset {dataset} at {at}"));
        let known = &mut self.rules.datasets[dataset];
        if known.locked_until_ms > self.now_ms {
            return Err(format!("the lock of dataset {dataset} has two holders"));
        }
        known.locked_until_ms = self.now_ms + 1000 * TTL as u64;
        self.holders.push(Holder {
            dataset,
            epoch: known.epoch,
            lease,
            cluster: at,
        });
        Ok(())
    }

    /// Lets most holders renew their leases, and some die.
    pub fn renew(&mut self) {
        for mut holder in std::mem::take(&mut self.holders) {
            let dataset = &self.rules.datasets[holder.dataset];
            if dataset.epoch != holder.epoch || self.rng.permille(20) {
                continue;
            }
            let owner = self.rules.owner(holder.dataset);
            let cluster = &mut self.clusters[holder.cluster];
            let renewal = (!cluster.is_stopped(self.now_ms)).then(|| cluster.renew(holder.lease, self.now_ms));
            match renewal {
                Some(Ok(true)) => self.rules.datasets[holder.dataset].locked_until_ms = self.now_ms + 1000 * TTL as u64,
                Some(Ok(false)) if owner == Some(holder.cluster) => continue,
                _ => holder.cluster = owner.unwrap_or(holder.cluster),
            }
            self.holders.push(holder);
        }
    }

    fn pick_dataset(&mut self) -> Option<(usize, usize, usize)> {
        let (first, group) = (self.rng.below(3) as usize, self.rng.below(2) as usize);
        let mut clusters = (0..3).map(|offset| (first + offset) % 3);
        clusters.find_map(|at| Some((at, group, served(&mut self.clusters[at], group, self.now_ms)?)))
    }
}
