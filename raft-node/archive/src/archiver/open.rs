//! The archiver's cache of the timeline that it writes to.

use std::collections::BTreeSet;

use proto::node::RestoreRecord;

use crate::{Error, head::Head, names::SnapshotName, ownership::Claim};

/// The timeline of this member's history.
pub struct Open {
    pub claim: Claim,
    pub head: Head,
    /// Monotonic time at which the head was last read in full.
    pub audited_ms: u64,
    /// Monotonic time at which the head last moved.
    pub moved_ms: u64,
    /// Monotonic time that corresponds to the head's `elapsed_ms`.
    pub elapsed_since_ms: u64,
    /// Whether the member's history no longer continues the head.
    pub is_compacted: bool,
    /// Whether an object must be written even if there are no changes.
    pub is_heartbeat_due: bool,
    /// The peer URLs that the timeline is known to list.
    pub peer_urls: BTreeSet<String>,
    /// The revision of the latest restore that the timeline is known to list, or 0.
    pub restored_at: i64,
}

impl Open {
    pub fn elapsed_ms(&self, monotonic_ms: u64) -> u64 {
        self.head.state.elapsed_ms + monotonic_ms.saturating_sub(self.elapsed_since_ms)
    }

    /// Returns the ID of the timeline and its base snapshot.
    pub fn base(&self) -> Option<(u64, SnapshotName)> {
        Some((self.claim.timeline.id, self.head.base()?))
    }

    /// Records the URLs that the timeline may not list yet.
    pub async fn add_peer_urls(&mut self, urls: Vec<String>) -> Result<(), Error> {
        for url in urls {
            if !self.peer_urls.contains(&url) {
                self.claim.timeline.add_peer_url(&url).await?;
                self.peer_urls.insert(url);
            }
        }
        Ok(())
    }

    /// Records the restores that the timeline may not list yet.
    pub async fn add_restores(&mut self, records: Vec<RestoreRecord>) -> Result<(), Error> {
        for record in records {
            if record.revision > self.restored_at {
                self.claim.timeline.add_restore(&record).await?;
                self.restored_at = record.revision;
            }
        }
        Ok(())
    }

    pub fn needs_new_span(&self) -> bool {
        self.head.defect.is_some() || self.is_compacted
    }
}
