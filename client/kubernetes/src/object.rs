//! Reads the identity and the owners of a stored object, without decoding the rest of it.

use std::borrow::Cow;

use prost::{Message, bytes::Bytes};
use serde_json::Value;

use crate::{CBOR_MAGIC, ENCRYPTED_MAGIC, MAGIC, decoder::Decoder, decompress, yaml::Node};

/// A value that an API server has stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stored {
    Readable(Object),
    /// It is encrypted or CBOR, or cannot be decompressed.
    Opaque,
}

/// The metadata by which controllers treat an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    pub api_version: String,
    pub kind: String,
    pub uid: String,
    /// Whether it has a `deletionTimestamp`.
    pub is_terminating: bool,
    pub owners: Vec<Owner>,
}

/// An entry of `ownerReferences`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Owner {
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(string, tag = "4")]
    pub uid: String,
}

impl Stored {
    /// Returns `None` if `value` is not a Kubernetes object.
    pub fn read(value: &Bytes) -> Option<Self> {
        let value = match decompress(value) {
            Ok(Cow::Borrowed(contents)) => value.slice_ref(contents),
            Ok(Cow::Owned(contents)) => Bytes::from(contents),
            Err(_) => return Some(Self::Opaque),
        };
        if value.starts_with(ENCRYPTED_MAGIC) || value.starts_with(CBOR_MAGIC) {
            return Some(Self::Opaque);
        }
        let object = if value.starts_with(MAGIC) {
            Object::from_protobuf(value.slice(MAGIC.len()..))
        } else {
            Object::from_json(&serde_json::from_slice(&value).ok()?)
        };
        object.filter(|object| !object.uid.is_empty()).map(Self::Readable)
    }
}

impl Object {
    /// Returns `None` unless `value` is an object in protobuf or JSON, which may be compressed.
    pub fn read(value: &Bytes) -> Option<Self> {
        match Stored::read(value)? {
            Stored::Readable(object) => Some(object),
            Stored::Opaque => None,
        }
    }

    /// Returns whether the API server stores it only because of a custom resource definition. The groups of built-in
    /// kinds have no dot, or end with `.k8s.io`.
    pub fn is_custom(&self) -> bool {
        let group = self.api_version.rsplit_once('/').map_or("", |(group, _)| group);
        group.contains('.') && !group.ends_with(".k8s.io")
    }

    fn from_protobuf(bytes: Bytes) -> Option<Self> {
        let envelope = Envelope::decode(bytes).ok()?;
        let (type_meta, metadata) = (envelope.type_meta?, envelope.object?.metadata?);
        Some(Self {
            api_version: type_meta.api_version,
            kind: type_meta.kind,
            uid: metadata.uid,
            is_terminating: metadata.deletion_timestamp.is_some(),
            owners: metadata.owner_references,
        })
    }

    fn from_json(json: &Value) -> Option<Self> {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let owner = |owner: &Value| {
            Some(Owner {
                name: text(&owner["name"])?,
                uid: text(&owner["uid"])?,
            })
        };
        let metadata = &json["metadata"];
        let owners = metadata["ownerReferences"].as_array().into_iter().flatten();
        Some(Self {
            api_version: text(&json["apiVersion"])?,
            kind: text(&json["kind"])?,
            uid: text(&metadata["uid"])?,
            is_terminating: metadata["deletionTimestamp"].is_string(),
            owners: owners.filter_map(owner).collect(),
        })
    }
}

/// Returns the string at `path`, such as `["spec", "finalizers", "0"]`. This decodes the whole object.
pub fn text_at(value: &[u8], path: &[&str]) -> Option<String> {
    let value = decompress(value).ok()?;
    let Some(envelope) = value.strip_prefix(MAGIC) else {
        let json: Value = serde_json::from_slice(&value).ok()?;
        let found = json.pointer(&format!("/{}", path.join("/")))?;
        return found.as_str().map(str::to_owned);
    };
    let root = Decoder::new().object(envelope).ok()?;
    let found = path.iter().try_fold(&root, |node, name| match node {
        Node::Map(entries) => entries.iter().find(|(key, _)| key == name).map(|(_, child)| child),
        Node::List(items) => items.get(name.parse::<usize>().ok()?),
        _ => None,
    });
    match found? {
        Node::Text(text) => Some(text.clone()),
        _ => None,
    }
}

/// Kubernetes' `runtime.Unknown`.
#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = "1")]
    type_meta: Option<TypeMeta>,
    #[prost(message, optional, tag = "2")]
    object: Option<AnyKind>,
}

#[derive(Message)]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

/// The field that all stored kinds share.
#[derive(Message)]
struct AnyKind {
    #[prost(message, optional, tag = "1")]
    metadata: Option<ObjectMeta>,
}

#[derive(Message)]
struct ObjectMeta {
    #[prost(string, tag = "5")]
    uid: String,
    #[prost(bytes = "bytes", optional, tag = "9")]
    deletion_timestamp: Option<Bytes>,
    #[prost(message, repeated, tag = "13")]
    owner_references: Vec<Owner>,
}
