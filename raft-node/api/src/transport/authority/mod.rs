//! Repairs requests with an invalid `:authority` header. etcd clients send such values and gRPC-Go's server ignores
//! them, but the `h2` crate rejects them with a protocol error that no higher layer can intercept:
//!
//! ```text
//!   http://127.0.0.1:2379                               etcdctl 3.4, one endpoint (Status, HashKV, Defragment, ...)
//!   #initially=[http://127.0.0.1:2379;http://...]       clientv3 3.5.0
//!   127.0.0.1:2379,127.0.0.1:22379                      gRPC's C core (Python, C++, Ruby, PHP) with several addresses
//!   run%2Fdipper.sock                                   gRPC's C core over a Unix socket
//! ```
//! This filter inspects the client's bytes before `h2` sees them and replaces an invalid authority with a placeholder.
//! A client sends its authority once and then refers to the HPACK table entry, but a proxy multiplexes many clients on
//! one connection. Every request is therefore inspected, in place in the read buffer:
//!
//! ```text
//!   read --> preface --> frame --> frame ...       not copied; the header fields of a request are scanned once
//!                          \--> header block       buffered until it is complete
//!                                    \--> repaired and emitted as one frame
//! ```
//! No other protocol violation is tolerated. Rejected alternatives: patching `h2`, and re-encoding all headers.
//!
//! `h2` acknowledges pings automatically, so this filter also delays gRPC-Go's bandwidth ping (see `bdp_ping`). It drops
//! empty DATA frames too, which mean nothing, because `h2` closes a connection after 100 of them.

mod hpack;

use self::hpack::Table;
use super::bdp_ping::{self, BdpPing};
use crate::limits::HEADER_BLOCK_BYTES_MAX;
use std::{borrow::Cow, time::Instant};
use tokio::io::ReadBuf;

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(super) const FRAME_HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
/// Maximum number of frames in a header block, which is also the limit of `h2`. An incomplete block is parsed again
/// after every read, so that must be cheap.
const BLOCK_FRAMES_MAX: usize = 7;

/// Per-connection filter that detects the protocol and repairs invalid authorities.
#[derive(Default)]
pub struct AuthorityFilter {
    /// Bytes read from the socket but not yet passed on.
    buffered: Vec<u8>,
    /// Number of leading bytes of `buffered` that are ready to be passed on.
    ready: usize,
    next: Next,
    protocol: Option<Protocol>,
    has_request: bool,
    table: Table,
    bdp_ping: BdpPing,
}

/// The protocol of a connection. HTTP/2 is treated as gRPC; probes and scrapers use HTTP/1.1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Grpc,
    Http1,
}

/// The input that the parser expects next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Next {
    /// The connection preface, which distinguishes HTTP/2 from HTTP/1.1.
    #[default]
    Preface,
    Frame,
    /// The remaining payload bytes of a frame that is not a HEADERS frame.
    Payload(usize),
    /// The rest of the connection, which is passed on without inspection.
    Passthrough,
}

/// The action to take on the leading bytes of the input.
enum Step {
    Pass(usize),
    /// The input is incomplete; wait for more.
    Wait,
    /// Replace the given number of input bytes, which hold a header block that `h2` would reject, with the given
    /// repaired frame, and continue with the given table.
    Replace(usize, Vec<u8>, Table),
    DropEmptyFrame,
    PostponePing,
    ResumePing,
}

impl AuthorityFilter {
    /// Returns the client's protocol, or `None` if too few bytes have arrived to detect it.
    pub fn protocol(&self) -> Option<Protocol> {
        self.protocol
    }

    /// Returns whether the client has sent a request or a PING, or more bytes than any client sends before either.
    pub fn has_request(&self) -> bool {
        self.has_request || self.next == Next::Passthrough || self.buffered.len() > HEADER_BLOCK_BYTES_MAX
    }

    /// Inspects the bytes of `buffer` after offset `before`. Incomplete frames and frames that need repair are moved to
    /// the internal buffer, along with everything after them. An empty read means end of stream.
    pub fn inspect(&mut self, buffer: &mut ReadBuf<'_>, before: usize) {
        let read = &buffer.filled()[before..];
        if read.is_empty() {
            self.next = Next::Passthrough;
        }
        let mut passed = 0;
        while self.buffered.is_empty() && passed < read.len() {
            let Step::Pass(bytes) = self.step(&read[passed..]) else {
                break;
            };
            passed += bytes;
        }
        self.hold(&read[passed..]);
        buffer.set_filled(before + passed);
    }

