//! State shared between the driver and the peer thread for one peer: a frame queue per lane (connection class), and
//! counters.
//!
//! A queue is open only while its lane is connected. A frame for a disconnected peer would be stale by the time the
//! peer reconnects, so the frame is dropped immediately and the caller gets [`Sent::Dropped`]. Queues are bounded in
//! bytes because frames range from tiny heartbeats to appends of 1 MiB.
//!
//! ```text
//!   push ... push, flush    the raft thread, once per iteration: writes a small batch if the socket is ready
//!        \---- the rest ->  the lane's task (`outbound`), which waits for the socket; while it writes, flush leaves
//!                           everything to it, so that frames are never interleaved
//! ```
//! The direct write exists because waking the task for every batch costs more than the write. With TLS the task always
//! writes, because the TLS session cannot be shared. No lock is held across an await.
//!
//! `outbound` dials and detects dead connections.

use std::{
    collections::VecDeque,
    net::IpAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use api::status::{LongHistogram, SlowHistogram};
use bytes::{Buf, BytesMut};
use prost::Message;
use proto::node::{Lane, PeerFrame, Welcome};
use tokio::{
    net::tcp::OwnedWriteHalf,
    sync::{Notify, watch},
};

use super::{
    frame::{self, HEADER_BYTES},
    resolver::Resolver,
    route::Route,
};
use crate::limits;

/// A member's id and its peer URLs (`http://host:port`).
pub type PeerUrls = (u64, Vec<String>);

/// Number of buckets in [`RoundTrips`]: 0.1 ms doubling up to 3.3 s, as in etcd, plus an overflow bucket.
pub const RTT_BUCKETS: usize = 17;

/// The result of queueing a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Sent {
    /// The frame is queued. If it is lost later, `PeerSink::unreachable` is called.
    Queued,
    /// The frame was dropped: the peer is disconnected, its queue is full, or the frame is too long.
    Dropped,
}

/// A histogram of ping round-trip times.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoundTrips {
    pub last: Option<Duration>,
    pub sum: Duration,
    /// Counts per bucket, not cumulative. The upper bound of bucket n is 0.1 ms * 2^n.
    pub buckets: [u64; RTT_BUCKETS],
}

/// Counters for one peer.
#[derive(Clone, Debug, Default)]
pub struct PeerCounts {
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// Failed dials and closed outbound streams.
    pub send_failures: u64,
    /// Streams from the peer that ended with an error.
    pub receive_failures: u64,
    /// Frames that were not sent.
    pub drops: u64,
    pub queued_bytes: u64,
    pub round_trips: RoundTrips,
    /// Both lanes to the peer are open.
    pub connected: bool,
    /// The address of a second process that is dialling with the peer's ID.
    pub duplicate: Option<IpAddr>,
    /// Number of established streams that have since closed.
    pub disconnects: u64,
    pub snapshots_sent: u64,
    pub snapshots_failed: u64,
    pub snapshots_received: u64,
    pub snapshot_receive_failures: u64,
    /// Snapshot bytes received, including those of incomplete transfers.
    pub snapshot_received_bytes: u64,
    /// Durations of completed transfers.
    pub snapshot_sends: LongHistogram,
    pub snapshot_receives: LongHistogram,
    /// Durations of the fsyncs of received snapshot files.
    pub snapshot_syncs: SlowHistogram,
}

/// The frame queues, connection state and counters for one peer.
pub(super) struct Link {
    pub id: u64,
    /// The peer's URLs and processes. The lanes' tasks watch it.
    pub route: watch::Sender<Route>,
    pub resolver: Resolver,
    frame_bytes_max: usize,
    urgent: Queue,
    bulk: Queue,
    removed: AtomicBool,
    /// Whether this member is shutting down. If so, a closed lane is not redialled immediately.
    is_finishing: AtomicBool,
    /// Whether the last dial got "connection refused".
    was_dial_refused: AtomicBool,
    /// Number of open streams from the peer.
    accepted: AtomicU32,
    /// When both lanes became open.
    connected_at: Mutex<Option<Instant>>,
    /// The newest cluster version that the peer supports, or 0 before the first handshake.
    version: AtomicU32,
    /// The version at which the peer holds the cluster, or else `version`.
    allowed_version: AtomicU32,
    /// Whether the process that last accepted a dial is configured with this member's join secret.
    pub shares_secret: AtomicBool,
    /// The latest round-trip time on the urgent lane in microseconds, or 0 before the first pong. Connection timeouts
    /// must allow for queueing, so they use this sample and not the replica's estimate, which is a minimum.
    pub round_trip_us: AtomicU64,
    counts: Mutex<PeerCounts>,
    // Bytes sent to the peer. This is updated for every frame, so it is an atomic rather than behind the lock.
    sent_bytes: AtomicU64,
    received_bytes: AtomicU64,
    drops: AtomicU64,
}

