//! Limits and timeouts of the client API, with their reasons.
//!
//! A timeout described as scaling with `--election-timeout` is adjusted by `Limits::scaled`.

use std::time::Duration;

/// Time by which the server shortens a client's deadline, so that the timeout error still reaches the client. The
/// margin is capped at 10% of the request's timeout.
pub const DEADLINE_MARGIN: Duration = Duration::from_millis(100);
/// Time that a membership change waits for the cluster version to be raised, which happens in a new cluster's first
/// second. Scales with `--election-timeout`.
pub const CLUSTER_VERSION_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum wait for a member that is being removed to drain its clients.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a removal needs after the member has stopped delaying it: a leadership transfer, the clients' last
/// requests and a commit.
pub const LEAVE_TIME: Duration = Duration::from_secs(3);

// Steering clients to other members. See `lifecycle`.
/// A member has caught up once a linearizable read takes less than this, plus the round trips. Scales with
/// `--election-timeout`.
pub const CAUGHT_UP_READ_MAX: Duration = Duration::from_secs(1);
/// Longest wait of a request for the end of an election, after which it is handled like any request without a leader.
pub const ELECTION_WAIT_MAX: Duration = Duration::from_secs(2);
/// How long a read waits without a leader, if its client then tries another member.
pub const PROMPT_READ_WAIT: Duration = Duration::from_millis(250);
/// How long a renewal waits before a member that cannot serve ends its stream. It outlasts a blip of 3 s, and leaves
/// time to renew a lease of 10 s elsewhere.
pub const RENEWALS_MOVE_AFTER: Duration = Duration::from_secs(4);
/// How long a member sends clients away before it ends the streams that cannot wait long. It outlasts a blip of 3 s.
pub const URGENT_STREAMS_MOVE_AFTER: Duration = Duration::from_millis(3_500);
/// The same for the other watches. Moving one fails if the cluster has meanwhile compacted this member's last revision.
pub const WATCHES_MOVE_AFTER: Duration = Duration::from_secs(10);
/// Time after which gRPC's `pick_first` tries the next address, while a handshake is incomplete.
pub const HANDSHAKE_DELAY_PER_ADDRESS: Duration = Duration::from_millis(250);
/// Time that the handshake with that address gets, before a delayed one completes.
pub const HANDSHAKE_DELAY: Duration = Duration::from_millis(150);
/// First and longest interval between the evictions of a member that cannot serve. A blip must end before the second
/// eviction: if it affects all members, a load balancer accepts no new connection by then.
pub const EVICTION_INTERVAL_MIN: Duration = Duration::from_millis(3_300);
pub const EVICTION_INTERVAL_MAX: Duration = Duration::from_mins(1);
/// Time for which a load balancer still accepts connections, after all members have found themselves cut off.
pub const BALANCER_NOTICES_AFTER: Duration = Duration::from_millis(900);
/// How long a refusal is remembered at least. It covers a delayed TLS handshake at a round trip of 400 ms.
pub const REFUSALS_KEPT_FOR: Duration = Duration::from_secs(2);
/// Number of refusals remembered from that time, which take 3 MiB. Further requests are not refused.
pub const REFUSALS_KEPT_MAX: usize = 16 << 10;
/// Pause before a repeated refusal of a Go request without a deadline. Its 100 attempts then take 12 s.
pub const REFUSAL_PAUSE: Duration = Duration::from_millis(100);
/// Largest request that is refused with a reset. gRPC keeps 256 KiB or more of a request for its retry.
pub const RESET_REQUEST_BYTES_MAX: u32 = 128 << 10;
/// Time in which a refused request returns if its client has no other endpoint. It covers a round trip of 900 ms.
pub const REFUSED_REQUEST_RETURNS_WITHIN: Duration = Duration::from_secs(1);
/// Longest delay of a parked client's handshake. After 20 s, gRPC gives up and backs off for up to 2 minutes.
pub const PARKED_FOR: Duration = Duration::from_secs(18);
/// Time in which an evicted client without another endpoint has reconnected and reopened its streams.
pub const EVICTED_CLIENTS_RETURN_WITHIN: Duration = Duration::from_secs(2);
/// Time after which a member that is paused for lack of disk space fails its clients' connections, as etcd's exit does.
/// Until then, the libraries that can be steered leave without an error, and a pause of a moment disturbs no client.
pub const PAUSED_DOWN_AFTER: Duration = Duration::from_secs(3);
/// A drain no longer waits for a connection that has had no request for between one and two times this long.
pub const DRAINED_CONNECTION_IDLE_MAX: Duration = Duration::from_secs(3);
/// Two readiness checks within this time indicate a load balancer.
pub const BALANCER_CHECKS_WITHIN: Duration = Duration::from_secs(25);

