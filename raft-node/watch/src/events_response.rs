//! Encodes watch responses for HTTP/2. A response has its own fields (header, watch id, flags), and events that it
//! shares with all other streams that receive them.
//!
//! ```text
//!   on the wire    0, length | header, watch_id, ...  | event | event | ...
//!                  own bytes, copied                    shared bytes
//! ```
//! A protobuf message is the concatenation of its fields, so the events can be appended without a copy.

use super::{encoded_events::SharedEvents, held_event::HeldEvent};
use crate::limits::{WATCH_CHARGE_BYTES, WATCH_ITERATION_BYTES};
use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use proto::etcdserverpb::WatchResponse;
use std::{collections::VecDeque, mem, sync::Arc};
use tonic::Status;

/// Size of gRPC's message prefix: compression flag and length.
const PREFIX_BYTES: usize = 5;

/// A reservation of memory, which is released on drop.
type Claim = dyn Send + Sync;

/// Keeps an event and its response's claim until HTTP/2 has sent the event.
struct Unsent {
    event: HeldEvent,
    _claim: Option<Arc<Claim>>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        self.event.bytes()
    }
}

/// A watch response with shared events.
pub struct EventsResponse {
    /// All fields except the events.
    own: WatchResponse,
    events: SharedEvents,
    bytes: usize,
    claim: Option<Arc<Claim>>,
}

impl From<WatchResponse> for EventsResponse {
    fn from(own: WatchResponse) -> Self {
        Self::new(own, Arc::default())
    }
}

impl EventsResponse {
    /// Creates a response with all of `events`.
    pub fn new(own: WatchResponse, events: SharedEvents) -> Self {
        assert!(own.events.is_empty(), "events are shared, not a response's own");
        let shared: usize = events.iter().map(|event| event.bytes().len()).sum();
        let bytes = own.encoded_len() + shared;
        Self {
            own,
            events,
            bytes,
            claim: None,
        }
    }

    /// Returns the number of events.
    pub fn events(&self) -> usize {
        self.events.len()
    }

    /// Returns the encoded message, as a client receives it.
    pub fn message(&self) -> Vec<u8> {
        let mut message = self.own.encode_to_vec();
        for event in &*self.events {
            message.extend_from_slice(event.bytes());
        }
        message
    }

    /// Splits the response at event boundaries into fragments smaller than `bytes_max`, and pushes them to `out`. An
    /// event that exceeds `bytes_max` gets its own fragment. All fragments but the last have `fragment` set.
    pub fn fragments(self, bytes_max: usize, out: &mut Outbox) {
        if self.bytes < bytes_max || self.events.len() < 2 {
            out.push(self);
            return;
        }
        let piece = WatchResponse {
            fragment: true,
            ..self.own.clone()
        };
        let own_bytes = piece.encoded_len();
        let (mut from, mut bytes) = (0, own_bytes);
        for (i, event) in self.events.iter().enumerate() {
            if i > from && bytes + event.bytes().len() >= bytes_max {
                out.push(Self::new(piece.clone(), self.events[from..i].into()));
                (from, bytes) = (i, own_bytes);
            }
            bytes += event.bytes().len();
        }
        out.push(Self::new(self.own, self.events[from..].into()));
    }
}

/// A stream's responses that have not been passed to its body yet.
#[derive(Default)]
pub struct Outbox {
    replies: VecDeque<EventsResponse>,
    bytes: usize,
}

impl Outbox {
    /// Adds a response.
    pub fn push(&mut self, reply: impl Into<EventsResponse>) {
        let reply = reply.into();
        self.bytes += reply.bytes;
        self.replies.push_back(reply);
    }

    /// Keeps `claim` until the responses that were added since the previous claim have been sent.
    pub fn attach(&mut self, claim: impl Send + Sync + 'static) {
        let claim: Arc<Claim> = Arc::new(claim);
        for reply in self.replies.iter_mut().rev().take_while(|reply| reply.claim.is_none()) {
            reply.claim = Some(Arc::clone(&claim));
        }
    }

    /// Returns whether the queued responses total at least `WATCH_ITERATION_BYTES`.
    pub fn is_full(&self) -> bool {
        self.bytes >= WATCH_ITERATION_BYTES
    }

    /// Returns whether no response is queued.
    pub fn is_empty(&self) -> bool {
        self.replies.is_empty()
    }

    /// Removes and returns all responses, in order.
    pub fn take(&mut self) -> VecDeque<EventsResponse> {
        self.bytes = 0;
        mem::take(&mut self.replies)
    }
}

/// A piece of the response body.
pub enum Chunk {
    /// Small pieces, copied into one buffer.
    Copied(BytesMut),
    /// One large event, passed by reference.
    Shared(Bytes),
}

