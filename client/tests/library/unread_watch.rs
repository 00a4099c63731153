//! Tests unread watches that share a connection with other calls and watches.
//!
//! The mock server derives each event from its revision, so it can serve a large history without storing it, and tests
//! can check every byte. The server also counts the bytes that it sends, which is an upper bound on the client's
//! buffers.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use dipper_client::{
    Client, ConnectOptions, Watcher,
    etcdserverpb::{self as pb, watch_request::RequestUnion},
    mvccpb::{Event, KeyValue},
};
use futures_util::{Stream, StreamExt};
use proto::etcdserverpb::{
    kv_server::{Kv, KvServer},
    watch_server::{self, WatchServer},
};
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
    task::JoinHandle,
    time::timeout,
};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming, transport::Server};

/// Timeout for operations that normally take milliseconds.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A watch of this key gets a progress notification before its older events, as it can from an old etcd.
const OVERTAKEN_KEY: &str = "overtaken";

/// Parameters of the mock server's history: event sizes, and how events are grouped into responses.
#[derive(Clone, Copy)]
struct Shape {
    value_bytes: usize,
    /// Events per revision.
    events: usize,
    /// Maximum revisions per response.
    revisions: i64,
    /// Events per fragment.
    fragment: usize,
}

/// A mock server that serves the history up to the last published revision.
struct MockServer {
    endpoint: String,
    published: watch::Sender<i64>,
    counts: Arc<Counts>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Counts {
    connections: AtomicUsize,
    streams: AtomicUsize,
    /// Value bytes sent over all streams.
    bytes: AtomicUsize,
}

#[derive(Clone)]
struct Service {
    shape: Shape,
    published: watch::Receiver<i64>,
    counts: Arc<Counts>,
}

impl Drop for MockServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl MockServer {
    async fn start(shape: Shape) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let (published, receiver) = watch::channel(1);
        let counts = Arc::new(Counts::default());
        let service = Service {
            shape,
            published: receiver,
            counts: Arc::clone(&counts),
        };
        let counted = Arc::clone(&counts);
        let connections = TcpListenerStream::new(listener).inspect(move |_| {
            counted.connections.fetch_add(1, Ordering::Relaxed);
        });
        let server = Server::builder()
            .add_service(KvServer::new(service.clone()))
            .add_service(WatchServer::new(service));
        let task = tokio::spawn(async move { server.serve_with_incoming(connections).await.unwrap() });
        Self {
            endpoint,
            published,
            counts,
            task,
        }
    }

    fn client(&self) -> Client {
        Client::lazy([&self.endpoint], ConnectOptions::default()).unwrap()
    }

    fn bytes_sent(&self) -> usize {
        self.counts.bytes.load(Ordering::Relaxed)
    }

    /// Waits until nothing has been sent for 200 ms, and returns the total bytes sent.
    async fn quiet(&self) -> usize {
        let mut before = usize::MAX;
        while self.bytes_sent() != before {
            before = self.bytes_sent();
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        before
    }
}

impl Shape {
    fn event(&self, revision: i64, number: usize) -> Event {
        let mut value = vec![b'v'; self.value_bytes];
        value[..8].copy_from_slice(&revision.to_be_bytes());
        let kv = KeyValue {
            key: format!("{number:06}").into(),
            value: value.into(),
            mod_revision: revision,
            ..KeyValue::default()
        };
        Event {
            kv: Some(kv),
            ..Event::default()
        }
    }

