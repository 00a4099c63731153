//! The threads that drive a replica: Raft, log and apply. Each has a bounded inbox, and they communicate by messages.
//!
//! ```text
//!   grpc, peers --Input--> [raft] --LogTask----> [log]   --Persisted--> [raft]
//!                      run_once() --ApplyTask--> [apply] --Applied----> [raft]
//!                            |                      |
//!                            +--frames--> peers     +--View, wake-ups, outcomes--> grpc
//! ```
//! Consensus never waits for a slow fsync or for apply. The Raft thread does fast log writes itself, and the log thread
//! takes over the event loop if such a write stalls (`scheduler.rs`). Apply never waits for a flush (`flusher.rs`).
//! Everything queued while a thread was busy forms its next batch. The replica makes all decisions, including batching
//! delays, and the driver only executes them.

mod apply;
mod flush_policy;
mod flusher;
mod fsync_times;
mod log;
mod log_flush_policy;
mod outcomes;
mod raft_loop;
mod scheduler;
mod unreported_flush;

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use api::{
    status::{Status, Timings},
    tracing::Tracer,
    watch::Watchers,
    work::Work,
};
use arc_swap::ArcSwap;
use host::{MemberId, StartError, data_dir::FormatFile, state_directory::StateDirectory};
use kv::{RocksEngine, Store, engine};
use proto::node::{Membership, PeerFrame, peer_frame::Body};
use replica::{
    Input, RaftStatus, Replica, Time, Watermarks, forwarded_writes, is_heartbeat_response_frame,
    log::{EntryId, Log},
};
use slog::Logger;
use tokio::sync::watch;

pub use self::{
    apply::ApplyTask,
    outcomes::{Outcome, Waiter},
};
use self::{
    apply::ApplyThread,
    fsync_times::FsyncTimes,
    log::LogWriter,
    outcomes::Outcomes,
    raft_loop::RaftLoop,
    scheduler::{LogQueue, Scheduler},
};
use crate::{
    inbox::{
        Bounded, Inbox, InlineRunner,
        Priority::{Quiet, Urgent, Weight},
        Unbounded, Wake,
    },
    peer::{PeerNet, PeerSink, ReceivedSnapshot},
};

/// A `View` of the state machine on RocksDB.
pub type View = kv::View<RocksEngine>;

/// State that the driver threads publish to the rest of the member.
pub struct Published {
    /// The engine of the active state. Installing a snapshot replaces it.
    pub engine: ArcSwap<RocksEngine>,
    pub view: ArcSwap<View>,
    pub status: ArcSwap<Status>,
    pub leader: watch::Sender<u64>,
    pub serving: watch::Sender<bool>,
    pub watchers: Watchers,
    /// Whether a disk is low on space. While set, flushes and deletions that free space run without delay.
    pub is_short_of_space: AtomicBool,
    /// Size of the applied entries that are not flushed yet.
    pub unflushed_bytes: AtomicU64,
    /// Maximum size of the log that the leader keeps for followers that are catching up.
    pub catch_up_bytes_max: AtomicU64,
    /// Whether leases must be measured before they expire.
    pub holds_expiry: AtomicBool,
    /// The reason why this member must stop, if any.
    pub fatal: watch::Sender<Option<host::FatalError>>,
    /// The peers that have rejected this member as removed, with their reasons, until that has been checked.
    pub rejections: watch::Sender<BTreeMap<u64, String>>,
    /// Set when this member learns that it has been removed. The string describes how the member found out.
    pub removed: watch::Sender<Option<String>>,
    /// Set when this member learns that the cluster has continued with another history. The string describes how.
    pub diverged: watch::Sender<Option<String>>,
    /// The member table that Raft currently uses.
    pub members: watch::Sender<Arc<Membership>>,
    /// The peers' watermarks, for the task that stores them.
    pub watermarks: watch::Sender<Watermarks>,
    /// Whether this member is a learner or is missing from its member table. Read on every request.
    pub has_no_vote: AtomicBool,
    timings: Mutex<Timings>,
    work: Mutex<Work>,
    fsync_times: FsyncTimes,
    /// The state's durable index.
    pub flushed: AtomicU64,
    log_bytes: AtomicU64,
    installing: AtomicU64,
    installed: AtomicU64,
    slow_applies: AtomicU64,
}

