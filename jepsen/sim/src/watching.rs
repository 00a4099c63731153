//! Simulated watchers. Each watcher is a stream with one watch, served as in `watch/session.rs` with the real watch
//! index and cursor. Request handling, waiting and the socket are simulated: a stream polls for notifications, and a
//! client whose member dies resumes on another member.

use super::{
    swarm::{MS, US},
    world::{Event, Index, World},
};
use checkers::{
    expectations::Expectations,
    history::{Record, Watch, WatchRequest, WatchStep},
};
use dipper_watch::{Cursor, EncodedPage, Outbox, Stream, requested_range};
use prost::Message;
use proto::etcdserverpb::{ResponseHeader, WatchResponse};
use std::sync::Arc;

/// Page size for reading events. The size is small so that catching up usually takes several pages.
const PAGE_BYTES: usize = 400;
/// Maximum size of a watch response. The limit is low so that responses are often fragmented.
const RESPONSE_BYTES: usize = 600;

/// A watcher, which reconnects to any running member.
pub struct Watcher {
    number: u32,
    pub at: Index,
    request: WatchRequest,
    /// The next revision to receive. Valid once the watch has been opened.
    next: i64,
    incarnation: u32,
    open: Option<Open>,
    /// Whether a newer watcher has replaced this one.
    pub is_over: bool,
}

/// An open watch on a member.
struct Open {
    stream: Arc<Stream>,
    cursor: Cursor,
}

impl Watcher {
    pub fn new(number: u32, at: Index, request: WatchRequest) -> Self {
        Self {
            number,
            at,
            next: request.start_revision,
            request,
            incarnation: 0,
            open: None,
            is_over: false,
        }
    }
}

impl World {
    /// Starts the history with the checkers' expectations and the canonical watcher's request.
    pub fn begin_history(&mut self, expectations: Expectations) {
        self.judge.history.push(Record::Expectations(expectations));
        self.record_canonical(WatchStep::Asked(WatchRequest::everything()));
        self.record_canonical(WatchStep::Created { revision: 1 });
    }

    /// Records a step of the canonical watcher (number 0). That watcher starts at revision 1 and receives each event as
    /// soon as any member applies it.
    pub fn record_canonical(&mut self, step: WatchStep) {
        self.judge.history.push(Record::Watch(Watch {
            watcher: 0,
            member: 0,
            incarnation: 1,
            at: self.now.as_nanos() as u64,
            step,
        }));
    }

    /// Runs a watcher's next step.
    pub fn watch(&mut self, number: usize) {
        let watcher = &self.watchers[number];
        if watcher.is_over {
            self.close(number);
            return;
        }
        let at = watcher.at;
        let pause = self.rng.between(MS, 60 * MS);
        if !self.is_up(at) {
            // The member is down or paused, so try again later. If its process has exited, switch to the next member.
            let is_gone = self.nodes[at].process.is_none();
            let elsewhere = self.node_at((self.machine_of(at) + 1) % self.machines());
            if is_gone {
                self.watchers[number].at = elsewhere;
            }
            self.after(pause, Event::Watch(number));
            return;
        }
        if self.watchers[number].open.is_none() {
            self.open_watch(number);
        }
        self.follow(number);
        self.after(pause, Event::Watch(number));
    }

    fn step(&mut self, number: usize, step: WatchStep) {
        let watcher = &self.watchers[number];
        let record = Record::Watch(Watch {
            watcher: watcher.number,
            member: watcher.at as u32,
            incarnation: watcher.incarnation,
            at: self.now.as_nanos() as u64,
            step,
        });
        self.judge.history.push(record);
    }

    fn open_watch(&mut self, number: usize) {
        let at = self.watchers[number].at;
        if !self.process(at).replica.status().serving {
            return;
        }
        let incarnation = self.nodes[at].incarnation;
        let request = WatchRequest {
            start_revision: self.watchers[number].next,
            ..self.watchers[number].request.clone()
        };
        let asked = messages::watch(&request);
        let process = self.process(at);
        let stream = Arc::new(Stream::default());
        let published = || process.store().view().revision();
        let range = requested_range(&asked);
        let (cursor, revision) = Cursor::open(&process.watchers, published, &stream, 1, range, &asked);
        let watcher = &mut self.watchers[number];
        watcher.incarnation = incarnation;
        watcher.next = cursor.next();
        watcher.open = Some(Open { stream, cursor });
        self.step(number, WatchStep::Asked(request));
        self.step(number, WatchStep::Created { revision });
    }

