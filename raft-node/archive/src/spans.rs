//! Lists the time ranges that can be restored from a timeline.
//!
//! This takes a few requests per snapshot. It finds the gaps that the archiver has marked, but not an object that was
//! lost or damaged in the middle of an older span: `dipperctl snapshot verify` reads everything.

use crate::{
    Error, Snapshot, Timeline, change_object,
    timeline::{bisect, if_intact},
};

/// A time range without gaps. A cluster can be restored to any point in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// Start of the range, in Unix milliseconds.
    pub from_ms: u64,
    /// End of the range, in Unix milliseconds.
    pub to_ms: u64,
    /// First revision that can be restored.
    pub from_revision: i64,
    /// Last revision that can be restored.
    pub to_revision: i64,
    /// Number of snapshots in the range.
    pub snapshots: usize,
}

impl Timeline {
    /// Returns the restorable ranges, oldest first.
    pub async fn spans(&self) -> Result<Vec<Span>, Error> {
        let snapshots = self.snapshots().await?;
        let (mut spans, mut first) = (Vec::new(), 0);
        for (position, snapshot) in snapshots.iter().enumerate() {
            let from = snapshot.name.number;
            let end = if let Some(next) = snapshots.get(position + 1).map(|next| next.name.number) {
                if next == from || self.exists(next - 1).await? {
                    continue;
                }
                bisect(from, next - 1, |number| self.exists(number)).await?
            } else {
                let listed = self.list_from(from).await?;
                let consecutive = listed.iter().zip(from..).take_while(|(listed, n)| listed.number == *n);
                from + consecutive.count() as u64
            };
            spans.push(self.span(&snapshots[first..=position], end).await?);
            first = position + 1;
        }
        Ok(spans)
    }

    /// Returns the span that has `snapshots`, and whose objects end before number `end`.
    async fn span(&self, snapshots: &[Snapshot], end: u64) -> Result<Span, Error> {
        let (oldest, newest) = (&snapshots[0], &snapshots[snapshots.len() - 1]);
        let mut span = Span {
            from_ms: oldest.time_ms(),
            to_ms: newest.time_ms(),
            from_revision: oldest.position().revision,
            to_revision: newest.position().revision,
            snapshots: snapshots.len(),
        };
        for number in (newest.name.number..end).rev() {
            if let Some(object) = if_intact(self.read(number).await)? {
                span.to_ms = span.to_ms.max(change_object::newest_ms(&object.state()));
                span.to_revision = span.to_revision.max(object.to().revision);
                break;
            }
        }
        Ok(span)
    }
}
