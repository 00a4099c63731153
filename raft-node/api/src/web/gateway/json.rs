//! Converts protobuf messages to and from JSON using their descriptors. Field names are those in the protos, 64-bit
//! integers are strings, bytes are base64, enums are names, and default values are omitted. Unknown fields are ignored.

use crate::{limits::GATEWAY_INLINE_BYTES, member::Member, rpc::table::Rpc};
use bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions};
use std::{collections::BTreeMap, error::Error, ops::Range, sync::LazyLock};
use tonic::Status;

static PROTOS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(proto::DESCRIPTORS).expect("the build script generates valid descriptors"));

/// The request and response descriptors of an RPC.
#[derive(Clone)]
pub struct Descriptors {
    pub input: MessageDescriptor,
    pub output: MessageDescriptor,
}

impl Descriptors {
    pub fn of(rpc: Rpc) -> Self {
        let service = PROTOS.get_service_by_name(rpc.service());
        let method = service.and_then(|service| service.methods().find(|method| method.name() == rpc.method()));
        let method = method.expect("a test checks the RPC table against the protos");
        Self {
            input: method.input(),
            output: method.output(),
        }
    }

    /// Converts an encoded response message to JSON.
    pub async fn json<M: Member>(&self, member: &M, message: Bytes) -> Result<Bytes, Status> {
        let output = self.output.clone();
        offload_if_large(member, message, move |message| to_json(&output, &message)).await
    }
}

/// Runs `translate` on `text`. Large inputs run on the blocking pool, so that they do not stall other clients.
pub async fn offload_if_large<M: Member, T: Send + 'static>(
    member: &M,
    text: Bytes,
    translate: impl Fn(Bytes) -> Result<T, Status> + Clone + Send + 'static,
) -> Result<T, Status> {
    if text.len() > GATEWAY_INLINE_BYTES {
        let (task, copy) = (translate.clone(), text.clone());
        if let Ok(translated) = member.blocking(move || task(copy)).await {
            return translated;
        }
        // The pool is full. The request may already have been executed, so translate inline instead of failing.
    }
    translate(text)
}

fn to_json(output: &MessageDescriptor, message: &[u8]) -> Result<Bytes, Status> {
    let mut json = Vec::new();
    write_json(output, message, &mut json).map_err(|error| Status::internal(error.to_string()))?;
    Ok(json.into())
}

/// Appends `message` to `json` as a JSON object. In a large message, nested messages are translated one at a time,
/// because a `DynamicMessage` with many small key-value pairs takes dozens of times its encoded size.
fn write_json(descriptor: &MessageDescriptor, message: &[u8], json: &mut Vec<u8>) -> Result<(), Box<dyn Error>> {
    let (mut rest, mut nested) = (Vec::new(), BTreeMap::new());
    let is_large = message.len() > GATEWAY_INLINE_BYTES;
    if is_large {
        split(descriptor, message, &mut rest, &mut nested)?;
    }
    let options = SerializeOptions::new().use_proto_field_name(true);
    let start = json.len();
    DynamicMessage::decode(descriptor.clone(), if is_large { &rest[..] } else { message })?
        .serialize_with_options(&mut serde_json::Serializer::new(&mut *json), &options)?;
    for (number, values) in nested {
        let field = descriptor.get_field(number).expect("`split` found it");
        let kind = field.kind();
        let inner = kind.as_message().expect("`split` checked it");
        // Remove the closing brace, so that more fields can be appended to the object.
        json.pop();
        let comma = if json.len() > start + 1 { "," } else { "" };
        let (open, close) = if field.is_list() { ("[", "]}") } else { ("", "}") };
        json.extend(format!("{comma}\"{}\":{open}", field.name()).bytes());
        for (position, value) in values.into_iter().enumerate() {
            json.extend((position > 0).then_some(b','));
            write_json(inner, &message[value], json)?;
        }
        json.extend(close.bytes());
    }
    Ok(())
}

/// Splits the fields of an encoded `message`. Records the byte ranges of nested messages in `nested`, by field number,
/// and copies all other fields to `rest`.
fn split(
    descriptor: &MessageDescriptor,
    message: &[u8],
    rest: &mut Vec<u8>,
    nested: &mut BTreeMap<u32, Vec<Range<usize>>>,
) -> Result<(), prost::DecodeError> {
    let mut unread = message;
    while unread.has_remaining() {
        let start = message.len() - unread.len();
        let (number, wire_type) = decode_key(&mut unread)?;
        let mut contents = unread;
        skip_field(wire_type, number, &mut unread, DecodeContext::default())?;
        let end = message.len() - unread.len();
        let field = descriptor.get_field(number);
        let is_message = field.is_some_and(|field| !field.is_map() && field.kind().as_message().is_some());
        if is_message && wire_type == WireType::LengthDelimited {
            let length = decode_varint(&mut contents)? as usize;
            nested.entry(number).or_default().push(end - length..end);
        } else {
            rest.extend_from_slice(&message[start..end]);
        }
    }
    Ok(())
}

/// Parses a request message from JSON.
pub fn from_json(input: MessageDescriptor, json: &[u8]) -> Result<DynamicMessage, Status> {
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    DynamicMessage::deserialize_with_options(input, &mut serde_json::Deserializer::from_slice(json), &options)
        .map_err(|error| Status::invalid_argument(format!("invalid request body: {error}")))
}
