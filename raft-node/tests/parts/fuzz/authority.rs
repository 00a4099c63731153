//! The repair of `:authority`. The input is tried as the bytes after the HTTP/2 preface, and as a list of frames, each
//! of which is a type, flags and a payload.

use api::{limits::HEADER_BLOCK_BYTES_MAX, transport::AuthorityFilter};
use httlib_hpack::Decoder;
use tokio::io::ReadBuf;
use tonic::codegen::http::uri::Authority;

use super::{input::parts, memory::Limit};

const LIMIT: Limit = Limit {
    fixed_bytes: 1 << 10,
    factor: 64,
};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// Maximum number of frames in a header block that `h2` accepts.
const BLOCK_FRAMES_MAX: usize = 7;

pub fn run(input: &[u8]) {
    let mut framed = PREFACE.to_vec();
    for part in parts(input) {
        if let [kind, flags, payload @ ..] = part {
            framed.extend(&(payload.len() as u32).to_be_bytes()[1..]);
            framed.extend([*kind, *flags, 0, 0, 0, 1]);
            framed.extend(payload);
        }
    }
    for sent in [[PREFACE, input].concat(), framed] {
        let passed = filter(&sent, sent.len());
        // The filter may give up on a block beyond the limit, depending on how much of it one read returns.
        if passed.len().max(sent.len()) <= HEADER_BLOCK_BYTES_MAX {
            assert!(filter(&sent, 7) == passed, "the size of the reads changes the output");
            assert!(filter(&passed, passed.len()) == passed, "the output needs repair");
            compare(&sent[PREFACE.len()..], &passed[PREFACE.len()..]);
        }
    }
}

/// Returns the filter's output for a connection that is read `read_bytes` at a time.
fn filter(sent: &[u8], read_bytes: usize) -> Vec<u8> {
    let (mut space, mut passed) = (vec![0; read_bytes], Vec::with_capacity(4 * sent.len()));
    let mut filter = AuthorityFilter::default();
    LIMIT.total(sent, || {
        for read in sent.chunks(read_bytes).chain([&[][..]]) {
            let mut buffer = ReadBuf::new(&mut space);
            buffer.put_slice(read);
            filter.inspect(&mut buffer, 0);
            loop {
                passed.extend_from_slice(buffer.filled());
                buffer.clear();
                if !filter.release(&mut buffer) {
                    break;
                }
            }
        }
    });
    passed
}

/// Decodes both sides with an independent decoder, up to the first invalid frame. Only invalid authorities may differ,
/// and only empty DATA frames may be missing.
fn compare(mut sent: &[u8], mut passed: &[u8]) {
    let (mut client, mut server) = (Decoder::default(), Decoder::default());
    let (mut has_huffman, mut has_grown) = (false, false);
    while let Some((head, payload)) = next_message(&mut sent) {
        // gRPC-Go's bandwidth ping stays in the filter until its delay has passed.
        if head == (PING, 0, [0; 4]) && payload == [2, 4, 16, 16, 9, 14, 7, 7] {
            return;
        }
        if head.0 == DATA && head.1 & END_STREAM == 0 && payload.is_empty() {
            continue;
        }
        let (passed_head, passed_payload) = next_message(&mut passed).expect("a frame is lost");
        assert_eq!(head, passed_head);
        if head.0 != HEADERS {
            assert_eq!(payload, passed_payload);
            continue;
        }
        let Some(fields) = decode(&mut client, payload, &mut has_huffman) else {
            return;
        };
        // The placeholder is longer than an empty authority, so it can evict an entry from the server's table.
        has_grown |= fields.contains(&(b":authority".to_vec(), Vec::new()));
        let Some(passed_fields) = decode(&mut server, passed_payload, &mut has_huffman) else {
            return assert!(has_grown, "the repaired block cannot be decoded");
        };
        assert_eq!(fields.len(), passed_fields.len());
        for (field, passed) in fields.into_iter().zip(passed_fields) {
            if field.0 != b":authority" || Authority::try_from(&*field.1).is_ok() {
                assert_eq!(passed, field);
            // This decoder accepts some invalid Huffman codes, at which the filter stops.
            } else if !has_huffman || passed != field {
                assert_eq!(passed, (field.0, b"x".to_vec()));
            }
        }
    }
}

/// A frame's type, flags and stream.
type Head = (u8, u8, [u8; 4]);

/// Reads a frame, or all frames of a header block.
fn next_message(bytes: &mut &[u8]) -> Option<(Head, Vec<u8>)> {
    let ((kind, flags, stream), mut payload) = next_frame(bytes)?;
    if kind != HEADERS {
        return Some(((kind, flags, stream), payload.to_vec()));
    }
    if flags & PADDED != 0 {
        let (padding, rest) = payload.split_first()?;
        payload = &rest[..rest.len().checked_sub(usize::from(*padding))?];
    }
    let mut block = payload.get(if flags & PRIORITY == 0 { 0 } else { 5 }..)?.to_vec();
    let mut last_flags = flags;
    for _ in 0..BLOCK_FRAMES_MAX {
        if last_flags & END_HEADERS != 0 {
            return Some(((kind, flags & END_STREAM, stream), block));
        }
        let (head, payload) = next_frame(bytes).filter(|(head, _)| (head.0, head.2) == (CONTINUATION, stream))?;
        block.extend(payload);
        last_flags = head.1;
    }
    None
}

fn next_frame<'a>(bytes: &mut &'a [u8]) -> Option<(Head, &'a [u8])> {
    let [a, b, c, kind, flags, stream @ ..] = *bytes.split_off(..9)?.first_chunk::<9>()?;
    let payload = bytes.split_off(..u32::from_be_bytes([0, a, b, c]) as usize)?;
    Some(((kind, flags, stream), payload))
}

/// Returns the names and values in a header block.
fn decode(decoder: &mut Decoder<'_>, mut block: Vec<u8>, has_huffman: &mut bool) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
    // The decoder panics on a truncated field.
    let mut rest = &block[..];
    while let Some(first) = rest.first() {
        let (mask, has_value) = match first {
            0x80.. => (0x7f, false),
            0x40.. => (0x3f, true),
            0x20.. => (0x1f, false),
            _ => (0x0f, true),
        };
        let has_name = integer(&mut rest, mask)? == 0 && has_value;
        for _ in 0..u8::from(has_name) + u8::from(has_value) {
            *has_huffman |= *rest.first()? >= 0x80;
            let length = integer(&mut rest, 0x7f)?;
            rest.split_off(..length)?;
        }
    }
    let mut fields = Vec::new();
    decoder.decode(&mut block, &mut fields).ok()?;
    Some(fields.into_iter().map(|(name, value, _)| (name, value)).collect())
}

fn integer(bytes: &mut &[u8], mask: u8) -> Option<usize> {
    let prefix = bytes.split_off_first()? & mask;
    let length = match bytes.iter().take(4).position(|byte| *byte < 0x80) {
        _ if prefix < mask => 0,
        last => last? + 1,
    };
    let digits = bytes.split_off(..length)?.iter().rev();
    Some(usize::from(prefix) + digits.fold(0, |value, byte| value << 7 | usize::from(byte & 0x7f)))
}
