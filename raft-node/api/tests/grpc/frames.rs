//! Tests of HTTP/2 that need control over each frame.

use std::time::Duration;

use api::{
    client_limits::{Limit, refusals},
    member::Limits,
};
use host::resources::memory::MemoryBudget;
use prost::Message;
use proto::etcdserverpb::{LeaseKeepAliveRequest, kv_client::KvClient};
use testkit::request;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};

use crate::{
    drain::{SOON, connect, until},
    fake::{Served, limits},
};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns the frame that begins a call of `method`.
fn begin(stream: u32, method: &str) -> Vec<u8> {
    begin_as("", stream, method)
}

/// Like [`begin`], with `agent` as the user agent.
fn begin_as(agent: &str, stream: u32, method: &str) -> Vec<u8> {
    // `:method POST` and `:scheme http`, then the values for entries 4, 31 and 58 of HPACK's static table.
    let path = format!("/etcdserverpb.{method}");
    let start = [0x83, 0x86, 4, path.len() as u8];
    let agent = [&[15, 43, agent.len() as u8], agent.as_bytes()].concat();
    let block = [&start, path.as_bytes(), &[15, 16, 16], b"application/grpc", &agent].concat();
    frame(HEADERS, END_HEADERS, stream, &block)
}

fn message(stream: u32, message: &impl Message) -> Vec<u8> {
    let length = (message.encoded_len() as u32).to_be_bytes();
    frame(DATA, 0, stream, &[&[0], &length[..], &message.encode_to_vec()].concat())
}

fn stream_ids(count: usize) -> impl Iterator<Item = u32> {
    (1..).step_by(2).take(count)
}

struct Client {
    socket: BufReader<TcpStream>,
    /// The sum of the window updates for stream 1.
    returned_bytes: usize,
}

impl Client {
    /// Completes a handshake, with windows that never hold back a response.
    async fn connect(served: &Served) -> Self {
        let mut client = Self {
            socket: BufReader::new(connect(served).await),
            returned_bytes: 0,
        };
        let window = (1_u32 << 30).to_be_bytes();
        client
            .send(&frame(SETTINGS, 0, 0, &[&[0, 4], &window[..]].concat()))
            .await;
        client.send(&frame(WINDOW_UPDATE, 0, 0, &window)).await;
        client.receive(SETTINGS).await;
        client.send(&frame(SETTINGS, ACK, 0, &[])).await;
        client
    }

    async fn send(&mut self, frames: &[u8]) {
        self.socket.write_all(frames).await.unwrap();
    }

    /// Returns the payload of the next frame of type `kind`. Panics if the member closes the connection first.
    async fn receive(&mut self, kind: u8) -> Vec<u8> {
        loop {
            let mut header = [0; 9];
            timeout(SOON, self.socket.read_exact(&mut header))
                .await
                .unwrap()
                .unwrap();
            let mut payload = vec![0; u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize];
            self.socket.read_exact(&mut payload).await.unwrap();
            if header[3..] == [WINDOW_UPDATE, 0, 0, 0, 0, 1] {
                self.returned_bytes += u32::from_be_bytes(payload[..].try_into().unwrap()) as usize;
            }
            if header[3] == kind {
                return payload;
            }
            assert_ne!(header[3], GOAWAY, "{}", String::from_utf8_lossy(&payload));
        }
    }

    /// Waits until the member has read all frames so far.
    async fn ping(&mut self) {
        self.send(&frame(PING, 0, 0, &[0; 8])).await;
        self.receive(PING).await;
    }

    /// Waits for `count` small gRPC messages, on any streams.
    async fn receive_messages(&mut self, count: usize) {
        let mut bytes = Vec::new();
        for _ in 0..count {
            while bytes.get(4).is_none_or(|length| bytes.len() < 5 + usize::from(*length)) {
                bytes.extend(self.receive(DATA).await);
            }
            bytes.drain(..5 + usize::from(bytes[4]));
        }
    }
}

/// Starts a member with so many connections that the next one gets the smallest window.
async fn crowded_member() -> (Served, Vec<Client>) {
    let memory = MemoryBudget::MIN;
    let served = Served::with(Limits { memory, ..limits() }, 1 << 20);
    let mut others = Vec::new();
    for _ in 0..40 {
        others.push(Client::connect(&served).await);
    }
    (served, others)
}

