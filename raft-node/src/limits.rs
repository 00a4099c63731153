//! Limits on a member's threads, connections and flags, with their reasons. `replica`, `host` and `api` have their own
//! `limits` modules. Every queue is bounded: when one is full, client requests are rejected and peer messages are
//! dropped.

use std::time::Duration;

use proto::Backoff;

/// Maximum size of a configuration file. This is about 100 times the size of a file that sets every flag.
pub const CONFIG_FILE_BYTES_MAX: u64 = 1 << 20;
/// Bytes of entries applied before a new `View` is published.
pub const APPLY_SLICE_BYTES: usize = 1 << 20;
/// Minimum bytes written in a burst for the end of that burst to flush the state, after `SETTLE_AFTER` without writes.
/// The freed memory is then returned to the kernel. The log's memtables are flushed before, after `SETTLE_LOG_AFTER`.
pub const SETTLE_BYTES: usize = 4 << 20;
pub const SETTLE_LOG_AFTER: Duration = Duration::from_secs(1);
pub const SETTLE_AFTER: Duration = Duration::from_secs(4);
/// Number of keys and uncompacted revisions from which a store waits the full pause between flushes. A smaller store
/// waits a proportional share of it, but at least `FLUSH_PAUSE_SHARE_MIN`.
pub const LARGE_STORE_RECORDS: u64 = 1_000_000;
pub const FLUSH_PAUSE_SHARE_MIN: f64 = 1.0 / 8.0;
/// Minimum bytes and time between two early flushes of the log's memtables. Each costs several fsyncs.
pub const LOG_FLUSH_BYTES_MIN: usize = 2 << 20;
pub const LOG_FLUSH_PAUSE: Duration = Duration::from_millis(500);
/// Interval between polls of the state's durable index.
pub const FLUSHED_POLL_EVERY: Duration = Duration::from_secs(1);
/// Number of applied bytes after which the durable index is polled early. Obsolete log entries are then truncated
/// before RocksDB flushes them to SST files.
pub const FLUSHED_POLL_BYTES: usize = 1 << 20;
/// Maximum size of the compacted history that a member keeps until it is archived. At 10 MB/s of changes, that covers
/// 100 s. The limit is lower while the disk has less space left for writes.
pub const HELD_HISTORY_BYTES_MAX: u64 = 1 << 30;
/// Size of the log that the leader keeps for followers that are catching up, even if its disk is full. Deletions and
/// lease renewals continue then, and must not force one snapshot after another.
pub const CATCH_UP_LOG_BYTES_MIN: u64 = 16 << 20;
/// Delay before a failed checkpoint is retried. A full disk needs a moment to free space.
pub const CHECKPOINT_RETRY: Duration = Duration::from_secs(1);
/// Maximum expected time between making a checkpoint and starting to send it. Raft asks for the checkpoint with the
/// next round of heartbeats.
pub const CHECKPOINT_LEAVES_WITHIN: Duration = Duration::from_secs(1);
/// Maximum number of directories queued for deletion. Further directories are deleted at the next start.
pub const REMOVALS_WAITING_MAX: usize = 64;

