//! A fault-injecting FUSE file system over a plain directory.
//!
//! ```text
//!   member -> kernel -> serve -> backing directory      what the member sees: everything it wrote
//!                         |
//!                       journal                         undo records for unsynced changes
//! ```
//! The backing directory always holds what a running process sees. The journal records the state of each file and
//! directory entry at its last fsync. A power loss rolls back to that state, either completely or torn, with some
//! sectors surviving. A create, rename or remove is durable once its directory is synced. No real fsync is needed,
//! because no real power is cut. `proof` tests this file system against small logs with known bugs. Full disks use a
//! loop device (`small_disk`), and bit flips edit the files directly (`rot`).

pub mod console;
pub mod journal;
pub mod proof;
mod serve;
mod tree;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use fuser::{BackgroundSession, Config, MountOption, Session};

use super::os::{
    command::{Error, Result},
    footprint::{Footprint, Resource},
};
use checkers::rng::Rng;
use journal::{Journal, Loss};
use serve::Server;

/// Number of FUSE threads. Enough that a hanging fsync does not block unrelated operations.
const THREADS: usize = 4;

/// The active faults of the file system, and their observed effects.
#[derive(Debug)]
pub struct Disk {
    journal: Journal,
    /// Injected latency of every fsync.
    sync_time: Duration,
    /// Number of upcoming fsyncs that fail with EIO. The writes that they cover never become durable.
    failing_syncs: u32,
    pub seen: Seen,
}

impl Disk {
    fn new(removed: PathBuf) -> Self {
        Self {
            journal: Journal::new(removed),
            sync_time: Duration::ZERO,
            failing_syncs: 0,
            seen: Seen::default(),
        }
    }

    /// Returns whether this fsync of `path` fails, and if so, counts it.
    fn take_failure(&mut self, path: &Path) -> bool {
        let fails = self.failing_syncs > 0 && !is_expendable(path);
        if fails {
            self.failing_syncs -= 1;
            self.seen.failed_syncs.push(path.to_owned());
        }
        fails
    }
}

/// Returns whether `path` is WATERMARKS or part of a snapshot in transfer. If the fsync of such a file fails, Dipper
/// writes the file again instead of exiting.
fn is_expendable(path: &Path) -> bool {
    let mut names = path.iter().filter_map(|name| name.to_str());
    names.any(|name| name == "WATERMARKS.tmp" || name == "incoming" || name.starts_with("outgoing-"))
}

/// Counters that prove that a fault took effect.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    pub syncs: u64,
    pub slow_syncs: u64,
    /// The files whose fsync failed.
    pub failed_syncs: Vec<PathBuf>,
    pub longest_sync: Duration,
}

/// A mounted fault file system; dropping it unmounts.
pub struct FaultFs {
    disk: Arc<Mutex<Disk>>,
    backing: PathBuf,
    // The FUSE session. Dropping the session stops the FUSE server. This field is declared after `disk`, so it is
    // dropped after `disk`.
    _session: BackgroundSession,
}

impl FaultFs {
    /// Mounts the file system on the empty directory `at`. The backing directory is created next to `at`.
    pub fn mount(footprint: &Footprint, at: &Path) -> Result<Self> {
        if !Path::new("/dev/fuse").exists() {
            return Err(Error::Skipped("there is no /dev/fuse".to_owned()));
        }
        let beside = |end: &str| at.with_extension(end);
        let backing = beside("backing");
        let removed = beside("removed");
        fs::create_dir(&backing)?;
        fs::create_dir(&removed)?;
        let disk = Arc::new(Mutex::new(Disk::new(removed)));
        footprint.note(&Resource::Mount(at.to_owned()))?;
        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName("jepsen-faultfs".to_owned())];
        config.n_threads = Some(THREADS);
        let server = Server::new(backing.clone(), Arc::clone(&disk));
        let session = Session::new(server, at, &config)
            .and_then(Session::spawn)
            .map_err(|error| Error::Skipped(format!("FUSE cannot be mounted here: {error}")))?;
        Ok(Self {
            disk,
            backing,
            _session: session,
        })
    }

    /// Returns the backing directory, for corrupting files at rest.
    pub fn backing(&self) -> &Path {
        &self.backing
    }

    pub fn slow_syncs(&self, time: Duration) {
        lock(&self.disk).sync_time = time;
    }

    /// Makes the next `count` fsyncs fail, except those of files that Dipper can write again.
    pub fn fail_syncs(&self, count: u32) {
        lock(&self.disk).failing_syncs = count;
    }

    pub fn seen(&self) -> Seen {
        lock(&self.disk).seen.clone()
    }

    /// Makes all directory entries durable, but not file contents. Common file systems make a file's directory entry
    /// durable when the file is synced, although POSIX does not require this.
    pub fn sync_names(&self) -> Result<()> {
        Ok(lock(&self.disk).journal.synced_directories()?)
    }

    /// Simulates a power loss. Every process that has files open on this file system must already have exited.
    pub fn lose_unsynced(&self, loss: Loss, rng: &mut Rng) -> Result<journal::Lost> {
        Ok(lock(&self.disk).journal.lose(loss, rng)?)
    }
}

fn lock(disk: &Mutex<Disk>) -> MutexGuard<'_, Disk> {
    disk.lock().expect("no code that holds this lock panics")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn injected_failure_skips_expendable_files_and_hits_the_next_durable_one() {
        for durable in ["data/raft/000004.log", "data/kv/state-0/000017.sst", "data/PEERS.tmp"] {
            let mut disk = Disk::new(PathBuf::new());
            disk.failing_syncs = 1;
            for expendable in [
                "data/WATERMARKS.tmp",
                "data/kv/incoming/7/000017.sst",
                "data/kv/outgoing-3.tmp/MANIFEST-000005",
            ] {
                assert!(!disk.take_failure(Path::new(expendable)), "{expendable}");
            }
            assert!(disk.take_failure(Path::new(durable)), "{durable}");
            assert!(!disk.take_failure(Path::new(durable)), "only one fsync fails");
        }
    }
}
