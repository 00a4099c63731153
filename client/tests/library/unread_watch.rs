//! Watches that the program does not read, beside calls and watches on the same connection. The server is one of this
//! file: its history is a function of the revision, so gigabytes of it cost nothing to make and every byte can be
//! checked; and it counts what it sends, which is the most that can wait in the client's memory.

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

/// For anything that should take milliseconds.
const SOON: Duration = Duration::from_secs(20);

/// How the server's history looks.
#[derive(Clone, Copy)]
struct Shape {
    value_bytes: usize,
    /// Events of each revision.
    events: usize,
    /// Revisions in one response, as far as they are there.
    revisions: i64,
    /// Events in one part of a response.
    fragment: usize,
}

/// A server with that history, up to the revision that was published last.
struct History {
    endpoint: String,
    published: watch::Sender<i64>,
    counts: Arc<Counts>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Counts {
    connections: AtomicUsize,
    streams: AtomicUsize,
    /// Of values, over all streams.
    bytes: AtomicUsize,
}

#[derive(Clone)]
struct Service {
    shape: Shape,
    published: watch::Receiver<i64>,
    counts: Arc<Counts>,
}

impl Drop for History {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl History {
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

    /// Waits until nothing has been sent for a while.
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

    /// The next response, in its parts.
    fn response(&self, from: i64, published: i64) -> Vec<pb::WatchResponse> {
        let to = published.min(from + self.revisions - 1);
        let events = (from..=to).flat_map(|revision| (0..self.events).map(move |number| self.event(revision, number)));
        let events: Vec<_> = events.collect();
        let parts = events.chunks(self.fragment).map(|events| pb::WatchResponse {
            events: events.to_vec(),
            fragment: true,
            ..answer(published)
        });
        let mut parts: Vec<_> = parts.collect();
        parts.last_mut().unwrap().fragment = false;
        parts
    }
}

fn answer(revision: i64) -> pb::WatchResponse {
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
            panic!("a stream begins with a watch");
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
            ..answer(published)
        };
        let mut parts = vec![created];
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
                    Ok(Some(_)) => parts = vec![answer(published)],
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

    /// A megabyte: it needs the connection's window.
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
        Err(Status::unimplemented("not of this test"))
    }

    async fn put(&self, _: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        Err(Status::unimplemented("not of this test"))
    }

    async fn delete_range(
        &self,
        _: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        Err(Status::unimplemented("not of this test"))
    }

    async fn txn(&self, _: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        Err(Status::unimplemented("not of this test"))
    }

    async fn compact(&self, _: Request<pb::CompactionRequest>) -> Result<Response<pb::CompactionResponse>, Status> {
        Err(Status::unimplemented("not of this test"))
    }
}

/// Reads up to the revision `to`: every event once, in order, and only whole revisions. Returns the batches.
async fn read_whole(watcher: &mut Watcher, shape: Shape, to: i64) -> usize {
    let mut batches = 0;
    while watcher.next_revision() <= to {
        let from = watcher.next_revision();
        let batch = timeout(SOON, watcher.next())
            .await
            .expect("events are there")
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
async fn unread_watches_hold_up_neither_calls_nor_other_watches_and_lose_nothing() {
    let shape = Shape {
        value_bytes: 64 << 10,
        events: 1,
        revisions: 10,
        fragment: 4,
    };
    let history = History::start(shape).await;
    let client = history.client();
    // More than the connection's flow-control window could hold.
    let mut unread = Vec::new();
    for _ in 0..6 {
        unread.push(client.watch("0").start_revision(2).open().await.unwrap());
    }
    let mut read = client.watch("0").start_revision(2).open().await.unwrap();
    let last = 1 + 64 * 16;
    history.published.send_replace(last);
    read_whole(&mut read, shape, last).await;
    for _ in 0..20 {
        assert_eq!(client.get("0").send().await.unwrap().count, 1);
    }
    let waiting = history.quiet().await / MIB - 64;
    println!("of 64 MiB for each of 6 unread watches, the server has sent {waiting} MiB to all");
    assert!(waiting <= 6 * 16, "{waiting} MiB");
    let streams = history.counts.streams.load(Ordering::Relaxed);
    assert_eq!(streams, 7, "an unread watch asks for nothing more");

    for watcher in &mut unread {
        read_whole(watcher, shape, last).await;
    }
    let streams = history.counts.streams.load(Ordering::Relaxed) - streams;
    println!(
        "read at last over {streams} more streams, {} MiB sent in all",
        history.bytes_sent() / MIB
    );
    assert_eq!(history.counts.connections.load(Ordering::Relaxed), 1);
}

/// HTTP/2 counts the small frames that wait to be read, and gives a connection up for too many.
#[test]
fn small_events_that_came_while_the_program_was_busy_do_not_end_the_connection() {
    let shape = Shape {
        value_bytes: 8,
        events: 1,
        revisions: 1,
        fragment: 1,
    };
    // On a runtime of its own, which goes on when the program's does not.
    let servers = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let history = servers.block_on(History::start(shape));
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
        read_whole(&mut watcher, shape, last).await;
    });
    assert_eq!(history.counts.connections.load(Ordering::Relaxed), 1);
}

/// The request for progress leaves with the first stream, which ends when the buffer is full.
#[tokio::test]
async fn revisions_larger_than_the_buffer_come_whole_and_progress_comes_behind_them() {
    let shape = Shape {
        value_bytes: 64 << 10,
        events: 200,
        revisions: 3,
        fragment: 7,
    };
    let history = History::start(shape).await;
    let last = 9;
    history.published.send_replace(last);
    let client = history.client();
    let mut watcher = client.watch("0").prefix().start_revision(2).open().await.unwrap();
    watcher.request_progress();
    history.quiet().await;
    let batches = read_whole(&mut watcher, shape, last).await;
    assert_eq!(
        batches, 8,
        "a response of three revisions is not held back until its end"
    );
    let progress = timeout(SOON, watcher.next())
        .await
        .expect("an answer")
        .unwrap()
        .unwrap();
    assert_eq!((progress.header.revision, progress.events.len()), (last, 0));
}

#[test]
fn a_watch_outlives_the_runtime_that_it_was_opened_on() {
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
    let history = servers.block_on(History::start(shape));
    history.published.send_replace(1000);
    let first = runtime();
    let mut watcher = first.block_on(async {
        let mut watcher = history.client().watch("0").start_revision(2).open().await.unwrap();
        read_whole(&mut watcher, shape, 100).await;
        watcher
    });
    drop(first);
    history.published.send_replace(50_000);
    runtime().block_on(read_whole(&mut watcher, shape, 50_000));
}
