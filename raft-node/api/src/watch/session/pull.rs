//! Reads pages of events for the lagging watches of a stream, from the event cache or from disk.

use std::sync::Arc;

use kv::{EventFilter, Reserve, View};
use proto::{Error, KeyRange};
use tokio::time::{Instant, sleep};

use super::Session;
use crate::{
    limits::{BLOCKING_RETRY, GRPC_OVERHEAD_BYTES, STALL_TIMEOUT, WATCH_PAGE_BYTES, WATCH_PAGES_PER_ITERATION},
    member::Member,
    rpc::{
        metered_read::{self, Effort, explain_size},
        response_header::header,
    },
};
use dipper_watch::{Cursor, EncodedPage, Encodings};

impl<M: Member> Session<M> {
    /// Pulls one page for each lagging watch, longest waiting first. Stops early when the outbox is full, a page is
    /// empty or compacted, or a page has to be read from disk.
    pub(super) async fn pull(&mut self, view: Arc<View<M::Engine>>) {
        let mut last = None;
        for _ in 0..WATCH_PAGES_PER_ITERATION {
            let Some(watch_id) = self.lagging.pop_front() else {
                return;
            };
            let Some(cursor) = self.cursors.get(&watch_id).filter(|cursor| cursor.is_lagging()) else {
                continue;
            };
            let key = PageKey::of(cursor);
            let mut page = if let Some((_, page)) = last.take().filter(|(previous, _)| *previous == key) {
                page
            } else {
                match view.events_in_memory(&key.range, key.from, WATCH_PAGE_BYTES, key.filter) {
                    Some(Ok(page)) => EncodedPage::new(&page, key.filter.prev_kv, view.revision(), self.encodings()),
                    Some(Err(compacted)) => return self.cancel_compacted(watch_id, compacted),
                    None => return self.catch_up(watch_id, view).await,
                }
            };
            self.take_page(watch_id, &mut page);
            // An empty page may have scanned many events, so end the iteration.
            if page.is_empty() || self.outbox.is_full() || self.lacking.is_some() {
                return;
            }
            last = Some((key, page));
        }
    }

    /// Reads the next page of events for `watch_id` on the blocking pool, because it is on disk or large.
    async fn catch_up(&mut self, watch_id: i64, view: Arc<View<M::Engine>>) {
        let Some(cursor) = self.cursors.get(&watch_id) else {
            return;
        };
        let key = PageKey::of(cursor);
        let encodings = Arc::clone(self.context.member.watchers().encodings());
        // Encode on the blocking pool too. If the stream is slow to collect the result, the result then holds shared
        // encodings instead of a private copy of the events.
        let from = key.from;
        let watch_bytes = self.context.member.limits().memory.watch_bytes();
        let read = move |reserve: Reserve<'_>| {
            let page_bytes = encodings.catch_up_bytes(watch_bytes);
            EncodedPage::read(&view, &key.range, from, key.filter, page_bytes, &encodings, reserve)
        };
        self.page_memory.release();
        // The wait is short, because the stream handles no request meanwhile.
        let payer = (self.page_memory.account(), Instant::now() + STALL_TIMEOUT / 2);
        match metered_read::read(&*self.context.member, payer, Effort::Scan, read).await {
            Ok((Ok(mut page), claim)) => {
                if let Some(claim) = claim {
                    self.page_memory.keep(claim);
                }
                self.take_page(watch_id, &mut page);
            }
            Ok((Err(compacted), _)) => self.cancel_compacted(watch_id, compacted),
            Err(error @ Error::ResourceExhausted(_)) => {
                let subject = format!("the events of one revision, at or after {from},");
                let error = explain_size(
                    error,
                    &subject,
                    "watch fewer keys, omit prev_kv if it is set, start at a later revision",
                );
                self.cancel_with(watch_id, &error);
            }
            // Threads or memory are short. Retry later instead of failing the watch.
            Err(_) => {
                self.lagging.push_back(watch_id);
                sleep(BLOCKING_RETRY).await;
            }
        }
    }

    /// Queues the responses for `page`. If there is no memory for it, the watch reads it again later.
    fn take_page(&mut self, watch_id: i64, page: &mut EncodedPage) {
        let claim = match self.page_memory.claim(page) {
            Ok(claim) => claim,
            Err(lacking) => {
                self.lacking = Some(lacking);
                return self.lagging.push_front(watch_id);
            }
        };
        let member = &*self.context.member;
        let Some(cursor) = self.cursors.get_mut(&watch_id) else {
            return;
        };
        let bytes_max = member.limits().max_request_bytes + GRPC_OVERHEAD_BYTES;
        let header = header(member, page.header_revision());
        if cursor.take_page(page, header, bytes_max, &mut self.outbox) {
            self.lagging.push_back(watch_id);
        }
        if let Some(claim) = claim {
            self.outbox.attach(claim);
        }
    }

    fn encodings(&self) -> &Encodings {
        self.context.member.watchers().encodings()
    }
}

/// The inputs that determine which page a watch gets from a view.
#[derive(PartialEq, Eq)]
struct PageKey {
    range: KeyRange,
    from: i64,
    filter: EventFilter,
}

impl PageKey {
    fn of(cursor: &Cursor) -> Self {
        Self {
            range: cursor.range().clone(),
            from: cursor.next(),
            filter: cursor.filter(),
        }
    }
}
