//! The apply thread: the only writer of the state machine.
//!
//! A batch is everything that was committed while the previous batch was applied. The thread writes the batch,
//! publishes the `View`, wakes the watches, and only then responds. This order lets clients read their own writes.
//!
//! This thread schedules the file work of the flush thread (`flusher.rs`), one job at a time:
//!
//! ```text
//!   in progress                    reported to the Raft thread                         reason
//!   a flush                        Flushed, at the durable index                       the log can be truncated there
//!   a checkpoint for members       nothing until it is made, then Flushed and          the log must continue where
//!   that lag                       SnapshotMade, both at the checkpoint's last entry   the checkpoint ends
//!   nothing, but one was just      later flushes, after a delay                        the same, until sending starts;
//!   made                                                                               then the replica keeps the log
//! ```

use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    sync::{Arc, atomic::Ordering, mpsc},
    time::{Duration, Instant},
};

use api::{
    status::SlowHistogram,
    tracing::{PhaseTimes, Tracer},
};
use host::data_dir::{FormatFile, state_directory::StateDirectory};
use kv::{Applied, LeaseChange, LogEntry, RocksEngine, Store};
use proto::node::{Lineage, Membership};
use replica::{Committed, Input, log::EntryId};
use slog::{Logger, info, warn};

use super::{
    Outcome, Published, RaftInbox, Waiter,
    flush_policy::{
        Backlog, Job, Thresholds, {self},
    },
    flusher::{Done, ExpectedLoad, Flusher},
    outcomes::Outcomes,
    unreported_flush::UnreportedFlush,
};
use crate::{
    allocator,
    inbox::{
        Inbox,
        Priority::{Quiet, Urgent},
        Unbounded, Wake, WakePolicy,
    },
    limits,
};

/// The durations above which an apply or a request is logged as slow.
#[derive(Clone, Copy, Debug)]
pub struct Slow {
    pub apply: Duration,
    pub request: Duration,
}

/// The parts of a newly installed snapshot that the Raft thread needs.
pub struct Installed {
    /// The leases and the lease clock.
    pub leases: Vec<LeaseChange>,
    pub members: Arc<Membership>,
    pub lineage: Lineage,
}

/// A task for the apply thread. The replica bounds the queue: see `QueueBytes::unapplied`.
pub enum ApplyTask {
    Entries(Vec<Committed<Waiter>>, Instant),
    /// Make a checkpoint in this directory.
    Checkpoint(PathBuf),
    /// Remove a checkpoint that is no longer needed.
    Remove(PathBuf),
    /// Remove a received snapshot that is stale.
    Forget(EntryId),
    /// Switch to the state of the snapshot that ends at this entry.
    Install(EntryId, mpsc::SyncSender<Installed>),
    Stop,
}

pub struct ApplyThread {
    store: Store<RocksEngine>,
    /// The member table last reported to the Raft thread.
    members: Arc<Membership>,
    state_directory: StateDirectory,
    format: FormatFile,
    inbox: Arc<Inbox<ApplyTask>>,
    raft: Arc<RaftInbox>,
    published: Arc<Published>,
    flusher: Flusher<RocksEngine>,
    snapshot_count: u64,
    slow: Slow,
    tracer: Tracer,
    /// Start of the flush or checkpoint in progress.
    flushing_since: Option<Instant>,
    /// Highest index known to be durable.
    flushed: u64,
    unflushed_bytes: usize,
    /// When the durable index was last seen to advance. `flushed_revision` is the store's revision at that time.
    flushed_at: Instant,
    flushed_revision: i64,
    /// Bytes covered by the flush in progress.
    flushing_bytes: usize,
    polled_at: Instant,
    /// Bytes applied since `polled_at`, the last poll of the durable index.
    unpolled_bytes: usize,
    applied_at: Instant,
    /// Bytes applied since memory was last released.
    burst_bytes: usize,
    checkpoint: Checkpoint,
    unreported: UnreportedFlush,
    logger: Logger,
}

