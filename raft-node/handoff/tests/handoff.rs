//! Runs the member's scheduler and inbox on its four kinds of thread (Raft, log, gRPC and peer) under many schedules.
//!
//! The event loop and the log writer are fakes that check when they are called. Only the disk takes virtual time, so a
//! lost wake-up makes one of these checks fail even if a timeout later makes up for it:
//!
//! - An input is processed, and a deadline is met, without delay, however long a log write takes.
//! - Log tasks run in order, each as soon as it is queued and the previous one is complete.
//! - MARK, the durable-index file, is updated when it is due.
//! - A stop ends both threads and loses no log task.
//!
//! That the event loop runs on one thread at a time needs no check: `run_once` takes `&mut self`.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::{
    cell::RefCell,
    collections::{BTreeSet, VecDeque},
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use handoff::{
    inbox::{
        Inbox, InlineRunner,
        Priority::{Urgent, Weight},
        Unbounded, Wake, WakePolicy,
    },
    scheduler::{EventLoop, Scheduler, Writer, run_log},
    sync::{
        AtomicBool, Instant, explore,
        thread::{self, JoinHandle},
    },
};
use shuttle::rand::{Rng as _, thread_rng};

/// Schedules per test.
const SCHEDULES: usize = 10_000;
/// The event loop's deadline when it has nothing to do.
const TICK: Duration = ms(500);
/// The event loop's deadline after [`Input::Delay`].
const BATCHING_DELAY: Duration = ms(5);

const FAST: Duration = Duration::ZERO;
const SLOW: Duration = ms(5);
const STALLED: Duration = ms(30);

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

#[test]
fn no_wake_up_is_lost_on_a_fast_disk() {
    explore(SCHEDULES, || {
        let member = Member::start(&[FAST]);
        member.serve(const { &[ms(0), ms(0), ms(1), ms(10)] });
        member.assert_drained();
        member.stop();
    });
    assert_event_loop_ran_on(&["grpc", "log", "peer", "raft"]);
}

#[test]
fn no_wake_up_is_lost_when_writes_are_slow_or_stall() {
    explore(SCHEDULES, || {
        let member = Member::start(&[FAST, SLOW, STALLED, STALLED]);
        // With these pauses, inputs often arrive at the instant when a write ends.
        member.serve(const { &[ms(0), SLOW, STALLED] });
        member.assert_drained();
        member.stop();
    });
    assert_event_loop_ran_on(&["grpc", "log", "peer", "raft"]);
}

#[test]
fn deferred_input_is_processed_when_an_inline_iteration_ends_the_batching_delay() {
    // The random inputs of the other tests rarely produce this race. It is short, so fewer schedules find it.
    explore(SCHEDULES / 10, || {
        let member = Member::start(&[FAST]);
        push(&member.inbox, Input::Delay, Wake::Now(Urgent));
        thread::sleep(BATCHING_DELAY / 2);
        let (grpc, peer) = (member.inbox.clone(), member.inbox.clone());
        join([
            spawn("grpc", move || push(&grpc, Input::Read, Wake::Inline(Urgent))),
            spawn("peer", move || push(&peer, Input::Forwarded, Wake::Inline(Weight(1)))),
        ]);
        member.assert_drained();
        member.stop();
    });
}