/// Time allowed during shutdown for a response to travel from the Raft thread to the client's connection.
pub const RESPONSE_GRACE: Duration = Duration::from_millis(500);
/// Maximum duration of a graceful stop, even if something hangs.
pub const STOP_MAX: Duration = Duration::from_secs(5);
/// How much of [`STOP_MAX`] in-flight requests get to finish before they are failed. The remaining time is for fsyncs
/// and flushes.
pub const STOP_DRAIN: Duration = Duration::from_secs(3);
/// Maximum time that a stopping member spends archiving its last writes. It gets less if draining was slow.
pub const STOP_ARCHIVE: Duration = Duration::from_secs(2);
/// Maximum time that an exiting process waits for the last lines of its audit log.
pub const STOP_AUDIT_LOG: Duration = Duration::from_secs(1);
/// Minimum time that a stopping member keeps listening after it has transferred leadership. Peers that have not learned
/// of the new leader may still forward writes, and the member must be there to reject them.
pub const LATE_FORWARDS: Duration = Duration::from_millis(150);
/// Threads for reads that may touch the disk.
pub const BLOCKING_THREADS: usize = 8;
/// Maximum number of blocking threads that serve single-key reads. The other blocking threads stay free for other reads
/// when the disk is slow.
pub const LOOKUP_THREADS: usize = BLOCKING_THREADS / 2;
/// Number of queued single-key reads at which another thread is started. This is about as many reads as one connection
/// sends in a batch. At 100 us per read, the last read in the queue waits about 1 ms.
pub const LOOKUPS_PER_THREAD: usize = 8;
/// Maximum number of reads queued for or running on the blocking threads.
pub const BLOCKING_WAITING_MAX: usize = 4096;
/// Maximum number of gRPC runtimes. A member starts one runtime per 2 cores, which leaves CPU for Raft, log, apply and
/// RocksDB.
pub const GRPC_THREADS_MAX: usize = 8;
/// Base size limit of a peer frame that carries one `MsgAppend`. [`REQUEST_BYTES_MAX`] is added to it, so that the
/// largest request that any member accepts also fits.
pub const PEER_FRAME_BYTES_MAX: usize = 8 << 20;
/// Maximum bytes of heartbeats, votes and small requests queued for one peer.
pub const PEER_URGENT_BYTES_MAX: usize = 4 << 20;
/// Maximum bytes of appends and forwarded writes queued for one peer.
pub const PEER_BULK_BYTES_MAX: usize = 64 << 20;
/// How long the NOSPACE alarm stays raised after the quota last rejected a write. Deleting keys can clear the alarm
/// sooner. The delay is needed because the quota may reject a large write while small writes still fit.
pub const QUOTA_ALARM_MIN: Duration = Duration::from_secs(10);
/// Garbage ratio at which files are rewritten. At this ratio, 2 bytes are written for each byte freed.
pub const GARBAGE_RATIO_MIN: f64 = 1.0 / 3.0;
/// Garbage ratio at which blob files are rewritten when the disk is full. It is lower than usual because nothing else
/// is being written and operators are waiting for space.
pub const BLOB_GARBAGE_RATIO_MIN_WHEN_FULL: f64 = 0.05;
/// Pause between two rounds of garbage collection, and the time after which a round starts no further step.
pub const GARBAGE_ROUND_EVERY: Duration = Duration::from_secs(1);
pub const GARBAGE_ROUND_MAX: Duration = Duration::from_millis(200);
/// Revisions between two rounds from which a store is busy. RocksDB's own compactions then remove most garbage.
pub const GARBAGE_BUSY_REVISIONS: i64 = 100;
/// Ratio of the pause to the duration of a round in a busy store. Collection then takes 0.5% of one thread's time.
pub const GARBAGE_BUSY_SLEEP_RATIO: u32 = 200;
/// Interval between free-space checks while there is plenty of space.
pub const SPACE_POLL_EVERY: Duration = Duration::from_millis(500);
/// Interval between free-space checks when space is low. A check takes about 1 us.
pub const SPACE_POLL_EVERY_MIN: Duration = Duration::from_millis(20);
/// How long a disk must have been full before the member starts writes that reclaim space. The process that filled the
/// disk has usually finished by then.
pub const RECLAIM_SPACE_AFTER: Duration = Duration::from_millis(200);
/// Upper bound on how fast a disk can fill: 2 GB/s.
pub const DISK_BYTES_PER_MS_MAX: u64 = 2_000_000;
/// Number of steps in which a member preallocates a recyclable WAL file after startup. The file is as large as a log
/// memtable. Small steps keep concurrent fsyncs of log entries fast.
pub const SPARE_WAL_STEPS: usize = 128;
/// Pause between two WAL preallocation steps. RocksDB notices a recyclable file within this time.
pub const SPARE_WAL_PAUSE: Duration = Duration::from_millis(2);
/// Maximum duration of one WAL preallocation step. After a slower step, preallocation is abandoned.
pub const SPARE_WAL_STEP_MAX: Duration = Duration::from_millis(100);
/// Delay from startup to the first scrub (checksum verification of all files), so that clients are served first.
pub const SCRUB_AFTER: Duration = Duration::from_secs(30);
/// Interval between scrubs. This bounds how long corruption in a rarely read block can go unnoticed.
pub const SCRUB_EVERY: Duration = Duration::from_hours(6);
/// Ratio of a scrub's sleep time to its read time. At this ratio, a scrub verifies about 100 GB in 30 minutes and uses
/// 10% of one core.
pub const SCRUB_SLEEP_RATIO: u32 = 9;
/// Delay before a failed backup is retried.
pub const BACKUP_RETRY: Duration = Duration::from_mins(1);
/// Interval at which a member reads the result of `snapshot verify --record`, with one small request to the storage.
pub const VERDICT_POLL_EVERY: Duration = Duration::from_secs(10);

