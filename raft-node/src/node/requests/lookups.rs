//! Runs point reads that missed the cache. Usually a single thread drains the queue of reads.
//!
//! A thread per read costs wakeups and contention: with 10 million keys, that was 50% of a read's cost. More threads
//! start when the queue grows, for example on a slow disk.
//!
//! Potentially slow reads would hold up this queue, so they use `Node::blocking` instead.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::runtime::Handle;

use crate::limits;

type Lookup = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Waiting {
    lookups: VecDeque<Lookup>,
    threads: usize,
}

/// A queue of single-key reads that need the disk, and the threads that run them. Clones share the queue and threads.
#[derive(Clone)]
pub struct Lookups {
    waiting: Arc<Mutex<Waiting>>,
    pool: Handle,
}

impl Lookups {
    /// Creates a queue that runs on the blocking pool of a runtime.
    pub fn new(pool: Handle) -> Self {
        Self {
            waiting: Arc::default(),
            pool,
        }
    }

    /// Queues a read, and starts a thread if needed.
    pub fn add(&self, lookup: impl FnOnce() + Send + 'static) {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.lookups.push_back(Box::new(lookup));
        let are_enough = waiting.lookups.len() <= waiting.threads * limits::LOOKUPS_PER_THREAD;
        if are_enough || waiting.threads == limits::LOOKUP_THREADS {
            return;
        }
        waiting.threads += 1;
        drop(waiting);
        let waiting = Arc::clone(&self.waiting);
        self.pool.spawn_blocking(move || {
            while let Some(lookup) = next(&waiting) {
                lookup();
            }
        });
    }
}

/// Takes the next read from the queue. If the queue is empty, decrements the thread count and returns `None`. The
/// calling thread must then exit.
fn next(waiting: &Mutex<Waiting>) -> Option<Lookup> {
    let mut waiting = waiting.lock().unwrap_or_else(PoisonError::into_inner);
    let lookup = waiting.lookups.pop_front();
    waiting.threads -= usize::from(lookup.is_none());
    lookup
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests send a bounded number of messages")]

    use std::{
        collections::BTreeSet,
        sync::{
            Barrier,
            mpsc::{Receiver, channel},
        },
        thread,
        time::Duration,
    };

    use super::*;

    const WITHIN: Duration = Duration::from_secs(20);

    fn lookups() -> (tokio::runtime::Runtime, Lookups) {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(limits::BLOCKING_THREADS)
            .build()
            .unwrap();
        let lookups = Lookups::new(runtime.handle().clone());
        (runtime, lookups)
    }

    fn answers<T>(answers: &Receiver<T>, count: usize) -> Vec<T> {
        (0..count).map(|_| answers.recv_timeout(WITHIN).unwrap()).collect()
    }

    #[test]
    fn reads_in_a_short_queue_run_in_order_on_one_thread() {
        let (_runtime, lookups) = lookups();
        let (answer, answered) = channel();
        let gate = Arc::new(Barrier::new(2));
        let held = Arc::clone(&gate);
        lookups.add(move || {
            held.wait();
        });
        for number in 0..limits::LOOKUPS_PER_THREAD - 1 {
            let answer = answer.clone();
            lookups.add(move || answer.send((number, thread::current().id())).unwrap());
        }
        assert!(
            answered.recv_timeout(Duration::from_millis(100)).is_err(),
            "queued reads wait for the blocked one"
        );
        gate.wait();
        let answers = answers(&answered, limits::LOOKUPS_PER_THREAD - 1);
        let numbers: Vec<_> = answers.iter().map(|(number, _)| *number).collect();
        assert_eq!(numbers, (0..limits::LOOKUPS_PER_THREAD - 1).collect::<Vec<_>>());
        let threads: BTreeSet<_> = answers.iter().map(|(_, id)| format!("{id:?}")).collect();
        assert_eq!(threads.len(), 1);
    }

    #[test]
    fn long_queue_starts_threads_up_to_the_limit() {
        let (_runtime, lookups) = lookups();
        let (answer, answered) = channel();
        // Blocks until the maximum number of threads is running.
        let gate = Arc::new(Barrier::new(limits::LOOKUP_THREADS + 1));
        for _ in 0..limits::LOOKUP_THREADS {
            let held = Arc::clone(&gate);
            lookups.add(move || {
                held.wait();
            });
            for _ in 0..2 * limits::LOOKUPS_PER_THREAD {
                let answer = answer.clone();
                lookups.add(move || answer.send(()).unwrap());
            }
        }
        gate.wait();
        answers(&answered, 2 * limits::LOOKUPS_PER_THREAD * limits::LOOKUP_THREADS);
        assert_eq!(lookups.waiting.lock().unwrap().lookups.len(), 0);
    }

    #[test]
    fn lookup_added_while_worker_exits_is_not_lost() {
        let (_runtime, lookups) = lookups();
        let (answer, answered) = channel();
        for number in 0..1000 {
            let answer = answer.clone();
            lookups.add(move || answer.send(number).unwrap());
            assert_eq!(answered.recv_timeout(WITHIN), Ok(number));
        }
    }
}
