//! Postpones the ping with which gRPC-Go estimates the bandwidth-delay product (BDP) of its connection.
//!
//! The client sets its flow-control window to twice the bytes that arrive during a ping, but only when that ping shows
//! the highest bandwidth so far. On a fast network, one early burst therefore fixes a window that suits a round trip
//! below 1 ms. Once either side waits for a CPU, a watch can no longer keep up through it. A ping that takes
//! [`BDP_PING_DELAY`] measures the sustained rate instead. It also saves a ping and its wake-ups after almost every
//! response, because the client sends one at a time.
//!
//! The ping resumes at the first frame boundary after that delay, even if the client sends nothing more.
//! Keep-alive pings have another payload, and are never postponed.

use std::time::Instant;

use crate::limits::BDP_PING_DELAY;

/// The whole frame. Its payload is a constant of gRPC-Go.
pub(super) const FRAME: &[u8] = &[0, 0, 8, 6, 0, 0, 0, 0, 0, 2, 4, 16, 16, 9, 14, 7, 7];

/// A connection's postponed ping.
#[derive(Default, PartialEq)]
pub(super) enum BdpPing {
    #[default]
    None,
    Arrived,
    DueAt(Instant),
    /// The delay has passed, and the ping waits for the end of the current frame.
    Due,
}

impl BdpPing {
    /// Starts the delay of a new ping, or ends it.
    pub fn advance(&mut self, now: impl Fn() -> Instant) {
        match *self {
            Self::Arrived => *self = Self::DueAt(now() + BDP_PING_DELAY),
            Self::DueAt(due) if now() >= due => *self = Self::Due,
            _ => {}
        }
    }
}
