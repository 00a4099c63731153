//! Converts gRPC responses to JSON while they are sent, so that a large response is never in memory as text.
//!
//! Field names are those in the protos, 64-bit integers are strings, bytes are base64, enums are names, and default
//! values are omitted. A small message is converted as a whole. A large one is converted field by field, which relies on
//! the elements of a list being adjacent, as they are in all of this server's responses.

use std::error::Error;

use bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{DynamicMessage, FieldDescriptor, MessageDescriptor, SerializeOptions};
use tonic::Status;

use crate::{
    limits::GATEWAY_INLINE_BYTES,
    rpc::{framing::PREFIX_BYTES, json::descriptor, table::Rpc},
};

/// Maximum size of a field's key and of the number that follows it.
const FIELD_HEAD_BYTES: usize = 15;

/// The state of converting the response body of one RPC.
#[derive(Clone)]
pub struct Translator {
    output: MessageDescriptor,
    /// The text before and after each message.
    wrapping: (&'static str, &'static str),
    unread: Bytes,
    /// The large messages that have begun, outermost first.
    open: Vec<Object>,
}

/// The reason why [`Translator::translate`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pause {
    /// More of the body is needed.
    Input,
    /// There is enough text to send.
    Output,
    /// A message has ended.
    MessageEnd,
}

impl Translator {
    /// Returns a translator for the response of `rpc`. Each message of a stream becomes one line.
    pub fn new(rpc: Rpc) -> Self {
        Self {
            output: descriptor(rpc).output(),
            wrapping: if rpc.has_response_stream() {
                ("{\"result\":", "}\n")
            } else {
                ("", "")
            },
            unread: Bytes::new(),
            open: Vec::new(),
        }
    }

    /// Adds the next chunk of the gRPC body.
    pub fn push(&mut self, chunk: Bytes) {
        self.unread = if self.unread.is_empty() {
            chunk
        } else {
            [&self.unread[..], &chunk].concat().into()
        };
    }

    /// Returns whether a message has been converted in part.
    pub fn is_inside_message(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns the protobuf size of the next message, if its prefix has arrived. No message may be converted in part.
    pub fn announced_bytes(&self) -> Option<usize> {
        let mut length = self.unread.get(1..PREFIX_BYTES)?;
        Some(length.get_u32() as usize)
    }

    /// Appends text to `json` until there is a reason to pause.
    pub fn translate(&mut self, json: &mut Vec<u8>) -> Result<Pause, Status> {
        while json.len() < GATEWAY_INLINE_BYTES {
            let has_advanced = self.step(json).map_err(|error| Status::internal(error.to_string()))?;
            if self.unread.is_empty() {
                // Release the chunk.
                self.unread = Bytes::new();
            }
            if !has_advanced {
                return Ok(Pause::Input);
            }
            if self.open.is_empty() {
                json.extend(self.wrapping.1.bytes());
                return Ok(Pause::MessageEnd);
            }
        }
        Ok(Pause::Output)
    }

    /// Converts one small message or field, or the start or end of a large one. Returns `false` if it is incomplete.
    fn step(&mut self, json: &mut Vec<u8>) -> Result<bool, Box<dyn Error>> {
        let Some(object) = self.open.last_mut() else {
            return self.begin_message(json);
        };
        if object.left == 0 {
            object.end_list(json);
            json.push(b'}');
            self.open.pop();
            return Ok(true);
        }
        if self.unread.len() < object.left.min(FIELD_HEAD_BYTES) {
            return Ok(false);
        }
        let mut rest = &self.unread[..];
        let (number, wire_type) = decode_key(&mut rest)?;
        let mut length = 0;
        if wire_type == WireType::LengthDelimited {
            length = decode_varint(&mut rest)? as u32 as usize;
        } else {
            skip_field(wire_type, number, &mut rest, DecodeContext::default())?;
        }
        let head = self.unread.len() - rest.len();
        let field = object
            .descriptor
            .get_field(number)
            .ok_or("the response has an unknown field")?;
        let large = field
            .kind()
            .as_message()
            .filter(|_| length > GATEWAY_INLINE_BYTES)
            .cloned();
        if large.is_none() && rest.len() < length {
            return Ok(false);
        }
        object.left = object
            .left
            .checked_sub(head + length)
            .ok_or("a field overruns its message")?;
        if let Some(descriptor) = large {
            object.begin_value(&field, json);
            self.unread.advance(head);
            self.begin_object(descriptor, length, json);
        } else {
            object.write_field(&field, self.unread.split_to(head + length), json)?;
        }
        Ok(true)
    }

    fn begin_message(&mut self, json: &mut Vec<u8>) -> Result<bool, Box<dyn Error>> {
        let Some(length) = self.announced_bytes() else {
            return Ok(false);
        };
        let is_small = length <= GATEWAY_INLINE_BYTES;
        if is_small && self.unread.len() < PREFIX_BYTES + length {
            return Ok(false);
        }
        self.unread.advance(PREFIX_BYTES);
        json.extend(self.wrapping.0.bytes());
        if is_small {
            write_message(&self.output, self.unread.split_to(length), json)?;
        } else {
            self.begin_object(self.output.clone(), length, json);
        }
        Ok(true)
    }

    fn begin_object(&mut self, descriptor: MessageDescriptor, length: usize, json: &mut Vec<u8>) {
        json.push(b'{');
        self.open.push(Object {
            descriptor,
            left: length,
            last: None,
        });
    }
}

/// A large message whose conversion has begun.
#[derive(Clone)]
struct Object {
    descriptor: MessageDescriptor,
    /// The bytes after the current field.
    left: usize,
    /// The field that was written last.
    last: Option<FieldDescriptor>,
}

impl Object {
    /// Converts one encoded field, by converting a message that has no other field.
    fn write_field(
        &mut self,
        field: &FieldDescriptor,
        encoded: Bytes,
        json: &mut Vec<u8>,
    ) -> Result<(), Box<dyn Error>> {
        let mut alone = Vec::new();
        write_message(&self.descriptor, encoded, &mut alone)?;
        // Strip `{"name":` and `}`, and the brackets of a list. A default value leaves nothing.
        let brackets = usize::from(field.is_list());
        if let Some(value) = alone.get(field.name().len() + 4 + brackets..alone.len() - 1 - brackets) {
            self.begin_value(field, json);
            json.extend_from_slice(value);
        }
        Ok(())
    }

