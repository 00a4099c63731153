//! Limits on the host resources that a member uses, and the reason for each limit.

use std::time::Duration;

/// Maximum number of concurrent backups. Each uses up to 100 MiB of memory.
pub const BACKUPS_MAX: usize = 2;
/// Size of a snapshot message: large enough to be efficient, small enough not to delay other requests on the
/// connection.
pub const BACKUP_CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of snapshot messages queued for a client.
pub const BACKUP_CHUNKS_QUEUED_MAX: usize = 16;
/// Time after which a backup is aborted if its client reads nothing.
pub const BACKUP_TAKEN_WITHIN: Duration = Duration::from_mins(5);
/// Maximum time that an automatic backup waits for client backups to finish.
pub const BACKUP_WAITS_MAX: Duration = Duration::from_hours(1);
/// Minimum open-file limit, for RocksDB's tables and logs, peers and client connections.
pub const OPEN_FILES_MIN: u64 = 1024;
/// Maximum number of files that the state machine keeps open, however high the open-file limit is. It is enough for 1 TiB
/// in blob files of 4 MiB.
pub const STATE_FILES_MAX: i32 = 1 << 18;

/// Maximum size of FORMAT and PEERS, which are a few lines long. A larger file is rejected instead of loaded.
pub const SMALL_FILE_BYTES_MAX: u64 = 64 << 10;
/// Maximum number of peers in the PEERS file. Only cluster members are recorded there.
pub const KNOWN_PEERS_MAX: usize = 512;
/// Time in which a peer normally responds on a new connection, including its DNS check of the certificate.
pub const PEER_HANDSHAKE: Duration = Duration::from_secs(2);
/// Timeout for connecting to a peer during startup, and for each read of the peer's response. It allows for slow
/// networks, lost SYNs and the peer's DNS check of this member's certificate. Peers are queried concurrently, so a dead
/// peer does not delay the other requests.
pub const STARTUP_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of client connections, if the open-file limit (see `open_files`) and the memory budget allow it.
pub const CONNECTIONS_MAX: usize = 16_384;
/// A throttled password-hashing thread sleeps for this multiple of the time by which it delayed other threads. This
/// limits the thread to about 10% of a contended core.
pub const PASSWORD_SLEEP_RATIO: u32 = 10;
/// A password-hashing thread starts to sleep only when its accumulated sleep time exceeds this value. This allows a
/// burst of 20 logins (1 s of CPU) on a busy machine.
pub const PASSWORD_SLEEP_DEBT_MAX: Duration = Duration::from_secs(10);

/// Number of distinct memtable sizes in a cluster. Members use different sizes so that they flush at different times.
pub const MEMTABLE_SIZES: usize = 3;
/// Minimum interval between a large store's flushes whose only purpose is to free memory. Under heavy load, the
/// memtables fill up within this interval anyway. Two flushes per second would double the bytes that it writes to disk
/// and raise p99 write latency.
pub const FLUSH_PAUSE: Duration = Duration::from_secs(6);
/// Number of revisions that are worth an SST file. With this many, the state is flushed before its memtables are full,
/// so that a moderate load needs little memory.
pub const FLUSH_REVISIONS: i64 = 8 << 10;
/// Maximum number of concurrent RocksDB compactions in the state machine. The lease renewals of 1 million Kubernetes
/// nodes keep one compaction thread busy, which leaves the other threads for the remaining writes.
pub const COMPACTIONS_MAX: u64 = 4;

/// Time after which a write of the audit log counts as blocked, and a request stops waiting for its line. A busy disk's
/// fsync is shorter, and etcdctl's timeout of 5 s is longer.
pub const AUDIT_WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// Memory of queued audit lines above which requests are refused. It holds about 25,000 lines.
pub const AUDIT_QUEUE_BYTES_MAX: usize = 8 << 20;
/// Free space below which audited requests are refused. It holds the lines of 3,000 requests that are in progress.
pub const AUDIT_FREE_BYTES_MIN: u64 = 1 << 20;
/// Interval between checks of an idle audit log's path and disk.
pub const AUDIT_CHECK_EVERY: Duration = Duration::from_secs(1);
/// Interval between attempts to write the audit log after an error.
pub const AUDIT_RETRY_EVERY: Duration = Duration::from_millis(100);
/// Interval between attempts to write to a full pipe. At 64 KiB each, they carry 100,000 lines/s.
pub const AUDIT_PIPE_POLL_EVERY: Duration = Duration::from_millis(2);
/// Length at which a key or name is cut in the audit log, so that a client needs many requests to fill the disk.
pub const AUDIT_TEXT_BYTES_MAX: usize = 1024;
/// Bytes at the end of an audit log that are searched for its last line. Only a very large transaction's is longer.
pub const AUDIT_TAIL_BYTES: u64 = 1 << 20;
/// Number of lines within which a repeated line of an audit log is recognized. It exceeds a full queue.
pub const AUDIT_RECENT_LINES_MAX: usize = 1 << 17;
