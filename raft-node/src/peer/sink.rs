//! The events that the peer transport reports to its owner.

use std::{path::PathBuf, time::Duration};

use bytes::Bytes;
use proto::node::PeerFrame;

/// Receives events from the peer thread. Calls must not block, because they would delay heartbeats.
pub trait PeerSink: Send + Sync + 'static {
    /// Delivers a frame from a known member. The frames of one lane arrive in order.
    fn frame(&self, from: u64, frame: PeerFrame);
    /// Signals that all frames received so far have been delivered.
    fn flush_inbox(&self);
    /// Reports that both lanes to `peer` are open.
    fn connected(&self, peer: u64);
    /// Reports that `peer` responded to a ping on `Lane::Urgent` after `time`.
    fn round_trip(&self, peer: u64, time: Duration);
    /// Reports that a dial failed, or that a stream in either direction ended. Queued and in-flight frames may be lost.
    fn unreachable(&self, peer: u64);
    /// Reports that the peer's process has exited: its streams are closed in both directions, and its port refuses
    /// connections.
    fn gone(&self, peer: u64);
    /// Reports that the cluster knows this member with a different data directory. The process must exit with `reason`.
    fn amnesia(&self, reason: String);
    /// Reports that `peer` rejects this member as removed.
    fn removed(&self, peer: u64, reason: String);
    /// Reports that a process which is no peer has greeted this member's ID, and claims to listen at `peer_urls`.
    fn greeted_by_unknown(&self, peer_urls: &[String]);
    /// Delivers a snapshot that has been received, verified and fsynced. The sink now owns its directory.
    fn snapshot_received(&self, from: u64, snapshot: ReceivedSnapshot);
    /// Reports the outcome of `send_snapshot`. The source directory may now be removed.
    fn snapshot_sent(&self, to: u64, ok: bool);
}

/// A checkpoint that has been received completely. Every file has been verified and fsynced.
#[derive(Clone, Debug)]
pub struct ReceivedSnapshot {
    pub index: u64,
    pub term: u64,
    pub directory: PathBuf,
    pub install: Bytes,
}
