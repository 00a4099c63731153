//! A replacement for the member's `sync.rs`: shuttle's primitives, plus timeouts, which shuttle lacks.
//!
//! The clock is virtual. It advances only when every thread is blocked, and then to the next timeout. A lost wake-up
//! therefore shows as elapsed time. Threads whose timeouts expire at the same instant race with each other.

use std::{
    cell::{Cell, RefCell},
    ops::Add,
    rc::Rc,
    sync::{Arc, LockResult},
    time::Duration,
};

use shuttle::scheduler::{PctScheduler, RandomScheduler, Schedule, Scheduler, Task, TaskId};
pub use shuttle::sync::{
    Mutex, MutexGuard, WaitTimeoutResult,
    atomic::{AtomicBool, AtomicU64},
};

/// Seed of the schedules and of the scenarios' random choices.
const SEED: u64 = 1;
/// Number of ordering constraints of the bugs that the PCT scheduler looks for.
const PCT_DEPTH: usize = 4;
/// Virtual time after which a scenario counts as hung.
const HUNG_AFTER: Duration = Duration::from_secs(10);

struct Timer {
    expires: Instant,
    wake: Box<dyn Fn()>,
}

// Shuttle runs all threads of a test on one OS thread, so they share these.
thread_local! {
    static NOW: Cell<Instant> = Cell::default();
    static TIMERS: RefCell<Vec<Rc<Timer>>> = RefCell::default();
    /// Whether the clock's thread is waiting for all other threads to block.
    static IS_CLOCK_WAITING: Cell<bool> = Cell::default();
}

/// Runs `scenario` under `schedules` schedules. Half of them switch threads at random. The other half use PCT
/// (probabilistic concurrency testing), which preempts a thread rarely but for long.
pub fn explore(schedules: usize, scenario: fn()) {
    run(RandomScheduler::new_from_seed(SEED, schedules / 2), scenario);
    run(PctScheduler::new_from_seed(SEED, PCT_DEPTH, schedules / 2), scenario);
}

fn run(scheduler: impl Scheduler + 'static, scenario: fn()) {
    let mut config = shuttle::Config::new();
    // Shuttle warns that it treats every atomic access as `SeqCst`. The scheduler relies on mutexes for ordering.
    config.silence_warnings = true;
    shuttle::Runner::new(ClockLast(scheduler), config).run(move || run_clock(scenario));
}

/// Starts `scenario` on another thread, and advances the clock until no timeout is left. Shuttle reports a deadlock if
/// a thread is still blocked then.
fn run_clock(scenario: fn()) {
    NOW.take();
    shuttle::thread::spawn(scenario);
    loop {
        IS_CLOCK_WAITING.set(true);
        shuttle::thread::yield_now();
        IS_CLOCK_WAITING.set(false);
        let timers = TIMERS.with_borrow(Vec::clone);
        let Some(next) = timers.iter().map(|timer| timer.expires).min() else {
            return;
        };
        assert!(next.0 < HUNG_AFTER, "a thread is still running after {HUNG_AFTER:?}");
        NOW.set(next);
        for timer in timers.iter().filter(|timer| timer.expires == next) {
            (timer.wake)();
        }
    }
}

/// A scheduler that resumes the waiting clock thread only when all other threads are blocked.
struct ClockLast<S>(S);

impl<S: Scheduler> Scheduler for ClockLast<S> {
    fn new_execution(&mut self) -> Option<Schedule> {
        self.0.new_execution()
    }

    fn next_task(&mut self, tasks: &[&Task], current: Option<TaskId>, _is_yielding: bool) -> Option<TaskId> {
        let clock = TaskId::from(0);
        // `tasks` includes parked threads, for spurious wake-ups. Those would hide lost ones.
        let may_run = |task: &&Task| task.runnable() && !(task.id() == clock && IS_CLOCK_WAITING.get());
        let tasks: Vec<&Task> = tasks.iter().copied().filter(may_run).collect();
        if tasks.is_empty() {
            return Some(clock);
        }
        // No thread spins, so a yield need not lower a thread's priority.
        self.0.next_task(&tasks, current, false)
    }

    fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }
}

/// Calls `block`, and has the clock call `wake` if it is still blocked after `timeout`.
fn with_timeout<T>(timeout: Duration, wake: impl Fn() + 'static, block: impl FnOnce() -> T) -> T {
    let timer = Rc::new(Timer {
        expires: Instant::now() + timeout,
        wake: Box::new(wake),
    });
    TIMERS.with_borrow_mut(|timers| timers.push(Rc::clone(&timer)));
    let result = block();
    TIMERS.with_borrow_mut(|timers| timers.retain(|other| !Rc::ptr_eq(other, &timer)));
    result
}

/// Virtual time since the start of the scenario.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(Duration);

impl Instant {
    pub fn now() -> Self {
        NOW.get()
    }

    pub fn elapsed(self) -> Duration {
        Self::now().saturating_duration_since(self)
    }

    pub fn saturating_duration_since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

/// A condition variable whose waits time out on the virtual clock.
#[derive(Default)]
pub struct Condvar(Arc<shuttle::sync::Condvar>);

impl Condvar {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn notify_one(&self) {
        self.0.notify_one();
    }

    /// Waits for a notification or the timeout. The [`WaitTimeoutResult`] does not tell which.
    pub fn wait_timeout<'a, T>(
        &self,
        guard: MutexGuard<'a, T>,
        timeout: Duration,
    ) -> LockResult<(MutexGuard<'a, T>, WaitTimeoutResult)> {
        let condvar = Arc::clone(&self.0);
        let wake = move || condvar.notify_all();
        with_timeout(timeout, wake, || self.0.wait_timeout(guard, timeout))
    }
}

/// Threads whose timeouts expire on the virtual clock.
pub mod thread {
    pub use shuttle::thread::{Builder, JoinHandle, current};

    use super::{Condvar, Duration, Instant, Mutex};

    /// Blocks for `duration`.
    pub fn sleep(duration: Duration) {
        if !duration.is_zero() {
            let began = Instant::now();
            drop(Condvar::new().wait_timeout(Mutex::new(()).lock().unwrap(), duration));
            assert_eq!(began.elapsed(), duration);
        }
    }
}
