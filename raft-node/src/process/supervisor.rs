//! What systemd hears of this process, or another service manager that speaks its protocol (`sd_notify(3)`).
//!
//! ```text
//! EXTEND_TIMEOUT_USEC=...  a long start gets somewhere: it reads its files, receives the state or applies entries
//! READY=1                  clients are served: when the log says "ready to serve client requests"
//! STATUS=...               with all others, and when the leader changes: for `systemctl status`
//! WATCHDOG=1               twice in WATCHDOG_USEC, as long as the raft thread and the apply thread work; having no leader
//!                          is no reason to be restarted
//! STOPPING=1               the process stops
//! ```
//! A start that gets nowhere is not extended, not even where the member only waits for the others: whoever waits for
//! `systemctl start` or for an upgrade must hear of it. The unit starts the member again.
//!
//! Without NOTIFY_SOCKET nothing is said; what cannot be said is a line in the log. Rejected: the crate `sd-notify`,
//! which does not know abstract sockets.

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
    node::{Progress, Running},
};

/// How long a message may wait for a supervisor that does not read.
const SEND_MAX: Duration = Duration::from_millis(100);
/// A thread without work wakes once a second; on a busy machine it may be late.
const STANDSTILL_MIN: Duration = Duration::from_secs(3);
/// Between two reports on a start. A shorter one says nothing before READY.
const START_REPORTED_EVERY: Duration = Duration::from_secs(2);
/// How long a start may go on after its last progress, if the unit does not allow more: what systemd allows a whole one.
const START_GOES_ON: Duration = Duration::from_secs(90);
/// Without these threads a member does nothing. The driver names them.
const THREADS: [&str; 2] = ["raft", "apply"];

/// The way to whoever started this process and wants to hear of it.
pub struct Supervisor {
    socket: Option<(UnixDatagram, SocketAddr)>,
    /// It wants to hear something in every such interval.
    watchdog: Option<Duration>,
    /// The last message did not arrive, and the log says so.
    is_deaf: bool,
    logger: Logger,
}

