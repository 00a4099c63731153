//! Limits on a member's threads, connections and flags, with their reasons. `replica`, `host` and `api` have their own.
//! Every queue is bounded: when one is full, client requests are rejected and peer messages are dropped.

use std::time::Duration;

/// Maximum size of a configuration file, about 100 times the size of one that sets every flag.
pub const CONFIG_FILE_BYTES_MAX: u64 = 1 << 20;
/// Bytes of entries applied before a new `View` is published.
pub const APPLY_SLICE_BYTES: usize = 1 << 20;
/// After a burst of at least this many bytes and the idle times below, the log's memtables and then the state are
/// flushed, and their memory is released.
pub const SETTLE_BYTES: usize = 4 << 20;
pub const SETTLE_LOG_AFTER: Duration = Duration::from_secs(1);
pub const SETTLE_AFTER: Duration = Duration::from_secs(4);
/// Interval between polls of the state's durable index.
pub const FLUSHED_POLL_EVERY: Duration = Duration::from_secs(1);
/// Applied bytes that trigger an earlier poll, so that the log truncates obsolete entries before it flushes them.
pub const FLUSHED_POLL_BYTES: usize = 8 << 20;
/// Maximum size of the compacted history that a member keeps until it is archived. At 10 MB/s of changes, that covers
/// 100 s. The limit is lower while the disk has less space left for writes.
pub const HELD_HISTORY_BYTES_MAX: u64 = 1 << 30;
/// Delay before a failed checkpoint is retried. A full disk needs a moment to free space.
pub const CHECKPOINT_RETRY: Duration = Duration::from_secs(1);
/// Time within which sending a new checkpoint starts. Raft requests it with the next heartbeats.
pub const CHECKPOINT_LEAVES_WITHIN: Duration = Duration::from_secs(1);
/// Maximum number of directories queued for deletion. Further ones are deleted at the next start.
pub const REMOVALS_WAITING_MAX: usize = 64;
/// How long the files of a replaced state stay for readers that still hold it.
pub const SUPERSEDED_KEPT: Duration = Duration::from_mins(1);

