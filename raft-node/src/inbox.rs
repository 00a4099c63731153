//! A bounded queue between threads that the consumer drains in batches.
//!
//! The consumer takes everything that was queued while it was busy. Producers never block. Waking a thread costs about
//! as much as the work itself, so there are two ways to avoid it. The consumer can specify items that do not wake it
//! ([`WakePolicy`]), and a producer can do a sleeping consumer's work ([`InlineRunner`]). A full queue returns the item
//! to the caller, which rejects the client's request or drops the peer's message.
//!
//! The producer tells [`Inbox::push`] whether the capacity applies ([`Bounded`] or [`Unbounded`]), and when to wake the
//! consumer ([`Wake`]).

use std::{
    sync::{OnceLock, PoisonError, Weak, atomic::Ordering},
    time::Duration,
};

use crate::sync::{AtomicU64, Condvar, Instant, Mutex, MutexGuard};

/// A bounded multi-producer queue with one consumer. Other threads may do the consumer's work while it sleeps.
pub struct Inbox<T> {
    capacity: usize,
    items: Mutex<Items<T>>,
    arrived: Condvar,
    inline_runner: OnceLock<Weak<dyn InlineRunner>>,
    refused: AtomicU64,
}

/// Runs a sleeping consumer's work on the thread that would otherwise wake it.
pub trait InlineRunner: Send + Sync {
    /// Processes the queued items and calls [`Inbox::plan_sleep`]. Returns false if another thread is already doing so.
    fn run_inline(&self) -> bool;
}

/// Selects whether the capacity limit applies to a push. This is a trait so that `push` returns a `Result` only when it
/// can fail.
pub trait Bound {
    /// Whether a full queue rejects the item.
    const APPLIES: bool;
    /// The return type of [`Inbox::push`].
    type Output<T>;

    /// Converts the result of a push to its return type.
    fn output<T>(pushed: Result<(), T>) -> Self::Output<T>;
}

/// Marks a push that respects the capacity. A full queue returns the item to the producer.
pub struct Bounded;

/// Marks a push that succeeds even on a full queue. Use it for items that must not be lost and whose number the
/// producer limits, such as completions of the consumer's own requests or a fixed set of signals.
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
    /// Does not wake the consumer. The producer must call [`Inbox::announce`] after pushing a batch of items.
    Batched(Priority),
}

/// Determines when a queued item is due, which means that it wakes the consumer. See also [`WakePolicy`].
#[derive(Clone, Copy, Debug)]
pub enum Priority {
    /// The item is always due.
    Urgent,
    /// The item is due once the total queued weight reaches [`WakePolicy::weight_min`]. Use this for items that the
    /// consumer cannot process until some other event wakes it anyway.
    Weight(usize),
    /// The item is due unless [`WakePolicy::ignores_quiet`] is set.
    Quiet,
}

/// The consumer's rules for which items wake it. The consumer uses them to sleep through items that it cannot process
/// yet.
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
    /// Whether an urgent item is queued.
    has_urgent: bool,
    /// Whether [`Inbox::wake`] was called since the last sleep ended. An inline run does not reset it.
    is_woken: bool,
    policy: WakePolicy,
    /// Deadline for the consumer's current or next sleep, as set by [`Inbox::plan_sleep`].
    until: Option<Instant>,
    /// Deadline that the sleeping consumer is actually waiting for. `None` if the consumer is awake or has been
    /// notified.
    asleep: Option<Instant>,
}

impl<T> Items<T> {
    fn are_due(&self) -> bool {
        self.is_woken
            || self.has_urgent
            || self.weight >= self.policy.weight_min
            || (self.has_quiet && !self.policy.ignores_quiet)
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
            is_woken: false,
            policy: WakePolicy::NONE,
            until: None,
            asleep: None,
        };
        Self {
            capacity,
            items: Mutex::new(items),
            arrived: Condvar::new(),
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

    /// Adds an item. If the queue is full, a [`Bounded`] push returns the item and does not wake the consumer.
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

    /// If the consumer is asleep and an item is due, runs the consumer's work on this thread or else wakes the
    /// consumer.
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
            // The work could not run inline. Wake the consumer, because another thread that is already running it may
            // have drained the queue before this item arrived.
            self.notify_if_due(self.lock());
        }
    }

    /// Ends the consumer's current or next sleep without adding an item.
    pub fn wake(&self) {
        let mut items = self.lock();
        items.is_woken = true;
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

    /// Sleeps until an item is due or the deadline set by [`Self::plan_sleep`] has passed.
    pub fn sleep(&self) {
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
        items.is_woken = false;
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

    /// Wakes the consumer if an item is due. One notification per sleep is enough, because the consumer takes all
    /// items.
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
    fn full_queue_rejects_a_push_unless_it_is_exempt_from_the_capacity_limit() {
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
    fn consumer_is_woken_only_by_an_urgent_item_or_once_batch_weight_reaches_the_minimum() {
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
    fn inline_push_processes_items_on_producer_thread_without_waking_consumer_thread() {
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
    fn consumer_thread_wakes_if_items_cannot_be_processed_on_producer_thread() {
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
    fn batched_push_does_not_run_consumer_on_producer_thread() {
        let (inbox, runner, sleeper) = sleeping_consumer(true);
        inbox.push(1, Unbounded, Wake::Batched(Urgent));
        assert!(runner.taken.lock().unwrap().is_empty());
        inbox.wake();
        assert_eq!(sleeper.join().expect("the consumer does not panic"), [1]);
    }

    #[test]
    fn setting_an_earlier_deadline_wakes_the_sleeping_consumer_sooner() {
        let (inbox, _runner, sleeper) = sleeping_consumer(true);
        inbox.plan_sleep(Instant::now() + Duration::from_millis(20), WakePolicy::NONE);
        assert_eq!(sleeper.join().expect("the consumer does not panic"), [0; 0]);
    }

    #[test]
    fn urgent_item_wakes_consumer_and_delivers_deferred_items() {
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
