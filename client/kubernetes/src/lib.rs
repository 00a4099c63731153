//! Decodes the protobuf objects that Kubernetes stores, with the names and values that `kubectl get -o yaml` shows.
//!
//! The console does the same in `values/kubernetes.js`, so that members never parse the values that they store. Both
//! decoders read one table of fields, and must produce the texts in `tests/fixtures`.

mod compression;
mod decoder;
pub mod layout;
mod object;
mod schema;
mod yaml;

use std::fmt;

pub use self::{
    compression::{decompress, is_compressed},
    object::{Object, Owner, Stored, text_at},
    yaml::Line,
};

const MAGIC: &[u8] = b"k8s\0";
const ENCRYPTED_MAGIC: &[u8] = b"k8s:enc:";
const CBOR_MAGIC: &[u8] = b"\xd9\xd9\xf7";
/// Maximum size of a value, also once it is decompressed, which bounds time and memory. etcd's default limit for a
/// request is 1.5 MiB, and Kubernetes compresses no object above 1,472 KiB.
const VALUE_BYTES_MAX: usize = 4 << 20;

/// The reason why a value is not decoded.
#[derive(Debug, PartialEq, Eq)]
pub enum Undecodable {
    Encrypted { provider: String },
    UnknownCompression,
    WrongChecksum,
    Cbor,
    Malformed,
    TooLarge,
}

impl fmt::Display for Undecodable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Encrypted { provider } => write!(
                f,
                "the API server encrypted this Kubernetes object with {provider}; read it with kubectl"
            ),
            Self::UnknownCompression => {
                f.write_str("this Kubernetes object is compressed with an unknown algorithm; read it with kubectl")
            }
            Self::WrongChecksum => f.write_str("this compressed Kubernetes object has a wrong checksum"),
            Self::Cbor => f.write_str("the value is CBOR; if it is a Kubernetes object, read it with kubectl"),
            Self::Malformed => f.write_str("the value starts like a Kubernetes object, but is truncated or malformed"),
            Self::TooLarge => f.write_str("this Kubernetes object is too large or too deeply nested"),
        }
    }
}

/// Returns an object as lines of YAML, in which tabs are the only unprintable characters. Returns `None` for any other
/// value, including JSON, whether or not it is compressed.
pub fn decode(value: &[u8]) -> Option<Result<Vec<Line>, Undecodable>> {
    let value = match decompress(value) {
        Ok(contents) => contents,
        Err(reason) => return Some(Err(reason)),
    };
    if let Some(rest) = value.strip_prefix(ENCRYPTED_MAGIC) {
        let letters = rest.iter().take(20).take_while(|byte| byte.is_ascii_lowercase());
        let mut provider: String = letters.copied().map(char::from).collect();
        if provider.is_empty() || rest.get(provider.len()) != Some(&b':') {
            "an unknown provider".clone_into(&mut provider);
        }
        return Some(Err(Undecodable::Encrypted { provider }));
    }
    if value.starts_with(CBOR_MAGIC) {
        return Some(Err(Undecodable::Cbor));
    }
    let envelope = value.strip_prefix(MAGIC)?;
    if value.len() > VALUE_BYTES_MAX {
        return Some(Err(Undecodable::TooLarge));
    }
    Some(decode_envelope(envelope))
}

fn decode_envelope(envelope: &[u8]) -> Result<Vec<Line>, Undecodable> {
    let mut decoder = decoder::Decoder::new();
    let mut lines = yaml::lines(&decoder.object(envelope)?).ok_or(Undecodable::TooLarge)?;
    if decoder.has_unknown_fields {
        let version = schema::SCHEMA.version;
        let note = format!("# Numbered fields are not in the schema of Kubernetes {version}.");
        lines.push(Line::public(note));
    }
    Ok(lines)
}
