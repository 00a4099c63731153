//! The public timeouts and routing options.

use std::time::Duration;

/// Longest timeout. Adding a much longer one, such as `Duration::MAX`, to the current time would overflow.
const TIMEOUT_MAX: Duration = Duration::from_hours(10 * 365 * 24);

/// The routing policy for writes, and whether reads go to the nearest member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Writes {
    /// Send writes directly to the leader, which saves one network hop. While the leader is unknown, use any endpoint.
    /// The client may connect to a leader that is not among the configured endpoints, but never without TLS if any of
    /// them uses TLS, and only after checking that it belongs to the same cluster.
    ///
    /// Reads go to the nearest healthy endpoint, or to the leader if that is faster for a linearizable read.
    #[default]
    ToLeader,
    /// Use only the configured endpoints, in order, as etcdctl does, and any that
    /// [`ClientBuilder::auto_sync`](crate::ClientBuilder::auto_sync) adds.
    ToEndpoints,
}

/// Timeouts and routing options for a [`Client`](crate::Client). Durations above 10 years count as 10 years.
#[derive(Clone, Debug)]
pub struct ConnectOptions {
    /// Total time limit for one call, including retries and backoff. Default 5 s.
    pub call_deadline: Duration,
    /// Time that a call waits for a connection to one endpoint before it also tries the next. Default 500 ms.
    ///
    /// The connection attempt itself gets at least 3 s, which allows for TLS at a round-trip time of 1 s.
    pub connect_timeout: Duration,
    /// Delay, beyond the endpoint's usual latency, after which a pending read is also sent to the next endpoint. The
    /// first response wins. Default 150 ms.
    pub hedge_after: Duration,
    /// Interval between HTTP/2 pings on a connection with open calls or streams. Default 6 s, because etcd disconnects
    /// clients that ping more often than every 5 s (`--grpc-keepalive-min-time`). Dipper has no such limit. Zero
    /// disables the pings. The client doubles the interval whenever a server disconnects it for that reason.
    ///
    /// A watch that has been quiet for 10 intervals also requests its progress, to stay ahead of compactions. A
    /// connection with watches gets a gRPC health check after each quiet second, unless the interval is zero.
    pub keepalive_interval: Duration,
    /// Time to wait for a ping response before closing the connection. Default 2 s.
    pub keepalive_timeout: Duration,
    /// The routing policy for writes. Default [`Writes::ToLeader`].
    pub writes: Writes,
    /// Whether to multiplex puts, gets, deletes and transactions over one long-lived stream per endpoint. Default
    /// false.
    ///
    /// With many concurrent requests, a shared stream uses much less CPU than unary calls. The client falls back to
    /// unary calls if the server does not support the stream, as is the case with etcd.
    pub streams: bool,
}

impl Default for ConnectOptions {
    fn default() -> Self {
        Self {
            call_deadline: Duration::from_secs(5),
            connect_timeout: Duration::from_millis(500),
            hedge_after: Duration::from_millis(150),
            keepalive_interval: Duration::from_secs(6),
            keepalive_timeout: Duration::from_secs(2),
            writes: Writes::ToLeader,
            streams: false,
        }
    }
}

impl ConnectOptions {
    pub(crate) fn clamped(self) -> Self {
        Self {
            call_deadline: self.call_deadline.min(TIMEOUT_MAX),
            connect_timeout: self.connect_timeout.min(TIMEOUT_MAX),
            hedge_after: self.hedge_after.min(TIMEOUT_MAX),
            keepalive_interval: self.keepalive_interval.min(TIMEOUT_MAX),
            keepalive_timeout: self.keepalive_timeout.min(TIMEOUT_MAX),
            ..self
        }
    }

    /// Shortens the keepalive settings to detect an unresponsive member within 400 ms.
    ///
    /// Do not use this with etcd, which rejects such frequent pings with `too_many_pings` and closes the connection.
    /// Do not use it at round-trip times near 200 ms or above.
    #[must_use]
    pub fn for_dipper_only(mut self) -> Self {
        self.keepalive_interval = Duration::from_millis(200);
        self.keepalive_timeout = Duration::from_millis(200);
        self
    }
}
