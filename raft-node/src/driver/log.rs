//! Writes the Raft log with group commit: everything queued during the previous fsync becomes one write and one fsync.
//! Truncation, snapshot installation and updates of MARK (the durable-index file) run between writes.
//!
//! ```text
//!   installing a snapshot            recovery after a crash here
//!   1 files verified, in place       remove them: nothing references them yet
//!   2 intent synced in raft/         redo 3 and 4
//!   3 kv/ACTIVE switched             redo 4
//!   4 log reset, intent cleared      none; the old state is removed
//! ```

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering, mpsc},
    time::{Duration, Instant},
};

use host::{data_dir::state_directory::StateDirectory, resources::disks::free_bytes};
use replica::{
    Input, Install, Write,
    log::{EntryId, InstallIntent, Log, LogWrite},
};

use super::{ApplyTask, Published, RaftInbox, apply::Installed, log_flush_policy::LogFlushPolicy, scheduler::Writer};
use crate::{
    allocator,
    inbox::{Inbox, Priority::Urgent, Unbounded, Wake},
};

/// Maximum time by which the durable-index file (MARK) lags the fsynced log under load.
const MARK_EVERY: Duration = Duration::from_millis(100);
/// Free space that a log write needs beyond its entries, for headers and the file system's own records.
const WRITE_MARGIN_BYTES: u64 = 256 << 10;
const _: () = assert!(
    WRITE_MARGIN_BYTES < replica::PAUSE_FREE_BYTES,
    "a paused member must be able to vote"
);
/// How long the log thread sleeps when MARK is up to date and no task arrives.
const IDLE_SLEEP: Duration = Duration::from_secs(1);

/// A task for the log writer. The queue stays short because the replica bounds unpersisted entries.
pub enum LogTask {
    Write(Write),
    Truncate(EntryId),
    Install(Install),
    Stop,
}

/// Writes the log and reports completed writes.
pub struct LogWriter<L: Log> {
    pub log: L,
    pub directory: PathBuf,
    pub raft: Arc<RaftInbox>,
    pub apply: Arc<Inbox<ApplyTask>>,
    pub published: Arc<Published>,
    pub marked_at: Instant,
    pub is_marked: bool,
    pub flush_policy: LogFlushPolicy,
}

impl<L: Log> Writer for LogWriter<L> {
    type Task = LogTask;

    fn execute(&mut self, tasks: Vec<LogTask>) -> bool {
        let mut groups: Vec<LogWrite> = Vec::new();
        let mut number = 0;
        for task in tasks {
            if let LogTask::Write(write) = task {
                number = write.number;
                groups.push(write.group);
                continue;
            }
            self.write(&mut groups, number);
            match task {
                LogTask::Truncate(to) => {
                    self.await_space(0);
                    self.log.truncate(to);
                    self.flush_policy.record_truncation();
                }
                LogTask::Install(install) => self.install(install),
                LogTask::Stop => {
                    self.log.mark();
                    return false;
                }
                LogTask::Write(_) => {}
            }
        }
        self.write(&mut groups, number);
        true
    }

    fn maintain(&mut self) -> Duration {
        if !self.is_marked && self.marked_at.elapsed() >= MARK_EVERY {
            self.await_space(0);
            self.log.mark();
            self.published.log_bytes.store(self.log.bytes(), Ordering::Relaxed);
            self.marked_at = Instant::now();
            self.is_marked = true;
        }
        let is_short_of_space = self.published.is_short_of_space.load(Ordering::Relaxed);
        if self.flush_policy.take_due(is_short_of_space, Instant::now()) {
            self.await_space(0);
            self.log.settle();
        }
        if self.is_marked {
            IDLE_SLEEP
        } else {
            MARK_EVERY.saturating_sub(self.marked_at.elapsed())
        }
    }
}

impl<L: Log> LogWriter<L> {
    /// Writes all groups with one fsync.
    fn write(&mut self, groups: &mut Vec<LogWrite>, number: u64) {
        if groups.is_empty() {
            return;
        }
        let is_empty = groups
            .iter()
            .all(|group| group.entries.is_empty() && group.hard_state.is_none());
        if !is_empty {
            let bytes = |group: &LogWrite| group.entries.iter().map(|entry| entry.data.len()).sum::<usize>();
            let bytes = groups.iter().map(bytes).sum::<usize>();
            self.await_space(bytes);
            allocator::keep_for_writes();
            let began = Instant::now();
            self.log.write(groups);
            self.published
                .record_timings(|timings| timings.log_sync.observe(began.elapsed()));
            let entries = groups.iter().flat_map(|group| &group.entries);
            if let Some(last) = entries.map(|entry| entry.index).max() {
                self.published.fsync_times.add(last, began);
            }
            self.is_marked = false;
            self.flush_policy.record_write(bytes, Instant::now());
            self.published.note(|work| work.log_bytes += bytes as u64);
        }
        groups.clear();
        self.raft
            .push(Input::Persisted { number }, Unbounded, Wake::Inline(Urgent));
    }

    /// Waits until `bytes` fit on the log's disk. The member pauses meanwhile, whereas a failed write would end it.
    fn await_space(&self, bytes: usize) {
        let fits = |free| free >= bytes as u64 + WRITE_MARGIN_BYTES;
        self.published
            .space_wait
            .until(|| free_bytes(&self.directory).is_none_or(fits));
    }

    fn install(&mut self, install: Install) {
        self.await_space(0);
        let intent = InstallIntent {
            index: install.at.index,
            term: install.at.term,
            directory: StateDirectory::name_of(install.at),
        };
        self.log.set_install_intent(Some(intent));
        let (done, switched) = mpsc::sync_channel(1);
        self.apply
            .push(ApplyTask::Install(install.at, done), Unbounded, Wake::Now(Urgent));
        let Installed {
            leases,
            members,
            lineage,
        } = switched
            .recv()
            .expect("the apply thread outlives the log thread and always responds");
        let (number, at) = (install.number, install.at);
        let (hard_state, following) = install.log();
        self.log.reset(at, &hard_state);
        if let Some(write) = following {
            self.log.write(&[write]);
        }
        // These counters live outside `Status` because only the Raft thread writes `Status`. Update them before
        // notifying the Raft thread. It publishes the counters when notified, and may not publish again for 1 s.
        self.published.installing.store(0, Ordering::Relaxed);
        self.published.installed.fetch_add(1, Ordering::Relaxed);
        let installed = Input::Installed {
            number,
            index: at.index,
            leases,
            members,
            lineage,
        };
        self.raft.push(installed, Unbounded, Wake::Now(Urgent));
    }
}
