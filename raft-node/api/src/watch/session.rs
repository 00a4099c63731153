//! The Watch service. Each client stream has one session, which the connection polls. Live tailing, catching up and
//! recovering from lag use the same code, and no events are queued per watch.
//!
//! ```text
//! iteration   waits for a request, mark, tick or shutdown, then pulls one page for each lagging watch
//! outbox      the responses of one iteration, which are drained before the next iteration starts. As a result, a
//!             page's fragments are contiguous, `created` precedes the first event, and the server stops reading
//!             requests from a client that does not read responses
//! ```

mod moved;
mod page_memory;
mod progress;
mod pull;

use self::{
    moved::{Closure, MoveNotice},
    page_memory::{Lacking, PageMemory},
    progress::Progress,
};
use super::{
    authorization::{self, WatchAuth},
    body::WatchBody,
};
use crate::{
    connections::{Charge, Use},
    lifecycle::library::reads_shared_frames,
    limits::{LOGIN_SLOTS, LOGIN_SPACING, WATCH_ID_BYTES},
    member::Member,
    rpc::{
        audit::{Outcome, Receipt, Summary, details},
        call::Context,
        counters::CallTracker,
        grpc_go_errors,
        lazy_stream::Source,
        request::{Messages, Request},
        response_body::ResponseBody,
        response_header::header,
        stream_shutdown::StreamShutdown,
        table::Rpc,
    },
    tracing::{self, Trace},
};
use dipper_watch::{Cursor, EventsResponse, Outbox, Packing, Stream, requested_range, watch_bytes};
use host::audit::Fields;
use kv::Compacted;
use proto::{
    Error, KeyRange,
    etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion},
};
use std::{
    collections::{HashMap, HashSet, VecDeque},
    future::ready,
    sync::Arc,
};
use tokio::time::sleep;
use tonic::{Status, body::Body};

/// The watch id of a response that refers to no single watch: a failed creation, or stream-wide progress.
const NO_WATCH: i64 = -1;

/// Handles a `Watch` stream.
pub(crate) async fn handle<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, requests) = request.messages().await?;
    let member = &*head.context.member;
    let call = head.begin().await?;
    // Wait until a restarted member has caught up. Otherwise a watch with `start_revision` 0 could repeat events that
    // the client has already seen.
    let settled = member.settled_view(call.caller.deadline).await;
    let admitted = settled.and_then(|view| {
        // As on a cluster without a leader, only a client that has asked for one is told. Others wait.
        if call.caller.requires_leader && view.membership().recorded_custody().is_partial() {
            return Err(Error::NoLeader);
        }
        authorization::check_reopened(member, &head.metadata)
    });
    if let Err(error) = admitted {
        return Err(call.refuse(&error).await);
    }
    let auth = WatchAuth::new(&head.context, &head.metadata);
    let shutdown = StreamShutdown::new(&head.context, head.rpc, call.caller.requires_leader);
    let trace = call.caller.trace.clone();
    let encodings = Arc::clone(member.watchers().encodings());
    let memory = member.limits().memory;
    let packing = if reads_shared_frames(head.metadata.as_ref()) {
        Packing::Several
    } else {
        Packing::Single
    };
    let move_notice = MoveNotice::for_client(head.context.via, &head.metadata);
    let tracker = call.into_stream().await?;
    let session = Session::new(head.context, (tracker, trace), requests, (shutdown, auth), move_notice);
    Ok(ResponseBody::Other(Body::new(WatchBody::new(
        session, packing, encodings, memory,
    ))))
}

/// One client stream with its watches.
pub struct Session<M: Member> {
    context: Context<M>,
    tracker: CallTracker,
    trace: Trace,
    /// The client's request stream. `None` once the client has half-closed it, which does not cancel its watches.
    requests: Option<Messages<WatchRequest>>,
    shutdown: StreamShutdown,
    /// The error that ends the stream once the final progress notifications are sent.
    closing: Option<Error>,
    auth: WatchAuth,
    /// The number of streams that were open when this stream opened. Used to stagger the streams' timers.
    number: usize,
    stream: Arc<Stream>,
    cursors: HashMap<i64, Cursor>,
    /// IDs of watches that were canceled by a compaction. As in etcd, these IDs stay reserved until the client cancels
    /// the watches.
    compacted: HashSet<i64>,
    /// The memory of `cursors` and `compacted`.
    memory: Charge,
    /// Ids of watches with events to pull. Entries that have since caught up or closed are skipped.
    lagging: VecDeque<i64>,
    page_memory: PageMemory,
    /// Set while the first lagging watch waits for memory.
    lacking: Option<Lacking>,
    outbox: Outbox,
    /// The audit log's last line for the responses in `outbox`.
    receipt: Option<Receipt>,
    next_id: i64,
    /// The epoch of the moved keys against which all watches were checked.
    moved_epoch: kv::MovedEpoch,
    move_notice: MoveNotice,
    /// Set while a move has closed the whole cluster.
    closure: Option<Closure>,
    /// Whether a restore has made the state partial. A watch that ended now would tell its client to list the keys, which
    /// fails, and some clients never try again.
    awaits_restore: bool,
    progress: Progress,
}

