//! Encodes a large response incrementally as it is sent, so that no complete encoded copy is held in memory.
//!
//! Protobuf allows a message's fields to be encoded in any order. A response is therefore split in two: its lists of
//! key-value pairs are encoded on demand, and its remaining small fields are encoded immediately.

use std::{collections::VecDeque, mem, vec};

use bytes::{BufMut, Bytes, BytesMut};
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint, message},
};
use proto::{
    etcdserverpb::{DeleteRangeResponse, RangeResponse, TxnResponse, response_op},
    mvccpb::KeyValue,
    operations::{OperationsResponse, outcome},
};

use super::admission::{Claim, attach};

/// Target size of one encoded piece of a response. A piece may exceed this size by one key-value pair. A response up to
/// this size is encoded all at once.
pub const PIECE_BYTES: usize = 256 << 10;

/// A response that can hold many key-value pairs.
pub(crate) trait Large: Message + Sized {
    /// Appends the message's fields to `parts`.
    fn split(self, parts: &mut Parts);

    /// Converts the message into an iterator over its encoded pieces. No piece is empty, and each keeps a part of `claim`.
    fn into_pieces(self, claim: Option<Claim>) -> Parts {
        let mut parts = Parts(VecDeque::new(), claim);
        self.split(&mut parts);
        parts
    }
}

/// The part of a message that has not been sent yet.
pub(crate) struct Parts(VecDeque<Part>, Option<Claim>);

enum Part {
    Encoded(Vec<u8>),
    /// A repeated field: its field number and the key-value pairs that are not encoded yet.
    Pairs(u32, vec::IntoIter<KeyValue>),
}

impl Parts {
    fn fields(&mut self, message: &impl Message) {
        self.0.push_back(Part::Encoded(message.encode_to_vec()));
    }

    fn pairs(&mut self, field: u32, kvs: Vec<KeyValue>) {
        self.0.push_back(Part::Pairs(field, kvs.into_iter()));
    }

    /// Appends only the tag and length of the nested `message`. The caller appends its contents.
    fn open(&mut self, field: u32, message: &impl Message) {
        let mut prefix = Vec::new();
        encode_key(field, WireType::LengthDelimited, &mut prefix);
        encode_varint(message.encoded_len() as u64, &mut prefix);
        self.0.push_back(Part::Encoded(prefix));
    }

    fn nested(&mut self, field: u32, message: impl Large) {
        self.open(field, &message);
        message.split(self);
    }
}

impl Iterator for Parts {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let (mut piece, mut freed_bytes) = (BytesMut::new(), 0);
        while piece.len() < PIECE_BYTES
            && let Some(part) = self.0.front_mut()
        {
            match part {
                Part::Encoded(bytes) => piece.put_slice(bytes),
                Part::Pairs(field, kvs) => {
                    if let Some(kv) = kvs.next() {
                        message::encode(*field, &kv, &mut piece);
                        // A value that shares its buffer with other pairs stays in memory.
                        freed_bytes += if kv.value.is_unique() { kv.value.len() } else { 0 };
                        continue;
                    }
                }
            }
            self.0.pop_front();
        }
        // Look ahead, because the remaining parts may all be empty.
        let is_empty = |part: &Part| match part {
            Part::Encoded(bytes) => bytes.is_empty(),
            Part::Pairs(_, kvs) => kvs.len() == 0,
        };
        let mut claim = self.1.take_if(|_| self.0.iter().all(is_empty));
        if let Some(rest) = &mut self.1 {
            claim = rest.account().claim(rest.kind()).finish(freed_bytes);
            rest.shrink(freed_bytes);
        }
        (!piece.is_empty()).then(|| attach(claim, piece.freeze()))
    }
}

impl Large for RangeResponse {
    fn split(mut self, parts: &mut Parts) {
        parts.pairs(2, mem::take(&mut self.kvs));
        parts.fields(&self);
    }
}

impl Large for DeleteRangeResponse {
    fn split(mut self, parts: &mut Parts) {
        parts.pairs(3, mem::take(&mut self.prev_kvs));
        parts.fields(&self);
    }
}

impl Large for TxnResponse {
    fn split(mut self, parts: &mut Parts) {
        for mut op in mem::take(&mut self.responses) {
            parts.open(3, &op);
            match op.response.take() {
                Some(response_op::Response::ResponseRange(range)) => parts.nested(1, range),
                Some(response_op::Response::ResponsePut(mut put)) => {
                    parts.open(2, &put);
                    parts.pairs(2, put.prev_kv.take().into_iter().collect());
                    parts.fields(&put);
                }
                Some(response_op::Response::ResponseDeleteRange(delete)) => parts.nested(3, delete),
                Some(response_op::Response::ResponseTxn(txn)) => parts.nested(4, txn),
                None => {}
            }
        }
        parts.fields(&self);
    }
}

impl Large for OperationsResponse {
    fn split(mut self, parts: &mut Parts) {
        for mut outcome in mem::take(&mut self.outcomes) {
            parts.open(1, &outcome);
            match outcome.result.take() {
                Some(outcome::Result::Range(range)) => parts.nested(4, range),
                Some(outcome::Result::DeleteRange(delete)) => parts.nested(5, delete),
                Some(outcome::Result::Txn(txn)) => parts.nested(6, txn),
                other => outcome.result = other,
            }
            parts.fields(&outcome);
        }
        parts.fields(&self);
    }
}

#[cfg(test)]
mod tests {
    use proto::{
        etcdserverpb::{PutResponse, ResponseHeader, ResponseOp, response_op::Response},
        operations::Outcome,
    };

    use super::*;

    #[test]
    fn incrementally_encoded_response_round_trips() {
        let header = Some(ResponseHeader {
            revision: 7,
            ..ResponseHeader::default()
        });
        let pair = |number: u8| KeyValue {
            key: vec![number].into(),
            value: vec![number; 10_000].into(),
            ..KeyValue::default()
        };
        let range = RangeResponse {
            header,
            kvs: (0..100).map(pair).collect(),
            more: true,
            count: 200,
        };
        let delete = DeleteRangeResponse {
            header,
            deleted: 50,
            prev_kvs: (0..50).map(pair).collect(),
        };
        let prev_kv = Some(pair(1));
        let put = PutResponse { header, prev_kv };
        let txn = |responses: Vec<Response>| TxnResponse {
            header,
            succeeded: true,
            responses: responses
                .into_iter()
                .map(|response| ResponseOp {
                    response: Some(response),
                })
                .collect(),
        };
        let nested = txn(vec![
            Response::ResponseRange(RangeResponse::default()),
            Response::ResponsePut(put.clone()),
            Response::ResponseTxn(txn(vec![Response::ResponseRange(range.clone())])),
            Response::ResponseDeleteRange(delete.clone()),
        ]);
        let results = [
            outcome::Result::Put(put),
            outcome::Result::Txn(nested),
            outcome::Result::Range(range),
            outcome::Result::DeleteRange(delete),
        ];
        let outcomes = results.into_iter().zip(1..).map(|(result, id)| Outcome {
            id,
            result: Some(result),
        });
        let response = OperationsResponse {
            outcomes: outcomes.collect(),
            closing: true,
            drained: true,
        };
        let pieces: Vec<Bytes> = response.clone().into_pieces(None).collect();
        assert!(pieces.iter().all(|piece| (1..2 * PIECE_BYTES).contains(&piece.len())));
        let encoded = pieces.concat();
        assert_eq!(encoded.len(), response.encoded_len());
        assert_eq!(OperationsResponse::decode(&*encoded), Ok(response));
    }
}