    /// Inspects `bytes` and keeps them in the internal buffer until [`Self::release`].
    pub fn hold(&mut self, bytes: &[u8]) {
        self.buffered.extend_from_slice(bytes);
        let mut buffered = std::mem::take(&mut self.buffered);
        // `repaired` stands for the first `copied` bytes. Replacing in place would move the rest once per request.
        let (mut repaired, mut copied, mut at) = (Vec::new(), 0, self.ready);
        while at < buffered.len() {
            match self.step(&buffered[at..]) {
                Step::Pass(bytes) => at += bytes,
                Step::Wait => break,
                Step::Replace(bytes, frame, table) => {
                    repaired.extend_from_slice(&buffered[copied..at]);
                    repaired.extend(frame);
                    at += bytes;
                    (copied, self.table) = (at, table);
                }
                Step::DropEmptyFrame => {
                    repaired.extend_from_slice(&buffered[copied..at]);
                    at += FRAME_HEADER_BYTES;
                    copied = at;
                }
                Step::PostponePing => {
                    repaired.extend_from_slice(&buffered[copied..at]);
                    at += bdp_ping::FRAME.len();
                    (copied, self.bdp_ping) = (at, BdpPing::Arrived);
                }
                Step::ResumePing => {
                    repaired.extend_from_slice(&buffered[copied..at]);
                    repaired.extend(bdp_ping::FRAME);
                    (copied, self.bdp_ping) = (at, BdpPing::None);
                }
            }
        }
        self.ready = repaired.len() + at - copied;
        if copied > 0 || !repaired.is_empty() {
            buffered.splice(..copied, repaired);
        }
        self.buffered = buffered;
    }

    /// Makes a postponed ping ready if it is due and the input is between two frames.
    pub(super) fn resume_ping(&mut self, now: impl Fn() -> Instant) {
        self.bdp_ping.advance(now);
        if self.bdp_ping == BdpPing::Due && matches!(self.next, Next::Frame | Next::Payload(0)) {
            let at = self.ready;
            self.buffered.splice(at..at, bdp_ping::FRAME.iter().copied());
            self.ready += bdp_ping::FRAME.len();
            self.bdp_ping = BdpPing::None;
        }
    }

    /// Returns the end of a postponed ping's delay, while that lasts.
    pub(super) fn ping_due_at(&self) -> Option<Instant> {
        match self.bdp_ping {
            BdpPing::DueAt(due) => Some(due),
            _ => None,
        }
    }

    /// Moves buffered bytes that are ready into `buffer`. Returns `false` if none were moved.
    pub fn release(&mut self, buffer: &mut ReadBuf<'_>) -> bool {
        let passed = self.ready.min(buffer.remaining());
        if passed == 0 {
            return false;
        }
        buffer.put_slice(&self.buffered[..passed]);
        self.buffered.drain(..passed);
        self.ready -= passed;
        if self.buffered.is_empty() {
            self.buffered = Vec::new();
        }
        true
    }

    /// Decides how to handle the start of `bytes`. On `Step::Pass`, also advances the parser state past the passed
    /// bytes.
    fn step(&mut self, bytes: &[u8]) -> Step {
        match self.next {
            Next::Preface => self.preface(bytes),
            Next::Frame if self.bdp_ping == BdpPing::Due => Step::ResumePing,
            Next::Frame => self.frame(bytes),
            Next::Payload(length) if length > bytes.len() => {
                self.next = Next::Payload(length - bytes.len());
                Step::Pass(bytes.len())
            }
            Next::Payload(length) => {
                self.next = Next::Frame;
                Step::Pass(length)
            }
            Next::Passthrough => Step::Pass(bytes.len()),
        }
    }

    fn preface(&mut self, bytes: &[u8]) -> Step {
        let seen = bytes.len().min(PREFACE.len());
        if bytes[..seen] != PREFACE[..seen] {
            self.protocol = Some(Protocol::Http1);
            return self.stop_inspecting(bytes);
        }
        if seen < PREFACE.len() {
            return Step::Wait;
        }
        self.protocol = Some(Protocol::Grpc);
        self.next = Next::Frame;
        Step::Pass(seen)
    }