impl Link {
    pub fn new((id, urls): PeerUrls, urgent_bytes_max: usize, bulk_bytes_max: usize, frame_bytes_max: usize) -> Link {
        Link {
            id,
            route: watch::Sender::new(Route::new(urls)),
            resolver: Resolver::default(),
            frame_bytes_max,
            urgent: Queue::new(urgent_bytes_max),
            bulk: Queue::new(bulk_bytes_max),
            removed: AtomicBool::new(false),
            is_finishing: AtomicBool::new(false),
            was_dial_refused: AtomicBool::new(false),
            accepted: AtomicU32::new(0),
            connected_at: Mutex::default(),
            version: AtomicU32::new(0),
            allowed_version: AtomicU32::new(0),
            shares_secret: AtomicBool::new(false),
            round_trip_us: AtomicU64::new(0),
            counts: Mutex::default(),
            sent_bytes: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            drops: AtomicU64::new(0),
        }
    }

    /// Applies `change` to the route. If it returns `true`, there is something new to try, so the dial backoff ends.
    pub fn reroute(&self, change: impl FnOnce(&mut Route) -> bool) {
        if self.route.send_if_modified(change) {
            self.urgent.heard.notify_one();
            self.bulk.heard.notify_one();
        }
    }

    /// Records that a lane has opened. Returns whether both are now open.
    pub fn opened(&self) -> bool {
        let are_open = self.is_connected();
        if are_open {
            *self.connected_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
        }
        are_open
    }

    /// Returns how long both lanes have been open.
    pub fn connected_for(&self) -> Option<Duration> {
        let at = *self.connected_at.lock().unwrap_or_else(PoisonError::into_inner);
        at.filter(|_| self.is_connected()).map(|at| at.elapsed())
    }

    /// Records whether the last dial got "connection refused".
    pub fn set_dial_refused(&self, is_closed: bool) {
        self.was_dial_refused.store(is_closed, Ordering::Relaxed);
    }

    /// Registers an open inbound stream from the peer. The stream is counted until the returned guard is dropped.
    pub fn accept(self: &Arc<Self>) -> Accepted {
        self.accepted.fetch_add(1, Ordering::Relaxed);
        Accepted(Arc::clone(self))
    }

    /// Returns whether the peer's process has exited: the last dial was refused and no inbound stream is open. A
    /// network failure would instead leave a stream open or make the dial time out.
    pub fn is_gone(&self) -> bool {
        self.was_dial_refused.load(Ordering::Relaxed) && self.accepted.load(Ordering::Relaxed) == 0
    }

    /// Records the cluster versions of the peer's Welcome.
    pub fn set_versions(&self, welcome: &Welcome) {
        // The first release reports no version.
        let supported = welcome.version.max(1);
        let allowed = if welcome.held_version == 0 {
            supported
        } else {
            welcome.held_version
        };
        self.version.store(supported, Ordering::Relaxed);
        self.allowed_version.store(allowed, Ordering::Relaxed);
    }

    /// Returns the newest cluster version that the peer allows, or 0 while it is disconnected.
    pub fn allowed_version(&self) -> u32 {
        if self.is_connected() {
            self.allowed_version.load(Ordering::Relaxed)
        } else {
            0
        }
    }

    /// Returns the version that the peer supported at the last handshake, or 0 if there was none.
    pub fn last_version(&self) -> u32 {
        self.version.load(Ordering::Relaxed)
    }

    /// Queues a frame or drops it; never waits.
    pub fn push(&self, lane: Lane, frame: PeerFrame) -> Sent {
        let bytes = HEADER_BYTES + frame.encoded_len();
        let fits = bytes <= HEADER_BYTES + self.frame_bytes_max;
        if fits && self.queue(lane).is_some_and(|queue| queue.push(frame, bytes)) {
            return Sent::Queued;
        }
        self.drops.fetch_add(1, Ordering::Relaxed);
        Sent::Dropped
    }

    /// Writes as many queued frames as possible without blocking. The lanes' tasks write the rest.
    pub fn flush(&self) {
        for queue in [&self.urgent, &self.bulk] {
            let sent = queue.flush();
            if sent > 0 {
                self.count_sent(sent);
            }
        }
    }

    /// Returns the lane's queue. The snapshot lane has none.
    pub fn queue(&self, lane: Lane) -> Option<&Queue> {
        match lane {
            Lane::Urgent => Some(&self.urgent),
            Lane::Bulk => Some(&self.bulk),
            Lane::Snapshot => None,
        }
    }

