//! The frames between members, and the Raft messages in them. The input is tried as the bytes of a connection, and as a
//! list of frame bodies, which get valid checksums.

use std::fmt::Debug;

use bytes::{BufMut, BytesMut};
use prost::Message;
use proto::node::{Hello, PeerFrame, SnapshotFrame, Welcome, peer_frame::Body};
use protobuf::Message as _;
use raft::eraftpb;
use raft_node::{limits::PEER_FRAME_BYTES_MAX, peer::frame};

use super::{input::parts, memory::Limit};

/// The limit for the frames that arrive before a peer has been accepted.
const HANDSHAKE_LIMIT: Limit = Limit {
    fixed_bytes: 1 << 10,
    factor: 32,
};
/// An empty command takes 2 bytes on the wire, and hundreds in a list that grows by doubling.
const LIMIT: Limit = Limit {
    fixed_bytes: 4 << 10,
    factor: 512,
};

pub fn run(input: &[u8]) {
    read::<PeerFrame>(input, LIMIT);
    for body in parts(input) {
        let mut framed = Vec::new();
        framed.put_u32(body.len() as u32);
        framed.put_u32(crc32fast::hash(body));
        framed.put_slice(body);
        read::<Hello>(&framed, HANDSHAKE_LIMIT);
        read::<Welcome>(&framed, HANDSHAKE_LIMIT);
        read::<SnapshotFrame>(&framed, LIMIT);
        if let Some(Body::Raft(message)) = read::<PeerFrame>(&framed, LIMIT).and_then(|frame| frame.body) {
            let decoded = LIMIT.peak(&message, || replica::decode_message(&message));
            let reference = decoded.as_ref().map(|_| eraftpb::Message::parse_from_bytes(&message).unwrap());
            assert_eq!(decoded, reference);
        }
    }
}

/// Reads the first frame with both readers, which must agree, and checks that it survives encoding.
fn read<M: Message + Default + PartialEq + Debug>(mut stream: &[u8], limit: Limit) -> Option<M> {
    let mut buffer = BytesMut::from(stream);
    let taken = limit.peak(stream, || frame::take::<M>(&mut buffer, PEER_FRAME_BYTES_MAX));
    let blocking = limit.peak(stream, || frame::read_blocking::<M>(&mut stream, PEER_FRAME_BYTES_MAX));
    assert_eq!(taken.ok().flatten().as_ref(), blocking.as_ref().ok());
    let message = blocking.ok()?;
    assert_eq!(buffer, stream);
    buffer.clear();
    frame::put(&mut buffer, &message);
    assert_eq!(frame::take::<M>(&mut buffer, usize::MAX).unwrap().as_ref(), Some(&message));
    Some(message)
}
