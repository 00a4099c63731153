//! Tests of the peer transport over loopback, with valid members, impostors and garbage input. The kernel assigns the
//! ports.

#![allow(clippy::disallowed_methods, reason = "tests send a bounded number of messages")]

use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
        mpsc::{Receiver, Sender, channel},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::BytesMut;
use proto::node::{Hello, Lane, Membership, PeerFrame, Refusal, Welcome, peer_frame::Body};
use raft_node::peer::{
    Credentials, Incarnations, OtherIncarnation, PROTOCOL_VERSION, PeerConfig, PeerNet, PeerSink, ReceivedSnapshot,
    Sent, SnapshotSource, frame,
};
use tempfile::TempDir;
use testkit::{files::require_open_files, ports::Port, wait::Wait};

mod copies;
mod secret;
mod versions;

const CLUSTER: u64 = 0xc1;
/// The process ID of a hand-made peer.
const PROCESS: u64 = 77;
const PATIENCE: Duration = Duration::from_secs(20);

#[derive(Debug)]
enum Event {
    Frame(u64, Body),
    Connected(u64),
    Unreachable(u64),
    Gone(u64),
    Amnesia(String),
    Removed,
    Received(ReceivedSnapshot),
    Sent(bool),
}

struct EventSink(Mutex<Sender<Event>>);

impl EventSink {
    fn hear(&self, heard: Event) {
        let _gone = self.0.lock().unwrap().send(heard);
    }
}

/// Sends one frame and flushes, as the driver does in each event-loop iteration.
fn send(net: &PeerNet, to: u64, lane: Lane, frame: PeerFrame) -> Sent {
    let sent = net.send(to, lane, frame);
    net.flush();
    sent
}

impl PeerSink for EventSink {
    fn flush_inbox(&self) {}

    fn frame(&self, from: u64, frame: PeerFrame) {
        self.hear(Event::Frame(from, frame.body.unwrap()));
    }
    fn connected(&self, peer: u64) {
        self.hear(Event::Connected(peer));
    }
    fn round_trip(&self, _peer: u64, _time: Duration) {}
    fn unreachable(&self, peer: u64) {
        self.hear(Event::Unreachable(peer));
    }
    fn gone(&self, peer: u64) {
        self.hear(Event::Gone(peer));
    }
    fn amnesia(&self, reason: String) {
        self.hear(Event::Amnesia(reason));
    }
    fn removed(&self, _: u64, _: String) {
        self.hear(Event::Removed);
    }
    fn greeted_by_unknown(&self, _: &[String]) {}
    fn snapshot_received(&self, _from: u64, snapshot: ReceivedSnapshot) {
        self.hear(Event::Received(snapshot));
    }
    fn snapshot_sent(&self, _to: u64, ok: bool) {
        self.hear(Event::Sent(ok));
    }
}

#[derive(Clone, Default)]
struct Memory(Arc<Mutex<BTreeMap<u64, [u8; 16]>>>);

impl Incarnations for Memory {
    fn learn(&mut self, id: u64, incarnation: [u8; 16]) -> Result<(), OtherIncarnation> {
        let known = *self.0.lock().unwrap().entry(id).or_insert(incarnation);
        if known == incarnation {
            Ok(())
        } else {
            Err(OtherIncarnation { known })
        }
    }

    fn forget(&mut self, removed: &[u64]) {
        self.0.lock().unwrap().retain(|id, _| !removed.contains(id));
    }

    fn all(&self) -> Vec<[u8; 16]> {
        self.0.lock().unwrap().values().copied().collect()
    }
}

/// A member's state that survives a restart.
struct MemberState {
    id: u64,
    address: SocketAddr,
    /// Keeps the address reserved while the member is stopped.
    _port: Port,
    listener: Option<TcpListener>,
    memory: Memory,
    incarnation: [u8; 16],
    incoming: TempDir,
    table: Arc<Membership>,
    /// The declared peer URLs, with automatic membership.
    declared: Option<Vec<String>>,
    credentials: Credentials,
}

struct Member {
    net: PeerNet,
    heard: Receiver<Event>,
}

impl MemberState {
    fn new(id: u64) -> MemberState {
        let port = Port::reserve();
        let listener = TcpListener::bind(("127.0.0.1", port.number())).unwrap();
        MemberState {
            id,
            address: listener.local_addr().unwrap(),
            _port: port,
            listener: Some(listener),
            memory: Memory::default(),
            incarnation: [id as u8; 16],
            incoming: tempfile::tempdir().unwrap(),
            table: Arc::default(),
            declared: None,
            credentials: Credentials::default(),
        }
    }

    fn url(&self) -> Vec<String> {
        vec![format!("http://{}", self.address)]
    }

