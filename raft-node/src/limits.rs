//! Bounds of a member's threads, connections and flags, with their reasons; `replica`, `host` and `api` have their own. No queue is without one: full means refuse (clients) or drop
//! (peers), never wait unseen.

use std::time::Duration;

/// A configuration file; all flags with long values are a hundredth of it.
pub const CONFIG_FILE_BYTES_MAX: u64 = 1 << 20;
/// What the state machine applies between two publications.
pub const APPLY_SLICE_BYTES: usize = 1 << 20;
/// After a burst of writes at least this large, and silence for so long, the log's memtables are flushed, then the
/// state is, and the memory of both is given back.
pub const SETTLE_BYTES: usize = 4 << 20;
pub const SETTLE_LOG_AFTER: Duration = Duration::from_secs(1);
pub const SETTLE_AFTER: Duration = Duration::from_secs(4);
/// How often the state machine is asked what of it is durable.
pub const FLUSHED_ASK_EVERY: Duration = Duration::from_secs(1);
/// Or once so much was applied since: what the log is not needed for any more is not flushed with it.
pub const FLUSHED_ASK_BYTES: usize = 8 << 20;
/// The pause before a checkpoint that could not be made is tried again: a full disk takes a moment to be less full.
pub const CHECKPOINT_RETRY: Duration = Duration::from_secs(1);
/// A member that lags is sent a new checkpoint within this time: raft asks for it with the next heartbeats.
pub const CHECKPOINT_LEAVES_WITHIN: Duration = Duration::from_secs(1);
/// Directories that wait to be removed; more are left for the next start.
pub const REMOVALS_WAITING_MAX: usize = 64;
/// How long the files of a replaced state stay for readers that still hold it.
pub const SUPERSEDED_KEPT: Duration = Duration::from_mins(1);

/// What a request's answer may take from the raft thread back to its connection.
pub const ANSWER_GRACE: Duration = Duration::from_millis(500);
/// A graceful stop takes no longer, whatever hangs.
pub const STOP_MAX: Duration = Duration::from_secs(5);
/// Of that, what requests get to end well; then they end with an error. The rest is for syncs and flushes.
pub const STOP_DRAIN: Duration = Duration::from_secs(3);
/// A leader that has handed over listens for so long at least before it stops: writes that members had sent it before
/// they heard of the next leader must be told that they were not done.
pub const LATE_FORWARDS: Duration = Duration::from_millis(150);
/// Threads for reads that may touch the disk.
pub const BLOCKING_THREADS: usize = 8;
/// Of them, for reads of single keys: what is left serves others while a disk lets many of these wait.
pub const LOOKUP_THREADS: usize = BLOCKING_THREADS / 2;
/// Reads of single keys that wait before another thread is asked to help: a turn's worth of one connection. On a disk
/// that takes 100 us for each, the last of them waits for a millisecond.
pub const LOOKUPS_PER_THREAD: usize = 8;
/// Reads that wait for such a thread or run on it.
pub const BLOCKING_WAITING_MAX: usize = 4096;
/// gRPC runtimes: one for two cores, since raft, log, apply and RocksDB need some too, and at most this many.
pub const GRPC_THREADS_MAX: usize = 8;
/// A frame between members holds one MsgAppend, beside the largest single request that any member may admit.
pub const PEER_FRAME_BYTES_MAX: usize = 8 << 20;
/// Heartbeats, votes and questions that wait for one peer.
pub const PEER_URGENT_BYTES_MAX: usize = 4 << 20;
/// Appends and forwarded writes that wait for one peer.
pub const PEER_BULK_BYTES_MAX: usize = 64 << 20;
/// The quota may refuse a large write long before small ones: the alarm that follows stays so long without another one, unless
/// keys are deleted.
pub const QUOTA_ALARM_MIN: Duration = Duration::from_secs(10);
/// Files of large values are rewritten for the room of those that are gone from this part of all on: for each byte that comes
/// free, two are written.
pub const VALUES_GONE_MIN: f64 = 1.0 / 3.0;
/// On a full disk nothing else is written, and operators wait for the room.
pub const VALUES_GONE_MIN_WHEN_FULL: f64 = 0.05;
/// How often free space is looked at, where there is much of it.
pub const SPACE_ASK_EVERY: Duration = Duration::from_millis(500);
/// And where there is little: a look takes a microsecond.
pub const SPACE_ASK_EVERY_MIN: Duration = Duration::from_millis(20);
/// How long a disk is full before a member writes what makes room there: whoever fills it is mostly done by then.
pub const ROOM_IS_MADE_AFTER: Duration = Duration::from_millis(200);
/// No disk is filled faster: two gigabytes a second.
pub const DISK_BYTES_PER_MS_MAX: u64 = 2_000_000;
/// Steps in which a start makes a write-ahead log to be written over, as large as a memtable of the log, so that no
/// entry's sync waits for much of it.
pub const SPARE_WAL_STEPS: usize = 128;
/// Between two steps; RocksDB finds that a file is spare within this time.
pub const SPARE_WAL_PAUSE: Duration = Duration::from_millis(2);
/// A disk that takes longer for a step is left alone.
pub const SPARE_WAL_STEP_MAX: Duration = Duration::from_millis(100);
/// The first check of all files' checksums comes this long after the start, when clients have been served.
pub const SCRUB_AFTER: Duration = Duration::from_secs(30);
/// Files are checked again this often: the time a flipped bit in a cold block may stay unseen.
pub const SCRUB_EVERY: Duration = Duration::from_hours(6);
/// It rests so many times as long as it reads: about 100 GB in half an hour, and a tenth of a processor.
pub const SCRUB_RESTS: u32 = 9;
/// After one that has failed, the next is tried this soon.
pub const BACKUP_RETRY: Duration = Duration::from_mins(1);