/// The number of responses that a chunk may contain. Each chunk starts a new DATA frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packing {
    /// One, as in etcd.
    Single,
    /// As many as fit, which costs less CPU time per response.
    Several,
}

/// Converts queued responses into chunks.
pub struct Chunks {
    packing: Packing,
    replies: VecDeque<EventsResponse>,
    /// Number of events already written from the response at the front of `replies`. `None` until that response's
    /// prefix and non-event fields have been written.
    sent: Option<usize>,
    copied: BytesMut,
}

impl Chunks {
    /// Creates an empty queue.
    pub fn new(packing: Packing) -> Self {
        Self {
            packing,
            replies: VecDeque::new(),
            sent: None,
            copied: BytesMut::new(),
        }
    }

    /// Appends responses to the queue.
    pub fn extend(&mut self, replies: VecDeque<EventsResponse>) {
        if self.replies.is_empty() {
            self.replies = replies;
        } else {
            self.replies.extend(replies);
        }
    }

    /// Returns the next full chunk: `chunk_bytes` of copied data, one event of at least that size, or the end of a
    /// response that shares no chunk. Returns `None` if the queued responses do not fill a chunk. [`Chunks::rest`] then
    /// returns the partial chunk.
    pub fn next_full(&mut self, chunk_bytes: usize) -> Result<Option<Chunk>, Status> {
        while let Some(reply) = self.replies.front() {
            if self.copied.len() >= chunk_bytes {
                return Ok(self.rest());
            }
            if self.sent.is_none() {
                if self.copied.capacity() == 0 {
                    let count = match self.packing {
                        Packing::Single => 1,
                        Packing::Several => self.replies.len(),
                    };
                    self.copied.reserve(capacity(self.replies.range(..count), chunk_bytes));
                }
                put_own(reply, &mut self.copied)?;
                self.sent = Some(0);
                continue;
            }
            let sent = self.sent.unwrap_or_default();
            let Some(event) = reply.events.get(sent) else {
                self.replies.pop_front();
                self.sent = None;
                if self.packing == Packing::Single && !self.copied.is_empty() {
                    return Ok(self.rest());
                }
                continue;
            };
            let mut shared = None;
            if event.bytes().len() < chunk_bytes {
                self.copied.extend_from_slice(event.bytes());
            } else if self.copied.is_empty() {
                shared = Some(Bytes::from_owner(Unsent {
                    event: event.clone(),
                    _claim: reply.claim.clone(),
                }));
            } else {
                return Ok(self.rest());
            }
            self.sent = Some(sent + 1);
            // Free a large response as it is sent. Only small pages are shared between responses.
            if reply.bytes > WATCH_CHARGE_BYTES
                && let Some(events) = Arc::get_mut(&mut self.replies[0].events)
            {
                events[sent] = HeldEvent::default();
            }
            if let Some(shared) = shared {
                return Ok(Some(Chunk::Shared(shared)));
            }
        }
        Ok(if self.copied.len() >= chunk_bytes {
            self.rest()
        } else {
            None
        })
    }

    /// Returns the partly filled chunk, if any.
    pub fn rest(&mut self) -> Option<Chunk> {
        (!self.copied.is_empty()).then(|| Chunk::Copied(mem::take(&mut self.copied)))
    }
}

/// Returns the exact capacity for the next chunk, so that an unsent chunk holds no more memory than its length.
fn capacity<'a>(replies: impl Iterator<Item = &'a EventsResponse>, chunk_bytes: usize) -> usize {
    let mut capacity = 0;
    for reply in replies {
        capacity += PREFIX_BYTES + reply.own.encoded_len();
        for event in &*reply.events {
            if capacity >= chunk_bytes || event.bytes().len() >= chunk_bytes {
                return capacity;
            }
            capacity += event.bytes().len();
        }
        if capacity >= chunk_bytes {
            return capacity;
        }
    }
    capacity
}

