//! Detects that a watch is about to resume in another history than the one it has followed.
//!
//! A cluster that is restored from a backup uses revisions a second time. A watch that resumed at its next revision
//! would skip their events, and never learn which of the delivered ones were undone.

use proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader, WatchCreateRequest};
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::{
    keys::first_key,
    transport::{attempt::Attempt, wire::Wire},
};

/// The history that a watch has followed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Timeline {
    /// 0 if unknown. etcd's gRPC proxy omits it from some responses.
    cluster_id: u64,
    /// The highest revision that the cluster has reported.
    revision: i64,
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

    /// Returns whether the member that confirmed `watch` with `header` has this history.
    pub async fn continues(
        self,
        wire: &Wire,
        watch: &WatchCreateRequest,
        header: &ResponseHeader,
        deadline: Instant,
    ) -> Result<bool, Status> {
        if self.cluster_id != 0 && header.cluster_id != 0 && header.cluster_id != self.cluster_id {
            return Ok(false);
        }
        if header.revision >= self.revision {
            return Ok(true);
        }
        // etcd keeps its ID in a restore, but the member may also just be lagging. A linearizable read tells which.
        let request = RangeRequest {
            key: first_key(watch.key.clone()),
            count_only: true,
            ..Default::default()
        };
        let attempt = Attempt {
            deadline,
            requires_leader: true,
        };
        let response: Response<RangeResponse> = wire.unary("/etcdserverpb.KV/Range", &request, attempt).await?;
        let header = response.into_inner().header;
        Ok(header.is_none_or(|header| header.revision >= self.revision))
    }
}