    pub fn is_connected(&self) -> bool {
        self.urgent.gate() == Gate::Open && self.bulk.gate() == Gate::Open
    }

    /// Makes the queues reject new frames, and closes each queue once its remaining frames are sent.
    pub fn finish(&self) {
        self.is_finishing.store(true, Ordering::Relaxed);
        self.urgent.finish();
        self.bulk.finish();
    }

    pub fn is_finishing(&self) -> bool {
        self.is_finishing.load(Ordering::Relaxed)
    }

    pub fn is_closed(&self) -> bool {
        self.urgent.gate() == Gate::Closed && self.bulk.gate() == Gate::Closed
    }

    /// Marks the peer as removed, which closes its queues permanently and ends its streams.
    pub fn remove(&self) {
        self.removed.store(true, Ordering::Release);
        self.close(Lane::Urgent);
        self.close(Lane::Bulk);
    }

    pub fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Acquire)
    }

    /// Closes a lane's queue and drops what is in it.
    pub fn close(&self, lane: Lane) {
        let lost = self.queue(lane).map_or(0, Queue::close);
        self.drops.fetch_add(lost, Ordering::Relaxed);
    }

    pub fn count(&self, change: impl FnOnce(&mut PeerCounts)) {
        change(&mut self.counts.lock().unwrap_or_else(PoisonError::into_inner));
    }

    pub fn count_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub fn count_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub fn counts(&self) -> PeerCounts {
        let counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let duplicate = self.route.borrow().duplicate(Instant::now().into());
        PeerCounts {
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed),
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            drops: self.drops.load(Ordering::Relaxed),
            queued_bytes: (self.urgent.bytes() + self.bulk.bytes()) as u64,
            connected: self.is_connected(),
            duplicate,
            ..counts
        }
    }
}

/// A guard that represents one open inbound stream from a peer.
pub(super) struct Accepted(Arc<Link>);

impl Drop for Accepted {
    fn drop(&mut self) {
        self.0.accepted.fetch_sub(1, Ordering::Relaxed);
    }
}

impl RoundTrips {
    /// Records one round trip.
    pub fn observe(&mut self, took: Duration) {
        let units = took.as_micros().div_ceil(100).max(1);
        // The smallest n with 2^n >= units.
        let bucket = (units - 1).bit_width() as usize;
        self.buckets[bucket.min(RTT_BUCKETS - 1)] += 1;
        self.sum += took;
        self.last = Some(took);
    }
}

/// The send queue of one connection to a peer.
pub(super) struct Queue {
    bytes_max: usize,
    waiting: Mutex<Waiting>,
    pushed: Notify,
    /// Notified to end the dial backoff early, when the peer has connected to this member or its URLs have changed.
    pub heard: Notify,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Gate {
    #[default]
    Closed,
    Open,
    /// Accepts no new frames, and closes once the queued ones are sent.
    Closing,
}

#[derive(Default)]
struct Waiting {
    gate: Gate,
    socket: Option<Arc<OwnedWriteHalf>>,
    frames: VecDeque<PeerFrame>,
    /// Encoded bytes left over from a partial write.
    unsent: BytesMut,
    /// Total size of `frames`, `unsent`, and frames that were taken but not yet written.
    bytes: usize,
    /// Whether the lane's task is writing. While it is, `flush` must not write to the socket.
    is_taken: bool,
}

impl Waiting {
    fn is_empty(&self) -> bool {
        self.frames.is_empty() && self.unsent.is_empty()
    }

