//! Splits a request body into JSON objects incrementally, because a client may keep a watch request open and send more
//! objects later. Whitespace between objects is skipped. For a unary request, an empty body counts as `{}`.

use super::json::{from_json, offload_if_large};
use crate::{
    member::Member,
    rpc::{grpc_go_errors, lazy_stream::Source, response_body::prefixed},
};
use bytes::{Bytes, BytesMut};
use http_body::Body as _;
use prost_reflect::MessageDescriptor;
use std::{future::poll_fn, ops::Range, pin::Pin, sync::Arc};
use tonic::{Status, body::Body};

/// Allowed ratio of JSON size to protobuf size. Base64 adds 33%; field names and whitespace account for the rest.
pub const TEXT_FACTOR: usize = 2;

/// The UTF-8 byte order mark, which some editors write at the start of a file.
const BYTE_ORDER_MARK: [u8; 3] = [0xef, 0xbb, 0xbf];

/// The JSON objects of a request body, in order.
pub struct Objects<M> {
    member: Arc<M>,
    body: Body,
    input: MessageDescriptor,
    is_stream: bool,
    message_bytes_max: usize,
    read: BytesMut,
    scanner: ObjectScanner,
    has_ended: bool,
}

impl<M: Member> Objects<M> {
    pub fn new(
        member: Arc<M>,
        body: Body,
        input: MessageDescriptor,
        is_stream: bool,
        message_bytes_max: usize,
    ) -> Self {
        Self {
            member,
            body,
            input,
            is_stream,
            message_bytes_max,
            read: BytesMut::new(),
            scanner: ObjectScanner::default(),
            has_ended: false,
        }
    }

    /// Returns the JSON text of the next object, or `None` at the end of the body.
    async fn next_text(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(object) = self.scanner.find(&self.read)? {
                self.scanner = ObjectScanner::default();
                return Ok(Some(self.read.split_to(object.end).split_off(object.start).freeze()));
            }
            if self.read.len() > TEXT_FACTOR * self.message_bytes_max {
                return Err(grpc_go_errors::larger_than_max(self.read.len(), self.message_bytes_max));
            }
            let Some(frame) = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await else {
                let is_truncated = self.scanner.is_inside();
                return if is_truncated {
                    Err(Status::invalid_argument("unexpected EOF"))
                } else {
                    Ok(None)
                };
            };
            if let Ok(data) = frame?.into_data() {
                self.read.extend_from_slice(&data);
            }
        }
    }
}

impl<M: Member> Source for Objects<M> {
    /// An encoded message with its gRPC length prefix.
    type Item = Bytes;

    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        if self.has_ended {
            return None;
        }
        let text = match self.next_text().await {
            Ok(Some(text)) => text,
            Ok(None) if self.is_stream => return None,
            Ok(None) => Bytes::from_static(b"{}"),
            Err(status) => return Some(Err(status)),
        };
        self.has_ended = !self.is_stream;
        let input = self.input.clone();
        let translate = move |text: Bytes| prefixed(&from_json(input.clone(), &text)?, 0);
        Some(offload_if_large(&*self.member, text, translate).await)
    }
}

/// Incremental scanner that finds the end of a JSON object in one pass, however the input is chunked.
#[derive(Default)]
struct ObjectScanner {
    start: usize,
    seen: usize,
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl ObjectScanner {
    fn is_inside(&self) -> bool {
        self.depth > 0
    }

    /// Scans the bytes added since the last call. Returns the object's range once it is complete.
    fn find(&mut self, read: &[u8]) -> Result<Option<Range<usize>>, Status> {
        while let Some(&byte) = read.get(self.seen) {
            self.seen += 1;
            if self.in_string {
                self.in_string = self.is_escaped || byte != b'"';
                self.is_escaped = !self.is_escaped && byte == b'\\';
                continue;
            }
            match byte {
                b'{' => {
                    if self.depth == 0 {
                        self.start = self.seen - 1;
                    }
                    self.depth += 1;
                }
                b'}' if self.depth == 1 => return Ok(Some(self.start..self.seen)),
                b'}' if self.depth > 1 => self.depth -= 1,
                b'"' if self.depth > 0 => self.in_string = true,
                _ if self.depth > 0 || byte.is_ascii_whitespace() || BYTE_ORDER_MARK.contains(&byte) => {}
                _ => {
                    let found = char::from(byte);
                    return Err(Status::invalid_argument(format!(
                        "the request body must be a JSON object, such as {{\"key\":\"Zm9v\"}}, but found {found:?} \
                         instead"
                    )));
                }
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(text: &str, piece: usize) -> Result<Vec<String>, Status> {
        let (mut read, mut scanner, mut found) = (BytesMut::new(), ObjectScanner::default(), Vec::new());
        for piece in text.as_bytes().chunks(piece) {
            read.extend_from_slice(piece);
            while let Some(object) = scanner.find(&read)? {
                scanner = ObjectScanner::default();
                let text = read.split_to(object.end).split_off(object.start);
                found.push(String::from_utf8(text.to_vec()).unwrap());
            }
        }
        Ok(found)
    }

    #[test]
    fn objects_are_split_correctly_at_any_chunk_size() {
        let text = "\u{feff} ".to_owned()
            + r#"{"a":"}\"{\\"} {"b":{"c":[{}]}}
            {}"#;
        for piece in 1..=text.len() {
            assert_eq!(
                split(&text, piece).unwrap(),
                [r#"{"a":"}\"{\\"}"#, r#"{"b":{"c":[{}]}}"#, "{}"]
            );
        }
    }

    #[test]
    fn non_object_input_is_rejected() {
        for text in ["[{}]", "5", "\"{}\"", "{}}"] {
            assert!(split(text, 1).is_err(), "{text}");
        }
    }
}
