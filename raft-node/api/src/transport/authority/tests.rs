//! Feeds requests in every legal HPACK encoding through the filter into `h2`. The encoder is an independent crate.

use super::*;
use futures_util::FutureExt as _;
use httlib_hpack::Encoder;
use proptest::{
    prelude::*,
    test_runner::{Config, RngSeed, TestRunner},
};
use tokio::{io::AsyncWriteExt as _, task::unconstrained};
use tonic::codegen::http::{Method, uri::Authority};

const BAD: [&str; 5] = [
    "http://127.0.0.1:2379",
    "#initially=[http://127.0.0.1:2379;http://127.0.0.1:22379]",
    "127.0.0.1:2379,127.0.0.1:22379",
    "run%2Fdipper.sock",
    "a b\u{e4}",
];
const GOOD: [&str; 4] = ["127.0.0.1:2379", "[::1]:2379", "node-a.example:2379", "etcd"];
const NAMES: [&str; 4] = ["grpc-timeout", "user-agent", "k", "k-2"];

/// A request and its wire encoding.
#[derive(Clone, Debug)]
struct Request {
    authority: Vec<u8>,
    fields: Vec<(&'static str, String)>,
    /// Encoder flags for each field: literal or indexed, Huffman-coded or plain, and so on.
    flags: Vec<u8>,
    /// Position of `:authority` among the pseudo-headers.
    position: usize,
    padding: Option<u8>,
    has_priority: bool,
    /// Offsets at which the header block is split into frames.
    cuts: Vec<usize>,
}

fn any_request() -> impl Strategy<Value = Request> {
    let known = prop::sample::select([&BAD[..], &GOOD].concat()).prop_map(|text| text.as_bytes().to_vec());
    let strange = prop::collection::vec(prop_oneof![32..127u8, 128..=255u8], 1..40);
    let field = (prop::sample::select(&NAMES[..]), "[ -~]{0,300}");
    (
        prop_oneof![4 => known, 1 => strange],
        prop::collection::vec(field, 0..6),
        prop::collection::vec(0..32u8, 10),
        0..4usize,
        prop::option::of(any::<u8>()),
        any::<bool>(),
        prop::collection::vec(any::<usize>(), 0..4),
    )
        .prop_map(
            |(authority, fields, flags, position, padding, has_priority, cuts)| Request {
                authority,
                // HTTP/2 forbids leading and trailing whitespace in a value.
                fields: fields
                    .into_iter()
                    .map(|(name, value)| (name, value.trim().to_owned()))
                    .collect(),
                flags,
                position,
                padding,
                has_priority,
                cuts,
            },
        )
}

/// A client and its HPACK dynamic table.
#[derive(Default)]
struct Client {
    encoder: Encoder<'static>,
    /// Names of the dynamic table entries that the client has added, oldest first.
    entries: Vec<String>,
    bytes: Vec<u8>,
    streams: u32,
}

impl Client {
    fn new() -> Self {
        Self {
            bytes: [PREFACE, &frame(4, 0, 0, &[0, 4, 0, 0, 255, 255])].concat(),
            ..Self::default()
        }
    }

    fn send(&mut self, request: &Request) {
        let mut fields = vec![
            (":method", b"POST".to_vec()),
            (":scheme", b"http".to_vec()),
            (":path", b"/a/b".to_vec()),
        ];
        fields.insert(request.position, (":authority", request.authority.clone()));
        fields.extend(
            request
                .fields
                .iter()
                .map(|(name, value)| (*name, value.clone().into_bytes())),
        );
        let mut block = Vec::new();
        for ((name, value), flags) in fields.into_iter().zip(&request.flags) {
            self.encode(name, value, *flags, &mut block);
        }
        self.streams += 1;
        let stream = 2 * self.streams - 1;
        self.bytes.extend(frames(request, stream, &block));
        self.bytes.extend(frame(0, END_STREAM, stream, b"data"));
    }

