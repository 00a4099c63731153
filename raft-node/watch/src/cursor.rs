//! One watch of a stream: its range, position and options. A cursor stores no events. It turns pages of events into
//! responses.
//!
//! The watcher index *marks* a watch when an event falls into its range, and the watch then pulls the events.

use super::{
    encoded_events::{Encodings, SharedEvents},
    events_response::{EventsResponse, Outbox},
    held_event::{self, HeldEvent, Release},
    index::{Registration, Stream, Watchers},
};
use crate::limits::WATCH_BYTES;
use kv::{Compacted, EventFilter, EventsPage, PrevKv, Reserve, View, engine::Engine};
use proto::{
    Error, KeyRange,
    etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse, watch_create_request::FilterType},
};
use std::sync::Arc;

/// The state of one watch.
pub struct Cursor {
    registration: Arc<Registration>,
    watch_id: i64,
    /// The requested start revision. If the request had `start_revision` 0, the revision at which the watch was opened.
    start: i64,
    /// The first revision that the watch has not read. A mark from the index can move this forward, past revisions
    /// without a matching event.
    next: i64,
    /// The revision at which a client would resume the watch: the one after its last event, or else `start`. If the
    /// request had `start_revision` 0, etcd's Go client does resume at `start`, one revision before the watch began.
    resumes_at: i64,
    /// Whether the watch has events to pull. If `false`, the watch has seen all its events, except those reported by a
    /// mark that `follow_mark` has not consumed yet.
    lagging: bool,
    options: Options,
    /// Whether the watch has had events since the last progress tick.
    active: bool,
}

/// The options from the create request.
struct Options {
    events: EventFilter,
    fragment: bool,
    progress: bool,
}

/// A page of events, filtered and encoded. Watches with the same range, position and `EventFilter` share it.
#[derive(Clone)]
pub struct EncodedPage {
    events: SharedEvents,
    last_event_revision: Option<i64>,
    next_revision: i64,
    /// The revision of the view that the page was read from.
    revision: i64,
}

impl EncodedPage {
    /// Returns the size of the encoded events.
    pub fn bytes(&self) -> usize {
        self.events.iter().map(|event| event.bytes().len()).sum()
    }

    /// Returns the memory of the page, without the events that a stream has already been charged for.
    pub fn uncharged_bytes(&self) -> usize {
        self.events.iter().map(HeldEvent::uncharged_bytes).sum()
    }

    /// Returns the memory of the page's references to its events.
    pub fn reference_bytes(&self) -> usize {
        size_of_val(&*self.events)
    }

    /// Marks all events as charged. Returns the memory of those that were not, and calls `release` as they are freed.
    pub fn charge(&mut self, release: impl Fn(usize) + Send + Sync + 'static) -> usize {
        held_event::charge(Arc::make_mut(&mut self.events), &(Arc::new(release) as Release))
    }

    /// Returns the header revision of the response that carries this page. It is below that of every unsent event,
    /// because `etcd grpc-proxy` resumes from it.
    pub fn header_revision(&self) -> i64 {
        self.next_revision - 1
    }

    /// Returns whether the page has no events for the watch.
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Encodes a page that was read from a view at `revision`.
    pub fn new(page: &EventsPage, prev_kv: PrevKv, revision: i64, encodings: &Encodings) -> Self {
        Self {
            events: encodings.of(page.events.iter(), prev_kv),
            last_event_revision: page.events.last().map(|event| event.revision),
            next_revision: page.next_revision,
            revision,
        }
    }

    /// Reads and encodes a page within the memory that `reserve` grants. May read the disk.
    pub fn read<E: Engine>(
        view: &View<E>,
        range: &KeyRange,
        from: i64,
        filter: EventFilter,
        page_bytes: usize,
        encodings: &Encodings,
        reserve: Reserve<'_>,
    ) -> Result<Result<Self, Compacted>, Error> {
        let (mut events, mut bytes) = (Vec::new(), 0);
        let mut last_event_revision = None;
        let next = view.visit_events(range, from, page_bytes, filter, &mut |event| {
            let encoded = encodings.of_one(&event, filter.prev_kv);
            bytes += encoded.uncharged_bytes();
            events.push(encoded);
            last_event_revision = Some(event.revision);
            reserve(bytes)
        })?;
        Ok(next.map(|next_revision| Self {
            events: events.into(),
            last_event_revision,
            next_revision,
            revision: view.revision(),
        }))
    }
}

/// Returns the key range of a create request. Unlike in a `Range` request, an empty key means the smallest key. The key
/// is copied, because a slice would keep the whole HTTP/2 frame alive.
pub fn requested_range(request: &WatchCreateRequest) -> KeyRange {
    let copy = |bytes: &[u8]| bytes::Bytes::copy_from_slice(bytes);
    let key = if request.key.is_empty() {
        copy(&[0])
    } else {
        copy(&request.key)
    };
    KeyRange::new(key, copy(&request.range_end))
}

