//! Notifications to systemd, or to another service manager that implements `sd_notify(3)`.
//!
//! ```text
//! EXTEND_TIMEOUT_USEC=...  a slow start is making progress: reading files, receiving a snapshot or applying entries
//!                          or a stop waits for `--drain-delay`
//! READY=1                  clients are served: when the log says "ready to serve client requests"
//! STATUS=...               sent with most other messages, and when the leader changes: for `systemctl status`
//! WATCHDOG=1               twice per WATCHDOG_USEC while the Raft and apply threads make progress; having no leader
//!                          is no reason to be restarted
//! STOPPING=1               the process stops
//! ```
//! The start timeout is extended only while startup makes progress. Waiting for peers does not count as progress,
//! because an operator who runs `systemctl start` or an upgrade must see the failure. The unit then restarts the
//! member.
//!
//! Without `NOTIFY_SOCKET` nothing is sent. Send failures are logged. The `sd-notify` crate is not used because it does
//! not support abstract sockets.

use std::{
    convert::Infallible,
    ffi::{OsStr, OsString},
    fs, io,
    os::{
        linux::net::SocketAddrExt as _,
        unix::{
            ffi::OsStrExt as _,
            net::{SocketAddr, UnixDatagram},
        },
    },
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use api::status::Status;
use slog::{Logger, error, warn};
use tokio::time::{Interval, interval};

use crate::{
    driver::Published,
    limits::STOP_MAX,
    node::{Progress, Running},
};

/// Timeout for sending a notification, in case the service manager is not reading its socket.
const SEND_MAX: Duration = Duration::from_millis(100);
/// Minimum time without progress before a thread counts as hung. An idle thread wakes every 1 s, but may be late on a
/// loaded machine.
const STALL_MIN: Duration = Duration::from_secs(3);
/// Interval between progress reports during startup. A startup that takes less time than this sends no report before
/// `READY=1`.
const START_REPORTED_EVERY: Duration = Duration::from_secs(2);
/// Extension of the start timeout after each sign of progress. It equals systemd's default timeout for a whole start.
const START_TIMEOUT_EXTENSION: Duration = Duration::from_secs(90);
/// Names of the driver threads that the watchdog monitors.
const THREADS: [&str; 2] = ["raft", "apply"];

/// The connection to the service manager, if there is one.
pub struct Supervisor {
    socket: Option<(UnixDatagram, SocketAddr)>,
    /// The service manager's watchdog timeout.
    watchdog: Option<Duration>,
    /// Whether the last send failed, so that repeated failures are logged once.
    last_send_failed: AtomicBool,
    logger: Logger,
}

impl Supervisor {
    /// Configures the connection from `NOTIFY_SOCKET`, `WATCHDOG_USEC` and `WATCHDOG_PID`.
    pub fn from_variables(variable: impl Fn(&str) -> Option<OsString>, logger: &Logger) -> Self {
        let socket = variable("NOTIFY_SOCKET")
            .filter(|name| !name.is_empty())
            .and_then(|name| {
                let failed = |error| {
                    warn!(logger, "cannot notify the service manager: NOTIFY_SOCKET is unusable";
                    "socket" => %name.display(), "error" => %error);
                };
                open(&name).map_err(failed).ok()
            });
        let number = |name| variable(name)?.to_str()?.parse::<u64>().ok();
        let is_for_us = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
        let interval_us = number("WATCHDOG_USEC").filter(|us| *us > 0 && is_for_us && socket.is_some());
        Self {
            socket,
            watchdog: interval_us.map(Duration::from_micros),
            last_send_failed: AtomicBool::new(false),
            logger: logger.clone(),
        }
    }

    /// Runs `start`, and extends the start timeout for as long as the calling thread makes progress.
    pub fn extend_timeout_during<T>(&self, start: impl FnOnce() -> T) -> T {
        if self.socket.is_none() {
            return start();
        }
        // The calling thread's directory in `/proc`.
        let own =
            fs::read_link("/proc/thread-self").map_or_else(|_| PathBuf::new(), |own| Path::new("/proc").join(own));
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let report = || {
                let mut before = read_schedstat(&own);
                loop {
                    thread::park_timeout(START_REPORTED_EVERY);
                    if is_over.load(Ordering::Acquire) {
                        return;
                    }
                    let now = read_schedstat(&own);
                    self.report_starting(now.is_none() || now != before, "Reading data files");
                    before = now;
                }
            };
            // Ignore a failure to spawn the thread, because `start` will then fail with its own error.
            let reports = thread::Builder::new().spawn_scoped(scope, report);
            let started = start();
            is_over.store(true, Ordering::Release);
            if let Ok(reports) = reports {
                reports.thread().unpark();
            }
            started
        })
    }

    /// Keeps reporting the member's status and pinging the watchdog until the future is dropped. `election_timeout` is
    /// the longest that a healthy Raft thread sleeps.
    pub async fn follow(&self, running: &Running, election_timeout: Duration) -> Infallible {
        let member = running.published();
        let (mut serving, mut leader) = (member.serving.subscribe(), member.leader.subscribe());
        let half = self.watchdog.map(|watchdog| watchdog / 2);
        let mut pings = half.map(interval);
        let stall_timeout = half.unwrap_or_default().max(STALL_MIN).max(2 * election_timeout);
        let mut work = Liveness::of(member);
        let (mut reports, mut before) = (interval(START_REPORTED_EVERY), running.progress());
        // Skip the first tick, which completes immediately.
        reports.tick().await;
        serving.mark_changed();
        let mut is_ready = false;
        loop {
            tokio::select! {
                () = running.ready(), if !is_ready => is_ready = true,
                _ = serving.changed(), if is_ready => self.report_status(&member.status.load()),
                _ = leader.changed(), if is_ready => self.report_status(&member.status.load()),
                _ = reports.tick(), if !member.status.load().raft.serving => {
                    let now = running.progress();
                    let advanced =
                        (now.applied_index, now.received_bytes) != (before.applied_index, before.received_bytes);
                    if member.status.load().raft.pause.is_some() && !advanced {
                        // A restart would not help.
                        self.report_starting(true, "Paused until disk space is freed");
                    } else {
                        self.report_starting(advanced, &describe_progress(&before, &now));
                    }
                    before = now;
                }
                () = next(&mut pings) => match work.missing(member, stall_timeout) {
                    None => self.notify("WATCHDOG=1"),
                    // The threads of a member that has lost its files have ended, but a restart would lose its data.
                    Some(_) if member.ending.loss().is_some() => self.notify("WATCHDOG=1"),
                    Some(thread) => error!(self.logger, "a thread is hung: not pinging the systemd watchdog"; "thread" => thread),
                },
            }
        }
    }

    /// Extends the stop timeout, so that the member can wait for `delay` and then stop gracefully.
    pub fn draining(&self, delay: Duration) {
        // Twice the limit, because the process still has to flush its logs after a stop that has reached it.
        self.extend(delay.saturating_add(2 * STOP_MAX), "Waiting for load balancers");
    }

    /// Reports that the process is stopping.
    pub fn stopping(&self) {
        self.notify("STOPPING=1\nSTATUS=Stopping");
    }

    /// Reports that the member is leaving permanently and must not be restarted. As in etcd, `READY=1` is sent first,
    /// because systemd treats any exit before that message as a failure.
    pub fn leaving(&self) {
        self.notify("READY=1");
        self.notify("STOPPING=1\nSTATUS=Removed from the cluster");
    }

    /// Keeps extending systemd's timeout until the future is dropped, to give the member time to leave the cluster.
    pub async fn wait_for_leave(&self) -> Infallible {
        let mut reports = interval(START_REPORTED_EVERY);
        loop {
            reports.tick().await;
            self.extend(START_TIMEOUT_EXTENSION, "Leaving the cluster");
        }
    }

    fn report_starting(&self, is_progressing: bool, status_text: &str) {
        if is_progressing {
            self.extend(START_TIMEOUT_EXTENSION, status_text);
        } else {
            self.notify(&format!("STATUS={status_text}"));
        }
    }

    fn extend(&self, timeout: Duration, status_text: &str) {
        self.notify(&format!(
            "EXTEND_TIMEOUT_USEC={}\nSTATUS={status_text}",
            timeout.as_micros()
        ));
    }

    /// Reports the status of a serving member. Every report repeats `READY=1`, in case an earlier message was lost.
    fn report_status(&self, status: &Status) {
        if status.raft.serving {
            self.notify(&format!("READY=1\nSTATUS=Serving clients, {}", status_text(status)));
        }
    }

    fn notify(&self, message: &str) {
        let Some((socket, address)) = &self.socket else { return };
        let sent = socket.send_to_addr(message.as_bytes(), address);
        let had_failed = self.last_send_failed.swap(sent.is_err(), Ordering::Relaxed);
        if let Err(error) = &sent
            && !had_failed
        {
            warn!(self.logger, "cannot notify the service manager"; "message" => message, "error" => %error);
        }
    }
}