#[test]
fn stop_under_load_ends_both_threads_and_loses_no_log_task() {
    const PAUSES: &[Duration] = &[ms(0), ms(0), SLOW, STALLED];
    explore(SCHEDULES, || {
        let member = Member::start(&[FAST, STALLED]);
        let producers = member.spawn_producers(PAUSES);
        thread::sleep(choose(PAUSES) + choose(PAUSES));
        member.stop();
        join(producers);
    });
    assert_event_loop_ran_on(&["grpc", "log", "peer", "raft"]);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogTask {
    Write(usize),
    Stop,
}

/// An input of the event loop.
#[derive(Clone, Copy, Debug)]
enum Input {
    /// Needs no log task.
    Read,
    /// Queues a log write.
    Write,
    /// Like `Write`, but the event loop may choose to sleep through it.
    Forwarded,
    /// Starts a batching delay: the event loop sleeps for a short time only, and through `Forwarded` inputs.
    Delay,
    /// Reports that the log writer has completed a task.
    Persisted,
}

/// The state of the current schedule, as the checks observe it.
#[derive(Default)]
struct Observed {
    /// Number of inputs that were pushed and not yet processed.
    inputs: usize,
    /// The log tasks that have not started, each with the time when it was queued.
    tasks: VecDeque<(LogTask, Instant)>,
    /// End of the latest log write.
    disk_busy_until: Instant,
    /// Whether the log was written after the last update of MARK.
    needs_mark: bool,
}

// Shuttle runs all threads of a test on one OS thread, so they share these. An access never causes a thread switch.
thread_local! {
    static OBSERVED: RefCell<Observed> = RefCell::default();
    /// Names of the threads that have run the event loop in any schedule.
    static RUNNERS: RefCell<BTreeSet<String>> = RefCell::default();
}

fn assert_event_loop_ran_on(threads: &[&str]) {
    assert_eq!(Vec::from_iter(RUNNERS.take()), threads);
}

#[track_caller]
fn assert_not_after(due: Instant, what: std::fmt::Arguments) {
    let late = due.elapsed();
    assert!(late.is_zero(), "lost wake-up: {what} is {late:?} late");
}

/// The inbox holds each input with the time when it was pushed.
type RaftInbox = Inbox<(Input, Instant)>;

fn push(inbox: &RaftInbox, input: Input, wake: Wake) {
    OBSERVED.with_borrow_mut(|observed| observed.inputs += 1);
    inbox.push((input, Instant::now()), Unbounded, wake);
}

/// A scheduler and its two threads, connected as in `Driver::start`.
struct Member {
    inbox: Arc<RaftInbox>,
    is_stopping: Arc<AtomicBool>,
    raft: JoinHandle<()>,
    log: JoinHandle<()>,
}

impl Member {
    /// Starts a member. Each of its log writes takes one of `latencies`.
    fn start(latencies: &'static [Duration]) -> Self {
        OBSERVED.take();
        let inbox = Arc::new(Inbox::new(usize::MAX));
        let queue = Arc::new(Inbox::new(usize::MAX));
        let is_stopping = Arc::<AtomicBool>::default();
        let writer = FakeWriter {
            inbox: inbox.clone(),
            latencies,
            mark_every: choose(&[ms(0), ms(40)]),
            marked_at: Instant::now(),
        };
        let event_loop = FakeLoop {
            inbox: inbox.clone(),
            queue: queue.clone(),
            is_stopping: is_stopping.clone(),
            defers_forwarded: false,
            deadline: Instant::now(),
            queued: 0,
        };
        let scheduler = Arc::new(Scheduler::new(inbox.clone(), event_loop));
        inbox.set_inline_runner(Arc::downgrade(&scheduler) as Weak<dyn InlineRunner>);
        let tasks = queue.clone();
        Self {
            inbox,
            is_stopping,
            raft: spawn("raft", move || {
                scheduler.run_raft();
                queue.push(LogTask::Stop, Unbounded, Wake::Now(Urgent));
            }),
            log: spawn("log", move || run_log(&tasks, writer)),
        }
    }

    /// Starts a gRPC thread and a peer thread, which push inputs the way the member's do. Each push follows one of
    /// `pauses`.
    fn spawn_producers(&self, pauses: &'static [Duration]) -> [JoinHandle<()>; 2] {
        const INPUTS: &[Input] = &[Input::Read, Input::Write, Input::Write, Input::Delay];
        let inbox = self.inbox.clone();
        let grpc = spawn("grpc", move || {
            for _ in 0..3 {
                thread::sleep(choose(pauses));
                push(&inbox, choose(INPUTS), Wake::Inline(Urgent));
            }
        });
        let inbox = self.inbox.clone();
        let peer = spawn("peer", move || {
            for _ in 0..2 {
                thread::sleep(choose(pauses));
                let (input, priority) = choose(&[(choose(INPUTS), Urgent), (Input::Forwarded, Weight(1))]);
                push(&inbox, input, Wake::Batched(priority));
                inbox.announce();
            }
        });
        [grpc, peer]
    }

    fn serve(&self, pauses: &'static [Duration]) {
        join(self.spawn_producers(pauses));
    }

    /// Asserts that all work gets done well before the next tick.
    fn assert_drained(&self) {
        thread::sleep(TICK / 2);
        OBSERVED.with_borrow(|observed| {
            assert_eq!(observed.inputs, 0, "lost wake-up: {} queued inputs", self.inbox.len());
            assert_eq!(observed.tasks, [], "lost wake-up: log tasks are still queued");
            assert!(!observed.needs_mark, "lost wake-up: MARK is not updated");
        });
    }

    /// Stops the member like `Driver::stop`, which wakes no thread: the Raft thread notices by its next tick.
    fn stop(self) {
        let disk_busy_until = || OBSERVED.with_borrow(|observed| observed.disk_busy_until);
        self.is_stopping.store(true, Ordering::SeqCst);
        let tick = Instant::now() + TICK;
        self.raft.join().unwrap();
        assert_not_after(tick, format_args!("the Raft thread's exit"));
        let raft_exited = Instant::now();
        self.log.join().unwrap();
        assert_not_after(
            raft_exited.max(disk_busy_until()),
            format_args!("the log thread's exit"),
        );
        OBSERVED.with_borrow(|observed| assert_eq!(observed.tasks, [], "the stop lost log tasks"));
    }
}

/// An event loop that uses the inbox and the log queue the way `RaftLoop` does.
struct FakeLoop {
    inbox: Arc<RaftInbox>,
    queue: Arc<Inbox<LogTask>>,
    is_stopping: Arc<AtomicBool>,
    /// Whether the last iteration chose to sleep through [`Input::Forwarded`].
    defers_forwarded: bool,
    deadline: Instant,
    queued: usize,
}

impl EventLoop for FakeLoop {
    fn run_once(&mut self) -> bool {
        if self.is_stopping.load(Ordering::SeqCst) {
            return false;
        }
        RUNNERS.with_borrow_mut(|runners| runners.insert(thread_name()));
        let mut inputs = Vec::new();
        self.inbox.take(&mut inputs);
        assert_not_after(self.deadline, format_args!("the planned iteration"));
        let (mut sleep, mut policy) = (TICK, WakePolicy::NONE);
        for (input, pushed_at) in inputs {
            if !(self.defers_forwarded && matches!(input, Input::Forwarded)) {
                assert_not_after(pushed_at, format_args!("input {input:?}"));
            }
            OBSERVED.with_borrow_mut(|observed| observed.inputs -= 1);
            match input {
                Input::Read | Input::Persisted => {}
                Input::Write | Input::Forwarded => self.enqueue(),
                Input::Delay => (sleep, policy.weight_min) = (BATCHING_DELAY, usize::MAX),
            }
        }
        self.queue.announce();
        (self.deadline, self.defers_forwarded) = (Instant::now() + sleep, policy != WakePolicy::NONE);
        self.inbox.plan_sleep(self.deadline, policy);
        true
    }
}

impl FakeLoop {
    fn enqueue(&mut self) {
        self.queued += 1;
        let task = LogTask::Write(self.queued);
        OBSERVED.with_borrow_mut(|observed| observed.tasks.push_back((task, Instant::now())));
        self.queue.push(task, Unbounded, Wake::Batched(Urgent));
    }
}

/// A log writer that reports to the inbox and updates MARK the way `LogWriter` does.
struct FakeWriter {
    inbox: Arc<RaftInbox>,
    latencies: &'static [Duration],
    mark_every: Duration,
    marked_at: Instant,
}

impl Writer for FakeWriter {
    type Task = LogTask;

    fn execute(&mut self, mut tasks: Vec<LogTask>) -> bool {
        let stops = tasks.pop_if(|task| *task == LogTask::Stop).is_some();
        if tasks.is_empty() {
            return !stops;
        }
        let latency = choose(self.latencies);
        OBSERVED.with_borrow_mut(|observed| {
            for task in &tasks {
                let (next, queued_at) = observed.tasks.pop_front().unwrap();
                assert_eq!(*task, next, "log tasks are out of order");
                assert_not_after(
                    queued_at.max(observed.disk_busy_until),
                    format_args!("log task {task:?}"),
                );
            }
            observed.disk_busy_until = Instant::now() + latency;
            observed.needs_mark = true;
        });
        thread::sleep(latency);
        for _ in tasks {
            push(&self.inbox, Input::Persisted, Wake::Inline(Urgent));
        }
        !stops
    }

    fn maintain(&mut self) -> Duration {
        OBSERVED.with_borrow_mut(|observed| {
            let due = self.marked_at + self.mark_every;
            if observed.needs_mark && Instant::now() >= due {
                assert_not_after(due.max(observed.disk_busy_until), format_args!("MARK"));
                (observed.needs_mark, self.marked_at) = (false, Instant::now());
            }
            if observed.needs_mark {
                due.saturating_duration_since(Instant::now())
            } else {
                TICK
            }
        })
    }
}

fn choose<T: Copy>(choices: &[T]) -> T {
    choices[thread_rng().gen_range(0..choices.len())]
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    thread::Builder::new().name(name.to_owned()).spawn(run).unwrap()
}

fn join(threads: [JoinHandle<()>; 2]) {
    for thread in threads {
        thread.join().unwrap();
    }
}

fn thread_name() -> String {
    thread::current().name().unwrap().to_owned()
}
