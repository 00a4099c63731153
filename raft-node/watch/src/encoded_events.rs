//! Cache of events encoded as `WatchResponse` fields. Each event is encoded once and shared, so 10,000 streams that
//! wait for slow clients all reference the same bytes.
//!
//! ```text
//!   alive    weak references to every encoding still in use, keyed by (revision, sub-revision, has previous value)
//!   recent   strong references to the newest encodings, so that a stream can reuse what another one just sent
//! ```
//!
//! The module also tracks how many bytes all streams have copied but not yet sent. Above `WATCH_COPIED_BYTES`, streams
//! use smaller chunks and send more events by reference.
//!
//! The API's `session` decides which events a watch receives, and `body` sends the bytes.

use crate::held_event::{Encoded, HeldEvent};
use crate::limits::{
    WATCH_CATCH_UP_BYTES, WATCH_CATCH_UP_BYTES_MIN, WATCH_CHUNK_BYTES, WATCH_CHUNK_BYTES_MIN, WATCH_COPIED_BYTES,
    WATCH_RECENT_BYTES, WATCH_RECENT_EVENTS,
};
use bytes::{Bytes, BytesMut};
use kv::{Event, PrevKv};
use prost::{
    Message,
    encoding::{WireType, encode_key},
};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicUsize, Ordering},
    },
};

/// Field number of `WatchResponse.events`.
const EVENTS_TAG: u32 = 11;
/// Minimum size of the `alive` map before it is swept for dead references.
const SWEEP_FROM: usize = 1024;

/// A sequence of encoded events, either with or without previous values.
pub type SharedEvents = Arc<[HeldEvent]>;

/// A member's cache of encoded events.
#[derive(Default)]
pub struct Encodings {
    cache: Mutex<EncodingCache>,
    /// Bytes copied into stream chunks that HTTP/2 has not sent yet.
    copied: AtomicUsize,
    /// Total size of the encodings that exist.
    alive_bytes: Arc<AtomicUsize>,
}

/// The cache key: revision, sub-revision, and whether the encoding includes the previous value. For an event without a
/// previous value the flag is `false` even if the watch requested `prev_kv`, so such an event is encoded only once.
type Key = (i64, i64, bool);

#[derive(Default)]
struct EncodingCache {
    alive: BTreeMap<Key, Weak<Encoded>>,
    sweep_at: usize,
    recent: VecDeque<(Key, Arc<Encoded>)>,
    recent_bytes: usize,
}

fn encode(event: &Event, prev_kv: PrevKv, alive_bytes: &Arc<AtomicUsize>) -> Encoded {
    let message = event.to_proto(prev_kv);
    let bytes = message.encoded_len();
    let mut field = Vec::with_capacity(1 + prost::length_delimiter_len(bytes) + bytes);
    encode_key(EVENTS_TAG, WireType::LengthDelimited, &mut field);
    message
        .encode_length_delimited(&mut field)
        .expect("a Vec grows as needed");
    alive_bytes.fetch_add(field.len(), Ordering::Relaxed);
    Encoded {
        field,
        alive_bytes: Arc::clone(alive_bytes),
        charge: Mutex::default(),
    }
}

impl Encodings {
    /// Returns the encodings of `events`, encoding those that are not cached.
    pub fn of<'a>(&self, events: impl Iterator<Item = &'a Event>, prev_kv: PrevKv) -> SharedEvents {
        let mut cache = self
            .cache
            .lock()
            .expect("a panic aborts, so the lock is never poisoned");
        events
            .map(|event| HeldEvent::new(cache.encoding(event, prev_kv, &self.alive_bytes)))
            .collect()
    }

    /// Returns the encoding of one event, like [`Self::of`].
    pub fn of_one(&self, event: &Event, prev_kv: PrevKv) -> HeldEvent {
        let cache = self.cache.lock();
        let mut cache = cache.expect("a panic aborts, so the lock is never poisoned");
        HeldEvent::new(cache.encoding(event, prev_kv, &self.alive_bytes))
    }

    /// Returns whether the events that streams have not sent yet exceed their share of `watch_bytes`, which is the
    /// limit on the memory of watches.
    pub fn is_full(&self, watch_bytes: usize) -> bool {
        self.alive_bytes.load(Ordering::Relaxed) > WATCH_RECENT_BYTES + watch_bytes / 2
    }

    /// Returns the size of a page that a watch reads from disk.
    pub fn catch_up_bytes(&self, watch_bytes: usize) -> usize {
        if self.is_full(watch_bytes) {
            WATCH_CATCH_UP_BYTES_MIN
        } else {
            WATCH_CATCH_UP_BYTES
        }
    }

    /// Returns the maximum size that a stream may copy into one chunk. Larger events are sent by reference.
    /// `response_bytes` is the size of all response buffers.
    pub fn chunk_bytes(&self, response_bytes: usize) -> usize {
        if self.copied.load(Ordering::Relaxed) < WATCH_COPIED_BYTES.min(response_bytes) {
            WATCH_CHUNK_BYTES
        } else {
            WATCH_CHUNK_BYTES_MIN
        }
    }

    /// Wraps a chunk for HTTP/2 and counts its size as unsent until it is dropped.
    pub fn copied(self: &Arc<Self>, chunk: BytesMut) -> Bytes {
        struct Copied(BytesMut, Arc<Encodings>);
        impl AsRef<[u8]> for Copied {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        impl Drop for Copied {
            fn drop(&mut self) {
                self.1.copied.fetch_sub(self.0.len(), Ordering::Relaxed);
            }
        }
        self.copied.fetch_add(chunk.len(), Ordering::Relaxed);
        Bytes::from_owner(Copied(chunk, Arc::clone(self)))
    }
}

