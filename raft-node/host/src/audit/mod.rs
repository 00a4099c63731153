//! The audit log: numbered, hash-chained JSON lines, which one thread writes to a file or to stdout. `docs/reference/formats.md`
//! describes it for operators.
//!
//! ```text
//!   admit --> execute --> append --> queue --> writer: number, hash, write, fsync --> written --> respond
//! ```
//! A request gets its line after it has run, because the line has its result. Its response waits for that line. While
//! the output fails, the lines stay queued and new requests are refused, so the queue holds little more than the
//! requests that were in progress.
//!
//! ```text
//!   fields      the members of a line, and the escaping of users' text
//!   line        a line's number and hashes
//!   writer      chains and writes the lines
//!   output      the file or pipe: rotation, torn lines, free space
//!   head_file   the last hash, in the data directory
//!   verify      checks a chain of lines
//! ```

mod fields;
mod head_file;
mod line;
mod output;
mod verify;
mod writer;

use std::{
    path::Path,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use slog::{Logger, error, info, warn};
use tokio::sync::watch;

pub use self::{
    fields::Fields,
    head_file::HeadFile,
    line::Head,
    output::{Destination, SharedOutput},
    verify::{Fault, Remark, Verifier},
};
use self::{
    line::{Event, OMISSIONS, START},
    writer::Writer,
};
use crate::{
    StartError,
    limits::{AUDIT_CHECK_EVERY, AUDIT_QUEUE_BYTES_MAX, AUDIT_WRITE_TIMEOUT},
};

/// The values of `--audit-log` and `--audit-exempt-users`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub destination: Destination,
    /// The users whose data access is not recorded.
    pub exempt_users: Vec<String>,
}

/// A member's audit log.
pub struct AuditLog {
    settings: Settings,
    state: Mutex<State>,
    /// Notified when the queue gets its first event.
    queued: Condvar,
    /// The number of the last line that the output holds.
    written: watch::Sender<u64>,
    logger: Logger,
}

/// The state of the log, for metrics and for doctor.
#[derive(Clone, Debug)]
pub struct Report {
    /// The last line that the output holds.
    pub head: Head,
    /// The reason why audited requests are refused, if they are.
    pub problem: Option<String>,
    pub losses: Losses,
}

/// The effects of failures since the member started.
#[derive(Clone, Copy, Debug, Default)]
pub struct Losses {
    pub refused_requests: u64,
    pub dropped_lines: u64,
}

/// The treatment of a line that does not fit into the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenFull {
    /// For a request that [`AuditLog::admit`] has accepted, and for the member's own rare events.
    Keep,
    /// For any other request, because those keep coming while the output fails.
    Drop,
}

struct State {
    events: Vec<Event>,
    /// Memory of `events`.
    bytes: usize,
    /// The number that the newest event's line will have.
    last_seq: u64,
    head: Head,
    /// The time at which the writer took the events that it has not written yet.
    writing_since: Option<Instant>,
    /// The error of the writer's last attempt.
    error: Option<String>,
    losses: Losses,
    /// During a failure, its first problem and the losses before it.
    failure: Option<(String, Losses)>,
}

impl AuditLog {
    /// Opens the output, starts the writer and records the start. The chain continues after the last line that the output
    /// or `data_dir` knows of.
    pub fn start(settings: Settings, member: &str, data_dir: &Path, logger: &Logger) -> Result<Arc<Self>, StartError> {
        let head_file = HeadFile::of(data_dir);
        let mut start = Fields::default()
            .text("version", env!("CARGO_PKG_VERSION"))
            .texts("exempt_users", &settings.exempt_users);
        let (_, omissions) = head_file.read();
        if !omissions.is_empty() {
            warn!(logger, "the audit log lacks events from before this start"; "why" => omissions.join("; "));
            start = start.texts(OMISSIONS, &omissions);
        }
        let writer = Writer::open(&settings.destination, member, head_file)?;
        let head = writer.head();
        let log = Arc::new(Self {
            settings,
            state: Mutex::new(State {
                events: Vec::new(),
                bytes: 0,
                last_seq: head.seq,
                head,
                writing_since: None,
                error: None,
                losses: Losses::default(),
                failure: None,
            }),
            queued: Condvar::new(),
            written: watch::Sender::new(head.seq),
            logger: logger.clone(),
        });
        log.append(START, start, WhenFull::Keep);
        let shared = Arc::clone(&log);
        // The thread is never joined, because a blocked write must not keep the process from exiting.
        let spawned = thread::Builder::new()
            .name("audit-log".to_owned())
            .spawn(move || shared.run(writer));
        spawned.map_err(|error| StartError::unusable("the audit log".as_ref(), "starting its thread", &error))?;
        Ok(log)
    }

    /// Returns whether `user` is in `--audit-exempt-users`.
    pub fn is_exempt(&self, user: &[u8]) -> bool {
        self.settings.exempt_users.iter().any(|name| name.as_bytes() == user)
    }

