//! Decodes the fixtures, mutations of them, and oversized objects. The console's tests read the same fixtures.
//!
//! `objects.jsonl` and `compressed.jsonl` have values from a real API server, each with the output of `kubectl get -o
//! json`. To capture them again, run `tests/kubernetes/run decode` with `DIPPER_WRITE_FIXTURES=1`. `edge-cases.jsonl` has
//! constructed values.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::{collections::BTreeSet, io::Read};

use base64::{Engine, prelude::BASE64_STANDARD};
use flate2::{Compression, bufread::DeflateEncoder};
use kubernetes::{Object, Stored, Undecodable, decode, decompress, is_compressed, layout, text_at};
use proptest::{collection::vec, prelude::*, sample::Index, test_runner::RngSeed};
use saphyr_parser::{Event, Parser, ScalarStyle};
use serde_json::Value;

const OBJECTS: &str = include_str!("fixtures/objects.jsonl");
const COMPRESSED: &str = include_str!("fixtures/compressed.jsonl");
const EDGE_CASES: &str = include_str!("fixtures/edge-cases.jsonl");

/// Returns each line with its stored bytes.
fn cases(fixture: &str) -> impl Iterator<Item = (Value, Vec<u8>)> {
    fixture.lines().map(|line| {
        let case: Value = serde_json::from_str(line).unwrap();
        let stored = BASE64_STANDARD.decode(case["stored"].as_str().unwrap()).unwrap();
        (case, stored)
    })
}

fn text(value: &[u8]) -> Option<Result<String, Undecodable>> {
    let join = |lines: Vec<kubernetes::Line>| lines.into_iter().map(|line| line.text).collect::<Vec<_>>().join("\n");
    Some(decode(value)?.map(join))
}

/// Converts the next YAML value to JSON. Returns `None` at the end of a list or map.
fn next_value<'a>(events: &mut impl Iterator<Item = Event<'a>>) -> Option<Value> {
    match events.next()? {
        Event::Scalar(text, ScalarStyle::Plain, ..) => {
            Some(serde_json::from_str(&text).unwrap_or_else(|_| Value::String(text.into_owned())))
        }
        Event::Scalar(text, ..) => Some(Value::String(text.into_owned())),
        Event::SequenceStart(..) => Some(std::iter::from_fn(|| next_value(events)).collect()),
        Event::MappingStart(..) => {
            let entry = || Some((next_value(events)?.as_str()?.to_owned(), next_value(events)?));
            Some(Value::Object(std::iter::from_fn(entry).collect()))
        }
        Event::SequenceEnd | Event::MappingEnd => None,
        _ => next_value(events),
    }
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

#[test]
fn objects_of_an_api_server_match_kubectl() {
    let mut kinds = BTreeSet::new();
    for (mut case, stored) in cases(OBJECTS).chain(cases(COMPRESSED)) {
        let Some(decoded) = text(&stored) else {
            assert_eq!(case["kubectl"]["kind"], "Widget", "only a custom resource is JSON");
            continue;
        };
        let decoded = decoded.unwrap();
        assert_eq!(decoded, case["decoded"].as_str().unwrap());
        let yaml = decoded + "\n";
        let actual = next_value(&mut Parser::new_from_str(&yaml).map(|event| event.unwrap().0)).unwrap();
        // `compareDecoded` in tests/kubernetes/decode.go explains these two exceptions.
        let mut expected = case["kubectl"].take();
        remove_nulls(&mut expected);
        if actual["metadata"]["resourceVersion"].is_null() {
            expected["metadata"].as_object_mut().unwrap().remove("resourceVersion");
        }
        assert_eq!(actual, expected);
        kinds.insert(actual["kind"].to_string());
    }
    assert!(kinds.len() >= 30, "{kinds:?}");
}

#[test]
fn metadata_and_directories_of_an_api_servers_objects_match_kubectl() {
    for (case, stored) in cases(OBJECTS).chain(cases(COMPRESSED)) {
        let (kubectl, object) = (&case["kubectl"], Object::read(&stored.clone().into()).unwrap());
        assert_eq!(kubectl["kind"], object.kind);
        assert_eq!(kubectl["metadata"]["uid"], object.uid);
        assert_eq!(object.is_custom(), object.kind == "Widget");
        let is_terminating = kubectl["metadata"]["deletionTimestamp"].is_string();
        assert_eq!(object.is_terminating, is_terminating);
        let namespace = text_at(&stored, &["metadata", "namespace"]);
        assert_eq!(kubectl["metadata"]["namespace"].as_str(), namespace.as_deref());
        if let Some(path) = case["key"].as_str().unwrap().strip_prefix(layout::DEFAULT_ROOT) {
            let (directory, rest) = path.split_at(layout::directory_in(path.as_bytes()).unwrap().len());
            assert_eq!(rest.split_once('/').map(|(first, _)| first), namespace.as_deref());
            let stem = &object.kind.to_lowercase()[..object.kind.len() - 1];
            assert!(layout::resource_in(directory).starts_with(stem), "{path}");
        }
    }
}

#[test]
fn owners_and_deletion_are_read_from_protobuf() {
    let owner = field(
        13,
        &[field(1, b"ReplicaSet"), field(3, b"web"), field(4, b"u1")].concat(),
    );
    let metadata = [field(5, b"u2"), field(9, &[8, 1]), owner].concat();
    let kind = [field(1, b"v1"), field(2, b"Pod")].concat();
    let pod = [b"k8s\0".to_vec(), field(1, &kind), field(2, &field(1, &metadata))].concat();
    let decoded = text(&pod).unwrap().unwrap();
    assert!(
        decoded.contains("deletionTimestamp") && decoded.contains("ownerReferences"),
        "{decoded}"
    );
    let object = Object::read(&pod.into()).unwrap();
    assert!(object.is_terminating);
    assert_eq!(
        [&object.uid, &object.owners[0].name, &object.owners[0].uid],
        ["u2", "web", "u1"]
    );
}

#[test]
fn owners_and_deletion_are_read_from_compressed_objects() {
    let mut kinds = BTreeSet::new();
    for (case, stored) in cases(COMPRESSED) {
        assert!(is_compressed(&stored), "{}", case["key"]);
        let metadata = &case["kubectl"]["metadata"];
        if metadata["name"] == "owned" {
            let since = text_at(&stored, &["metadata", "deletionTimestamp"]).unwrap();
            assert_eq!(metadata["deletionTimestamp"], since);
            let object = Object::read(&stored.into()).unwrap();
            assert!(object.is_terminating);
            assert_eq!(metadata["ownerReferences"][0]["uid"], object.owners[0].uid);
            kinds.insert(object.kind);
        }
    }
    assert!(kinds.iter().eq(["ConfigMap", "Widget"]), "{kinds:?}");
}

/// Returns a frame with the DEFLATE stream of `contents`, which claims to have `size` bytes.
fn deflated(contents: &[u8], size: usize) -> Vec<u8> {
    let mut frame = b"\0k8s\x01\0\0\0\0".to_vec();
    prost::encode_length_delimiter(size, &mut frame).unwrap();
    let mut encoder = DeflateEncoder::new(contents, Compression::fast());
    encoder.read_to_end(&mut frame).unwrap();
    correct_checksum(&mut frame);
    frame
}

fn correct_checksum(frame: &mut [u8]) {
    let checksum = crc32c::crc32c(&[&frame[..5], &frame[9..]].concat());
    frame[5..9].copy_from_slice(&checksum.to_le_bytes());
}

#[test]
fn decompressed_size_is_bounded() {
    let size_max = 4 << 20;
    let zeros = vec![0; size_max + 1];
    let largest = deflated(&zeros[..size_max], size_max);
    assert_eq!(decompress(&largest).unwrap().len(), size_max);
    for (size, reason) in [(size_max + 1, Undecodable::TooLarge), (100, Undecodable::Malformed)] {
        let frame = deflated(&zeros, size);
        assert_eq!(decompress(&frame).err(), Some(reason));
        assert_eq!(Stored::read(&frame.into()), Some(Stored::Opaque));
    }
}

#[test]
fn edge_cases_are_decoded_or_refused_with_a_reason() {
    for (case, stored) in cases(EDGE_CASES) {
        let (field, mut actual) = match text(&stored).unwrap() {
            Ok(decoded) => ("decoded", decoded),
            Err(reason) => ("reason", reason.to_string()),
        };
        if let Some((before, _)) = actual.split_once("schema of Kubernetes v") {
            actual = format!("{before}schema of Kubernetes VERSION.");
        }
        assert_eq!(Some(actual.as_str()), case[field].as_str(), "{}", case["key"]);
    }
}

fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for mut varint in [usize::from(number) << 3 | 2, bytes.len()] {
        while varint > 127 {
            encoded.push(varint as u8 | 128);
            varint >>= 7;
        }
        encoded.push(varint as u8);
    }
    [&encoded, bytes].concat()
}

