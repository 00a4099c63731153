//! Multiplexes operations over one long-lived stream to a member. See `proto/dipper/operations.proto`.
//!
//! ```text
//!   callers --operation--> queue --batches of up to CHUNK_BYTES--> stream --> member
//!      ^                                                                        |
//!      +---------------- results, matched by ID, in any order ------------------+
//! ```
//! The first operation opens the stream, or reopens it after a failure. When the stream fails, operations already sent
//! may have executed, while those still queued have not.
//!
//! New callers wait while the pending operations total `WINDOW_BYTES`. Cancelling a call removes its operation from the
//! queue. If the operation was already sent, the client sends a cancellation to the member instead. See the `retry`
//! module for the retry policy.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard},
};

use prost::Message;
use proto::operations::{
    Failure, Operation, OperationsRequest, OperationsResponse, operation::Op, operations_client::OperationsClient,
    outcome,
};
use tokio::{
    sync::{Notify, Semaphore, mpsc, oneshot},
    task::AbortHandle,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming, metadata::MetadataValue};

use crate::{
    error::{LEADER_HINT, NotSent, with_sources},
    transport::{attempt::Attempt, health::Health, wire::Wire},
};

/// Maximum total size of the operations in one message. A single larger operation is still sent.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum encoded size of all pending operations.
const WINDOW_BYTES: usize = 4 << 20;
/// Capacity of the channel between the queue and the connection. HTTP/2 flow control provides the backpressure.
const CHANNEL_CAPACITY: usize = 2;

/// The reason an operation failed.
#[derive(Debug)]
pub(crate) enum OperationError {
    /// The status that a unary call would have returned.
    Status(Status),
    /// The server, such as etcd, does not support operation streams. The operation was not executed.
    Unsupported,
}

type OperationResult = Result<outcome::Result, OperationError>;

/// The operation stream to one member. It is opened on demand, and closed on drop.
#[derive(Debug)]
pub(crate) struct OperationStream {
    window: Semaphore,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    queued: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The task that drives the stream, if the stream is open.
    task: Option<AbortHandle>,
    /// Whether the stream is draining and accepts no new operations.
    is_draining: bool,
    last_id: u64,
    queue: Vec<Operation>,
    cancels: Vec<u64>,
    /// Reply channels of the operations that are queued or in flight, by ID.
    pending: HashMap<u64, oneshot::Sender<OperationResult>>,
}

impl State {
    fn fail_queued(&mut self, end: &StreamEnd) {
        for operation in std::mem::take(&mut self.queue) {
            if let Some(reply) = self.pending.remove(&operation.id) {
                drop(reply.send(Err(end.unsent_error())));
            }
        }
    }
}

impl Default for OperationStream {
    fn default() -> Self {
        Self {
            window: Semaphore::new(WINDOW_BYTES),
            shared: Arc::new(Shared {
                state: Mutex::default(),
                queued: Notify::new(),
            }),
        }
    }
}

impl Drop for OperationStream {
    fn drop(&mut self) {
        // No operation is pending, because each one borrows `self`.
        let task = self.shared.state().task.take();
        if let Some(task) = task {
            task.abort();
        }
    }
}

impl OperationStream {
    /// Sends `op` and waits for its result. The caller must enforce the deadline, and may drop the future at any time.
    pub async fn operate(&self, wire: &Wire, op: Op, attempt: Attempt) -> OperationResult {
        let mut operation = Operation {
            id: 0,
            timeout_ms: attempt.millis_left(),
            op: Some(op),
            requires_leader: attempt.requires_leader,
        };
        let bytes = operation.encoded_len().clamp(1, WINDOW_BYTES) as u32;
        let _window = self
            .window
            .acquire_many(bytes)
            .await
            .expect("the window is never closed");
        let (reply, result) = oneshot::channel();
        let mut guard = {
            let mut state = self.shared.state();
            if state.is_draining {
                return Err(StreamEnd::Done.unsent_error());
            }
            state.last_id += 1;
            operation.id = state.last_id;
            state.pending.insert(operation.id, reply);
            let guard = CancelGuard {
                shared: &self.shared,
                id: Some(operation.id),
            };
            state.queue.push(operation);
            if state.task.is_none() {
                let (shared, wire) = (Arc::clone(&self.shared), wire.clone());
                state.task = Some(tokio::spawn(run(shared, wire)).abort_handle());
            }
            if state.queue.len() == 1 {
                self.shared.queued.notify_one();
            }
            guard
        };
        let result = result.await;
        guard.id = None;
        result.expect("every pending operation gets a reply before it is removed")
    }
}

