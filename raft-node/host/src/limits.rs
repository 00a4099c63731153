//! Bounds of what a member asks of its machine, with their reasons.

use std::time::Duration;

/// Backups that are written at once. Each takes up to a hundred mebibytes of memory.
pub const BACKUPS_MAX: usize = 2;
/// One message of a snapshot: large enough to be cheap, small enough not to keep a connection's other requests waiting.
pub const BACKUP_PIECE_BYTES: usize = 64 << 10;
/// Such pieces that wait for their client.
pub const BACKUP_PIECES_WAITING_MAX: usize = 16;
/// A client that takes none of them for so long is given up.
pub const BACKUP_TAKEN_WITHIN: Duration = Duration::from_mins(5);
/// A backup that the member writes by itself waits so long for those that clients take.
pub const BACKUP_WAITS_MAX: Duration = Duration::from_hours(1);
/// RocksDB's tables and logs, peers, and a thousand clients' connections at the least.
pub const OPEN_FILES_MIN: u64 = 1024;
/// The state may open all its tables where so many are within its share of the limit: 64 MiB each, a tebibyte. Looking up
/// which are open costs a little with each read.
pub const STATE_FILES_UNBOUNDED: i32 = 16_384;

/// FORMAT and PEERS are a few lines; a larger file is not ours and is not read into memory.
pub const SMALL_FILE_BYTES_MAX: u64 = 64 << 10;
/// Peers of which an incarnation is kept: those of the members.
pub const KNOWN_PEERS_MAX: usize = 512;
/// How long a new connection may take to say who it is: an idle stranger must not hold a file descriptor.
pub const PEER_HANDSHAKE: Duration = Duration::from_secs(2);
/// Timeout for connecting to a peer during startup, and for each read of its response. It covers slow networks, lost
/// SYNs and the peer's DNS check of our certificate. Peers are queried concurrently, so a dead one delays no other.
pub const STARTUP_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Client connections at a time, where the limit of open files allows as many (`open_files`); more are accepted and closed
/// at once.
pub const CONNECTIONS_MAX: usize = 16_384;
/// What a thread that hashes passwords takes from others at most, as a part of one core: it rests so many times as long as
/// others had to wait for it.
pub const PASSWORDS_REST: u32 = 10;
/// It rests only when it owes more than this: 20 logins at once need a second of a core, on a busy machine, too.
pub const PASSWORDS_REST_OWED_MAX: Duration = Duration::from_secs(10);

/// What of the memory that a member may use can be blocks of the state's files, one part of so many. Only what is read
/// gets there, and the filters and indexes of the latest keys.
pub const BLOCK_CACHE_SHARE: usize = 8;
pub const BLOCK_CACHE_BYTES_MIN: usize = 64 << 20;
/// Sizes of memtables among the members of a cluster.
pub const MEMTABLE_SIZES: usize = 3;
/// Between flushes that only save memory. Under a heavy load memtables fill meanwhile: two flushes a second double the bytes that
/// go to the disk, and show in the p99 of writes.
pub const FLUSH_PAUSE: Duration = Duration::from_secs(6);
/// Recent keys and events take up to 100 MB, and may take that again for each so much of a member's memory.
pub const MEMORY_PER_GROWTH: usize = 224 << 20;
/// Compactions of the state at once. The renewals of a million nodes keep one thread busy with them; the others are for what
/// else is written.
pub const COMPACTIONS_MAX: u64 = 4;
