//! Tests base64 that is wrapped in lines, as Ruby's `Base64.encode64` sends it to the JSON gateway.

use api::rpc::{Rpc, json::to_protobuf};
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};
use serde_json::{Value, json};

/// "a long value!" in base64: in one piece, and with line breaks.
const PLAIN: &str = "YSBsb25nIHZhbHVlIQ==";
const WRAPPED: &str = "YSBsb25n\nIHZhbHVl\r\nIQ==\n";

/// Returns one JSON object for each bytes or string field within `depth` levels of `message`, with that field's kind.
fn objects(message: &MessageDescriptor, text: &str, depth: usize) -> Vec<(Kind, Value)> {
    let mut found = Vec::new();
    for field in message.fields() {
        let values = match field.kind() {
            kind @ (Kind::Bytes | Kind::String) => vec![(kind, json!(text))],
            Kind::Message(inner) if depth > 0 => objects(&inner, text, depth - 1),
            _ => Vec::new(),
        };
        for (kind, value) in values {
            let value = if field.is_list() { json!([value]) } else { value };
            for name in [field.name(), field.json_name()] {
                found.push((kind.clone(), json!({ name: value })));
            }
        }
    }
    found
}

#[test]
fn line_breaks_are_ignored_in_every_bytes_field_and_kept_in_every_string() {
    let protos = DescriptorPool::decode(proto::DESCRIPTORS).unwrap();
    for &rpc in Rpc::ALL.iter().filter(|rpc| !rpc.paths().is_empty()) {
        let service = protos.get_service_by_name(rpc.service()).unwrap();
        let method = service.methods().find(|method| method.name() == rpc.method()).unwrap();
        let convert = |object: &Value| to_protobuf(rpc, object.to_string().as_bytes()).unwrap();
        let [plain, wrapped] = [PLAIN, WRAPPED].map(|text| objects(&method.input(), text, 4));
        for ((kind, plain), (_, wrapped)) in plain.iter().zip(&wrapped) {
            if *kind == Kind::Bytes {
                assert_eq!(convert(wrapped), convert(plain), "{rpc:?} {wrapped}");
            } else {
                assert!(convert(wrapped).ends_with(WRAPPED.as_bytes()), "{rpc:?} {wrapped}");
            }
        }
    }
}

#[test]
fn other_escapes_keep_their_meaning() {
    for (rpc, text, expected) in [
        (Rpc::Range, r#"{ "key" : "\/\/\/\/\n" }"#, Some(&b"\xff\xff\xff"[..])),
        (Rpc::Range, r#"{"x":"\":\\","key":"Zm9v\n"}"#, Some(b"foo")),
        (
            Rpc::UserAdd,
            r#"{"key":1,"password":"\"key\":\n"}"#,
            Some(b"\"key\":\n"),
        ),
        (Rpc::Range, r#"{"key":"Zm9v\\n"}"#, None),
        (Rpc::Range, r#"{"key":"Zm9v\t"}"#, None),
        (Rpc::Range, r#"{"key":"Zm9v\"#, None),
    ] {
        let message = to_protobuf(rpc, text.as_bytes()).ok();
        // The only field has a head of 2 bytes.
        assert_eq!(message.as_ref().map(|message| &message[2..]), expected, "{text}");
    }
}
