//! Estimates the memory of a decoded request from its encoding, without allocating.
//!
//! Keys and values stay in the message, but each element of a list becomes a struct. An empty operation of a
//! transaction takes 2 bytes on the wire and about 100 times as much in memory.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::table::Rpc;

/// Memory of a compare or an operation, including the spare capacity of its list.
const OPERATION_BYTES: usize = 384;
/// Memory of an operation on an Operations stream, including the future of a read.
const STREAM_OPERATION_BYTES: usize = 1024;
/// The nesting depth at which prost gives up.
const DEPTH_MAX: usize = 100;

/// The lists in a message, and their memory.
enum Shape {
    /// The memory of the message itself, that of each field, and the fields that contain further lists.
    Message(usize, usize, &'static [(u32, &'static Shape)]),
    /// A packed list of numbers.
    Numbers,
    /// A transaction in a field of bytes, which is decoded separately.
    EncodedTxn,
}

static TXN: Shape = Shape::Message(0, OPERATION_BYTES, &TXN_OPERATIONS);
static TXN_OPERATIONS: [(u32, &Shape); 2] = [(2, &OPERATION), (3, &OPERATION)];
static OPERATION: Shape = Shape::Message(0, 0, &[(4, &NESTED_TXN)]);
/// Each of its 3 lists starts with a capacity of 4.
static NESTED_TXN: Shape = Shape::Message(4 * OPERATION_BYTES, OPERATION_BYTES, &TXN_OPERATIONS);
static OPERATIONS: Shape = Shape::Message(0, 16, &[(1, &STREAM_OPERATION), (2, &Shape::Numbers)]);
static STREAM_OPERATION: Shape = Shape::Message(STREAM_OPERATION_BYTES, 0, &[(6, &Shape::EncodedTxn)]);
static WATCH: Shape = Shape::Message(0, 0, &[(1, &Shape::Message(0, 16, &[(5, &Shape::Numbers)]))]);
static STRINGS: Shape = Shape::Message(0, 96, &[]);
static MOVE_STEP: Shape = Shape::Message(
    0,
    0,
    &[
        (1, &PREFIX_MOVE),
        (2, &PREFIX_MOVE),
        (3, &PREFIX_MOVE),
        (4, &PREFIX_MOVE),
        (5, &PREFIX_MOVE),
        (7, &PREFIX_MOVE),
        (8, &PREFIX_MOVE),
        (9, &Shape::Message(1024, 768, &[])),
        (10, &PREFIX_MOVE),
        (11, &PREFIX_MOVE),
        (12, &Shape::Message(512, 0, &[(1, &PREFIX_MOVE), (2, &PREFIX_MOVE)])),
    ],
);
static PREFIX_MOVE: Shape = Shape::Message(128, 96, &[]);
static FOLLOW: Shape = Shape::Message(
    0,
    384,
    &[
        (1, &Shape::Message(384, 320, &[(2, &JOURNAL)])),
        (3, &RESTORE_USERS),
        (6, &Shape::Message(256, 0, &[(1, &PREFIX_MOVE)])),
    ],
);
static JOURNAL: Shape = Shape::Message(0, 384, &[(5, &Shape::Message(0, 0, &[(12, &MOVES)]))]);
static MOVES: Shape = Shape::Message(0, 768, &[(1, &PREFIX_MOVE)]);
static RESTORE_STEP: Shape = Shape::Message(
    0,
    0,
    &[
        (2, &RESTORE_CLOSE),
        (4, &RESTORE_LOAD),
        (5, &RESTORE_USERS),
        (6, &RESTORE_OPEN),
        (9, &Shape::Message(512, 0, &[(2, &STAGED_CHUNK)])),
    ],
);
static RESTORE_CLOSE: Shape = Shape::Message(0, 0, &[(7, &Shape::Message(256, 96, &[]))]);
static RESTORE_LOAD: Shape = Shape::Message(1024, 256, &[]);
static STAGED_CHUNK: Shape = Shape::Message(1024, 256, &[(4, &Shape::Numbers), (5, &RESTORE_USERS)]);
static RESTORE_USERS: Shape = Shape::Message(1024, 256, &[(1, &PERMISSIONS), (2, &STRINGS)]);
static PERMISSIONS: Shape = Shape::Message(256, 192, &[]);
static RESTORE_OPEN: Shape = Shape::Message(0, 0, &[(5, &MOVES), (8, &RESTORE_USERS)]);
static RECOVER: Shape = Shape::Message(0, 0, &[(3, &Shape::Message(0, 2048, &[(2, &REPORT)]))]);
static REPORT: Shape = Shape::Message(0, 0, &[(3, &MEMBERSHIP), (7, &STRINGS)]);
static MEMBERSHIP: Shape = Shape::Message(0, 512, &[(2, &STRINGS), (5, &Shape::Numbers), (13, &STAGING)]);
static STAGING: Shape = Shape::Message(0, 16, &[(5, &Shape::Numbers)]);

