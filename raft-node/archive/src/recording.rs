//! Writes a small archive from outside the cluster: one snapshot, and the changes after it.

use proto::node::ArchivedEntry;

use crate::{Archive, Error, Export, Recipients, Timeline, head::Head, names::SnapshotName, ownership::Claim};

/// A new timeline with a single writer. Each object is read back before the call that wrote it returns.
pub struct Recording {
    timeline: Timeline,
    head: Head,
    recipients: Option<Recipients>,
}

impl Recording {
    /// Starts the timeline of the cluster `cluster_id` in an empty `archive`. It needs an [`Self::append`] before it can be
    /// restored.
    pub async fn begin(
        archive: &Archive,
        cluster_id: u64,
        peer_urls: &[String],
        export: Export,
        recipients: Option<Recipients>,
    ) -> Result<Self, Error> {
        let timeline = Claim::create(archive, cluster_id, &[], &[]).await?.timeline;
        for url in peer_urls {
            timeline.add_peer_url(url).await?;
        }
        let mut head = Head::read(&timeline, None).await?;
        let name = SnapshotName {
            number: head.span_number(),
            position: export.position,
            time_ms: export.time_ms,
            elapsed_ms: 0,
            is_encrypted: recipients.is_some(),
        };
        let snapshot = timeline.upload((name, 0), export, recipients.as_ref()).await?;
        head.start_span(&snapshot, recipients.as_ref().map_or(0, Recipients::fingerprint));
        Ok(Self {
            timeline,
            head,
            recipients,
        })
    }

    /// Appends the next `entries`, which may be none, at the Unix time `now_ms`. `is_complete` says that the cluster has
    /// no later changes.
    pub async fn append(&mut self, entries: Vec<ArchivedEntry>, now_ms: u64, is_complete: bool) -> Result<(), Error> {
        let number = self.head.next;
        let append = self
            .head
            .append(&self.timeline, entries, self.recipients.as_ref(), |state| {
                state.written_ms = now_ms;
                state.complete_ms = if is_complete { now_ms } else { 0 };
            });
        append.await?;
        self.timeline.read(number).await.map(drop)
    }

    /// Returns the log index at which the timeline ends.
    pub fn last_index(&self) -> u64 {
        self.head.to().index
    }
}
