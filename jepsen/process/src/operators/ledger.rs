//! The acknowledged writes, and the rules for when the cluster may lack one.
//!
//! A missing write needs an [`Excuse`], which only an action of the harness in the same incident can give. Even then it
//! must be in a kept copy, if a disk that held it is still mounted. Knowledge of the disks comes from reads, so a disk may
//! hold more writes than the ledger knows, but never fewer.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use super::gateway::Writes;

/// Time for which a member may not have stored that its last entry is committed: 200 ms, and more on a busy machine.
const TAIL: Duration = Duration::from_secs(1);

/// The known contents of a member's volumes. They travel with snapshots and unmounted volumes.
#[derive(Clone, Default)]
pub struct Disk {
    /// The writes in the member's data.
    pub writes: BTreeSet<u32>,
    /// The writes that it has ever held. The member may have moved them, but the harness has not.
    pub ever: BTreeSet<u32>,
    /// The writes that were the newest, and seen within [`TAIL`], when the member was killed or its volumes were copied.
    pub tails: BTreeSet<u32>,
    /// The newest write, and when it was first seen.
    pub newest: Option<(u32, Instant)>,
    /// The voters, as the member last listed them.
    pub voters: Vec<u64>,
    /// The FORMAT files of the data that `writes` describes.
    pub identity: Vec<Vec<u8>>,
    /// Whether the data is the one for which `--force-new-cluster` was set, or older, and the flag has not been used.
    pub may_be_forced: bool,
}

impl Disk {
    /// Records that the running member holds `writes`.
    pub fn saw(&mut self, writes: impl IntoIterator<Item = u32>) {
        let new: Vec<u32> = writes.into_iter().filter(|write| self.writes.insert(*write)).collect();
        self.newest = new.last().map(|write| (*write, Instant::now())).or(self.newest);
        self.ever.extend(new);
    }

    /// Records a crash. Each entry carries the commit index of the previous write, so only the newest is in doubt.
    pub fn crash(&mut self) {
        let recent = self.newest.filter(|(_, seen)| seen.elapsed() < TAIL);
        self.tails.extend(recent.map(|(write, _)| write));
    }
}

/// The action of the harness that permits the loss of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Excuse {
    QuorumDestroyed,
    UndetectableRollback,
    Recovery,
    OtherCluster,
    ReplacedQuorum,
    Overruled,
}

impl Excuse {
    pub fn describe(self) -> &'static str {
        match self {
            Self::QuorumDestroyed => "a quorum of its copies was destroyed or hidden",
            Self::UndetectableRollback => "a rollback left a quorum that never had it",
            Self::Recovery => "a member without it was forced or recovered",
            Self::OtherCluster => "a second cluster acknowledged it",
            Self::ReplacedQuorum => "a quorum of an earlier membership was brought back",
            Self::Overruled => {
                "a member that the cluster had removed was forced, and gave way when the cluster returned"
            }
        }
    }
}

/// An acknowledged write.
struct Write {
    cluster: u64,
    revision: u64,
    excuse: Option<Excuse>,
}

/// The harness's actions since the cluster was last whole.
#[derive(Default)]
pub struct Incident {
    /// The ID of that cluster.
    pub cluster: u64,
    /// The lowest number of voters that the harness has made possible.
    pub voters_min: usize,
    /// The hosts whose data was destroyed, hidden or rolled back.
    pub harmed: BTreeSet<usize>,
    pub rolled_back: BTreeSet<usize>,
    /// The host of each recovery, and all writes that it has held since.
    pub recoveries: Vec<(usize, BTreeSet<u32>)>,
    /// Whether the rolled-back hosts are a quorum of a membership that the cluster has left.
    pub has_replaced_quorum: bool,
    /// The host on which a member was forced after the cluster had removed it.
    pub forced_after_removal: Option<usize>,
}

/// The acknowledged writes whose loss has not been excused.
#[derive(Default)]
pub struct Ledger {
    writes: BTreeMap<u32, Write>,
    pub incident: Incident,
    /// The highest revision that any cluster has acknowledged.
    pub revision_max: u64,
}

impl Ledger {
    pub fn acknowledge(&mut self, number: u32, cluster: u64, revision: u64) {
        let excuse = self.incident.has_replaced_quorum.then_some(Excuse::ReplacedQuorum);
        let write = Write {
            cluster,
            revision,
            excuse,
        };
        self.revision_max = self.revision_max.max(revision);
        self.writes.insert(number, write);
    }