    pub fn has_exempt_users(&self) -> bool {
        !self.settings.exempt_users.is_empty()
    }

    /// Returns whether an audited request may run now. If not, counts it as refused.
    pub fn admit(&self) -> bool {
        let mut state = self.state();
        let is_working = self.check(&mut state).is_none();
        state.losses.refused_requests += u64::from(!is_working);
        is_working
    }

    /// Queues a line. Returns its number, or `None` if it was dropped.
    pub fn append(&self, operation: &'static str, fields: Fields, when_full: WhenFull) -> Option<u64> {
        let mut state = self.state();
        if when_full == WhenFull::Drop && state.bytes > AUDIT_QUEUE_BYTES_MAX {
            state.losses.dropped_lines += 1;
            self.check(&mut state);
            return None;
        }
        Some(self.push(&mut state, operation, fields))
    }

    /// Waits up to `timeout` until the output holds line `seq`, and returns whether it does.
    pub async fn written(&self, seq: u64, timeout: Duration) -> bool {
        let mut written = self.written.subscribe();
        let is_written = written.wait_for(|written| *written >= seq);
        tokio::time::timeout(timeout, is_written).await.is_ok()
    }

    /// Blocks for up to `timeout` until all queued lines are written, and returns the number of those that are not.
    pub fn flush(&self, timeout: Duration) -> u64 {
        let (seq, deadline) = (self.state().last_seq, Instant::now() + timeout);
        while *self.written.borrow() < seq && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
        seq.saturating_sub(*self.written.borrow())
    }

    pub fn is_failing(&self) -> bool {
        self.check(&mut self.state()).is_some()
    }

    pub fn report(&self) -> Report {
        let mut state = self.state();
        Report {
            problem: self.check(&mut state),
            head: state.head,
            losses: state.losses,
        }
    }

    /// Writes all events that were queued during one write with the next write. Checks the output while there are none.
    fn run(&self, mut writer: Writer) -> ! {
        loop {
            let events = self.take_events(AUDIT_CHECK_EVERY);
            let error = writer.write(events, &self.logger, |error| self.set_result(None, Some(error)));
            self.set_result(Some(writer.head()), error);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, state: &mut State, operation: &'static str, fields: Fields) -> u64 {
        if state.events.is_empty() {
            self.queued.notify_one();
        }
        state.bytes += size_of::<Event>() + fields.memory_bytes();
        state.events.push(Event {
            time: Timestamp::now(),
            operation,
            fields,
        });
        state.last_seq += 1;
        state.last_seq
    }

    /// Returns the current problem, and reports the beginning and the end of a failure. The writer cannot do that
    /// alone, because it may be blocked.
    fn check(&self, state: &mut State) -> Option<String> {
        let is_blocked = |since: Instant| since.elapsed() >= AUDIT_WRITE_TIMEOUT;
        let cause = match &state.error {
            Some(error) => Some(error.as_str()),
            None if state.writing_since.is_some_and(is_blocked) => Some("a write is blocked"),
            None if state.bytes > AUDIT_QUEUE_BYTES_MAX => Some("lines arrive faster than they are written"),
            None => None,
        };
        let problem = cause.map(|cause| format!("{}: {cause}", self.settings.destination));
        match (&problem, state.failure.take()) {
            (Some(problem), None) => {
                error!(self.logger, "cannot write the audit log: audited requests are refused"; "error" => problem);
                state.failure = Some((problem.clone(), state.losses));
            }
            (None, Some((error, before))) => {
                let refused = state.losses.refused_requests - before.refused_requests;
                let dropped = state.losses.dropped_lines - before.dropped_lines;
                info!(self.logger, "the audit log works again"; "refused_requests" => refused, "dropped_lines" => dropped);
                let fields = Fields::default().text("error", error);
                let fields = fields.raw("refused_requests", refused).raw("dropped_lines", dropped);
                self.push(state, "AuditResumed", fields);
            }
            (_, failure) => state.failure = failure,
        }
        problem
    }

    /// Waits up to `timeout` for events, and hands them to the writer.
    fn take_events(&self, timeout: Duration) -> Vec<Event> {
        let waited = self
            .queued
            .wait_timeout_while(self.state(), timeout, |state| state.events.is_empty());
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        // Even a check of the output can block, on a network file system.
        (state.writing_since, state.bytes) = (Some(Instant::now()), 0);
        std::mem::take(&mut state.events)
    }

    /// Records the result of the writer's attempt. `head` is set once all events that it has taken are written.
    fn set_result(&self, head: Option<Head>, error: Option<String>) {
        let mut state = self.state();
        state.error = error;
        if let Some(head) = head {
            (state.head, state.writing_since) = (head, None);
            self.written.send_replace(head.seq);
        }
        self.check(&mut state);
    }
}
