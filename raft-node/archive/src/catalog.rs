//! Finds the timelines of an archive.

use proto::node::Place;

use crate::{Archive, Error, Identities, Incarnation, Snapshot, Timeline, names, ownership::Claim};

impl Archive {
    /// Returns a handle to a timeline, which may be empty. The ID of a cluster's first timeline is its cluster ID.
    pub fn timeline(&self, id: u64) -> Timeline {
        Timeline {
            archive: self.clone(),
            id,
            identities: Identities::default(),
        }
    }

    /// Returns the timelines that hold data. One that has lost its snapshots counts, so that no caller mistakes an older
    /// timeline for the newest.
    pub async fn timelines(&self) -> Result<Vec<Timeline>, Error> {
        let mut found = Vec::new();
        for id in self.timeline_ids().await? {
            let timeline = self.timeline(id);
            if !timeline.snapshots().await?.is_empty()
                || (!timeline.list_from(0).await?.is_empty() && !kv::mutants::is("timelines-need-a-snapshot"))
            {
                found.push(timeline);
            }
        }
        Ok(found)
    }

    /// Returns the number of timelines that were claimed, but hold nothing yet.
    pub async fn empty_timelines(&self) -> Result<usize, Error> {
        let claimed = self.timeline_ids().await?.len();
        Ok(claimed.saturating_sub(self.timelines().await?.len()))
    }

    /// Returns the timelines of one cluster ID that have a snapshot, newest first. A cluster that was wiped or restored
    /// twice has several, and only their content tells which one is a running cluster's.
    pub async fn timelines_of(&self, cluster_id: u64) -> Result<Vec<Timeline>, Error> {
        let mut found = Vec::new();
        for claim in Claim::list(self, cluster_id).await? {
            if !claim.timeline.snapshots().await?.is_empty() {
                found.push(claim.timeline);
            }
        }
        Ok(found)
    }

    /// Returns the last position of the newest timeline that the member with `incarnation` belongs to. This takes few
    /// requests, and needs no private key.
    pub async fn own_end(&self, cluster_id: u64, incarnation: Incarnation) -> Result<Option<Place>, Error> {
        let claims = Claim::list(self, cluster_id).await?;
        let Some(own) = claims.iter().find(|claim| claim.is_owned_by(&[incarnation])) else {
            return Ok(None);
        };
        let Some(newest) = own.timeline.snapshots().await?.pop() else {
            return Ok(None);
        };
        let last = own.timeline.search_last(&newest).await?;
        let ends = last.map(|object| object.to()).into_iter().chain([newest.position()]);
        Ok(ends.max_by_key(|place| place.index))
    }

    /// Returns whether the newest snapshot of any timeline is encrypted.
    pub(crate) async fn has_encrypted_timeline(&self) -> Result<bool, Error> {
        for id in self.timeline_ids().await? {
            if self
                .timeline(id)
                .snapshots()
                .await?
                .last()
                .is_some_and(Snapshot::is_encrypted)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(crate) async fn timeline_ids(&self) -> Result<Vec<u64>, Error> {
        let names = self.directories().await?;
        let mut ids: Vec<u64> = names.iter().filter_map(|name| names::timeline(name)).collect();
        ids.sort_unstable();
        Ok(ids)
    }
}
