//! A client with one connection. Like etcd's Go client, it sends each message in its own frame and renews all leases in a
//! burst. It resumes its watches on the next member if one is gone or refuses anything.

use std::{
    error::Error,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::future::try_join_all;
use h2::{RecvStream, SendStream, client::SendRequest};
use prost::Message;
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, WatchCreateRequest,
    WatchResponse,
};
use testkit::request;
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, sleep_until},
};
use tonic::codegen::http::Request;

pub const KEYS: usize = 256;
/// The value of each key's last event.
pub const LAST_VALUE: &[u8] = b"last";
const CONCURRENT_GRANTS: usize = 4;
const RECONNECTS_MAX: usize = 100;
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

type Fallible<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// Returns a key of 30 bytes.
pub fn key(number: usize) -> Vec<u8> {
    format!("{number:030}").into_bytes()
}

/// The progress of all clients.
#[derive(Default)]
pub struct Tally {
    pub has_killed: AtomicBool,
    /// The number of connections on which all watches were created and all leases renewed.
    pub served: AtomicUsize,
    pub finished_watches: AtomicUsize,
    first_failure: Mutex<Option<String>>,
}

impl Tally {
    pub fn assert_no_failure(&self) {
        let failure = self.first_failure.lock().unwrap().clone();
        assert_eq!(failure, None);
    }

    fn fail(&self, failure: String) {
        self.first_failure.lock().unwrap().get_or_insert(failure);
    }
}

pub struct Client {
    pub ungranted: Vec<i64>,
    pub granted: Vec<i64>,
    pub ttl: Duration,
    /// The watches of each stream.
    pub streams: Vec<Vec<Watch>>,
}

pub struct Watch {
    key: usize,
    version: i64,
    next_revision: i64,
    is_finished: bool,
}

impl Watch {
    pub fn new(key: usize) -> Self {
        Self {
            key,
            version: 0,
            // The revision of the first put. An earlier one is not in the event cache, and needs a read from disk.
            next_revision: 2,
            is_finished: false,
        }
    }
}

/// The state of one connection that its streams share.
struct Session<'a> {
    tally: &'a Tally,
    sender: SendRequest<Bytes>,
    /// The number of streams that still wait for their first responses.
    starting: &'a AtomicUsize,
}

impl Client {
    /// Stays with the first of `addresses`. Only if there are others may that one be killed.
    pub async fn run(mut self, addresses: Vec<String>, tally: Arc<Tally>) {
        let (_, error) = self.connect(&addresses[0], &tally).await;
        if addresses.len() == 1 || !tally.has_killed.load(Relaxed) {
            return tally.fail(format!("a healthy member failed its client: {error}"));
        }
        for address in addresses[1..].iter().cycle().take(RECONNECTS_MAX) {
            if let (true, error) = self.connect(address, &tally).await {
                return tally.fail(format!("a survivor failed a client that it had served: {error}"));
            }
            sleep(RECONNECT_PAUSE).await;
        }
        tally.fail("no survivor served a client".to_owned());
    }

    /// Uses a new connection until anything fails. Returns whether it had been served in full, and the error.
    async fn connect(&mut self, address: &str, tally: &Tally) -> (bool, String) {
        let starting = AtomicUsize::new(self.streams.len() + 1);
        let ended = self.use_connection(address, tally, &starting).await;
        let error = ended.map_or_else(|error| error.to_string(), |()| "closed".to_owned());
        (starting.load(Relaxed) == 0, error)
    }

    async fn use_connection(&mut self, address: &str, tally: &Tally, starting: &AtomicUsize) -> Fallible<()> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let mut builder = h2::client::Builder::new();
        let (sender, connection) = builder.data_frame_budget(usize::MAX).handshake(socket).await?;
        let session = Session {
            tally,
            sender,
            starting,
        };
        let watches = try_join_all(self.streams.iter_mut().map(|watches| session.watch(watches)));
        let leases = session.keep_alive(&mut self.ungranted, &mut self.granted, self.ttl);
        tokio::select! {
            ended = connection => Ok(ended?),
            ended = async { tokio::try_join!(watches, leases) } => ended.map(drop),
        }
    }
}