/// Opens a socket to `name`, which is an absolute path or `@` followed by an abstract name.
fn open(name: &OsStr) -> io::Result<(UnixDatagram, SocketAddr)> {
    let address = match name.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        [b'/', ..] => SocketAddr::from_pathname(name)?,
        _ => return Err(io::Error::other("neither an absolute path nor an abstract @name")),
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_MAX))?;
    Ok((socket, address))
}

/// Describes the progress of a member that is not serving yet.
fn describe_progress(before: &Progress, now: &Progress) -> String {
    if now.received_bytes != before.received_bytes {
        let broken_off = match now.broken_off {
            0 => String::new(),
            times => format!(" (interrupted {times} times: see the log)"),
        };
        format!(
            "Receiving a snapshot, {} MB so far{broken_off}",
            now.received_bytes / 1_000_000
        )
    } else if now.applied_index != before.applied_index {
        format!("Catching up, applied entry {}", now.applied_index)
    } else {
        "Waiting for a quorum".to_owned()
    }
}

fn status_text(status: &Status) -> String {
    match status.raft.leader {
        None => "no leader".to_owned(),
        Some(leader) if leader.0 == status.member_id => "leader".to_owned(),
        Some(leader) => format!("follower of {leader}"),
    }
}

async fn next(pings: &mut Option<Interval>) {
    match pings {
        Some(pings) => drop(pings.tick().await),
        None => std::future::pending().await,
    }
}

