//! Converts an object's protobuf to the tree that its JSON has. Fields that are not in the schema keep their numbers.

use std::{collections::BTreeMap, ops::RangeInclusive};

use base64::{Engine, prelude::BASE64_STANDARD};
use prost::encoding::decode_varint;

use crate::{
    Undecodable::{self, Malformed, TooLarge},
    schema::{Field, SCHEMA, Shape, UNKNOWN_KIND},
    yaml::{Entries, Node},
};

/// Maximum number of fields in an object, which bounds time and memory.
const FIELDS_MAX: usize = 250_000;
/// Maximum nesting of messages, which bounds the stack.
const DEPTH_MAX: usize = 100;
/// Maximum depth at which the bytes of an unknown field are tried as a message.
const GUESS_DEPTH_MAX: usize = 20;
const FIELD_NUMBERS: RangeInclusive<u64> = 1..=536_870_911;
/// From the first second of the year 1 to a day at the end of the year 9999.
const UNIX_SECONDS: RangeInclusive<i64> = -62_135_596_800..=253_402_128_000;

/// The value of a field as it is encoded.
#[derive(Clone, Copy)]
enum Wire<'a> {
    Varint(u64),
    Delimited(&'a [u8]),
    /// 4 or 8 bytes.
    Fixed(&'a [u8]),
}

/// The values of a message by field number.
type Fields<'a> = BTreeMap<u64, Vec<Wire<'a>>>;

/// The state of decoding one object.
pub struct Decoder {
    pub has_unknown_fields: bool,
    fields_left: usize,
}

impl Decoder {
    pub fn new() -> Self {
        Self {
            has_unknown_fields: false,
            fields_left: FIELDS_MAX,
        }
    }

    /// Decodes Kubernetes' envelope, `runtime.Unknown`.
    pub fn object(&mut self, envelope: &[u8]) -> Result<Node, Undecodable> {
        let fields = self.parse(envelope)?.ok_or(Malformed)?;
        let type_meta = self.parse(bytes_of(&fields, 1)?)?.ok_or(Malformed)?;
        let name = |number| {
            let text = str::from_utf8(bytes_of(&type_meta, number)?);
            text.ok().filter(|text| !text.is_empty()).ok_or(Malformed)
        };
        let (api_version, kind) = (name(1)?, name(2)?);
        if !fields.contains_key(&2) || !bytes_of(&fields, 3)?.is_empty() {
            return Err(Malformed);
        }
        let type_name = SCHEMA.kinds.get(&(api_version, kind)).copied().unwrap_or(UNKNOWN_KIND);
        let mut entries = vec![
            ("apiVersion".to_owned(), Node::Text(api_version.to_owned())),
            ("kind".to_owned(), Node::Text(kind.to_owned())),
        ];
        if let Node::Map(own) = self.message(type_name, bytes_of(&fields, 2)?, 0)? {
            entries.extend(own);
        }
        if kind == "Secret" {
            mark_secrets(&mut entries);
        }
        Ok(Node::Map(entries))
    }

    fn message(&mut self, type_name: &str, bytes: &[u8], depth: usize) -> Result<Node, Undecodable> {
        if depth > DEPTH_MAX {
            return Err(TooLarge);
        }
        let message = &SCHEMA.messages[type_name];
        let (mut entries, mut is_known) = (Entries::new(), true);
        for (number, wires) in self.parse(bytes)?.ok_or(Malformed)? {
            let Some(field) = message.fields.get(&number) else {
                (is_known, self.has_unknown_fields) = (false, true);
                entries.push((number.to_string(), self.unknown(&wires, 0)?));
                continue;
            };
            match self.field(field, &wires, depth + 1)? {
                Node::Null => {}
                Node::Map(inlined) if field.name.is_empty() => entries.extend(inlined),
                node => entries.push((field.name.to_owned(), node)),
            }
        }
        let get = |name: &str| entries.iter().find(|(key, _)| key == name).map(|(_, node)| node);
        let integer = |name: &str| match get(name) {
            Some(Node::Literal(digits)) => digits.parse().unwrap_or(0_i64),
            _ => 0,
        };
        Ok(match type_name {
            _ if !is_known => Node::Map(entries),
            _ if message.is_union => entries.pop().map_or(Node::Null, |(_, node)| node),
            "IntOrString" if integer("type") == 1 => get("strVal").cloned().unwrap_or(Node::Text(String::new())),
            "IntOrString" => Node::Literal(integer("intVal").to_string()),
            "Time" | "MicroTime" if entries.is_empty() => Node::Null,
            "Time" | "MicroTime" => {
                format_time(integer("seconds"), integer("nanos"), type_name).map_or(Node::Map(entries), Node::Text)
            }
            _ => Node::Map(entries),
        })
    }

    /// Returns `Node::Null` if JSON omits the field.
    fn field(&mut self, field: &Field, wires: &[Wire<'_>], depth: usize) -> Result<Node, Undecodable> {
        let type_name = field.type_name;
        match (field.shape, wires) {
            (Shape::List, _) => {
                let items = wires.iter().map(|wire| self.value(type_name, *wire, depth));
                items.collect::<Result<_, _>>().map(Node::List)
            }
            (Shape::Map, _) => {
                let entries = wires.iter().map(|wire| self.map_entry(type_name, *wire, depth));
                entries.collect::<Result<_, _>>().map(Node::Map)
            }
            (shape, [wire]) => {
                let node = self.value(type_name, *wire, depth)?;
                let is_omitted = shape == Shape::OmitEmpty && matches!(wire, Wire::Varint(0) | Wire::Delimited([]));
                Ok(if is_omitted { Node::Null } else { node })
            }
            _ => Err(Malformed),
        }
    }

    fn map_entry(&mut self, type_name: &str, wire: Wire<'_>, depth: usize) -> Result<(String, Node), Undecodable> {
        let Wire::Delimited(bytes) = wire else {
            return Err(Malformed);
        };
        let fields = self.parse(bytes)?.ok_or(Malformed)?;
        if fields.keys().any(|number| *number > 2) {
            return Err(Malformed);
        }
        let (key, value) = (bytes_of(&fields, 1)?, bytes_of(&fields, 2)?);
        let key = self.value("string", Wire::Delimited(key), depth)?.scalar();
        Ok((key, self.value(type_name, Wire::Delimited(value), depth)?))
    }

    fn value(&mut self, type_name: &str, wire: Wire<'_>, depth: usize) -> Result<Node, Undecodable> {
        Ok(match (type_name, wire) {
            ("int", Wire::Varint(number)) => Node::Literal((number as i64).to_string()),
            ("bool", Wire::Varint(number)) => Node::Literal((number != 0).to_string()),
            ("double", Wire::Fixed(bytes)) => Node::Literal(format_double(bytes).ok_or(Malformed)?),
            ("int" | "bool" | "double", _) | (_, Wire::Varint(_) | Wire::Fixed(_)) => return Err(Malformed),
            ("bytes", Wire::Delimited(bytes)) => Node::Text(BASE64_STANDARD.encode(bytes)),
            ("string", Wire::Delimited(bytes)) => match str::from_utf8(bytes) {
                Ok(text) => Node::Text(text.to_owned()),
                Err(_) => binary(bytes),
            },
            ("json", Wire::Delimited(bytes)) => match str::from_utf8(bytes) {
                Ok(text) if serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok() => Node::json(text),
                _ => binary(bytes),
            },
            (_, Wire::Delimited(bytes)) => self.message(type_name, bytes, depth)?,
        })
    }

    /// Guesses the type of a field that is not in the schema.
    fn unknown(&mut self, wires: &[Wire<'_>], depth: usize) -> Result<Node, Undecodable> {
        let bytes = match *wires {
            [Wire::Varint(number)] => return Ok(Node::Literal((number as i64).to_string())),
            [Wire::Fixed(bytes)] => return Ok(binary(bytes)),
            [Wire::Delimited(bytes)] => bytes,
            _ => {
                let items = wires.iter().map(|wire| self.unknown(&[*wire], depth));
                return items.collect::<Result<_, _>>().map(Node::List);
            }
        };
        let is_control = |char: char| char.is_control() && !matches!(char, '\t' | '\r' | '\n');
        let text = str::from_utf8(bytes).ok().filter(|text| !text.contains(is_control));
        // A message starts with the byte of a line feed if its first field is a string.
        if depth < GUESS_DEPTH_MAX
            && text.is_none_or(|text| text.starts_with('\n'))
            && let Some(fields) = self.parse(bytes)?
        {
            let mut entries = Entries::new();
            for (number, wires) in fields {
                entries.push((number.to_string(), self.unknown(&wires, depth + 1)?));
            }
            return Ok(Node::Map(entries));
        }
        Ok(text.map_or_else(|| binary(bytes), |text| Node::Text(text.to_owned())))
    }

    /// Returns `None` if `message` is not protobuf.
    fn parse<'a>(&mut self, mut message: &'a [u8]) -> Result<Option<Fields<'a>>, Undecodable> {
        let mut fields = Fields::new();
        while !message.is_empty() {
            self.fields_left = self.fields_left.checked_sub(1).ok_or(TooLarge)?;
            let Some((number, wire)) = read_field(&mut message) else {
                return Ok(None);
            };
            fields.entry(number).or_default().push(wire);
        }
        Ok(Some(fields))
    }
}

fn read_field<'a>(bytes: &mut &'a [u8]) -> Option<(u64, Wire<'a>)> {
    let tag = decode_varint(bytes).ok()?;
    let wire = match tag & 7 {
        0 => Wire::Varint(decode_varint(bytes).ok()?),
        1 => Wire::Fixed(bytes.split_off(..8)?),
        2 => {
            let length = usize::try_from(decode_varint(bytes).ok()?).ok()?;
            Wire::Delimited(bytes.split_off(..length)?)
        }
        5 => Wire::Fixed(bytes.split_off(..4)?),
        _ => return None,
    };
    FIELD_NUMBERS.contains(&(tag >> 3)).then_some((tag >> 3, wire))
}

