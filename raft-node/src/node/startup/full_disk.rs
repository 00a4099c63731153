//! A start on a full disk. RocksDB cannot open a database without writing, so the member is paused before it has opened its
//! data. It then serves probes and metrics, so that alerts and doctor say why, and no supervisor kills it.

use std::{
    collections::BTreeMap,
    error::Error,
    path::PathBuf,
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use api::{
    metrics::MetricsSnapshot,
    status::Status,
    transport::serve_probes,
    web::http::{self, HealthSource},
};
use doctor::NoReport;
use host::{
    StartError,
    resources::disks::{free_bytes, lacks_inodes},
};
use kv::engine::{SpaceWait, is_disk_full};
use replica::{PAUSE_FREE_BYTES, Pause, RaftStatus};
use slog::{Logger, info, warn};
use tokio::runtime::{Builder, Runtime};

use super::listen::{Listeners, Reserved};
use crate::peer::{self, JoinSecret};

/// Interval between checks whether the start waits for space.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// Interval between the attempts while the free space does not grow. Each attempt reads the whole log.
const RETRY_EVERY: Duration = Duration::from_secs(10);

/// The parts of a member that it can pause with before it has opened its data.
pub struct PausedStart<'a> {
    pub directories: Vec<PathBuf>,
    pub flags: BTreeMap<&'static str, String>,
    pub listeners: &'a Listeners,
    pub secret: &'a Arc<JoinSecret>,
    pub clients: [&'a Reserved; 2],
    pub wait: &'a SpaceWait,
    pub logger: &'a Logger,
}

impl PausedStart<'_> {
    /// Runs `open`, and serves probes for as long as it waits for disk space.
    pub fn serve_during<T>(&self, open: impl FnOnce() -> T) -> T {
        let (is_opening, opened) = mpsc::sync_channel::<()>(0);
        thread::scope(|scope| {
            scope.spawn(move || {
                let mut servers = None;
                while opened.recv_timeout(POLL_EVERY) == Err(RecvTimeoutError::Timeout) {
                    if servers.is_none() && self.wait.is_waiting() {
                        servers = Some(self.pause());
                    }
                }
                if servers.is_some() {
                    info!(self.logger, "the disk has space again: this member continues its start");
                }
            });
            let result = open();
            drop(is_opening);
            result
        })
    }

    /// Repeats `attempt` for as long as it fails for lack of disk space.
    pub fn retry<T>(&self, mut attempt: impl FnMut() -> Result<T, StartError>) -> Result<T, StartError> {
        let lacks_space = |result: &Result<T, StartError>| {
            let error = result.as_ref().err();
            error.is_some_and(|error| is_disk_full(&error.to_string()))
        };
        let mut result = attempt();
        let (mut failed_at, mut failed_with) = (Instant::now(), self.free_bytes());
        self.wait.until(|| {
            let may_succeed = self.free_bytes() >= failed_with.saturating_add(PAUSE_FREE_BYTES);
            if lacks_space(&result) && (may_succeed || failed_at.elapsed() >= RETRY_EVERY) {
                result = attempt();
                (failed_at, failed_with) = (Instant::now(), self.free_bytes());
            }
            !lacks_space(&result)
        });
        result
    }

    /// Returns the free space of the fullest disk.
    fn free_bytes(&self) -> u64 {
        let free = self.directories.iter().filter_map(|directory| free_bytes(directory));
        free.min().unwrap_or(u64::MAX)
    }

    fn pause(&self) -> Option<Runtime> {
        warn!(self.logger, "the disk is full: this member is paused until space is freed";
            "lacks_inodes" => self.directories.iter().any(|directory| lacks_inodes(directory)));
        self.serve()
            .inspect_err(|error| warn!(self.logger, "cannot serve probes during the pause"; "error" => %error))
            .ok()
    }

    /// Starts the servers, which end with the returned runtime.
    fn serve(&self) -> Result<Runtime, Box<dyn Error>> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let routes = http::router(Paused(self.flags.clone()));
        let cause = format!("{}{}", NoReport::WAITING, NoReport::FULL_DISK);
        let pages: peer::Pages = Arc::new(move |path| (path == doctor::STATUS_PAGE).then(|| cause.clone()));
        for listener in &self.listeners.peer {
            let secret = Arc::clone(self.secret);
            runtime.spawn(peer::serve_pages(listener.try_clone()?, secret, Arc::clone(&pages)));
        }
        for listener in &self.listeners.pages {
            let never = std::future::pending();
            runtime.spawn(http::serve_metrics(listener.try_clone()?, routes.clone(), never));
        }
        for ports in self.clients {
            for listener in ports.listen()? {
                runtime.spawn(serve_probes(listener, routes.clone()));
            }
        }
        Ok(runtime)
    }
}

/// The health of a member that is paused before its start, and its flags.
struct Paused(BTreeMap<&'static str, String>);

impl HealthSource for Paused {
    fn status(&self) -> Arc<Status> {
        let pause = Pause {
            // The true amount is unknown until an attempt succeeds.
            missing_bytes: PAUSE_FREE_BYTES,
            ..Pause::default()
        };
        let raft = RaftStatus {
            pause: Some(pause),
            ..RaftStatus::default()
        };
        Arc::new(Status {
            raft,
            ..Status::default()
        })
    }

    fn alarms(&self) -> Vec<&'static str> {
        Vec::new()
    }

    /// Succeeds, because `/livez` depends on this check.
    async fn read_local(&self) -> Result<(), proto::Error> {
        Ok(())
    }

    async fn read_linearizable(&self) -> Result<(), proto::Error> {
        Err(replica::PAUSED)
    }

    /// Neither check waits.
    fn check_time_max(&self) -> Duration {
        POLL_EVERY
    }

    fn metrics(&self) -> MetricsSnapshot {
        MetricsSnapshot {
            status: self.status(),
            ..MetricsSnapshot::default()
        }
    }

    fn flags(&self) -> BTreeMap<&'static str, String> {
        self.0.clone()
    }
}