impl Published {
    pub fn new(engine: RocksEngine, view: Arc<View>, status: Status) -> Self {
        let watchers = Watchers::new(view.revision());
        let members = Arc::clone(view.membership());
        let has_no_vote = has_no_vote(&members, status.member_id);
        Self {
            engine: ArcSwap::from_pointee(engine),
            view: ArcSwap::new(view),
            status: ArcSwap::from_pointee(status),
            leader: watch::Sender::new(0),
            serving: watch::Sender::new(false),
            watchers,
            is_short_of_space: AtomicBool::new(false),
            unflushed_bytes: AtomicU64::new(0),
            holds_expiry: AtomicBool::new(false),
            catch_up_bytes_max: AtomicU64::new(replica::limits::CATCH_UP_LOG_BYTES),
            fatal: watch::Sender::new(None),
            rejections: watch::Sender::default(),
            removed: watch::Sender::new(None),
            diverged: watch::Sender::new(None),
            members: watch::Sender::new(members),
            watermarks: watch::Sender::default(),
            has_no_vote: AtomicBool::new(has_no_vote),
            timings: Mutex::default(),
            work: Mutex::default(),
            fsync_times: FsyncTimes::default(),
            flushed: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            installing: AtomicU64::new(0),
            installed: AtomicU64::new(0),
            slow_applies: AtomicU64::new(0),
        }
    }

    /// Publishes a changed member table.
    fn set_members(&self, members: Arc<Membership>) {
        let has_no_vote = has_no_vote(&members, self.status.load().member_id);
        self.has_no_vote.store(has_no_vote, Ordering::Relaxed);
        self.members.send_replace(members);
    }