/// A guard that cancels an operation if its caller's future is dropped.
struct CancelGuard<'a> {
    shared: &'a Shared,
    id: Option<u64>,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        let mut state = self.shared.state();
        state.pending.remove(&id);
        if let Some(at) = state.queue.iter().position(|operation| operation.id == id) {
            state.queue.remove(at);
        } else {
            state.cancels.push(id);
            self.shared.queued.notify_one();
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no code that holds this lock can panic")
    }

    /// Takes the next batch of queued operations and cancellations, if any.
    fn next_request(&self) -> Option<OperationsRequest> {
        let mut state = self.state();
        if state.queue.is_empty() && state.cancels.is_empty() {
            return None;
        }
        let mut bytes = 0;
        let fits = |operation: &&Operation| {
            let is_first = bytes == 0;
            bytes += operation.encoded_len();
            is_first || bytes <= CHUNK_BYTES
        };
        let count = state.queue.iter().take_while(fits).count();
        let rest = state.queue.split_off(count);
        Some(OperationsRequest {
            operations: std::mem::replace(&mut state.queue, rest),
            cancels: std::mem::take(&mut state.cancels),
        })
    }

    fn deliver(&self, response: OperationsResponse) {
        let mut state = self.state();
        for outcome in response.outcomes {
            // Ignore the result of a cancelled operation, which has already been removed from `pending`.
            if let Some(reply) = state.pending.remove(&outcome.id) {
                let result = match outcome.result {
                    Some(outcome::Result::Failure(failure)) => Err(OperationError::Status(status_of(&failure))),
                    Some(result) => Ok(result),
                    None => Err(OperationError::Status(Status::internal(
                        "the response has an unknown result type",
                    ))),
                };
                drop(reply.send(result));
            }
        }
    }

    /// Fails all pending operations after the stream has ended. Queued operations get a different error from sent
    /// operations, because only sent operations may have been executed.
    fn end(&self, end: &StreamEnd) {
        let mut state = self.state();
        (state.task, state.is_draining) = (None, false);
        state.cancels.clear();
        state.fail_queued(end);
        for (_, reply) in state.pending.drain() {
            drop(reply.send(Err(end.sent_error())));
        }
    }

    fn start_draining(&self) {
        let mut state = self.state();
        state.is_draining = true;
        state.fail_queued(&StreamEnd::Done);
    }

    fn is_idle(&self) -> bool {
        self.state().pending.is_empty()
    }
}

/// The reason a stream ended.
enum StreamEnd {
    Unsupported,
    /// The stream could not be opened.
    OpenFailed(String),
    /// The member rejected the credentials, as any other member would.
    Rejected(Status),
    Broken(String),
    /// The stream closed cleanly after responding to every operation.
    Done,
}

impl StreamEnd {
    fn unsent_error(&self) -> OperationError {
        let cause = match self {
            Self::Unsupported => return OperationError::Unsupported,
            Self::Rejected(status) => return OperationError::Status(status.clone()),
            Self::OpenFailed(cause) | Self::Broken(cause) => cause.clone(),
            Self::Done => "the member is stopping".to_owned(),
        };
        OperationError::Status(Status::from_error(Box::new(NotSent::new(cause))))
    }

    fn sent_error(&self) -> OperationError {
        match self {
            Self::Unsupported | Self::OpenFailed(_) | Self::Rejected(_) => self.unsent_error(),
            Self::Broken(cause) => {
                let lost = std::io::Error::new(std::io::ErrorKind::ConnectionReset, cause.clone());
                let mut status = Status::unavailable("the operation stream failed");
                status.set_source(Arc::new(lost));
                OperationError::Status(status)
            }
            Self::Done => OperationError::Status(Status::internal("the operation stream ended without a response")),
        }
    }
}

