//! A bounded queue between threads that the consumer drains in batches.
//!
//! The consumer takes everything that was queued while it was busy. Producers never block. Waking a thread costs about
//! as much as the work itself, so the consumer can say which items need not wake it, and a producer may do a sleeping
//! consumer's work ([`InlineRunner`]). A full queue returns the item to the caller, which rejects the client's request
//! or drops the peer's message. Items that bypass the capacity are bounded by their producer.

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
    seat: Mutex<()>,
    inline_runner: OnceLock<Weak<dyn InlineRunner>>,
    refused: AtomicU64,
}

/// Runs a sleeping consumer's work on the thread that would otherwise wake it.
pub trait InlineRunner: Send + Sync {
    /// Processes the queued items and calls [`Inbox::plan_sleep`]. Returns false if another thread is already doing so.
    fn run_inline(&self) -> bool;
}

/// Specifies the items that do not wake the consumer, because it could not act on them yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WakePolicy {
    /// Total weight of [`Inbox::push_deferrable`] items that wakes the consumer.
    pub weight_min: usize,
    /// Whether to sleep through items from [`Inbox::push_quietly`] and [`Inbox::offer_quietly`].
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
    /// Total weight of the deferrable items.
    weight: usize,
    /// Whether a quiet item is queued.
    is_quiet: bool,
    /// Whether an item is queued that is neither quiet nor deferrable.
    is_urgent: bool,
    policy: WakePolicy,
    /// Deadline of the consumer's sleep, unless an item wakes it earlier.
    until: Option<Instant>,
    /// Deadline of the current sleep. `None` if the consumer is awake or has been notified.
    asleep: Option<Instant>,
}

impl<T> Items<T> {
    fn are_due(&self) -> bool {
        self.is_urgent || self.weight >= self.policy.weight_min || (self.is_quiet && !self.policy.ignores_quiet)
    }
}

