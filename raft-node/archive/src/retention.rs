//! Deletes what is no longer needed to restore the retention period.
//!
//! Age is measured in the timeline's `elapsed_ms`, a sum of monotonic intervals, so no wall clock can cause a deletion.
//! Time during which nothing was archived may be left out of that sum, which only delays deletions.

use std::ops::Range;

use bytes::Bytes;

use crate::{Error, Timeline, names, names::SnapshotName};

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
        let markers = self.archive.list(&names::expiries(self.id), None).await?;
        let paths = markers.into_iter().map(|marker| marker.location);
        self.archive
            .remove(paths.filter(|path| *path < marker).collect())
            .await?;
        Ok(Some(kept.position().revision))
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
