//! Parses the table of Kubernetes' protobuf fields, whose file describes the format.

use std::{collections::HashMap, sync::LazyLock};

const SOURCE: &str = include_str!("../../../proto/kubernetes/schema.js");
/// The message of a kind that is not in the table. Like every stored kind, it has its metadata in field 1.
pub const UNKNOWN_KIND: &str = "?";

pub static SCHEMA: LazyLock<Schema> = LazyLock::new(|| parse().expect("the table is generated, and tests parse it"));

#[derive(Default)]
pub struct Schema {
    pub version: &'static str,
    /// Message names by API version and kind.
    pub kinds: HashMap<(&'static str, &'static str), &'static str>,
    pub messages: HashMap<&'static str, Message>,
}

pub struct Message {
    /// Whether JSON has only the value of the last field that is present.
    pub is_union: bool,
    pub fields: HashMap<u64, Field>,
}

pub struct Field {
    /// The name in JSON. It is empty if the field is inlined.
    pub name: &'static str,
    pub shape: Shape,
    /// A scalar type or the name of a message.
    pub type_name: &'static str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    Single,
    /// A single value that JSON omits if it is zero or empty.
    OmitEmpty,
    List,
    Map,
}

fn parse() -> Option<Schema> {
    let mut schema = Schema::default();
    let table = SOURCE.split('`').nth(1)?.trim();
    for line in table.lines().chain(["message ? 1:metadata:ObjectMeta"]) {
        let mut words = line.split(' ');
        match (words.next()?, words.next()?) {
            ("version", version) => schema.version = version,
            ("kind", api_version) => {
                schema.kinds.insert((api_version, words.next()?), words.next()?);
            }
            (form, name) => {
                let is_union = form == "union";
                let fields = words.map(parse_field).collect::<Option<_>>()?;
                schema.messages.insert(name, Message { is_union, fields });
            }
        }
    }
    Some(schema)
}

fn parse_field(word: &'static str) -> Option<(u64, Field)> {
    let (number, rest) = word.split_once(':')?;
    let (name, prefixed) = rest.rsplit_once(':')?;
    let (shape, type_name) = match prefixed.split_at_checked(1)? {
        ("?", type_name) => (Shape::OmitEmpty, type_name),
        ("*", type_name) => (Shape::List, type_name),
        ("%", type_name) => (Shape::Map, type_name),
        _ => (Shape::Single, prefixed),
    };
    Some((number.parse().ok()?, Field { name, shape, type_name }))
}