/// State of the checkpoint for lagging members.
enum Checkpoint {
    /// No checkpoint is requested.
    Unwanted,
    /// A checkpoint is requested in the given directory, and must not start before the given time.
    Wanted(PathBuf, Instant),
    /// The flush thread has been making a checkpoint in the given directory since the given time.
    InProgress(PathBuf, Instant),
}

impl ApplyThread {
    pub fn new(
        store: Store<RocksEngine>,
        (state_directory, format): (StateDirectory, FormatFile),
        inbox: Arc<Inbox<ApplyTask>>,
        raft: Arc<RaftInbox>,
        published: Arc<Published>,
        (snapshot_count, slow): (u64, Slow),
        (tracer, logger): (Tracer, Logger),
    ) -> io::Result<Self> {
        let flushed = store.flushed().index;
        let polled_at = Instant::now();
        let watched = Arc::clone(&published);
        let is_short_of_space = move || watched.is_short_of_space.load(Ordering::Relaxed);
        Ok(Self {
            members: Arc::clone(store.membership()),
            flushed_at: polled_at,
            flushed_revision: store.view().revision(),
            store,
            state_directory,
            format,
            flusher: Flusher::start(Arc::clone(&inbox), is_short_of_space, logger.clone())?,
            inbox,
            raft,
            published,
            snapshot_count,
            slow,
            tracer,
            flushing_since: None,
            flushed,
            unflushed_bytes: 0,
            flushing_bytes: 0,
            polled_at,
            unpolled_bytes: 0,
            applied_at: polled_at,
            burst_bytes: 0,
            checkpoint: Checkpoint::Unwanted,
            unreported: UnreportedFlush::default(),
            logger,
        })
    }

    pub fn run(mut self) {
        let mut tasks = Vec::new();
        loop {
            self.inbox
                .drain(&mut tasks, limits::FLUSHED_POLL_EVERY, WakePolicy::NONE);
            let mut batch: Vec<Committed<Waiter>> = Vec::new();
            let mut committed_at = Instant::now();
            for task in tasks.drain(..) {
                if let ApplyTask::Entries(entries, since) = task {
                    self.published
                        .record_timings(|timings| timings.queue_wait.observe(since.elapsed()));
                    committed_at = committed_at.min(since);
                    batch.extend(entries);
                    continue;
                }
                self.apply(&mut batch, committed_at);
                match task {
                    ApplyTask::Checkpoint(directory) => {
                        self.checkpoint = Checkpoint::Wanted(directory, Instant::now());
                    }
                    ApplyTask::Install(at, done) => {
                        let installed = self.install(at);
                        // The log thread is blocked on this response, so the send cannot fail.
                        drop(done.send(installed));
                    }
                    ApplyTask::Remove(directory) => self.flusher.remove(directory),
                    ApplyTask::Forget(at) => {
                        let name = StateDirectory::name_of(at);
                        self.flusher.remove(self.state_directory.place_of(&name));
                    }
                    ApplyTask::Stop => {
                        drop(self.flusher.wait());
                        // Obsolete files are deleted after the next start, so that they do not delay the stop.
                        return drop(self.store.begin_flush().run());
                    }
                    ApplyTask::Entries(..) => {}
                }
            }
            self.apply(&mut batch, committed_at);
            self.flush_if_due();
            self.publish_unflushed_bytes();
            self.sweep();
        }
    }