fn put_own(reply: &EventsResponse, copied: &mut BytesMut) -> Result<(), Status> {
    let Ok(length) = u32::try_from(reply.bytes) else {
        let text = format!(
            "Cannot return body with more than 4GB of data but got {} bytes",
            reply.bytes
        );
        return Err(Status::resource_exhausted(text));
    };
    copied.put_u8(0);
    copied.put_u32(length);
    reply.own.encode(copied).expect("the buffer grows as needed");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoded_events::Encodings;
    use kv::{Event, PrevKv, Record, Revision};
    use proto::etcdserverpb::ResponseHeader;

    fn events(value_sizes: &[usize]) -> SharedEvents {
        let event = |(sub, size): (usize, &usize)| Event {
            revision: 9,
            sub: sub as i64,
            key: "k".into(),
            record: Some(Record {
                create_revision: 9,
                modified: Revision {
                    main: 9,
                    sub: sub as i64,
                },
                version: 1,
                lease: 0,
                value: vec![7; *size].into(),
            }),
            prev: None,
        };
        let events: Vec<_> = value_sizes.iter().enumerate().map(event).collect();
        Encodings::default().of(events.iter(), PrevKv::Without)
    }

    fn own(watch_id: i64) -> WatchResponse {
        let header = Some(ResponseHeader {
            revision: 9,
            ..ResponseHeader::default()
        });
        WatchResponse {
            header,
            watch_id,
            ..WatchResponse::default()
        }
    }

    fn decoded(reply: &EventsResponse) -> WatchResponse {
        WatchResponse::decode(reply.message().as_slice()).expect("a response")
    }

    const SIZES: [&[usize]; 7] = [
        &[300, 300, 300, 300],
        &[10; 50],
        &[2000, 1, 1],
        &[1, 2000],
        &[2000],
        &[400, 590, 1],
        &[],
    ];

    #[test]
    fn fragments_stay_below_size_limit_and_contain_all_events() {
        for sizes in SIZES {
            let whole = decoded(&EventsResponse::new(own(3), events(sizes)));
            assert_eq!(whole.events.len(), sizes.len());
            let mut outbox = Outbox::default();
            EventsResponse::new(own(3), events(sizes)).fragments(1000, &mut outbox);
            let pieces: Vec<_> = outbox.take().iter().map(decoded).collect();
            let events: Vec<_> = pieces.iter().flat_map(|piece| piece.events.clone()).collect();
            assert_eq!(events, whole.events);
            for (i, piece) in pieces.iter().enumerate() {
                assert_eq!(piece.fragment, i + 1 < pieces.len());
                assert_eq!(piece.header, whole.header);
                assert!(piece.events.len() <= 1 || piece.encoded_len() < 1000);
            }
        }
    }

    #[test]
    fn body_chunks_concatenate_to_the_encoded_responses() {
        let replies = || {
            SIZES
                .iter()
                .enumerate()
                .map(|(i, sizes)| EventsResponse::new(own(i as i64), events(sizes)))
        };
        let mut expected = BytesMut::new();
        for reply in replies() {
            expected.put_u8(0);
            expected.put_u32(reply.message().len() as u32);
            expected.put_slice(&reply.message());
        }
        for chunk_bytes in [1, 50, 350, 1000, 1 << 20] {
            let mut chunks = Chunks::new(Packing::Several);
            let mut sent = BytesMut::new();
            let mut shared = 0;
            for reply in replies() {
                chunks.extend([reply].into());
                while let Some(chunk) = chunks.next_full(chunk_bytes).expect("below 4 GB") {
                    if let Chunk::Copied(copied) = &chunk {
                        assert!(copied.capacity() < 2 * chunk_bytes + 100, "chunks of {chunk_bytes}");
                    }
                    shared += usize::from(matches!(chunk, Chunk::Shared(_)));
                    put(&mut sent, chunk);
                }
            }
            if let Some(rest) = chunks.rest() {
                put(&mut sent, rest);
            }
            assert_eq!(sent, expected, "chunks of {chunk_bytes}");
            let large = SIZES
                .iter()
                .flat_map(|sizes| sizes.iter())
                .filter(|size| **size > chunk_bytes);
            assert!(shared >= large.count(), "chunks of {chunk_bytes}: {shared} shared");
        }
    }

    #[test]
    fn chunk_of_a_single_response_ends_with_it() {
        for chunk_bytes in [1, 350, 1 << 20] {
            let mut chunks = Chunks::new(Packing::Single);
            let replies = SIZES.map(|sizes| EventsResponse::new(own(1), events(sizes)));
            let sizes = replies.each_ref().map(|reply| PREFIX_BYTES + reply.bytes);
            chunks.extend(replies.into());
            for size in sizes {
                let mut sent = BytesMut::new();
                while sent.len() < size {
                    let chunk = chunks.next_full(chunk_bytes).expect("below 4 GB");
                    put(&mut sent, chunk.expect("the response has not ended"));
                }
                assert_eq!(sent.len(), size, "chunks of {chunk_bytes}");
            }
        }
    }

    fn put(sent: &mut BytesMut, chunk: Chunk) {
        match chunk {
            Chunk::Copied(bytes) => sent.extend_from_slice(&bytes),
            Chunk::Shared(bytes) => sent.extend_from_slice(&bytes),
        }
    }
}