impl Supervisor {
    /// The one that NOTIFY_SOCKET, WATCHDOG_USEC and WATCHDOG_PID tell of.
    pub fn from_variables(variable: impl Fn(&str) -> Option<OsString>, logger: &Logger) -> Self {
        let socket = variable("NOTIFY_SOCKET")
            .filter(|name| !name.is_empty())
            .and_then(|name| {
                let failed = |error| {
                    warn!(logger, "cannot notify the service manager: NOTIFY_SOCKET is of no use";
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
            is_deaf: false,
            logger: logger.clone(),
        }
    }

    /// Runs what makes a running member of its files, and extends the start as long as that works.
    pub fn attend<T>(&mut self, start: impl FnOnce() -> T) -> T {
        if self.socket.is_none() {
            return start();
        }
        // Which thread this is.
        let own =
            fs::read_link("/proc/thread-self").map_or_else(|_| PathBuf::new(), |own| Path::new("/proc").join(own));
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let report = || {
                let mut before = runs(&own);
                loop {
                    thread::park_timeout(START_REPORTED_EVERY);
                    if is_over.load(Ordering::Acquire) {
                        return;
                    }
                    let now = runs(&own);
                    self.say_starting(now.is_none() || now != before, "Reads its files");
                    before = now;
                }
            };
            // Without a thread to spare the start says so itself.
            let reports = thread::Builder::new().spawn_scoped(scope, report);
            let started = start();
            is_over.store(true, Ordering::Release);
            if let Ok(reports) = reports {
                reports.thread().unpark();
            }
            started
        })
    }

    /// Reports on a member as long as it is polled. `election_timeout` is the longest sleep of a raft thread.
    pub async fn follow(&mut self, running: &Running, election_timeout: Duration) -> Infallible {
        let member = running.published();
        let (mut serving, mut leader) = (member.serving.subscribe(), member.leader.subscribe());
        let half = self.watchdog.map(|watchdog| watchdog / 2);
        let mut pings = half.map(interval);
        let standstill = half.unwrap_or_default().max(STANDSTILL_MIN).max(2 * election_timeout);
        let mut work = Work::of(member);
        let (mut reports, mut before) = (interval(START_REPORTED_EVERY), running.progress());
        // Its first tick comes at once.
        reports.tick().await;
        self.say_standing(&member.status.load());
        loop {
            tokio::select! {
                _ = serving.changed() => self.say_standing(&member.status.load()),
                _ = leader.changed() => self.say_standing(&member.status.load()),
                _ = reports.tick(), if !member.status.load().raft.serving => {
                    let now = running.progress();
                    let is_nearer = (now.applied_index, now.received_bytes) != (before.applied_index, before.received_bytes);
                    self.say_starting(is_nearer, &on_the_way(&before, &now));
                    before = now;
                }
                () = next(&mut pings) => match work.missing(member, standstill) {
                    None => self.say("WATCHDOG=1"),
                    Some(thread) => error!(self.logger, "this member hangs: its watchdog hears nothing"; "thread" => thread),
                },
            }
        }
    }

    /// The process stops from now on.
    pub fn stopping(&mut self) {
        self.say("STOPPING=1\nSTATUS=Stops");
    }

    /// The member leaves for good, and nobody is to start it again. For systemd a service that ends before it was READY has
    /// failed, whatever its exit code, and would be restarted; etcd says READY here, too.
    pub fn leaving(&mut self) {
        self.say("READY=1");
        self.say("STOPPING=1\nSTATUS=Was removed from the cluster");
    }

    /// Gives a member time to leave the cluster, as long as it is polled.
    pub async fn wait_for_leave(&mut self) -> Infallible {
        let mut reports = interval(START_REPORTED_EVERY);
        loop {
            reports.tick().await;
            self.extend("Leaves the cluster");
        }
    }

    fn say_starting(&mut self, gets_somewhere: bool, standing: &str) {
        if gets_somewhere {
            self.extend(standing);
        } else {
            self.say(&format!("STATUS={standing}"));
        }
    }

    fn extend(&mut self, standing: &str) {
        self.say(&format!(
            "EXTEND_TIMEOUT_USEC={}\nSTATUS={standing}",
            START_GOES_ON.as_micros()
        ));
    }

    /// READY is repeated with each change, in case that it was lost.
    fn say_standing(&mut self, status: &Status) {
        if status.raft.serving {
            self.say(&format!("READY=1\nSTATUS=Serves clients, {}", standing(status)));
        }
    }

    fn say(&mut self, message: &str) {
        let Some((socket, address)) = &self.socket else { return };
        let sent = socket.send_to_addr(message.as_bytes(), address);
        if let Err(error) = &sent
            && !self.is_deaf
        {
            warn!(self.logger, "cannot notify the service manager"; "message" => message, "error" => %error);
        }
        self.is_deaf = sent.is_err();
    }
}

/// An absolute path, or `@` and an abstract name.
fn open(name: &OsStr) -> io::Result<(UnixDatagram, SocketAddr)> {
    let address = match name.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        [b'/', ..] => SocketAddr::from_pathname(name)?,
        _ => return Err(io::Error::other("neither an absolute path nor @ and a name")),
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_MAX))?;
    Ok((socket, address))
}

/// What a member does that does not serve yet.
fn on_the_way(before: &Progress, now: &Progress) -> String {
    if now.received_bytes != before.received_bytes {
        let broken_off = match now.broken_off {
            0 => String::new(),
            times => format!(" (broken off {times} times: see the log)"),
        };
        format!(
            "Receives the state, {} MB so far{broken_off}",
            now.received_bytes / 1_000_000
        )
    } else if now.applied_index != before.applied_index {
        format!("Catches up, has applied entry {}", now.applied_index)
    } else {
        "Waits for a majority of the members".to_owned()
    }
}