/// Returns the memory that a watch of `range` takes. The index may hold a second copy of the keys.
pub fn watch_bytes(range: &KeyRange) -> usize {
    let end_bytes = match range {
        KeyRange::Between(_, end) => end.len(),
        KeyRange::Key(_) | KeyRange::From(_) => 0,
    };
    WATCH_BYTES + 2 * (range.from().len() + end_bytes)
}

impl Cursor {
    /// Registers a watch in the index, and returns its cursor and the current revision. No event is missed: the index
    /// marks the watch for events after registration, and the watch pulls earlier events on its own.
    pub fn open(
        watchers: &Watchers,
        published: impl FnOnce() -> i64,
        stream: &Arc<Stream>,
        watch_id: i64,
        range: KeyRange,
        request: &WatchCreateRequest,
    ) -> (Self, i64) {
        let (registration, unmarked_to) = watchers.register(stream, watch_id, range);
        // Read the revision after registering, so that it covers every event for which the index will not mark this
        // watch.
        let revision = published();
        let filter = EventFilter {
            puts: !request.filters.contains(&(FilterType::Noput as i32)),
            deletes: !request.filters.contains(&(FilterType::Nodelete as i32)),
            prev_kv: if request.prev_kv { PrevKv::With } else { PrevKv::Without },
        };
        let options = Options {
            events: filter,
            fragment: request.fragment,
            progress: request.progress_notify,
        };
        let (start, next) = match request.start_revision {
            0 => (revision, revision + 1),
            start => (start, start),
        };
        let lagging = next <= unmarked_to;
        (
            Self {
                registration,
                watch_id,
                start,
                next,
                resumes_at: start,
                lagging,
                options,
                active: false,
            },
            revision,
        )
    }

    /// Removes the watch from the index.
    pub fn close(&self, watchers: &Watchers) {
        watchers.unregister(&self.registration);
    }

    /// Consumes the watch's pending mark. Returns `true` if the watch was caught up and now has events to pull. A watch
    /// that is already lagging ignores the mark, because its next pull uses a view that includes the marked event.
    pub fn follow_mark(&mut self) -> bool {
        let Some(revision) = self.registration.take_mark() else {
            return false;
        };
        if self.lagging {
            return false;
        }
        self.next = self.next.max(revision);
        self.lagging = true;
        true
    }

    /// Returns whether the watch has events to pull.
    pub fn is_lagging(&self) -> bool {
        self.lagging
    }

    /// Returns the watched range.
    pub fn range(&self) -> &KeyRange {
        self.registration.range()
    }

    /// Returns the watch's filters and `prev_kv` option.
    pub fn filter(&self) -> EventFilter {
        self.options.events
    }

    /// Returns the first revision to pull.
    pub fn next(&self) -> i64 {
        self.next
    }

    /// Returns whether the client requested periodic progress notifications.
    pub fn wants_progress(&self) -> bool {
        self.options.progress
    }

    /// Returns the revision that `Watchers::notified` must reach before this watch can report progress. Returns `None`
    /// if the watch has pending events.
    pub fn progress_from(&self) -> Option<i64> {
        let caught_up = (!self.lagging && !self.registration.is_marked()) || kv::mutants::is("progress-not-synced");
        caught_up.then(|| self.start.max(self.next - 1))
    }

    /// Returns the revision up to which the watch has had all its events, if its client should be told before the stream
    /// ends. Call it only then, because it consumes the mark. `notified` is the index's revision.
    ///
    /// etcd sends a response without events only on request, and many programs read the first event unchecked. A watch
    /// without `progress_notify` is therefore told only if that keeps it from resuming at a compacted revision.
    pub fn final_progress(&mut self, notified: i64, compact_revision: i64) -> Option<i64> {
        self.follow_mark();
        let read = self.next - 1;
        let complete = if self.lagging { read } else { read.max(notified) };
        let avoids_compaction = self.resumes_at < compact_revision && compact_revision <= complete + 1;
        let is_wanted = self.options.progress && complete >= self.resumes_at;
        (is_wanted || avoids_compaction).then_some(complete)
    }

    /// Returns whether the watch has had no events since the last call.
    pub fn take_quiet(&mut self) -> bool {
        !std::mem::take(&mut self.active)
    }

    /// Advances past `page` and queues its responses. Returns whether there is more to pull.
    pub fn take_page(
        &mut self,
        page: &EncodedPage,
        header: ResponseHeader,
        bytes_max: usize,
        out: &mut Outbox,
    ) -> bool {
        self.next = page.next_revision;
        self.lagging = page.next_revision <= page.revision;
        if let Some(revision) = page.last_event_revision {
            self.resumes_at = revision + 1;
            self.active = true;
            let own = WatchResponse {
                header: Some(header),
                watch_id: self.watch_id,
                ..WatchResponse::default()
            };
            let reply = EventsResponse::new(own, Arc::clone(&page.events));
            if self.options.fragment {
                reply.fragments(bytes_max, out);
            } else {
                out.push(reply);
            }
        }
        self.lagging
    }
}
