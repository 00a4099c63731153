//! Sends requests, follows watches, and records both on one monotonic clock. All of it runs in one task.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    convert::Infallible,
    time::{Duration, Instant, SystemTime},
};

use checkers::{
    expectations::Expectations,
    history::{NEVER, Operation, Outcome, Record, Request, Watch, WatchRequest, WatchStep, operations},
    workload::{Kind, promises_of},
};
use dipper_client::{
    Client, Error, ServerError,
    etcdserverpb::{Member, ResponseHeader, watch_create_request::FilterType},
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

/// The workloads, with their names in the report. None of them compacts or moves the leader.
pub const WORKLOADS: [(Kind, &str); 5] = [
    (Kind::Register, "register"),
    (Kind::RwTxn, "transaction"),
    (Kind::ListAppend, "list append"),
    (Kind::Watch, "watch"),
    (Kind::Lease, "lease"),
];
/// Maximum number of requests of the workloads, because the history is checked in memory.
pub const OPERATIONS_MAX: usize = 200_000;
pub const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A client of one endpoint that can reach only the keys under the run's prefix.
pub struct Connection {
    pub endpoint: usize,
    pub client: Client,
    /// The last revision that the connection's watch of the whole prefix has delivered.
    pub delivered: watch::Sender<i64>,
}

impl Connection {
    pub fn new(endpoint: usize, client: Client) -> Self {
        Self {
            endpoint,
            client,
            delivered: watch::Sender::new(0),
        }
    }
}

/// The observations of a run.
pub struct Recording {
    pub endpoints: Vec<String>,
    pub prefix: String,
    pub started: SystemTime,
    /// Time at which the workloads were stopped, in nanoseconds like all times of the history.
    pub load_end: u64,
    pub history: Vec<Record>,
    /// The response headers of the records that have one, by history index.
    pub headers: BTreeMap<usize, ResponseHeader>,
    /// The Raft term before the run.
    pub first_term: u64,
    /// The members before and after the run.
    pub surveys: Vec<Survey>,
    /// Reasons why the run cannot pass.
    pub doubts: Vec<String>,
}

impl Recording {
    /// Returns the operations that have a response header, in the order in which they returned.
    pub fn responses(&self) -> impl Iterator<Item = (&Operation, &ResponseHeader)> {
        operations(&self.history).filter_map(|(index, operation)| Some((operation, self.headers.get(&index)?)))
    }

    /// Counts the requests by outcome.
    pub fn outcomes(&self) -> String {
        let (mut completed, mut failed, mut unknown) = (0, 0, 0);
        for (_, operation) in operations(&self.history) {
            match operation.outcome {
                _ if is_completed(operation) => completed += 1,
                Outcome::Unknown(_) => unknown += 1,
                _ => failed += 1,
            }
        }
        format!("{completed} completed, {failed} failed, {unknown} unknown")
    }
}

/// Returns whether the request got a response that a healthy cluster gives. The workload lets leases expire, and the
/// checkers report a lease that is missing too early.
pub fn is_completed(operation: &Operation) -> bool {
    match &operation.outcome {
        Outcome::Ok(_) => true,
        Outcome::Failed(text) => text == ServerError::LeaseNotFound.text(),
        Outcome::Unknown(_) => false,
    }
}

/// The membership at one time, as all connections together report it.
#[derive(Default)]
pub struct Survey {
    pub members: BTreeMap<u64, Member>,
    /// The IDs of the members that responded, each with its version if it is known.
    pub responders: BTreeMap<u64, Option<String>>,
}

impl Survey {
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| !member.is_learner)
    }
}

pub struct Recorder {
    pub first_revision: i64,
    origin: Instant,
    recording: RefCell<Recording>,
    is_stopped: watch::Sender<bool>,
    /// The next number for a process or a watcher.
    next_number: Cell<u32>,
}

impl Recorder {
    /// `before` is the header of a response from before the first write under `prefix`.
    pub fn new(endpoints: Vec<String>, prefix: String, before: ResponseHeader) -> Self {
        let expectations = Expectations {
            members: endpoints.len() as u32,
            drained: true,
            shared: true,
            promises: WORKLOADS.iter().flat_map(|(kind, _)| promises_of(*kind)).collect(),
            ..Expectations::default()
        };
        Self {
            first_revision: before.revision + 1,
            origin: Instant::now(),
            recording: RefCell::new(Recording {
                endpoints,
                prefix,
                started: SystemTime::now(),
                load_end: 0,
                history: vec![Record::Expectations(expectations)],
                headers: BTreeMap::new(),
                first_term: before.raft_term,
                surveys: Vec::new(),
                doubts: Vec::new(),
            }),
            is_stopped: watch::Sender::new(false),
            next_number: Cell::new(0),
        }
    }

    pub fn finish(self) -> Recording {
        self.recording.into_inner()
    }

    pub fn elapsed(&self) -> Duration {
        self.origin.elapsed()
    }

    pub fn now(&self) -> u64 {
        self.elapsed().as_nanos() as u64
    }

    pub fn new_number(&self) -> u32 {
        self.next_number.replace(self.next_number.get() + 1)
    }

    pub fn push(&self, record: Record) {
        self.recording.borrow_mut().history.push(record);
    }

