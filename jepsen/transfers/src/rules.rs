//! Checks the rules of moves and restores against what the stores do. It shares no logic with the planner.
//!
//! | rule | check |
//! |---|---|
//! | one owner | at most one cluster accepts writes to a dataset |
//! | nothing is destroyed | a new owner has every acknowledged write; a copy is deleted only while its replacement exists; so has the way back of a restore |
//! | no revision twice | each write gets a higher revision than the dataset's earlier ones |
//! | a lease lasts its TTL | see `clients` |
//! | no check, no step | a command acts without force only on clusters that it has observed, or that were silent |
//!
//! A *dataset* is the keys of one group, and is named by the value of the group's key `dataset`, which travels with every
//! copy. If the operator forces a second owner, or no evidence of the first survives, the new owner gets a new dataset.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use proto::{
    Prefixes,
    etcdserverpb::PutRequest,
    node::{Custody, command::Op},
};

use crate::{
    cluster::{Cluster, GROUPS, State, key, read},
    copy::BUMP,
};

/// A broken rule.
pub type Broken = String;

/// The reason for a change of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Cause {
    /// The cluster that a command has named beside the one that it changes.
    pub other: Option<usize>,
    /// Whether the operator has answered for it: by force or, for a standby, because its source was silent.
    pub is_vouched: bool,
    /// The revision that the command must raise, because it gives up writes.
    pub raises_from: Option<i64>,
    /// The number of disasters when the command began.
    pub disasters: u64,
}

#[derive(Default)]
pub struct Dataset {
    /// The acknowledged value of each key without a lease.
    values: BTreeMap<Bytes, Bytes>,
    highest_revision: i64,
    owner: Option<usize>,
    /// The cluster that has served it last.
    last_owner: usize,
    /// The owner that a disaster has hit. Its next restore continues this dataset.
    heir: Option<usize>,
    /// Whether a disaster has lost writes since the last owner took over.
    is_damaged: bool,
    /// Whether a restore is replacing it in its running owner, whose locks must survive that.
    is_restored_in_place: bool,
    /// The time until which a client may rely on its lock.
    pub locked_until_ms: u64,
    /// The number of times that the lock's holders were disregarded.
    pub epoch: u64,
}

#[derive(Default)]
pub struct Rules {
    pub datasets: Vec<Dataset>,
    /// The number of disasters so far, and its value after the last one of each cluster.
    pub disasters: u64,
    last_disaster: [u64; 3],
    /// Whether a cluster's state comes from a backup, and so may lack the record of a later move.
    pub is_restored: [bool; 3],
    /// Whether a cluster has served each group ever since a command opened it, without a wipe or a restore.
    pub is_intact: [[bool; 2]; 3],
}

impl Rules {
    /// Makes the keys of `group` in the cluster `at` a new dataset.
    pub fn fork(&mut self, at: usize, cluster: &mut Cluster, group: usize, now_ms: u64) {
        // The holder of a lock may renew it in either dataset.
        if let Some(parent) = served(cluster, group, now_ms) {
            self.datasets[parent].epoch += 1;
            self.datasets[parent].locked_until_ms = 0;
        }
        let put = PutRequest {
            key: key(group, "dataset"),
            value: self.datasets.len().to_string().into(),
            ..PutRequest::default()
        };
        cluster.apply(Op::Put(put), now_ms).expect("an owner accepts writes");
        self.datasets.push(Dataset {
            values: values(&cluster.view(), group),
            highest_revision: cluster.view().revision(),
            owner: Some(at),
            last_owner: at,
            ..Dataset::default()
        });
    }

    /// Returns the cluster that serves `dataset`.
    pub fn owner(&self, dataset: usize) -> Option<usize> {
        self.datasets[dataset].owner
    }

    /// Records an acknowledged write of a key without a lease.
    pub fn acknowledge(
        &mut self,
        dataset: usize,
        key: Bytes,
        value: Option<Bytes>,
        revision: i64,
    ) -> Result<(), Broken> {
        let known = &mut self.datasets[dataset];
        if revision <= known.highest_revision {
            return Err(format!("revision {revision} names two states of dataset {dataset}"));
        }
        known.highest_revision = revision;
        match value {
            Some(value) => known.values.insert(key, value),
            None => known.values.remove(&key),
        };
        Ok(())
    }