/// How often the leader compares the states of the members: one small question to each.
pub const STATES_COMPARED_EVERY: Duration = Duration::from_secs(10);
/// Comparisons without a majority before all stop: a member that is missing has so long to come back.
pub const STATES_UNCLEAR_MAX: u32 = 3;
/// Shortest time between two checks of all keys.
pub const ROWS_CHECKED_EVERY_MIN: Duration = Duration::from_secs(20);
/// A check takes one part in so many of the time.
pub const ROWS_CHECK_RESTS: u32 = 50;
/// How often a member looks whether it was given up.
pub const ALARM_ASK_EVERY: Duration = Duration::from_millis(200);

// Configuration and data directory.
/// etcd's own upper bound: beyond it a cluster without a leader looks dead to every client.
pub const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(50);
/// A request travels in one Raft entry, which is held in memory by every member several times over.
pub const REQUEST_BYTES_MAX: u64 = 512 << 20;
/// A transaction is applied in one piece between two reads: this many operations take about a second.
pub const TXN_OPS_MAX: u64 = 1 << 20;
/// The log between two snapshots is replayed at start: 100 million entries are minutes of replay.
pub const SNAPSHOT_COUNT_MAX: u64 = 100_000_000;
/// etcd's floor: below it progress notices alone would keep a member busy.
pub const WATCH_PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// What `--quota-backend-bytes 0` means, in etcd and here.
pub const QUOTA_DEFAULT_BYTES: u64 = 2 << 30;
/// What `--max-learners` may be.
pub const LEARNERS_MAX: u64 = 32;
/// A removed member that nobody tells so ends by itself after this time.
pub const REMOVAL_TOLD_WITHIN: Duration = Duration::from_secs(10);
/// How long a member that removes itself on request waits for its other clients to disconnect. Together with the
/// leadership transfer it leaves half of [`STOP_DRAIN`] for the commit.
pub const LEAVE_DRAIN_MAX: Duration = Duration::from_millis(500);
/// A learner takes the place of a voter when it lacks no more entries than this.
pub const REPLACEMENT_LAG_MAX: u64 = 1000;
/// A member that joins asks so long for the cluster.
pub const JOIN_ASK_MAX: Duration = Duration::from_secs(30);
/// Between two questions.
pub const JOIN_ASK_EVERY: Duration = Duration::from_secs(1);

/// What `--backup-interval` may be: below it a member would do little else.
pub const BACKUP_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// What `--backup-keep` may be.
pub const BACKUPS_KEPT_MAX: u64 = 10_000;
/// Log lines that wait for a slow stderr; more are dropped and counted, so that no thread waits for a terminal.
pub const LOG_LINES_QUEUED_MAX: usize = 4096;

