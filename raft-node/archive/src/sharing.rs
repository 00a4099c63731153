//! Tells an archive with the successive timelines of one cluster from one that several clusters share.
//!
//! A cluster's timelines follow each other, so two that were written at the same time are of two clusters. Members that
//! have lost all data know only their peer URLs, so each timeline also lists those of its members.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::{
    Archive, Error, HEARTBEAT_INTERVAL, Snapshot, Target, Timeline, Until,
    change_object::{self, ChangeObject},
    names,
    timeline::{if_intact, partition_point},
};

/// Time without a new object after which no cluster is taken to write a timeline.
const IDLE_AFTER_MS: u64 = 2 * HEARTBEAT_INTERVAL.as_millis() as u64;

const CHOOSE: &str = "Choose one with `dipperctl snapshot list`, and restore it with `dipperctl restore`";

/// The time during which a timeline was written, in Unix milliseconds by its members' clocks.
#[derive(Clone, Copy, Debug)]
struct Period {
    from_ms: u64,
    to_ms: u64,
}

impl Period {
    /// Returns whether the timeline is still written. One that is dated far in the future does not count until then.
    fn is_active(self, now_ms: u64) -> bool {
        self.to_ms.abs_diff(now_ms) < IDLE_AFTER_MS
    }
}

impl Archive {
    /// Returns the timeline that continues all others, or `None` if the archive is empty. Fails with
    /// [`Error::Missing`] unless the end of every timeline is known, one is the latest by both time and revision, and
    /// it began after the others had ended.
    pub async fn latest_timeline(&self) -> Result<Option<Timeline>, Error> {
        let mut ends = Vec::new();
        for timeline in self.timelines().await? {
            ends.push((timeline.resolve(Until::End).await?, timeline));
        }
        if ends.is_empty() {
            return Ok(None);
        }
        // A clock can be wrong, and a manual restore can go back to an earlier revision, so both must agree.
        let is_latest = |(end, _): &&(Target, Timeline)| {
            let is_earlier = |other: &Target| other.revision < end.revision && other.time_ms < end.time_ms;
            ends.iter().filter(|(other, _)| is_earlier(other)).count() == ends.len() - 1
        };
        let Some((_, latest)) = ends.iter().find(is_latest) else {
            return Err(Error::Missing(format!(
                "it holds several timelines, and none is the latest by both time and revision. {CHOOSE}"
            )));
        };
        let ids = ends.iter().map(|(_, timeline)| timeline.id);
        let others: Vec<_> = ids.filter(|id| *id != latest.id).collect();
        if let Some(other) = latest.concurrent_timeline(&others).await? {
            return Err(Error::Missing(format!(
                "two clusters have written the timelines {:016x} and {other:016x} at the same time. {CHOOSE}, or move \
                 the other cluster's timeline out of the archive",
                latest.id
            )));
        }
        Ok(Some(latest.clone()))
    }

    /// Like [`Self::latest_timeline`], for members at `peer_urls`. Also fails if that timeline lists none of the URLs
    /// while an earlier one does. If none does, the cluster may be coming back at new addresses.
    pub async fn latest_timeline_for(&self, peer_urls: &[String]) -> Result<Option<Timeline>, Error> {
        let Some(latest) = self.latest_timeline().await? else {
            return Ok(None);
        };
        let is_own = |listed: &BTreeSet<String>| peer_urls.iter().any(|url| listed.contains(url));
        let listed = latest.peer_urls().await?;
        if listed.is_empty() || is_own(&listed) {
            return Ok(Some(latest));
        }
        for other in self.timelines().await? {
            let earlier = other.peer_urls().await?;
            // A timeline of 0.6 or earlier lists no URLs, so it may be theirs too.
            if earlier.is_empty() || is_own(&earlier) {
                return Err(Error::Missing(format!(
                    "the latest timeline, {:016x}, was written by members at other peer URLs, and {:016x} may be this \
                     cluster's. {CHOOSE}, or move the other cluster's timeline out of the archive",
                    latest.id, other.id
                )));
            }
        }
        Ok(Some(latest))
    }