    fn start(&mut self, peers: &[(u64, Vec<String>)]) -> Member {
        let (sender, heard) = channel();
        let listener = self
            .listener
            .take()
            .unwrap_or_else(|| TcpListener::bind(self.address).unwrap());
        let declared = self.declared.clone();
        let config = PeerConfig {
            is_declared: Box::new(move |url| declared.as_ref().is_none_or(|urls| urls.iter().any(|own| own == url))),
            cluster_id: CLUSTER,
            member_id: self.id,
            incarnation: self.incarnation,
            listeners: vec![listener.into()],
            credentials: self.credentials.clone(),
            peers: peers.to_vec(),
            table: Arc::clone(&self.table),
            held_version: None,
            election_timeout: Duration::from_millis(500),
            known: Box::new(self.memory.clone()),
            frame_bytes_max: 4 << 20,
            urgent_bytes_max: 1 << 20,
            bulk_bytes_max: 8 << 20,
            incoming: self.incoming.path().to_owned(),
            pages: Arc::new(|path| match path {
                "/version" => Some(r#"{"etcdserver":"3.7.1"}"#.to_owned()),
                "/members" => Some("[]".to_owned()),
                _ => None,
            }),
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        Member {
            net: PeerNet::start(config, logger, EventSink(Mutex::new(sender))).unwrap(),
            heard,
        }
    }
}

impl Member {
    /// Discards events until `pick` returns `Some` for an event, and returns that value.
    fn wait<T>(&self, mut pick: impl FnMut(Event) -> Option<T>) -> T {
        let until = Instant::now() + PATIENCE;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if let Some(taken) = pick(self.heard.recv_timeout(left).expect("the event comes in time")) {
                return taken;
            }
        }
    }

    fn wait_connected(&self, peer: u64) {
        self.wait(|heard| matches!(heard, Event::Connected(id) if id == peer).then_some(()));
    }

    fn wait_sent(&self) -> bool {
        self.wait(|heard| if let Event::Sent(ok) = heard { Some(ok) } else { None })
    }

    fn wait_received(&self) -> ReceivedSnapshot {
        self.wait(|heard| {
            if let Event::Received(snapshot) = heard {
                Some(snapshot)
            } else {
                None
            }
        })
    }

    fn wait_stats(&self, reached: impl Fn(&raft_node::peer::PeerStats) -> bool) {
        let until = Instant::now() + PATIENCE;
        while !reached(&self.net.stats()) {
            assert!(Instant::now() < until, "{:?}", self.net.stats());
            thread::sleep(Duration::from_millis(1));
        }
    }
}

fn pair() -> (MemberState, MemberState, Member, Member) {
    let (mut a, mut b) = (MemberState::new(1), MemberState::new(2));
    let first = a.start(&[(2, b.url())]);
    let second = b.start(&[(1, a.url())]);
    first.wait_connected(2);
    second.wait_connected(1);
    (a, b, first, second)
}

fn raft(text: String) -> PeerFrame {
    PeerFrame::from(Body::Raft(text.into()))
}

fn hello() -> Hello {
    Hello {
        protocol_version: PROTOCOL_VERSION,
        cluster_id: CLUSTER,
        from: 2,
        to: 1,
        incarnation: vec![2; 16].into(),
        lane: Lane::Urgent.into(),
        process: PROCESS,
        ..Hello::default()
    }
}

/// Starts member 1 with a hand-made member 2 that supports `version`. That one responds to the first dial of each lane
/// as a restarted member does, and then exits. Returns once the member has read a response.
fn start_beside(seat: &mut MemberState, version: u32) -> Member {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let member = seat.start(&[(2, vec![format!("http://{}", listener.local_addr().unwrap())])]);
    let welcome = Welcome {
        protocol_version: PROTOCOL_VERSION,
        member_id: 2,
        refusal: Refusal::Unverified.into(),
        version,
        process: PROCESS,
        ..Welcome::default()
    };
    for _ in [Lane::Urgent, Lane::Bulk] {
        let mut stream = listener.accept().unwrap().0;
        stream.read_exact(&mut [0; 4]).unwrap();
        frame::read_blocking::<Hello>(&mut stream, 4096).unwrap();
        let mut response = BytesMut::new();
        frame::put(&mut response, &welcome);
        stream.write_all(&response).unwrap();
        let _reset = stream.read_to_end(&mut Vec::new());
    }
    member
}

fn handshake(address: SocketAddr, hello: &Hello) -> (TcpStream, Welcome) {
    let mut stream = TcpStream::connect(address).unwrap();
    let mut bytes = BytesMut::from(&b"DIPP"[..]);
    frame::put(&mut bytes, hello);
    stream.write_all(&bytes).unwrap();
    let welcome = frame::read_blocking(&mut stream, 4096).unwrap();
    (stream, welcome)
}

#[test]
fn frames_arrive_in_order_on_both_urgent_and_bulk_connections() {
    let (_a, _b, first, second) = pair();
    let mut expected = BTreeMap::from([('u', 0), ('b', 0)]);
    for n in 0..5000 {
        assert_eq!(send(&first.net, 2, Lane::Urgent, raft(format!("u{n}"))), Sent::Queued);
        assert_eq!(send(&first.net, 2, Lane::Bulk, raft(format!("b{n}"))), Sent::Queued);
    }
    for _ in 0..10_000 {
        let text = second.wait(|heard| match heard {
            Event::Frame(1, Body::Raft(text)) => Some(String::from_utf8(text.to_vec()).unwrap()),
            other => panic!("{other:?}"),
        });
        let (lane, n) = text.split_at(1);
        let next = expected.get_mut(&lane.chars().next().unwrap()).unwrap();
        assert_eq!(n, next.to_string());
        *next += 1;
    }
    // Pings yield a round-trip time. Frames also flow in the opposite direction.
    first.wait_stats(|stats| stats.peers[&2].round_trips.last.is_some());
    assert_eq!(send(&second.net, 1, Lane::Urgent, raft("back".into())), Sent::Queued);
    first.wait(|heard| matches!(heard, Event::Frame(2, Body::Raft(text)) if text == "back").then_some(()));
    let stats = first.net.stats().peers[&2].clone();
    assert!(
        stats.connected && stats.drops == 0 && stats.sent_bytes > 100_000,
        "{stats:?}"
    );
    assert!(second.net.stats().peers[&1].received_bytes > 100_000);
}

#[test]
fn three_members_connect_and_exchange_large_frames() {
    let mut seats = [MemberState::new(1), MemberState::new(2), MemberState::new(3)];
    let urls: Vec<_> = seats.iter().map(|seat| (seat.id, seat.url())).collect();
    // A member ignores its own ID in the peer list.
    let members: Vec<_> = seats.iter_mut().map(|seat| seat.start(&urls)).collect();
    for (member, other) in [(0, 2), (1, 3), (2, 1)] {
        members[member].wait_stats(|stats| stats.peers.len() == 2 && stats.peers.values().all(|peer| peer.connected));
        let large = PeerFrame::from(Body::Raft(vec![other as u8; 4_000_000].into()));
        assert_eq!(send(&members[member].net, other, Lane::Bulk, large), Sent::Queued);
        let bytes = members[other as usize - 1].wait(|heard| match heard {
            Event::Frame(_, Body::Raft(bytes)) => Some(bytes),
            _ => None,
        });
        assert!(bytes.len() == 4_000_000 && bytes.iter().all(|byte| *byte == other as u8));
    }
    let too_long = PeerFrame::from(Body::Raft(vec![0; 4 << 20].into()));
    assert_eq!(send(&members[0].net, 2, Lane::Bulk, too_long), Sent::Dropped);
    assert_eq!(
        send(&members[0].net, 9, Lane::Bulk, raft("nobody".into())),
        Sent::Dropped
    );
}

#[test]
fn transport_reconnects_to_a_restarted_peer() {
    let (a, mut b, first, second) = pair();
    second.net.stop();
    first.wait(|heard| matches!(heard, Event::Gone(2)).then_some(()));
    first.wait_stats(|stats| stats.peers[&2].disconnects == 2);
    assert_eq!(send(&first.net, 2, Lane::Urgent, raft("lost".into())), Sent::Dropped);
    let second = b.start(&[(1, a.url())]);
    first.wait_connected(2);
    assert_eq!(send(&first.net, 2, Lane::Urgent, raft("again".into())), Sent::Queued);
    second.wait(|heard| matches!(heard, Event::Frame(1, Body::Raft(text)) if text == "again").then_some(()));
}

#[test]
fn frames_queued_before_a_stop_are_delivered() {
    let (_a, _b, first, second) = pair();
    for n in 0..200 {
        assert_eq!(
            send(&first.net, 2, Lane::Bulk, raft(format!("{n:01000}"))),
            Sent::Queued
        );
    }
    let began = Instant::now();
    first.net.stop();
    assert!(began.elapsed() < Duration::from_secs(3));
    for _ in 0..200 {
        second.wait(|heard| matches!(heard, Event::Frame(1, _)).then_some(()));
    }
}

#[test]
fn send_queue_to_stalled_peer_is_bounded_and_peer_is_disconnected() {
    let deaf = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut seat = MemberState::new(1);
    let member = seat.start(&[(2, vec![format!("http://{}", deaf.local_addr().unwrap())])]);
    let _silent: Vec<TcpStream> = (0..2)
        .map(|_| {
            let mut stream = deaf.accept().unwrap().0;
            stream.read_exact(&mut [0; 4]).unwrap();
            let hello: Hello = frame::read_blocking(&mut stream, 4096).unwrap();
            assert_eq!((hello.from, hello.to, hello.cluster_id), (1, 2, CLUSTER));
            let mut answer = BytesMut::new();
            let incarnation = vec![2; 16].into();
            frame::put(
                &mut answer,
                &Welcome {
                    protocol_version: 1,
                    member_id: 2,
                    incarnation,
                    version: proto::CLUSTER_VERSION,
                    ..Default::default()
                },
            );
            stream.write_all(&answer).unwrap();
            stream
        })
        .collect();
    member.wait_connected(2);
    let queued = (0..100)
        .filter(|_| {
            let frame = PeerFrame::from(Body::Raft(vec![0; 1 << 20].into()));
            send(&member.net, 2, Lane::Bulk, frame) == Sent::Queued
        })
        .count();
    let peer = member.net.stats().peers[&2].clone();
    assert!(
        (7..60).contains(&queued) && peer.drops == 100 - queued as u64,
        "{queued} {peer:?}"
    );
    assert!(peer.queued_bytes <= 8 << 20, "{peer:?}");
    member.wait(|heard| matches!(heard, Event::Unreachable(2)).then_some(()));
    member.wait_stats(|stats| stats.peers[&2].queued_bytes == 0);
}

/// The frames exceed the socket buffers, and each takes longer to arrive than a write may stall.
#[test]
fn slow_link_stays_connected_while_bytes_arrive() {
    let (mut a, mut b) = (MemberState::new(1), MemberState::new(2));
    let between = testkit::proxy::Proxy::start(&b.address.to_string(), Duration::ZERO);
    let first = a.start(&[(2, vec![format!("http://{}", between.address())])]);
    let second = b.start(&[(1, a.url())]);
    first.wait_connected(2);
    second.wait_connected(1);
    between.limit_rate(200_000);
    for _ in 0..7 {
        let frame = PeerFrame::from(Body::Raft(vec![0; 1_150_000].into()));
        assert_eq!(send(&first.net, 2, Lane::Bulk, frame), Sent::Queued);
    }
    for _ in 0..2 {
        second.wait(|heard| matches!(heard, Event::Frame(1, _)).then_some(()));
    }
    assert_eq!(first.net.stats().peers[&2].disconnects, 0);
}

#[test]
fn refused_connections_are_retried_with_a_delay() {
    let closed = Port::reserve();
    let mut seat = MemberState::new(1);
    let began = Instant::now();
    let member = seat.start(&[(2, vec![closed.url()])]);
    // Each of the two connections (urgent and bulk) is dialled separately, so 6 failures take at least two retry
    // delays.
    for _ in 0..6 {
        member.wait(|heard| matches!(heard, Event::Unreachable(2)).then_some(()));
    }
    assert!(began.elapsed() >= Duration::from_millis(150));
}

#[test]
fn peer_that_refuses_connections_is_not_reported_down_while_it_still_sends_frames() {
    let closed = Port::reserve();
    let (mut a, mut b) = (MemberState::new(1), MemberState::new(2));
    let between = testkit::proxy::Proxy::start(&b.address.to_string(), Duration::ZERO);
    let first = a.start(&[(2, vec![format!("http://{}", between.address())])]);
    let second = b.start(&[(1, a.url())]);
    second.wait_connected(1);
    first.net.set_peers(vec![(2, vec![closed.url()])], Arc::default());
    drop(between);
    assert_eq!(send(&second.net, 1, Lane::Urgent, raft("here".into())), Sent::Queued);
    first.wait(|heard| matches!(heard, Event::Frame(2, _)).then_some(()));
    for _ in 0..4 {
        first.wait(|heard| match heard {
            Event::Gone(_) => panic!("the peer sent a frame a moment ago"),
            heard => matches!(heard, Event::Unreachable(2)).then_some(()),
        });
    }
    second.net.stop();
    first.wait(|heard| matches!(heard, Event::Gone(2)).then_some(()));
}

#[test]
fn invalid_handshakes_are_rejected_with_a_reason() {
    let mut seat = MemberState::new(1);
    let member = start_beside(&mut seat, proto::CLUSTER_VERSION);
    let cases = [
        (
            Hello {
                protocol_version: 9,
                ..hello()
            },
            Refusal::OtherProtocol,
            "peer protocol 1 is spoken here, not 9",
        ),
        (
            Hello { lane: 7, ..hello() },
            Refusal::OtherProtocol,
            "there is no lane 7",
        ),
        (
            Hello {
                cluster_id: 0xc2,
                ..hello()
            },
            Refusal::OtherCluster,
            "this is cluster c1, not c2",
        ),
        (
            Hello { to: 3, ..hello() },
            Refusal::OtherMember,
            "this is member 1, not 3",
        ),
        (
            Hello { from: 5, ..hello() },
            Refusal::NotAMember,
            "member 1 knows no other member 5",
        ),
        (
            Hello { from: 1, ..hello() },
            Refusal::NotAMember,
            "member 1 knows no other member 1",
        ),
        (
            Hello {
                incarnation: vec![1].into(),
                ..hello()
            },
            Refusal::Amnesia,
            "an incarnation of 1 bytes, expected 16",
        ),
        (hello(), Refusal::Accepted, ""),
        (
            Hello {
                incarnation: vec![3; 16].into(),
                ..hello()
            },
            Refusal::Amnesia,
            "member 2 is known with incarnation 02020202020202020202020202020202, not 03030303030303030303030303030303",
        ),
    ];
    for (hello, refusal, reason) in cases {
        let (mut stream, welcome) = handshake(seat.address, &hello);
        assert_eq!((welcome.refusal(), welcome.reason.as_str()), (refusal, reason));
        assert_eq!((welcome.member_id, &welcome.incarnation[..]), (1, &[1; 16][..]));
        if refusal != Refusal::Accepted {
            assert_eq!(stream.read(&mut [0; 1]).unwrap(), 0, "refused and closed");
        }
    }
    assert_eq!(member.net.stats().refused, 8);
    assert_eq!(seat.memory.0.lock().unwrap()[&2], [2; 16]);
}

#[test]
fn peer_that_lost_its_data_dir_is_rejected_and_told_why() {
    let (a, b, first, second) = pair();
    second.net.stop();
    let mut reborn = MemberState {
        incarnation: [9; 16],
        memory: Memory::default(),
        ..b
    };
    let third = reborn.start(&[(1, a.url())]);
    let text = third.wait(|heard| {
        if let Event::Amnesia(text) = heard {
            Some(text)
        } else {
            None
        }
    });
    assert!(text.starts_with("member 1 at"), "{text}");
    assert!(text.contains("member 2 is known with incarnation"), "{text}");
    assert!(!first.net.stats().peers[&2].connected);
    assert!(
        first
            .heard
            .try_iter()
            .all(|heard| !matches!(heard, Event::Frame(..) | Event::Connected(_)))
    );
}

#[test]
fn connection_that_sends_garbage_is_closed_and_counted_in_stats() {
    let (a, b, first, second) = pair();
    let mut oversized = b"DIPP".to_vec();
    oversized.extend([0xff; 8]);
    let mut damaged = BytesMut::from(&b"DIPP"[..]);
    frame::put(&mut damaged, &hello());
    *damaged.last_mut().unwrap() ^= 1;
    let truncated = damaged[..20].to_vec();
    let noise = [
        vec![0x5a; 1000],
        oversized,
        damaged.to_vec(),
        truncated,
        b"POST / HTTP/1.1\r\n\r\n".to_vec(),
        b"GET /version SMTP\r\n\r\n".to_vec(),
        {
            let mut endless = b"GET /".to_vec();
            endless.extend(vec![b'a'; 20_000]);
            endless
        },
    ];
    for bytes in &noise {
        let mut stream = TcpStream::connect(a.address).unwrap();
        let _closed_early = stream.write_all(bytes);
        let _closed_early = stream.shutdown(Shutdown::Write);
        let mut rest = Vec::new();
        let _reset = stream.read_to_end(&mut rest);
        assert!(rest.is_empty());
    }
    first.wait_stats(|stats| stats.garbage == noise.len() as u64);
    // After a valid Hello, an oversized length also closes the stream, without allocating a buffer for it.
    let (mut stream, welcome) = handshake(
        a.address,
        &Hello {
            lane: Lane::Bulk.into(),
            process: handshake(b.address, &hello()).1.process,
            ..hello()
        },
    );
    assert_eq!(welcome.refusal(), Refusal::Accepted);
    stream.write_all(&[0xff; 8]).unwrap();
    let _reset = stream.read_to_end(&mut Vec::new());
    first.wait_stats(|stats| stats.garbage == noise.len() as u64 + 1);
    // The test's handshake used member 2's ID, which displaced the real member's bulk connection. The real member must
    // reconnect and deliver frames again.
    second.wait_stats(|stats| stats.peers[&1].connected && stats.peers[&1].disconnects > 0);
    assert_eq!(send(&second.net, 1, Lane::Bulk, raft("alive".into())), Sent::Queued);
    first.wait(|heard| matches!(heard, Event::Frame(2, Body::Raft(text)) if text == "alive").then_some(()));
}

#[test]
fn peer_can_connect_despite_a_thousand_idle_connections() {
    // Both ends of each connection are in this process.
    require_open_files(3_000);
    let (mut a, mut b) = (MemberState::new(1), MemberState::new(2));
    let first = a.start(&[(2, b.url())]);
    let idle: Vec<_> = (0..1000).map(|_| TcpStream::connect(a.address).unwrap()).collect();
    let second = b.start(&[(1, a.url())]);
    second.wait_connected(1);
    first.wait_stats(|stats| stats.garbage >= 1000);
    drop(idle);
}

#[test]
fn peer_port_serves_version_over_http_and_404_for_unknown_paths() {
    let mut seat = MemberState::new(1);
    let _member = seat.start(&[]);
    let get = |path: &str| {
        let mut stream = TcpStream::connect(seat.address).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    };
    let version = get("/version");
    let head = format!(
        "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-Id: {CLUSTER:x}\r\nContent-Type: application/json\r\nContent-Length: 22\r\n"
    );
    assert!(version.starts_with(&head), "{version}");
    assert!(version.ends_with("\r\n\r\n{\"etcdserver\":\"3.7.1\"}"));
    assert_eq!(get("/version?pretty"), version);
    assert!(get("/raft").starts_with("HTTP/1.1 404 Not Found\r\n"));
}

fn table(members: &[(u64, Vec<String>)], removed: &[u64]) -> Arc<Membership> {
    let member = |(id, urls): &(u64, Vec<String>)| proto::node::Member {
        id: *id,
        peer_urls: urls.clone(),
        ..proto::node::Member::default()
    };
    Arc::new(Membership {
        members: members.iter().map(member).collect(),
        removed: removed.to_vec(),
        ..Membership::default()
    })
}

fn nowhere(id: u64) -> (u64, Vec<String>) {
    (id, vec!["http://127.0.0.1:1".into()])
}

#[test]
fn unknown_peer_with_a_newer_member_list_is_accepted_until_it_is_removed() {
    let (mut returning, mut later) = (MemberState::new(1), MemberState::new(4));
    let old = [(1, returning.url()), nowhere(2), nowhere(3)];
    let new = [(1, returning.url()), nowhere(3), (4, later.url())];
    // With 1,000 removed members, the member table exceeds the 4 KiB limit that applies to a `Hello` without a table.
    let removed: Vec<u64> = [2].into_iter().chain(100..1_100).collect();
    (returning.table, later.table) = (table(&old, &[]), table(&new, &removed));
    let (first, fourth) = (returning.start(&old), later.start(&new));
    first.wait_connected(4);
    fourth.wait_connected(1);
    assert_eq!(send(&fourth.net, 1, Lane::Bulk, raft("append".into())), Sent::Queued);
    first.wait(|heard| matches!(heard, Event::Frame(4, _)).then_some(()));

    first.net.set_peers(old.to_vec(), table(&old, &[4]));
    fourth.wait(|heard| matches!(heard, Event::Removed).then_some(()));
    assert!(!first.net.stats().peers.contains_key(&4));
}

#[test]
fn unknown_peer_with_a_conflicting_member_list_is_rejected() {
    let (mut own, mut stranger) = (MemberState::new(1), MemberState::new(4));
    let ours = [(1, own.url()), nowhere(2), nowhere(3)];
    let theirs = [(1, own.url()), nowhere(2), (4, stranger.url())];
    (own.table, stranger.table) = (table(&ours, &[]), table(&theirs, &[]));
    let (first, _fourth) = (own.start(&ours), stranger.start(&theirs));
    // Wait for two full rounds of rejections. In each round, both connections try once without the member table and
    // once with it.
    first.wait_stats(|stats| stats.refused >= 8);
    assert!(!first.net.stats().peers.contains_key(&4));
}

#[test]
fn peer_with_changed_url_is_dialled_at_the_url_it_announces() {
    let (mut returning, mut moved, mut other) = (MemberState::new(1), MemberState::new(2), MemberState::new(3));
    // Another member listens at the old address.
    let old = [(1, returning.url()), (2, other.url())];
    let new = [(1, returning.url()), (2, moved.url())];
    (returning.table, moved.table) = (table(&old, &[]), table(&new, &[]));
    let (first, _second, _third) = (returning.start(&old), moved.start(&new), other.start(&[]));
    first.wait_connected(2);
}

#[test]
fn removed_peer_is_disconnected_and_reconnects_when_added_again() {
    let (a, b, first, second) = pair();
    first.net.set_peers(vec![], Arc::default());
    second.wait(|heard| matches!(heard, Event::Unreachable(1)).then_some(()));
    second.wait_stats(|stats| stats.peers[&1].disconnects == 2);
    assert_eq!(send(&first.net, 2, Lane::Urgent, raft("no".into())), Sent::Dropped);
    assert_eq!(handshake(a.address, &hello()).1.refusal(), Refusal::NotAMember);
    first.net.set_peers(vec![(2, b.url())], Arc::default());
    first.wait_connected(2);
    second.wait_connected(1);
}

fn noise(mut seed: u64, bytes: usize) -> Vec<u8> {
    (0..bytes)
        .map(|_| {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            seed as u8
        })
        .collect()
}

/// Creates a 20 MB checkpoint with small, large and empty files.
fn checkpoint() -> (TempDir, SnapshotSource) {
    let directory = tempfile::tempdir().unwrap();
    for (n, bytes) in [7_000_000, 6_000_001, 0, 262_144, 4_000_000, 524_289, 1, 3_000_000]
        .into_iter()
        .enumerate()
    {
        fs::write(directory.path().join(format!("{n:06}.sst")), noise(n as u64 + 1, bytes)).unwrap();
    }
    fs::write(directory.path().join("CURRENT"), "MANIFEST-000001\n").unwrap();
    let source = SnapshotSource {
        id: 77,
        index: 1000,
        term: 3,
        directory: directory.path().to_owned(),
        install: "install".into(),
    };
    (directory, source)
}

#[test]
fn snapshot_is_sent_only_to_a_peer_that_supports_the_cluster_version() {
    for (version, is_sent) in [(proto::CLUSTER_VERSION, true), (proto::CLUSTER_VERSION + 1, false)] {
        let (_sender, receiver, first, second) = pair();
        // The version is raised while the peers are connected.
        let table = Membership {
            version,
            ..Membership::default()
        };
        first.net.set_peers(vec![(2, receiver.url())], Arc::new(table));
        let (_directory, source) = checkpoint();
        first.net.send_snapshot(2, source);
        assert_eq!(first.wait_sent(), is_sent, "version {version}");
        first.net.stop();
        second.net.stop();
    }
}

fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries
        .map(|path| (path.file_name().unwrap().into(), fs::read(&path).unwrap()))
        .collect()
}

