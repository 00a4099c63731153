//! Measurements of one endpoint: its round-trip time, when it last sent data, and the state that it last reported.
//!
//! Most of them are by-products of ordinary calls. `nearest` and `silence` draw the conclusions.

use std::{
    collections::VecDeque,
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::watch,
    time::Instant,
};
use tonic::codegen::http::{HeaderMap, HeaderName};

use crate::transport::keepalive::State;

/// The header that a member adds to every response while it is drained, stopping, catching up or cut off.
const DRAINED: HeaderName = HeaderName::from_static("dipper-drained");

/// Number of round trips remembered. Their minimum is the estimate, because queueing only ever adds delay.
pub(crate) const ROUND_TRIP_SAMPLES: usize = 5;

/// Maximum increase of the read latency estimate per read, so that one stalled read does not postpone hedging.
const READ_LATENCY_STEP: Duration = Duration::from_millis(25);

/// The destination of the streams that are asked to move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Eviction {
    /// Another endpoint, if one is in a better state.
    ToBetterEndpoint,
    ToNewConnection,
}

#[derive(Debug)]
pub(crate) struct Health {
    began: Instant,
    /// When bytes last arrived, in microseconds since `began`.
    heard_us: AtomicU64,
    round_trips: Mutex<VecDeque<Duration>>,
    /// The minimum of `round_trips`, which calls read without a lock.
    round_trip_us: AtomicU64,
    read_latency_us: AtomicU64,
    is_drained: AtomicBool,
    /// Whether the member last reported that it has no leader.
    pub is_leaderless: AtomicBool,
    /// The ID that the member last reported, or 0.
    pub member_id: AtomicU64,
    evictions: watch::Sender<Eviction>,
}

impl Health {
    pub fn new() -> Self {
        Self {
            began: Instant::now(),
            heard_us: AtomicU64::new(0),
            round_trips: Mutex::default(),
            round_trip_us: AtomicU64::new(0),
            read_latency_us: AtomicU64::new(0),
            is_drained: AtomicBool::new(false),
            is_leaderless: AtomicBool::new(false),
            member_id: AtomicU64::new(0),
            evictions: watch::Sender::new(Eviction::ToBetterEndpoint),
        }
    }

    /// Returns when the member last sent any bytes.
    pub fn last_heard(&self) -> Instant {
        self.began + Duration::from_micros(self.heard_us.load(Relaxed))
    }

    /// Returns the estimated round-trip time, which is zero before the first connection.
    pub fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_us.load(Relaxed))
    }

    pub fn round_trip_count(&self) -> usize {
        self.round_trips().len()
    }

    pub fn record_round_trip(&self, time: Duration) {
        let mut samples = self.round_trips();
        samples.truncate(ROUND_TRIP_SAMPLES - 1);
        samples.push_front(time);
        let least = samples.iter().min().unwrap_or(&time);
        self.round_trip_us.store(least.as_micros() as u64, Relaxed);
    }

    /// Restarts the measurements, because a new connection may lead to another member.
    pub fn record_connection(&self, round_trip: Duration) {
        self.round_trips().clear();
        self.record_round_trip(round_trip);
        self.member_id.store(0, Relaxed);
    }

    /// Returns the latency of the fastest recent linearizable reads, which includes the member's wait for a quorum.
    pub fn read_latency(&self) -> Duration {
        Duration::from_micros(self.read_latency_us.load(Relaxed)).max(self.round_trip())
    }

    pub fn record_read_latency(&self, time: Duration) {
        let estimate = time.min(self.read_latency() + READ_LATENCY_STEP);
        self.read_latency_us.store(estimate.as_micros() as u64, Relaxed);
    }

    pub fn is_drained(&self) -> bool {
        self.is_drained.load(Relaxed)
    }

    /// Records whether a response comes from a drained member.
    pub fn record_headers(&self, headers: &HeaderMap) {
        self.record_drained(headers.contains_key(DRAINED));
    }

    /// Records whether the member is drained. The start of a drain moves its watches and keep-alives.
    pub fn record_drained(&self, is_drained: bool) {
        if self.is_drained() != is_drained && !self.is_drained.swap(is_drained, Relaxed) && is_drained {
            self.evict_streams(Eviction::ToBetterEndpoint);
        }
    }

    /// Asks the watches and keep-alives on this endpoint to move.
    pub fn evict_streams(&self, eviction: Eviction) {
        self.evictions.send_replace(eviction);
    }

    /// Returns whether a watch or a keep-alive uses this endpoint.
    pub fn has_streams(&self) -> bool {
        self.evictions.receiver_count() > 0
    }

    /// Returns a receiver that changes with each later call of [`Self::evict_streams`].
    pub fn evictions(&self) -> watch::Receiver<Eviction> {
        self.evictions.subscribe()
    }

    fn round_trips(&self) -> MutexGuard<'_, VecDeque<Duration>> {
        self.round_trips.lock().expect("no code that holds this lock can panic")
    }
}

/// A socket that records when bytes arrive. Frames are too coarse for that: one can take seconds on a slow link.
pub(crate) struct Observed<S> {
    pub socket: S,
    pub health: Arc<Health>,
    pub state: Arc<State>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Observed<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let filled = buf.filled().len();
        let result = Pin::new(&mut self.socket).poll_read(cx, buf);
        if buf.filled().len() > filled {
            let now_us = self.health.began.elapsed().as_micros() as u64;
            self.health.heard_us.store(now_us, Relaxed);
            self.state.record_activity();
        }
        result
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Observed<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