    /// Returns the work counters since startup.
    pub fn work(&self) -> Work {
        self.work.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn note(&self, note: impl FnOnce(&mut Work)) {
        note(&mut self.work.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn record_timings(&self, observe: impl FnOnce(&mut Timings)) {
        observe(&mut self.timings.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

/// Returns whether member `own` is a learner or is missing from `members`.
fn has_no_vote(members: &Membership, own: u64) -> bool {
    let own = members.members.iter().find(|member| member.id == own);
    own.is_none_or(|own| own.is_learner)
}

/// The Raft thread's input queue.
pub type RaftInbox = Inbox<Input<Waiter>>;

/// Arguments of [`Driver::start`].
pub struct DriverParts<L: Log> {
    pub replica: Replica<Waiter>,
    pub log: L,
    pub store: Store<RocksEngine>,
    pub state_directory: StateDirectory,
    pub format: FormatFile,
    pub published: Arc<Published>,
    pub inbox: Arc<RaftInbox>,
    pub peers: Arc<PeerNet>,
    pub clock: Instant,
    /// Entries between two flushes of the state.
    pub snapshot_count: u64,
    /// Thresholds above which an apply or a request is logged as slow.
    pub slow: Slow,
    pub tracer: Tracer,
    pub logger: Logger,
}

/// The durations above which an apply or a request is logged as slow.
#[derive(Clone, Copy, Debug)]
pub struct Slow {
    pub apply: Duration,
    pub request: Duration,
}

/// The running threads.
pub struct Driver {
    raft: JoinHandle<()>,
    log: JoinHandle<()>,
    apply: JoinHandle<()>,
    stop: watch::Sender<bool>,
}

impl Driver {
    pub fn start<L: Log>(parts: DriverParts<L>) -> io::Result<Self> {
        let apply_inbox = Arc::new(Inbox::new(usize::MAX));
        let (stop, stopping) = watch::channel(false);
        let state_directory = parts.state_directory.clone();
        let apply = ApplyThread::new(
            parts.store,
            (parts.state_directory, parts.format),
            Arc::clone(&apply_inbox),
            Arc::clone(&parts.inbox),
            Arc::clone(&parts.published),
            (parts.snapshot_count, parts.slow),
            (parts.tracer, parts.logger.clone()),
        )?;
        let writer = LogWriter {
            log: parts.log,
            raft: Arc::clone(&parts.inbox),
            apply: Arc::clone(&apply_inbox),
            published: Arc::clone(&parts.published),
            marked_at: Instant::now(),
            is_marked: true,
            flush_policy: log_flush_policy::LogFlushPolicy::new(Instant::now()),
        };
        let log_queue = Arc::new(LogQueue::default());
        let parker = Arc::clone(&parts.inbox);
        let inbox = Arc::clone(&parts.inbox);
        let raft_loop = RaftLoop {
            replica: parts.replica,
            inbox: parts.inbox,
            inputs: Vec::new(),
            outcomes: Outcomes::default(),
            log: Arc::clone(&log_queue),
            apply: Arc::clone(&apply_inbox),
            peers: parts.peers,
            published: parts.published,
            state_directory,
            clock: parts.clock,
            published_at: Time::ZERO,
            heartbeats_dropped: 0,
            last: RaftStatus::default(),
            stopping,
            logger: parts.logger,
        };
        let scheduler = Arc::new(Scheduler::new(log_queue, parker, writer, raft_loop));
        let runner = Arc::downgrade(&scheduler);
        inbox.set_inline_runner(runner as Weak<dyn InlineRunner>);
        let raft = Arc::clone(&scheduler);
        Ok(Self {
            raft: spawn("raft", move || {
                host::priority::raise_priority();
                raft.run_raft();
                apply_inbox.push(ApplyTask::Stop, Unbounded, Wake::Now(Urgent));
            })?,
            log: spawn("log", move || {
                host::priority::raise_priority();
                scheduler.run_log();
            })?,
            apply: spawn("apply", move || apply.run())?,
            stop,
        })
    }

    /// Stops the threads in an order that loses nothing: stop the event loop, fsync all log writes, then flush the
    /// state.
    pub fn stop(self) {
        self.stop.send_replace(true);
        // A panic aborts the process, unless the files are lost. The later threads may then never be told to stop.
        drop(
            [self.raft, self.log, self.apply]
                .into_iter()
                .try_for_each(JoinHandle::join),
        );
    }
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(name.to_owned()).spawn(run)
}

/// Forwards peer events to the Raft thread's inbox. If the inbox is full, frames are dropped and Raft retries.
pub struct Sink {
    pub inbox: Arc<RaftInbox>,
    pub published: Arc<Published>,
    pub state_directory: StateDirectory,
    pub format: FormatFile,
    pub member: MemberId,
}

impl PeerSink for Sink {
    fn frame(&self, from: u64, frame: PeerFrame) {
        let writes = forwarded_writes(&frame);
        let can_wait = is_heartbeat_response_frame(&frame) || matches!(frame.body, Some(Body::Watermark(_)));
        let input = Input::Frame {
            from: MemberId(from),
            frame,
        };
        let priority = match writes {
            0 if can_wait => Quiet,
            0 => Urgent,
            writes => Weight(writes),
        };
        drop(self.inbox.push(input, Bounded, Wake::Batched(priority)));
    }

    fn flush_inbox(&self) {
        self.inbox.announce();
    }

    fn connected(&self, _peer: u64) {}

    fn round_trip(&self, peer: u64, time: std::time::Duration) {
        let input = Input::RoundTrip {
            peer: MemberId(peer),
            time,
        };
        drop(self.inbox.push(input, Bounded, Wake::Batched(Quiet)));
    }

    fn unreachable(&self, member: u64) {
        let input = Input::Unreachable {
            member: MemberId(member),
        };
        drop(self.inbox.push(input, Bounded, Wake::Inline(Urgent)));
    }

    fn gone(&self, member: u64) {
        let input = Input::Gone {
            member: MemberId(member),
        };
        drop(self.inbox.push(input, Bounded, Wake::Inline(Urgent)));
    }

    fn amnesia(&self, reason: String) {
        let refusal = StartError::amnesia(self.member, &reason);
        self.published.fatal.send_replace(Some(refusal.into()));
    }

    fn removed(&self, peer: u64, reason: String) {
        let reject = |rejections: &mut BTreeMap<_, _>| drop(rejections.insert(peer, reason));
        self.published.rejections.send_modify(reject);
    }

    fn snapshot_received(&self, from: u64, snapshot: ReceivedSnapshot) {
        let at = EntryId {
            index: snapshot.index,
            term: snapshot.term,
        };
        let taken = engine::members(&**self.published.engine.load(), &snapshot.directory).and_then(|members| {
            self.format.raise_for_cluster_version(members.version);
            self.state_directory.store_received(&snapshot.directory, at)
        });
        if let Err(why) = taken {
            self.published.fatal.send_replace(Some(why.into()));
            return;
        }
        let message = snapshot.install;
        let input = Input::SnapshotArrived {
            from: MemberId(from),
            message,
        };
        self.inbox.push(input, Unbounded, Wake::Now(Urgent));
    }

    fn snapshot_sent(&self, to: u64, ok: bool) {
        let input = Input::SnapshotSent { to: MemberId(to), ok };
        self.inbox.push(input, Unbounded, Wake::Now(Urgent));
    }
}
