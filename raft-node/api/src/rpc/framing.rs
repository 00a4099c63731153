//! Finds the messages in a request body, however it is chunked: gRPC's length-prefixed messages, or the JSON gateway's
//! objects. Scanning allocates nothing, so a message can be checked and charged while it arrives.

use std::{io::Read, ops::Range};

use flate2::read::MultiGzDecoder;
use tonic::Status;

use super::grpc_go_errors::larger_than_max;

/// Size of the gRPC message prefix: a 1-byte compression flag and a 4-byte length.
pub const PREFIX_BYTES: usize = 5;
/// Allowed ratio of JSON size to protobuf size. Base64 adds 33%; field names and whitespace account for the rest.
pub const TEXT_FACTOR: usize = 2;

/// The UTF-8 byte order mark, which some editors write at the start of a file.
const BYTE_ORDER_MARK: [u8; 3] = [0xef, 0xbb, 0xbf];
/// Memory of a parsed JSON object, which keeps its fields in a B-tree, and of a field or an element of an array.
const JSON_OBJECT_BYTES: usize = 1024;
const JSON_ELEMENT_BYTES: usize = 192;
/// Memory of a byte that an error message would quote as an escape sequence, such as `\u{7f}`.
const JSON_ESCAPED_BYTES: usize = 12;

/// A scanner for the messages of one request body.
#[derive(Clone, Debug)]
pub struct Framing(Format);

#[derive(Clone, Debug)]
enum Format {
    Grpc(Grpc),
    Json(Json),
}

/// The part of a chunk that [`Framing::scan`] consumed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scanned {
    /// The bytes that belong to the message. The next scan continues at the end of this range.
    pub payload: Range<usize>,
    /// Whether the message ends here.
    pub is_complete: bool,
}

impl Framing {
    /// Returns a scanner for gRPC messages. They may be compressed if `accepts_gzip` is set.
    pub fn grpc(accepts_gzip: bool) -> Self {
        Self(Format::Grpc(Grpc {
            accepts_gzip,
            ..Grpc::default()
        }))
    }

    /// Returns a scanner for JSON objects. It skips the whitespace between them.
    pub fn json() -> Self {
        Self(Format::Json(Json::default()))
    }

    /// Scans `chunk` up to the end of the current message, which may have `bytes_max` bytes as protobuf.
    pub fn scan(&mut self, chunk: &[u8], bytes_max: usize) -> Result<Scanned, Status> {
        match &mut self.0 {
            Format::Grpc(grpc) => grpc.scan(chunk, bytes_max),
            Format::Json(json) => json.scan(chunk, bytes_max),
        }
    }

    /// Fails if the body may not end here, because it is inside a message.
    pub fn check_end(&self) -> Result<(), Status> {
        match &self.0 {
            Format::Grpc(grpc) if grpc.filled > 0 => Err(Status::internal("Unexpected EOF decoding stream.")),
            Format::Json(json) if json.depth > 0 => Err(Status::invalid_argument("unexpected EOF")),
            _ => Ok(()),
        }
    }

    /// Returns whether the messages are JSON objects.
    pub fn is_json(&self) -> bool {
        matches!(self.0, Format::Json(_))
    }

    /// Returns the length in the prefix of the last scanned gRPC message.
    pub fn announced_bytes(&self) -> Option<usize> {
        match &self.0 {
            Format::Grpc(grpc) => grpc.length,
            Format::Json(_) => None,
        }
    }

    /// Returns whether the last scanned message must be passed to [`inflate`].
    pub fn is_compressed(&self) -> bool {
        matches!(&self.0, Format::Grpc(grpc) if grpc.prefix[0] == 1)
    }

    /// Returns the memory that the structure of the last scanned JSON object takes when it is parsed.
    pub fn json_bytes(&self) -> usize {
        match &self.0 {
            Format::Grpc(_) => 0,
            Format::Json(json) => json.parsed_bytes,
        }
    }
}

/// Decompresses a message, which may have several gzip members, and stops as soon as it exceeds `bytes_max`.
pub fn inflate(compressed: &[u8], bytes_max: usize) -> Result<Vec<u8>, Status> {
    let mut message = Vec::new();
    let read = MultiGzDecoder::new(compressed)
        .take(bytes_max as u64 + 1)
        .read_to_end(&mut message);
    read.map_err(|error| Status::internal(format!("grpc: failed to decompress the received message: {error}")))?;
    if message.len() > bytes_max {
        return Err(larger_than_max(message.len(), bytes_max));
    }
    message.shrink_to_fit();
    Ok(message)
}

#[derive(Clone, Debug, Default)]
struct Grpc {
    accepts_gzip: bool,
    prefix: [u8; PREFIX_BYTES],
    /// Received bytes of the prefix. It is 0 between messages.
    filled: usize,
    length: Option<usize>,
    left: usize,
}

impl Grpc {
    fn scan(&mut self, chunk: &[u8], bytes_max: usize) -> Result<Scanned, Status> {
        let start = chunk.len().min(PREFIX_BYTES - self.filled);
        if self.filled < PREFIX_BYTES {
            self.prefix[self.filled..][..start].copy_from_slice(&chunk[..start]);
            self.filled += start;
            self.length = (self.filled == PREFIX_BYTES)
                .then(|| self.check_prefix(bytes_max))
                .transpose()?;
            self.left = self.length.unwrap_or(0);
        }
        let taken = self.left.min(chunk.len() - start);
        self.left -= taken;
        let is_complete = self.filled == PREFIX_BYTES && self.left == 0;
        if is_complete {
            self.filled = 0;
        }
        Ok(Scanned {
            payload: start..start + taken,
            is_complete,
        })
    }

