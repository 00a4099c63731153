//! Decides which thread runs the event loop and which writes the log. The Raft and log threads can each do both.
//!
//! Waking a thread costs as much as one event-loop iteration, so the Raft thread writes its own entries. The log thread
//! does slow work that must run between writes: truncation, snapshot installation and updating the durable-index file
//! (MARK). When an fsync takes longer than [`STUCK_AFTER`], the log thread runs the event loop until the fsync
//! completes, so that consensus never waits for a disk. Log tasks from those iterations stay queued for the next
//! writer.
//!
//! ```text
//!   raft thread   iterate -> write, fsync -> iterate -> write, fsync (stalls) ....... -> iterate
//!   log thread    MARK ....... truncate ..................... iterate -> iterate -> iterate -> MARK
//! ```
//!
//! Also to avoid a wake-up, a thread that has input for the sleeping Raft thread runs the iteration itself
//! ([`InlineRunner`]). For example, a gRPC thread sends its own request to the peers, and the peer thread processes the
//! responses. These threads never write the log. They wake the Raft thread when there is something to write.
//!
//! On a slow disk the log thread does all writes while the Raft thread runs the event loop. Writes are infrequent
//! there, so the extra wake-ups cost little.
//!
//! Only the holder of the writer lock takes tasks from the queue, so the tasks run in order.
//!
//! The tests in `raft-node/handoff` run these hand-offs under many schedules.

use std::{
    sync::{Arc, OnceLock, PoisonError, atomic::Ordering},
    time::Duration,
};

use super::log::{LogTask, Writer};
use crate::{
    inbox::{Inbox, InlineRunner},
    sync::{
        AtomicBool, AtomicU64, Instant, Mutex, MutexGuard,
        thread::{self, Thread},
    },
};

/// How long a log write may take before the log thread takes over the event loop. The value is one Raft tick, far below
/// an election timeout.
const STUCK_AFTER: Duration = Duration::from_millis(10);
/// Threshold for a slow log write. After a slow write, the log thread does the next write instead of the Raft thread.
const SLOW: Duration = Duration::from_millis(2);
/// How long the log thread sleeps when nothing is written.
const IDLE_SLEEP: Duration = Duration::from_secs(1);

/// The Raft event loop.
pub trait EventLoop {
    /// Runs one iteration and puts its log tasks in the [`LogQueue`]. Returns false when the loop has ended.
    fn run_once(&mut self) -> bool;
}

/// Parks the event loop's thread between iterations.
pub trait Parker: Send + Sync {
    /// Blocks until there is work for an iteration.
    fn sleep(&self);

    /// Makes the current or the next call of `sleep` return.
    fn wake(&self);
}

impl<T: Send> Parker for Inbox<T> {
    fn sleep(&self) {
        Self::sleep(self);
    }

    fn wake(&self) {
        Self::wake(self);
    }
}

/// FIFO queue of log tasks.
#[derive(Default)]
pub struct LogQueue {
    // The queued tasks. Their number is bounded because the replica limits unpersisted entries.
    tasks: Mutex<Vec<LogTask>>,
    log_thread: OnceLock<Thread>,
}

impl LogQueue {
    /// Appends a task.
    pub fn push(&self, task: LogTask) {
        lock(&self.tasks).push(task);
    }

    /// Returns the number of queued tasks.
    pub fn len(&self) -> usize {
        lock(&self.tasks).len()
    }

    fn take(&self) -> Vec<LogTask> {
        std::mem::take(&mut *lock(&self.tasks))
    }

    fn wake_log_thread(&self) {
        if let Some(thread) = self.log_thread.get() {
            thread.unpark();
        }
    }
}

