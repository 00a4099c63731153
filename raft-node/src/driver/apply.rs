//! The apply thread: the only writer of the state machine.
//!
//! A batch is everything that was committed while the last one was applied. After its write and before any
//! reply it publishes the View, so that whoever was answered reads what was written, and wakes the watches.
//!
//! Files are the flush thread's (`flusher.rs`). Here is only decided what it does, and one thing at a time:
//!
//! ```text
//!   under way                      what the raft thread is told                        since
//!   a flush                        Flushed, as far as the disk says                    the log is not needed for that
//!   a checkpoint for members       nothing until it is made, then Flushed and          the log must still go on where
//!   that lag                       SnapshotMade, both at the checkpoint's last entry   the checkpoint ends
//!   nothing, but one was just      of later flushes a moment later                     the same, until it is on its way:
//!   made                                                                               then the replica sees to it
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
    tracing::{Times, Tracer},
};
use host::{data_dir::FormatFile, disks::owed_bytes, state_directory::StateDirectory};
use kv::{Applied, LogEntry, RocksEngine, Store};
use proto::node::Membership;
use replica::{Committed, Input, log::EntryId};
use slog::{Logger, info, warn};

use super::{
    Outcome, Published, RaftInbox, Slow, Waiter,
    flusher::{After, Done, Flusher},
    outcomes::Outcomes,
};
use crate::{
    allocator,
    inbox::{Inbox, WakePolicy},
    limits,
};

/// What raft has to know of an installed state.
pub struct Installed {
    /// (id, TTL).
    pub leases: Vec<(i64, i64)>,
    pub members: Arc<Membership>,
}

/// An order to the apply thread. What waits is bounded by the replica: see `UNAPPLIED_BYTES_MAX`.
pub enum ApplyTask {
    Entries(Vec<Committed<Waiter>>, Instant),
    /// Make a checkpoint in this directory.
    Checkpoint(PathBuf),
    /// Remove a checkpoint that nobody needs any more.
    Remove(PathBuf),
    /// Remove a state that arrived and is of no use.
    Forget(EntryId),
    /// Go on with the state of the snapshot that ends at this entry.
    Install(EntryId, mpsc::SyncSender<Installed>),
    Stop,
}

pub struct ApplyThread {
    store: Store<RocksEngine>,
    /// As the raft thread knows it.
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
    /// Since when the flush thread has a flush or a checkpoint to make.
    flushing_since: Option<Instant>,
    /// What a crash would leave, as far as is known here.
    flushed: u64,
    unflushed_bytes: usize,
    /// When the last flush was noticed, and the revision then.
    flushed_at: Instant,
    flushed_revision: i64,
    /// What the flush under way took along.
    flushing_bytes: usize,
    asked_at: Instant,
    /// Applied since then.
    unasked_bytes: usize,
    applied_at: Instant,
    /// Applied since memory was last given back.
    burst_bytes: usize,
    checkpoint: Checkpoint,
    unreported: UnreportedFlush,
    logger: Logger,
}

/// A flush that the raft thread has not been told of. It truncates the log up to there.
#[derive(Default)]
struct UnreportedFlush {
    flushed: Option<EntryId>,
    /// When a checkpoint was made.
    made_at: Option<Instant>,
}

impl UnreportedFlush {
    /// What can be told by now.
    fn take(&mut self, now: Instant) -> Option<EntryId> {
        let is_held = |made_at: Instant| now.saturating_duration_since(made_at) < limits::CHECKPOINT_LEAVES_WITHIN;
        if self.made_at.is_some_and(is_held) {
            return None;
        }
        self.flushed.take()
    }
}