    /// Returns the fragments of the response that starts at revision `from`.
    fn response(&self, from: i64, published: i64) -> Vec<pb::WatchResponse> {
        let to = published.min(from + self.revisions - 1);
        let events = (from..=to).flat_map(|revision| (0..self.events).map(move |number| self.event(revision, number)));
        let events: Vec<_> = events.collect();
        let parts = events.chunks(self.fragment).map(|events| pb::WatchResponse {
            events: events.to_vec(),
            fragment: true,
            ..empty_response(published)
        });
        let mut parts: Vec<_> = parts.collect();
        parts.last_mut().unwrap().fragment = false;
        parts
    }
}

fn empty_response(revision: i64) -> pb::WatchResponse {
    let header = pb::ResponseHeader {
        revision,
        ..pb::ResponseHeader::default()
    };
    pb::WatchResponse {
        header: Some(header),
        ..pb::WatchResponse::default()
    }
}

impl Service {
    async fn follow(
        mut self,
        mut requests: Streaming<pb::WatchRequest>,
        to: mpsc::Sender<Result<pb::WatchResponse, Status>>,
    ) {
        let Ok(Some(pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        })) = requests.message().await
        else {
            panic!("the first request must create a watch");
        };
        self.counts.streams.fetch_add(1, Ordering::Relaxed);
        let mut published = *self.published.borrow();
        let mut next = if create.start_revision == 0 {
            published + 1
        } else {
            create.start_revision
        };
        let created = pb::WatchResponse {
            created: true,
            ..empty_response(published)
        };
        let mut parts = vec![created];
        if create.key == OVERTAKEN_KEY {
            parts.push(empty_response(published));
        }
        loop {
            for part in parts.drain(..) {
                let bytes = part.events.len() * self.shape.value_bytes;
                if to.send(Ok(part)).await.is_err() {
                    return;
                }
                self.counts.bytes.fetch_add(bytes, Ordering::Relaxed);
            }
            if next <= published {
                parts = self.shape.response(next, published);
                next = published.min(next + self.shape.revisions - 1) + 1;
                continue;
            }
            tokio::select! {
                changed = self.published.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    published = *self.published.borrow_and_update();
                }
                request = requests.message() => match request {
                    Ok(Some(_)) => parts = vec![pb::WatchResponse { watch_id: -1, ..empty_response(published) }],
                    _ => return,
                },
            }
        }
    }
}

#[tonic::async_trait]
impl watch_server::Watch for Service {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<pb::WatchResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (to, responses) = mpsc::channel(1);
        tokio::spawn(self.clone().follow(request.into_inner(), to));
        Ok(Response::new(Box::pin(ReceiverStream::new(responses))))
    }
}

#[tonic::async_trait]
impl Kv for Service {
    type RangeStreamStream = Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

    /// Responds with 1 MiB, which reaches the client only if the connection's flow-control window is not exhausted.
    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        let kv = KeyValue {
            key: request.into_inner().key,
            value: vec![b'v'; 1 << 20].into(),
            ..KeyValue::default()
        };
        Ok(Response::new(pb::RangeResponse {
            kvs: vec![kv],
            count: 1,
            ..pb::RangeResponse::default()
        }))
    }

    async fn range_stream(&self, _: Request<pb::RangeRequest>) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented("not used by this test"))
    }

    async fn put(&self, _: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        Err(Status::unimplemented("not used by this test"))
    }

    async fn delete_range(
        &self,
        _: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        Err(Status::unimplemented("not used by this test"))
    }

    async fn txn(&self, _: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        Err(Status::unimplemented("not used by this test"))
    }

    async fn compact(&self, _: Request<pb::CompactionRequest>) -> Result<Response<pb::CompactionResponse>, Status> {
        Err(Status::unimplemented("not used by this test"))
    }
}

/// Reads through revision `to`, checking that events arrive once, in order and in complete revisions. Returns the
/// number of batches.
async fn read_through(watcher: &mut Watcher, shape: Shape, to: i64) -> usize {
    let mut batches = 0;
    while watcher.next_revision() <= to {
        let from = watcher.next_revision();
        let batch = timeout(TIMEOUT, watcher.next())
            .await
            .expect("events should arrive")
            .unwrap()
            .unwrap();
        let expected = (from..watcher.next_revision())
            .flat_map(|revision| (0..shape.events).map(move |number| (revision, number)));
        let mut events = batch.events.iter();
        for (revision, number) in expected {
            assert_eq!(events.next(), Some(&shape.event(revision, number)));
        }
        assert_eq!(events.next(), None);
        batches += 1;
    }
    batches
}

const MIB: usize = 1 << 20;