/// Interval at which the leader compares the members' states, with one small request to each.
pub const STATES_COMPARED_EVERY: Duration = Duration::from_secs(10);
/// Number of inconclusive state comparisons after which all members stop serving. A comparison is inconclusive if the
/// hashes differ and no hash has a quorum. Retrying gives an unreachable member time to return.
pub const INCONCLUSIVE_COMPARISONS_MAX: u32 = 3;
/// Minimum interval between two integrity checks of all keys.
pub const KEY_CHECK_INTERVAL_MIN: Duration = Duration::from_secs(20);
/// Default interval between integrity checks of all keys, as a multiple of the duration of one check.
pub const KEY_CHECK_SLEEP_RATIO: u32 = 50;
/// Interval at which a member checks for a CORRUPT alarm.
pub const ALARM_POLL_EVERY: Duration = Duration::from_millis(200);

// Configuration and data directory.
/// Maximum election timeout, as in etcd. With a longer timeout, every client would give up during an election.
pub const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(50);
/// Maximum request size. A request is one Raft entry, of which every member holds several copies in memory.
pub const REQUEST_BYTES_MAX: u64 = 512 << 20;
/// Maximum number of operations per transaction. A transaction is applied atomically, and one of this size takes about
/// 1 s.
pub const TXN_OPS_MAX: u64 = 1 << 20;
/// Maximum `--snapshot-count`. Startup replays up to that many entries, and 100 million take minutes.
pub const SNAPSHOT_COUNT_MAX: u64 = 100_000_000;
/// Minimum watch progress interval, as in etcd. With a shorter interval, progress notifications alone would keep a
/// member busy.
pub const WATCH_PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The quota for `--quota-backend-bytes 0`, as in etcd.
pub const QUOTA_DEFAULT_BYTES: u64 = 2 << 30;
/// Maximum value of `--max-learners`.
pub const LEARNERS_MAX: u64 = 32;
/// Time after which a removed member exits even if no peer has confirmed its removal.
pub const REMOVAL_CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a member that a client has asked to remove itself waits for its other clients to disconnect. After this
/// wait and the leadership transfer, half of [`STOP_DRAIN`] remains for committing the removal.
pub const LEAVE_DRAIN_MAX: Duration = Duration::from_millis(500);
/// Minimum interval between two writes of the WATERMARKS file. Each write costs two fsyncs.
pub const WATERMARKS_STORED_EVERY: Duration = Duration::from_secs(1);
/// Interval at which a member checks that it still has its files.
pub const FILES_CHECKED_EVERY: Duration = Duration::from_millis(250);
/// Time before each check whether a member that has lost its files may exit. The delay lets `kubeadm reset` stop the
/// kubelet, which would otherwise restart the member in the emptied directory.
pub const LOST_FILES_EXIT_AFTER: Duration = Duration::from_secs(5);
/// Interval between the polls of automatic membership, while there is something to do.
pub const MEMBERSHIP_POLL_EVERY: Duration = Duration::from_millis(250);
/// Interval between its polls otherwise. They find differing secrets, and a second cluster among the declared members.
pub const MEMBERSHIP_IDLE_POLL_EVERY: Duration = Duration::from_secs(5);
/// How long a member that has closed its client ports tries to commit its removal, before it serves clients again.
pub const LEAVE_MAX: Duration = Duration::from_secs(10);
/// Interval at which a member that cannot take its next membership step repeats the reason in its log.
pub const MEMBERSHIP_LOG_EVERY: Duration = Duration::from_secs(30);
/// A damaged member that finds no leader for this long tries to start with its data again. No repair is possible
/// without a quorum, and an operator may have restored the files.
pub const DAMAGED_RETRY_AFTER: Duration = Duration::from_secs(30);
/// Uptime after which a member's earlier repairs no longer delay the next one. It exceeds `SCRUB_EVERY`, so that all
/// files have been verified again.
pub const REPAIRS_FORGOTTEN_AFTER: Duration = Duration::from_hours(12);
/// How long a joining member keeps trying to reach the cluster.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time that a recovery waits for the archive's highest revision. The operator then names one instead.
pub const RECOVERY_ARCHIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum time that a recovery waits for a peer before it takes the peer for unreachable.
pub const SURVEY_TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// Interval between a joining member's attempts to reach the cluster.
pub const JOIN_RETRY_EVERY: Duration = Duration::from_secs(1);