fn standing(status: &Status) -> String {
    match status.raft.leader {
        0 => "has no leader".to_owned(),
        leader if leader == status.member_id => "leads".to_owned(),
        leader => format!("follows {leader:x}"),
    }
}

async fn next(pings: &mut Option<Interval>) {
    match pings {
        Some(pings) => drop(pings.tick().await),
        None => std::future::pending().await,
    }
}

/// Signs that a member works, with the times at which they last changed.
struct Work {
    /// The raft thread makes a new one every second, whatever happens: an endless turn makes none.
    status: Arc<Status>,
    published_at: Instant,
    /// What each of `THREADS` has run.
    ran: [(String, Instant); THREADS.len()],
}

impl Work {
    fn of(member: &Published) -> Self {
        let now = Instant::now();
        Self {
            status: member.status.load_full(),
            published_at: now,
            ran: THREADS.map(|_| (String::new(), now)),
        }
    }

    /// The thread that has done nothing for longer than `standstill`, if there is one. That it runs is enough: a long
    /// apply is work, too.
    fn missing(&mut self, member: &Published, standstill: Duration) -> Option<&'static str> {
        let now = Instant::now();
        let status = member.status.load_full();
        if !Arc::ptr_eq(&status, &self.status) {
            (self.status, self.published_at) = (status, now);
        }
        let mut missing = None;
        for (name, (seen, ran_at)) in THREADS.into_iter().zip(&mut self.ran) {
            // A kernel that does not tell says nothing against the thread.
            let ran = time_of(name).unwrap_or_default();
            if ran.is_empty() || ran != *seen {
                (*seen, *ran_at) = (ran, now);
            }
            if now - *ran_at > standstill {
                missing = missing.or(Some(name));
            }
        }
        let is_turning = now - self.published_at <= standstill;
        missing.or((!is_turning).then_some(THREADS[0]))
    }
}

/// The time of this process's thread `name` on a processor, its time in the queue for one, and how often it got there.
/// Threads name themselves, so a new one may not be known yet.
fn time_of(name: &str) -> Option<String> {
    let mut tasks = fs::read_dir("/proc/self/task").ok()?.flatten().map(|task| task.path());
    let is_it = |task: &PathBuf| fs::read_to_string(task.join("comm")).is_ok_and(|comm| comm.trim_end() == name);
    runs(&tasks.find(is_it)?)
}

/// The same of the thread that has this directory in `/proc`.
fn runs(task: &Path) -> Option<String> {
    fs::read_to_string(task.join("schedstat")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_is_extended_as_long_as_it_works() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let ear = UnixDatagram::bind(&path).unwrap();
        ear.set_nonblocking(true).unwrap();
        let logger = Logger::root(slog::Discard, slog::o!());
        let variable = |name: &str| (name == "NOTIFY_SOCKET").then(|| path.clone().into_os_string());
        let mut supervisor = Supervisor::from_variables(variable, &logger);
        let heard = || {
            let mut bytes = [0; 256];
            let length = ear.recv(&mut bytes).unwrap_or(0);
            String::from_utf8_lossy(&bytes[..length]).into_owned()
        };
        // Two reports each: before the first one, the thread has begun at least.
        let long = START_REPORTED_EVERY * 5 / 2;

        supervisor.attend(|| thread::sleep(long));
        heard();
        assert_eq!(heard(), "STATUS=Reads its files");
        let until = Instant::now() + long;
        let worked = supervisor.attend(|| (0..u64::MAX).find(|_| Instant::now() > until));
        assert!(worked.is_some());
        heard();
        assert_eq!(heard(), "EXTEND_TIMEOUT_USEC=90000000\nSTATUS=Reads its files");
        supervisor.attend(|| {});
        assert_eq!(heard(), "", "a short start says nothing");
    }
}
