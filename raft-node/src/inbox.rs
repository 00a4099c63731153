//! A bounded queue between threads that the consumer drains in batches.
//!
//! The consumer takes everything that was queued while it was busy. Producers never block. Waking a thread costs about
//! as much as the work itself, so the consumer can say which items need not wake it, and a producer may do a sleeping
//! consumer's work ([`InlineRunner`]). A full queue returns the item to the caller, which rejects the client's request
//! or drops the peer's message.
//!
//! [`Inbox::push`] takes two decisions from the producer: whether the capacity applies ([`Bounded`] or [`Unbounded`]),
//! and when to wake the consumer ([`Wake`]).

use std::{
    sync::{
        Condvar, Mutex, MutexGuard, OnceLock, PoisonError, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

/// A bounded multi-producer queue with one consumer.
pub struct Inbox<T> {
    capacity: usize,
    items: Mutex<Items<T>>,
    arrived: Condvar,
    /// Held by the sleeping consumer, because two threads may alternate as the consumer.
    sleep_lock: Mutex<()>,
    inline_runner: OnceLock<Weak<dyn InlineRunner>>,
    refused: AtomicU64,
}

/// Runs a sleeping consumer's work on the thread that would otherwise wake it.
pub trait InlineRunner: Send + Sync {
    /// Processes the queued items and calls [`Inbox::plan_sleep`]. Returns false if another thread is already doing so.
    fn run_inline(&self) -> bool;
}

/// Whether the capacity applies to a push. This is a trait so that only a push that can fail returns a `Result`.
pub trait Bound {
    /// Whether a full queue rejects the item.
    const APPLIES: bool;
    /// The return type of [`Inbox::push`].
    type Output<T>;

    /// Converts the result of a push to its return type.
    fn output<T>(pushed: Result<(), T>) -> Self::Output<T>;
}

/// A full queue returns the item to the producer.
pub struct Bounded;

/// The item is added even to a full queue. For items that must not be lost and are bounded by their producer:
/// completions of the consumer's own requests, or a fixed set of signals.
pub struct Unbounded;

impl Bound for Bounded {
    const APPLIES: bool = true;
    type Output<T> = Result<(), T>;

    fn output<T>(pushed: Result<(), T>) -> Result<(), T> {
        pushed
    }
}

impl Bound for Unbounded {
    const APPLIES: bool = false;
    type Output<T> = ();

    fn output<T>(_: Result<(), T>) {}
}

/// Specifies when a push wakes the sleeping consumer. In all cases, the consumer is woken only once a queued item is
/// due according to its [`Priority`].
#[derive(Clone, Copy, Debug)]
pub enum Wake {
    /// Wakes the consumer's thread immediately.
    Now(Priority),
    /// Calls [`Inbox::announce`] immediately, so the producer's thread may do the consumer's work.
    Inline(Priority),
    /// Leaves it to the producer to call [`Inbox::announce`], once after a series of items.
    Batched(Priority),
}

/// The condition under which an item is due, given the consumer's [`WakePolicy`].
#[derive(Clone, Copy, Debug)]
pub enum Priority {
    /// Always due.
    Urgent,
    /// Due once the total queued weight reaches [`WakePolicy::weight_min`]. Use this for items that the consumer cannot
    /// process until some other event wakes it anyway.
    Weight(usize),
    /// Due unless [`WakePolicy::ignores_quiet`] is set.
    Quiet,
}

/// Specifies the items that do not wake the consumer, because it could not act on them yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WakePolicy {
    /// Total weight of [`Priority::Weight`] items that wakes the consumer.
    pub weight_min: usize,
    /// Whether to sleep through [`Priority::Quiet`] items.
    pub ignores_quiet: bool,
}

impl WakePolicy {
    /// Every item wakes the consumer.
    pub const NONE: Self = Self {
        weight_min: 1,
        ignores_quiet: false,
    };
}

struct Items<T> {
    waiting: Vec<T>,
    /// Total weight of the [`Priority::Weight`] items.
    weight: usize,
    /// Whether a quiet item is queued.
    has_quiet: bool,
    /// Whether an urgent item is queued, or [`Inbox::wake`] was called.
    has_urgent: bool,
    policy: WakePolicy,
    /// Deadline of the consumer's sleep, unless an item wakes it earlier.
    until: Option<Instant>,
    /// Deadline of the current sleep. `None` if the consumer is awake or has been notified.
    asleep: Option<Instant>,
}

impl<T> Items<T> {
    fn are_due(&self) -> bool {
        self.has_urgent || self.weight >= self.policy.weight_min || (self.has_quiet && !self.policy.ignores_quiet)
    }
}

impl<T> Inbox<T> {
    /// Creates an empty queue.
    pub fn new(capacity: usize) -> Self {
        let items = Items {
            waiting: Vec::new(),
            weight: 0,
            has_quiet: false,
            has_urgent: false,
            policy: WakePolicy::NONE,
            until: None,
            asleep: None,
        };
        Self {
            capacity,
            items: Mutex::new(items),
            arrived: Condvar::new(),
            sleep_lock: Mutex::new(()),
            inline_runner: OnceLock::new(),
            refused: AtomicU64::new(0),
        }
    }

    /// Sets the runner that [`Self::announce`] uses while the consumer sleeps.
    pub fn set_inline_runner(&self, runner: Weak<dyn InlineRunner>) {
        // Only one runner is ever set.
        drop(self.inline_runner.set(runner));
    }

    /// Returns how many items were rejected because the queue was full.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Returns the number of queued items.
    pub fn len(&self) -> usize {
        self.lock().waiting.len()
    }

    /// Returns whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds an item. A [`Bounded`] push returns the item if the queue is full, and then wakes nothing.
    pub fn push<B: Bound>(&self, item: T, _bound: B, wake: Wake) -> B::Output<T> {
        let mut items = self.lock();
        if B::APPLIES && items.waiting.len() >= self.capacity {
            self.refused.fetch_add(1, Ordering::Relaxed);
            return B::output(Err(item));
        }
        items.waiting.push(item);
        let (Wake::Now(priority) | Wake::Inline(priority) | Wake::Batched(priority)) = wake;
        match priority {
            Priority::Urgent => items.has_urgent = true,
            Priority::Weight(weight) => items.weight += weight,
            Priority::Quiet => items.has_quiet = true,
        }
        match wake {
            Wake::Now(_) => self.notify_if_due(items),
            Wake::Inline(_) => {
                drop(items);
                self.announce();
            }
            Wake::Batched(_) => drop(items),
        }
        B::output(Ok(()))
    }

    /// Runs the sleeping consumer's work inline, or wakes it, if any queued item is due.
    pub fn announce(&self) {
        let needs_wake = {
            let items = self.lock();
            items.asleep.is_some() && items.are_due()
        };
        if !needs_wake {
            return;
        }
        let runner = self.inline_runner.get().and_then(Weak::upgrade);
        if !runner.is_some_and(|runner| runner.run_inline()) {
            // The thread that is running may have drained the queue before this item arrived.
            self.notify_if_due(self.lock());
        }
    }

    /// Wakes the consumer without adding an item.
    pub fn wake(&self) {
        let mut items = self.lock();
        items.has_urgent = true;
        self.notify_if_due(items);
    }

    /// Waits up to `wait` for an item that is due under `policy`, then moves all queued items into `out`.
    pub fn drain(&self, out: &mut Vec<T>, wait: Duration, policy: WakePolicy) {
        self.plan_sleep(Instant::now() + wait, policy);
        self.sleep();
        self.take(out);
    }

    /// Sets the deadline and the wake policy of the consumer's current or next sleep.
    pub fn plan_sleep(&self, until: Instant, policy: WakePolicy) {
        let mut items = self.lock();
        (items.until, items.policy) = (Some(until), policy);
        // The consumer may be sleeping with a later deadline.
        let is_late = items.asleep.is_some_and(|planned| until < planned);
        if is_late {
            drop(items);
            self.arrived.notify_one();
        } else {
            self.notify_if_due(items);
        }
    }

    /// Sleeps as [`Self::plan_sleep`] allows.
    pub fn sleep(&self) {
        let _sleep_lock = self.sleep_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let mut items = self.lock();
        // An inline run on another thread may have postponed the deadline.
        while let Some(until) = items.until
            && !items.are_due()
        {
            let wait = until.saturating_duration_since(Instant::now());
            if wait.is_zero() {
                break;
            }
            items.asleep = Some(until);
            let woken = self.arrived.wait_timeout(items, wait);
            items = woken.unwrap_or_else(PoisonError::into_inner).0;
            items.asleep = None;
        }
    }

    /// Moves all queued items into `out`.
    pub fn take(&self, out: &mut Vec<T>) {
        let mut items = self.lock();
        (items.weight, items.has_quiet, items.has_urgent) = (0, false, false);
        if out.is_empty() {
            std::mem::swap(&mut items.waiting, out);
        } else {
            out.append(&mut items.waiting);
        }
    }

    /// Wakes the consumer if an item is due. Once per sleep is enough, because it takes all items.
    fn notify_if_due(&self, mut items: MutexGuard<'_, Items<T>>) {
        let wakes = items.asleep.is_some() && items.are_due();
        if wakes {
            items.asleep = None;
        }
        drop(items);
        if wakes {
            self.arrived.notify_one();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Items<T>> {
        // A panic aborts the process, so the lock is never seen poisoned.
        self.items.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use super::{
        Priority::{Quiet, Urgent, Weight},
        *,
    };

    #[test]
    fn full_queue_rejects_and_drain_takes_all() {
        let inbox = Inbox::new(2);
        assert_eq!(inbox.push(1, Bounded, Wake::Inline(Urgent)), Ok(()));
        assert_eq!(inbox.push(2, Bounded, Wake::Inline(Urgent)), Ok(()));
        assert_eq!(inbox.push(3, Bounded, Wake::Inline(Urgent)), Err(3));
        inbox.push(4, Unbounded, Wake::Now(Urgent));
        assert_eq!(inbox.refused(), 1);
        let mut out = vec![0];
        inbox.drain(&mut out, Duration::ZERO, WakePolicy::NONE);
        assert_eq!(out, [0, 1, 2, 4]);
        assert!(inbox.is_empty());
        inbox.drain(&mut out, Duration::from_millis(1), WakePolicy::NONE);
        assert_eq!(out.len(), 4);
    }

    #[test]
    fn wake_policy_defers_only_matching_items() {
        let policy = WakePolicy {
            weight_min: 3,
            ignores_quiet: true,
        };
        let is_due = |push: &dyn Fn(&Inbox<u8>)| {
            let inbox = Inbox::new(9);
            push(&inbox);
            let mut items = inbox.lock();
            items.policy = policy;
            items.are_due()
        };
        let defer = |inbox: &Inbox<u8>, weight| {
            inbox
                .push(0, Bounded, Wake::Batched(Weight(weight)))
                .expect("the queue has capacity");
        };
        assert!(!is_due(&|_| {}));
        assert!(!is_due(&|inbox| defer(inbox, 2)));
        assert!(is_due(&|inbox| defer(inbox, 3)));
        assert!(is_due(&|inbox| {
            defer(inbox, 2);
            defer(inbox, 1);
        }));
        assert!(!is_due(&|inbox| inbox.push(0, Unbounded, Wake::Now(Quiet))));
        assert!(!is_due(&|inbox| inbox
            .push(0, Bounded, Wake::Batched(Quiet))
            .expect("the queue has capacity")));
        assert!(is_due(&|inbox| inbox.push(0, Unbounded, Wake::Now(Urgent))));
        assert!(is_due(&|inbox| inbox
            .push(0, Bounded, Wake::Inline(Urgent))
            .expect("the queue has capacity")));
    }

    /// An inline runner that, if `is_free`, drains the queue and extends the consumer's sleep.
    struct Runner {
        inbox: Arc<Inbox<u8>>,
        is_free: bool,
        taken: Mutex<Vec<u8>>,
    }

    impl InlineRunner for Runner {
        fn run_inline(&self) -> bool {
            if self.is_free {
                self.inbox.take(&mut self.taken.lock().unwrap());
                self.inbox
                    .plan_sleep(Instant::now() + Duration::from_mins(2), WakePolicy::NONE);
            }
            self.is_free
        }
    }

    fn sleeping_consumer(is_free: bool) -> (Arc<Inbox<u8>>, Arc<Runner>, std::thread::JoinHandle<Vec<u8>>) {
        let inbox = Arc::new(Inbox::new(9));
        let runner = Arc::new(Runner {
            inbox: inbox.clone(),
            is_free,
            taken: Mutex::default(),
        });
        inbox.set_inline_runner(Arc::downgrade(&runner) as Weak<dyn InlineRunner>);
        let sleeper = std::thread::spawn({
            let inbox = inbox.clone();
            move || {
                let mut out = Vec::new();
                inbox.drain(&mut out, Duration::from_mins(1), WakePolicy::NONE);
                out
            }
        });
        while inbox.lock().asleep.is_none() {
            std::thread::yield_now();
        }
        (inbox, runner, sleeper)
    }

    #[test]
    fn push_runs_inline_without_waking_consumer() {
        let (inbox, runner, sleeper) = sleeping_consumer(true);
        inbox
            .push(1, Bounded, Wake::Inline(Urgent))
            .expect("the queue has capacity");
        inbox
            .push(2, Bounded, Wake::Inline(Urgent))
            .expect("the queue has capacity");
        assert_eq!(*runner.taken.lock().unwrap(), [1, 2]);
        assert!(inbox.lock().asleep.is_some() && !sleeper.is_finished());
        // `Wake::Now` wakes the consumer even though the runner is free.
        inbox.push(3, Unbounded, Wake::Now(Urgent));
        assert_eq!(sleeper.join().expect("the consumer does not panic"), [3]);
    }

    #[test]
    fn consumer_wakes_if_inline_runner_is_unavailable() {
        let (inbox, runner, sleeper) = sleeping_consumer(false);
        inbox
            .push(1, Bounded, Wake::Inline(Urgent))
            .expect("the queue has capacity");
        assert_eq!(sleeper.join().expect("the consumer does not panic"), [1]);
        assert!(runner.taken.lock().unwrap().is_empty());
        // The consumer also wakes if the runner has been dropped.
        let (inbox, runner, sleeper) = sleeping_consumer(true);
        drop(runner);
        inbox
            .push(1, Bounded, Wake::Inline(Urgent))
            .expect("the queue has capacity");
        assert_eq!(sleeper.join().expect("the consumer does not panic"), [1]);
    }

    #[test]
    fn batched_push_does_not_run_inline() {
        let (inbox, runner, sleeper) = sleeping_consumer(true);
        inbox.push(1, Unbounded, Wake::Batched(Urgent));
        assert!(runner.taken.lock().unwrap().is_empty());
        inbox.wake();
        assert_eq!(sleeper.join().expect("the consumer does not panic"), [1]);
    }

    #[test]
    fn earlier_deadline_shortens_current_sleep() {
        let (inbox, _runner, sleeper) = sleeping_consumer(true);
        inbox.plan_sleep(Instant::now() + Duration::from_millis(20), WakePolicy::NONE);
        assert_eq!(sleeper.join().expect("the consumer does not panic"), [0; 0]);
    }

    #[test]
    fn urgent_item_wakes_consumer_with_deferred_items() {
        let inbox = Arc::new(Inbox::new(9));
        let sleeper = std::thread::spawn({
            let inbox = inbox.clone();
            move || {
                let mut out = Vec::new();
                let policy = WakePolicy {
                    weight_min: usize::MAX,
                    ignores_quiet: true,
                };
                inbox.drain(&mut out, Duration::from_mins(1), policy);
                out
            }
        });
        while inbox.lock().asleep.is_none() {
            std::thread::yield_now();
        }
        inbox
            .push(1, Bounded, Wake::Batched(Weight(1000)))
            .expect("the queue has capacity");
        inbox.announce();
        inbox.push(2, Unbounded, Wake::Now(Quiet));
        assert!(inbox.lock().asleep.is_some());
        inbox.push(3, Unbounded, Wake::Now(Urgent));
        assert_eq!(sleeper.join().expect("the consumer does not panic"), [1, 2, 3]);
    }
}
