//! The threads that turn a replica: raft, log and apply, each with a bounded inbox and nothing shared.
//!
//! ```text
//!   grpc, peers --Input--> [raft] --LogTask----> [log]   --Persisted--> [raft]
//!                          turn() --ApplyTask--> [apply] --Applied----> [raft]
//!                            |                      |
//!                            +--frames--> peers     +--View, wake-ups, outcomes--> grpc
//! ```
//! Consensus never waits for a sync or an apply: the raft thread writes what is written fast by itself, and the log
//! thread stands in for it (`scheduler.rs`). An apply never waits for a flush (`flusher.rs`). What queued while a thread
//! was busy is its next batch. Decisions are the replica's, also that a batch is worth a moment's wait; here is only
//! carrying out.

mod apply;
mod flusher;
mod log;
mod outcomes;
mod raft_loop;
mod scheduler;
mod syncs;

use std::{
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
    watchers::Watchers,
    work::Work,
};
use arc_swap::ArcSwap;
use host::{MemberId, StartError, data_dir::FormatFile, state_directory::StateDirectory};
use kv::{RocksEngine, Store, engine};
use proto::node::{Membership, PeerFrame};
use replica::{
    Input, RaftStatus, Replica, Time, forwarded_writes, is_heartbeat_answer,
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
    log::LogWriter,
    outcomes::Outcomes,
    raft_loop::RaftLoop,
    scheduler::{LogQueue, Scheduler},
    syncs::Syncs,
};
use crate::{
    inbox::{Inbox, InlineRunner},
    peer::{PeerNet, PeerSink, ReceivedSnapshot},
};

/// The state machine's View, as this member keeps it.
pub type View = kv::View<RocksEngine>;

/// What the threads publish and everybody reads.
pub struct Published {
    /// The engine of the state that counts; a snapshot brings another one.
    pub engine: ArcSwap<RocksEngine>,
    pub view: ArcSwap<View>,
    pub status: ArcSwap<Status>,
    pub leader: watch::Sender<u64>,
    pub serving: watch::Sender<bool>,
    pub watchers: Watchers,
    /// Little is free on a disk: what gives space back is due now.
    pub is_short_of_space: AtomicBool,
    /// See [`host::disks::owed_bytes`].
    pub owed_bytes: AtomicU64,
    /// Why this member has to stop, when it has to.
    pub fatal: watch::Sender<Option<String>>,
    /// Who says that this member is one no more.
    pub removed: watch::Sender<Option<String>>,
    /// The members, as raft counts on them.
    pub members: watch::Sender<Arc<Membership>>,
    /// Whether this member is a learner, or does not know yet that it is none. Asked with every request.
    pub has_no_vote: AtomicBool,
    timings: Mutex<Timings>,
    work: Mutex<Work>,
    syncs: Syncs,
    flushed: AtomicU64,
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
            owed_bytes: AtomicU64::new(0),
            fatal: watch::Sender::new(None),
            removed: watch::Sender::new(None),
            members: watch::Sender::new(members),
            has_no_vote: AtomicBool::new(has_no_vote),
            timings: Mutex::default(),
            work: Mutex::default(),
            syncs: Syncs::default(),
            flushed: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            installing: AtomicU64::new(0),
            installed: AtomicU64::new(0),
            slow_applies: AtomicU64::new(0),
        }
    }

    /// The members are others.
    fn set_members(&self, members: Arc<Membership>) {
        let has_no_vote = has_no_vote(&members, self.status.load().member_id);
        self.has_no_vote.store(has_no_vote, Ordering::Relaxed);
        self.members.send_replace(members);
    }

    /// What was done since the start.
    pub fn work(&self) -> Work {
        self.work.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn note(&self, note: impl FnOnce(&mut Work)) {
        note(&mut self.work.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn time(&self, observe: impl FnOnce(&mut Timings)) {
        observe(&mut self.timings.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

/// Whether a member is a learner, or is not there yet.
pub fn has_no_vote(members: &Membership, own: u64) -> bool {
    let own = members.members.iter().find(|member| member.id == own);
    own.is_none_or(|own| own.is_learner)
}

/// The way into the raft thread.
pub type RaftInbox = Inbox<Input<Waiter>>;

/// What the driver is made from.
pub struct DriverParts<L: Log> {
    pub replica: Replica<Waiter, L::Reader>,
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
    /// From how long on an apply, and a request, is worth a line in the log.
    pub slow: Slow,
    pub tracer: Tracer,
    pub logger: Logger,
}

/// See [`DriverParts::slow`].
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
            written_at: Instant::now(),
            written_bytes: 0,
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
                raft.run_raft();
                apply_inbox.push_completion(ApplyTask::Stop);
            })?,
            log: spawn("log", move || scheduler.run_log())?,
            apply: spawn("apply", move || apply.run())?,
            stop,
        })
    }

    /// Stops in the order that loses nothing: no more turns, then every write synced, then the state flushed.
    pub fn stop(self) {
        self.stop.send_replace(true);
        for thread in [self.raft, self.log, self.apply] {
            thread
                .join()
                .expect("a panic on a thread ends the process, so it cannot be met here");
        }
    }
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(name.to_owned()).spawn(run)
}

/// What peers say goes into the raft thread's inbox; when that is full it is dropped, and raft asks again.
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
        let can_wait = is_heartbeat_answer(&frame);
        let input = Input::Frame { from, frame };
        drop(match writes {
            0 if can_wait => self.inbox.offer_quietly(input),
            0 => self.inbox.push_unannounced(input),
            writes => self.inbox.push_deferrable(input, writes),
        });
    }

    fn flush_inbox(&self) {
        self.inbox.announce();
    }

    fn connected(&self, _peer: u64) {}

    fn unreachable(&self, member: u64) {
        drop(self.inbox.push(Input::Unreachable { member }));
    }

    fn gone(&self, member: u64) {
        drop(self.inbox.push(Input::Gone { member }));
    }

    fn amnesia(&self, reason: String) {
        let refusal = StartError::amnesia(self.member, &reason);
        self.published.fatal.send_replace(Some(refusal.to_string()));
    }

    fn removed(&self, reason: String) {
        self.published.removed.send_replace(Some(reason));
    }

    fn snapshot_received(&self, from: u64, snapshot: ReceivedSnapshot) {
        let at = EntryId {
            index: snapshot.index,
            term: snapshot.term,
        };
        let taken = engine::members(&**self.published.engine.load(), &snapshot.directory).and_then(|members| {
            self.format.keep_up_with(members.version);
            self.state_directory.take_in(&snapshot.directory, at)
        });
        if let Err(why) = taken {
            self.published.fatal.send_replace(Some(why));
            return;
        }
        self.inbox.push_completion(Input::SnapshotArrived {
            from,
            message: snapshot.install,
        });
    }

    fn snapshot_sent(&self, to: u64, ok: bool) {
        self.inbox.push_completion(Input::SnapshotSent { to, ok });
    }
}