    /// Applies the batch in slices, so that the first responses do not wait for the last write.
    fn apply(&mut self, batch: &mut Vec<Committed<Waiter>>, committed_at: Instant) {
        let mut batch = std::mem::take(batch).into_iter().peekable();
        while batch.peek().is_some() {
            let (mut entries, mut waiters, mut bytes) = (Vec::new(), Vec::new(), 0);
            // A membership change gets its own slice: see `Store::apply`.
            let is_alone = |next: &Committed<Waiter>, entries: &[LogEntry]| {
                entries.is_empty() || !(next.entry.changes_members || entries.iter().any(|entry| entry.changes_members))
            };
            while bytes < limits::APPLY_SLICE_BYTES
                && let Some(committed) = batch.next_if(|next| is_alone(next, &entries))
            {
                bytes += committed.entry.expanded_bytes();
                entries.push(committed.entry);
                waiters.push(committed.waiters);
            }
            self.apply_slice(&entries, waiters, bytes, committed_at);
        }
    }

    fn apply_slice(
        &mut self,
        entries: &[LogEntry],
        waiters: Vec<Vec<(usize, Waiter)>>,
        bytes: usize,
        committed_at: Instant,
    ) {
        allocator::keep_for_writes();
        let (began, live_bytes) = (Instant::now(), self.store.view().live_bytes());
        let awaited = |entry: usize| waiters[entry].iter().map(|(position, _)| *position);
        let applied = self.store.apply_and_respond(entries, awaited);
        self.format.raise_for_cluster_version(self.store.membership().version);
        let view = self.store.view();
        self.published.view.store(Arc::clone(&view));
        self.published.watchers.published(&view);
        let took = began.elapsed();
        self.record_apply(took, entries.len());
        self.published.note(|work| work.add(&applied, took));
        self.unflushed_bytes += bytes;
        // A large delete is a small entry, but until it is flushed a restart must roll it back and repeat it.
        self.burst_bytes += bytes + live_bytes.saturating_sub(view.live_bytes()) as usize;
        self.unpolled_bytes += bytes;
        self.applied_at = Instant::now();
        let (mut lease_changes, mut outcomes) = (Vec::new(), Outcomes::default());
        let (mut proposals, mut traced) = (SlowHistogram::new(), Vec::new());
        // Arrival time and entry index of the oldest request.
        let mut oldest: Option<(Instant, u64)> = None;
        for (outcome, waiters) in applied.into_iter().zip(waiters) {
            for (position, trace) in outcome.traces {
                let waiter = waiters.iter().find(|(offset, _)| *offset == position);
                traced.push((trace, outcome.index, waiter.map(|(_, waiter)| waiter.since)));
            }
            let mut results: Vec<_> = outcome.results.into_iter().map(Some).collect();
            for (offset, waiter) in waiters {
                let result = results.get_mut(offset).and_then(Option::take);
                let result = result.expect("each command has a result and at most one waiter");
                proposals.observe(waiter.since.elapsed());
                if oldest.is_none_or(|(since, _)| waiter.since < since) {
                    oldest = Some((waiter.since, outcome.index));
                }
                outcomes.add(waiter, Outcome::Written(result));
            }
            lease_changes.extend(outcome.lease_changes);
        }
        outcomes.send();
        self.published
            .record_timings(|timings| timings.proposal.merge(&proposals));
        let index = self.store.applied().index;
        let applied = Input::Applied {
            index,
            lease_changes,
            members: self.new_members(),
        };
        self.raft.push(applied, Unbounded, Wake::Now(Quiet));
        let times = |index, submitted| PhaseTimes {
            index,
            received: submitted,
            synced: self.published.fsync_times.of(index),
            committed: committed_at,
            applying: began,
            applied: self.applied_at,
            responded: Instant::now(),
        };
        for (trace, index, submitted) in traced {
            self.tracer.emit_phases(&trace, &times(index, submitted));
        }
        if let Some((since, index)) = oldest.filter(|(since, _)| since.elapsed() >= self.slow.request) {
            self.log_slow_request(&times(index, Some(since)), since);
        }
    }

