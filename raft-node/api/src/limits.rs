//! Limits and timeouts of the client API, with their reasons.
//!
//! A timeout that is marked as scaled grows in proportion to `--election-timeout`: see `Limits::scaled`.

use std::time::Duration;

/// How long before its deadline a request times out, so that the client still receives the error. At most 10% of the
/// request's timeout.
pub const DEADLINE_MARGIN: Duration = Duration::from_millis(100);
/// How long a membership change waits for the cluster version, which a new cluster raises in its first second. Scaled.
pub const CLUSTER_VERSION_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a member being removed has to drain its clients.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

// gRPC.
/// Maximum number of watches on one member, so that a client in a loop cannot exhaust memory. At about 500 bytes each,
/// they take up to 500 MB. Further watches are reported as created and canceled.
pub const WATCHES_MAX: usize = 1_000_000;
/// Bytes of events that one watch pulls from the event cache at a time. Sized for 10,000 streams whose clients do not
/// read: each holds at most one page, as references to encoded events that all streams share.
pub const WATCH_PAGE_BYTES: usize = 16 << 10;
/// Bytes of events that one watch reads from disk at a time. Larger, because each page costs a hop to the blocking
/// pool. The size of that pool bounds the number of such pages.
pub const WATCH_CATCH_UP_BYTES: usize = 128 << 10;
/// Maximum pages per iteration of a stream's loop, so that its next request waits a few hundred microseconds at most.
pub const WATCH_PAGES_PER_ITERATION: usize = 128;
/// Bytes of responses collected per iteration. A stream whose client does not read holds this plus one response.
pub const WATCH_ITERATION_BYTES: usize = 16 << 10;
/// Maximum bytes that a stream copies into one HTTP/2 chunk. It equals the largest frame that clients accept by
/// default. An event of this size or more is sent without a copy.
pub const WATCH_CHUNK_BYTES: usize = 16 << 10;
/// The reduced chunk size that applies once the unsent chunks of all streams total `WATCH_COPIED_BYTES`. At this size,
/// 10,000 clients that do not read, each holding 2 chunks, add 20 MB.
pub const WATCH_CHUNK_BYTES_MIN: usize = 1 << 10;
pub const WATCH_COPIED_BYTES: usize = 32 << 20;
/// Size of the cache of encoded events, in addition to those that streams still hold. It spans many pages, because
/// streams that tail or catch up together are within a few pages of each other.
pub const WATCH_RECENT_BYTES: usize = 4 << 20;
pub const WATCH_RECENT_EVENTS: usize = 2 << 10;
/// Maximum connections on each listener that serves only metrics and health checks. Scrapers and probes are few.
pub const METRICS_CONNECTIONS_MAX: usize = 64;
/// Maximum accepted connections queued for a runtime. Further ones are closed immediately.
pub const CONNECTIONS_WAITING_MAX: usize = 256;
/// Requests that one connection may start or finish before it yields to the next: enough to batch their responses.
pub const REQUESTS_PER_POLL: usize = 64;
/// Maximum requests that a client may reset before the server has accepted them. More indicates an HTTP/2 rapid reset
/// attack. A lower limit would disconnect a client that cancels its watches.
pub const RESET_STREAMS_MAX: usize = 1_000;
/// Maximum operations in flight on one stream: enough to keep a member busy for a few milliseconds, and few enough for
/// 5 such clients to stay within `PROPOSALS_WAITING_MAX`.
pub const OPERATIONS_IN_FLIGHT_MAX: usize = 4_096;
/// Bytes of operations in flight above which a stream stops reading requests. A single operation may be larger.
pub const OPERATIONS_BYTES_MAX: usize = 4 << 20;
/// Bytes of outcomes in one response of an operations stream, not counting the last outcome.
pub const OUTCOMES_CHUNK_BYTES: usize = 64 << 10;
/// Bytes by which a request may exceed `--max-request-bytes` on the wire: etcd's allowance for gRPC framing.
pub const GRPC_OVERHEAD_BYTES: usize = 512 << 10;
/// Maximum size of a `Follow` request to a following cluster, unless `--max-request-bytes` allows more. One revision
/// can exceed the request that made it, as with `ignore_value`. Much larger log entries delay heartbeats.
pub const FOLLOW_REQUEST_BYTES_MAX: usize = 32 << 20;
/// How long a denied request waits for this member to apply recent permission changes. Scaled.
pub const AUTH_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Largest body that the JSON gateway translates inline, which takes under 1 ms. Larger ones go to another thread.
pub const GATEWAY_INLINE_BYTES: usize = 64 << 10;
/// Maximum protobuf size of a unary response through the JSON gateway, which holds both the message and its JSON text.
pub const GATEWAY_RESPONSE_BYTES_MAX: usize = 128 << 20;
/// Size of the read buffer of each open WebSocket.
pub const WEBSOCKET_BUFFER_BYTES: usize = 4 << 10;
/// Maximum large responses built in memory concurrently, each on a thread; see `rpc/response_budget.rs`.
pub const LARGE_RESPONSES_CONCURRENT_MAX: usize = 4;
/// Limit on the unsent bytes of all large responses. While it is reached, no further large response is built.
pub const LARGE_RESPONSES_UNSENT_BYTES_MAX: usize = 512 << 20;
/// Largest range limit that needs no permit for a large response. Kubernetes requests 500 keys per page.
pub const SMALL_RANGE_LIMIT_MAX: i64 = 1_000;
/// Interval at which a request that waits to build a large response checks whether the unsent bytes are below their
/// limit.
pub const UNSENT_POLL_EVERY: Duration = Duration::from_millis(20);
/// Bytes in one message of a RangeStream: large enough to be cheap, small enough for 1,000 slow readers.
pub const RANGE_CHUNK_BYTES: usize = 128 << 10;
/// HTTP/2 receive window of one request: the largest common request in one round trip.
pub const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// HTTP/2 receive window of one connection, which bounds the request bytes that have not been read yet.
pub const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Largest HTTP/2 frame that is accepted: fewer frames for large requests.
pub const FRAME_BYTES_MAX: u32 = 1 << 20;
/// Maximum size of a request's headers, which are buffered until complete. It fits any token, and stays within the 6
/// header frames that `h2` accepts. Go clients put 16 KiB into each frame.
pub const HEADER_BLOCK_BYTES_MAX: usize = 64 << 10;
/// How long a connection with no open requests waits for the client to close its side.
pub const LINGER_TIMEOUT: Duration = Duration::from_millis(200);
/// Timeout of a TLS handshake, as in etcd.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum concurrent TLS handshakes. Each takes a file descriptor and about 20 KB.
pub const HANDSHAKES_MAX: usize = 1024;
/// Maximum concurrent DNS lookups for certificates that list no IP address. Each takes a thread, which broken DNS
/// blocks for 30 s, while peers reconnect every 2 s.
pub const ADDRESS_LOOKUPS_MAX: usize = 64;
/// Seconds before its expiry at which a certificate causes a warning, or is regenerated if it is self-signed.
pub const CERTIFICATE_EXPIRY_MARGIN_SECONDS: i64 = 30 * 24 * 3600;
/// How long a new connection may stay silent while it holds a slot and a file descriptor. Equal to hyper's timeout for
/// HTTP/1.1 headers.
pub const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle time before the first TCP keepalive probe.
pub const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
/// Interval between TCP keepalive probes.
pub const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of unanswered probes that closes the connection.
pub const TCP_KEEPALIVE_PROBES: u32 = 3;
/// The accept loop's pause after an error such as "too many open files": it would spin otherwise.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Delay before a watch retries a catch-up read that found the blocking pool full.
pub const BLOCKING_RETRY: Duration = Duration::from_millis(10);
/// Minimum lease TTL in seconds. etcd derives it from its election timeout (ceil(1.5 x 1 s)). Dipper's timeout is
/// shorter, but clients' keep-alive intervals rely on this minimum.
pub const LEASE_TTL_MIN: i64 = 2;
/// Leases of one keep-alive stream that are renewed in one round. 100,000 leases take 25 rounds.
pub const LEASES_PER_RENEWAL_MAX: usize = 4096;
/// Maximum number of leases on one keep-alive stream whose renewal must be retried (`LEASE_UNDECIDED`). At this limit
/// the stream stops reading requests. Every renewal round retries all of them, which takes about 600 kB.
pub const LEASES_UNDECIDED_MAX: usize = 16 * LEASES_PER_RENEWAL_MAX;
/// Maximum lease TTL in seconds, as in etcd.
pub const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// Maximum passwords queued for one user, or queued to be hashed: a few seconds of work. Further ones are rejected.
pub const PASSWORDS_WAITING_MAX: usize = 64;
/// Maximum users with queued passwords: enough for 1,000 clients that log in concurrently as different users.
pub const PASSWORD_QUEUES_MAX: usize = 4_096;
/// Maximum entries in the cache of verified passwords, at about 200 bytes each.
pub const PASSWORD_CACHE_ENTRIES_MAX: usize = 10_000;
/// Delay between closing two watch streams when authentication is enabled and their clients must log in. 1,000 streams
/// take 5 s.
pub const LOGIN_SPACING: Duration = Duration::from_millis(5);
/// Number of distinct closing times, `LOGIN_SPACING` apart. This bounds the delay of a watch stream to 20 s.
pub const LOGIN_SLOTS: usize = 4_000;
/// Maximum entries in the cache of verified tokens. Other tokens are verified on every request.
pub const TOKEN_CACHE_ENTRIES_MAX: usize = 100_000;

/// Maximum rows in one usage list. Each subscriber has 5 lists, which take about 1 MB with typical names.
pub const USAGE_ROWS_MAX: usize = 4_096;
/// Default number of rows returned per usage list.
pub const USAGE_ROWS: usize = 10;
/// Rows per usage list that a member sends to a peer.
pub const USAGE_PEER_ROWS: usize = 100;
/// Length at which keys are truncated in usage lists.
pub const USAGE_NAME_BYTES_MAX: usize = 256;
/// Default interval between usage reports.
pub const USAGE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between usage reports.
pub const USAGE_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Default number of changes in one response with a key's history.
pub const HISTORY_CHANGES: usize = 10;
/// Size at which no further changes are added to a history response. The first change is added whatever its size.
pub const HISTORY_BYTES: usize = 1 << 20;
