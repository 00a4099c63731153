//! Downloads a backup of the cluster as a byte stream.

use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb::{SnapshotRequest, SnapshotResponse, maintenance_client::MaintenanceClient};
use tokio::time::timeout;
use tonic::{Request, Status, Streaming, metadata::MetadataValue};

use crate::{Client, Error, error::from_status};

/// Timeout for receiving each chunk. The timeout is long because a member scans all its keys before it sends the first
/// chunk, at a few million keys per second.
const CHUNK_TIMEOUT: Duration = Duration::from_mins(5);

/// A snapshot download, created by [`Client::snapshot`]. Dropping it cancels the download.
#[derive(Debug)]
pub struct Snapshot {
    chunks: Streaming<SnapshotResponse>,
    bytes_left: Option<u64>,
    version: String,
}

impl Client {
    /// Starts downloading a snapshot from the first member that responds.
    ///
    /// The stream is an etcd database file followed by its SHA-256 checksum. Write the chunks to a file in order, and
    /// restore it with `etcdutl` or `dipperctl`.
    ///
    /// If the member runs Dipper and has a leader, the snapshot includes every write acknowledged before this call.
    /// Otherwise the snapshot holds the member's local state, which may be stale.
    pub async fn snapshot(&self) -> Result<Snapshot, Error> {
        self.download(false).await
    }

    /// Like [`Client::snapshot`], but fails instead of downloading from a member without a leader.
    pub async fn snapshot_with_leader(&self) -> Result<Snapshot, Error> {
        self.download(true).await
    }

    async fn download(&self, requires_leader: bool) -> Result<Snapshot, Error> {
        let chunks = self
            .read(|endpoint, _| async move {
                let mut request = Request::new(SnapshotRequest {});
                if requires_leader {
                    request
                        .metadata_mut()
                        .insert("hasleader", MetadataValue::from_static("true"));
                }
                MaintenanceClient::new(endpoint.wire.clone()).snapshot(request).await
            })
            .await?;
        Ok(Snapshot {
            chunks,
            bytes_left: None,
            version: String::new(),
        })
    }
}

impl Snapshot {
    /// Returns the next chunk, or `None` after the last. Fails if the member sends nothing for 5 minutes.
    pub async fn next(&mut self) -> Option<Result<Bytes, Error>> {
        let chunk = timeout(CHUNK_TIMEOUT, self.chunks.message()).await;
        let timed_out = |_| Status::unavailable("timed out waiting for snapshot data from the member");
        match chunk.map_err(timed_out).and_then(|chunk| chunk) {
            Ok(chunk) => {
                let chunk = chunk?;
                self.bytes_left = Some(chunk.remaining_bytes);
                self.version = chunk.version;
                Some(Ok(chunk.blob))
            }
            Err(status) => Some(Err(from_status(&status))),
        }
    }

    /// Returns the number of bytes remaining, excluding the checksum, or `None` before the first chunk.
    pub fn bytes_left(&self) -> Option<u64> {
        self.bytes_left
    }

    /// Returns the etcd version of the snapshot's format. The string is empty until the first chunk arrives, and always
    /// empty if the server is older than etcd 3.6.
    pub fn version(&self) -> &str {
        &self.version
    }
}