    /// Writes the punctuation and the name that precede a value of `field`.
    fn begin_value(&mut self, field: &FieldDescriptor, json: &mut Vec<u8>) {
        if field.is_list() && self.last.as_ref().is_some_and(|last| last.number() == field.number()) {
            json.push(b',');
            return;
        }
        self.end_list(json);
        let comma = if self.last.is_some() { "," } else { "" };
        let bracket = if field.is_list() { "[" } else { "" };
        json.extend(format!("{comma}\"{}\":{bracket}", field.name()).bytes());
        self.last = Some(field.clone());
    }

    fn end_list(&self, json: &mut Vec<u8>) {
        json.extend(self.last.as_ref().is_some_and(FieldDescriptor::is_list).then_some(b']'));
    }
}

fn write_message(descriptor: &MessageDescriptor, message: Bytes, json: &mut Vec<u8>) -> Result<(), Box<dyn Error>> {
    let options = SerializeOptions::new().use_proto_field_name(true);
    let message = DynamicMessage::decode(descriptor.clone(), message)?;
    Ok(message.serialize_with_options(&mut serde_json::Serializer::new(json), &options)?)
}

#[cfg(test)]
mod tests {
    use proto::{
        etcdserverpb::{RangeResponse, ResponseHeader, ResponseOp, TxnResponse, response_op::Response},
        mvccpb::KeyValue,
    };
    use serde_json::Value;

    use super::*;
    use crate::rpc::response_body::prefixed;

    #[test]
    fn large_response_is_converted_in_small_steps_to_the_same_json() {
        let pair = |bytes: usize| KeyValue {
            key: "k".into(),
            value: vec![7; bytes].into(),
            version: 3,
            ..KeyValue::default()
        };
        let range = |kvs: Vec<KeyValue>| ResponseOp {
            response: Some(Response::ResponseRange(RangeResponse {
                header: Some(ResponseHeader::default()),
                count: kvs.len() as i64,
                kvs,
                more: true,
            })),
        };
        let response = TxnResponse {
            header: None,
            succeeded: true,
            responses: vec![
                range(vec![]),
                range(vec![pair(70_000), pair(0)]),
                range(vec![pair(1000); 300]),
            ],
        };
        let body = prefixed(&response, 0).unwrap();
        let mut whole = Vec::new();
        write_message(&descriptor(Rpc::Txn).output(), body.slice(PREFIX_BYTES..), &mut whole).unwrap();
        for chunk_bytes in [97, body.len()] {
            let (mut translator, mut chunks, mut json) =
                (Translator::new(Rpc::Txn), body.chunks(chunk_bytes), Vec::new());
            loop {
                let mut piece = Vec::new();
                let pause = translator.translate(&mut piece).unwrap();
                assert!(piece.len() < 3 * GATEWAY_INLINE_BYTES);
                json.extend(piece);
                match pause {
                    Pause::Input => translator.push(Bytes::copy_from_slice(chunks.next().unwrap())),
                    Pause::Output => {}
                    Pause::MessageEnd => break,
                }
            }
            let [found, expected] = [&json, &whole].map(|text| serde_json::from_slice::<Value>(text).unwrap());
            assert!(found == expected, "in chunks of {chunk_bytes}");
        }
    }
}