/// A checkpoint for members that lag.
enum Checkpoint {
    /// Nobody waits for one.
    Unwanted,
    /// It is to be made in this directory, from this time on.
    Wanted(PathBuf, Instant),
    /// The flush thread makes it, since this time.
    InTheMaking(PathBuf, Instant),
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
        let asked_at = Instant::now();
        let watched = Arc::clone(&published);
        let is_short_of_space = move || watched.is_short_of_space.load(Ordering::Relaxed);
        Ok(Self {
            members: Arc::clone(store.membership()),
            flushed_at: asked_at,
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
            asked_at,
            unasked_bytes: 0,
            applied_at: asked_at,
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
                .drain(&mut tasks, limits::FLUSHED_ASK_EVERY, WakePolicy::NONE);
            let mut batch: Vec<Committed<Waiter>> = Vec::new();
            let mut committed_at = Instant::now();
            for task in tasks.drain(..) {
                if let ApplyTask::Entries(entries, since) = task {
                    self.published
                        .time(|timings| timings.queue_wait.observe(since.elapsed()));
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
                        // The log thread waits for it; it cannot be gone.
                        drop(done.send(installed));
                    }
                    ApplyTask::Remove(directory) => self.flusher.remove(directory),
                    ApplyTask::Forget(at) => {
                        let name = StateDirectory::name_of(at);
                        self.flusher.remove(self.state_directory.place_of(&name));
                    }
                    ApplyTask::Stop => {
                        drop(self.flusher.wait());
                        // Void files go after the next start: a stop does not wait for that.
                        return drop(self.store.begin_flush().run());
                    }
                    ApplyTask::Entries(..) => {}
                }
            }
            self.apply(&mut batch, committed_at);
            self.flush_if_due();
            self.update_owed_bytes();
            self.sweep();
        }
    }

    /// Applies in slices, so that the first outcomes do not wait for the last write.
    fn apply(&mut self, batch: &mut Vec<Committed<Waiter>>, committed_at: Instant) {
        let mut batch = std::mem::take(batch).into_iter().peekable();
        while batch.peek().is_some() {
            let (mut entries, mut waiters, mut bytes) = (Vec::new(), Vec::new(), 0);
            // A change of members comes alone, see `Store::apply`.
            let is_alone = |next: &Committed<Waiter>, entries: &[LogEntry]| {
                entries.is_empty() || !(next.entry.changes_members || entries.iter().any(|entry| entry.changes_members))
            };
            while bytes < limits::APPLY_SLICE_BYTES
                && let Some(committed) = batch.next_if(|next| is_alone(next, &entries))
            {
                bytes += committed.entry.data.len();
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
        let began = Instant::now();
        let awaited = |entry: usize| waiters[entry].iter().map(|(position, _)| *position);
        let applied = self.store.apply_and_respond(entries, awaited);
        self.format.keep_up_with(self.store.membership().version);
        let view = self.store.view();
        self.published.view.store(Arc::clone(&view));
        self.published.watchers.published(&view);
        let took = began.elapsed();
        self.note(took, entries.len());
        self.published.note(|work| work.add(&applied, took));
        self.unflushed_bytes += bytes;
        self.burst_bytes += bytes;
        self.unasked_bytes += bytes;
        self.applied_at = Instant::now();
        let (mut lease_changes, mut outcomes) = (Vec::new(), Outcomes::default());
        let (mut proposals, mut traced) = (SlowHistogram::new(), Vec::new());
        // When the oldest request arrived, and its entry.
        let mut oldest: Option<(Instant, u64)> = None;
        for (outcome, waiters) in applied.into_iter().zip(waiters) {
            for (position, trace) in outcome.traces {
                let asked = waiters.iter().find(|(offset, _)| *offset == position);
                traced.push((trace, outcome.index, asked.map(|(_, waiter)| waiter.since)));
            }
            let mut results: Vec<_> = outcome.results.into_iter().map(Some).collect();
            for (offset, waiter) in waiters {
                let result = results.get_mut(offset).and_then(Option::take);
                let result = result.expect("a write waits at the position of its own command, alone");
                proposals.observe(waiter.since.elapsed());
                if oldest.is_none_or(|(since, _)| waiter.since < since) {
                    oldest = Some((waiter.since, outcome.index));
                }
                outcomes.add(waiter, Outcome::Written(result));
            }
            lease_changes.extend(outcome.lease_changes);
        }
        outcomes.send();
        self.published.time(|timings| timings.proposal.merge(&proposals));
        let index = self.store.applied().index;
        let applied = Input::Applied {
            index,
            lease_changes,
            members: self.new_members(),
        };
        self.raft.push_quietly(applied);
        let times = |index, asked| Times {
            index,
            asked,
            synced: self.published.syncs.of(index),
            committed: committed_at,
            applying: began,
            applied: self.applied_at,
            answered: Instant::now(),
        };
        for (trace, index, asked) in traced {
            self.tracer.tell(&trace, &times(index, asked));
        }
        if let Some((since, index)) = oldest.filter(|(since, _)| since.elapsed() >= self.slow.request) {
            self.warn_of_slow(&times(index, Some(since)), since);
        }
    }

    /// Tells where the time of a request went, in the words of its trace.
    fn warn_of_slow(&self, times: &Times, since: Instant) {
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

    /// The table of members, if the raft thread does not know it.
    fn new_members(&mut self) -> Option<Arc<Membership>> {
        let members = self.store.membership();
        if Arc::ptr_eq(&self.members, members) {
            return None;
        }
        self.members = Arc::clone(members);
        Some(Arc::clone(members))
    }

    fn note(&self, took: Duration, entries: usize) {
        self.published.time(|timings| {
            timings.apply.observe(took);
            timings.backend_commit.observe(took);
        });
        if took >= self.slow.apply {
            self.published.slow_applies.fetch_add(1, Ordering::Relaxed);
            warn!(self.logger, "apply took long"; "took_ms" => took.as_millis() as u64, "entries" => entries);
        }
    }

    /// Says what the state will take from its disk in any case.
    fn update_owed_bytes(&self) {
        let view = self.store.view();
        let unflushed = (self.unflushed_bytes + self.flushing_bytes) as u64;
        let owed = owed_bytes(unflushed, view.keys_total(), self.store.unnamed_bytes());
        self.published.owed_bytes.store(owed, Ordering::Relaxed);
    }

    /// Removes what is left of all that a compaction has forgotten, until there is something else to do.
    fn sweep(&mut self) {
        let before = self.store.view();
        while self.inbox.is_empty() && self.store.sweep() {
            // The room that they took is there once this is flushed.
            self.burst_bytes = self.burst_bytes.max(limits::SETTLE_BYTES);
        }
        let after = self.store.view();
        if !Arc::ptr_eq(&before, &after) {
            self.published.view.store(after);
        }
    }

    /// Gives the flush thread what is due, if it has nothing to do.
    fn flush_if_due(&mut self) {
        if let Some(done) = self.flusher.take_done() {
            if let Some(since) = self.flushing_since.take() {
                self.published.note(|work| work.flushes.observe(since.elapsed()));
            }
            match done {
                Done::Flushed(applied) => self.flushed(applied),
                Done::Checkpoint(made) => self.checkpoint_made(made),
            }
        }
        if let Some(applied) = self.unreported.take(Instant::now()) {
            self.raft.push_completion(Input::Flushed { applied });
        }
        if self.flusher.is_busy() {
            return;
        }
        self.flushing_bytes = 0;
        if let Checkpoint::Wanted(directory, from) = &mut self.checkpoint
            && Instant::now() >= *from
        {
            let directory = std::mem::take(directory);
            self.flushing_bytes = std::mem::take(&mut self.unflushed_bytes);
            self.flusher.checkpoint(&mut self.store, directory.clone());
            self.flushing_since = Some(Instant::now());
            self.checkpoint = Checkpoint::InTheMaking(directory, Instant::now());
            return;
        }
        let unflushed = self.store.applied().index.saturating_sub(self.flushed);
        let is_much = unflushed >= self.snapshot_count || self.unflushed_bytes >= self.state_directory.flush_bytes();
        let has_void = self.store.has_void();
        // Deletes give their space back once they are flushed, and they are few bytes.
        let is_wanted = (unflushed > 0 || has_void) && self.published.is_short_of_space.load(Ordering::Relaxed);
        let is_many = self.store.view().revision() - self.flushed_revision >= self.store.buffered_revisions();
        // All members apply a compaction at the same moment. If they all flushed then, no majority would be quick.
        let has_paused = self.flushed_at.elapsed() >= self.state_directory.flush_pause();
        let is_due = is_much || is_wanted || (has_paused && (is_many || has_void));
        let is_over = self.burst_bytes >= limits::SETTLE_BYTES && self.applied_at.elapsed() >= limits::SETTLE_AFTER;
        if is_due || is_over {
            self.flushing_bytes = std::mem::take(&mut self.unflushed_bytes);
            let after = if is_over {
                self.burst_bytes = 0;
                After::Silence
            } else {
                After::Writes
            };
            self.flusher.flush(&mut self.store, after);
            self.flushing_since = Some(Instant::now());
        } else if unflushed > 0
            && (self.asked_at.elapsed() >= limits::FLUSHED_ASK_EVERY || self.unasked_bytes >= limits::FLUSHED_ASK_BYTES)
        {
            (self.asked_at, self.unasked_bytes) = (Instant::now(), 0);
            self.flusher.look(&self.store);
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
        let Checkpoint::InTheMaking(directory, since) = std::mem::replace(&mut self.checkpoint, Checkpoint::Unwanted)
        else {
            unreachable!("the flush thread makes a checkpoint when it is told to");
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
                self.raft.push_completion(Input::Flushed { applied: at });
                self.raft.push_completion(Input::SnapshotMade {
                    at,
                    members: Arc::new(members),
                });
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
        let leases = view.lease_rows().iter().map(|lease| (lease.id, lease.ttl)).collect();
        self.published.engine.store(Arc::new(self.store.engine().clone()));
        self.published.view.store(Arc::clone(&view));
        self.published.watchers.published(&view);
        self.published.flushed.store(at.index, Ordering::Relaxed);
        // Nobody finds it any more: whoever drops it last closes it.
        self.flusher
            .supersede(before, self.state_directory.place_of(&superseded));
        info!(self.logger, "installed a snapshot"; "index" => at.index, "revision" => view.revision());
        self.members = Arc::clone(self.store.membership());
        Installed {
            leases,
            members: Arc::clone(&self.members),
        }
    }
}

fn id_of(applied: Applied) -> EntryId {
    EntryId {
        index: applied.index,
        term: applied.term,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_reaches_a_checkpoint_until_it_is_on_its_way() {
        let made_at = Instant::now();
        let later = EntryId { index: 9, term: 1 };
        let mut unreported = UnreportedFlush {
            flushed: Some(later),
            made_at: Some(made_at),
        };
        assert_eq!(unreported.take(made_at), None);
        let left = made_at + limits::CHECKPOINT_LEAVES_WITHIN;
        assert_eq!((unreported.take(left), unreported.take(left)), (Some(later), None));
        unreported = UnreportedFlush {
            flushed: Some(later),
            made_at: None,
        };
        assert_eq!(unreported.take(made_at), Some(later));
    }
}