    /// Records that a wipe, a restore or a stop is about to destroy the state of the cluster `at`.
    pub fn destroy(&mut self, at: usize) {
        self.disasters += 1;
        self.last_disaster[at] = self.disasters;
        self.is_intact[at] = [false; 2];
        for dataset in self.datasets.iter_mut().filter(|dataset| dataset.last_owner == at) {
            dataset.heir = dataset.owner.take().or(dataset.heir);
            dataset.is_damaged = true;
            dataset.is_restored_in_place = false;
        }
    }

    /// Records that the cluster `at` has opened with another cluster's history, so its address no longer stands for the
    /// datasets that it had lost.
    pub fn repurpose(&mut self, at: usize) {
        for dataset in &mut self.datasets {
            dataset.heir.take_if(|heir| *heir == at);
        }
    }

    /// Records that a restore begins to replace the state of the cluster `at`, which it has saved as `way_back`.
    pub fn replace(&mut self, at: usize, way_back: Option<&State>) -> Result<(), Broken> {
        let mut intact = Vec::new();
        for (view, group) in way_back.into_iter().flat_map(|view| [(view, 0), (view, 1)]) {
            let is_own = |number: &usize| {
                let dataset = &self.datasets[*number];
                dataset.owner.or(dataset.heir) == Some(at) && !dataset.is_damaged
            };
            if let Some(number) = dataset_in(view, group).filter(is_own) {
                if values(view, group) != self.datasets[number].values {
                    return Err(format!("the way back lacks acknowledged writes to dataset {number}"));
                }
                intact.push(number);
            }
        }
        self.destroy(at);
        for number in intact {
            self.datasets[number].is_restored_in_place = true;
        }
        Ok(())
    }

    /// Returns whether a disaster has hit one of `clusters` since the command of `cause` began.
    pub fn is_raced(&self, clusters: [usize; 2], cause: &Cause) -> bool {
        clusters
            .iter()
            .any(|cluster| self.last_disaster[*cluster] > cause.disasters)
    }

    /// Checks and takes the datasets of a cluster into which `backup` was just restored, in place of the state `replaced`.
    pub fn restored(
        &mut self,
        at: usize,
        cluster: &mut Cluster,
        backup: &State,
        replaced: Option<&State>,
        now_ms: u64,
    ) -> Result<(), Broken> {
        self.is_restored[at] = true;
        for group in 0..GROUPS.len() {
            let view = cluster.view();
            if let Some(replaced) = replaced {
                check_restored_keys(&view, backup, replaced, group)?;
            }
            match served(cluster, group, now_ms) {
                Some(number) if self.datasets[number].heir == Some(at) => {
                    let dataset = &mut self.datasets[number];
                    // No evidence survives if the lost cluster had raised its own revision.
                    let is_shown = dataset.is_restored_in_place || dataset.highest_revision < backup.revision() + BUMP;
                    if is_shown && view.revision() < dataset.highest_revision {
                        return Err(format!(
                            "cluster {at} will repeat the revisions of dataset {number} up to {}, after a backup at {}",
                            dataset.highest_revision,
                            backup.revision()
                        ));
                    }
                    dataset.take_over(at, &view, group);
                }
                // The backup is older than a move, or another cluster's.
                Some(_) => self.fork(at, cluster, group, now_ms),
                None => {}
            }
        }
        Ok(())
    }