#[tokio::test]
async fn unread_watches_use_bounded_memory_and_do_not_block_other_calls() {
    let shape = Shape {
        value_bytes: 64 << 10,
        events: 1,
        revisions: 10,
        fragment: 4,
    };
    let history = MockServer::start(shape).await;
    let client = history.client();
    // Together these watches receive more than the connection's flow-control window.
    let mut unread = Vec::new();
    for _ in 0..6 {
        unread.push(client.watch("0").start_revision(2).open().await.unwrap());
    }
    let mut read = client.watch("0").start_revision(2).open().await.unwrap();
    let last = 1 + 64 * 16;
    history.published.send_replace(last);
    read_through(&mut read, shape, last).await;
    for _ in 0..20 {
        assert_eq!(client.get("0").send().await.unwrap().count, 1);
    }
    let waiting = history.quiet().await / MIB - 64;
    println!("the server sent {waiting} MiB in total to 6 unread watches with 64 MiB of events each");
    assert!(waiting <= 6 * 16, "{waiting} MiB");
    let streams = history.counts.streams.load(Ordering::Relaxed);
    assert_eq!(streams, 7, "an unread watch must not reopen its stream");

    for watcher in &mut unread {
        read_through(watcher, shape, last).await;
    }
    let streams = history.counts.streams.load(Ordering::Relaxed) - streams;
    println!(
        "caught up over {streams} more streams, {} MiB sent in total",
        history.bytes_sent() / MIB
    );
    assert_eq!(history.counts.connections.load(Ordering::Relaxed), 1);
}

/// By default, `h2` closes a connection that has too many small unread frames.
#[test]
fn connection_stays_open_despite_backlog_of_small_events() {
    let shape = Shape {
        value_bytes: 8,
        events: 1,
        revisions: 1,
        fragment: 1,
    };
    // The server has its own runtime, so it keeps sending while the client's is blocked.
    let servers = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let history = servers.block_on(MockServer::start(shape));
    let program = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    program.block_on(async {
        let mut watcher = history.client().watch("0").start_revision(2).open().await.unwrap();
        let last = 200_000;
        history.published.send_replace(last);
        std::thread::sleep(Duration::from_secs(1));
        println!("sent meanwhile: {} events", history.bytes_sent() / shape.value_bytes);
        read_through(&mut watcher, shape, last).await;
    });
    assert_eq!(history.counts.connections.load(Ordering::Relaxed), 1);
}

/// The client sends the progress request on the first stream, which closes when the buffer fills. The client must
/// therefore repeat the request on the next stream.
#[tokio::test]
async fn revisions_larger_than_the_watch_buffer_arrive_unsplit_before_the_progress_notification() {
    let shape = Shape {
        value_bytes: 64 << 10,
        events: 200,
        revisions: 3,
        fragment: 7,
    };
    let history = MockServer::start(shape).await;
    let last = 9;
    history.published.send_replace(last);
    let client = history.client();
    let mut watcher = client.watch("0").prefix().start_revision(2).open().await.unwrap();
    watcher.request_progress();
    history.quiet().await;
    let batches = read_through(&mut watcher, shape, last).await;
    assert_eq!(
        batches, 8,
        "complete revisions must be delivered before the response's last fragment"
    );
    let progress = timeout(TIMEOUT, watcher.next())
        .await
        .expect("a progress notification should arrive")
        .unwrap()
        .unwrap();
    assert_eq!((progress.header.revision, progress.events.len()), (last, 0));
}

#[test]
fn watch_resumes_on_new_runtime_after_first_runtime_shuts_down() {
    let shape = Shape {
        value_bytes: 1 << 10,
        events: 1,
        revisions: 10,
        fragment: 10,
    };
    let runtime = || {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap()
    };
    let servers = runtime();
    let history = servers.block_on(MockServer::start(shape));
    history.published.send_replace(1000);
    let first = runtime();
    let mut watcher = first.block_on(async {
        let mut watcher = history.client().watch("0").start_revision(2).open().await.unwrap();
        read_through(&mut watcher, shape, 100).await;
        watcher
    });
    drop(first);
    history.published.send_replace(50_000);
    runtime().block_on(read_through(&mut watcher, shape, 50_000));
}

#[tokio::test]
async fn events_are_delivered_although_a_progress_notification_overtook_them() {
    let shape = Shape {
        value_bytes: 8,
        events: 1,
        revisions: 1,
        fragment: 1,
    };
    let history = MockServer::start(shape).await;
    history.published.send_replace(5);
    let mut watcher = history.client().watch(OVERTAKEN_KEY).start_revision(2).await.unwrap();
    assert_eq!(read_through(&mut watcher, shape, 5).await, 4);
}