/// A proxy that counts the bytes of each connection and closes the first one that exceeds `limit`.
struct Proxy {
    url: Vec<String>,
    carried: Arc<Mutex<Vec<u64>>>,
    limit: Arc<AtomicU64>,
}

fn start_proxy(target: SocketAddr, limit: u64) -> Proxy {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = vec![format!("http://{}", listener.local_addr().unwrap())];
    let (carried, limit) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicU64::new(limit)));
    let shared = (carried.clone(), limit.clone());
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(target) else { continue };
            let (carried, limit) = (shared.0.clone(), shared.1.clone());
            let (back_from, back_to) = (far.try_clone().unwrap(), near.try_clone().unwrap());
            thread::spawn(move || std::io::copy(&mut &back_from, &mut &back_to));
            thread::spawn(move || relay(near, far, &carried, &limit));
        }
    });
    Proxy { url, carried, limit }
}

fn relay(mut near: TcpStream, mut far: TcpStream, carried: &Mutex<Vec<u64>>, limit: &AtomicU64) {
    let (mut buffer, mut total) = ([0; 16384], 0);
    while let Ok(bytes @ 1..) = near.read(&mut buffer) {
        total += bytes as u64;
        if total > limit.load(Ordering::SeqCst) {
            limit.store(u64::MAX, Ordering::SeqCst);
            break;
        }
        if far.write_all(&buffer[..bytes]).is_err() {
            break;
        }
    }
    carried.lock().unwrap().push(total);
    let _gone = (near.shutdown(Shutdown::Both), far.shutdown(Shutdown::Both));
}

