//! The threads that drive a replica: Raft, log and apply. Each has a bounded inbox, and they communicate by messages.
//!
//! ```text
//!   grpc, peers --Input--> [raft] --LogTask----> [log]   --Persisted--> [raft]
//!                      run_once() --ApplyTask--> [apply] --Applied----> [raft]
//!                            |                      |
//!                            +--frames--> peers     +--View, wake-ups, outcomes--> grpc
//! ```
//! Consensus never waits for an fsync or for apply, and apply never waits for a flush (`flusher.rs`). Other threads may
//! run an iteration for the sleeping Raft thread (`scheduler.rs`). Everything queued while a thread was busy forms its
//! next batch. The replica makes all decisions, including batching delays, and the driver only executes them.

mod apply;
mod flush_policy;
mod flusher;
mod fsync_times;
mod log;
mod log_flush_policy;
mod outcomes;
mod published;
mod raft_loop;
mod scheduler;
mod unreported_flush;

use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    sync::{Arc, Weak},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use api::tracing::Tracer;
use host::{
    MemberId, StartError,
    data_dir::{FormatFile, state_directory::StateDirectory},
};
use kv::{
    RocksEngine, Store,
    engine::{self, SpaceWait},
};
use proto::node::{PeerFrame, peer_frame::Body};
use replica::{
    Input, RaftStatus, Replica, Time, forwarded_writes, is_heartbeat_response_frame,
    log::{EntryId, Log},
};
use slog::Logger;
use tokio::sync::watch;

use self::{
    apply::ApplyThread,
    log::{LogTask, LogWriter},
    outcomes::Outcomes,
    raft_loop::RaftLoop,
    scheduler::Scheduler,
};
pub use self::{
    apply::{ApplyTask, Slow},
    outcomes::{Outcome, Waiter},
    published::{Published, RaftInbox, View},
};
use crate::{
    ending::End,
    inbox::{
        Bounded, Inbox, InlineRunner,
        Priority::{Quiet, Urgent, Weight},
        Unbounded, Wake,
    },
    peer::{PeerNet, PeerSink, ReceivedSnapshot},
};

/// Arguments of [`Driver::start`].
pub struct DriverParts<L: Log> {
    pub replica: Replica<Waiter>,
    pub log: L,
    pub log_directory: PathBuf,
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

/// The running threads.
pub struct Driver {
    raft: JoinHandle<()>,
    log: JoinHandle<()>,
    apply: JoinHandle<()>,
    stop: watch::Sender<bool>,
    space_wait: SpaceWait,
}

impl Driver {
    pub fn start<L: Log>(mut parts: DriverParts<L>) -> io::Result<Self> {
        let space_wait = parts.published.space_wait.clone();
        parts.log.wait_when_full(&space_wait);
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
            directory: parts.log_directory,
            raft: Arc::clone(&parts.inbox),
            apply: Arc::clone(&apply_inbox),
            published: Arc::clone(&parts.published),
            marked_at: Instant::now(),
            is_marked: true,
            flush_policy: log_flush_policy::LogFlushPolicy::new(Instant::now()),
        };
        let log_inbox = Arc::new(Inbox::new(usize::MAX));
        let inbox = Arc::clone(&parts.inbox);
        let raft_loop = RaftLoop {
            replica: parts.replica,
            inbox: parts.inbox,
            inputs: Vec::new(),
            outcomes: Outcomes::default(),
            log: Arc::clone(&log_inbox),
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
        let scheduler = Arc::new(Scheduler::new(Arc::clone(&inbox), raft_loop));
        let runner = Arc::downgrade(&scheduler);
        inbox.set_inline_runner(runner as Weak<dyn InlineRunner>);
        let log_tasks = Arc::clone(&log_inbox);
        Ok(Self {
            raft: spawn("raft", move || {
                scheduler.run_raft();
                log_inbox.push(LogTask::Stop, Unbounded, Wake::Now(Urgent));
                apply_inbox.push(ApplyTask::Stop, Unbounded, Wake::Now(Urgent));
            })?,
            log: spawn("log", move || scheduler::run_log(&log_tasks, writer))?,
            apply: spawn("apply", move || apply.run())?,
            stop,
            space_wait,
        })
    }

    /// Stops the threads in an order that loses nothing: stop the event loop, fsync all log writes, then flush the
    /// state. A thread that waits for disk space is left behind, which the next start treats like a crash.
    pub fn stop(self) {
        self.stop.send_replace(true);
        for thread in [self.raft, self.log, self.apply] {
            while !thread.is_finished() {
                if self.space_wait.is_waiting() {
                    return;
                }
                thread::sleep(Duration::from_millis(1));
            }
            // A panic aborts the process, unless the files are lost. The later threads may then never be told to stop.
            if thread.join().is_err() {
                return;
            }
        }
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
        self.published.ending.raise(End::Amnesia(refusal.to_string()));
    }

    fn removed(&self, peer: u64, reason: String) {
        let reject = |rejections: &mut BTreeMap<_, _>| drop(rejections.insert(peer, reason));
        self.published.rejections.send_modify(reject);
    }

    fn greeted_by_unknown(&self, peer_urls: &[String]) {
        let urls = peer_urls.iter().take(crate::limits::UNKNOWN_PEER_URLS_MAX).cloned();
        self.published.unknown_peer_urls.send_replace(urls.collect());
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
            self.published.ending.raise(End::Fatal(why));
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