/// Indicators of the member's progress, with the time at which each last changed.
struct Liveness {
    /// The last status seen. The Raft thread publishes a new status at least once per second, unless it is stuck.
    status: Arc<Status>,
    published_at: Instant,
    /// The last `schedstat` seen for each of `THREADS`, and when it last changed.
    ran: [(String, Instant); THREADS.len()],
}

impl Liveness {
    fn of(member: &Published) -> Self {
        let now = Instant::now();
        Self {
            status: member.status.load_full(),
            published_at: now,
            ran: THREADS.map(|_| (String::new(), now)),
        }
    }

    /// Returns a thread that has made no progress for longer than `stall_timeout`, if any. Using CPU counts as
    /// progress, so a long apply is not a hang.
    fn missing(&mut self, member: &Published, stall_timeout: Duration) -> Option<&'static str> {
        let now = Instant::now();
        let status = member.status.load_full();
        if !Arc::ptr_eq(&status, &self.status) {
            (self.status, self.published_at) = (status, now);
        }
        let mut missing = None;
        for (name, (seen, ran_at)) in THREADS.into_iter().zip(&mut self.ran) {
            // If the kernel has no statistics, assume that the thread is running.
            let ran = schedstat_by_name(name).unwrap_or_default();
            if ran.is_empty() || ran != *seen {
                (*seen, *ran_at) = (ran, now);
            }
            if now - *ran_at > stall_timeout {
                missing = missing.or(Some(name));
            }
        }
        let is_turning = now - self.published_at <= stall_timeout;
        missing.or((!is_turning).then_some(THREADS[0]))
    }
}

/// Returns the `schedstat` of the thread `name`: CPU time, run-queue time and number of time slices. Returns `None` if
/// no thread has that name, which can happen before a new thread has named itself.
fn schedstat_by_name(name: &str) -> Option<String> {
    let mut tasks = fs::read_dir("/proc/self/task").ok()?.flatten().map(|task| task.path());
    let is_it = |task: &PathBuf| fs::read_to_string(task.join("comm")).is_ok_and(|comm| comm.trim_end() == name);
    read_schedstat(&tasks.find(is_it)?)
}

/// Returns the `schedstat` of the thread with this directory in `/proc`.
fn read_schedstat(task: &Path) -> Option<String> {
    fs::read_to_string(task.join("schedstat")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_start_timeout_is_extended_only_while_startup_makes_progress() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();
        manager.set_nonblocking(true).unwrap();
        let logger = Logger::root(slog::Discard, slog::o!());
        let variable = |name: &str| (name == "NOTIFY_SOCKET").then(|| path.clone().into_os_string());
        let supervisor = Supervisor::from_variables(variable, &logger);
        let heard = || {
            let mut bytes = [0; 256];
            let length = manager.recv(&mut bytes).unwrap_or(0);
            String::from_utf8_lossy(&bytes[..length]).into_owned()
        };
        // Long enough for two reports. Only the second is checked, because the thread always runs before the first.
        let long = START_REPORTED_EVERY * 5 / 2;

        supervisor.extend_timeout_during(|| thread::sleep(long));
        heard();
        assert_eq!(heard(), "STATUS=Reading data files");
        let until = Instant::now() + long;
        let worked = supervisor.extend_timeout_during(|| (0..u64::MAX).find(|_| Instant::now() > until));
        assert!(worked.is_some());
        heard();
        assert_eq!(heard(), "EXTEND_TIMEOUT_USEC=90000000\nSTATUS=Reading data files");
        supervisor.extend_timeout_during(|| {});
        assert_eq!(heard(), "", "a short start sends no notification");
    }
}
