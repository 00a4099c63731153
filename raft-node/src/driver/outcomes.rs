//! Delivers outcomes to waiting requests in batches, with one wake-up per runtime or stream (see [`api::wake`]).
//!
//! ```text
//!   apply, raft thread --Outcomes::add--> RuntimeQueue of each runtime --one wake-up--> its task --> requests
//!                                     --> Mailbox of a stream          --one wake-up--> the stream
//! ```

use std::{sync::Arc, time::Instant};

use api::{
    client_limits::Limit,
    mailbox::{Mailbox, Written},
    wake::{WakeBatch, WakeQueue},
};
use kv::Response;
use proto::Error;
use replica::Answer;
use tokio::sync::oneshot;

/// The result of a request.
#[derive(Debug)]
pub enum Outcome {
    Written(Result<Response, Error>),
    Answered(Answer),
}

/// A request that waits for an [`Outcome`].
pub struct Waiter {
    to: Address,
    /// When the request was submitted.
    pub since: Instant,
}

/// The destination to which an outcome is delivered.
enum Address {
    Request(oneshot::Sender<Outcome>, Arc<RuntimeQueue>),
    /// An operation on a stream, with its ID.
    Stream(Arc<Mailbox>, u64),
}

/// An outcome and the request that waits for it.
type Delivery = (oneshot::Sender<Outcome>, Outcome);

/// Outcomes queued for one runtime. Each waiting request gets exactly one outcome, so the number of waiting requests
/// bounds the queue.
type RuntimeQueue = WakeQueue<Delivery>;

thread_local! {
    /// The outcome queue of this thread's runtime.
    static QUEUE: Arc<RuntimeQueue> = RuntimeQueue::spawn(|(request, outcome)| {
        // The request may have been cancelled.
        drop(request.send(outcome));
    });
}

impl Waiter {
    /// Creates a waiter for a request on the current runtime.
    pub fn new() -> (Self, oneshot::Receiver<Outcome>) {
        let queue = QUEUE.with(Arc::clone);
        let (waiter, outcome) = oneshot::channel();
        let since = Instant::now();
        let to = Address::Request(waiter, queue);
        (Self { to, since }, outcome)
    }

    /// Creates a waiter for a write on a stream. The outcome goes to `mailbox`.
    pub fn to_stream(mailbox: Arc<Mailbox>, id: u64, since: Instant) -> Self {
        let to = Address::Stream(mailbox, id);
        Self { to, since }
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
    runtimes: WakeBatch<Delivery>,
    streams: WakeBatch<Written>,
}

impl Outcomes {
    /// Queues an outcome for delivery by [`Self::send`].
    pub fn add(&mut self, waiter: Waiter, outcome: Outcome) {
        match outcome {
            Outcome::Answered(Answer::Failed(Error::RequestTooManyRequests)) => Limit::RAFT.record(),
            Outcome::Written(Err(Error::ResourceExhausted(_))) => Limit::RESPONSE_SIZE.record(),
            _ => {}
        }
        match waiter.to {
            Address::Request(request, queue) => self.runtimes.put(queue, (request, outcome)),
            Address::Stream(mailbox, id) => self.streams.put(mailbox, (id, outcome.written())),
        }
    }

    /// Delivers the queued outcomes, with one wake-up for each runtime and stream that receives any.
    pub fn send(&mut self) {
        self.runtimes.announce();
        self.streams.announce();
    }
}