impl<M: Member> Source for Session<M> {
    type Item = VecDeque<EventsResponse>;

    /// Runs the event loop until an iteration produces responses, and returns the responses.
    async fn next(&mut self) -> Option<Result<VecDeque<EventsResponse>, Status>> {
        let mut result = Ok(());
        while result.is_ok() && self.outbox.is_empty() {
            result = self.run_iteration().await;
        }
        let recorded = Receipt::wait(self.receipt.take()).await;
        let result = result.and(recorded.map_err(|error| self.context.status(&error)));
        self.tracker.end_on_error(&result);
        let replies = self.outbox.take();
        self.tracker
            .sent(replies.len(), replies.iter().map(EventsResponse::events).sum());
        Some(result.map(|()| replies))
    }
}

impl<M: Member> Drop for Session<M> {
    fn drop(&mut self) {
        let watchers = self.context.member.watchers();
        self.cursors.values().for_each(|cursor| cursor.close(watchers));
        watchers.stream_closed();
    }
}

impl<M: Member> Session<M> {
    fn new(
        context: Context<M>,
        (tracker, trace): (CallTracker, Trace),
        requests: Messages<WatchRequest>,
        (shutdown, auth): (StreamShutdown, WatchAuth),
        move_notice: MoveNotice,
    ) -> Self {
        context.member.watchers().stream_opened();
        let stream = Arc::new(Stream::on_this_runtime(context.client));
        let number = context.member.watchers().streams();
        let progress = Progress::new(context.member.limits().progress_interval, number);
        let (encodings, limits) = (context.member.watchers().encodings(), context.member.limits());
        Self {
            page_memory: PageMemory::new(context.account(&auth.user()), Arc::clone(encodings), limits),
            lacking: None,
            memory: context.connection.empty_charge(Use::Watches),
            context,
            tracker,
            trace,
            requests: Some(requests),
            shutdown,
            closing: None,
            auth,
            number,
            stream,
            cursors: HashMap::new(),
            compacted: HashSet::new(),
            lagging: VecDeque::new(),
            outbox: Outbox::default(),
            receipt: None,
            next_id: 0,
            moved_epoch: kv::MovedEpoch::default(),
            move_notice,
            closure: None,
            awaits_restore: false,
            progress,
        }
    }

    async fn run_iteration(&mut self) -> Result<(), Status> {
        if let Some(error) = &self.closing {
            return Err(self.context.status(error));
        }
        if let Some(reason) = self.auth.login_reason().cloned() {
            return Err(self.close_for_login(reason).await);
        }
        let has_pending_work = !self.lagging.is_empty() && !self.awaits_restore;
        let request = next_request(&mut self.requests);
        tokio::select! {
            biased;
            error = self.shutdown.wait() => self.closing = Some(error),
            request = request => match request {
                Ok(Some(request)) => self.closing = self.take_request(request).err(),
                Ok(None) => self.requests = None,
                Err(status) => return Err(status),
            },
            () = self.stream.woken() => {}
            () = &mut self.progress.timer => self.send_due_progress(),
            () = Closure::delay_ends(self.closure.as_mut()) => {}
            () = ready(()), if has_pending_work => {}
        }
        if self.closing.is_some() {
            self.send_final_progress();
            return Ok(());
        }
        if let Some(lacking) = &self.lacking
            && self.outbox.is_empty()
            && self.page_memory.reserve(lacking).await
        {
            self.lacking = None;
        }
        // Check the marks in every iteration, because `select!` may have chosen a request while a wake-up was also
        // pending.
        self.follow_marks();
        // This view is at least as new as every consumed mark, so a watch that reaches its revision has caught up. The
        // permissions come from the same view, so that no event from after a revocation is sent.
        let view = self.context.member.view();
        if self.auth.refresh_auth(&self.context, &view) {
            if self.auth.login_reason().is_some() {
                self.send_final_progress();
                return Ok(());
            }
            self.cancel_denied();
        }
        self.cancel_moved(&view);
        self.track_closure(&view);
        self.awaits_restore = view.membership().recorded_custody().is_partial();
        if self.lacking.is_none() && !self.awaits_restore {
            self.pull(view).await;
            self.page_memory.release();
        }
        self.respond_to_progress();
        self.cancel_if_closed();
        Ok(())
    }