    /// Logs a slow request's latency by phase, with the phase names of its trace.
    fn log_slow_request(&self, times: &PhaseTimes, since: Instant) {
        let mut took = BTreeMap::new();
        for (phase, from, to) in times.phases() {
            took.insert(phase, (to - from).as_millis() as u64);
        }
        let ms = |phase| took.get(phase).copied().unwrap_or_default();
        let apply_wait = times.applying.saturating_duration_since(times.committed);
        warn!(self.logger, "request took long"; "took_ms" => since.elapsed().as_millis() as u64,
            "queue_ms" => ms("queue"), "log_sync_ms" => ms("log_sync"), "quorum_ms" => ms("quorum"),
            "apply_wait_ms" => apply_wait.as_millis() as u64, "apply_ms" => ms("apply"), "answer_ms" => ms("answer"),
            "index" => times.index);
    }

    /// Returns the member table if it changed since it was last reported.
    fn new_members(&mut self) -> Option<Arc<Membership>> {
        let members = self.store.membership();
        if Arc::ptr_eq(&self.members, members) {
            return None;
        }
        self.members = Arc::clone(members);
        Some(Arc::clone(members))
    }

    fn record_apply(&self, took: Duration, entries: usize) {
        self.published.record_timings(|timings| {
            timings.apply.observe(took);
            timings.backend_commit.observe(took);
        });
        if took >= self.slow.apply {
            self.published.slow_applies.fetch_add(1, Ordering::Relaxed);
            warn!(self.logger, "apply took long"; "took_ms" => took.as_millis() as u64, "entries" => entries);
        }
    }

    fn publish_unflushed_bytes(&self) {
        let unflushed = (self.unflushed_bytes + self.flushing_bytes) as u64;
        self.published.unflushed_bytes.store(unflushed, Ordering::Relaxed);
    }

    /// Deletes compacted records until none are left or another task arrives.
    fn sweep(&mut self) {
        while self.inbox.is_empty() && self.store.sweep() {}
        // Sweeps and flushes replace the view. An older one would keep the engine from collecting garbage.
        let view = self.store.view();
        if !Arc::ptr_eq(&self.published.view.load(), &view) {
            self.published.view.store(view);
        }
    }

    /// Collects the flush thread's result and, if the thread is idle, starts the next job that is due.
    fn flush_if_due(&mut self) {
        if let Some(done) = self.flusher.take_done() {
            if let Some(since) = self.flushing_since.take() {
                self.published.note(|work| work.flushes.observe(since.elapsed()));
            }
            match done {
                Done::Flushed(applied) => self.flushed(applied),
                Done::Checkpoint(made) => self.checkpoint_made(*made),
            }
        }
        let now = Instant::now();
        if let Some(applied) = self.unreported.take(now) {
            self.raft.push(Input::Flushed { applied }, Unbounded, Wake::Now(Urgent));
        }
        if self.flusher.is_busy() {
            return;
        }
        self.flushing_bytes = 0;
        if let Checkpoint::Wanted(directory, from) = &mut self.checkpoint
            && now >= *from
        {
            let directory = std::mem::take(directory);
            self.flushing_bytes = std::mem::take(&mut self.unflushed_bytes);
            self.flusher.checkpoint(&mut self.store, directory.clone());
            self.flushing_since = Some(Instant::now());
            self.checkpoint = Checkpoint::InProgress(directory, Instant::now());
            return;
        }
        match flush_policy::next_job(&self.backlog(now), &self.thresholds()) {
            Some(Job::Flush(load)) => {
                self.flushing_bytes = std::mem::take(&mut self.unflushed_bytes);
                if load == ExpectedLoad::Light {
                    self.burst_bytes = 0;
                }
                self.flusher.flush(&mut self.store, load);
                self.flushing_since = Some(Instant::now());
            }
            Some(Job::PollDurable) => {
                (self.polled_at, self.unpolled_bytes) = (now, 0);
                self.flusher.poll_durable(&self.store);
            }
            None => {}
        }
    }