/// Shares the event loop and the log writer between threads. Each is used by one thread at a time.
pub struct Scheduler<W, T> {
    queue: Arc<LogQueue>,
    parker: Arc<dyn Parker>,
    writer: Mutex<W>,
    event_loop: Mutex<T>,
    /// Held by the log thread while it stands in for the Raft thread. Only one of them may sleep on the `parker`.
    takeover: Mutex<()>,
    clock: Instant,
    /// Start of the Raft thread's current write, in microseconds since `clock`, or 0 if it is not writing.
    writing_since: AtomicU64,
    /// Whether the last write was slow.
    is_slow: AtomicBool,
    /// Whether the log thread is polling, for a stalled write of the Raft thread or for the next update of MARK. It
    /// becomes false only under the writer lock, so a write cannot miss that the log thread must be woken.
    is_watched: AtomicBool,
}

impl<W: Writer, T: EventLoop> Scheduler<W, T> {
    pub fn new(queue: Arc<LogQueue>, parker: Arc<dyn Parker>, writer: W, event_loop: T) -> Self {
        Self {
            queue,
            parker,
            writer: Mutex::new(writer),
            event_loop: Mutex::new(event_loop),
            takeover: Mutex::new(()),
            clock: Instant::now(),
            writing_since: AtomicU64::new(0),
            is_slow: AtomicBool::new(false),
            is_watched: AtomicBool::new(false),
        }
    }

    /// Runs the Raft thread: iterations of the event loop and their log writes.
    pub fn run_raft(&self) {
        while lock(&self.event_loop).run_once() {
            self.write_queued();
            self.parker.sleep();
            // Iterations that ran inline on other threads may have queued tasks.
            self.write_queued();
        }
        self.queue.push(LogTask::Stop);
        self.queue.wake_log_thread();
    }

    /// Writes the queued entries on this thread. Wakes the log thread instead if a task is not a write, if the last
    /// write was slow, or if the writer is in use.
    fn write_queued(&self) {
        loop {
            let (mut writer, tasks) = {
                let mut tasks = lock(&self.queue.tasks);
                if tasks.is_empty() {
                    return;
                }
                let are_all_writes = tasks.iter().all(|task| matches!(task, LogTask::Write(_)));
                let writes_here = |_: &_| are_all_writes && !self.is_slow.load(Ordering::Relaxed);
                let Some(writer) = self.writer.try_lock().ok().filter(writes_here) else {
                    return self.queue.wake_log_thread();
                };
                // Take the tasks under the same lock, because an inline iteration may add one that is not a write.
                (writer, std::mem::take(&mut *tasks))
            };
            self.writing_since.store(self.now() | 1, Ordering::Relaxed);
            if !self.is_watched.load(Ordering::Relaxed) {
                self.queue.wake_log_thread();
            }
            // The log thread may queue more tasks during this write. The next iteration of this loop executes them.
            self.execute(&mut writer, tasks);
            self.writing_since.store(0, Ordering::Relaxed);
            self.end_takeover();
        }
    }

    /// Waits until the log thread has left the event loop, if it took over during a write. While it sleeps on the
    /// parker, [`LogQueue::wake_log_thread`] does not reach it.
    fn end_takeover(&self) {
        if self.takeover.try_lock().is_err() {
            self.parker.wake();
            drop(lock(&self.takeover));
        }
    }

    /// Runs the log thread.
    pub fn run_log(&self) {
        // The Raft thread may already have tried to wake this thread, so do not sleep before the first pass.
        self.queue.log_thread.get_or_init(thread::current).unpark();
        loop {
            let is_watching = self.is_watched.load(Ordering::Relaxed);
            thread::park_timeout(if is_watching { STUCK_AFTER } else { IDLE_SLEEP });
            if self.is_stuck() {
                let _takeover = lock(&self.takeover);
                while self.is_stuck() && lock(&self.event_loop).run_once() {
                    self.parker.sleep();
                }
            }
            let Ok(mut writer) = self.writer.try_lock() else {
                // The Raft thread is writing. It will wake this thread if any tasks remain afterwards.
                self.is_watched.store(true, Ordering::Relaxed);
                continue;
            };
            if !self.execute(&mut writer, self.queue.take()) {
                return;
            }
            self.is_watched.store(!writer.mark_if_due(), Ordering::Relaxed);
        }
    }

