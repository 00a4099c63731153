//! The JSON gateway's splitting of a body into objects, and their conversion to protobuf. The input is a path below
//! `/v3/`, and a body.

use api::rpc::{Rpc, framing::Framing, json::to_protobuf};
use prost::Message;
use proto::etcdserverpb::{PutRequest, TxnRequest, WatchRequest};
use serde_json::Value;

use super::{grpc_framing::split, input::parts, memory::Limit};

const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The copies of the text, which the scanner's estimate leaves out: unescaped, parsed, and encoded or quoted in an error.
const UNCOUNTED: Limit = Limit {
    fixed_bytes: 4 << 10,
    factor: 5,
};

pub fn run(input: &[u8]) {
    let (path, body) = match parts(input)[..] {
        [path, body, ..] => (path, body),
        _ => (&[][..], input),
    };
    let is_at_path = |rpc: &Rpc| rpc.paths().iter().any(|known| known.as_bytes() == path);
    let rpc = Rpc::ALL.iter().copied().find(is_at_path).unwrap_or(Rpc::Txn);
    // The first conversion loads the descriptors.
    assert!(to_protobuf(rpc, b"{}").unwrap().is_empty());

    let (objects, _) = split(&Framing::json(), body, MESSAGE_BYTES_MAX);
    let values = serde_json::Deserializer::from_slice(body).into_iter::<Value>();
    for (position, value) in values.map_while(Result::ok).take_while(Value::is_object).enumerate() {
        assert_eq!(serde_json::from_slice::<Value>(&objects[position]).unwrap(), value);
    }
    for text in objects {
        let mut framing = Framing::json();
        framing.scan(&text, MESSAGE_BYTES_MAX).unwrap();
        let limit = Limit {
            fixed_bytes: UNCOUNTED.fixed_bytes + framing.json_bytes(),
            ..UNCOUNTED
        };
        if let Ok(message) = limit.peak(&text, || to_protobuf(rpc, &text)) {
            match rpc {
                Rpc::Put => assert_decodes::<PutRequest>(&message),
                Rpc::Txn => assert_decodes::<TxnRequest>(&message),
                Rpc::Watch => assert_decodes::<WatchRequest>(&message),
                _ => {}
            }
        }
    }
}

/// Checks that the handler can decode `message`, and that it has no field that the handler would drop.
fn assert_decodes<M: Message + Default>(message: &[u8]) {
    assert_eq!(M::decode(message).unwrap().encoded_len(), message.len());
}
