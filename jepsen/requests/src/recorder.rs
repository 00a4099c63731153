//! Records requests and watches in a history.

use std::{
    cell::{Cell, Ref, RefCell},
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use checkers::history::{NEVER, Operation, Outcome, Record, Request, Watch, WatchRequest, WatchStep};
use dipper_client::{Client, ServerError, etcdserverpb::ResponseHeader};
use tokio::sync::watch;

use crate::{
    clock::Clock,
    send::{Service, outcome_of, send},
};

/// The history of a run, while it is being written.
pub struct Recorder {
    pub clock: Clock,
    /// The member IDs by index, for requests that move the leader.
    member_ids: Vec<u64>,
    no_space: NoSpace,
    history: RefCell<Vec<Record>>,
    /// The response headers of the records that have one, by history index.
    headers: RefCell<BTreeMap<usize, ResponseHeader>>,
    processes: Cell<u32>,
    watchers: Cell<u32>,
}

/// The meaning of a `NoSpace` error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoSpace {
    /// The request had no effect.
    Failed,
    /// etcd applies the write that exceeds its quota, and then returns this error.
    Unknown,
}

/// A client of one member or endpoint.
pub struct Connection {
    pub member: usize,
    pub client: Client,
    /// Number of the member's starts, if they are known. Records have it as their `incarnation`.
    pub starts: Arc<AtomicU32>,
    /// The last revision that the connection's [full watch](Recorder::full_watch) has delivered.
    pub delivered: watch::Sender<i64>,
}

impl Connection {
    pub fn new(member: usize, client: Client) -> Self {
        Self {
            member,
            client,
            starts: Arc::default(),
            delivered: watch::Sender::new(0),
        }
    }

    /// Waits until the connection's full watch has delivered `revision`.
    pub async fn delivers(&self, revision: i64) {
        let mut delivered = self.delivered.subscribe();
        drop(delivered.wait_for(|delivered| *delivered >= revision).await);
    }

    fn incarnation(&self) -> u32 {
        self.starts.load(Ordering::SeqCst)
    }
}

impl Recorder {
    pub fn new(clock: Clock, member_ids: Vec<u64>, no_space: NoSpace) -> Self {
        Self {
            clock,
            member_ids,
            no_space,
            history: RefCell::default(),
            headers: RefCell::default(),
            processes: Cell::new(0),
            watchers: Cell::new(0),
        }
    }

    /// Returns an unused process number.
    pub fn new_process(&self) -> u32 {
        self.processes.replace(self.processes.get() + 1)
    }

    /// Sends and records a request. Dropping the future would leave a write out of the history.
    pub async fn send(&self, connection: &Connection, process: u32, request: &Request) -> (Outcome, Service) {
        let incarnation = connection.incarnation();
        let invoked = self.clock.now();
        let result = send(&connection.client, request, &self.member_ids).await;
        let header = result.as_ref().ok().and_then(|(_, header)| *header);
        let (outcome, service) = outcome_of(result.map(|(reply, _)| reply));
        let outcome = match outcome {
            Outcome::Failed(text) if self.no_space == NoSpace::Unknown && text == ServerError::NoSpace.text() => {
                Outcome::Unknown(text)
            }
            other => other,
        };
        let is_unknown = matches!(outcome, Outcome::Unknown(_));
        let operation = Operation {
            process,
            member: connection.member as u32,
            incarnation,
            invoked,
            returned: if is_unknown { NEVER } else { self.clock.now() },
            request: request.clone(),
            outcome: outcome.clone(),
        };
        self.push(Record::Operation(operation), header);
        (outcome, service)
    }

    /// Prepares the records of a watch. Watchers are numbered from 0, in the order of these calls.
    pub fn watch<'a>(&'a self, connection: &'a Connection, request: WatchRequest) -> RecordedWatch<'a> {
        RecordedWatch {
            connection,
            request,
            recorder: self,
            number: self.watchers.replace(self.watchers.get() + 1),
            is_full: false,
            is_open: false,
        }
    }

    /// Does the same for the connection's watch of all keys, from which the checkers build their log.
    pub fn full_watch<'a>(&'a self, connection: &'a Connection, request: WatchRequest) -> RecordedWatch<'a> {
        let mut watch = self.watch(connection, request);
        watch.is_full = true;
        watch
    }

    /// Appends a record, with the header of the response that it stands for.
    pub fn push(&self, record: Record, header: Option<ResponseHeader>) {
        let mut history = self.history.borrow_mut();
        if let Some(header) = header {
            self.headers.borrow_mut().insert(history.len(), header);
        }
        history.push(record);
    }

    /// Returns the records so far. The result must be dropped before the next `await`.
    pub fn history(&self) -> Ref<'_, Vec<Record>> {
        self.history.borrow()
    }

    /// Removes and returns the history, and the response headers by history index.
    pub fn take(&self) -> (Vec<Record>, BTreeMap<usize, ResponseHeader>) {
        (self.history.take(), self.headers.take())
    }
}

/// One watcher of the history. Its owner opens the streams, and records what they deliver.
pub struct RecordedWatch<'a> {
    pub connection: &'a Connection,
    /// The request that would resume the watch.
    pub request: WatchRequest,
    recorder: &'a Recorder,
    number: u32,
    is_full: bool,
    /// Whether the watch was requested, and is neither lost nor canceled.
    is_open: bool,
}

impl RecordedWatch<'_> {
    /// Records `step`, and moves the request past the revisions that it completes.
    pub fn record(&mut self, step: WatchStep, header: Option<ResponseHeader>) {
        self.is_open = !matches!(step, WatchStep::Canceled { .. } | WatchStep::Lost);
        match &step {
            // Without an explicit start revision, a resumed stream would skip events.
            WatchStep::Created { revision } if self.request.start_revision == 0 => {
                self.request.start_revision = revision + 1;
            }
            WatchStep::Progress { revision } => self.complete(*revision),
            WatchStep::Events { events, fragment, .. } if !fragment => {
                self.complete(events.last().map_or(0, |event| event.kv.mod_revision));
            }
            _ => {}
        }
        let watch = Watch {
            watcher: self.number,
            member: self.connection.member as u32,
            incarnation: self.connection.incarnation(),
            at: self.recorder.clock.now(),
            step,
        };
        self.recorder.push(Record::Watch(watch), header);
    }

    fn complete(&mut self, revision: i64) {
        self.request.start_revision = self.request.start_revision.max(revision + 1);
        if self.is_full {
            let delivered = &self.connection.delivered;
            delivered.send_modify(|delivered| *delivered = revision.max(*delivered));
        }
    }
}

/// Records the end of an open watch, so that the checkers do not report later events as missing.
impl Drop for RecordedWatch<'_> {
    fn drop(&mut self) {
        if self.is_open {
            self.record(WatchStep::Lost, None);
        }
    }
}