    /// Returns the length of the message. The errors match tonic's and gRPC-Go's.
    fn check_prefix(&self, bytes_max: usize) -> Result<usize, Status> {
        let [flag, length @ ..] = self.prefix;
        let length = u32::from_be_bytes(length) as usize;
        match flag {
            1 if !self.accepts_gzip => Err(Status::internal(
                "protocol error: received message with compressed-flag but no grpc-encoding was specified",
            )),
            2.. => Err(Status::internal(format!(
                "protocol error: received message with invalid compression flag: {flag} (valid flags are 0 and 1), \
                 while sending request"
            ))),
            _ if length > bytes_max => Err(larger_than_max(length, bytes_max)),
            _ => Ok(length),
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Json {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
    text_bytes: usize,
    parsed_bytes: usize,
}

impl Json {
    fn scan(&mut self, chunk: &[u8], bytes_max: usize) -> Result<Scanned, Status> {
        let mut start = 0;
        if self.depth == 0 {
            *self = Self::default();
            let is_padding = |byte: &&u8| byte.is_ascii_whitespace() || BYTE_ORDER_MARK.contains(byte);
            start = chunk.iter().take_while(is_padding).count();
            if let Some(found) = chunk.get(start).filter(|byte| **byte != b'{') {
                return Err(Status::invalid_argument(format!(
                    "the request body must be a JSON object, such as {{\"key\":\"Zm9v\"}}, but found {:?} instead",
                    char::from(*found)
                )));
            }
        }
        let last = chunk[start..].iter().position(|byte| self.ends_with(*byte));
        let payload = start..last.map_or(chunk.len(), |last| start + last + 1);
        self.text_bytes += payload.len();
        if self.text_bytes > TEXT_FACTOR.saturating_mul(bytes_max) {
            return Err(larger_than_max(self.text_bytes, bytes_max));
        }
        Ok(Scanned {
            payload,
            is_complete: last.is_some(),
        })
    }

    /// Takes the next byte of an object, and returns whether it is the last.
    fn ends_with(&mut self, byte: u8) -> bool {
        if self.in_string {
            if byte >= 0x7f || self.is_escaped {
                self.parsed_bytes += JSON_ESCAPED_BYTES;
            }
            self.in_string = self.is_escaped || byte != b'"';
            self.is_escaped = !self.is_escaped && byte == b'\\';
            return false;
        }
        match byte {
            b'{' => {
                self.depth += 1;
                self.parsed_bytes += JSON_OBJECT_BYTES;
            }
            b'}' => self.depth -= 1,
            b'"' => self.in_string = true,
            b',' | b'[' => self.parsed_bytes += JSON_ELEMENT_BYTES,
            _ => {}
        }
        self.depth == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(mut framing: Framing, body: &[u8], chunk_bytes: usize) -> Result<Vec<String>, Status> {
        let (mut found, mut message) = (Vec::new(), Vec::new());
        for mut chunk in body.chunks(chunk_bytes) {
            while !chunk.is_empty() {
                let Scanned { payload, is_complete } = framing.scan(chunk, 10)?;
                message.extend_from_slice(&chunk[payload.clone()]);
                chunk = &chunk[payload.end..];
                if is_complete {
                    found.push(String::from_utf8(std::mem::take(&mut message)).unwrap());
                }
            }
        }
        framing.check_end().map(|()| found)
    }

    #[test]
    fn messages_are_split_correctly_at_any_chunk_size() {
        let objects = [r#"{"a":"}\"{\\"}"#, r#"{"b":{"c":[{}]}}"#, "{}"];
        let text = format!("\u{feff} {} {}\n  {}\n", objects[0], objects[1], objects[2]);
        let messages = b"\0\0\0\0\x02ab\0\0\0\0\0\0\0\0\0\x01c";
        for chunk_bytes in 1..=text.len() {
            assert_eq!(split(Framing::json(), text.as_bytes(), chunk_bytes).unwrap(), objects);
            assert_eq!(
                split(Framing::grpc(false), messages, chunk_bytes).unwrap(),
                ["ab", "", "c"]
            );
        }
    }

    #[test]
    fn all_gzip_members_are_inflated_within_one_limit() {
        let mut compressed = Vec::new();
        for member in [b"ab", b"cd"] {
            let mut encoder = flate2::read::GzEncoder::new(&member[..], flate2::Compression::fast());
            encoder.read_to_end(&mut compressed).unwrap();
        }
        assert_eq!(inflate(&compressed, 4).unwrap(), b"abcd");
        assert!(inflate(&compressed, 3).is_err());
    }

    #[test]
    fn json_that_is_not_a_complete_object_within_the_limit_is_rejected() {
        for text in ["[{}]", "5", "\"{}\"", "{}}", "{\"}", r#"{"key":"aaaaaaaaaaaaaaa"}"#] {
            assert!(split(Framing::json(), text.as_bytes(), 1).is_err(), "{text}");
        }
    }
}