    fn take(&mut self) -> Taken {
        self.is_taken = true;
        (std::mem::take(&mut self.frames), std::mem::take(&mut self.unsent))
    }
}

/// Frames to write, and the leftover of a partial write, which must be written first.
pub(super) type Taken = (VecDeque<PeerFrame>, BytesMut);

impl Queue {
    fn new(bytes_max: usize) -> Queue {
        Queue {
            bytes_max,
            waiting: Mutex::default(),
            pushed: Notify::new(),
            heard: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, frame: PeerFrame, bytes: usize) -> bool {
        let mut waiting = self.lock();
        // An empty queue accepts any frame, so that a frame larger than `bytes_max` can still be sent.
        let full = waiting.bytes > 0 && waiting.bytes + bytes > self.bytes_max;
        if waiting.gate != Gate::Open || full {
            return false;
        }
        waiting.bytes += bytes;
        waiting.frames.push_back(frame);
        true
    }

    fn flush(&self) -> usize {
        let mut waiting = self.lock();
        if waiting.is_taken || waiting.is_empty() {
            return 0;
        }
        let mut sent = 0;
        if waiting.bytes <= limits::PEER_DIRECT_WRITE_BYTES
            && let Some(socket) = waiting.socket.clone()
        {
            while let Some(next) = waiting.frames.pop_front() {
                frame::put(&mut waiting.unsent, &next);
            }
            // Ignore socket errors here. The lane's task detects and reports them.
            sent = socket.try_write(&waiting.unsent).unwrap_or(0);
            waiting.unsent.advance(sent);
            waiting.bytes -= sent;
        }
        if !waiting.is_empty() {
            self.pushed.notify_one();
        }
        sent
    }

    // Returns the queued bytes. Accessors like this release the lock before returning, so that two locks are never held
    // together.
    fn bytes(&self) -> usize {
        self.lock().bytes
    }

    fn gate(&self) -> Gate {
        self.lock().gate
    }

    /// Opens the queue. If `socket` is given, `flush` writes to it directly.
    pub fn open(&self, socket: Option<Arc<OwnedWriteHalf>>) {
        let mut waiting = self.lock();
        (waiting.gate, waiting.socket) = (Gate::Open, socket);
    }

    /// Drops the queue's reference to the socket. Call it once the queue is closing and all frames are written.
    pub fn hang_up(&self) {
        self.lock().socket = None;
    }

    fn finish(&self) {
        let mut waiting = self.lock();
        if waiting.gate == Gate::Open {
            waiting.gate = Gate::Closing;
            self.pushed.notify_one();
        }
    }

    fn close(&self) -> u64 {
        let mut waiting = self.lock();
        let lost = waiting.frames.len() as u64;
        *waiting = Waiting::default();
        lost
    }

    /// Waits for frames and takes them all. The frames count towards the queue's size until [`Queue::written`] is
    /// called. Only the caller may write to the socket until it calls `next` again. Returns `None` once the queue is
    /// closing and empty.
    pub async fn next(&self) -> Option<Taken> {
        loop {
            {
                let mut waiting = self.lock();
                if !waiting.is_empty() {
                    return Some(waiting.take());
                }
                waiting.is_taken = false;
                if waiting.gate == Gate::Closing {
                    return None;
                }
            }
            self.pushed.notified().await;
        }
    }

    /// Like [`Self::next`], but does not wait for frames. The lane's task calls it to get exclusive use of the socket
    /// before sending a ping.
    pub fn take(&self) -> Taken {
        self.lock().take()
    }

    pub fn written(&self, bytes: usize) {
        let mut waiting = self.lock();
        waiting.bytes = waiting.bytes.saturating_sub(bytes);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proto::node::peer_frame::Body;

    use super::*;

    fn append(bytes: usize) -> PeerFrame {
        PeerFrame::from(Body::Raft(vec![0; bytes].into()))
    }

    #[test]
    fn queue_drops_frames_when_full_or_disconnected() {
        let link = Link::new((2, Vec::new()), 100, 1000, 2000);
        assert_eq!(link.push(Lane::Bulk, append(10)), Sent::Dropped);
        link.queue(Lane::Bulk).unwrap().lock().gate = Gate::Open;
        link.queue(Lane::Urgent).unwrap().lock().gate = Gate::Open;
        let queued = (0..20)
            .filter(|_| link.push(Lane::Bulk, append(100)) == Sent::Queued)
            .count();
        assert_eq!(queued, 9);
        assert_eq!(link.push(Lane::Urgent, append(10)), Sent::Queued);
        assert_eq!(link.counts().drops, 12);
        link.close(Lane::Bulk);
        assert_eq!(link.counts().drops, 21);
        assert_eq!(link.push(Lane::Bulk, append(10)), Sent::Dropped);
    }

    #[test]
    fn empty_queue_accepts_a_frame_above_queue_capacity_but_not_above_max_frame_size() {
        let link = Link::new((2, Vec::new()), 100, 100, 2000);
        link.queue(Lane::Bulk).unwrap().lock().gate = Gate::Open;
        assert_eq!(link.push(Lane::Bulk, append(3000)), Sent::Dropped);
        assert_eq!(link.push(Lane::Bulk, append(1000)), Sent::Queued);
        assert_eq!(link.push(Lane::Bulk, append(1)), Sent::Dropped);
    }

    #[test]
    fn round_trip_histogram_buckets_match_etcd() {
        let mut trips = RoundTrips::default();
        for micros in [1, 100, 101, 200, 201, 3_276_800, 3_276_801, 99_000_000] {
            trips.observe(Duration::from_micros(micros));
        }
        assert_eq!(trips.buckets[..3], [2, 2, 1]);
        assert_eq!(trips.buckets[15..], [1, 2]);
    }
}
