//! Converts a JSON request to protobuf, using the descriptors of the protos. Unknown fields are ignored.

use std::{borrow::Cow, io::Write, sync::LazyLock};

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
    let parsed = {
        let text = without_line_breaks(rpc, text);
        let mut text = serde_json::Deserializer::from_slice(&text);
        DynamicMessage::deserialize_with_options(descriptor(rpc).input(), &mut text, &options)
    };
    match parsed {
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

/// Removes the escapes `\n` and `\r` from the base64 strings in `text`. MIME-style encoders, such as Ruby's
/// `Base64.encode64`, wrap their output in lines, which Go's decoder ignores.
fn without_line_breaks(rpc: Rpc, text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'\\') {
        return Cow::Borrowed(text);
    }
    let mut kept = Vec::with_capacity(text.len());
    let mut in_string = false;
    let mut in_base64 = false;
    // The position of the last string in `kept`, without its quotes.
    let mut last_string = 0..0;
    let mut bytes = text.iter().copied();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' if in_string => {
                let escaped = bytes.next();
                if !(in_base64 && matches!(escaped, Some(b'n' | b'r'))) {
                    kept.push(byte);
                    kept.extend(escaped);
                }
                continue;
            }
            b'"' if in_string => {
                in_string = false;
                last_string.end = kept.len();
            }
            b'"' => {
                in_string = true;
                last_string.start = kept.len() + 1;
            }
            b':' if !in_string => in_base64 = is_base64(rpc, &kept[last_string.clone()]),
            b',' if !in_string => in_base64 = false,
            _ => {}
        }
        kept.push(byte);
    }
    Cow::Owned(kept)
}

/// Returns whether the field `name` holds bytes in the request of `rpc`.
fn is_base64(rpc: Rpc, name: &[u8]) -> bool {
    match name {
        b"key" | b"value" | b"range_end" | b"rangeEnd" => true,
        // The name of a user or a role is text.
        b"name" => matches!(rpc.service(), "v3lockpb.Lock" | "v3electionpb.Election"),
        _ => false,
    }
}

pub(crate) fn descriptor(rpc: Rpc) -> MethodDescriptor {
    let service = PROTOS.get_service_by_name(rpc.service());
    let method = service.and_then(|service| service.methods().find(|method| method.name() == rpc.method()));
    method.expect("a test checks the RPC table against the protos")
}
