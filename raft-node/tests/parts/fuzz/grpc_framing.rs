//! The framing and decompression of gRPC messages. The input is tried as a request body, and as a message that is
//! compressed first.

use std::io::Write;

use api::rpc::framing::{Framing, inflate};
use flate2::{Compression, write::GzEncoder};

use super::memory::Limit;

const MESSAGE_BYTES_MAX: usize = 4 << 10;

const NOTHING_BUT_AN_ERROR: Limit = Limit {
    fixed_bytes: 1 << 10,
    factor: 0,
};
/// The decompressor's state, a message of the maximum size, and the optional fields of the gzip header.
const INFLATE_LIMIT: Limit = Limit {
    fixed_bytes: (160 << 10) + 2 * MESSAGE_BYTES_MAX,
    factor: 2,
};

pub fn run(input: &[u8]) {
    for accepts_gzip in [false, true] {
        let (messages, is_whole) = split(&Framing::grpc(accepts_gzip), input, MESSAGE_BYTES_MAX);
        let mut rest = input;
        for message in messages {
            let ([flag, length @ ..], after) = rest.split_first_chunk::<5>().unwrap();
            assert!(*flag <= u8::from(accepts_gzip) && message.len() <= MESSAGE_BYTES_MAX);
            assert_eq!(u32::from_be_bytes(*length) as usize, message.len());
            rest = after.strip_prefix(&message[..]).expect("the message is the body's");
            if *flag == 1
                && let Ok(inflated) = INFLATE_LIMIT.peak(&message, || inflate(&message, MESSAGE_BYTES_MAX))
            {
                assert!(inflated.len() <= MESSAGE_BYTES_MAX);
            }
        }
        assert_eq!(is_whole, rest.is_empty());
        if let Some(([flag, length @ ..], after)) = rest.split_first_chunk::<5>() {
            let is_complete = u32::from_be_bytes(*length) as usize <= after.len().min(MESSAGE_BYTES_MAX);
            assert!(!is_complete || *flag > u8::from(accepts_gzip), "a valid message is refused");
        }
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(input).unwrap();
    let compressed = encoder.finish().unwrap();
    let inflated = INFLATE_LIMIT.peak(&compressed, || inflate(&compressed, MESSAGE_BYTES_MAX));
    assert_eq!(inflated.ok().as_deref(), (input.len() <= MESSAGE_BYTES_MAX).then_some(input));
}

/// Returns the messages before the first error, and whether there is no error. The size of the chunks must not matter.
pub fn split(framing: &Framing, body: &[u8], bytes_max: usize) -> (Vec<Vec<u8>>, bool) {
    let in_chunks_of = |chunk_bytes: usize| {
        let (mut framing, mut messages, mut message) = (framing.clone(), Vec::new(), Vec::new());
        for mut chunk in body.chunks(chunk_bytes) {
            while !chunk.is_empty() {
                let Ok(scanned) = NOTHING_BUT_AN_ERROR.total(chunk, || framing.scan(chunk, bytes_max)) else {
                    return (messages, false);
                };
                message.extend_from_slice(&chunk[scanned.payload.clone()]);
                chunk = &chunk[scanned.payload.end..];
                messages.extend(scanned.is_complete.then(|| std::mem::take(&mut message)));
            }
        }
        (messages, framing.check_end().is_ok())
    };
    let whole = in_chunks_of(usize::MAX);
    assert_eq!(in_chunks_of(3), whole);
    whole
}
