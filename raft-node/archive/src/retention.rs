//! Deletes what is no longer needed to restore the retention period.
//!
//! Age is measured in the timeline's `elapsed_ms`, a sum of monotonic intervals, so no wall clock can cause a deletion.
//! Time during which nothing was archived may be left out of that sum, which only delays deletions.
//!
//! An earlier timeline of the cluster expires as a whole, once the current one covers the retention period.

use std::ops::Range;

use bytes::Bytes;
use object_store::ObjectMeta;

use crate::{Error, Timeline, names, names::SnapshotName, timeline::stored_ms};

impl Timeline {
    /// Deletes everything before the newest snapshot whose `elapsed_ms` is at most `expired_ms`, but keeps `base`.
    /// Returns that snapshot's revision, if there was anything to delete.
    pub(crate) async fn delete_expired(&self, expired_ms: u64, base: SnapshotName) -> Result<Option<i64>, Error> {
        let mut expired = self.snapshots().await?;
        let is_kept = |name: &SnapshotName| name.elapsed_ms > expired_ms || name.order() > base.order();
        let count = expired.iter().take_while(|snapshot| !is_kept(&snapshot.name)).count();
        expired.truncate(count);
        // The newest expired snapshot stays as the base of the oldest restorable state.
        let kept = loop {
            match expired.pop() {
                Some(_) if expired.is_empty() => return Ok(None),
                Some(snapshot) if self.is_continued(&snapshot).await? => break snapshot,
                Some(_) => {}
                None => return Ok(None),
            }
        };
        // The marker tells `verify` that the objects are not lost, if this cleanup is still running or is interrupted.
        let marker = names::expiry(self.id, &kept.name);
        // A full storage refuses it, and needs the cleanup all the more.
        drop(self.archive.create(&marker, Bytes::from_static(b"\n")).await);
        // The first archive format may have objects that precede its first snapshot.
        let mut first = expired[0].name.number;
        while first > 1 && self.exists(first - 1).await? {
            let end = first;
            first = end.saturating_sub(self.archive.thresholds.deletes_max).max(1);
            self.delete_objects(first..end).await?;
        }
        // A snapshot goes after its objects, so that a cleanup that is interrupted finds the rest again.
        let ends = expired.iter().skip(1).chain([&kept]).map(|next| next.name.number);
        for (snapshot, end) in expired.iter().zip(ends.collect::<Vec<_>>()) {
            if snapshot.name == base {
                break;
            }
            self.delete_objects(snapshot.name.number..end).await?;
            self.archive.remove(vec![snapshot.path.clone()]).await?;
        }
        // This includes the checksums of uploads that have failed.
        let is_expired = |object: ObjectMeta| {
            let name = SnapshotName::parse(object.location.filename()?)?;
            (name.order() < kept.name.order().min(base.order())).then_some(object.location)
        };
        let checksums = names::checksums(self.id);
        let paths = self.archive.list_unsorted(&checksums, None, is_expired).await?;
        self.archive.remove(paths).await?;
        let markers = self.archive.list(&names::expiries(self.id), None).await?;
        let paths = markers.into_iter().map(|marker| marker.location);
        self.archive
            .remove(paths.filter(|path| *path < marker).collect())
            .await?;
        Ok(Some(kept.position().revision))
    }

    /// Returns the timelines that this one has succeeded, and that nothing has been added to for `retention_ms`. The
    /// caller has checked that this timeline is older than that.
    pub(crate) async fn expired_predecessors(&self, retention_ms: u64) -> Result<Vec<Self>, Error> {
        let mut expired = Vec::new();
        for id in self.archive.timeline_ids().await? {
            let other = self.archive.timeline(id);
            if id == self.id || !self.succeeds(&other).await? || self.archive.exists(&names::lost_writes(id)).await? {
                continue;
            }
            // A cluster at the same URLs whose clock is wrong can look like a predecessor, so the storage must agree.
            if other.last_stored_ms().await?.saturating_add(retention_ms) < self.last_stored_ms().await? {
                expired.push(other);
            }
        }
        Ok(expired)
    }

    /// Returns the storage's time of the newest snapshot, or of a change object after it.
    async fn last_stored_ms(&self) -> Result<u64, Error> {
        let Some(newest) = self.snapshots().await?.pop() else {
            return Ok(0);
        };
        let before = names::change_object(self.id, newest.name.number.saturating_sub(1));
        let prefix = names::changes(self.id);
        let times = self
            .archive
            .list_unsorted(&prefix, Some(&before), |object| Some(stored_ms(&object)));
        Ok(times.await?.into_iter().fold(newest.stored_ms, u64::max))
    }

    /// Deletes the whole timeline. If that is interrupted, the rest still restores, and a later cleanup finds it.
    pub(crate) async fn delete(&self) -> Result<(), Error> {
        if let Some(newest) = self.snapshots().await?.pop() {
            self.delete_expired(u64::MAX, newest.name).await?;
        }
        let objects = self.list_from(0).await?;
        if let (Some(first), Some(last)) = (objects.first(), objects.last()) {
            self.delete_objects(first.number..last.number + 1).await?;
        }
        for prefix in [names::snapshots(self.id), names::root(self.id)] {
            let paths = self
                .archive
                .list_unsorted(&prefix, None, |object| Some(object.location));
            self.archive.remove(paths.await?).await?;
        }
        Ok(())
    }

    /// Returns the [`SnapshotName::order`] before which snapshots and objects have expired, or zeros.
    pub(crate) async fn expired_before(&self) -> Result<(u64, u64), Error> {
        let markers = self.archive.list(&names::expiries(self.id), None).await?;
        let orders = markers
            .iter()
            .filter_map(|marker| names::parse_expiry(&marker.location));
        Ok(orders.max().unwrap_or_default())
    }

    /// Deletes the highest numbers first, so that what remains is still a span.
    async fn delete_objects(&self, mut numbers: Range<u64>) -> Result<(), Error> {
        let count = self.archive.thresholds.deletes_max;
        while !numbers.is_empty() {
            let start = numbers.end.saturating_sub(count).max(numbers.start);
            let paths = (start..numbers.end)
                .rev()
                .map(|number| names::change_object(self.id, number));
            self.archive.remove(paths.collect()).await?;
            numbers.end = start;
        }
        Ok(())
    }
}