    fn frame(&mut self, bytes: &[u8]) -> Step {
        let Some(header) = Header::of(bytes) else {
            return Step::Wait;
        };
        self.has_request |= matches!(header.kind, HEADERS | PING);
        if self.bdp_ping == BdpPing::None {
            if bytes.starts_with(bdp_ping::FRAME) {
                return Step::PostponePing;
            }
            if bdp_ping::FRAME.starts_with(bytes) {
                return Step::Wait;
            }
        }
        if header.is_partial_data() && header.length == 0 {
            return Step::DropEmptyFrame;
        }
        if header.kind != HEADERS {
            self.next = Next::Payload(header.length);
            return Step::Pass(FRAME_HEADER_BYTES);
        }
        let Some(block) = Block::of(bytes) else {
            // `h2` rejects larger header blocks, so there is no point in buffering them.
            let is_within_limit = bytes.len() <= HEADER_BLOCK_BYTES_MAX;
            return if is_within_limit {
                Step::Wait
            } else {
                self.stop_inspecting(bytes)
            };
        };
        match self.table.repair(&block.fields) {
            // The block is interrupted or has too many frames, so `h2` will close the connection.
            _ if block.flags & END_HEADERS == 0 => self.stop_inspecting(bytes),
            Some((table, Cow::Borrowed(_))) => {
                self.table = table;
                Step::Pass(block.bytes)
            }
            Some((table, Cow::Owned(fields))) => Step::Replace(block.bytes, block.with_fields(&fields), table),
            None => self.stop_inspecting(bytes),
        }
    }

    /// Stops inspecting the connection. Input that cannot be parsed here is left for hyper to handle or reject.
    fn stop_inspecting(&mut self, bytes: &[u8]) -> Step {
        self.next = Next::Passthrough;
        Step::Pass(bytes.len())
    }
}

/// An HTTP/2 frame header.
pub(super) struct Header<'a> {
    pub length: usize,
    kind: u8,
    flags: u8,
    stream: &'a [u8],
}

impl<'a> Header<'a> {
    pub fn of(frame: &'a [u8]) -> Option<Self> {
        let [a, b, c, kind, flags, stream @ ..] = frame.first_chunk::<FRAME_HEADER_BYTES>()?;
        Some(Self {
            length: u32::from_be_bytes([0, *a, *b, *c]) as usize,
            kind: *kind,
            flags: *flags,
            stream,
        })
    }

    /// Returns whether this is a DATA frame that does not end its stream.
    pub fn is_partial_data(&self) -> bool {
        self.kind == DATA && self.flags & END_STREAM == 0
    }

    /// Returns the length without the largest padding that the frame may have.
    pub fn data_bytes_min(&self) -> usize {
        let padding = if self.flags & PADDED == 0 { 0 } else { 256 };
        self.length.saturating_sub(padding)
    }
}

/// A header block (request headers or trailers), which may span several frames.
struct Block<'a> {
    stream: &'a [u8],
    /// The `END_STREAM` and `END_HEADERS` flags.
    flags: u8,
    bytes: usize,
    fields: Cow<'a, [u8]>,
}

impl<'a> Block<'a> {
    /// Parses the header block at the start of `frames`. Returns `None` if it is incomplete.
    fn of(frames: &'a [u8]) -> Option<Self> {
        let first = Header::of(frames)?;
        let (mut flags, mut bytes) = (first.flags, FRAME_HEADER_BYTES + first.length);
        let mut fragments: [&[u8]; BLOCK_FRAMES_MAX] = Default::default();
        fragments[0] = fields(&first, frames.get(FRAME_HEADER_BYTES..bytes)?);
        for fragment in &mut fragments[1..] {
            if flags & END_HEADERS != 0 {
                break;
            }
            let next = Header::of(&frames[bytes..])?;
            if (next.kind, next.stream) != (CONTINUATION, first.stream) {
                break;
            }
            let from = bytes + FRAME_HEADER_BYTES;
            (flags, bytes) = (next.flags, from + next.length);
            *fragment = frames.get(from..bytes)?;
        }
        let fields = if first.flags & END_HEADERS == 0 {
            Cow::Owned(fragments.concat())
        } else {
            Cow::Borrowed(fragments[0])
        };
        Some(Self {
            stream: first.stream,
            flags: first.flags & END_STREAM | flags & END_HEADERS,
            bytes,
            fields,
        })
    }

    /// Returns the block as a single frame with other `fields`. Padding and priority are unused, so they are dropped.
    fn with_fields(&self, fields: &[u8]) -> Vec<u8> {
        let length = (fields.len() as u32).to_be_bytes();
        [&length[1..], &[HEADERS, self.flags], self.stream, fields].concat()
    }
}

/// Returns the HPACK part of a HEADERS payload, or an empty slice if the frame is malformed.
fn fields<'a>(frame: &Header<'_>, payload: &'a [u8]) -> &'a [u8] {
    let (padding, from) = match payload {
        [padding, ..] if frame.flags & PADDED != 0 => (usize::from(*padding), 1),
        _ => (0, 0),
    };
    let from = from + if frame.flags & PRIORITY != 0 { PRIORITY_BYTES } else { 0 };
    let to = payload.len().saturating_sub(padding);
    payload.get(from..to).unwrap_or_default()
}

#[cfg(test)]
mod tests;