#[test]
fn snapshot_transfer_resumes_after_a_disconnect() {
    let (mut a, mut b) = (MemberState::new(1), MemberState::new(2));
    let between = start_proxy(b.address, 12_000_000);
    let first = a.start(&[(2, between.url.clone())]);
    let second = b.start(&[(1, a.url())]);
    first.wait_connected(2);
    let (directory, source) = checkpoint();
    let leftover = b.incoming.path().join("part-0000000000000005");
    fs::create_dir(&leftover).unwrap();
    first.net.send_snapshot(2, source);
    let received = second.wait_received();
    assert!(first.wait_sent());
    assert_eq!(
        (received.index, received.term, &received.install[..]),
        (1000, 3, &b"install"[..])
    );
    assert_eq!(received.directory, b.incoming.path().join("snap-000000000000004d"));
    assert_eq!(contents(&received.directory), contents(directory.path()));
    assert!(!leftover.exists());
    assert_eq!(between.limit.load(Ordering::SeqCst), u64::MAX, "the cut happened");
    // Bytes received before the disconnect are not resent. The total is 20.8 MB plus the bytes that were in flight.
    let until = Instant::now() + PATIENCE;
    while between.carried.lock().unwrap().len() < 2 && Instant::now() < until {
        thread::sleep(Duration::from_millis(1));
    }
    let carried = between.carried.lock().unwrap().clone();
    assert!(carried.iter().sum::<u64>() < 28_000_000, "{carried:?}");
    let counts = (
        first.net.stats().peers[&2].snapshots_sent,
        second.net.stats().peers[&1].snapshots_received,
    );
    assert_eq!(counts, (1, 1));
}