/// Time allowed for a response to get from the Raft thread to its connection during a stop.
pub const RESPONSE_GRACE: Duration = Duration::from_millis(500);
/// Maximum duration of a graceful stop, even if something hangs.
pub const STOP_MAX: Duration = Duration::from_secs(5);
/// Part of [`STOP_MAX`] in which requests may finish. Later ones fail. The rest is for fsyncs and flushes.
pub const STOP_DRAIN: Duration = Duration::from_secs(3);
/// Minimum time that a stopping member keeps listening after it has transferred leadership. It must reject writes that
/// peers forwarded before they learned of the new leader.
pub const LATE_FORWARDS: Duration = Duration::from_millis(150);
/// Threads for reads that may touch the disk.
pub const BLOCKING_THREADS: usize = 8;
/// How many of those threads may serve single-key reads. The rest stay free for other reads when the disk is slow.
pub const LOOKUP_THREADS: usize = BLOCKING_THREADS / 2;
/// Queued single-key reads at which another thread is started: about one batch from one connection. At 100 us per read,
/// the last one waits about 1 ms.
pub const LOOKUPS_PER_THREAD: usize = 8;
/// Maximum number of reads queued for or running on the blocking threads.
pub const BLOCKING_WAITING_MAX: usize = 4096;
/// Maximum number of gRPC runtimes. There is one per 2 cores, which leaves CPU for Raft, log, apply and RocksDB.
pub const GRPC_THREADS_MAX: usize = 8;
/// Maximum size of a peer frame with one MsgAppend, not counting the largest single request that a member may admit.
pub const PEER_FRAME_BYTES_MAX: usize = 8 << 20;
/// Maximum bytes of heartbeats, votes and small requests queued for one peer.
pub const PEER_URGENT_BYTES_MAX: usize = 4 << 20;
/// Maximum bytes of appends and forwarded writes queued for one peer.
pub const PEER_BULK_BYTES_MAX: usize = 64 << 20;
/// Minimum duration of a quota alarm after the last rejected write, unless keys are deleted. The quota may reject a
/// large write long before small ones.
pub const QUOTA_ALARM_MIN: Duration = Duration::from_secs(10);
/// Garbage ratio at which blob files are rewritten. At this ratio, 2 bytes are written for each byte freed.
pub const BLOB_GARBAGE_RATIO_MIN: f64 = 1.0 / 3.0;
/// The ratio on a full disk, where nothing else is written and operators are waiting for space.
pub const BLOB_GARBAGE_RATIO_MIN_WHEN_FULL: f64 = 0.05;
/// Interval between free-space checks while there is plenty of space.
pub const SPACE_POLL_EVERY: Duration = Duration::from_millis(500);
/// The interval when space is low. A check takes about 1 us.
pub const SPACE_POLL_EVERY_MIN: Duration = Duration::from_millis(20);
/// How long a disk must be full before a member writes to free space. Whatever filled it has usually finished by then.
pub const RECLAIM_SPACE_AFTER: Duration = Duration::from_millis(200);
/// Upper bound on how fast a disk can fill: 2 GB/s.
pub const DISK_BYTES_PER_MS_MAX: u64 = 2_000_000;
/// Number of steps in which startup preallocates a recyclable WAL file of the size of a log memtable. Small steps keep
/// the fsyncs of entries fast.
pub const SPARE_WAL_STEPS: usize = 128;
/// Pause between two steps. RocksDB notices a recyclable file within this time.
pub const SPARE_WAL_PAUSE: Duration = Duration::from_millis(2);
/// Preallocation stops if a step takes longer than this.
pub const SPARE_WAL_STEP_MAX: Duration = Duration::from_millis(100);
/// Delay from startup to the first scrub (checksum verification of all files), so that clients are served first.
pub const SCRUB_AFTER: Duration = Duration::from_secs(30);
/// Interval between scrubs, and so the longest that a flipped bit in a cold block goes unnoticed.
pub const SCRUB_EVERY: Duration = Duration::from_hours(6);
/// Ratio of a scrub's sleep time to its read time. This gives about 100 GB in 30 minutes at 10% of one core.
pub const SCRUB_SLEEP_RATIO: u32 = 9;
/// Delay before a failed backup is retried.
pub const BACKUP_RETRY: Duration = Duration::from_mins(1);

/// Interval at which the leader compares the members' states, with one small request to each.
pub const STATES_COMPARED_EVERY: Duration = Duration::from_secs(10);
/// Comparisons without a majority result before all members stop. An absent member has this long to return.
pub const INCONCLUSIVE_COMPARISONS_MAX: u32 = 3;
/// Shortest time between two checks of all keys.
pub const KEY_CHECK_INTERVAL_MIN: Duration = Duration::from_secs(20);
/// The default interval between full checks is this many times the duration of one.
pub const KEY_CHECK_SLEEP_RATIO: u32 = 50;
/// Interval at which a member checks for a CORRUPT alarm.
pub const ALARM_POLL_EVERY: Duration = Duration::from_millis(200);

// Configuration and data directory.
/// Maximum election timeout, as in etcd. With a longer one, a leaderless cluster looks dead to every client.
pub const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(50);
/// Maximum request size. A request is one Raft entry, of which every member holds several copies in memory.
pub const REQUEST_BYTES_MAX: u64 = 512 << 20;
/// Maximum operations per transaction. A transaction is applied atomically, and this many take about 1 s.
pub const TXN_OPS_MAX: u64 = 1 << 20;
/// Maximum `--snapshot-count`. Startup replays up to that many entries, and 100 million take minutes.
pub const SNAPSHOT_COUNT_MAX: u64 = 100_000_000;
/// Minimum watch progress interval, as in etcd. Below it, progress notifications alone would keep a member busy.
pub const WATCH_PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The quota for `--quota-backend-bytes 0`, as in etcd.
pub const QUOTA_DEFAULT_BYTES: u64 = 2 << 30;
/// Maximum value of `--max-learners`.
pub const LEARNERS_MAX: u64 = 32;
/// Time after which a removed member exits even if no peer has confirmed its removal.
pub const REMOVAL_CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a member that removes itself on request waits for its other clients to disconnect. Together with the
/// leadership transfer it leaves half of [`STOP_DRAIN`] for the commit.
pub const LEAVE_DRAIN_MAX: Duration = Duration::from_millis(500);
/// Maximum lag, in entries, at which a learner replaces a voter.
pub const REPLACEMENT_LAG_MAX: u64 = 1000;
/// How long a joining member keeps trying to reach the cluster.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between those attempts.
pub const JOIN_RETRY_EVERY: Duration = Duration::from_secs(1);

