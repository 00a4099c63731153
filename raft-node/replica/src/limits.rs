//! Limits and timeouts of the replica and its log.
//!
//! A timeout that is marked as scaled is the value for the default timing flags. It grows with them: see `timing.rs`.

use std::time::Duration;

/// Raft's tick. Heartbeats and elections are counted in it, so it is the resolution of their flags.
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
/// Removable MiB that also trigger a truncation. Entries truncated before their memtable is flushed never reach an SST
/// file.
pub const TRUNCATE_STEP_MEBIBYTES: usize = 4;
/// Maximum MiB of already flushed entries that a follower keeps, however few entries that is.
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
/// Recent batch size from which a leader delays batches. With fewer clients, a delay would only add latency.
pub const BATCH_DELAY_FROM_WRITES: usize = 8;
/// A delayed batch closes when no write has arrived for this long.
pub const BATCH_IDLE_GAP: Duration = Duration::from_millis(1);
/// Maximum batching delay, measured from the previous batch. It is below the scheduling delay of a busy machine.
pub const BATCH_DELAY_MAX: Duration = Duration::from_millis(3);
/// If batches come at least this often, a batch's commit index is sent with the next batch, but at most this long after
/// the batch closed. Followers are staler by that much, which is less than a loaded machine adds anyway.
pub const COMMIT_ANNOUNCE_DELAY_MAX: Duration = Duration::from_millis(3);
/// Maximum number of read requests in flight to the leader; each stands for all reads that waited. A request stops
/// counting once it is resent, so that a slow one does not block the next.
pub const READ_REQUESTS_MAX: usize = 4;
/// Delay before a read request without a response is resent to the leader. It doubles up to [`READ_RETRY_MAX`]. The
/// request keeps its id, so a late response to any copy counts.
pub const READ_RETRY: Duration = Duration::from_millis(200);
pub const READ_RETRY_MAX: Duration = Duration::from_secs(1);
/// How long a renewal waits for apply before the leader decodes the unapplied entries instead.
pub const RENEWAL_APPLY_WAIT_MAX: Duration = Duration::from_millis(20);
/// Maximum bytes of unapplied entries that one tick decodes, so that heartbeats are not delayed.
pub const RENEWAL_SCAN_BYTES_PER_TICK_MAX: usize = 2 << 20;
/// How long an undecided lease may hold up the others in its batch. Far below the minimum TTL of 2 s.
pub const RENEWAL_DECIDED_WITHIN: Duration = Duration::from_millis(250);
/// Ticks without lease expiry after the leader's process has stalled: renewals may still be in the socket buffers.
pub const EXPIRY_PAUSE_TICKS: u32 = 10;
/// How long the log must be idle before a commit index is written on its own. Under load it goes with the next entry.
pub const COMMIT_PERSISTED_AFTER: Duration = Duration::from_millis(200);
/// How long a former leader must be silent before the writes forwarded to it fail. A live one reports their outcome
/// within a round trip. A silent one never does, and the clients are blocked meanwhile. Scaled.
pub const FORMER_LEADER_SILENCE: Duration = Duration::from_millis(400);
/// Time for the last responses of a resigning leader to arrive. It has already responded to all it received. Scaled.
pub const RESIGNED_RESPONSES_WITHIN: Duration = Duration::from_millis(100);
/// How long a member may be without a leader (or half an election timeout, if longer) before it fails sent writes as
/// indeterminate and fails reads. The other members have held an election by then, so this member must be partitioned
/// from them. Clients fail over within 1 s.
pub const LEADERLESS_MAX: Duration = Duration::from_millis(250);
/// Delay between the campaigns of successive voters when the leader is known to be gone. A pre-vote and a vote with two
/// fsyncs take less on a good disk. Scaled.
pub const CAMPAIGN_SPACING: Duration = Duration::from_millis(30);
/// A step that runs this much later than planned means that the process stalled: it was descheduled or stopped.
/// Container CPU limits routinely throttle a process for up to 100 ms of each 100 ms period.
pub const STALL_THRESHOLD: Duration = Duration::from_millis(100);
/// Maximum number of leases that one entry expires.
pub const LEASES_EXPIRED_PER_ENTRY_MAX: usize = 1_000;

/// The leader considers a member reachable if it sent a message within this time: several heartbeats plus a pause.
/// Scaled.
pub const MEMBER_HEARD_WITHIN: Duration = Duration::from_millis(500);
/// How long a quorum must have been reachable before a membership change is accepted, as in etcd.
pub const MEMBER_STABLE_FOR: Duration = Duration::from_secs(5);
/// Maximum cluster size. A larger cluster could not commit in reasonable time.
pub const MEMBERS_MAX: usize = 64;

/// A leader transfers leadership if its oldest write is not durable after this long while the followers commit without
/// it. Scaled.
pub const SLOW_SYNC: Duration = Duration::from_millis(300);
/// Timeout of that transfer. The leader then steps down, and the other members hold an election. Scaled.
pub const HAND_OVER_SLOW_DISK: Duration = Duration::from_millis(150);
/// If the same fsync still hangs after this long, the former leader fails its sent writes as indeterminate. They may be
/// committed, but a member applies only what is durable locally, and the disk may never recover. The other members have
/// had time to elect a leader by then. Scaled.
pub const HUNG_SYNC: Duration = Duration::from_millis(600);

/// Capacity of the raft thread's input queue: a few steps' worth at full load.
pub const RAFT_INBOX_MAX: usize = 100_000;
/// How long a leader that is shutting down waits for a successor.
pub const HAND_OVER_MAX: Duration = Duration::from_secs(1);
