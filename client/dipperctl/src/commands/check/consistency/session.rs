//! The state of one run while it is recorded, and the observations that remain of it.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use checkers::{
    expectations::Expectations,
    history::{Operation, Outcome, Record, operations},
    workload::{Kind, promises_of},
};
use dipper_client::{
    ServerError,
    etcdserverpb::{Member, ResponseHeader},
};
use requests::{Clock, NoSpace, Recorder};
use tokio::{sync::watch, time::timeout};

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
}

/// Counts the requests of `history` by outcome.
pub fn outcomes(history: &[Record]) -> String {
    let mut completed = 0;
    let mut failed = 0;
    let mut unknown = 0;
    for (_, operation) in operations(history) {
        match operation.outcome {
            _ if is_completed(operation) => completed += 1,
            Outcome::Unknown(_) => unknown += 1,
            _ => failed += 1,
        }
    }
    format!("{completed} completed, {failed} failed, {unknown} unknown")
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

/// A run in progress. All of it runs in one task.
pub struct Session {
    pub recorder: Recorder,
    pub first_revision: i64,
    /// The observations other than the history and its headers, which the recorder has until the end.
    recording: RefCell<Recording>,
    is_stopped: watch::Sender<bool>,
}

impl Session {
    /// `before` is the header of a response from before the first write under `prefix`.
    pub fn new(endpoints: Vec<String>, prefix: String, before: ResponseHeader) -> Self {
        let expectations = Expectations {
            members: endpoints.len() as u32,
            drained: true,
            shared: true,
            promises: WORKLOADS.iter().flat_map(|(kind, _)| promises_of(*kind)).collect(),
            ..Expectations::default()
        };
        let recorder = Recorder::new(Clock::start(), Vec::new(), NoSpace::Unknown);
        recorder.push(Record::Expectations(expectations), None);
        Self {
            recorder,
            first_revision: before.revision + 1,
            recording: RefCell::new(Recording {
                endpoints,
                prefix,
                started: SystemTime::now(),
                load_end: 0,
                history: Vec::new(),
                headers: BTreeMap::new(),
                first_term: before.raft_term,
                surveys: Vec::new(),
                doubts: Vec::new(),
            }),
            is_stopped: watch::Sender::new(false),
        }
    }

    pub fn finish(self) -> Recording {
        let (history, headers) = self.recorder.take();
        Recording {
            history,
            headers,
            ..self.recording.into_inner()
        }
    }

    pub fn elapsed(&self) -> Duration {
        Duration::from_nanos(self.now())
    }

    pub fn now(&self) -> u64 {
        self.recorder.clock.now()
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
}
