//! Deletes what is no longer needed to restore the retention period.
//!
//! Age is measured in the timeline's `elapsed_ms`, a sum of monotonic intervals, so no wall clock can cause a deletion.
//! Time during which nothing was archived may be left out of that sum, which only delays deletions.

use std::ops::Range;

use crate::{Error, Timeline, names, names::SnapshotName};

/// Number of objects per delete request, which is S3's maximum.
const BATCH: u64 = 1_000;

impl Timeline {
    /// Deletes everything before the newest snapshot whose `elapsed_ms` is at most `expired_ms`, but keeps `base`.
    pub(crate) async fn delete_expired(&self, expired_ms: u64, base: SnapshotName) -> Result<(), Error> {
        let mut expired = self.snapshots().await?;
        let order = |name: &SnapshotName| (name.number, name.position.index);
        let is_kept = |name: &SnapshotName| name.elapsed_ms > expired_ms || order(name) > order(&base);
        let count = expired.iter().take_while(|snapshot| !is_kept(&snapshot.name)).count();
        expired.truncate(count);
        // The newest expired snapshot stays as the base of the oldest restorable state.
        let kept = loop {
            match expired.pop() {
                Some(_) if expired.is_empty() => return Ok(()),
                Some(snapshot) if self.is_continued(&snapshot).await? => break snapshot,
                Some(_) => {}
                None => return Ok(()),
            }
        };
        // The first archive format may have objects that precede its first snapshot.
        let mut first = expired[0].name.number;
        while first > 1 && self.exists(first - 1).await? {
            let end = first;
            first = end.saturating_sub(BATCH).max(1);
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
        Ok(())
    }

    /// Deletes the highest numbers first, so that what remains is still a span.
    async fn delete_objects(&self, mut numbers: Range<u64>) -> Result<(), Error> {
        while !numbers.is_empty() {
            let start = numbers.end.saturating_sub(BATCH).max(numbers.start);
            let paths = (start..numbers.end)
                .rev()
                .map(|number| names::change_object(self.id, number));
            self.archive.remove(paths.collect()).await?;
            numbers.end = start;
        }
        Ok(())
    }
}
