//! Limits and timeouts of the replica and its log.
//!
//! Some timeouts below are documented as scaling with the timing flags or the election timeout. For those, the constant
//! is the value at the default flags. See `elections/timing.rs`.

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
/// Maximum bytes of old entries that one call to `Replica::step` reads for a lagging peer, so that each call stays
/// short. With less than a step may propose, the peer could fall further behind.
pub const BACKLOG_BYTES_PER_STEP_MAX: usize = PROPOSED_BYTES_PER_STEP_MAX;
/// Maximum bytes proposed in one call to `Replica::step`, so that each call stays short.
pub const PROPOSED_BYTES_PER_STEP_MAX: usize = 4 << 20;
/// Maximum bytes that one `Ready` passes to the apply thread, and that one step of the replay at startup reads.
pub const COMMITTED_BYTES_PER_READY_MAX: u64 = 2 << 20;
/// Number of removable entries that triggers a log truncation.
pub const TRUNCATE_STEP: u64 = 1_000;
/// Size in MiB of removable entries that triggers a log truncation, even if there are fewer than [`TRUNCATE_STEP`]
/// entries. Truncating early saves disk writes: entries that are truncated before their memtable is flushed never reach
/// an SST file.
pub const TRUNCATE_STEP_MEBIBYTES: usize = 1;
/// Maximum size in MiB of the log entries that a follower keeps after its state machine has flushed them. This limit
/// takes precedence over the configured number of catch-up entries.
pub const FOLLOWER_LOG_MEBIBYTES: usize = 16;

/// Time without progress after which the leader stops keeping entries for a lagging follower. Opening a 100 GB snapshot
/// takes seconds, and one append arrives within this time at 35 KB/s.
pub const CATCH_UP_STALL_MAX: Duration = Duration::from_secs(30);
/// Maximum size of the log that the leader keeps for followers that are catching up, unless the state is larger or the
/// disk is nearly full. See `Replica::set_catch_up_bytes_max`.
pub const CATCH_UP_LOG_BYTES: u64 = 1 << 30;