    fn take_request(&mut self, request: WatchRequest) -> Result<(), Error> {
        self.tracker.received(1);
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(&create)?,
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => {
                self.progress.requested_at = Some(self.context.member.view().revision());
            }
            // An unknown request from a newer client. etcd also ignores it.
            None => {}
        }
        Ok(())
    }

    /// Creates a watch, or tells its client why not. Fails if the stream must end, as when the audit log fails: clients
    /// give up on a canceled watch, but resume the watches of a closed stream.
    fn create(&mut self, request: &WatchCreateRequest) -> Result<(), Error> {
        let _step = self.trace.step(|| tracing::of_watch(request));
        let range = requested_range(request);
        let denial = self.auth.may_begin(&range).err();
        // Check the log only after the credentials, so that an exempt user's client learns that its token has expired.
        if let Some(requester) = self.context.requester(self.auth.user()).filter(|_| denial.is_none()) {
            requester.data_duty().admit(&requester.log)?;
        }
        let opened = self.open(request, range, denial.as_ref());
        let summary = Summary::default();
        let outcome = match (&opened, &denial) {
            (Ok(_), _) => Outcome::Ok(&summary),
            (Err(_), Some(denial)) => Outcome::of_error(denial),
            (Err(reason), None) => Outcome::Failed(reason),
        };
        self.audit(
            || details::of_watch(&requested_range(request), request.start_revision),
            outcome,
        );
        let response = match opened.clone() {
            Ok((watch_id, revision)) => self.response(watch_id, revision),
            Err(reason) => WatchResponse {
                canceled: true,
                cancel_reason: reason,
                ..self.response(
                    NO_WATCH,
                    self.cancel_revision(&requested_range(request), request.start_revision),
                )
            },
        };
        self.outbox.push(WatchResponse {
            created: true,
            ..response
        });
        match opened {
            Ok((watch_id, _)) => self.cancel_if_moved(watch_id, &self.context.member.view()),
            Err(_) => self.reopen_if_blocked(&requested_range(request))?,
        }
        Ok(())
    }

    fn audit(&mut self, details: impl FnOnce() -> Fields, outcome: Outcome<'_>) {
        let Some(requester) = self.context.requester(self.auth.user()) else {
            return;
        };
        let revision = || Some(self.context.member.view().revision());
        let receipt = requester.record((Rpc::Watch, requester.data_duty()), details, outcome, revision);
        Receipt::merge(&mut self.receipt, receipt);
    }

    /// Records that the member ends a watch with `error`.
    fn audit_end(&mut self, watch_id: i64, error: &Error) {
        if let Some(range) = self.cursors.get(&watch_id).map(|cursor| cursor.range().clone()) {
            self.audit(|| details::of_watch(&range, 0), Outcome::of_error(error));
        }
    }

    /// Opens a watch, and returns its ID and the current revision. On failure, returns the `cancel_reason` for the
    /// response.
    fn open(
        &mut self,
        request: &WatchCreateRequest,
        range: KeyRange,
        denial: Option<&Error>,
    ) -> Result<(i64, i64), String> {
        if request.start_revision < 0 {
            return Err(Error::Compacted.text().to_owned());
        }
        if range.is_empty() {
            return Err("mvcc: watcher range is empty".to_owned());
        }
        if let Some(denial) = denial {
            return Err(grpc_go_errors::grpc_go_text(denial));
        }
        let watch_id = match request.watch_id {
            0 => self.unused_id(),
            requested if self.is_taken(requested) => {
                return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
            }
            requested => requested,
        };
        let charged = self.memory.grow(watch_bytes(&range));
        charged.map_err(|error| error.text().to_owned())?;
        let member = &*self.context.member;
        let published = || member.view().revision();
        let (cursor, mut revision) = Cursor::open(member.watchers(), published, &self.stream, watch_id, range, request);
        // Check this last, so that `revision` is not later than the one at which the keys were closed.
        let view = member.view();
        if let Err(error) = view.moved().check(cursor.range()) {
            if self.move_notice != MoveNotice::Compaction && view.moved().has_left(cursor.range()) {
                cursor.close(member.watchers());
                self.memory.shrink(watch_bytes(cursor.range()));
                return Err(grpc_go_errors::grpc_go_text(&error));
            }
            // A compaction must follow `created`, so the caller cancels this watch.
            revision = self.cancel_revision(cursor.range(), request.start_revision);
        }
        if cursor.is_lagging() {
            self.lagging.push_back(watch_id);
        }
        self.cursors.insert(watch_id, cursor);
        Ok((watch_id, revision))
    }

    /// Cancels the watches whose keys the user may no longer read.
    fn cancel_denied(&mut self) {
        let denied = |(id, cursor): (&i64, &Cursor)| (!self.auth.may_continue(cursor.range())).then_some(*id);
        for watch_id in self.cursors.iter().filter_map(denied).collect::<Vec<_>>() {
            self.cancel_with(watch_id, &Error::PermissionDenied);
        }
    }

    /// Cancels a watch, and tells its client the reason.
    fn cancel_with(&mut self, watch_id: i64, reason: &Error) {
        self.audit_end(watch_id, reason);
        let cursor = self.cursors.get(&watch_id);
        let revision = cursor.map_or(0, |cursor| self.cancel_revision(cursor.range(), cursor.next()));
        self.close(watch_id, 0);
        self.progress.is_per_watch = true;
        let response = self.response(watch_id, revision);
        self.outbox.push(WatchResponse {
            canceled: true,
            cancel_reason: grpc_go_errors::grpc_go_text(reason),
            ..response
        });
    }

    /// Closes a stream whose client must log in. The delay differs per stream, to spread out the logins.
    async fn close_for_login(&mut self, reason: Error) -> Status {
        let slot = self.number % LOGIN_SLOTS;
        let error = tokio::select! {
            error = self.shutdown.wait() => error,
            () = sleep(LOGIN_SPACING * slot as u32) => reason,
        };
        self.context.status(&error)
    }

    fn unused_id(&mut self) -> i64 {
        while self.is_taken(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn is_taken(&self, watch_id: i64) -> bool {
        self.cursors.contains_key(&watch_id) || self.compacted.contains(&watch_id)
    }

    /// Cancels a watch. An unknown id gets no response.
    fn cancel(&mut self, watch_id: i64) {
        let was_compacted = self.compacted.remove(&watch_id);
        if was_compacted {
            self.memory.shrink(WATCH_ID_BYTES);
            self.compacted.shrink_to(2 * self.compacted.len());
        }
        if was_compacted || self.close(watch_id, 0) {
            let response = self.response(watch_id, self.context.member.view().revision());
            self.outbox.push(WatchResponse {
                canceled: true,
                ..response
            });
        }
    }

    /// Closes a watch and frees all but `kept_bytes` of its memory. Returns whether the watch was open.
    fn close(&mut self, watch_id: i64, kept_bytes: usize) -> bool {
        let Some(cursor) = self.cursors.remove(&watch_id) else {
            return false;
        };
        cursor.close(self.context.member.watchers());
        self.cursors.shrink_to(2 * self.cursors.len());
        self.memory.shrink(watch_bytes(cursor.range()) - kept_bytes);
        true
    }

    fn follow_marks(&mut self) {
        for watch_id in self.stream.take_marked() {
            if self.cursors.get_mut(&watch_id).is_some_and(Cursor::follow_mark) {
                self.lagging.push_back(watch_id);
            }
        }
    }

    /// Cancels a watch whose next revision has been compacted. The cancellation is sent as a separate response after
    /// `created`, with header revision 0. Clients rely on this form to tell a compaction from other errors.
    fn cancel_compacted(&mut self, watch_id: i64, compacted: Compacted) {
        self.cancel_as_compacted(watch_id, compacted, None);
    }

    /// Cancels a watch in the form of a compaction, with the `reason` if that is something else.
    fn cancel_as_compacted(
        &mut self,
        watch_id: i64,
        Compacted { compact_revision }: Compacted,
        reason: Option<&Error>,
    ) {
        self.audit_end(watch_id, reason.unwrap_or(&Error::Compacted));
        if self.close(watch_id, WATCH_ID_BYTES) {
            self.compacted.insert(watch_id);
        }
        let response = self.response(watch_id, 0);
        self.outbox.push(WatchResponse {
            canceled: true,
            compact_revision,
            cancel_reason: reason.map_or_default(grpc_go_errors::grpc_go_text),
            ..response
        });
    }

    fn response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        let header = Some(header(&*self.context.member, revision));
        WatchResponse {
            header,
            watch_id,
            ..WatchResponse::default()
        }
    }
}

async fn next_request(requests: &mut Option<Messages<WatchRequest>>) -> Result<Option<WatchRequest>, Status> {
    match requests {
        Some(requests) => requests.message().await,
        None => std::future::pending().await,
    }
}