/// Minimum value of `--backup-interval`. With a shorter interval, a member would spend most of its time on backups.
pub const BACKUP_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Maximum value of `--backup-keep`.
pub const BACKUPS_KEPT_MAX: u64 = 10_000;
/// Maximum number of queued log lines. Further lines are dropped and counted, so that a slow stderr blocks no thread.
pub const LOG_LINES_QUEUED_MAX: usize = 4096;

// Peers. The timeouts for dials, stalls and silence are minimums: see `peer/timeouts.rs`.
/// Timeout of a TCP connect. It allows for a round trip of 1 s.
pub const PEER_DIAL: Duration = Duration::from_millis(1_500);
/// Number of overlapping connects within that timeout. The kernel repeats a lost SYN only after 1 s, which would add up
/// to that time to each blip.
pub const PEER_DIAL_ATTEMPTS: u32 = 8;
/// Time that a new peer connection has to identify itself, so that idle connections cannot hold file descriptors. It
/// covers 3 round trips of 1 s, for TLS and the Hello, and an fsync.
pub const PEER_HELLO: Duration = Duration::from_secs(4);
/// Longest measured round trip with which the stall and silence timeouts grow. A longer one indicates a stalled peer.
pub const PEER_ROUND_TRIP_MAX: Duration = Duration::from_millis(2_500);
/// Timeout of a DNS lookup. It only guards against a resolver that hangs: by default, the C library gives up after 30 s
/// (2 attempts of 5 s for each of 3 name servers). A shorter timeout would discard a slow response and then repeat the
/// same lookup.
pub const PEER_LOOKUP_MAX: Duration = Duration::from_mins(1);
/// How long a dial waits for a DNS lookup before it uses the addresses from an earlier one.
pub const PEER_LOOKUP_SLOW: Duration = Duration::from_millis(200);
/// Number of redials without backoff after a stream ends. A refused dial shows that the peer's process has exited. Two
/// dials are needed because the kernel closes a process's listener after its streams, so the first dial is often
/// accepted and then reset.
pub const PEER_IMMEDIATE_DIALS: u32 = 2;
/// Backoff between dials. The minimum prevents a busy loop when the peer refuses connections. The maximum lets a
/// returning member be reached within one election timeout.
pub const PEER_REDIAL: Backoff = Backoff {
    min: Duration::from_millis(50),
    max: Duration::from_millis(500),
};
/// Backoff after a rejected handshake, which usually needs an operator to fix.
pub const PEER_REFUSED: Duration = Duration::from_secs(2);
/// Number of unverified processes that are remembered for each peer. There is one for each running copy of the cluster.
pub const PEER_CLAIMANTS_MAX: usize = 16;
/// How long a peer must outlive the first Hello of another process with its ID for that process to be a duplicate. The
/// last pong of a peer that has restarted may arrive a little after the Hello of its successor.
pub const PEER_DUPLICATE_AFTER: Duration = Duration::from_secs(1);
/// How long a duplicate is reported after its last Hello. It covers 2 dials at the interval of [`PEER_REFUSED`].
pub const PEER_DUPLICATE_REPORTED_FOR: Duration = Duration::from_secs(5);
/// Number of refusals that are remembered, so that each is logged once for each process.
pub const PEER_REFUSALS_LOGGED_MAX: usize = 64;
/// Maximum size of a Welcome or Pong message. Both are below 500 bytes in practice.
pub const PEER_HANDSHAKE_BYTES_MAX: usize = 4 << 10;
/// Maximum size of a Hello that includes the member table. At 8 bytes per ID, this holds 16,000 current and removed
/// members.
pub const PEER_HELLO_BYTES_MAX: usize = 128 << 10;
/// Maximum total length of the URLs in a Hello.
pub const PEER_ANNOUNCED_URL_BYTES_MAX: usize = 2 << 10;
/// Maximum number of URLs at which an unknown member is asked for its report. Each may cost a timeout.
pub const UNKNOWN_PEER_URLS_MAX: usize = 4;
/// Maximum number of concurrent inbound handshakes. When the limit is reached, the oldest such connection is closed.
pub const PEER_HANDSHAKES_MAX: usize = 256;
/// Maximum size of an HTTP request on the peer port, including headers.
pub const PEER_HTTP_BYTES_MAX: usize = 8 << 10;
/// Maximum number of headers in an HTTP message on the peer port. Members send 5 at most, and a proxy may add some.
pub const PEER_HTTP_HEADERS_MAX: usize = 64;
/// How long a sample of the members' status is reused, regardless of the number of subscribers.
pub const STATUS_SAMPLE_EVERY: Duration = doctor::SAMPLE_REUSED_FOR;
/// Number of status samples kept as baselines for rates and percentiles. Together they cover 10 s.
pub const STATUS_SAMPLES_MAX: usize = 6;
/// Maximum age of a status sample that is used as a baseline.
pub const STATUS_SAMPLE_AGE_MAX: Duration = Duration::from_secs(30);
/// Time between the first two status samples, when no earlier sample is available as a baseline.
pub const FIRST_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of remote subscriptions to this member's request statistics. Each subscriber costs up to a
/// few megabytes.
pub const USAGE_SUBSCRIBERS_MAX: usize = 16;
/// Time without a request after which a remote usage subscription expires.
pub const USAGE_SUBSCRIBER_IDLE_MAX: Duration = Duration::from_secs(5);
/// Maximum size of an HTTP response from a peer, which may list all members.
pub const PEER_PAGE_BYTES_MAX: u64 = 1 << 20;
/// Ping interval on the connection for heartbeats and votes (`Lane::Urgent`). It is short enough to measure round
/// trips, and well below [`PEER_SILENCE_URGENT`].
pub const PEER_PING_URGENT: Duration = Duration::from_secs(1);
/// Ping interval on peer connections other than `Lane::Urgent`.
pub const PEER_PING: Duration = Duration::from_secs(3);
/// Interval at which the receiver on a `Lane::Bulk` connection confirms that bytes are arriving. It is well below
/// [`PEER_STALL_BULK`].
pub const PEER_KEEPALIVE: Duration = Duration::from_secs(1);
/// How long a write on a `Lane::Urgent` connection may stall before the connection is redialled. The timeout is short
/// so that stale heartbeats do not pile up.
pub const PEER_STALL_URGENT: Duration = Duration::from_secs(1);
/// How long a write on a `Lane::Bulk` connection may stall. A 1 MiB append may be waiting for a slow network.
pub const PEER_STALL_BULK: Duration = Duration::from_secs(3);
/// How long a write of a snapshot transfer may stall. The receiver fsyncs tens of MiB between two reads.
pub const PEER_STALL_SNAPSHOT: Duration = Duration::from_secs(30);
/// Time without a pong on a `Lane::Urgent` connection after which the peer is considered unreachable.
pub const PEER_SILENCE_URGENT: Duration = Duration::from_secs(3);
/// Timeout for a pong on a `Lane::Bulk` connection, and for a ping on any accepted connection.
pub const PEER_SILENCE: Duration = Duration::from_secs(10);
/// Target size of one socket write to a peer. No more frames are added once the write buffer reaches this size, so a
/// larger batch takes several writes.
pub const PEER_WRITE_BYTES: usize = 1 << 20;
/// Maximum bytes that the Raft thread writes to a peer directly. Encoding and checksumming more would delay its work.
pub const PEER_DIRECT_WRITE_BYTES: usize = 64 << 10;
/// How long shutdown waits for queued frames to be sent. The leadership transfer messages may be among those frames.
pub const PEER_FLUSH: Duration = Duration::from_millis(200);
/// How long shutdown waits for the threads that read or write a snapshot's files.
pub const PEER_STOP: Duration = Duration::from_secs(2);
/// Maximum number of snapshot transfers queued for the peer thread. It exceeds any cluster's size.
pub const PEER_SNAPSHOT_TASKS_MAX: usize = 64;
/// Size of a snapshot chunk: large enough for efficient disk I/O, small enough to hold two copies in memory.
pub const SNAPSHOT_PART_BYTES: usize = 256 << 10;
/// Maximum frame size on a snapshot connection. The largest frame is an offer that lists `SNAPSHOT_FILES_MAX` files.
pub const SNAPSHOT_FRAME_BYTES_MAX: usize = 16 << 20;
/// Maximum number of files in a snapshot. For comparison, a 100 GB state has about 1,600 files of 64 MiB.
pub const SNAPSHOT_FILES_MAX: usize = 65_536;
/// Received bytes between two fsyncs of a snapshot file, so that dirty pages do not delay the log's fsyncs.
pub const SNAPSHOT_SYNC_BYTES: usize = 16 << 20;
/// Number of consecutive attempts without progress after which a snapshot transfer fails.
pub const SNAPSHOT_ATTEMPTS_MAX: u32 = 10;
/// Interval between checks for replaced certificate files. It is short because an operator is waiting for the new
/// certificate to take effect.
pub const CERTIFICATES_EVERY: Duration = Duration::from_secs(1);

/// Interval at which a standby checks whether it has stopped following, and may begin to archive.
pub const ARCHIVE_STANDBY_POLL: Duration = Duration::from_secs(2);
/// Interval at which a standby checks whether another cluster writes to its archive.
pub const ARCHIVE_STANDBY_CHECK_EVERY: Duration = Duration::from_secs(10);
/// Target size of an archive object. Remaining changes go into the next object immediately.
pub const ARCHIVE_OBJECT_BYTES: usize = 8 << 20;
/// Minimum bytes of archived changes that trigger a new snapshot, however small the last snapshot was.
pub const ARCHIVE_SNAPSHOT_BYTES_MIN: u64 = 64 << 20;
/// Maximum interval between archive snapshots, so that `--backup-retention` can delete old data.
pub const ARCHIVE_SNAPSHOT_EVERY: Duration = Duration::from_hours(24);
/// Maximum time that an archive snapshot waits for another backup to finish.
pub const ARCHIVE_SNAPSHOT_WAITS_MAX: Duration = Duration::from_hours(1);