    /// Occasionally sends a progress notification, then processes notifications and fetches the new events.
    fn follow(&mut self, number: usize) {
        // During faults the client reads only a few pages. After healing it catches up fully.
        let pages = if self.is_faulty {
            1 + self.rng.below(4)
        } else {
            u64::MAX
        };
        // The timer fires first, so that it often finds events that are still to be sent.
        if self.watchers[number].open.is_some() && self.rng.permille(100) {
            self.send_progress(number);
        }
        for _ in 0..pages {
            let Some(open) = &mut self.watchers[number].open else {
                return;
            };
            for _ in open.stream.take_marked() {
                open.cursor.follow_mark();
            }
            if !open.cursor.is_lagging() || !self.pull(number) {
                break;
            }
        }
    }

    /// Fetches one page of events. Returns whether there may be more.
    fn pull(&mut self, number: usize) -> bool {
        let at = self.watchers[number].at;
        let process = self.process(at);
        let (view, encodings) = (process.store().view(), Arc::clone(process.watchers.encodings()));
        let Some(open) = &mut self.watchers[number].open else {
            return false;
        };
        let page = match view.events(
            open.cursor.range(),
            open.cursor.next(),
            PAGE_BYTES,
            open.cursor.filter(),
        ) {
            Ok(page) => page,
            Err(compacted) => {
                self.cancel(number, compacted.compact_revision);
                return false;
            }
        };
        let encoded = EncodedPage::new(&page, open.cursor.filter().prev_kv, view.revision(), &encodings);
        let header = ResponseHeader {
            revision: encoded.header_revision(),
            ..ResponseHeader::default()
        };
        let mut outbox = Outbox::default();
        open.cursor.take_page(&encoded, header, RESPONSE_BYTES, &mut outbox);
        self.watchers[number].next = page.next_revision;
        for reply in outbox.take() {
            // Decode the encoded bytes, as a client would.
            let response = WatchResponse::decode(reply.message().as_slice()).expect("a response that was encoded here");
            self.step(number, events_of(&response));
        }
        true
    }

    /// Sends a progress notification to an idle watch, as the stream's timer does.
    fn send_progress(&mut self, number: usize) {
        let at = self.watchers[number].at;
        let notified = self.process(at).watchers.notified();
        let Some(open) = &mut self.watchers[number].open else {
            return;
        };
        let has_seen_all = open.cursor.progress_from().is_some_and(|needed| needed <= notified);
        let is_quiet = open.cursor.take_quiet();
        if open.cursor.wants_progress() && is_quiet && has_seen_all {
            self.watchers[number].next = self.watchers[number].next.max(notified + 1);
            self.step(number, WatchStep::Progress { revision: notified });
        }
    }

    /// Cancels a compacted watch, and starts a new watcher at the compact revision.
    fn cancel(&mut self, number: usize, compact_revision: i64) {
        let step = WatchStep::Canceled {
            revision: 0,
            compact_revision,
            reason: String::new(),
        };
        self.step(number, step);
        let watcher = &self.watchers[number];
        let request = WatchRequest {
            start_revision: compact_revision,
            ..watcher.request.clone()
        };
        let at = watcher.at;
        self.unregister(number);
        self.watchers[number].is_over = true;
        let next = self.watchers.len();
        self.watchers.push(Watcher::new(next as u32 + 1, at, request));
        self.after(US, Event::Watch(next));
    }

    pub fn close_watchers(&mut self) {
        for number in 0..self.watchers.len() {
            self.watchers[number].is_over = true;
            self.close(number);
        }
    }

    /// Closes a watch from the client's side.
    fn close(&mut self, number: usize) {
        if self.watchers[number].open.is_some() {
            self.step(number, WatchStep::Lost);
            self.unregister(number);
        }
    }

    fn unregister(&mut self, number: usize) {
        let watcher = &mut self.watchers[number];
        if let (Some(open), Some(process)) = (watcher.open.take(), &self.nodes[watcher.at].process) {
            open.cursor.close(&process.watchers);
        }
    }

    /// Records the loss of all watch streams on a member that went down.
    pub fn drop_watch_streams(&mut self, index: Index) {
        for number in 0..self.watchers.len() {
            if self.watchers[number].at == index && self.watchers[number].open.is_some() {
                self.step(number, WatchStep::Lost);
                self.watchers[number].open = None;
            }
        }
    }
}

fn events_of(response: &WatchResponse) -> WatchStep {
    WatchStep::Events {
        revision: response.header.as_ref().map_or(0, |header| header.revision),
        events: response.events.iter().map(messages::event).collect(),
        fragment: response.fragment,
    }
}
