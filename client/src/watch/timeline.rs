//! Detects that a watch is about to resume in another history than the one it has followed.
//!
//! A cluster that is restored from a backup, or wiped, uses revisions a second time. A watch that resumed at its next
//! revision would skip their events, and never learn which of the delivered ones were undone.

use proto::{
    HISTORY_KEY, OTHER_HISTORY,
    etcdserverpb::{RangeRequest, ResponseHeader, WatchCreateRequest, kv_client::KvClient},
};
use tokio::time::Instant;
use tonic::{
    Request, Status,
    metadata::{AsciiMetadataValue, MetadataMap},
};

use crate::{keys::first_key, transport::wire::Wire};

/// The history that a watch has followed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Timeline {
    /// 0 if unknown. etcd's gRPC proxy omits it from some responses.
    cluster_id: u64,
    /// The highest revision that the cluster has reported.
    revision: i64,
    /// The last mark that a member has sent in [`HISTORY_KEY`]. etcd sends none.
    mark: Option<AsciiMetadataValue>,
    /// The cluster's revision when it was found to have another history.
    pub replaced_at: Option<i64>,
    /// Whether events that go back in this history are delivered instead of dropped.
    pub keeps_duplicates: bool,
}

impl Timeline {
    pub fn record(&mut self, header: &ResponseHeader) {
        if self.cluster_id == 0 {
            self.cluster_id = header.cluster_id;
        }
        self.revision = self.revision.max(header.revision);
    }

    /// Returns a request that requires a leader, and asks whether the member has this history.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mark = self.mark.clone().unwrap_or(AsciiMetadataValue::from_static("none"));
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert("hasleader", AsciiMetadataValue::from_static("true"));
        metadata.insert(HISTORY_KEY, mark);
        request
    }

    /// Returns whether the member that confirmed `watch` with `header` and `metadata` has this history.
    pub async fn continues(
        &mut self,
        wire: &Wire,
        watch: &WatchCreateRequest,
        (header, metadata): (&ResponseHeader, &MetadataMap),
        deadline: Instant,
    ) -> Result<bool, Status> {
        if self.cluster_id != 0 && header.cluster_id != 0 && header.cluster_id != self.cluster_id {
            return Ok(false);
        }
        if header.revision >= self.revision && self.record_mark(metadata) {
            return Ok(true);
        }
        // The cluster may have kept its ID, but the member may also just be lagging. A linearizable read tells which.
        let mut request = self.request(RangeRequest {
            key: first_key(watch.key.clone()),
            count_only: true,
            ..Default::default()
        });
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        let response = KvClient::new(wire.clone()).range(request).await?;
        let has_revision = (response.get_ref().header).is_none_or(|header| header.revision >= self.revision);
        Ok(has_revision && (self.record_mark(response.metadata()) || self.mark.is_none()))
    }

    /// Records the mark in the `metadata` of a response. Returns `false` if the member lacks the previous one.
    fn record_mark(&mut self, metadata: &MetadataMap) -> bool {
        match metadata.get(HISTORY_KEY) {
            Some(mark) if mark == OTHER_HISTORY => return false,
            Some(mark) => self.mark = Some(mark.clone()),
            None => {}
        }
        true
    }
}
