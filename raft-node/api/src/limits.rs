//! Bounds of what clients may ask for, with their reasons.
//!
//! A timeout that is marked as scaled grows in proportion to `--election-timeout`: see `Limits::scaled`.

use std::time::Duration;

/// A request with a deadline ends this much earlier, or a tenth of its time: its client must hear why.
pub const ANSWER_BEFORE_DEADLINE: Duration = Duration::from_millis(100);
/// A change of members waits so long for the cluster's version, which a new cluster raises in its first second. Scaled.
pub const VERSION_WITHIN: Duration = Duration::from_secs(3);
/// A member that is to be removed has so long to send its clients away.
pub const DISMISSED_WITHIN: Duration = Duration::from_secs(5);

// gRPC.
/// Watches that one member serves at a time. One costs about 500 bytes, so this is at most half a gigabyte;
/// it is there so that a client in a loop cannot take all memory. Full: the watch is created and canceled.
pub const WATCHES_MAX: usize = 1_000_000;
/// Bytes of events that one watch pulls from the ring at a time. A stream whose client does not read keeps at
/// most one page (references to encoded events, which all streams share), times 10,000 such streams.
pub const WATCH_PAGE_BYTES: usize = 16 << 10;
/// Bytes of events that one watch pulls at a time when they must be read from disk: larger, because each page
/// costs a hop to the blocking pool, and bounded in number by that pool's width.
pub const WATCH_CATCH_UP_BYTES: usize = 128 << 10;
/// Pages that one turn of a stream takes: a request behind it waits some hundred microseconds at most.
pub const WATCH_PAGES_PER_TURN: usize = 128;
/// Responses that one turn gathers: what a stream whose client does not read refers to, one response aside.
pub const WATCH_TURN_BYTES: usize = 16 << 10;
/// What a stream copies into one chunk for HTTP/2: the largest frame that clients take by default. An event of that
/// size is not copied.
pub const WATCH_CHUNK_BYTES: usize = 16 << 10;
/// The same when the chunks of all streams that are not sent have grown to `WATCH_COPIED_BYTES`: two chunks of 10,000
/// clients that do not read are then 20 MB more.
pub const WATCH_CHUNK_BYTES_MIN: usize = 1 << 10;
pub const WATCH_COPIED_BYTES: usize = 32 << 20;
/// Encoded events that are kept for the next stream that is told of them, beyond those that streams still hold. Many
/// pages, because streams that tail, or catch up together, are within some pages of each other.
pub const WATCH_RECENT_BYTES: usize = 4 << 20;
pub const WATCH_RECENT_EVENTS: usize = 2 << 10;
/// Connections at a time on each listener that serves only pages: scrapers and probes are few.
pub const PAGE_CONNECTIONS_MAX: usize = 64;
/// Connections that wait for a runtime to take them. Full: closed at once.
pub const CONNECTIONS_WAITING_MAX: usize = 256;
/// Requests of one connection that begin, or end, before it is the next one's turn: enough to send their answers together.
pub const REQUESTS_PER_TURN: usize = 64;
/// Requests that a client may reset before they were looked at: more is an attack on HTTP/2 (rapid reset), fewer
/// would cut off a client that cancels its watches.
pub const RESET_STREAMS_MAX: usize = 1_000;
/// Operations of one stream at once: what a client needs to keep a member busy over a few milliseconds, and few
/// enough for five such clients to stay within `PROPOSALS_WAITING_MAX`.
pub const OPERATIONS_IN_FLIGHT_MAX: usize = 4_096;
/// Their bytes; one operation may be larger. The stream reads no further request above it.
pub const OPERATIONS_BYTES_MAX: usize = 4 << 20;
/// Bytes of outcomes in one response of such a stream, the last one aside.
pub const OUTCOMES_CHUNK_BYTES: usize = 64 << 10;
/// What a request may be larger on the wire than max-request-bytes: etcd's allowance for gRPC's own framing.
pub const GRPC_OVERHEAD_BYTES: usize = 512 << 10;
/// Who is refused for their rights waits so long at most for a member that may not have heard of new ones. Scaled.
pub const RIGHTS_KNOWN_WITHIN: Duration = Duration::from_secs(1);
/// A longer text of the JSON gateway is translated aside: this much takes a fraction of a millisecond.
pub const GATEWAY_INLINE_BYTES: usize = 64 << 10;
/// Maximum protobuf size of a unary response through the JSON gateway, which holds both the message and its JSON text.
pub const GATEWAY_RESPONSE_BYTES_MAX: usize = 128 << 20;
/// For reading from a WebSocket, each of which has it while it is open.
pub const WEBSOCKET_BUFFER_BYTES: usize = 4 << 10;
/// Answers that are made whole at a time, each on a thread; see `grpc/held`.
pub const WHOLE_ANSWERS_MADE_MAX: usize = 4;
/// None is made while so much of them is not sent yet.
pub const WHOLE_ANSWERS_BYTES_MAX: usize = 512 << 20;
/// A page of no more rows waits for nobody: Kubernetes asks for 500 at a time.
pub const WHOLE_FROM_ROWS: i64 = 1_000;
/// How often those who wait look whether there is room.
pub const ROOM_ASK_EVERY: Duration = Duration::from_millis(20);
/// Bytes in one message of a RangeStream: large enough to be cheap, small enough for 1,000 slow readers.
pub const RANGE_CHUNK_BYTES: usize = 128 << 10;
/// HTTP/2 receive window of one request: the largest common request in one round trip.
pub const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// HTTP/2 receive window of one connection: requests in flight that nobody has read yet.
pub const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Largest HTTP/2 frame that is accepted: fewer frames for large requests.
pub const FRAME_BYTES_MAX: u32 = 1 << 20;
/// Headers of a request, and what is held of them until they are whole: any token, and few enough for the six frames that
/// `h2` takes of them. Go's clients put 16 KiB into each.
pub const HEADER_BLOCK_BYTES_MAX: usize = 64 << 10;
/// How long a connection whose every request is answered waits for its client to close it, too.
pub const LINGER_MAX: Duration = Duration::from_millis(200);
/// How long a connection may take for its TLS handshake, as etcd's.
pub const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// Connections in their TLS handshake. Each takes a file descriptor and some 20 KB.
pub const HANDSHAKES_MAX: usize = 1024;
/// Lookups of names at once, for certificates that name no address. Each has a thread, which a broken DNS holds for half a
/// minute; members come again every two seconds.
pub const ADDRESS_LOOKUPS_MAX: usize = 64;
/// A certificate that ends within so many seconds is worth a warning, and one of the member's own making is made anew.
pub const CERTIFICATE_ENDS_SOON: i64 = 30 * 24 * 3600;
/// How long a new connection may say nothing: each takes a place and a file descriptor. As long as hyper gives a client
/// of HTTP/1.1 for its headers.
pub const FIRST_BYTES_MAX: Duration = Duration::from_secs(30);
/// How long a connection is idle until the kernel asks whether the client is still there.
pub const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
/// Between two such questions.
pub const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// So many without an answer close the connection.
pub const TCP_KEEPALIVE_PROBES: u32 = 3;
/// The accept loop's pause after an error such as "too many open files": it would spin otherwise.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// A watch whose catch-up read found the blocking pool full asks again after this.
pub const BLOCKING_RETRY: Duration = Duration::from_millis(10);
/// The shortest lease, in seconds. etcd derives it from its election timeout (ceil(1.5 x 1 s)); ours is
/// shorter, and the floor stays, because clients' keep-alive intervals rely on it.
pub const LEASE_TTL_MIN: i64 = 2;
/// Leases of one keep-alive stream that are renewed in one round. 100,000 leases take 25 rounds.
pub const LEASES_PER_RENEWAL_MAX: usize = 4096;
/// Maximum number of undecided leases on one keep-alive stream, which then stops reading requests. They are all
/// requested again in each round, in about 600 kB.
pub const LEASES_UNDECIDED_MAX: usize = 16 * LEASES_PER_RENEWAL_MAX;
/// The longest lease, in seconds, as etcd's.
pub const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// Passwords for one user that wait to be compared, or new ones to be hashed: some seconds of work. Whoever comes then is
/// refused.
pub const PASSWORDS_WAITING_MAX: usize = 64;
/// Users for whom passwords wait. A thousand programs that log in at once, each as a user of its own, all find a place.
pub const PASSWORD_LINES_MAX: usize = 4_096;
/// Users whose password a member remembers to have been right, at about 200 bytes.
pub const PASSWORDS_KNOWN_MAX: usize = 10_000;
/// When authentication is turned on, clients with watches have to log in. Their streams are ended one after the other, at this
/// distance: a thousand of them take 5 s.
pub const LOGIN_SPACING: Duration = Duration::from_millis(5);
/// Streams that are kept apart so, which bounds how long a watch hears nothing: 20 s.
pub const LOGIN_PLACES: usize = 4_000;
/// Tokens that a member remembers to have checked; the others are checked at every request.
pub const TOKENS_KNOWN_MAX: usize = 100_000;

/// Rows of a list of who asks for what, of which there are five for each who looks: a megabyte of names of usual length.
pub const USAGE_ROWS_MAX: usize = 4_096;
/// Of those, unless more are asked for.
pub const USAGE_ROWS: usize = 10;
/// Of those that a member tells another one.
pub const USAGE_ROWS_OF_OTHERS: usize = 100;
/// A longer key is shown without its end.
pub const USAGE_NAME_BYTES_MAX: usize = 256;
/// Between two answers to who looks, unless they want others.
pub const USAGE_INTERVAL: Duration = Duration::from_secs(1);
/// The least that they get.
pub const USAGE_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Changes of a key that are told at once, unless more are asked for.
pub const HISTORY_CHANGES: usize = 10;
/// What is told at once of the past: changes until they have so many bytes, and at least one.
pub const HISTORY_BYTES: usize = 1 << 20;
