//! Lists the time ranges that can be restored from an archive.

use proto::node::Place;

use crate::{Archive, Error, change_object};

/// A time range without gaps. A cluster can be restored to any point in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// Start of the range, in Unix milliseconds.
    pub from_ms: u64,
    /// Time of the last change in the range, in Unix milliseconds.
    pub to_ms: u64,
    /// First revision that can be restored.
    pub from_revision: i64,
    /// Last revision that can be restored.
    pub to_revision: i64,
    /// Number of snapshots in the range.
    pub snapshots: usize,
}

impl Archive {
    /// Returns a cluster's restorable ranges, oldest first.
    pub async fn spans(&self, cluster: u64) -> Result<Vec<Span>, Error> {
        let numbers = self.list_change_objects(cluster, 0).await?;
        let numbers: Vec<u64> = numbers.into_iter().map(|(number, _)| number).collect();
        let snapshots = self.snapshots(cluster).await?;
        let mut spans: Vec<Span> = Vec::new();
        let mut end = None;
        for snapshot in snapshots {
            let (from, position) = (snapshot.name.number, snapshot.position());
            if let (Some(span), Some(end)) = (spans.last_mut(), end)
                && from <= end
            {
                span.snapshots += 1;
                continue;
            }
            // The range extends as long as the object numbers are consecutive.
            let following = numbers.iter().copied().skip_while(|number| *number < from);
            let consecutive = following
                .zip(from..)
                .take_while(|(number, expected)| number == expected);
            let last = consecutive.last().map(|(number, _)| number);
            end = Some(last.map_or(from, |last| last + 1));
            let (to, to_ms) = match last {
                Some(last) => self.end_of(cluster, last).await?,
                None => (position, 0),
            };
            spans.push(Span {
                from_ms: snapshot.time_ms(),
                to_ms: to_ms.max(snapshot.time_ms()),
                from_revision: position.revision,
                to_revision: to.revision.max(position.revision),
                snapshots: 1,
            });
        }
        Ok(spans)
    }

    async fn end_of(&self, cluster: u64, number: u64) -> Result<(Place, u64), Error> {
        let (object, _) = self.read_change_object(cluster, number).await?;
        let journal = object.entries.last().and_then(|entry| entry.journal.as_ref());
        let time_ms = journal.map_or(0, |journal| journal.time_ms);
        Ok((change_object::end(&object).unwrap_or_default(), time_ms))
    }
}