    fn push_response(&self, record: Record, header: Option<ResponseHeader>) {
        let mut recording = self.recording.borrow_mut();
        let index = recording.history.len();
        recording.headers.extend(header.map(|header| (index, header)));
        recording.history.push(record);
    }

    pub fn push_survey(&self, survey: Survey) {
        self.recording.borrow_mut().surveys.push(survey);
    }

    /// Rules out a pass.
    pub fn doubt(&self, reason: String) {
        self.recording.borrow_mut().doubts.push(reason);
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.recording.borrow().endpoints.clone()
    }

    pub fn outcomes(&self) -> String {
        self.recording.borrow().outcomes()
    }

    /// Ends the workloads and the faults.
    pub fn stop(&self) {
        if !self.is_stopped.send_replace(true) {
            self.recording.borrow_mut().load_end = self.now();
        }
    }

    /// Sleeps for `length` and returns true, or returns false as soon as the workloads are stopped.
    pub async fn pause(&self, length: Duration) -> bool {
        let mut is_stopped = self.is_stopped.subscribe();
        drop(timeout(length, is_stopped.wait_for(|is_stopped| *is_stopped)).await);
        !*self.is_stopped.borrow()
    }

    /// Sends and records a request. Dropping the future would leave a write out of the history.
    pub async fn send(&self, connection: &Connection, process: u32, request: &Request) -> Outcome {
        let invoked = self.now();
        let result = requests::send(&connection.client, request, &[]).await;
        let header = result.as_ref().ok().and_then(|(_, header)| *header);
        let outcome = match requests::outcome_of(result.map(|(reply, _)| reply)).0 {
            // etcd applies the write that exceeds its quota, and then returns this error.
            Outcome::Failed(text) if text == ServerError::NoSpace.text() => Outcome::Unknown(text),
            other => other,
        };
        let is_unknown = matches!(outcome, Outcome::Unknown(_));
        let record = Record::Operation(Operation {
            process,
            member: connection.endpoint as u32,
            incarnation: 0,
            invoked,
            returned: if is_unknown { NEVER } else { self.now() },
            request: request.clone(),
            outcome: outcome.clone(),
        });
        self.push_response(record, header);
        outcome
    }

    /// Records all changes under the prefix, from which the checkers build their log.
    pub async fn watch_prefix(&self, connection: &Connection) -> Infallible {
        let request = WatchRequest {
            start_revision: self.first_revision,
            ..WatchRequest::everything()
        };
        self.watch(connection, request, connection.delivered.clone()).await
    }

    /// Records a watch until the future is dropped, and continues after each compaction that overtakes it.
    pub async fn watch(
        &self,
        connection: &Connection,
        request: WatchRequest,
        delivered: watch::Sender<i64>,
    ) -> Infallible {
        let mut watch = RecordedWatch {
            recorder: self,
            connection,
            number: self.new_number(),
            request,
            delivered,
        };
        loop {
            let Err(error) = watch.follow().await;
            let compact_revision = match error {
                Error::Compacted { compact_revision } => compact_revision,
                _ => 0,
            };
            watch.record(WatchStep::Canceled {
                revision: 0,
                compact_revision,
                reason: error.to_string(),
            });
            watch.request.start_revision = watch.request.start_revision.max(compact_revision + 1);
            sleep(RETRY_PAUSE).await;
        }
    }
}

struct RecordedWatch<'a> {
    recorder: &'a Recorder,
    connection: &'a Connection,
    number: u32,
    /// The request that would resume the watch.
    request: WatchRequest,
    delivered: watch::Sender<i64>,
}

impl RecordedWatch<'_> {
    async fn follow(&mut self) -> Result<Infallible, Error> {
        let request = self.request.clone();
        self.record(WatchStep::Asked(request.clone()));
        let mut watch = self.connection.client.watch(request.key).range_end(request.range_end);
        if request.prev_kv {
            watch = watch.prev_kv();
        }
        if request.no_put {
            watch = watch.filter(FilterType::Noput);
        }
        if request.no_delete {
            watch = watch.filter(FilterType::Nodelete);
        }
        let mut watcher = watch.keep_duplicates().start_revision(request.start_revision).await?;
        // A proxy makes up the header of this response, so its revision proves nothing.
        self.record(WatchStep::Created { revision: 0 });
        loop {
            let batch = watcher.next().await.expect("a watcher never ends")?;
            let events: Vec<_> = batch.events.iter().map(messages::event).collect();
            let Some(last) = events.last() else { continue };
            self.request.start_revision = self.request.start_revision.max(last.kv.mod_revision + 1);
            self.delivered.send_replace(self.request.start_revision - 1);
            let step = WatchStep::Events {
                revision: batch.header.revision,
                events,
                fragment: false,
            };
            self.recorder.push_response(self.record_of(step), Some(batch.header));
        }
    }

    fn record(&self, step: WatchStep) {
        self.recorder.push(self.record_of(step));
    }

    fn record_of(&self, step: WatchStep) -> Record {
        Record::Watch(Watch {
            watcher: self.number,
            member: self.connection.endpoint as u32,
            incarnation: 0,
            at: self.recorder.now(),
            step,
        })
    }
}

/// Records the end of the watch, so that the checkers do not report later events as missing.
impl Drop for RecordedWatch<'_> {
    fn drop(&mut self) {
        self.record(WatchStep::Lost);
    }
}