/// Maximum number of writes waiting for a leader. Far fewer writes accumulate during an election, even at full load.
pub const PROPOSALS_WAITING_MAX: usize = 20_000;
/// Largest write that may still wait when the waiting writes have reached their byte limit.
pub const SMALL_WRITE_BYTES_MAX: usize = 16 << 10;
/// Maximum number of committed but unapplied entries before new writes are rejected. Matches etcd's
/// `maxGapBetweenApplyAndCommitIndex`.
pub const APPLY_GAP_MAX: u64 = 5_000;
/// Maximum number of reads and lease requests without a response.
pub const READS_WAITING_MAX: usize = 60_000;
/// The part of [`READS_WAITING_MAX`] that is reserved for lease renewals. Without it, reads that pile up while the
/// apply thread stalls would block renewals.
pub const READS_RESERVED_FOR_RENEWALS: usize = 10_000;
/// Maximum concurrent `ReadIndex` rounds. With a second round, a new read need not wait for the first to finish.
pub const READ_ROUNDS_MAX: usize = 2;
/// Maximum number of requests in flight that forward writes to the leader. The leader responds when it closes a batch, so
/// with a low limit, writes would miss the batch that is waiting for them.
pub const FORWARDS_MAX: usize = 32;
/// Size of the forwarded writes in flight at which no further request is sent, provided that 2 are in flight. It bounds
/// the leader's memory.
pub const FORWARD_BYTES_MAX: usize = 2 * ENTRY_BYTES_MAX;
/// How long a forward request without a response counts towards [`FORWARDS_MAX`]. After this time another request may
/// be sent, but the writes in the old request still wait until their deadlines.
pub const FORWARD_SLOT_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of batches that a leader writes concurrently. The next batch accumulates during the fsync.
pub const WRITES_IN_FLIGHT_MAX: usize = 1;
/// Number of writes in a batch that amortizes the per-entry cost well enough. The leader never delays a batch to
/// collect more writes than this.
pub const BATCH_TARGET_WRITES: usize = 96;
/// A leader delays batches only if recent batches had at least this many writes. With fewer clients, a delay would only
/// add latency.
pub const BATCH_DELAY_FROM_WRITES: usize = 4;
/// A delayed batch closes when no write has arrived for this long. It exceeds the 1 ms resolution of clients' timers.
pub const BATCH_IDLE_GAP: Duration = Duration::from_micros(1_500);
/// Maximum batching delay, measured from when the previous batch closed. It is shorter than the CPU scheduling delay on
/// a busy machine.
pub const BATCH_DELAY_MAX: Duration = Duration::from_millis(3);
/// Maximum time that the leader holds back a new commit index in order to piggyback it on the next batch, measured from
/// when the committed batch closed. The leader does this only if batches arrive at least this often. It adds at most
/// this much follower lag, which is less than a loaded machine adds anyway.
pub const COMMIT_ANNOUNCE_DELAY_MAX: Duration = Duration::from_millis(3);
/// Maximum number of read requests in flight to the leader. Each request covers all reads that were waiting when it was
/// sent. A request no longer counts after [`READ_RETRY`], so that a slow request does not block new reads.
pub const READ_REQUESTS_MAX: usize = 4;
/// Initial delay before a read request without a response is resent to the leader. The delay doubles with each resend,
/// up to [`READ_RETRY_MAX`]. A resent request keeps its ID, so a late response to an earlier copy is still accepted.
pub const READ_RETRY: Duration = Duration::from_millis(200);
pub const READ_RETRY_MAX: Duration = Duration::from_secs(1);
/// How long a renewal waits for its read index to be applied. After that, the leader decodes the unapplied entries to
/// check whether they affect the lease.
pub const RENEWAL_APPLY_WAIT_MAX: Duration = Duration::from_millis(20);
/// Maximum bytes of unapplied entries decoded per tick for waiting renewals, so that heartbeats are not delayed.
pub const RENEWAL_SCAN_BYTES_PER_TICK_MAX: usize = 2 << 20;
/// Maximum time that a batch of renewals waits for a lease with a pending grant, revocation or expiry. The other leases
/// in the batch then get their response. This time is far below the minimum TTL of 2 s.
pub const RENEWAL_DECIDED_WITHIN: Duration = Duration::from_millis(250);
/// Number of ticks for which no lease expires after the leader's process has stalled, because renewals may still be in
/// the socket buffers.
pub const EXPIRY_PAUSE_TICKS: u32 = 10;
/// How long the log must be idle before a new commit index gets a separate disk write. Under load, the commit index is
/// written with the next entry.
pub const COMMIT_PERSISTED_AFTER: Duration = Duration::from_millis(200);
/// Interval at which a follower repeats the withdrawal of its forwarded writes until the leader responds.
pub const WITHDRAW_EVERY: Duration = Duration::from_millis(200);
/// How long a member may have no leader before it counts as cut off. The limit is this value or half of
/// `--election-timeout`, whichever is longer, plus [`ELECTION_ROUND_TRIPS`] round trips to the farthest voter. The other
/// members have held an election by then. The value lets clients fail over within 1 s.
pub const LEADERLESS_MAX: Duration = Duration::from_millis(250);
/// Delay between the campaigns of successive voters when the leader is known to be gone. On a good disk, this is long
/// enough for a pre-vote, a vote and two fsyncs. Scales with the timing flags.
pub const CAMPAIGN_SPACING: Duration = Duration::from_millis(30);
/// A step that runs this much later than planned means that the process stalled: it was descheduled or stopped.
/// Container CPU limits routinely throttle a process for up to 100 ms of each 100 ms period.
pub const STALL_THRESHOLD: Duration = Duration::from_millis(100);
/// Maximum number of leases that one entry expires.
pub const LEASES_EXPIRED_PER_ENTRY_MAX: usize = 1_000;
/// A new leader gives every lease at least this time or its TTL, whichever is less, so that clients can reconnect.
pub const LEASE_GRACE: Duration = Duration::from_mins(5);
/// Interval of the lease clock's checkpoints while a long lease exists.
pub const LEASE_CHECKPOINT_EVERY: Duration = Duration::from_secs(10);
/// Minimum time by which a lease's stored start is ahead of its checkpoint. Renewals within this time need no further
/// entry, including the retries of the renewal that is waiting for the checkpoint.
pub const LEASE_START_AHEAD: Duration = Duration::from_secs(5);
/// Maximum number of leases that one checkpoint starts. An ID takes up to 10 bytes.
pub const LEASES_STARTED_PER_ENTRY_MAX: usize = 10_000;
const _: () = assert!(10 * LEASES_STARTED_PER_ENTRY_MAX < ENTRY_BYTES_MAX);

/// The leader considers a member reachable if that member sent a message within this time. The value covers several
/// heartbeat intervals plus a short process pause. Scales with the timing flags.
pub const MEMBER_HEARD_WITHIN: Duration = Duration::from_millis(500);
/// How long a quorum must have been reachable before a membership change is accepted, as in etcd.
pub const MEMBER_STABLE_FOR: Duration = Duration::from_secs(5);
/// Maximum cluster size. A larger cluster could not commit in reasonable time.
pub const MEMBERS_MAX: usize = 64;

/// A leader transfers leadership if its oldest log write is still not durable after this time, while the followers keep
/// committing entries. Scales with `--election-timeout`.
pub const SLOW_SYNC: Duration = Duration::from_millis(300);
/// Timeout of a leadership transfer caused by [`SLOW_SYNC`]. If the transfer times out, the leader steps down and the
/// other members hold an election. Scales with the election timeout.
pub const HAND_OVER_SLOW_DISK: Duration = Duration::from_millis(150);

/// A member is behind once it applies entries this much later than a quorum, plus its round trip to the leader. Scales
/// with `--election-timeout`.
pub const BEHIND_LAG: Duration = Duration::from_secs(1);
/// The lag must also be this many times the quorum's own recent lag, and the leader's recent silence. After a silence,
/// TCP's backoff can hold up the entries for as long again.
pub const BEHIND_RATIO: u32 = 5;
/// Maximum lag that [`BEHIND_RATIO`] excuses.
pub const BEHIND_EXCUSED_MAX: Duration = Duration::from_secs(20);
/// A member stays behind until its lag has been below 1/4 of [`BEHIND_LAG`] for this long. Scales with
/// `--election-timeout`.
pub const CAUGHT_UP_FOR: Duration = Duration::from_secs(3);

