//! Converts protobuf messages to and from JSON using their descriptors. Field names are those in the protos, 64-bit
//! integers are strings, bytes are base64, enums are names, and default values are omitted. Unknown fields are ignored.

use crate::{
    grpc::{member::Member, rpcs::Rpc},
    limits::GATEWAY_INLINE_BYTES,
};
use bytes::Bytes;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions};
use std::sync::LazyLock;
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
        offload_if_large(member, message, move |message| to_json(output.clone(), message)).await
    }
}

/// Runs `translate`, on the blocking pool if the input is large, so that it does not stall other clients.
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

fn to_json(output: MessageDescriptor, message: Bytes) -> Result<Bytes, Status> {
    let message = DynamicMessage::decode(output, message).map_err(|error| Status::internal(error.to_string()))?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut json = Vec::new();
    message
        .serialize_with_options(&mut serde_json::Serializer::new(&mut json), &options)
        .map_err(|error| Status::internal(error.to_string()))?;
    Ok(json.into())
}

/// Parses a request message from JSON.
pub fn from_json(input: MessageDescriptor, json: &[u8]) -> Result<DynamicMessage, Status> {
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    DynamicMessage::deserialize_with_options(input, &mut serde_json::Deserializer::from_slice(json), &options)
        .map_err(|error| Status::invalid_argument(format!("invalid request body: {error}")))
}
