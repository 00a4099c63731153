//! Limits and timeouts of the replica and its log.
//!
//! Where a timeout is said to scale, the constant is its value for the default timing flags. See `timing.rs`.

use std::time::Duration;

/// Length of a Raft tick. Heartbeat intervals and election timeouts are rounded to a whole number of ticks.
pub const TICK: Duration = Duration::from_millis(10);

/// Maximum size of a batched entry: large enough to amortize its cost over hundreds of small writes, and small enough
/// that a 1 MiB write does not delay 1,000 small ones.
pub const ENTRY_BYTES_MAX: usize = 128 << 10;
/// Maximum bytes of entries in one `MsgAppend`. etcd and TiKV use the same value.
pub const APPEND_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of unacknowledged `MsgAppend`s per peer.
pub const APPENDS_IN_FLIGHT_MAX: usize = 256;
/// Maximum uncommitted bytes on a leader. Further proposals wait.
pub const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// Maximum bytes proposed in one step, which keeps steps short.
pub const PROPOSED_BYTES_PER_STEP_MAX: usize = 4 << 20;
/// Maximum bytes that one `Ready` passes to the apply thread.
pub const COMMITTED_BYTES_PER_READY_MAX: u64 = 16 << 20;
/// Maximum committed but unapplied bytes. Above it a member drops appends.
pub const UNAPPLIED_BYTES_MAX: usize = 256 << 20;
/// Size of the in-memory cache of recent entries, used for followers and for the apply thread.
pub const LOG_CACHE_BYTES: usize = 8 << 20;
/// Number of removable entries that triggers a log truncation.
pub const TRUNCATE_STEP: u64 = 1_000;
/// Size in MiB of the removable entries that also triggers a log truncation. Entries that are truncated before their
/// memtable is flushed never reach an SST file.
pub const TRUNCATE_STEP_MEBIBYTES: usize = 4;
/// Maximum size in MiB of the log entries that a follower keeps once the state machine has flushed them, regardless of
/// their number.
pub const FOLLOWER_LOG_MEBIBYTES: usize = 16;

/// How long the log is kept after a snapshot transfer, so that the receiver can install it and catch up. Opening 100 GB
/// takes seconds, and 30 s of log is cheap to keep.
pub const SNAPSHOT_CATCH_UP_MAX: Duration = Duration::from_secs(30);

