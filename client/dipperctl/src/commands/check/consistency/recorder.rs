//! Sends requests, follows watches, and records both on one monotonic clock. All of it runs in one task.

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    time::{Duration, Instant, SystemTime},
};

use checkers::{
    expectations::Expectations,
    history::{NEVER, Operation, Outcome, Record, Request, Watch, WatchRequest, WatchStep},
    tally::{self, Tally},
    workload::{Kind, promises_of},
};
use dipper_client::{Client, Error, ServerError, etcdserverpb::watch_create_request::FilterType};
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
    /// Reasons why the run cannot pass.
    pub doubts: Vec<String>,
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
    pub fn new(endpoints: Vec<String>, prefix: String, first_revision: i64) -> Self {
        let expectations = Expectations {
            members: endpoints.len() as u32,
            drained: true,
            shared: true,
            promises: WORKLOADS.iter().flat_map(|(kind, _)| promises_of(*kind)).collect(),
            ..Expectations::default()
        };
        Self {
            first_revision,
            origin: Instant::now(),
            recording: RefCell::new(Recording {
                endpoints,
                prefix,
                started: SystemTime::now(),
                load_end: 0,
                history: vec![Record::Expectations(expectations)],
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

    /// Rules out a pass.
    pub fn doubt(&self, reason: String) {
        self.recording.borrow_mut().doubts.push(reason);
    }

    pub fn tally(&self) -> Tally {
        tally::total(&self.recording.borrow().history)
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
        let outcome = match requests::perform(&connection.client, request, &[]).await.0 {
            // etcd applies the write that exceeds its quota, and then returns this error.
            Outcome::Failed(text) if text == ServerError::NoSpace.text() => Outcome::Unknown(text),
            other => other,
        };
        let is_unknown = matches!(outcome, Outcome::Unknown(_));
        self.push(Record::Operation(Operation {
            process,
            member: connection.endpoint as u32,
            incarnation: 0,
            invoked,
            returned: if is_unknown { NEVER } else { self.now() },
            request: request.clone(),
            outcome: outcome.clone(),
        }));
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
        let mut watcher = watch.start_revision(request.start_revision).await?;
        // A proxy makes up the header of this response, so its revision proves nothing.
        self.record(WatchStep::Created { revision: 0 });
        loop {
            let batch = watcher.next().await.expect("a watcher never ends")?;
            let events: Vec<_> = batch.events.iter().map(messages::event).collect();
            let Some(last) = events.last() else { continue };
            self.request.start_revision = last.kv.mod_revision + 1;
            self.delivered.send_replace(last.kv.mod_revision);
            self.record(WatchStep::Events {
                revision: batch.header.revision,
                events,
                fragment: false,
            });
        }
    }

    fn record(&self, step: WatchStep) {
        self.recorder.push(Record::Watch(Watch {
            watcher: self.number,
            member: self.connection.endpoint as u32,
            incarnation: 0,
            at: self.recorder.now(),
            step,
        }));
    }
}

/// Records the end of the watch, so that the checkers do not report later events as missing.
impl Drop for RecordedWatch<'_> {
    fn drop(&mut self) {
        self.record(WatchStep::Lost);
    }
}