// Peers. The timeouts for dials, stalls and silence are minimums: see `peer/timeouts.rs`.
/// Timeout of a TCP connect. It covers the kernel's first retransmission of the SYN, after 1 s. Later ones come at longer
/// intervals than a new dial does.
pub const PEER_DIAL: Duration = Duration::from_millis(1_500);
/// Timeout of a DNS lookup, for a resolver that hangs. The C library gives up sooner by default: after 2 attempts of 5 s
/// for each of 3 name servers. Giving up earlier would only discard a slow response and start the same lookup again.
pub const PEER_LOOKUP_MAX: Duration = Duration::from_mins(1);
/// Dials without a pause after a stream has ended: a refusal says that the peer's process has. The kernel closes its port after its
/// streams, so the first dial is often taken and reset, and only the second refused.
pub const PEER_DIALS_AT_ONCE: u32 = 2;
/// The pause after the first failed dial: a peer that refuses at once must not make us spin.
pub const PEER_REDIAL_MIN: Duration = Duration::from_millis(50);
/// The longest pause between dials: a member that comes back is heard within one election.
pub const PEER_REDIAL_MAX: Duration = Duration::from_millis(500);
/// The pause after a refusal: only an operator changes the answer.
pub const PEER_REFUSED: Duration = Duration::from_secs(2);
/// Maximum size of a Welcome or a Pong, which are below 200 bytes. Earlier releases apply it to a Hello too.
pub const PEER_HANDSHAKE_BYTES_MAX: usize = 4 << 10;
/// Maximum size of a Hello with a member table: 8 bytes for each of 16,000 members that were ever added.
pub const PEER_HELLO_BYTES_MAX: usize = 128 << 10;
/// Maximum total length of the URLs in a Hello, so that earlier releases can read it.
pub const PEER_ANNOUNCED_URL_BYTES_MAX: usize = 2 << 10;
/// Connections that have not yet said who they are; the oldest goes when one more comes.
pub const PEER_GREETINGS_MAX: usize = 256;
/// The request of `GET /version` with its headers.
pub const PEER_HTTP_BYTES_MAX: usize = 8 << 10;
/// How old what members tell of themselves may be, however many look.
pub const LOOKS_EVERY: Duration = Duration::from_secs(2);
/// Looks that are kept to compare with: ten seconds say how things are now.
pub const LOOKS_MAX: usize = 6;
/// Older ones do not.
pub const LOOKS_BACK_MAX: Duration = Duration::from_secs(30);
/// Who looks first sees this much time.
pub const FIRST_LOOK_LASTS: Duration = Duration::from_secs(1);
/// Who look at a member from others: each has lists of some megabytes at most.
pub const LOOKERS_MAX: usize = 16;
/// Another member that asks for the usage of this one looks no more after this time.
pub const LOOKER_SILENCE: Duration = Duration::from_secs(5);
/// The answer, with all members in it.
pub const PEER_PAGE_BYTES_MAX: u64 = 1 << 20;
/// Between two pings of the urgent lane: fine enough for a round-trip time, far below its silence.
pub const PEER_PING_URGENT: Duration = Duration::from_secs(1);
/// Between two pings of any other connection.
pub const PEER_PING: Duration = Duration::from_secs(3);
/// No byte left for this long on the urgent lane: dial again rather than pile up stale heartbeats.
pub const PEER_STALL_URGENT: Duration = Duration::from_secs(1);
/// The same on the bulk lane, where a mebibyte may wait for a slow network.
pub const PEER_STALL_BULK: Duration = Duration::from_secs(3);
/// The same for a snapshot, whose receiver syncs tens of mebibytes between two reads.
pub const PEER_STALL_SNAPSHOT: Duration = Duration::from_secs(30);
/// No pong for this long on the urgent lane: the peer is frozen or gone without a word.
pub const PEER_SILENCE_URGENT: Duration = Duration::from_secs(3);
/// No pong on the bulk lane, and no ping on any accepted connection, for this long.
pub const PEER_SILENCE: Duration = Duration::from_secs(10);
/// What one write to a peer holds at most, one frame aside: bounds the buffer, not the batch.
pub const PEER_WRITE_BYTES: usize = 1 << 20;
/// What the raft thread writes to a peer by itself; encoding and checksumming more would keep it from its work.
pub const PEER_WRITE_AT_ONCE_BYTES: usize = 64 << 10;
/// How long a stop waits for queued frames to leave: the hand-over of leadership is among them.
pub const PEER_FLUSH: Duration = Duration::from_millis(200);
/// How long a stop waits for the threads that read or write a snapshot's files.
pub const PEER_STOP: Duration = Duration::from_secs(2);
/// Orders to send a snapshot that wait for the peer thread: more than a cluster has members.
pub const PEER_ORDERS_MAX: usize = 64;
/// One part of a snapshot: large enough for the disk, small enough to be two copies in memory.
pub const SNAPSHOT_PART_BYTES: usize = 256 << 10;
/// A frame of the snapshot lane; the largest is an offer of `SNAPSHOT_FILES_MAX` names.
pub const SNAPSHOT_FRAME_BYTES_MAX: usize = 16 << 20;
/// Files of one snapshot: 100 GB in files of 64 MiB are 1,600.
pub const SNAPSHOT_FILES_MAX: usize = 65_536;
/// Received bytes after which a file is synced: no burst of dirty pages in front of the log's syncs.
pub const SNAPSHOT_SYNC_BYTES: usize = 16 << 20;
/// Dials in a row without one more byte received, after which a snapshot counts as failed.
pub const SNAPSHOT_ATTEMPTS_MAX: u32 = 10;
/// How often certificates are looked at: whoever has replaced one waits for the new one to be shown.
pub const CERTIFICATES_EVERY: Duration = Duration::from_secs(1);

/// How long a change may wait at a leader before it goes to the archive. With the time of a write there it is less than the five
/// seconds that are promised.
pub const ARCHIVE_EVERY: Duration = Duration::from_secs(2);
/// An object of the archive has about as much; more follows at once.
pub const ARCHIVE_PIECE_BYTES: usize = 8 << 20;
/// After a failure. The storage's client has tried for minutes by then.
pub const ARCHIVE_RETRY: Duration = Duration::from_secs(5);
/// Changes that are read for a restore without another snapshot, however small the last one is.
pub const ARCHIVE_SNAPSHOT_BYTES_MIN: usize = 64 << 20;
/// A snapshot at least so often while there are changes: with --backup-retention what is older can go.
pub const ARCHIVE_SNAPSHOT_EVERY: Duration = Duration::from_hours(24);
/// How long one may wait for another backup to end.
pub const ARCHIVE_SNAPSHOT_WAITS_MAX: Duration = Duration::from_hours(1);