/// Number of recent pings whose minimum is a peer's round trip. Members ping once per second.
pub const ROUND_TRIP_SAMPLES: usize = 5;
/// Longer round trips count as this value, which limits a derived election timeout to 5 s.
pub const ROUND_TRIP_MAX: Duration = Duration::from_millis(1_250);
/// A derived election timeout in round trips. An election takes two, and one TCP retransmission takes another two.
pub const ELECTION_ROUND_TRIPS: u32 = 4;
/// Number of heartbeats per round trip at a derived interval. It keeps about 16 heartbeats in an election timeout.
pub const HEARTBEATS_PER_ROUND_TRIP: u32 = 4;
/// Maximum derived heartbeat interval. It is safe for a follower that has measured no round trip yet.
pub const HEARTBEAT_DERIVED_MAX: Duration = Duration::from_millis(100);
/// A peer that has not responded to a ping for this long does not count toward the quorum that a future leader needs.
pub const PONG_WITHIN: Duration = Duration::from_secs(3);

/// How long a better voter must have been healthy before it gets leadership. Each failure doubles the delay. It exceeds
/// [`PONG_WITHIN`], so that all members have noticed a voter's failure by then.
pub const PLACEMENT_DELAY: Duration = Duration::from_secs(5);
pub const PLACEMENT_DELAY_MAX: Duration = Duration::from_mins(5);
/// A zone's failures are forgotten after this time without another.
pub const PLACEMENT_FAILURES_KEPT: Duration = Duration::from_mins(30);
/// How long placement waits for a voter in a still better zone whose delay is about to end.
pub const PLACEMENT_LOOKAHEAD: Duration = Duration::from_secs(1);
/// A voter whose log or state machine lags by this much is not healthy. It equals [`SLOW_SYNC`], so that placement does
/// not choose a member that would give up leadership again. Scales with `--election-timeout`.
pub const PLACEMENT_LAG_MAX: Duration = SLOW_SYNC;
/// Period over which a member averages the waits for its disk, and the stalls of its apply thread and its process.
pub const LATENCY_WINDOW: Duration = Duration::from_secs(1);
/// A member is much slower than another if it takes this many times as long, and [`SLOWER_MARGIN_MS`] longer.
pub const SLOWER_RATIO: u32 = 4;
pub const SLOWER_MARGIN_MS: u32 = 50;
/// How long a leader must have been much slower than a voter before it hands over. It doubles each time, in case the
/// stalls follow leadership. It covers more than three [`LATENCY_WINDOW`]s, so that a single stall moves nothing.
pub const SLOWER_FOR: Duration = Duration::from_millis(3_200);

/// Capacity of the raft thread's input queue. It holds the inputs of a few `Replica::step` calls at full load.
pub const RAFT_INBOX_MAX: usize = 100_000;
/// How long a leader that is shutting down waits for a successor, in addition to the round trips of the transfer.
pub const HAND_OVER_MAX: Duration = Duration::from_secs(1);

/// Interval at which a member announces its watermark. A rollback by less than this may go unnoticed.
pub const WATERMARK_EVERY: Duration = Duration::from_millis(500);
/// Interval at which a member without a leader tells its peers what it holds. It is far below the election timeout, so
/// that members that start together learn of a rollback before they elect a leader.
pub const LEADERLESS_EVERY: Duration = Duration::from_millis(100);
/// How long a unanimous election waits for a silent member that has shown a rollback, but is no voter in the copies.
pub const WITNESS_SILENCE_MAX: Duration = Duration::from_secs(30);
/// How long a member's join or repair may keep other members from theirs.
pub const REPAIR_TURN_MAX: Duration = Duration::from_mins(1);
/// How long a refused `--force-new-cluster` stays in effect. An operator who forgot to stop the other members needs less.
pub const FORCE_PENDING_MAX: Duration = Duration::from_mins(10);
/// Maximum number of entries by which a learner may lag when it is promoted without an operator.
pub const PROMOTION_LAG_MAX: u64 = 1_000;
/// Delay before a member's second repair. It doubles with each further repair, so that a failing disk does not make the
/// leader send snapshots continuously.
pub const REPAIR_DELAY_MIN: Duration = Duration::from_secs(30);
pub const REPAIR_DELAY_MAX: Duration = Duration::from_hours(1);
/// Number of unfinished log writes at which a paused member stops responding to Raft messages. Each heartbeat adds one
/// while the log waits for space, which may take days.
pub const PAUSED_LOG_WRITES_MAX: usize = 64;
/// Time for which a snapshot must fit only in place of a paused member's state before the member discards that state.
/// The leader's state keeps shrinking for a moment after a compaction, and may then fit beside it.
pub const DISCARD_STATE_AFTER: Duration = Duration::from_secs(5);