    /// Checks the cluster `at` after a change.
    pub fn check(&mut self, at: usize, cluster: &mut Cluster, cause: &Cause, now_ms: u64) -> Result<(), Broken> {
        let serves = [0, 1].map(|group| served(cluster, group, now_ms));
        for (number, dataset) in self.datasets.iter_mut().enumerate() {
            let former = dataset
                .owner
                .take_if(|owner| *owner == at && !serves.contains(&Some(number)));
            if cluster.view().custody() == Custody::ClosedForRestore {
                dataset.heir = former.or(dataset.heir);
            }
        }
        for (group, number) in serves.into_iter().enumerate() {
            let Some(number) = number.filter(|number| self.owner(*number) != Some(at)) else {
                continue;
            };
            let view = cluster.view();
            self.is_intact[at][group] = true;
            let has_amnesia = self.is_restored[at] || cause.other.is_some_and(|other| self.is_restored[other]);
            let is_vouched = cause.is_vouched || cause.other.is_some_and(|other| self.is_raced([at, other], cause));
            let dataset = &mut self.datasets[number];
            // No evidence survives if the lost cluster had raised its own revision.
            let is_covered = |from: i64| dataset.highest_revision < from + BUMP;
            if cause.raises_from.is_some_and(is_covered) && view.revision() < dataset.highest_revision {
                return Err(format!("cluster {at} will repeat the revisions of dataset {number}"));
            }
            // Only the two clusters that a command names can give it evidence.
            let is_blind = has_amnesia
                && cause
                    .other
                    .is_some_and(|other| ![at, other].contains(&dataset.last_owner));
            match dataset.owner {
                _ if is_vouched || is_blind => self.fork(at, cluster, group, now_ms),
                Some(owner) => {
                    return Err(format!(
                        "clusters {owner} and {at} both accept writes to dataset {number}"
                    ));
                }
                None if dataset.is_damaged => dataset.take_over(at, &view, group),
                None if values(&view, group) == dataset.values => {
                    dataset.owner = Some(at);
                    dataset.last_owner = at;
                    dataset.heir = None;
                }
                None => {
                    return Err(format!(
                        "cluster {at} serves dataset {number} without its acknowledged writes"
                    ));
                }
            }
        }
        Ok(())
    }
}

impl Dataset {
    /// Continues this dataset from a state that a disaster may have taken back. A lost cluster's locks are lost with it.
    fn take_over(&mut self, at: usize, view: &State, group: usize) {
        let keeps_locks = self.is_restored_in_place && self.last_owner == at;
        *self = Self {
            values: values(view, group),
            highest_revision: view.revision(),
            owner: Some(at),
            last_owner: at,
            locked_until_ms: if keeps_locks { self.locked_until_ms } else { 0 },
            epoch: self.epoch + u64::from(!keeps_locks),
            ..Self::default()
        };
    }
}

/// Checks that `view` has the data of `backup` in `group`, or that of `replaced` if those keys had moved in either.
fn check_restored_keys(view: &State, backup: &State, replaced: &State, group: usize) -> Result<(), Broken> {
    let row = |state: &State| {
        let mut moves = state.moved().table().moves.iter();
        moves.find(|moved| moved.prefixes == [GROUPS[group]]).cloned()
    };
    let has_moved = row(replaced).is_some() || row(backup).is_some_and(|moved| moved.is_confirmed);
    let wanted = if has_moved { replaced } else { backup };
    let [found, wanted] = [view, wanted].map(|state| values(&Arc::new(state.with_old_copies()), group));
    if found != wanted {
        return Err(format!("a restore has left {found:?} instead of {wanted:?}"));
    }
    Ok(())
}

/// Returns the dataset in `group` to which `cluster` accepts writes.
pub fn served(cluster: &mut Cluster, group: usize, now_ms: u64) -> Option<usize> {
    if cluster.is_stopped(now_ms) || !cluster.accepts_writes(group, now_ms) {
        return None;
    }
    dataset_in(&cluster.view(), group)
}

fn dataset_in(view: &State, group: usize) -> Option<usize> {
    let name = read(view, &key(group, "dataset")).ok()?.pop()?.value;
    str::from_utf8(&name).ok()?.parse().ok()
}

/// Returns whether `view` has a copy of a dataset in `group`, even if it refuses those keys.
pub fn has_copy(view: &State, group: usize) -> bool {
    view.size_of(&Prefixes::new([key(group, "dataset")])).0 > 0
}

fn values(view: &State, group: usize) -> BTreeMap<Bytes, Bytes> {
    let pairs = read(view, GROUPS[group].as_bytes()).unwrap_or_default().into_iter();
    pairs
        .filter(|pair| pair.lease == 0)
        .map(|pair| (pair.key, pair.value))
        .collect()
}