/// Returns an upper estimate of the memory that decoding a request of `rpc` takes, in addition to `message`.
pub fn decoded_bytes(rpc: Rpc, message: &[u8]) -> usize {
    decoded_bytes_within(rpc, message, usize::MAX)
}

/// Like [`decoded_bytes`], but ignores the transactions on an Operations stream that exceed `txn_bytes_max`. They are
/// rejected one by one, without being decoded.
pub(super) fn decoded_bytes_within(rpc: Rpc, message: &[u8], txn_bytes_max: usize) -> usize {
    let shape = match rpc {
        Rpc::Txn => &TXN,
        Rpc::Stream => &OPERATIONS,
        Rpc::Watch => &WATCH,
        Rpc::Follow => &FOLLOW,
        Rpc::MoveStep | Rpc::RaiseRevision => &MOVE_STEP,
        Rpc::RestoreStep => &RESTORE_STEP,
        Rpc::Recover => &RECOVER,
        Rpc::Put | Rpc::Range | Rpc::RangeStream | Rpc::DeleteRange | Rpc::LeaseKeepAlive => return 0,
        _ => &STRINGS,
    };
    // prost notices that a field overruns its message only after decoding it, so assume the worst of a malformed one.
    measure(shape, message, 0, txn_bytes_max).unwrap_or(message.len() * STREAM_OPERATION_BYTES / 2)
}

/// Returns the memory of a message of `shape`, or `None` if it is malformed.
fn measure(shape: &Shape, mut message: &[u8], depth: usize, txn_bytes_max: usize) -> Option<usize> {
    let (mut bytes, field_bytes, nested) = match shape {
        _ if depth > DEPTH_MAX => return Some(0),
        Shape::Message(bytes, field_bytes, nested) => (*bytes, *field_bytes, *nested),
        Shape::Numbers => return Some(16 * message.len()),
        Shape::EncodedTxn => {
            let bytes = decoded_bytes(Rpc::Txn, message);
            return Some(if bytes > txn_bytes_max { 0 } else { bytes });
        }
    };
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message).ok()?;
        bytes += field_bytes;
        match nested.iter().find(|(listed, _)| *listed == number) {
            Some((_, shape)) if wire_type == WireType::LengthDelimited => {
                let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                bytes += measure(shape, message.split_off(..length)?, depth + 1, txn_bytes_max)?;
            }
            _ => skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?,
        }
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::{Compare, RequestOp};

    use super::*;

    #[test]
    fn operations_are_counted_wherever_they_are() {
        assert!(2 * size_of::<RequestOp>().max(size_of::<Compare>()) <= OPERATION_BYTES);
        let operations = |rpc, message: &[u8]| decoded_bytes(rpc, message) / OPERATION_BYTES;
        assert_eq!(operations(Rpc::Txn, b"\x0a\x00\x12\x00\x1a\x00"), 3);
        // A put whose value looks like operations.
        assert_eq!(operations(Rpc::Txn, b"\x12\x08\x12\x06\x12\x04\x12\x00\x12\x00"), 1);
        assert_eq!(operations(Rpc::Txn, b"\x12\x06\x22\x04\x12\x00\x1a\x00"), 1 + 4 + 2);
        let on_stream = b"\x0a\x06\x32\x04\x12\x00\x12\x00";
        let rejected = decoded_bytes_within(Rpc::Stream, on_stream, OPERATION_BYTES);
        assert_eq!(decoded_bytes(Rpc::Stream, on_stream), rejected + 2 * OPERATION_BYTES);
        // The nested transaction overruns its operation, which has 3 bytes.
        let overrun = [&b"\x12\x03\x22\xd0\x0f"[..], &b"\x12\x00".repeat(1000)].concat();
        assert!(operations(Rpc::Txn, &overrun) >= 1000);
    }
}