/// Minimum value of `--backup-interval`. Below it a member would do little else.
pub const BACKUP_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Maximum value of `--backup-keep`.
pub const BACKUPS_KEPT_MAX: u64 = 10_000;
/// Maximum number of queued log lines. Further lines are dropped and counted, so that a slow stderr blocks no thread.
pub const LOG_LINES_QUEUED_MAX: usize = 4096;

// Peers. The timeouts for dials, stalls and silence are minimums: see `peer/timeouts.rs`.
/// Timeout of a TCP connect. It covers the kernel's first retransmission of the SYN, after 1 s. Later ones come at longer
/// intervals than a new dial does.
pub const PEER_DIAL: Duration = Duration::from_millis(1_500);
/// Timeout of a DNS lookup, for a resolver that hangs. The C library gives up sooner by default: after 2 attempts of 5 s
/// for each of 3 name servers. Giving up earlier would only discard a slow response and start the same lookup again.
pub const PEER_LOOKUP_MAX: Duration = Duration::from_mins(1);
/// Immediate redials after a stream ends, to detect that the peer's process has exited. The kernel closes its listener
/// after its streams, so the first dial is often accepted and reset, and only the second is refused.
pub const PEER_IMMEDIATE_DIALS: u32 = 2;
/// Backoff after the first failed dial. It prevents a busy loop when the peer refuses connections.
pub const PEER_REDIAL_MIN: Duration = Duration::from_millis(50);
/// Maximum backoff between dials, so that a returning member is reached within one election timeout.
pub const PEER_REDIAL_MAX: Duration = Duration::from_millis(500);
/// Backoff after a rejected handshake, which usually needs an operator to fix.
pub const PEER_REFUSED: Duration = Duration::from_secs(2);
/// Maximum size of a Welcome or a Pong, which are below 200 bytes. Earlier releases apply it to a Hello too.
pub const PEER_HANDSHAKE_BYTES_MAX: usize = 4 << 10;
/// Maximum size of a Hello with a member table: 8 bytes for each of 16,000 members that were ever added.
pub const PEER_HELLO_BYTES_MAX: usize = 128 << 10;
/// Maximum total length of the URLs in a Hello, so that earlier releases can read it.
pub const PEER_ANNOUNCED_URL_BYTES_MAX: usize = 2 << 10;
/// Maximum number of connections in the handshake. Beyond it the oldest is closed.
pub const PEER_HANDSHAKES_MAX: usize = 256;
/// Maximum size of an HTTP request on the peer port, including headers.
pub const PEER_HTTP_BYTES_MAX: usize = 8 << 10;
/// How long a sample of the members' status is reused, regardless of the number of subscribers.
pub const STATUS_SAMPLE_EVERY: Duration = Duration::from_secs(2);
/// Number of status samples kept for comparison. They cover 10 s.
pub const STATUS_SAMPLES_MAX: usize = 6;
/// Maximum age of a sample that is used for comparison.
pub const STATUS_SAMPLE_AGE_MAX: Duration = Duration::from_secs(30);
/// Time between the first two samples when there is no history.
pub const FIRST_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of remote subscribers to this member's usage. Each costs up to a few megabytes.
pub const USAGE_SUBSCRIBERS_MAX: usize = 16;
/// Time without a request after which a remote usage subscription expires.
pub const USAGE_SUBSCRIBER_IDLE_MAX: Duration = Duration::from_secs(5);
/// Maximum size of an HTTP response from a peer, which may list all members.
pub const PEER_PAGE_BYTES_MAX: u64 = 1 << 20;
/// Ping interval on the urgent lane: frequent enough to measure round trips, and well below the silence timeout.
pub const PEER_PING_URGENT: Duration = Duration::from_secs(1);
/// Ping interval on other connections.
pub const PEER_PING: Duration = Duration::from_secs(3);
/// Write stall after which the urgent lane is redialled, so that stale heartbeats do not pile up.
pub const PEER_STALL_URGENT: Duration = Duration::from_secs(1);
/// Write stall timeout of the bulk lane, where 1 MiB may be waiting for a slow network.
pub const PEER_STALL_BULK: Duration = Duration::from_secs(3);
/// Write stall timeout of a snapshot transfer, whose receiver fsyncs tens of MiB between two reads.
pub const PEER_STALL_SNAPSHOT: Duration = Duration::from_secs(30);
/// Time without a pong on the urgent lane after which the peer is considered frozen or gone.
pub const PEER_SILENCE_URGENT: Duration = Duration::from_secs(3);
/// Timeout for a pong on the bulk lane, and for a ping on any accepted connection.
pub const PEER_SILENCE: Duration = Duration::from_secs(10);
/// Maximum size of one write to a peer, plus at most one frame. This bounds the buffer, not the batch.
pub const PEER_WRITE_BYTES: usize = 1 << 20;
/// Maximum bytes that the Raft thread writes to a peer directly. Encoding and checksumming more would delay its work.
pub const PEER_DIRECT_WRITE_BYTES: usize = 64 << 10;
/// How long a stop waits for queued frames to be sent. They include the leadership transfer.
pub const PEER_FLUSH: Duration = Duration::from_millis(200);
/// How long a stop waits for the threads that read or write a snapshot's files.
pub const PEER_STOP: Duration = Duration::from_secs(2);
/// Maximum number of snapshot transfers queued for the peer thread. It exceeds any cluster's size.
pub const PEER_SNAPSHOT_TASKS_MAX: usize = 64;
/// Size of a snapshot chunk: large enough for efficient disk I/O, small enough to hold two copies in memory.
pub const SNAPSHOT_PART_BYTES: usize = 256 << 10;
/// Maximum frame size on the snapshot lane. The largest frame is an offer of `SNAPSHOT_FILES_MAX` names.
pub const SNAPSHOT_FRAME_BYTES_MAX: usize = 16 << 20;
/// Maximum number of files in a snapshot. 100 GB in files of 64 MiB are 1,600.
pub const SNAPSHOT_FILES_MAX: usize = 65_536;
/// Received bytes between two fsyncs of a snapshot file, so that dirty pages do not delay the log's fsyncs.
pub const SNAPSHOT_SYNC_BYTES: usize = 16 << 20;
/// Consecutive connections without progress after which a snapshot transfer fails.
pub const SNAPSHOT_ATTEMPTS_MAX: u32 = 10;
/// Interval between checks for replaced certificates. It is short because an operator is waiting for the new one.
pub const CERTIFICATES_EVERY: Duration = Duration::from_secs(1);

/// Interval at which a standby checks whether it has stopped following, and may begin to archive.
pub const ARCHIVE_STANDBY_POLL: Duration = Duration::from_secs(2);
/// Target size of an archive object. Remaining changes go into the next object immediately.
pub const ARCHIVE_OBJECT_BYTES: usize = 8 << 20;
/// Minimum bytes of archived changes that trigger a new snapshot, however small the last snapshot was.
pub const ARCHIVE_SNAPSHOT_BYTES_MIN: u64 = 64 << 20;
/// Maximum interval between archive snapshots, so that `--backup-retention` can delete old data.
pub const ARCHIVE_SNAPSHOT_EVERY: Duration = Duration::from_hours(24);
/// Maximum time that an archive snapshot waits for another backup to finish.
pub const ARCHIVE_SNAPSHOT_WAITS_MAX: Duration = Duration::from_hours(1);