impl Session<'_> {
    fn mark_started(&self) {
        if self.starting.fetch_sub(1, Relaxed) == 1 {
            self.tally.served.fetch_add(1, Relaxed);
        }
    }

    async fn watch(&self, watches: &mut [Watch]) -> Fallible<()> {
        let creates = watches.iter().map(|watch| {
            request::create_watch(WatchCreateRequest {
                start_revision: watch.next_revision,
                ..request::watch(key(watch.key))
            })
        });
        let mut call = self.call("Watch/Watch", creates.collect()).await?;
        let mut created = 0;
        loop {
            let response: WatchResponse = call.receive().await?;
            if response.canceled {
                return Err(format!("a watch was canceled: {}", response.cancel_reason).into());
            }
            created += usize::from(response.created);
            if response.created && created == watches.len() {
                self.mark_started();
            }
            for kv in response.events.into_iter().filter_map(|event| event.kv) {
                let watch = &mut watches[response.watch_id as usize];
                if kv.key != key(watch.key) || kv.version != watch.version + 1 {
                    self.tally.fail(format!(
                        "{kv:?} followed version {} of key {}",
                        watch.version, watch.key
                    ));
                }
                watch.version = kv.version;
                watch.next_revision = kv.mod_revision + 1;
                if kv.value == LAST_VALUE && !std::mem::replace(&mut watch.is_finished, true) {
                    self.tally.finished_watches.fetch_add(1, Relaxed);
                }
            }
        }
    }

    /// Grants the leases, and renews those that exist after every third of the TTL.
    async fn keep_alive(&self, ungranted: &mut Vec<i64>, granted: &mut Vec<i64>, ttl: Duration) -> Fallible<()> {
        if ungranted.is_empty() && granted.is_empty() {
            self.mark_started();
            return Ok(());
        }
        let mut call = self
            .call::<LeaseKeepAliveRequest>("Lease/LeaseKeepAlive", Vec::new())
            .await?;
        let mut is_starting = true;
        loop {
            let next_round = Instant::now() + ttl / 3;
            while !ungranted.is_empty() && Instant::now() < next_round {
                let ids = ungranted.split_off(ungranted.len().saturating_sub(CONCURRENT_GRANTS));
                granted.extend(try_join_all(ids.into_iter().map(|id| self.grant(id, ttl))).await?);
            }
            for &id in &*granted {
                call.requests.send_data(framed(&LeaseKeepAliveRequest { id }), false)?;
            }
            for _ in 0..granted.len() {
                let response: LeaseKeepAliveResponse = call.receive().await?;
                if response.ttl <= 0 {
                    self.tally.fail(format!("lease {} expired", response.id));
                }
            }
            if ungranted.is_empty() && std::mem::take(&mut is_starting) {
                self.mark_started();
            }
            sleep_until(next_round).await;
        }
    }

    async fn grant(&self, id: i64, ttl: Duration) -> Fallible<i64> {
        let ttl = ttl.as_secs() as i64;
        let mut call = self
            .call("Lease/LeaseGrant", vec![LeaseGrantRequest { ttl, id }])
            .await?;
        let id = call.receive::<LeaseGrantResponse>().await?.id;
        // Dropping the call before its end would reset it.
        call.responses.trailers().await?;
        Ok(id)
    }

    /// Begins a call with `messages`, and waits for the headers of its response.
    async fn call<Q: Message>(&self, method: &str, messages: Vec<Q>) -> Fallible<Call> {
        let head = Request::post(format!("http://127.0.0.1/etcdserverpb.{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("client-api-version", "3.7");
        let mut sender = self.sender.clone().ready().await?;
        let (response, mut requests) = sender.send_request(head.body(())?, false)?;
        for message in messages {
            requests.send_data(framed(&message), method == "Lease/LeaseGrant")?;
        }
        let response = response.await?;
        if let Some(status) = tonic::Status::from_header_map(response.headers()) {
            return Err(status.into());
        }
        Ok(Call {
            requests,
            responses: response.into_body(),
            unread: BytesMut::new(),
        })
    }
}

struct Call {
    requests: SendStream<Bytes>,
    responses: RecvStream,
    unread: BytesMut,
}

impl Call {
    async fn receive<R: Message + Default>(&mut self) -> Fallible<R> {
        loop {
            let length = self.unread.get(1..5).map(|mut length| length.get_u32() as usize);
            if let Some(length) = length.filter(|length| self.unread.len() >= 5 + length) {
                return Ok(R::decode(&self.unread.split_to(5 + length)[5..])?);
            }
            let Some(data) = self.responses.data().await.transpose()? else {
                return Err(format!("a stream ended with {:?}", self.responses.trailers().await).into());
            };
            self.responses.flow_control().release_capacity(data.len())?;
            self.unread.extend_from_slice(&data);
        }
    }
}

fn framed(message: &impl Message) -> Bytes {
    let length = (message.encoded_len() as u32).to_be_bytes();
    [&[0], &length[..], &message.encode_to_vec()].concat().into()
}