    fn encode(&mut self, name: &str, value: Vec<u8>, flags: u8, block: &mut Vec<u8>) {
        let before = block.len();
        // Encode the field name as a reference to the oldest table entry with that name. If there is no such entry, let
        // the encoder choose.
        let oldest = (0..self.entries.len()).find_map(|entry| {
            let number = (61 + self.entries.len() - entry) as u32;
            let is_named = flags & Encoder::BEST_FORMAT == 0 && flags & 1 == 0 && self.entries[entry] == name;
            (is_named && self.encoder.encode((number, value.clone(), flags), block).is_ok()).then_some(())
        });
        if oldest.is_none() {
            let field = (name.as_bytes().to_vec(), value, flags);
            self.encoder.encode(field, block).unwrap();
        }
        if block[before] & 0xc0 == 0x40 {
            self.entries.push(name.to_owned());
        }
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

fn frames(request: &Request, stream: u32, block: &[u8]) -> Vec<u8> {
    let mut cuts: Vec<_> = request.cuts.iter().map(|cut| cut % (block.len() + 1)).collect();
    cuts.sort_unstable();
    let (mut from, mut kind, mut frames) = (0, HEADERS, Vec::new());
    for to in cuts.into_iter().chain([block.len()]) {
        let (mut flags, mut payload) = (if to == block.len() { END_HEADERS } else { 0 }, Vec::new());
        if kind == HEADERS {
            flags |= if request.padding.is_some() { PADDED } else { 0 };
            flags |= if request.has_priority { PRIORITY } else { 0 };
            payload.extend(request.padding);
            payload.extend(request.has_priority.then_some([0, 0, 0, 0, 16]).into_iter().flatten());
        }
        payload.extend(&block[from..to]);
        if kind == HEADERS {
            payload.resize(payload.len() + usize::from(request.padding.unwrap_or(0)), 0);
        }
        frames.extend(frame(kind, flags, stream, &payload));
        (from, kind) = (to, CONTINUATION);
        if flags & END_HEADERS != 0 {
            break;
        }
    }
    frames
}

/// Returns the filter's output for `bytes`, read into buffers whose sizes cycle through `parts`.
fn passed(bytes: &[u8], parts: &[usize]) -> Vec<u8> {
    let (mut filter, mut passed, mut rest) = (AuthorityFilter::default(), Vec::new(), bytes);
    for capacity in parts.iter().cycle() {
        let mut space = vec![0; *capacity];
        let mut buffer = ReadBuf::new(&mut space);
        if !filter.release(&mut buffer) {
            let read;
            (read, rest) = rest.split_at(rest.len().min(*capacity));
            buffer.put_slice(read);
            filter.inspect(&mut buffer, 0);
            if read.is_empty() && filter.buffered.is_empty() {
                break;
            }
        }
        passed.extend_from_slice(buffer.filled());
    }
    passed
}

/// Returns the authority and the sorted header fields of each request that `h2` accepts.
async fn served(bytes: Vec<u8>) -> Result<Vec<(String, Vec<(String, String)>)>, h2::Error> {
    let (mut client, server) = tokio::io::duplex(64 << 20);
    client.write_all(&bytes).await.unwrap();
    let (mut server, mut served) = (h2::server::handshake(server).await?, Vec::new());
    // All input is already written, so `Pending` means that there are no more requests.
    while let Some(Some(request)) = unconstrained(server.accept()).now_or_never() {
        let (request, _) = request?;
        assert_eq!((request.method(), request.uri().path()), (&Method::POST, "/a/b"));
        let text = |value: &[u8]| String::from_utf8(value.to_vec()).unwrap();
        let mut fields: Vec<_> = request
            .headers()
            .iter()
            .map(|(name, value)| (name.to_string(), text(value.as_bytes())))
            .collect();
        fields.sort();
        served.push((request.uri().authority().unwrap().to_string(), fields));
    }
    Ok(served)
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().build().unwrap()
}

#[test]
fn any_authority_header_is_accepted_in_any_hpack_encoding() {
    let seeded = Config {
        cases: 2000,
        rng_seed: RngSeed::Fixed(7541),
        failure_persistence: None,
        ..Config::default()
    };
    let (requests, parts) = (
        prop::collection::vec(any_request(), 1..20),
        prop::collection::vec(1..2000usize, 1..9),
    );
    let runtime = runtime();
    let is_served = |(requests, parts): (Vec<Request>, Vec<usize>)| {
        let mut client = Client::new();
        for request in &requests {
            client.send(request);
        }
        let passed = passed(&client.bytes, &parts);
        let authority = |request: &Request| Authority::try_from(&*request.authority).map(|good| good.to_string());
        if requests.iter().all(|request| authority(request).is_ok()) {
            prop_assert!(passed == client.bytes, "valid requests must not be modified");
        }
        let wanted: Vec<_> = requests
            .iter()
            .map(|request| {
                let own = |(name, value): &(&str, String)| (String::from(*name), value.clone());
                let mut fields: Vec<_> = request.fields.iter().map(own).collect();
                fields.sort();
                (authority(request).unwrap_or("x".to_owned()), fields)
            })
            .collect();
        prop_assert_eq!(runtime.block_on(served(passed)).unwrap(), wanted);
        Ok(())
    };
    TestRunner::new(seeded).run(&(requests, parts), is_served).unwrap();
}

/// Builds a connection with one request per element of `fields`. Each header block is that element followed by
/// `:method POST`, `:scheme http` and `:path /a/b`.
fn connection(fields: &[&[u8]]) -> Vec<u8> {
    let request = |(number, field): (usize, &&[u8])| {
        let block = [*field, &b"\x83\x86\x04\x04/a/b"[..]].concat();
        let stream = 2 * number as u32 + 1;
        [
            frame(HEADERS, END_HEADERS, stream, &block),
            frame(0, END_STREAM, stream, b""),
        ]
        .concat()
    };
    let requests: Vec<u8> = fields.iter().enumerate().flat_map(request).collect();
    [PREFACE, &frame(4, 0, 0, b""), &requests].concat()
}

#[test]
fn empty_authority_header_is_accepted() {
    // Four encodings: static table entry, literal without indexing, literal with indexing, and the new entry.
    let bytes = connection(&[b"\x81", b"\x01\0", b"\x41\0", b"\xbe"]);
    let served = runtime().block_on(served(passed(&bytes, &[4096]))).unwrap();
    assert_eq!(served, vec![("x".to_owned(), Vec::new()); 4]);
}

#[test]
fn unparseable_input_passes_through_unchanged() {
    let headers = |flags, block: &[u8]| [PREFACE, &frame(HEADERS, flags, 1, block)].concat();
    let whole = connection(&[b"\x41\x0ehttp://a:1:2:3"]);
    for bytes in [
        b"GET / HTTP/1.1\r\nhost: http://a\r\n\r\n".to_vec(),
        vec![0xff; 300],
        // An unterminated integer, an invalid Huffman code, and unterminated header blocks.
        headers(END_HEADERS, b"\x41\xff\xff\xff\xff\xff\xff"),
        headers(END_HEADERS, b"\x41\x82\xff\xff"),
        [headers(0, b"\x83"), frame(0, END_STREAM, 1, b"data")].concat(),
        headers(0, &vec![0x83; 2 * HEADER_BLOCK_BYTES_MAX]),
    ] {
        assert!(passed(&bytes, &[100]) == bytes, "{:02x?}", &bytes[..30]);
    }
    // Truncating the input at any offset must not cause an out-of-bounds read.
    for length in 0..whole.len() {
        assert!(passed(&whole[..length], &[7]).len() <= length);
    }
}

#[test]
fn only_the_bandwidth_ping_is_postponed_until_a_later_frame_boundary() {
    let (keep_alive, data) = (frame(PING, 0, 0, &[0; 8]), frame(0, 0, 1, bdp_ping::FRAME));
    let (start, delay) = (Instant::now(), crate::limits::BDP_PING_DELAY);
    for read_bytes in [1, 10, 100] {
        let mut filter = AuthorityFilter::default();
        let mut receive = |bytes: &[u8], now| {
            let mut space = [0; 200];
            let mut buffer = ReadBuf::new(&mut space);
            for read in bytes.chunks(read_bytes) {
                let before = buffer.filled().len();
                buffer.put_slice(read);
                filter.inspect(&mut buffer, before);
                filter.resume_ping(|| now);
                filter.release(&mut buffer);
            }
            buffer.filled().to_vec()
        };
        let first = [PREFACE, bdp_ping::FRAME, &keep_alive].concat();
        assert_eq!(receive(&first, start), [PREFACE, &keep_alive].concat());
        assert_eq!(receive(&data, start + delay / 2), data);
        assert_eq!(receive(&data[..12], start + delay / 2), data[..12]);
        assert_eq!(receive(&data[12..14], start + delay), data[12..14]);
        assert_eq!(
            receive(&[&data[14..], &data[..12]].concat(), start + delay),
            [&data[14..], bdp_ping::FRAME, &data[..12]].concat()
        );
        assert_eq!(receive(&data[12..], start + delay), data[12..]);
        assert_eq!(receive(&data, start + 3 * delay), data);
    }
}