/// Returns a CustomResourceDefinition whose schema is `innermost` inside `depth` levels of `not`.
fn definition(depth: usize, innermost: Vec<u8>) -> Vec<u8> {
    let schema = (0..depth).fold(innermost, |inner, _| field(28, &inner));
    let kind = [
        field(1, b"apiextensions.k8s.io/v1beta1"),
        field(2, b"CustomResourceDefinition"),
    ];
    let object = field(2, &field(5, &field(1, &schema)));
    [b"k8s\0".to_vec(), field(1, &kind.concat()), field(2, &object)].concat()
}

#[test]
fn oversized_objects_are_refused() {
    let description = |text: &str, count| field(4, text.repeat(count).as_bytes());
    assert!(text(&definition(90, description("a\n", 1000))).unwrap().is_ok());
    for (what, value) in [
        ("depth", definition(5000, Vec::new())),
        ("size", definition(0, description("a", 5 << 20))),
        ("fields", definition(0, field(23, b"").repeat(300_000))),
        ("indentation", definition(90, description("a\n", 500_000))),
    ] {
        assert_eq!(text(&value), Some(Err(Undecodable::TooLarge)), "{what}");
    }
    let unknown = (0..5000).fold(Vec::new(), |inner, _| field(200, &inner));
    assert!(
        text(&definition(0, unknown))
            .unwrap()
            .unwrap()
            .contains("200: !!binary")
    );
}

#[test]
fn mutated_objects_are_printable_yaml_or_refused() {
    let fixtures = [OBJECTS, COMPRESSED, EDGE_CASES];
    let objects: Vec<_> = fixtures.into_iter().flat_map(cases).map(|case| case.1).collect();
    let config = ProptestConfig {
        cases: 2000,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    proptest!(config, |(object in any::<Index>(), edits in vec(any::<(Index, u8)>(), 1..4))| {
        let mut value = object.get(&objects).clone();
        for (at, byte) in edits {
            *at.get_mut(&mut value) = byte;
        }
        if is_compressed(&value) && value.len() >= 9 {
            correct_checksum(&mut value);
        }
        if let Some(Ok(yaml)) = text(&value) {
            prop_assert!(yaml.split('\n').all(|line| display::escape(line) == line), "{}", yaml);
            prop_assert!(Parser::new_from_str(&yaml).all(|event| event.is_ok()), "{}", yaml);
        }
    });
}