impl<T> Inbox<T> {
    /// Creates an empty queue.
    pub fn new(capacity: usize) -> Self {
        let items = Items {
            waiting: Vec::new(),
            weight: 0,
            is_quiet: false,
            is_urgent: false,
            policy: WakePolicy::NONE,
            until: None,
            asleep: None,
        };
        Self {
            capacity,
            items: Mutex::new(items),
            arrived: Condvar::new(),
            seat: Mutex::new(()),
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

    /// Adds an item, or returns it if the queue is full.
    pub fn push(&self, item: T) -> Result<(), T> {
        self.push_unannounced(item)?;
        self.announce();
        Ok(())
    }

    /// Like [`Self::push`], but does not wake the consumer. Call [`Self::announce`] once after a series of items.
    pub fn push_unannounced(&self, item: T) -> Result<(), T> {
        self.push_bounded(item, |items| items.is_urgent = true)
    }

    /// Like [`Self::push_unannounced`], but the consumer may sleep until the total weight reaches its policy's minimum.
    /// For items that it could not act on before an event that it already expects.
    pub fn push_deferrable(&self, item: T, weight: usize) -> Result<(), T> {
        self.push_bounded(item, |items| items.weight += weight)
    }

    /// Runs the sleeping consumer's work inline, or wakes it, if any queued item is due.
    pub fn announce(&self) {
        let is_wanted = {
            let items = self.lock();
            items.asleep.is_some() && items.are_due()
        };
        if !is_wanted {
            return;
        }
        let runner = self.inline_runner.get().and_then(Weak::upgrade);
        if !runner.is_some_and(|runner| runner.run_inline()) {
            // The thread that is running may have drained the queue before this item arrived.
            self.wake(self.lock());
        }
    }

    /// Wakes the consumer.
    pub fn call(&self) {
        let mut items = self.lock();
        items.is_urgent = true;
        self.wake(items);
    }

    /// Adds an item even if the queue is full. For items that must not be lost and are bounded by their producer:
    /// completions of the consumer's own requests, or a fixed set of signals.
    pub fn push_completion(&self, item: T) {
        let mut items = self.lock();
        items.waiting.push(item);
        items.is_urgent = true;
        self.wake(items);
    }

    /// Like [`Self::push_completion`], but does not wake a consumer that ignores quiet items.
    pub fn push_quietly(&self, item: T) {
        let mut items = self.lock();
        items.waiting.push(item);
        items.is_quiet = true;
        self.wake(items);
    }

    /// Like [`Self::push_unannounced`], but does not wake a consumer that ignores quiet items.
    pub fn offer_quietly(&self, item: T) -> Result<(), T> {
        self.push_bounded(item, |items| items.is_quiet = true)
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
            self.wake(items);
        }
    }

    /// Sleeps as [`Self::plan_sleep`] allows.
    pub fn sleep(&self) {
        let _seat = self.seat.lock().unwrap_or_else(PoisonError::into_inner);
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
        (items.weight, items.is_quiet, items.is_urgent) = (0, false, false);
        if out.is_empty() {
            std::mem::swap(&mut items.waiting, out);
        } else {
            out.append(&mut items.waiting);
        }
    }

    fn push_bounded(&self, item: T, note: impl FnOnce(&mut Items<T>)) -> Result<(), T> {
        let mut items = self.lock();
        if items.waiting.len() >= self.capacity {
            self.refused.fetch_add(1, Ordering::Relaxed);
            return Err(item);
        }
        items.waiting.push(item);
        note(&mut items);
        Ok(())
    }

    /// Wakes the consumer if an item is due. Once per sleep is enough, because it takes all items.
    fn wake(&self, mut items: MutexGuard<'_, Items<T>>) {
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

    use super::*;

    #[test]
    fn full_queue_rejects_and_drain_takes_all() {
        let inbox = Inbox::new(2);
        assert_eq!(inbox.push(1), Ok(()));
        assert_eq!(inbox.push(2), Ok(()));
        assert_eq!(inbox.push(3), Err(3));
        inbox.push_completion(4);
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
        let defer = |inbox: &Inbox<u8>, weight| inbox.push_deferrable(0, weight).expect("the queue has capacity");
        assert!(!is_due(&|_| {}));
        assert!(!is_due(&|inbox| defer(inbox, 2)));
        assert!(is_due(&|inbox| defer(inbox, 3)));
        assert!(is_due(&|inbox| {
            defer(inbox, 2);
            defer(inbox, 1);
        }));
        assert!(!is_due(&|inbox| inbox.push_quietly(0)));
        assert!(!is_due(&|inbox| inbox
            .offer_quietly(0)
            .expect("the queue has capacity")));
        assert!(is_due(&|inbox| inbox.push_completion(0)));
        assert!(is_due(&|inbox| inbox.push(0).expect("the queue has capacity")));
    }

    /// An inline runner that, if `is_free`, drains the queue and extends the consumer's sleep.
    struct Helper {
        inbox: Arc<Inbox<u8>>,
        is_free: bool,
        took: Mutex<Vec<u8>>,
    }

    impl InlineRunner for Helper {
        fn run_inline(&self) -> bool {
            if self.is_free {
                self.inbox.take(&mut self.took.lock().unwrap());
                self.inbox
                    .plan_sleep(Instant::now() + Duration::from_mins(2), WakePolicy::NONE);
            }
            self.is_free
        }
    }

    fn with_helper(is_free: bool) -> (Arc<Inbox<u8>>, Arc<Helper>, std::thread::JoinHandle<Vec<u8>>) {
        let inbox = Arc::new(Inbox::new(9));
        let helper = Arc::new(Helper {
            inbox: inbox.clone(),
            is_free,
            took: Mutex::default(),
        });
        inbox.set_inline_runner(Arc::downgrade(&helper) as Weak<dyn InlineRunner>);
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
        (inbox, helper, sleeper)
    }

    #[test]
    fn push_runs_inline_without_waking_consumer() {
        let (inbox, helper, sleeper) = with_helper(true);
        inbox.push(1).expect("the queue has capacity");
        inbox.push(2).expect("the queue has capacity");
        assert_eq!(*helper.took.lock().unwrap(), [1, 2]);
        assert!(inbox.lock().asleep.is_some() && !sleeper.is_finished());
        // A completion is not run inline, so it wakes the consumer.
        inbox.push_completion(3);
        assert_eq!(sleeper.join().expect("the consumer does not panic"), [3]);
    }

    #[test]
    fn consumer_wakes_if_inline_runner_is_unavailable() {
        let (inbox, helper, sleeper) = with_helper(false);
        inbox.push(1).expect("the queue has capacity");
        assert_eq!(sleeper.join().expect("the consumer does not panic"), [1]);
        assert!(helper.took.lock().unwrap().is_empty());
        // The consumer also wakes if the runner has been dropped.
        let (inbox, helper, sleeper) = with_helper(true);
        drop(helper);
        inbox.push(1).expect("the queue has capacity");
        assert_eq!(sleeper.join().expect("the consumer does not panic"), [1]);
    }

    #[test]
    fn earlier_deadline_shortens_current_sleep() {
        let (inbox, _helper, sleeper) = with_helper(true);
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
        inbox.push_deferrable(1, 1000).expect("the queue has capacity");
        inbox.announce();
        inbox.push_quietly(2);
        assert!(inbox.lock().asleep.is_some());
        inbox.push_completion(3);
        assert_eq!(sleeper.join().expect("the consumer does not panic"), [1, 2, 3]);
    }
}