#[test]
fn snapshot_transfer_completes_after_the_receiver_restarts() {
    let (mut a, mut b) = (MemberState::new(1), MemberState::new(2));
    let between = start_proxy(b.address, 9_000_000);
    let first = a.start(&[(2, between.url.clone())]);
    let second = b.start(&[(1, a.url())]);
    first.wait_connected(2);
    // Leave behind the directories of two older snapshots.
    for name in ["part-0000000000000001", "snap-0000000000000002"] {
        fs::create_dir(b.incoming.path().join(name)).unwrap();
    }
    let (directory, source) = checkpoint();
    first.net.send_snapshot(2, source);
    let is_cut = || between.limit.load(Ordering::SeqCst) == u64::MAX;
    Wait::up_to(PATIENCE).every_ms(1).until("the cut", is_cut);
    second.net.stop();
    let second = b.start(&[(1, a.url())]);
    assert!(first.wait_sent());
    let early = second.heard.try_iter().find_map(|heard| match heard {
        Event::Received(snapshot) => Some(snapshot),
        _ => None,
    });
    // On a busy machine the old receiver can finish first. The new one then keeps all files as a partial transfer.
    let kept = ["snap-000000000000004d", "part-000000000000004d"].map(|name| b.incoming.path().join(name));
    let kept = || kept.into_iter().find(|path| path.exists()).unwrap();
    let complete = early.map_or_else(kept, |got| got.directory);
    assert_eq!(contents(&complete), contents(directory.path()));
    assert!(!b.incoming.path().join("part-0000000000000001").exists());
}

