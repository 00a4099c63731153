//! The join secret, in handshakes and on the HTTP pages.

use std::io::{BufRead as _, BufReader};

use proto::node::SecretProof;
use raft_node::peer::{JoinSecret, OTHER_SECRET, PROVES_NO_SECRET, http_get};

use super::*;

/// Returns the credentials of a member that requires `secret`.
fn requiring(secret: &str) -> Credentials {
    let secret = Arc::new(JoinSecret::new(Some(secret.as_bytes())));
    secret.set_agreed(secret.configured());
    Credentials { tls: None, secret }
}

fn seat(id: u64, secret: &str) -> MemberState {
    MemberState {
        credentials: requiring(secret),
        ..MemberState::new(id)
    }
}

fn write_frame(stream: &mut TcpStream, message: &impl prost::Message) {
    let mut bytes = BytesMut::new();
    frame::put(&mut bytes, message);
    stream.write_all(&bytes).unwrap();
}

fn read_frame<M: prost::Message + Default>(stream: &mut TcpStream) -> M {
    frame::read_blocking(stream, 4096).unwrap()
}

fn accept_hello(listener: &TcpListener) -> (TcpStream, Hello) {
    let mut stream = listener.accept().unwrap().0;
    stream.read_exact(&mut [0; 4]).unwrap();
    let hello = read_frame(&mut stream);
    (stream, hello)
}

fn read_head(stream: &TcpStream) -> String {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head).unwrap() > 0 {}
    head
}

#[test]
fn only_members_with_the_same_secret_connect() {
    let mut seats = [
        seat(1, "right"),
        seat(2, "right"),
        seat(3, "wrong"),
        MemberState::new(4),
    ];
    let urls: Vec<_> = seats.iter().map(|seat| (seat.id, seat.url())).collect();
    let members: Vec<_> = seats.iter_mut().map(|seat| seat.start(&urls)).collect();
    members[0].wait_connected(2);
    assert!(members[0].net.shares_secret(2));
    for (member, peer) in [(0, 3), (0, 4), (2, 1), (3, 1)] {
        members[member].wait_stats(|stats| stats.peers.get(&peer).is_some_and(|peer| peer.send_failures >= 2));
        assert_eq!(members[member].net.connected_for(peer), None);
    }
    assert_eq!(seats[0].memory.all(), [[2; 16]]);
    let (_, welcome) = handshake(seats[0].address, &hello());
    assert_eq!(welcome.refusal(), Refusal::OtherProtocol);
    assert_eq!(
        (welcome.member_id, welcome.incarnation.len(), welcome.proof),
        (0, 0, None)
    );
}

#[test]
fn recorded_handshake_is_accepted_by_neither_side() {
    let (mut a, mut b, between) = (
        seat(1, "right"),
        seat(2, "right"),
        TcpListener::bind("127.0.0.1:0").unwrap(),
    );
    let first = a.start(&[]);
    let second = b.start(&[(1, vec![format!("http://{}", between.local_addr().unwrap())])]);
    // The first member responds that it has removed the second, which the second then believes.
    first.net.set_peers(Vec::new(), table(&[], &[2]));
    let (mut dialled, hello) = accept_hello(&between);
    let (mut relayed, challenge) = handshake(a.address, &hello);
    write_frame(&mut dialled, &challenge);
    let proof: SecretProof = read_frame(&mut dialled);
    write_frame(&mut relayed, &proof);
    let welcome: Welcome = read_frame(&mut relayed);
    write_frame(&mut dialled, &welcome);
    second.wait(|heard| matches!(heard, Event::Removed).then_some(()));
    second.wait(|heard| matches!(heard, Event::Unreachable(1)).then_some(()));

    let (mut replayed, _) = handshake(a.address, &hello);
    write_frame(&mut replayed, &proof);
    assert_eq!(read_frame::<Welcome>(&mut replayed).refusal(), Refusal::OtherSecret);

    let (mut dialled, _) = accept_hello(&between);
    write_frame(&mut dialled, &challenge);
    read_frame::<SecretProof>(&mut dialled);
    write_frame(&mut dialled, &welcome);
    second.wait(|heard| {
        assert!(matches!(heard, Event::Unreachable(1)), "{heard:?}");
        Some(())
    });
}

#[test]
fn stream_without_a_proof_ends_once_the_secret_is_required() {
    let mut seat = seat(1, "right");
    let secret = Arc::clone(&seat.credentials.secret);
    secret.set_agreed(None);
    let member = start_beside(&mut seat, proto::OLDEST_PEER_VERSION);
    let (mut stream, _) = handshake(seat.address, &hello());
    write_frame(&mut stream, &raft("before".into()));
    member.wait(|heard| matches!(heard, Event::Frame(..)).then_some(()));
    secret.set_agreed(secret.configured());
    write_frame(&mut stream, &raft("after".into()));
    member.wait_stats(|stats| stats.peers[&2].receive_failures == 1);
    assert!(!member.heard.try_iter().any(|heard| matches!(heard, Event::Frame(..))));
}

#[test]
fn pages_need_the_secret_on_both_sides() {
    let (mut closed, mut open) = (seat(1, "right"), MemberState::new(2));
    let _members = [closed.start(&[]), open.start(&[])];
    let get = |seat: &MemberState, path, credentials| {
        let page = http_get(&seat.url()[0], path, &credentials, PATIENCE);
        page.map(|page| page.cluster_id)
    };
    let refused = Err(OTHER_SECRET.to_owned());
    assert_eq!(get(&closed, "/members", requiring("right")), Ok(CLUSTER));
    assert_eq!(get(&closed, "/members", requiring("wrong")), refused);
    assert_eq!(get(&closed, "/members", Credentials::default()), refused);
    assert_eq!(get(&closed, "/version", Credentials::default()), Ok(0));
    assert_eq!(get(&open, "/members", requiring("right")), refused);
}

#[test]
fn recorded_page_request_is_refused_and_so_is_a_page_without_a_proof() {
    let (mut seat, between) = (seat(1, "right"), TcpListener::bind("127.0.0.1:0").unwrap());
    let _member = seat.start(&[]);
    let url = format!("http://{}", between.local_addr().unwrap());
    let client = thread::spawn(move || [(); 2].map(|()| http_get(&url, "/members", &requiring("right"), PATIENCE)));
    let exchange = |mut stream: &TcpStream, head: &str| {
        stream.write_all(head.as_bytes()).unwrap();
        read_head(stream)
    };
    let (asking, relayed) = (between.accept().unwrap().0, TcpStream::connect(seat.address).unwrap());
    let first = read_head(&asking);
    let second = exchange(&asking, &exchange(&relayed, &first));
    assert!(exchange(&relayed, &second).starts_with("HTTP/1.1 200 "));
    drop(asking);

    let replayed = TcpStream::connect(seat.address).unwrap();
    exchange(&replayed, &first);
    assert!(exchange(&replayed, &second).starts_with("HTTP/1.1 403 "));

    let mut asking = between.accept().unwrap().0;
    read_head(&asking);
    asking
        .write_all(b"HTTP/1.1 200 OK\r\nX-Etcd-Cluster-Id: c1\r\n\r\n[]")
        .unwrap();
    drop(asking);
    let [_, unproven] = client.join().unwrap();
    assert_eq!(unproven.unwrap_err(), PROVES_NO_SECRET);
}