/// A guard that fails all pending operations when the stream's task ends, even on runtime shutdown.
struct StreamGuard {
    shared: Arc<Shared>,
    end: StreamEnd,
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.shared.end(&self.end);
    }
}

async fn run(shared: Arc<Shared>, wire: Wire) {
    let end = StreamEnd::Broken("the stream's tokio runtime has shut down".to_owned());
    let mut guard = StreamGuard { shared, end };
    guard.end = serve(&guard.shared, wire).await;
}

async fn serve(shared: &Shared, wire: Wire) -> StreamEnd {
    let (requests, messages) = mpsc::channel(CHANNEL_CAPACITY);
    let mut client = OperationsClient::new(wire.clone()).max_decoding_message_size(usize::MAX);
    let responses = match client.stream(ReceiverStream::new(messages)).await {
        Ok(responses) => responses.into_inner(),
        Err(status) if status.code() == Code::Unimplemented => return StreamEnd::Unsupported,
        Err(status) if matches!(status.code(), Code::InvalidArgument | Code::Unauthenticated) => {
            return StreamEnd::Rejected(status);
        }
        // Nothing was sent, so all pending operations are still queued.
        Err(status) => return StreamEnd::OpenFailed(with_sources(&status)),
    };
    exchange(shared, wire.health(), requests, responses).await
}

async fn exchange(
    shared: &Shared,
    health: &Health,
    requests: mpsc::Sender<OperationsRequest>,
    mut responses: Streaming<OperationsResponse>,
) -> StreamEnd {
    let mut requests = Some(requests);
    let mut has_more = true;
    loop {
        let permit = reserve(requests.clone().filter(|_| has_more));
        tokio::select! {
            biased;
            response = responses.message() => match response {
                Ok(Some(response)) => {
                    if response.drained {
                        // A drained member gets only unary calls, whose headers show the end of the drain.
                        health.record_drained(true);
                    }
                    if response.closing || rejects_token(&response) {
                        // Half-close the stream. Operations in flight still get responses. Queued operations are sent
                        // to another member, or over a new stream with a fresh token.
                        requests = None;
                        shared.start_draining();
                    }
                    shared.deliver(response);
                }
                Ok(None) if shared.is_idle() => return StreamEnd::Done,
                Ok(None) => return StreamEnd::Broken("the member closed the stream".to_owned()),
                // With TLS, etcd sends the headers of its refusal first.
                Err(status) if status.code() == Code::Unimplemented => return StreamEnd::Unsupported,
                Err(status) => return StreamEnd::Broken(with_sources(&status)),
            },
            permit = permit => match permit {
                Ok(permit) => match shared.next_request() {
                    Some(request) => drop(permit.send(request)),
                    None => has_more = false,
                },
                Err(_) => has_more = false,
            },
            () = shared.queued.notified(), if !has_more => has_more = true,
        }
    }
}

/// Returns whether the member has rejected the token that the stream was opened with.
fn rejects_token(response: &OperationsResponse) -> bool {
    response.outcomes.iter().any(|outcome| match &outcome.result {
        Some(outcome::Result::Failure(failure)) => [
            proto::Error::InvalidAuthToken,
            proto::Error::AuthOldRevision,
            proto::Error::UserEmpty,
        ]
        .iter()
        .any(|row| row.text() == failure.message),
        _ => false,
    })
}

async fn reserve<T>(requests: Option<mpsc::Sender<T>>) -> Result<mpsc::OwnedPermit<T>, mpsc::error::SendError<()>> {
    match requests {
        Some(requests) => requests.reserve_owned().await,
        None => std::future::pending().await,
    }
}

fn status_of(failure: &Failure) -> Status {
    let mut status = Status::new(Code::from_i32(failure.code), failure.message.clone());
    if let Ok(url) = MetadataValue::try_from(failure.leader.as_str())
        && !failure.leader.is_empty()
    {
        status.metadata_mut().insert(LEADER_HINT, url);
    }
    status
}
