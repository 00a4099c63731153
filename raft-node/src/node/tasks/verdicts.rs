//! Reads the results that `dipperctl snapshot verify --record` leaves beside the backups, for the metrics.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use api::metrics::VerificationMetrics;
use archive::{Archive, Verdict};
use host::{data_dir::pinned, unix_ms};
use slog::warn;
use tokio::time::sleep;

use crate::{
    limits,
    node::{Node, blocking::blocking},
};

/// The latest verdicts, by the label of their metrics.
#[derive(Debug, Default)]
pub struct Verdicts(Mutex<BTreeMap<&'static str, Verdict>>);

impl Verdicts {
    pub fn metrics(&self) -> Vec<VerificationMetrics> {
        let now_seconds = unix_ms() as u64 / 1000;
        let metrics = |(of, verdict): (&&'static str, &Verdict)| VerificationMetrics {
            of,
            has_failed: !verdict.has_passed,
            // A verdict that is dated far in the future must not count as recent.
            age_seconds: now_seconds.abs_diff(verdict.time_seconds),
        };
        self.lock().iter().map(metrics).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<&'static str, Verdict>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The backups that a verdict is about.
pub enum Subject {
    Archive(Archive),
    Scheduled(PathBuf),
}

/// Reads the verdict on `subject` as long as the member runs. After a failure, the last one stays and ages.
pub async fn read(node: Arc<Node>, verdicts: Arc<Verdicts>, subject: Subject) {
    if !node.wait_until_serving().await {
        return;
    }
    let mut was_readable = true;
    loop {
        let (of, read) = match &subject {
            // A standby writes no archive.
            Subject::Archive(_) if node.latest().membership().follows => ("archive", Ok(None)),
            Subject::Archive(archive) => ("archive", archive.verdict().await),
            Subject::Scheduled(directory) => {
                let directory = pinned::resolve(directory);
                ("scheduled", blocking(move || Verdict::read(&directory)).await)
            }
        };
        match &read {
            Ok(Some(verdict)) => drop(verdicts.lock().insert(of, *verdict)),
            Ok(None) => drop(verdicts.lock().remove(of)),
            Err(error) if was_readable => {
                warn!(node.logger, "cannot read the result of the last verification"; "error" => %error);
            }
            Err(_) => {}
        }
        was_readable = read.is_ok();
        sleep(limits::VERDICT_POLL_EVERY).await;
    }
}
