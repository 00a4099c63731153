//! Converts a JSON request to protobuf, using the descriptors of the protos. Unknown fields are ignored.

use std::{io::Write, sync::LazyLock};

use bytes::Bytes;
use prost::Message;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MethodDescriptor};
use tonic::Status;

use super::table::Rpc;

/// Maximum size of an error message. The parser quotes a wrong value in full.
const ERROR_BYTES_MAX: usize = 512;

static PROTOS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(proto::DESCRIPTORS).expect("the build script generates valid descriptors"));

/// Returns the encoded request of `rpc` that the JSON object `text` describes.
pub fn to_protobuf(rpc: Rpc, text: &[u8]) -> Result<Bytes, Status> {
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let mut text = serde_json::Deserializer::from_slice(text);
    match DynamicMessage::deserialize_with_options(descriptor(rpc).input(), &mut text, &options) {
        Ok(message) => Ok(message.encode_to_vec().into()),
        Err(error) => {
            let mut text = [0; ERROR_BYTES_MAX];
            let mut unused = &mut text[..];
            // This fails when the buffer is full.
            let _ = write!(unused, "invalid request body: {error}");
            let length = ERROR_BYTES_MAX - unused.len();
            Err(Status::invalid_argument(String::from_utf8_lossy(&text[..length])))
        }
    }
}

pub(crate) fn descriptor(rpc: Rpc) -> MethodDescriptor {
    let service = PROTOS.get_service_by_name(rpc.service());
    let method = service.and_then(|service| service.methods().find(|method| method.name() == rpc.method()));
    method.expect("a test checks the RPC table against the protos")
}