// gRPC.
/// Memory of the ID of a watch that a compaction has canceled.
pub const WATCH_ID_BYTES: usize = 32;
/// Size of a page: the events that one watch reads from the event cache at a time. The size allows for 10,000 streams
/// with stalled clients. Each such stream holds at most one page, as references to encoded events that all streams
/// share.
pub const WATCH_PAGE_BYTES: usize = 16 << 10;
/// Maximum pages that a watch stream reads per event-loop iteration, so that the client's next request waits at most a
/// few hundred microseconds.
pub const WATCH_PAGES_PER_ITERATION: usize = 128;
/// Size up to which a page or chunk of events is charged to its connection, and never needs a claim on the memory for
/// responses. It covers the chunks that streams copy while memory is short.
pub const WATCH_UNCLAIMED_BYTES_MAX: usize = 2 * dipper_watch::limits::WATCH_CHUNK_BYTES_MIN;
/// How long a stream gets follow-up progress notifications after a requested one. It covers the 100 ms for which the
/// Kubernetes API server sends no further request.
pub const FOLLOW_UP_PERIOD: Duration = Duration::from_millis(120);
/// Minimum interval between follow-ups. One request thus causes at most 30 messages per watch.
pub const FOLLOW_UP_EVERY: Duration = Duration::from_millis(4);
/// Maximum number of watches on a stream that gets follow-ups. The API server opens a stream per resource type.
pub const FOLLOW_UP_WATCHES_MAX: usize = 16;
/// Maximum connections on each listener that serves only metrics and health checks. Scrapers and probes are few.
pub const METRICS_CONNECTIONS_MAX: usize = 64;
/// Maximum concurrent HTTP/2 requests on such a connection, each of which may hold an unread page.
pub const METRICS_STREAMS_MAX: u32 = 4;
/// Maximum connections that are kept for probes, logins and refusals while all others are taken. A probe fails only if
/// this many connections arrive from its own host, or from as many hosts, before its response.
pub const GUEST_CONNECTIONS_MAX: usize = 256;
/// Time without requests after which a new connection may replace an existing one of any user.
pub const IDLE_CONNECTION_AGE_MIN: Duration = Duration::from_secs(5);
/// Minimum interval between a guest's searches for a connection to replace, each of which visits all connections.
pub const ADMISSION_RETRY: Duration = Duration::from_millis(250);
/// Memory that each connection may always hold for requests, and again for watches: 2 requests and 25 watches.
pub const CONNECTION_ALLOWANCE_BYTES: usize = 16 << 10;
/// Maximum ratio of one user's memory to the free memory of the same pool. A single user gets 7/8 of the pool.
pub const OWNER_SHARE_RATIO: usize = 7;
/// Memory of an open request or stream without its headers and messages. The measured sizes are 4.4 to 5.5 KiB.
pub const OPEN_REQUEST_BYTES: usize = 5 << 10;
/// Memory of one request header without its name and value.
pub const HEADER_OVERHEAD_BYTES: usize = 100;
/// Memory that HTTP/2 needs to queue one frame.
pub const UNSENT_FRAME_OVERHEAD_BYTES: usize = 300;
/// Maximum bytes of one frame of an RPC that are charged to its connection. Larger responses have their own share of the budget.
pub const UNSENT_FRAME_BYTES_MAX: usize = 64 << 10;
/// Maximum accepted connections that wait for one worker thread. Further connections wait in the listen backlog.
pub const CONNECTIONS_WAITING_MAX: usize = 256;
/// Minimum delay of gRPC-Go's bandwidth ping. The client's window then covers stalls of about twice this time, which is
/// more than a thread waits for a CPU on a saturated machine. A new connection keeps its window of 64 KiB this long.
pub const BDP_PING_DELAY: Duration = Duration::from_millis(20);
/// Maximum requests that one connection starts or finishes before it yields to other connections. This is enough to
/// batch the responses.
pub const REQUESTS_PER_POLL: usize = 64;
/// Time after which a connection yields although it has handled fewer requests. That many small ones take under 1 ms.
pub const TIME_SLICE: Duration = Duration::from_millis(2);
/// Maximum requests that a client may reset before the server has accepted them. Exceeding the limit indicates an
/// HTTP/2 rapid reset attack. A lower limit would disconnect a legitimate client that cancels many watches.
pub const RESET_STREAMS_MAX: usize = 1_000;
/// Time for which frames are ignored on a stream that the member has ended. It covers several TCP retransmissions.
pub const RESET_STREAM_KEPT_FOR: Duration = Duration::from_secs(5);
/// Maximum operations in flight on one Operations stream. This is enough to keep a member busy for a few milliseconds,
/// while 5 full streams still stay within `PROPOSALS_WAITING_MAX`.
pub const OPERATIONS_IN_FLIGHT_MAX: usize = 4_096;
/// Total size of in-flight operations at which an Operations stream stops reading requests. A single operation may
/// exceed this size.
pub const OPERATIONS_BYTES_MAX: usize = 4 << 20;
/// Size at which an Operations stream stops adding outcomes to a response. The last outcome may take the response over
/// this size.
pub const OUTCOMES_CHUNK_BYTES: usize = 64 << 10;
/// Bytes by which a request may exceed `--max-request-bytes` on the wire: etcd's allowance for gRPC framing.
pub const GRPC_OVERHEAD_BYTES: usize = 512 << 10;
/// Maximum size of a `Follow` request to a following cluster, and of a step of a restore, unless `--max-request-bytes`
/// allows more. One revision can exceed the request that made it, as with `ignore_value`. Much larger log entries delay heartbeats.
pub const FOLLOW_REQUEST_BYTES_MAX: usize = 32 << 20;
/// Maximum time that a denied request waits for this member to apply recent permission changes. Scales with
/// `--election-timeout`.
pub const AUTH_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time that an error or an exempt user's login waits for its line in the audit log. It covers a slow fsync,
/// and keeps a blocked log from stalling those users.
pub const AUDIT_BEST_EFFORT_TIMEOUT: Duration = Duration::from_millis(500);
/// Size that the JSON gateway translates in one step on the connection's thread, which takes under 1 ms. A larger
/// request is translated on the blocking pool, and a larger response in several steps.
pub const GATEWAY_INLINE_BYTES: usize = 64 << 10;
/// Maximum protobuf size of a unary response through the JSON gateway. Its text can be several times as large, and
/// translating it occupies the connection's thread.
pub const GATEWAY_RESPONSE_BYTES_MAX: usize = 128 << 20;
/// Size of the read buffer of each open WebSocket.
pub const WEBSOCKET_BUFFER_BYTES: usize = 4 << 10;
/// Largest request that is not charged to the memory budget on arrival. Reads and lease renewals are smaller, so a flood
/// of large writes does not get them rejected. The replica's queues limit small writes.
pub const SMALL_REQUEST_BYTES_MAX: usize = 16 << 10;
/// Largest part of an incomplete request that is not charged. An open request takes more than this anyway.
pub const PARTIAL_REQUEST_BYTES_MAX: usize = 1 << 10;
/// Memory that a decoded request may take with any budget. It fits the largest batch of `dipper-client`, or a
/// transaction of 21,000 operations.
pub const DECODED_BYTES_MIN: usize = 8 << 20;
/// Memory that a decoded request may take per unit of `--max-txn-ops`. It fits a compare and 2 operations in JSON.
pub const DECODED_BYTES_PER_TXN_OP: usize = 12 << 10;
/// A client is stalled if it transfers fewer bytes in [`STALL_TIMEOUT`]. This is one HTTP/2 frame, and the timeout
/// covers several TCP retransmissions.
pub const PROGRESS_BYTES_MIN: usize = 16 << 10;
pub const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of times that a connection which holds memory is checked per [`STALL_TIMEOUT`].
pub const STALL_CHECKS: u32 = 4;
/// Maximum time that a complete gRPC request waits for the end of its stream, which some clients never send. Most send it
/// right behind the message, and an earlier response would reset their stream.
pub const END_OF_STREAM_TIMEOUT: Duration = Duration::from_millis(20);
/// Maximum time for reading the rest of a rejected request before the response is sent.
pub const DISCARD_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum sorted, historical and transactional ranges without a small limit that run concurrently. One user gets 4, and
/// one of the 8 blocking threads stays free for other reads.
pub const LONG_SCANS_MAX: usize = 7;
/// Maximum other scans of one user that are on the blocking pool. They can keep all its threads busy, and delay another
/// user's read by about two scans.
pub const USER_SCANS_MAX: usize = 16;
/// Maximum single-key reads of one user that are on the blocking pool, in place of those scans.
pub const USER_LOOKUPS_MAX: usize = 1_024;
/// Largest `RangeRequest.limit` for which a range does not count toward [`LONG_SCANS_MAX`]. Kubernetes requests 500 keys
/// per page.
pub const SMALL_RANGE_LIMIT_MAX: i64 = 1_000;
/// Maximum keys of one write whose sizes a gRPC thread looks up itself. Each lookup takes a few microseconds.
pub const WRITE_LOOKUPS_MAX: usize = 16;
/// Largest response that does not wait for the readers of larger ones. It fits one step of a streamed range, or the largest
/// event with its previous value.
pub const SHORT_RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Maximum time that a partly sent response waits for the memory of its next part. It runs out only if the client leaves
/// its other responses unread.
pub const RESPONSE_STEP_TIMEOUT: Duration = Duration::from_mins(1);
/// Size up to which a response on an Operations stream is not charged. It is lower than that of a unary response, because
/// a stream can have thousands of unsent responses.
pub const SMALL_OUTCOME_BYTES_MAX: usize = 1 << 10;
/// Target size of one `RangeStream` message. It keeps the per-message overhead low, yet the member can buffer a message
/// for each of 1,000 slow clients.
pub const RANGE_CHUNK_BYTES: usize = 128 << 10;
/// HTTP/2 receive window of one request. It is large enough for common requests to arrive in one round trip.
pub const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// Maximum HTTP/2 receive window of one connection, which bounds the request bytes that have not been read yet.
pub const CONNECTION_WINDOW_BYTES: usize = 16 << 20;
/// Minimum HTTP/2 receive window of one connection, which is about the protocol's initial window.
pub const CONNECTION_WINDOW_BYTES_MIN: usize = 64 << 10;
/// Number of connections that get the largest window. As many again get 1/2 of it, then 1/3, and so on.
pub const CONNECTIONS_PER_WINDOW_SIZE: usize = 4;
/// Largest HTTP/2 frame that the server accepts. A high limit lets clients send large requests in fewer frames.
pub const FRAME_BYTES_MAX: u32 = 1 << 20;
/// Size below which the payload of a frame takes less memory than its entry in `h2`'s queue.
pub const SMALL_FRAME_BYTES: usize = 256;
/// Maximum small frames that `h2` reads in one poll of a connection. Their entries take 32 KiB.
pub const SMALL_FRAMES_PER_POLL: usize = 128;
/// Size up to which a stream's unread small frames are merged into one chunk. A larger one would need a claim on memory.
pub const MERGED_FRAMES_BYTES_MAX: usize = 4 << 10;
const _: () = assert!(MERGED_FRAMES_BYTES_MAX <= SMALL_REQUEST_BYTES_MAX);
/// Maximum size of a request's headers, which are buffered until complete. Any auth token fits. `h2` accepts at most 6
/// header frames, and Go clients, which put 16 KiB into each frame, stay within that limit.
pub const HEADER_BLOCK_BYTES_MAX: usize = 64 << 10;
/// How long a connection with no open requests waits for the client to close its side.
pub const LINGER_TIMEOUT: Duration = Duration::from_millis(200);
/// Timeout of a TLS handshake, as in etcd.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum concurrent TLS handshakes. Each takes a file descriptor and about 20 KB.
pub const HANDSHAKES_MAX: usize = 1024;
/// Maximum concurrent DNS lookups for checking certificates by host name. The limit is needed because each lookup
/// occupies a thread, for 30 s if DNS is broken, while peers reconnect every 2 s.
pub const ADDRESS_LOOKUPS_MAX: usize = 64;
/// Remaining validity, in seconds, below which a self-signed certificate is regenerated and any other certificate
/// causes a warning.
pub const CERTIFICATE_EXPIRY_MARGIN_SECONDS: i64 = 30 * 24 * 3600;
/// Time for which a connection stays open after its CA is removed. It outlasts the default timeout of a request.
pub const DISTRUSTED_CONNECTION_GRACE: Duration = Duration::from_secs(10);
/// Time limit for the rest of HTTP/1.1 headers, or of HTTP/2's preface, after their first byte.
pub const REQUEST_HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle time before the first TCP keepalive probe.
pub const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
/// Interval between TCP keepalive probes.
pub const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of unanswered probes that closes the connection.
pub const TCP_KEEPALIVE_PROBES: u32 = 3;
/// Delay after an `accept` error such as "too many open files", which keeps the accept loop from spinning.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Delay before a watch retries a catch-up read that found the blocking pool full.
pub const BLOCKING_RETRY: Duration = Duration::from_millis(10);
/// Minimum lease TTL in seconds. etcd derives it from its election timeout (ceil(1.5 x 1 s)). Dipper's timeout is
/// shorter, but clients' keep-alive intervals rely on this minimum.
pub const LEASE_TTL_MIN: i64 = 2;
/// Maximum keep-alive requests that one stream batches into a renewal round. 100,000 leases take 25 rounds.
pub const LEASES_PER_RENEWAL_MAX: usize = 4096;
/// Maximum number of leases on one keep-alive stream whose renewal must be retried (`LEASE_UNDECIDED`). At this limit
/// the stream stops reading requests. Every renewal round resends all these lease IDs, which takes up to about 600 kB.
pub const LEASES_UNDECIDED_MAX: usize = 16 * LEASES_PER_RENEWAL_MAX;
/// Memory of one lease in a list of all leases: its row, its ID, and its encoding.
pub const LISTED_LEASE_BYTES: usize = 48;
/// Maximum lease TTL in seconds, as in etcd.
pub const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// Maximum jobs in one password queue, which amounts to a few seconds of work. Each user's logins have their own queue,
/// and all new passwords share another. A request fails if its queue is full.
pub const PASSWORDS_WAITING_MAX: usize = 64;
/// Maximum users with queued passwords: enough for 1,000 clients that log in concurrently as different users.
pub const PASSWORD_QUEUES_MAX: usize = 4_096;
/// Maximum entries in the cache of verified passwords, at about 200 bytes each.
pub const PASSWORD_CACHE_ENTRIES_MAX: usize = 10_000;
/// Delay between closing consecutive watch streams after authentication is enabled or a password changes, so that their
/// clients do not all log in together. Closing 1,000 streams takes 5 s.
pub const LOGIN_SPACING: Duration = Duration::from_millis(5);
/// Number of time slots, `LOGIN_SPACING` apart, over which those streams are closed. The last slot is after 20 s.
pub const LOGIN_SLOTS: usize = 4_000;
/// Maximum entries in the cache of verified tokens. Tokens that do not fit are verified on every request.
pub const TOKEN_CACHE_ENTRIES_MAX: usize = 100_000;

/// Maximum rows in one usage list, such as the top keys in `dipperctl top`. Each subscriber has 5 lists, which take
/// about 1 MB with typical names.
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

/// Default number of changes in a `KeyHistory` response.
pub const HISTORY_CHANGES: usize = 10;
/// Size at which no further changes are added to a history response. The first change is added whatever its size.
pub const HISTORY_BYTES: usize = 1 << 20;

/// Time for which a cluster that a move has closed keeps its watches open. Until then the move may be aborted, or a script
/// may stop this cluster, so that the watches resume on the destination. The move also reads its last changes by a watch.
pub const MOVED_WATCH_DELAY: Duration = Duration::from_secs(10);
