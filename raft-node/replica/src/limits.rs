//! Bounds of a replica and of its log, with their reasons.
//!
//! A timeout that is marked as scaled is the value for the default timing flags. It grows with them: see `timing.rs`.

use std::time::Duration;

/// Raft's tick. Heartbeats and elections are counted in it, so it is the resolution of their flags.
pub const TICK: Duration = Duration::from_millis(10);

/// One Raft entry: large enough that its cost is spread over hundreds of small writes, small enough that a
/// write of a mebibyte does not make a thousand small ones wait.
pub const ENTRY_BYTES_MAX: usize = 128 << 10;
/// Entries of one MsgAppend; etcd and TiKV use the same.
pub const APPEND_BYTES_MAX: u64 = 1 << 20;
/// MsgAppends to one peer without an acknowledgement.
pub const APPENDS_IN_FLIGHT_MAX: usize = 256;
/// Uncommitted bytes at a leader; beyond it proposals wait.
pub const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// What one turn proposes at most, so that a turn stays short.
pub const PROPOSED_BYTES_PER_TURN_MAX: usize = 4 << 20;
/// What one Ready hands to the apply thread.
pub const COMMITTED_BYTES_PER_TURN_MAX: u64 = 16 << 20;
/// Committed but not applied bytes, beyond which a member takes no further appends.
pub const UNAPPLIED_BYTES_MAX: usize = 256 << 20;
/// Recent entries kept in memory for followers and for the apply thread.
pub const LOG_CACHE_BYTES: usize = 8 << 20;
/// Entries between two truncations of the log.
pub const TRUNCATE_STEP: u64 = 1_000;
/// Or so many mebibytes: entries that are gone before their memtable is flushed are never written to a file.
pub const TRUNCATE_STEP_MEBIBYTES: usize = 4;
/// What a follower keeps of its log at most behind its flushed state, however few entries that are.
pub const FOLLOWER_LOG_MEBIBYTES: usize = 16;

/// After a snapshot has arrived the log is kept this long for its receiver to install it and catch up: opening
/// 100 GB takes seconds, and half a minute of log is no burden.
pub const SNAPSHOT_SETTLES_IN: Duration = Duration::from_secs(30);

/// Writes that wait for a leader. An election at full load stays far below it.
pub const PROPOSALS_WAITING_MAX: usize = 20_000;
pub const PROPOSALS_WAITING_BYTES_MAX: usize = 64 << 20;
/// etcd's maxGapBetweenApplyAndCommitIndex: entries committed and not yet applied.
pub const APPLY_GAP_MAX: u64 = 5_000;
/// Maximum number of reads and lease requests without a response.
pub const READS_WAITING_MAX: usize = 60_000;
/// The part of [`READS_WAITING_MAX`] that only renewals may use. Reads pile up while apply stalls.
pub const READS_RESERVED_FOR_RENEWALS: usize = 10_000;
/// Rounds of ReadIndex at once: the second one keeps a read from waiting for the whole first one.
pub const READ_ROUNDS_MAX: usize = 2;
/// Forwarded requests at once; each carries what arrived while the ones before were on their way.
pub const FORWARDS_MAX: usize = 2;
/// A forwarded request without a word keeps its place this long; its writes wait on for their deadlines.
pub const FORWARD_PATIENCE: Duration = Duration::from_millis(500);
/// Batches that a leader writes at once: one is synced while the next one gathers.
pub const WRITES_IN_FLIGHT_MAX: usize = 1;
/// A batch of this many writes is good: its cost for all is spread thin enough not to wait for more.
pub const GATHER_WRITES: usize = 96;
/// A leader gathers when batches have been this large: with fewer clients, waiting for more of them would only be
/// waiting.
pub const GATHER_FROM_WRITES: usize = 8;
/// While it gathers, silence of this length ends it: everybody who was expected is there.
pub const GATHER_GAP: Duration = Duration::from_millis(1);
/// A batch follows the one before after this time at the latest: below what a busy machine adds by itself.
pub const GATHER_MAX: Duration = Duration::from_millis(3);
/// Followers may hear of a batch's commit with the next batch, if batches come this often, and this long after it was cut
/// at the latest: what they show is as much older, and a member on a loaded machine is by more.
pub const COMMIT_ANNOUNCE_DELAY_MAX: Duration = Duration::from_millis(3);
/// Maximum number of read requests in flight to the leader; each stands for all reads that waited. A request stops
/// counting once it is resent, so that a slow one does not block the next.
pub const READS_ASKED_MAX: usize = 4;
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
/// A forwarded write whose leader leads no more waits until that member has been silent for this long. A living one says
/// what became of it within a round trip; a silent one never does, and its clients are without service meanwhile.
/// Scaled.
pub const FORMER_LEADER_SILENCE: Duration = Duration::from_millis(400);
/// A leader that resigns has answered what it had received: its answers are here within this time. Scaled.
pub const RESIGNED_ANSWERS_WITHIN: Duration = Duration::from_millis(100);
/// A member that has lost its leader for this long, or for half an election timeout where that is longer, tells its clients
/// that what it has sent may or may not be done, and sends reads elsewhere: the others have had an election by then, so
/// this member cannot hear them. Clients move on within a second.
pub const LEADERLESS_MAX: Duration = Duration::from_millis(250);
/// When a leader is known to be gone, its voters stand one after the other: a vote before and the vote itself, with two
/// syncs, take less than this on a good disk. Scaled.
pub const STAND_EVERY: Duration = Duration::from_millis(30);
/// A member whose turn comes this much later than planned stood still: its processor was taken away, or its process was
/// stopped. Limits of containers do that for up to 100 ms in each 100 ms, all the time.
pub const STOOD_STILL: Duration = Duration::from_millis(100);
/// Leases that one entry ends.
pub const LEASES_EXPIRED_PER_TURN_MAX: usize = 1_000;

/// A leader that has heard of a member within this time takes it for one that is here: several heartbeats, and a pause.
/// Scaled.
pub const MEMBER_HEARD_WITHIN: Duration = Duration::from_millis(500);
/// A change of members is refused unless a majority has been here for so long, as with etcd.
pub const MEMBER_HERE_FOR: Duration = Duration::from_secs(5);
/// More members than this are no cluster that could commit anything in time.
pub const MEMBERS_MAX: usize = 64;

/// A leader whose oldest write is not durable after this long, while the others commit without it, hands leadership
/// over. Scaled.
pub const SLOW_SYNC: Duration = Duration::from_millis(300);
/// How long it tries to; then it steps down, and the others elect whom they like. Scaled.
pub const HAND_OVER_SLOW_DISK: Duration = Duration::from_millis(150);
/// When the same sync still hangs after this long, the former leader tells its clients that it does not know what
/// became of what was sent: it may be committed, but nothing is applied here before it is durable here, and a hung
/// disk may stay so. In between the others have had time to elect a leader. Scaled.
pub const HUNG_SYNC: Duration = Duration::from_millis(600);

/// Inputs that wait for the raft thread: some turns' worth at full load.
pub const RAFT_INBOX_MAX: usize = 100_000;
/// How long a stopping leader waits for another one.
pub const HAND_OVER_MAX: Duration = Duration::from_secs(1);
