//! Finds or creates the timeline of a cluster's history.
//!
//! A cluster ID does not identify a history: a wiped cluster with the same flags has the same ID, and so do two restores
//! of one snapshot. Their data directories have different incarnations, though, so a timeline lists the incarnations
//! that own it. Incarnations survive `--force-new-cluster` and copied disks. For those cases the member also compares the
//! last archived entry with its own history.

use std::collections::BTreeSet;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use proto::node::TimelineClaim;

use crate::{
    Archive, Compacted, Error, Incarnation, Source, Timeline,
    change_object::{self, journal_digest},
    head::Head,
    names,
    timeline::if_intact,
};

/// How the end of a timeline relates to a member's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The last archived entry is in the member's history.
    Same,
    /// The timeline ends with a snapshot, or before what the member still has, so nothing can be compared.
    Unknown,
    /// The timeline ends after the member's position. It is of another history, unless the member lags.
    Ahead,
    Different,
}

/// Compares the end of a timeline with the member's history.
pub async fn relation(head: &Head, source: &impl Source) -> Relation {
    let (to, own) = (head.to(), source.position());
    if to.index.max(head.snapshot_index) > own.index {
        return Relation::Ahead;
    }
    if to.revision > own.revision {
        return Relation::Different;
    }
    let (compared, digest) = match head.state.before_alarms {
        Some(position) => (position, &head.state.before_alarms_digest),
        None => (to, &head.state.journal_digest),
    };
    if digest.is_empty() {
        return Relation::Unknown;
    }
    match source.journal_at(compared).await {
        Ok(Some(journal)) if journal_digest(&journal) == *digest => Relation::Same,
        Ok(_) => Relation::Different,
        Err(Compacted) => Relation::Unknown,
    }
}

/// A timeline with what is known about its owners.
#[derive(Clone, Debug)]
pub struct Claim {
    pub timeline: Timeline,
    /// `None` if the timeline is not claimed, as in the first archive format.
    pub generation: Option<u64>,
    owners: BTreeSet<Incarnation>,
}

impl Claim {
    /// Reads the claims of all timelines that may belong to `cluster_id`, newest first.
    pub async fn list(archive: &Archive, cluster_id: u64) -> Result<Vec<Self>, Error> {
        let mut claims = Vec::new();
        for id in archive.timeline_ids().await? {
            let stored = if_intact(archive.read(&names::claim(id)).await)?;
            let claim = stored.clone().and_then(change_object::decode::<TimelineClaim>);
            let claim = claim.map(|(claim, _)| claim);
            if claim.as_ref().is_some_and(|claim| claim.cluster_id != cluster_id) {
                continue;
            }
            // Each owner also has an object of its own, so a lost or damaged claim does not orphan the timeline.
            let listed = archive.list(&names::owners(id), None).await?;
            let mut owners: BTreeSet<_> = listed.iter().filter_map(|o| names::parse_owner(&o.location)).collect();
            let founders = claim.iter().flat_map(|claim| &claim.owners);
            owners.extend(founders.filter_map(|owner| Incarnation::try_from(&owner[..]).ok()));
            let is_claimed = stored.is_some() || !owners.is_empty();
            if is_claimed || id == cluster_id {
                claims.push(Self {
                    timeline: archive.timeline(id),
                    generation: is_claimed.then(|| claim.map_or(0, |claim| claim.generation)),
                    owners,
                });
            }
        }
        claims.sort_by_key(|claim| std::cmp::Reverse(claim.generation));
        Ok(claims)
    }

    pub fn is_owned_by(&self, incarnations: &[Incarnation]) -> bool {
        incarnations.iter().any(|own| self.owners.contains(own))
    }

    /// Claims a timeline that is not among `existing`. The first one is named after the cluster ID.
    pub async fn create(
        archive: &Archive,
        cluster_id: u64,
        existing: &[Self],
        incarnations: &[Incarnation],
    ) -> Result<Self, Error> {
        let is_first_free = match existing.iter().find(|claim| claim.timeline.id == cluster_id) {
            Some(claim) => claim.generation.is_none() && claim.timeline.snapshots().await?.is_empty(),
            None => true,
        };
        let mut generation = existing.iter().filter_map(|claim| claim.generation).max().unwrap_or(0) + 1;
        while existing
            .iter()
            .any(|c| c.timeline.id == derived_id(cluster_id, generation))
        {
            generation += 1;
        }
        let id = if is_first_free {
            cluster_id
        } else {
            derived_id(cluster_id, generation)
        };
        Self::take(archive.timeline(id), cluster_id, generation, incarnations).await
    }

    /// Claims `timeline`. Fails with [`Error::Conflict`] if it is already claimed.
    pub async fn take(
        timeline: Timeline,
        cluster_id: u64,
        generation: u64,
        incarnations: &[Incarnation],
    ) -> Result<Self, Error> {
        let claim = TimelineClaim {
            cluster_id,
            generation,
            owners: incarnations.iter().map(|own| Bytes::copy_from_slice(own)).collect(),
        };
        let (bytes, _) = change_object::encode(&claim);
        if !timeline.archive.create(&names::claim(timeline.id), bytes).await? {
            return Err(Error::Conflict);
        }
        Ok(Self {
            timeline,
            generation: Some(generation),
            owners: BTreeSet::new(),
        })
    }

    /// Records the incarnations that are not owners yet, so that the timeline outlives its founders.
    pub async fn add_owners(&mut self, incarnations: &[Incarnation]) -> Result<(), Error> {
        for owner in incarnations {
            if !self.owners.contains(owner) {
                let path = names::owner(self.timeline.id, owner);
                self.timeline.archive.create(&path, Bytes::from_static(b"\n")).await?;
                self.owners.insert(*owner);
            }
        }
        Ok(())
    }
}

/// Returns the ID of a later timeline. It is not random, so two members that both act as leader claim the same one.
fn derived_id(cluster_id: u64, generation: u64) -> u64 {
    let hash = digest(&SHA256, &[cluster_id.to_be_bytes(), generation.to_be_bytes()].concat());
    hash.as_ref()[..8].iter().fold(0, |id, byte| id << 8 | u64::from(*byte))
}