/// Maximum number of writes waiting for a leader. An election at full load stays far below it.
pub const PROPOSALS_WAITING_MAX: usize = 20_000;
pub const PROPOSALS_WAITING_BYTES_MAX: usize = 64 << 20;
/// Maximum number of committed but unapplied entries, as etcd's `maxGapBetweenApplyAndCommitIndex`.
pub const APPLY_GAP_MAX: u64 = 5_000;
/// Maximum number of reads and lease requests without a response.
pub const READS_WAITING_MAX: usize = 60_000;
/// The part of [`READS_WAITING_MAX`] that only renewals may use. Reads pile up while apply stalls.
pub const READS_RESERVED_FOR_RENEWALS: usize = 10_000;
/// Maximum concurrent `ReadIndex` rounds. With a second round, a new read need not wait for the first to finish.
pub const READ_ROUNDS_MAX: usize = 2;
/// Maximum forward requests in flight. Each carries the writes that arrived while the previous ones were in flight.
pub const FORWARDS_MAX: usize = 2;
/// How long an unanswered forward request counts towards [`FORWARDS_MAX`]. Its writes still wait until their deadlines.
pub const FORWARD_SLOT_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum batches that a leader writes concurrently. The next batch accumulates during the fsync.
pub const WRITES_IN_FLIGHT_MAX: usize = 1;
/// Batch size at which the per-entry cost is amortized well enough not to wait for more writes.
pub const BATCH_TARGET_WRITES: usize = 96;
/// A leader delays batches only if recent batches had at least this many writes. With fewer clients, a delay would only
/// add latency.
pub const BATCH_DELAY_FROM_WRITES: usize = 8;
/// A delayed batch closes when no write has arrived for this long.
pub const BATCH_IDLE_GAP: Duration = Duration::from_millis(1);
/// Maximum batching delay, measured from the previous batch. It is below the scheduling delay of a busy machine.
pub const BATCH_DELAY_MAX: Duration = Duration::from_millis(3);
/// Maximum time after a batch closes that its commit index waits to be piggybacked on the next batch. The leader waits
/// only if batches come at least this often. Followers lag by up to this much more, which is less than the delay that a
/// loaded machine adds anyway.
pub const COMMIT_ANNOUNCE_DELAY_MAX: Duration = Duration::from_millis(3);
/// Maximum number of read requests in flight to the leader; each request covers all reads that were waiting when it was
/// sent. A request stops counting once it is resent, so that a slow one does not block the next.
pub const READ_REQUESTS_MAX: usize = 4;
/// Delay before a read request without a response is resent to the leader. It doubles up to [`READ_RETRY_MAX`]. The
/// request keeps its id, so a late response to any copy counts.
pub const READ_RETRY: Duration = Duration::from_millis(200);
pub const READ_RETRY_MAX: Duration = Duration::from_secs(1);
/// How long a renewal waits for apply before the leader decodes the unapplied entries instead.
pub const RENEWAL_APPLY_WAIT_MAX: Duration = Duration::from_millis(20);
/// Maximum bytes of unapplied entries that one tick decodes, so that heartbeats are not delayed.
pub const RENEWAL_SCAN_BYTES_PER_TICK_MAX: usize = 2 << 20;
/// How long a lease whose renewal is undecided may delay the other renewals in its batch. This is far below the minimum
/// TTL of 2 s.
pub const RENEWAL_DECIDED_WITHIN: Duration = Duration::from_millis(250);
/// Number of ticks for which no lease expires after the leader's process has stalled, because renewals may still be in
/// the socket buffers.
pub const EXPIRY_PAUSE_TICKS: u32 = 10;
/// How long the log must be idle before a commit index is written on its own. Under load it goes with the next entry.
pub const COMMIT_PERSISTED_AFTER: Duration = Duration::from_millis(200);
/// How long a former leader must be silent before the writes forwarded to it fail. A live member reports their outcome
/// within a round trip. An unreachable member never does, and the clients are blocked meanwhile. Scales with the
/// election timeout.
pub const FORMER_LEADER_SILENCE: Duration = Duration::from_millis(400);
/// Time allowed for the last responses of a resigning leader to arrive. That leader has already responded to every
/// request that it received. Scales with the election timeout.
pub const RESIGNED_RESPONSES_WITHIN: Duration = Duration::from_millis(100);
/// How long a member may be without a leader before it fails its reads, and fails its sent writes with an unknown
/// outcome. Half an election timeout is used instead if that is longer. The other members have held an election by
/// then, so this member must be partitioned from them. Clients fail over within 1 s.
pub const LEADERLESS_MAX: Duration = Duration::from_millis(250);
/// Delay between the campaigns of successive voters when the leader is known to be gone. A pre-vote and a vote with two
/// fsyncs take less on a good disk. Scales with the timing flags.
pub const CAMPAIGN_SPACING: Duration = Duration::from_millis(30);
/// A step that runs this much later than planned means that the process stalled: it was descheduled or stopped.
/// Container CPU limits routinely throttle a process for up to 100 ms of each 100 ms period.
pub const STALL_THRESHOLD: Duration = Duration::from_millis(100);
/// Maximum number of leases that one entry expires.
pub const LEASES_EXPIRED_PER_ENTRY_MAX: usize = 1_000;

/// The leader considers a member reachable if it sent a message within this time: several heartbeats plus a pause.
/// Scales with the timing flags.
pub const MEMBER_HEARD_WITHIN: Duration = Duration::from_millis(500);
/// How long a quorum must have been reachable before a membership change is accepted, as in etcd.
pub const MEMBER_STABLE_FOR: Duration = Duration::from_secs(5);
/// Maximum cluster size. A larger cluster could not commit in reasonable time.
pub const MEMBERS_MAX: usize = 64;

/// A leader transfers leadership if its oldest write is not durable after this long while the followers commit without
/// it. Scales with the election timeout.
pub const SLOW_SYNC: Duration = Duration::from_millis(300);
/// Timeout of a leadership transfer caused by [`SLOW_SYNC`]. The leader then steps down, and the other members hold an
/// election. Scales with the election timeout.
pub const HAND_OVER_SLOW_DISK: Duration = Duration::from_millis(150);
/// If the fsync that triggered [`SLOW_SYNC`] still hangs after this long, the former leader fails its sent writes with
/// an unknown outcome. They may be committed, but a member applies only what is durable locally, and the disk may never
/// recover. The other members have had time to elect a leader by then. Scales with the election timeout.
pub const HUNG_SYNC: Duration = Duration::from_millis(600);

/// Capacity of the raft thread's input queue: a few steps' worth at full load.
pub const RAFT_INBOX_MAX: usize = 100_000;
/// How long a leader that is shutting down waits for a successor.
pub const HAND_OVER_MAX: Duration = Duration::from_secs(1);
