//! Logs the progress of a snapshot transfer every 5 s, on both sides. Shorter transfers log nothing.

use std::time::{Duration, Instant};

use proto::node::{FileHave, SnapshotFile};
use slog::{Logger, info};

const LOG_INTERVAL: Duration = Duration::from_secs(5);

pub struct Progress<'a> {
    logger: &'a Logger,
    doing: &'static str,
    peer: u64,
    bytes: u64,
    done: u64,
    logged_at: Instant,
}

impl<'a> Progress<'a> {
    /// Starts tracking `files`, counting the bytes that the receiver already has.
    pub fn new(logger: &'a Logger, doing: &'static str, peer: u64, files: &[SnapshotFile], have: &[FileHave]) -> Self {
        Self {
            logger,
            doing,
            peer,
            bytes: files.iter().fold(0, |sum, file| sum.saturating_add(file.bytes)),
            done: have.iter().fold(0, |sum, have| sum.saturating_add(have.bytes)),
            logged_at: Instant::now(),
        }
    }

    pub fn add(&mut self, bytes: usize) {
        self.done = self.done.saturating_add(bytes as u64);
        if self.logged_at.elapsed() >= LOG_INTERVAL {
            self.logged_at = Instant::now();
            info!(self.logger, "{}", self.doing; "peer" => format!("{:x}", self.peer), "percent" => self.percent(),
                "bytes" => self.done, "of" => self.bytes);
        }
    }

    fn percent(&self) -> u64 {
        // Compute in `u128`, because the sizes come from a peer and could overflow.
        let percent = u128::from(self.done) * 100 / u128::from(self.bytes.max(1));
        percent.min(100) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_progress_includes_bytes_from_earlier_attempts() {
        let file = |bytes| SnapshotFile {
            bytes,
            ..SnapshotFile::default()
        };
        let have = |bytes| FileHave { bytes, verified: false };
        let logger = Logger::root(slog::Discard, slog::o!());
        let mut progress = Progress::new(&logger, "sending", 1, &[file(300), file(100)], &[have(100), have(0)]);
        assert_eq!(progress.percent(), 25);
        progress.add(200);
        assert_eq!(progress.percent(), 75);
        let absurd = Progress::new(
            &logger,
            "sending",
            1,
            &[file(u64::MAX), file(5)],
            &[have(u64::MAX), have(9)],
        );
        assert_eq!(absurd.percent(), 100);
        assert_eq!(Progress::new(&logger, "sending", 1, &[], &[]).percent(), 0);
    }
}
