//! The cluster versions that peers report in the handshake.

use proto::OLDEST_PEER_VERSION;

use super::*;

#[test]
fn peer_before_the_last_release_is_refused_with_the_release_to_upgrade_through() {
    // The first release reports no version, and those up to 0.3.0 no process ID.
    for (version, process) in [(OLDEST_PEER_VERSION - 1, PROCESS), (6, 0), (0, 0)] {
        let mut seat = MemberState::new(1);
        let member = start_beside(&mut seat, version);
        let (mut stream, welcome) = handshake(seat.address, &Hello { process, ..hello() });
        assert_eq!(welcome.refusal(), Refusal::OtherProtocol, "version {version}");
        let advice = "Upgrade all such members to 0.7.0 first, or stop all members";
        assert!(welcome.reason.contains(advice), "{welcome:?}");
        assert_eq!(stream.read(&mut [0; 1]).unwrap(), 0, "refused and closed");
        assert!(seat.memory.all().is_empty());
        member.net.stop();
    }
}

#[test]
fn peer_before_the_last_release_gets_no_frames_although_it_accepts_the_dial() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut seat = MemberState::new(1);
    let member = seat.start(&[(2, vec![format!("http://{}", listener.local_addr().unwrap())])]);
    let welcome = Welcome {
        protocol_version: PROTOCOL_VERSION,
        member_id: 2,
        incarnation: vec![2; 16].into(),
        version: OLDEST_PEER_VERSION - 1,
        process: PROCESS,
        ..Welcome::default()
    };
    let mut stream = listener.accept().unwrap().0;
    stream.read_exact(&mut [0; 4]).unwrap();
    frame::read_blocking::<Hello>(&mut stream, 4096).unwrap();
    let mut response = BytesMut::new();
    frame::put(&mut response, &welcome);
    stream.write_all(&response).unwrap();
    assert_eq!(stream.read(&mut [0; 1]).unwrap(), 0, "closed without a ping");
    assert!(seat.memory.all().is_empty());
    member.net.stop();
}

#[test]
fn refused_peer_connects_once_it_is_upgraded() {
    let (mut a, mut b) = (MemberState::new(1), MemberState::new(2));
    let first = start_beside(&mut a, OLDEST_PEER_VERSION - 1);
    first.net.set_peers(vec![(2, b.url())], Arc::default());
    let second = b.start(&[(1, a.url())]);
    first.wait_connected(2);
    second.wait_connected(1);
}