impl EncodingCache {
    fn encoding(&mut self, event: &Event, prev_kv: PrevKv, alive_bytes: &Arc<AtomicUsize>) -> Arc<Encoded> {
        let has_prev = prev_kv == PrevKv::With && event.prev.is_some();
        let key = (event.revision, event.sub, has_prev);
        if let Some(cached) = self.alive.get(&key).and_then(Weak::upgrade) {
            return cached;
        }
        let encoded = Arc::new(encode(event, prev_kv, alive_bytes));
        if self.alive.len() >= self.sweep_at {
            self.alive.retain(|_, weak| weak.strong_count() > 0);
            self.sweep_at = SWEEP_FROM.max(2 * self.alive.len());
        }
        self.alive.insert(key, Arc::downgrade(&encoded));
        self.keep(key, Arc::clone(&encoded));
        encoded
    }

    fn keep(&mut self, key: Key, encoded: Arc<Encoded>) {
        self.recent_bytes += encoded.field.len();
        self.recent.push_back((key, encoded));
        while self.recent_bytes > WATCH_RECENT_BYTES || self.recent.len() > WATCH_RECENT_EVENTS {
            let (key, oldest) = self.recent.pop_front().expect("a queue over its limit is not empty");
            self.recent_bytes -= oldest.field.len();
            // Usually no stream references the evicted encoding any more. In that case remove it from `alive` now
            // instead of waiting for a sweep.
            if Arc::into_inner(oldest).is_some() {
                self.alive.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv::{Record, Revision};
    use proto::etcdserverpb::WatchResponse;

    fn is_same(a: &HeldEvent, b: &HeldEvent) -> bool {
        std::ptr::eq(a.bytes(), b.bytes())
    }

    fn event(revision: i64, value_bytes: usize, prev: bool) -> Event {
        let record = |main| Record {
            create_revision: 1,
            modified: Revision { main, sub: 0 },
            version: main,
            lease: 0,
            value: vec![7; value_bytes].into(),
        };
        Event {
            revision,
            sub: 0,
            key: "k".into(),
            record: Some(record(revision)),
            prev: prev.then(|| record(revision - 1)),
        }
    }

    #[test]
    fn event_encodings_with_and_without_prev_kv_are_cached_separately_and_reused() {
        let encodings = Encodings::default();
        let one = |event: &Event, prev_kv| encodings.of([event].into_iter(), prev_kv)[0].clone();
        let (first, again) = (event(5, 10, true), event(5, 10, true));
        let without = one(&first, PrevKv::Without);
        assert!(is_same(&without, &one(&again, PrevKv::Without)));
        let with = one(&first, PrevKv::With);
        assert!(!is_same(&without, &with));
        // The previous value has been compacted in the meantime.
        assert!(is_same(&without, &one(&event(5, 10, false), PrevKv::With)));
        for (encoded, prev_kv) in [(without, PrevKv::Without), (with, PrevKv::With)] {
            let response = WatchResponse::decode(encoded.bytes()).expect("the bytes are a WatchResponse field");
            assert_eq!(response.events, [first.to_proto(prev_kv)]);
        }
    }

    #[test]
    fn encoded_event_held_by_a_stream_is_reused_even_after_the_cache_overflows() {
        let encodings = Encodings::default();
        let held = encodings.of([&event(1, 100_000, false)].into_iter(), PrevKv::Without);
        for revision in 2..4_000 {
            let size = if revision % 10 == 0 { 100_000 } else { 10 };
            encodings.of([&event(revision, size, false)].into_iter(), PrevKv::Without);
        }
        let again = encodings.of([&event(1, 100_000, false)].into_iter(), PrevKv::Without);
        assert!(is_same(&held[0], &again[0]));
        let cache = encodings.cache.lock().expect("the lock is not poisoned");
        let alive = cache.alive.values().filter_map(Weak::upgrade);
        let bytes: usize = alive.map(|encoded| encoded.field.len()).sum();
        assert!(bytes <= WATCH_RECENT_BYTES + 2 * 100_100, "{bytes} bytes");
        assert!(
            cache.alive.len() <= 2 * SWEEP_FROM.max(cache.recent.len() + 2),
            "{}",
            cache.alive.len()
        );
    }

    #[test]
    fn watch_responses_use_smaller_chunks_while_unsent_bytes_are_at_the_memory_limit() {
        let encodings = Arc::new(Encodings::default());
        let response_bytes = 2 << 20;
        assert_eq!(encodings.chunk_bytes(response_bytes), WATCH_CHUNK_BYTES);
        let unsent = encodings.copied(BytesMut::zeroed(response_bytes));
        assert_eq!(encodings.chunk_bytes(response_bytes), WATCH_CHUNK_BYTES_MIN);
        drop(unsent);
        assert_eq!(encodings.chunk_bytes(response_bytes), WATCH_CHUNK_BYTES);
    }
}