    fn execute(&self, writer: &mut W, tasks: Vec<LogTask>) -> bool {
        if tasks.is_empty() {
            return true;
        }
        let began = Instant::now();
        let is_running = writer.execute(tasks);
        self.is_slow.store(began.elapsed() >= SLOW, Ordering::Relaxed);
        is_running
    }

    fn is_stuck(&self) -> bool {
        let since = self.writing_since.load(Ordering::Relaxed);
        since != 0 && self.now().saturating_sub(since) >= STUCK_AFTER.as_micros() as u64
    }

    fn now(&self) -> u64 {
        self.clock.elapsed().as_micros() as u64
    }
}

impl<W: Send, T: EventLoop + Send> InlineRunner for Scheduler<W, T> {
    fn run_inline(&self) -> bool {
        let Ok(mut event_loop) = self.event_loop.try_lock() else {
            return false;
        };
        let is_running = event_loop.run_once();
        drop(event_loop);
        if !is_running || self.queue.len() > 0 {
            self.parker.wake();
        }
        true
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
#[allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "a test may panic, and knows how much it sends"
)]
mod tests {
    use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};

    use super::*;
    use replica::{
        Write,
        log::{EntryId, LogWrite},
    };

    fn write(number: u64) -> LogTask {
        let group = LogWrite::default();
        LogTask::Write(Write { number, group })
    }

    /// An event loop that queues the tasks sent by the test and reports which thread ran the iteration.
    struct Scripted {
        script: Receiver<Vec<LogTask>>,
        queue: Arc<LogQueue>,
        taken: Sender<String>,
    }

    fn thread_name() -> String {
        thread::current().name().unwrap().to_owned()
    }

    /// Never sleeps, because `Scripted::run_once` itself blocks on the script.
    struct NoParker;

    impl Parker for NoParker {
        fn sleep(&self) {}

        fn wake(&self) {}
    }

    impl EventLoop for Scripted {
        fn run_once(&mut self) -> bool {
            let tasks = match self.script.recv_timeout(STUCK_AFTER) {
                Ok(tasks) => tasks,
                Err(RecvTimeoutError::Timeout) => return true,
                Err(RecvTimeoutError::Disconnected) => return false,
            };
            self.taken.send(thread_name()).unwrap();
            for task in tasks {
                self.queue.push(task);
            }
            true
        }
    }

    /// A writer that reports each write and its thread, then blocks until the test releases it.
    struct Gated {
        written: Sender<(String, Vec<u64>)>,
        gate: Receiver<()>,
    }

    impl Writer for Gated {
        fn execute(&mut self, tasks: Vec<LogTask>) -> bool {
            let numbers = tasks.iter().filter_map(|task| match task {
                LogTask::Write(write) => Some(write.number),
                _ => None,
            });
            let numbers: Vec<u64> = numbers.collect();
            let is_running = !tasks.iter().any(|task| matches!(task, LogTask::Stop));
            if !numbers.is_empty() {
                self.written.send((thread_name(), numbers)).unwrap();
                self.gate.recv().unwrap();
            }
            is_running
        }

        fn mark_if_due(&mut self) -> bool {
            true
        }
    }

    struct Harness {
        script: Option<Sender<Vec<LogTask>>>,
        taken: Receiver<String>,
        written: Receiver<(String, Vec<u64>)>,
        gate: Sender<()>,
        threads: Vec<thread::JoinHandle<()>>,
    }

    impl Harness {
        fn new() -> Self {
            let queue = Arc::new(LogQueue::default());
            let ((script, steps), (taken, takes)) = (channel(), channel());
            let ((written, writes), (gate, gates)) = (channel(), channel());
            let writer = Gated { written, gate: gates };
            let event_loop = Scripted {
                script: steps,
                queue: queue.clone(),
                taken,
            };
            let scheduler = Arc::new(Scheduler::new(queue, Arc::new(NoParker), writer, event_loop));
            let named = |name: &str| thread::Builder::new().name(name.to_owned());
            let raft = scheduler.clone();
            let threads = vec![
                named("raft").spawn(move || raft.run_raft()).unwrap(),
                named("log").spawn(move || scheduler.run_log()).unwrap(),
            ];
            Self {
                script: Some(script),
                taken: takes,
                written: writes,
                gate,
                threads,
            }
        }

        fn run_once(&self, tasks: Vec<LogTask>) -> String {
            self.script.as_ref().unwrap().send(tasks).unwrap();
            self.taken.recv_timeout(Duration::from_secs(10)).unwrap()
        }

        fn written(&self) -> (String, Vec<u64>) {
            self.written.recv_timeout(Duration::from_secs(10)).unwrap()
        }

        fn end(mut self) {
            self.script = None;
            for thread in self.threads {
                thread.join().unwrap();
            }
        }
    }

    #[test]
    fn log_thread_runs_event_loop_during_stalled_write() {
        let harness = Harness::new();
        assert_eq!(harness.run_once(vec![write(1)]), "raft");
        let (first, numbers) = harness.written();
        assert_eq!(numbers, [1]);
        // If the log thread held the writer lock to update the durable-index file, it did the stalled write itself, and
        // the two threads swap roles.
        let other = if first == "raft" { "log" } else { "raft" };
        assert_eq!(harness.run_once(vec![]), other);
        assert_eq!(harness.run_once(vec![write(2)]), other);
        assert_eq!(harness.run_once(vec![write(3)]), other);
        assert!(harness.written.try_recv().is_err(), "concurrent writes");
        harness.gate.send(()).unwrap();
        let mut rest = Vec::new();
        while rest.len() < 2 {
            rest.extend(harness.written().1);
            harness.gate.send(()).unwrap();
        }
        assert_eq!(rest, [2, 3], "writes are out of order");
        while harness.run_once(vec![]) != "raft" {}
        harness.end();
    }

    #[test]
    fn slow_log_write_moves_the_next_write_to_the_log_thread() {
        let harness = Harness::new();
        harness.run_once(vec![write(1)]);
        harness.written();
        thread::sleep(SLOW);
        harness.gate.send(()).unwrap();
        harness.run_once(vec![]);
        harness.gate.send(()).unwrap();
        harness.run_once(vec![write(2)]);
        assert_eq!(harness.written(), ("log".to_owned(), vec![2]));
        harness.end();
    }

    #[test]
    fn truncation_runs_on_log_thread() {
        let harness = Harness::new();
        harness.gate.send(()).unwrap();
        harness.run_once(vec![LogTask::Truncate(EntryId::default()), write(1)]);
        assert_eq!(harness.written(), ("log".to_owned(), vec![1]));
        harness.end();
    }

    /// An event loop that queues one write per iteration.
    struct OneWritePerIteration(Arc<LogQueue>);

    impl EventLoop for OneWritePerIteration {
        fn run_once(&mut self) -> bool {
            self.0.push(write(1));
            true
        }
    }

    #[derive(Default)]
    struct WakeCount(AtomicU64);

    impl Parker for WakeCount {
        fn sleep(&self) {}

        fn wake(&self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn event_loop_iteration_on_caller_thread_defers_log_writes_to_raft_thread() {
        let (queue, wakes) = (Arc::new(LogQueue::default()), Arc::new(WakeCount::default()));
        let (written, writes) = channel();
        let writer = Gated {
            written,
            gate: channel().1,
        };
        let scheduler = Scheduler::new(
            queue.clone(),
            wakes.clone(),
            writer,
            OneWritePerIteration(queue.clone()),
        );
        assert!(scheduler.run_inline());
        assert_eq!((queue.len(), wakes.0.load(Ordering::Relaxed)), (1, 1));
        assert!(writes.try_recv().is_err(), "an inline iteration wrote the log");
        let running = lock(&scheduler.event_loop);
        assert!(!scheduler.run_inline(), "another thread is running the event loop");
        drop(running);
    }
}