#[tokio::test(flavor = "multi_thread")]
async fn window_full_of_unread_renewals_keeps_its_connection() {
    const WINDOW_BYTES: usize = 32 << 10;
    const RENEWAL_BYTES: usize = 7;
    let (served, _others) = crowded_member().await;
    let mut client = Client::connect(&served).await;
    let renewal = [message(1, &LeaseKeepAliveRequest { id: 1 }), frame(DATA, 0, 1, &[])].concat();
    client.send(&begin(1, "Lease/LeaseKeepAlive")).await;
    let mut sent_bytes = 0;
    for _ in 0..3 {
        let count = (WINDOW_BYTES + client.returned_bytes - sent_bytes) / RENEWAL_BYTES;
        assert!(count > 2_000, "the member kept the window of renewals that it has read");
        sent_bytes += count * RENEWAL_BYTES;
        let blocked = served.fake.renewing.lock().await;
        client.send(&renewal.repeat(count)).await;
        client.ping().await;
        drop(blocked);
        client.receive_messages(count).await;
        client.ping().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn burst_of_new_watch_streams_keeps_its_connection() {
    const STREAMS: usize = 1_000;
    let (served, _others) = crowded_member().await;
    let mut client = Client::connect(&served).await;
    let create = request::create_watch(request::watch("k"));
    let open = |stream| [begin(stream, "Watch/Watch"), message(stream, &create)].concat();
    client
        .send(&stream_ids(STREAMS).flat_map(open).collect::<Vec<_>>())
        .await;
    client.receive_messages(STREAMS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_responses_share_a_frame_only_for_known_libraries() {
    let served = Served::start();
    let mut kv = KvClient::new(served.channel.clone());
    // A proxy sends the streams of all libraries on one connection.
    let mut proxy = Client::connect(&served).await;
    let agents = [
        ("grpc-go/1.82.1", true),
        ("", false),
        ("dipper-client/0.6.0", true),
        ("grpc-erlang/0.1.0", false),
    ];
    for (stream, (agent, shares)) in stream_ids(agents.len()).zip(agents) {
        let key = stream.to_string();
        proxy.send(&begin_as(agent, stream, "Watch/Watch")).await;
        for _ in 0..2 {
            proxy
                .send(&message(stream, &request::create_watch(request::watch(&key))))
                .await;
            proxy.receive_messages(1).await;
        }
        kv.put(request::put(&key, "")).await.unwrap();
        let frame = proxy.receive(DATA).await;
        assert_eq!(frame.len() > 5 + usize::from(frame[4]), shares, "{agent}");
        if !shares {
            proxy.receive_messages(1).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn frames_that_cross_the_end_of_their_streams_keep_their_connection() {
    const STREAMS: usize = 300;
    let (served, _others) = crowded_member().await;
    let mut client = Client::connect(&served).await;
    let calls = stream_ids(STREAMS).flat_map(|stream| begin(stream, "Lease/Unknown"));
    client.send(&calls.collect::<Vec<_>>()).await;
    for _ in 0..STREAMS {
        client.receive(RST_STREAM).await;
    }
    let late = stream_ids(STREAMS).flat_map(|stream| message(stream, &LeaseKeepAliveRequest { id: 1 }));
    client.send(&late.collect::<Vec<_>>().repeat(10)).await;
    client.ping().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_client_is_pinged_until_it_stops_responding() {
    let keep_alive = Some((Duration::from_millis(50), Duration::from_secs(3)));
    let served = Served::with(Limits { keep_alive, ..limits() }, 1 << 20);
    let mut client = Client::connect(&served).await;
    for _ in 0..3 {
        let payload = client.receive(PING).await;
        client.send(&frame(PING, ACK, 0, &payload)).await;
    }
    client.receive(PING).await;
    timeout(SOON, client.socket.read_to_end(&mut Vec::new()))
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn close_at_a_limit_of_the_http_libraries_is_counted() {
    const CONTINUATION: u8 = 9;
    let served = Served::start();
    let count = |limit| refusals().get(&limit).map_or(0, |refused| refused.count);

    let before = count(Limit::HTTP2_FRAMES);
    let mut client = Client::connect(&served).await;
    let endless = [
        frame(HEADERS, 0, 1, &[0x83]),
        frame(CONTINUATION, 0, 1, &[]).repeat(100),
    ];
    client.send(&endless.concat()).await;
    assert!(client.receive(GOAWAY).await.ends_with(b"too_many_continuations"));
    until(|| count(Limit::HTTP2_FRAMES) > before).await;

    let before = count(Limit::REQUEST_HEADERS);
    let mut client = TcpStream::connect(served.address).await.unwrap();
    let request = format!("GET /health HTTP/1.1\r\n{}\r\n", "name: value\r\n".repeat(200));
    client.write_all(request.as_bytes()).await.unwrap();
    until(|| count(Limit::REQUEST_HEADERS) > before).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bandwidth_pings_of_a_silent_client_get_responses() {
    const PAYLOAD: [u8; 8] = [2, 4, 16, 16, 9, 14, 7, 7];
    let served = Served::start();
    let mut client = Client::connect(&served).await;
    let (ping, empty) = (frame(PING, 0, 0, &PAYLOAD), frame(SETTINGS, 0, 0, &[]));
    for (frames, pings) in [
        (ping.clone(), 1),
        ([&ping[..], &empty].concat(), 1),
        (ping.repeat(2), 2),
    ] {
        client.send(&frames).await;
        for _ in 0..pings {
            assert_eq!(client.receive(PING).await, PAYLOAD);
        }
    }
}