#[test]
fn fully_received_snapshot_is_not_transferred_again() {
    let (a, mut b, first, second) = pair();
    let (directory, source) = checkpoint();
    first.net.send_snapshot(2, source.clone());
    assert!(first.wait_sent());
    second.wait_received();
    // Offer the snapshot again, as a sender does if the acknowledgement is lost. The offer succeeds immediately, and
    // the receiver does not report the snapshot a second time.
    first.net.send_snapshot(2, source.clone());
    assert!(first.wait_sent());
    second.net.stop();
    assert!(
        second
            .heard
            .try_iter()
            .all(|heard| !matches!(heard, Event::Received(..)))
    );
    let second = b.start(&[(1, a.url())]);
    first.wait_connected(2);
    let before = first.net.stats().peers[&2].sent_bytes;
    first.net.send_snapshot(2, source);
    let received = second.wait_received();
    assert!(first.wait_sent());
    assert_eq!(contents(&received.directory), contents(directory.path()));
    assert!(first.net.stats().peers[&2].sent_bytes - before < 100_000);
}

#[test]
fn sending_snapshot_fails_if_peer_is_unknown_or_source_directory_is_invalid() {
    let (_a, _b, first, second) = pair();
    let (directory, source) = checkpoint();
    first.net.send_snapshot(9, source.clone());
    assert!(!first.wait_sent());
    first.net.send_snapshot(
        2,
        SnapshotSource {
            directory: "/nowhere/at/all".into(),
            ..source.clone()
        },
    );
    assert!(!first.wait_sent());
    fs::create_dir(directory.path().join("nested")).unwrap();
    first.net.send_snapshot(2, source.clone());
    assert!(!first.wait_sent());
    fs::remove_dir(directory.path().join("nested")).unwrap();
    fs::write(directory.path().join("odd name"), "").unwrap();
    first.net.send_snapshot(2, source);
    assert!(!first.wait_sent());
    assert!(
        second
            .heard
            .try_iter()
            .all(|heard| !matches!(heard, Event::Received(..)))
    );
    second.net.stop();
}
