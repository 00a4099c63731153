//! Distinguishes a slow outbound connection from a dead one.
//!
//! On a slow link, a ping waits behind megabytes of appends, and the socket accepts no writes for seconds. Redialling
//! would discard those appends, so a large one might never arrive. The receiver therefore sends keepalives while bytes
//! arrive, and the sender gives up only when it hears nothing.

use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
    pin::pin,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use proto::{node::Lane, stream::Stream};
use slog::warn;
use tokio::time::{Duration, Instant, timeout_at};

use super::{handshake, link::Link, local::Local};

/// The timestamp of a keepalive, which is a pong that answers no ping.
pub(super) const KEEPALIVE: u64 = u64::MAX;

/// The timeouts of one outbound connection, and the time of its last pong.
pub(super) struct Liveness<'a> {
    local: &'a Local,
    link: &'a Link,
    lane: Lane,
    /// A second handle to the socket, for changing its timeout.
    socket: OwnedFd,
    /// The timeout that the last pong set on the socket, or 0.
    socket_timeout_ms: AtomicU64,
    heard_at: Mutex<Instant>,
}

impl<'a> Liveness<'a> {
    pub fn new(local: &'a Local, link: &'a Link, lane: Lane, stream: &Stream) -> io::Result<Self> {
        Ok(Self {
            local,
            link,
            lane,
            socket: stream.as_fd().try_clone_to_owned()?,
            socket_timeout_ms: AtomicU64::new(0),
            heard_at: Mutex::new(Instant::now()),
        })
    }

    /// Logs the processes that a pong has shown to be duplicates of the peer.
    pub fn report_duplicates(&self) {
        let mut addresses = Vec::new();
        self.link.route.send_if_modified(|route| {
            addresses = route.hear(Instant::now());
            false
        });
        for address in addresses {
            warn!(self.local.logger, "refusing a second process with a peer's ID. It probably runs on a copy of the data";
                "peer" => format!("{:x}", self.link.id), "address" => %address);
        }
    }

    /// Returns how long a write may make no progress.
    pub fn stall(&self) -> Duration {
        self.local.timeouts_of(self.link).stall(self.lane)
    }

    /// Returns how long the peer may send no pong.
    pub fn silence(&self) -> Duration {
        self.local.timeouts_of(self.link).silence(self.lane)
    }

    /// Records the round trip of a ping. Only the urgent lane's samples affect timeouts.
    pub fn record_round_trip(&self, time: Duration) {
        self.link.count(|counts| counts.round_trips.observe(time));
        if self.lane == Lane::Urgent {
            self.link
                .round_trip_us
                .store(time.as_micros() as u64, Ordering::Relaxed);
            self.local.sink.round_trip(self.link.id, time);
        }
    }

    /// Records a pong, and adapts the kernel's timeout to the latest round trip.
    pub fn record_pong(&self) -> io::Result<()> {
        *self.heard_at() = Instant::now();
        let stall = self.stall();
        let stall_ms = stall.as_millis() as u64;
        if self.socket_timeout_ms.swap(stall_ms, Ordering::Relaxed) != stall_ms {
            handshake::set_stall(&self.socket, stall)?;
        }
        Ok(())
    }

    /// Waits for `write`. Fails if neither the write completes nor a pong arrives for [`Self::stall`].
    pub async fn unless_stalled<T>(&self, write: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let (mut write, mut since) = (pin!(write), Instant::now());
        loop {
            if let Ok(written) = timeout_at(since + self.stall(), &mut write).await {
                return written;
            }
            let heard_at = *self.heard_at();
            if heard_at <= since {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the peer does not read"));
            }
            since = heard_at;
        }
    }

    fn heard_at(&self) -> MutexGuard<'_, Instant> {
        self.heard_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