    /// Records that the harness has destroyed, hidden or rolled back the data of `host`. `held` has the writes that each
    /// possible voter can still contribute.
    pub fn harm(&mut self, host: usize, is_rollback: bool, held: &BTreeMap<usize, BTreeSet<u32>>) {
        let incident = &mut self.incident;
        incident.harmed.insert(host);
        incident.rolled_back.extend(is_rollback.then_some(host));
        let quorum = incident.voters_min / 2 + 1;
        for (number, write) in &mut self.writes {
            let lacking = || {
                held.iter()
                    .filter(|(_, writes)| !writes.contains(number))
                    .map(|(host, _)| host)
            };
            if lacking().filter(|host| incident.harmed.contains(host)).count() >= quorum {
                write.excuse = Some(Excuse::QuorumDestroyed);
            } else if lacking().count() >= quorum && lacking().any(|host| incident.rolled_back.contains(host)) {
                write.excuse.get_or_insert(Excuse::UndetectableRollback);
            }
        }
    }

    /// Returns whether the harness has done enough to take the quorum away.
    pub fn may_need_recovery(&self) -> bool {
        2 * self.incident.harmed.len() >= self.incident.voters_min
    }

    /// Removes and returns the writes that `cluster` lacks, each with its excuse if it has one.
    pub fn take_missing(&mut self, cluster: u64, present: &Writes) -> BTreeMap<u32, Option<Excuse>> {
        let incident = &self.incident;
        let is_missing = |number: &u32, write: &mut Write| present.get(number) != Some(&write.revision);
        let excuse = |number: u32, write: Write| {
            let is_other = write.cluster != cluster && write.cluster != incident.cluster;
            let is_abandoned = incident.recoveries.iter().any(|(_, held)| !held.contains(&number));
            let is_overruled = |(host, held): &(usize, BTreeSet<u32>)| {
                incident.forced_after_removal == Some(*host) && held.contains(&number)
            };
            let overruled = incident
                .recoveries
                .iter()
                .any(is_overruled)
                .then_some(Excuse::Overruled);
            let excuse = is_abandoned.then_some(Excuse::Recovery).or(write.excuse).or(overruled);
            is_other.then_some(Excuse::OtherCluster).or(excuse)
        };
        let missing = self.writes.extract_if(.., is_missing);
        missing.map(|(number, write)| (number, excuse(number, write))).collect()
    }

    /// Ends all excuses, because `cluster` is whole and has every remaining write.
    pub fn begin_incident(&mut self, cluster: u64, voters: usize) {
        self.writes.values_mut().for_each(|write| write.excuse = None);
        self.incident = Incident {
            cluster,
            voters_min: voters,
            ..Incident::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the excuse for losing write 1, after the harms and with the given holders among 3 voters.
    fn excuse(harms: &[(usize, bool)], holders: &[usize]) -> Option<Excuse> {
        let mut ledger = Ledger::default();
        ledger.begin_incident(7, 3);
        ledger.acknowledge(1, 7, 2);
        let held = (0..3).map(|host| (host, holders.contains(&host).then_some(1).into_iter().collect()));
        for (host, is_rollback) in harms {
            ledger.harm(*host, *is_rollback, &held.clone().collect());
        }
        ledger.take_missing(7, &Writes::new())[&1]
    }

    #[test]
    fn loss_is_excused_only_if_a_quorum_lacks_the_write() {
        assert_eq!(excuse(&[(0, false)], &[1]), None);
        assert_eq!(excuse(&[(0, true)], &[1, 2]), None);
        assert_eq!(excuse(&[(0, true), (1, true)], &[1, 2]), None);
        assert_eq!(excuse(&[(0, true)], &[1]), Some(Excuse::UndetectableRollback));
        assert_eq!(excuse(&[(0, false), (1, false)], &[2]), Some(Excuse::QuorumDestroyed));
    }

    #[test]
    fn recovery_excuses_only_writes_that_the_chosen_member_never_held() {
        let mut ledger = Ledger::default();
        ledger.begin_incident(7, 3);
        (1..=3).for_each(|number| ledger.acknowledge(number, 7, 10));
        ledger.incident.recoveries.push((0, [1, 3].into()));
        let missing = ledger.take_missing(7, &[(1, 10)].into());
        assert_eq!(missing, [(2, Some(Excuse::Recovery)), (3, None)].into());
    }
}
