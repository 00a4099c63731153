//! Delivers outcomes to waiting requests in batches, with one wake-up per runtime.
//!
//! Waking a task on another thread's runtime costs a system call, and one apply batch completes dozens of requests. The
//! outcomes for a runtime are therefore collected in its [`Returns`]. One task on that runtime distributes them, where
//! a wake-up is only a list insertion.
//!
//! ```text
//!   apply, raft thread --Outcomes::add--> Returns of each runtime --one notify--> its task --> requests
//!                                     --> Mailbox of a stream     --one notify--> the stream
//! ```

use std::{
    cell::RefCell,
    sync::{Arc, Mutex, PoisonError},
    time::Instant,
};

use api::mailbox::Mailbox;
use kv::Response;
use proto::Error;
use replica::Answer;
use tokio::sync::{Notify, oneshot};

/// The result of a request.
#[derive(Debug)]
pub enum Outcome {
    Written(Result<Response, Error>),
    Answered(Answer),
}

/// The recipient of an input's outcome.
pub struct Waiter {
    to: Address,
    /// When the request was submitted.
    pub since: Instant,
}

/// Where an outcome goes.
enum Address {
    Request(oneshot::Sender<Outcome>, Arc<Returns>),
    /// An operation on a stream, with its ID.
    Stream(Arc<Mailbox>, u64),
}

/// Outcomes queued for one runtime.
#[derive(Default)]
struct Returns {
    // Bounded by the number of waiting requests: each gets one outcome.
    outcomes: Mutex<Vec<(oneshot::Sender<Outcome>, Outcome)>>,
    arrived: Notify,
}

thread_local! {
    /// The outcome queue of this thread's runtime.
    static OWN: RefCell<Option<Arc<Returns>>> = const { RefCell::new(None) };
}

impl Waiter {
    /// Creates a waiter for a request on the current runtime.
    pub fn new() -> (Self, oneshot::Receiver<Outcome>) {
        let returns = OWN.with_borrow_mut(|own| Arc::clone(own.get_or_insert_with(Returns::start)));
        let (waiter, outcome) = oneshot::channel();
        let since = Instant::now();
        let to = Address::Request(waiter, returns);
        (Self { to, since }, outcome)
    }

    /// Creates a waiter for a write on a stream. The outcome goes to `mailbox`.
    pub fn to_stream(mailbox: Arc<Mailbox>, id: u64, since: Instant) -> Self {
        let to = Address::Stream(mailbox, id);
        Self { to, since }
    }
}

impl Returns {
    fn start() -> Arc<Self> {
        let returns = Arc::new(Self::default());
        let handed_out = Arc::clone(&returns);
        // Ends with its runtime, like the requests it serves.
        tokio::spawn(async move {
            loop {
                handed_out.arrived.notified().await;
                for (waiter, outcome) in handed_out.take() {
                    // The request may have been cancelled.
                    drop(waiter.send(outcome));
                }
            }
        });
        returns
    }

    fn take(&self) -> Vec<(oneshot::Sender<Outcome>, Outcome)> {
        std::mem::take(&mut *self.outcomes.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Outcome {
    /// Converts the outcome of a write to its result.
    pub fn written(self) -> Result<Response, Error> {
        match self {
            Self::Written(result) => result,
            Self::Answered(Answer::Failed(error)) => Err(error),
            Self::Answered(answer) => unreachable!("a write ends applied or failed, not as {answer:?}"),
        }
    }
}

/// The outcomes of one batch.
#[derive(Default)]
pub struct Outcomes {
    runtimes: Vec<Arc<Returns>>,
    streams: Vec<Arc<Mailbox>>,
}

impl Outcomes {
    /// Queues an outcome for delivery by [`Self::send`].
    pub fn add(&mut self, reply: Waiter, outcome: Outcome) {
        match reply.to {
            Address::Request(waiter, returns) => {
                let outcomes = returns.outcomes.lock();
                outcomes.unwrap_or_else(PoisonError::into_inner).push((waiter, outcome));
                touch(&mut self.runtimes, returns);
            }
            Address::Stream(mailbox, id) => {
                mailbox.put((id, outcome.written()));
                touch(&mut self.streams, mailbox);
            }
        }
    }

    /// Wakes each runtime and stream that has outcomes, once.
    pub fn send(&mut self) {
        for returns in self.runtimes.drain(..) {
            returns.arrived.notify_one();
        }
        for mailbox in self.streams.drain(..) {
            mailbox.announce();
        }
    }
}

/// Adds a receiver unless it is already listed. There are few, so a linear search beats a map.
fn touch<T>(touched: &mut Vec<Arc<T>>, receiver: Arc<T>) {
    if !touched.iter().any(|own| Arc::ptr_eq(own, &receiver)) {
        touched.push(receiver);
    }
}