    fn backlog(&self, now: Instant) -> Backlog {
        Backlog {
            entries: self.store.applied().index.saturating_sub(self.flushed),
            bytes: self.unflushed_bytes,
            revisions: self.store.view().revision() - self.flushed_revision,
            since_flush: now - self.flushed_at,
            has_obsolete_files: self.store.has_obsolete_files(),
            is_short_of_space: self.published.is_short_of_space.load(Ordering::Relaxed),
            burst_bytes: self.burst_bytes,
            since_apply: now - self.applied_at,
            unpolled_bytes: self.unpolled_bytes,
            since_poll: now - self.polled_at,
        }
    }

    fn thresholds(&self) -> Thresholds {
        let view = self.store.view();
        let records = view.keys_total() + (view.revision() - view.compact_revision().max(0)) as u64;
        Thresholds {
            entries: self.snapshot_count,
            bytes: self.state_directory.flush_bytes(),
            revisions: self.state_directory.flush_revisions(),
            pause: flush_policy::pause(self.state_directory.flush_pause(), records),
        }
    }

    fn flushed(&mut self, applied: Applied) {
        if applied.index > self.flushed {
            self.flushed = applied.index;
            (self.flushed_at, self.flushed_revision) = (Instant::now(), self.store.view().revision());
            self.published.flushed.store(applied.index, Ordering::Relaxed);
            self.unreported.flushed = Some(id_of(applied));
        }
    }

    fn checkpoint_made(&mut self, made: Result<(Applied, Membership), String>) {
        let Checkpoint::InProgress(directory, since) = std::mem::replace(&mut self.checkpoint, Checkpoint::Unwanted)
        else {
            unreachable!("the flush thread made a checkpoint that was not requested");
        };
        match made {
            Ok((applied, members)) => {
                info!(self.logger, "made a checkpoint for members that lag"; "index" => applied.index,
                    "took_ms" => since.elapsed().as_millis() as u64);
                self.flushed(applied);
                let at = id_of(applied);
                self.unreported = UnreportedFlush {
                    flushed: None,
                    made_at: Some(Instant::now()),
                };
                self.raft
                    .push(Input::Flushed { applied: at }, Unbounded, Wake::Now(Urgent));
                let members = Arc::new(members);
                self.raft
                    .push(Input::SnapshotMade { at, members }, Unbounded, Wake::Now(Urgent));
            }
            Err(why) => {
                warn!(self.logger, "cannot make a checkpoint for members that lag, trying again"; "error" => why);
                self.checkpoint = Checkpoint::Wanted(directory, Instant::now() + limits::CHECKPOINT_RETRY);
            }
        }
    }

    fn install(&mut self, at: EntryId) -> Installed {
        let (store, superseded) = self.state_directory.switch_to(at);
        let before = std::mem::replace(&mut self.store, store).engine().clone();
        assert_eq!(
            self.store.applied().index,
            at.index,
            "a snapshot's state is not at the entry that it was sent for"
        );
        self.flushed = at.index;
        self.flushed_revision = self.store.view().revision();
        self.unflushed_bytes = 0;
        let view = self.store.view();
        let leases = view.leases_as_changes();
        self.published.engine.store(Arc::new(self.store.engine().clone()));
        self.published.view.store(Arc::clone(&view));
        self.published.watchers.published(&view);
        self.published.flushed.store(at.index, Ordering::Relaxed);
        // The old engine is no longer published to readers. The flush thread closes it after the last of them.
        self.flusher
            .supersede(before, self.state_directory.place_of(&superseded));
        info!(self.logger, "installed a snapshot"; "index" => at.index, "revision" => view.revision());
        self.members = Arc::clone(self.store.membership());
        Installed {
            leases,
            members: Arc::clone(&self.members),
            lineage: self.store.lineage(),
        }
    }
}

fn id_of(applied: Applied) -> EntryId {
    EntryId {
        index: applied.index,
        term: applied.term,
    }
}
