//! Round-robin job queues. Workers take one job from each queue in turn, so a long queue delays only its own jobs.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;

use crate::limits::{PASSWORD_QUEUES_MAX, PASSWORDS_WAITING_MAX};

pub type Job = Box<dyn FnOnce() + Send>;

/// Named queues that worker threads serve round-robin.
#[derive(Default)]
pub struct FairQueues {
    waiting: Mutex<Waiting>,
    changed: Condvar,
}

#[derive(Default)]
struct Waiting {
    /// The pending jobs of each queue. A queue is removed as soon as it is empty.
    queues: HashMap<Bytes, VecDeque<Job>>,
    /// The queue names, in the order in which workers will serve them.
    rotation: VecDeque<Bytes>,
    is_closed: bool,
}

impl FairQueues {
    /// Appends a job to the named queue. Returns `false` if that queue is full or there are too many queues.
    pub fn push(&self, queue: Bytes, job: Job) -> bool {
        let mut waiting = self.lock();
        let queues = waiting.queues.len();
        if let Some(jobs) = waiting.queues.get_mut(&queue) {
            if jobs.len() >= PASSWORDS_WAITING_MAX {
                return false;
            }
            jobs.push_back(job);
        } else {
            if queues >= PASSWORD_QUEUES_MAX {
                return false;
            }
            waiting.queues.insert(queue.clone(), VecDeque::from([job]));
            waiting.rotation.push_back(queue);
        }
        drop(waiting);
        self.changed.notify_one();
        true
    }

    /// Waits for the next job. Returns `None` once the queues are closed.
    pub fn next(&self) -> Option<Job> {
        let mut waiting = self.lock();
        while waiting.rotation.is_empty() && !waiting.is_closed {
            waiting = self.changed.wait(waiting).unwrap_or_else(PoisonError::into_inner);
        }
        if waiting.is_closed {
            return None;
        }
        let queue = waiting.rotation.pop_front()?;
        let jobs = waiting.queues.get_mut(&queue)?;
        let job = jobs.pop_front();
        if jobs.is_empty() {
            waiting.queues.remove(&queue);
        } else {
            waiting.rotation.push_back(queue);
        }
        job
    }

    /// Closes the queues, so that the worker threads exit.
    pub fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn queues_are_served_round_robin() {
        let (queues, (sender, receiver)) = (FairQueues::default(), mpsc::sync_channel(6));
        let job = |word: &'static str| {
            let sender = sender.clone();
            Box::new(move || sender.send(word).unwrap())
        };
        for word in ["a1", "a2", "a3", "b1", "b2", "c1"] {
            assert!(queues.push(Bytes::from(&word[..1]), job(word)));
        }
        (0..6).for_each(|_| queues.next().unwrap()());
        let order: Vec<_> = receiver.try_iter().collect();
        assert_eq!(order, ["a1", "b1", "c1", "a2", "b2", "a3"]);
        queues.close();
        assert!(queues.next().is_none());
    }
}