    /// Returns a timeline that a cluster is writing at the Unix time `now_ms`.
    pub async fn active_timeline(&self, now_ms: u64) -> Result<Option<u64>, Error> {
        for id in self.timeline_ids().await? {
            let period = self.timeline(id).period().await?;
            if period.is_some_and(|period| period.is_active(now_ms)) {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    /// Like [`Self::active_timeline`], for a member of the cluster `cluster_id` at `peer_urls` that has run since the Unix
    /// time `started_ms`.
    ///
    /// Ignores that cluster's timelines, and those from before a wipe, which may have another cluster ID: they list one
    /// of the URLs, and ended before the member started. Running clusters can have equal URLs, such as `localhost`.
    pub async fn active_timeline_of_others(
        &self,
        cluster_id: u64,
        peer_urls: &[String],
        started_ms: u64,
        now_ms: u64,
    ) -> Result<Option<u64>, Error> {
        let own = self.timelines_of(cluster_id).await?;
        for id in self.timeline_ids().await? {
            if own.iter().any(|timeline| timeline.id == id) {
                continue;
            }
            let timeline = self.timeline(id);
            let Some(period) = timeline.period().await?.filter(|period| period.is_active(now_ms)) else {
                continue;
            };
            let listed = timeline.peer_urls().await?;
            let is_former = period.to_ms <= started_ms && peer_urls.iter().any(|url| listed.contains(url));
            if !is_former {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }
}

impl Timeline {
    /// Returns one of the timelines `others` that was still written after this one had begun.
    pub(crate) async fn concurrent_timeline(&self, others: &[u64]) -> Result<Option<u64>, Error> {
        if others.is_empty() {
            return Ok(None);
        }
        let Some(own) = self.period().await? else {
            return Ok(None);
        };
        for &id in others {
            let period = self.archive.timeline(id).period().await?;
            if period.is_some_and(|other| other.to_ms > own.from_ms) {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    /// Returns whether the cluster `cluster_id` has written this timeline, or began one in the same archive after this
    /// one had ended.
    pub async fn leads_to(&self, cluster_id: u64) -> Result<bool, Error> {
        for own in self.archive.timelines_of(cluster_id).await? {
            if own.id == self.id || own.concurrent_timeline(&[self.id]).await?.is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the timeline with the highest revision among this one and those that began after it had ended. Every
    /// restore continues above the archive, so that is its cluster's latest history.
    pub async fn continuation(&self) -> Result<Self, Error> {
        let mut latest = (self.highest_revision().await?, self.clone());
        for other in self.archive.timelines().await? {
            let revision = other.highest_revision().await?;
            if revision > latest.0 && other.concurrent_timeline(&[self.id]).await?.is_none() {
                latest = (revision, other);
            }
        }
        Ok(latest.1)
    }

    /// Returns whether this timeline began after `other` had ended, and a member of each had the same peer URL.
    pub(crate) async fn succeeds(&self, other: &Self) -> Result<bool, Error> {
        let (Some(own), Some(earlier)) = (self.period().await?, other.period().await?) else {
            return Ok(false);
        };
        Ok(earlier.to_ms <= own.from_ms && !self.peer_urls().await?.is_disjoint(&other.peer_urls().await?))
    }

    /// Returns the last change object after `newest`. It is found by a binary search, so lost objects can make it too early.
    pub(crate) async fn search_last(&self, newest: &Snapshot) -> Result<Option<ChangeObject>, Error> {
        let end = partition_point(newest.name.number, |number| self.exists(number)).await?;
        if_intact(self.read(end.saturating_sub(1)).await)
    }

    /// Returns `None` without a snapshot.
    async fn period(&self) -> Result<Option<Period>, Error> {
        let snapshots = self.snapshots().await?;
        let (Some(first), Some(newest)) = (snapshots.first(), snapshots.last()) else {
            return Ok(None);
        };
        let last = self.search_last(newest).await?;
        let last_ms = last.map_or(0, |last| change_object::newest_ms(&last.state()));
        Ok(Some(Period {
            // The retention may have deleted earlier snapshots.
            from_ms: first.time_ms().saturating_sub(first.name.elapsed_ms),
            to_ms: last_ms.max(newest.time_ms()),
        }))
    }

    /// Returns the peer URLs of the current and former members. 0.6 and earlier record none.
    pub async fn peer_urls(&self) -> Result<BTreeSet<String>, Error> {
        let mut urls = BTreeSet::new();
        for object in self.archive.list(&names::peer_urls(self.id), None).await? {
            let url = self.archive.read(&object.location).await?;
            urls.insert(String::from_utf8_lossy(&url).into_owned());
        }
        Ok(urls)
    }

    /// Adds a URL to [`Self::peer_urls`], unless it is there.
    pub(crate) async fn add_peer_url(&self, url: &str) -> Result<(), Error> {
        let (path, content) = (names::peer_url(self.id, url), Bytes::copy_from_slice(url.as_bytes()));
        self.archive.create(&path, content).await.map(drop)
    }
}