/// Returns a single length-delimited field, which is empty if it is absent.
fn bytes_of<'a>(fields: &Fields<'a>, number: u64) -> Result<&'a [u8], Undecodable> {
    match fields.get(&number).map(Vec::as_slice) {
        None => Ok(&[]),
        Some(&[Wire::Delimited(bytes)]) => Ok(bytes),
        Some(_) => Err(Malformed),
    }
}

/// Marks the fields of a Secret that may hold its data. `kubectl apply` copies the data to an annotation.
fn mark_secrets(entries: &mut Entries) {
    let mark = |node: &mut Node| *node = Node::Secret(Box::new(std::mem::replace(node, Node::Null)));
    for (key, node) in entries {
        match (key.as_str(), node) {
            ("apiVersion" | "kind" | "type" | "immutable", _) => {}
            ("metadata", Node::Map(metadata)) => {
                if let Some((_, annotations)) = metadata.iter_mut().find(|(key, _)| key == "annotations") {
                    mark(annotations);
                }
            }
            (_, node) => mark(node),
        }
    }
}

fn binary(bytes: &[u8]) -> Node {
    Node::Literal(format!("!!binary \"{}\"", BASE64_STANDARD.encode(bytes)))
}

/// Formats a time as Kubernetes does. Returns `None` if it is out of range.
fn format_time(seconds: i64, nanos: i64, type_name: &str) -> Option<String> {
    if !UNIX_SECONDS.contains(&seconds) || !(0..1_000_000_000).contains(&nanos) {
        return None;
    }
    let time = jiff::Timestamp::new(seconds, 0).ok()?.to_string();
    Some(match type_name {
        "MicroTime" => format!("{}.{:06}Z", time.trim_end_matches('Z'), nanos / 1000),
        _ => time,
    })
}

/// Formats a finite number as JavaScript does.
fn format_double(bytes: &[u8]) -> Option<String> {
    let number = f64::from_le_bytes(bytes.try_into().ok()?);
    match number.abs() {
        0.0 => Some("0".to_owned()),
        ..1e-6 => Some(format!("{number:e}")),
        1e-6..1e21 => Some(number.to_string()),
        _ => number.is_finite().then(|| format!("{number:e}").replace('e', "e+")),
    }
}
