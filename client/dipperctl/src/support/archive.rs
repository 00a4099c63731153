//! Opens the archive written by `--backup-to`, selects a timeline in it, and rebuilds past states from it.

use std::{
    fs::File,
    io::BufReader,
    ops::{ControlFlow, Range},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    thread::sleep,
    time::Duration,
};

use archive::{Archive, Error, HEARTBEAT_INTERVAL, Identities, Snapshot, Target, Timeline, Until};
use clap::Args;
use host::backup::{Import, NewFile, SnapshotFile};
use indicatif::ProgressBar;
use kv::{RocksEngine, RocksOptions, Store, StoreOptions, View};
use proto::{
    CLUSTER_VERSION,
    node::{ArchivedEntry, Membership, Place},
};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::interrupts::remove_on_interrupt;
use crate::{
    failure::{Exit, Failure},
    output::{print_note, progress::bar, timestamp},
};

/// Interval at which the archive is read again while a very recent time is not in it yet.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The flags that select an archive.
#[derive(Clone, Debug, Default, Args)]
pub struct Location {
    /// Read the archive at this --backup-to location, such as s3://bucket/prefix
    #[arg(long)]
    pub from: Option<String>,
    /// With --from: the ID from `snapshot list`, if the archive holds several clusters or timelines
    #[arg(long, requires = "from")]
    pub cluster: Option<String>,
    /// File with the private key of an encrypted backup or archive; may be repeated
    #[arg(long, value_name = "FILE")]
    pub identity: Vec<PathBuf>,
    /// The keys in `identity`. They are read only once, because a file may be a pipe.
    #[arg(skip)]
    identities: Arc<OnceLock<Identities>>,
}

impl Location {
    fn identities(&self) -> Result<Identities, Failure> {
        if let Some(identities) = self.identities.get() {
            return Ok(identities.clone());
        }
        let loaded = Identities::load(&self.identity)?;
        Ok(self.identities.get_or_init(|| loaded).clone())
    }

    /// Opens the selected timeline. `--cluster` is optional if the archive contains only one.
    pub async fn timeline(&self) -> Result<Timeline, Failure> {
        let Some(location) = &self.from else {
            return Err(Failure::arguments("--from is required"));
        };
        let (archive, identities) = (open(location)?, self.identities()?);
        if let Some(text) = &self.cluster {
            let id = u64::from_str_radix(text.trim(), 16).map_err(|_| {
                Failure::arguments(format!("--cluster {text}: expected an ID of 16 hexadecimal digits"))
            })?;
            return Ok(archive.timeline(id).with_identities(identities));
        }
        match &archive.timelines().await?[..] {
            [one] => Ok(one.clone().with_identities(identities)),
            [] => Err(Failure::new(Exit::Error, format!("no archive found in {location}"))),
            timelines => Err(Failure::arguments(format!(
                "{location} contains {} clusters (each restored or re-created cluster has its own timeline). Choose \
                 one with --cluster; `dipperctl snapshot list --from {location}` lists them",
                timelines.len()
            ))),
        }
    }
}

/// Creates the runtime on which blocking code reads an archive.
pub fn runtime() -> Result<Runtime, Failure> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

/// Opens the archive at the `--from` location.
pub fn open(location: &str) -> Result<Archive, Failure> {
    if !location.contains(":/") && !Path::new(location).is_dir() {
        return Err(Failure::arguments(format!("--from {location}: no such directory")));
    }
    Ok(Archive::open(location)?)
}

/// A past state in a temporary directory, which is removed on drop.
pub struct Scratch {
    pub store: Store<RocksEngine>,
    _directory: TempDir,
}

impl Scratch {
    pub fn view(&self) -> Arc<View<RocksEngine>> {
        self.store.view()
    }
}

/// A blocking reader for one timeline. It must not be used inside a Tokio runtime.
pub struct Reader {
    timeline: Timeline,
    identities: Identities,
    runtime: Runtime,
}

impl Reader {
    pub fn open(location: &Location) -> Result<Self, Failure> {
        let runtime = runtime()?;
        Ok(Self {
            timeline: runtime.block_on(location.timeline())?,
            identities: location.identities()?,
            runtime,
        })
    }

    pub fn id(&self) -> u64 {
        self.timeline.id()
    }

    /// Lists the snapshots, oldest first.
    pub fn snapshots(&self) -> Result<Vec<Snapshot>, Error> {
        self.runtime.block_on(self.timeline.snapshots())
    }

    /// Returns the exact position for `until`. Waits if that is so recent that a live cluster may yet archive it.
    pub fn resolve(&self, until: Until) -> Result<Target, Failure> {
        let polls = 2 * HEARTBEAT_INTERVAL.as_millis() / POLL_INTERVAL.as_millis();
        let age = |time_ms: u64| Duration::from_millis((doctor::unix_ms() as u64).saturating_sub(time_ms));
        for poll in 0..polls {
            match (self.runtime.block_on(self.timeline.resolve(until)), until) {
                (Err(Error::Missing(_)), Until::Time(time_ms)) if age(time_ms) < 2 * HEARTBEAT_INTERVAL => {
                    if poll == 0 {
                        print_note(&format!(
                            "Waiting for the archive to reach {}",
                            timestamp::format(time_ms)
                        ));
                    }
                    sleep(POLL_INTERVAL);
                }
                (resolved, _) => return Ok(resolved?),
            }
        }
        Ok(self.runtime.block_on(self.timeline.resolve(until))?)
    }

    /// Downloads the newest intact snapshot from which `target` can be reached, to a file next to `beside`. Dropping the
    /// returned `NewFile` deletes the file.
    pub fn fetch(&self, target: &Target, beside: &Path) -> Result<(Snapshot, NewFile), Failure> {
        let mut failure = Error::Missing(format!(
            "the archive has no snapshot before revision {}",
            target.revision
        ));
        let mut bases = self
            .runtime
            .block_on(self.timeline.bases(target))?
            .into_iter()
            .peekable();
        while let Some(base) = bases.next() {
            match self.download(&base, beside) {
                Ok(file) => return Ok((base, file)),
                Err(error @ (Error::Corrupt(_) | Error::Missing(_))) => failure = error,
                Err(error) => return Err(error.into()),
            }
            if bases.peek().is_some() {
                print_note(&format!("Warning: {failure}. Trying the snapshot before it"));
            }
        }
        Err(failure.into())
    }

    /// Downloads, decrypts and verifies a snapshot.
    pub fn download(&self, snapshot: &Snapshot, beside: &Path) -> Result<NewFile, Error> {
        let create = |suffix: &str| {
            // Collecting the components drops a trailing slash, which would put the file inside the directory.
            let mut path = beside.components().collect::<PathBuf>().into_os_string();
            path.push(suffix);
            let parent = Path::new(&path).parent().unwrap_or(Path::new("."));
            let created = std::fs::create_dir_all(parent).and_then(|()| NewFile::create(Path::new(&path)));
            created.map_err(|error| Error::Storage(format!("cannot create {}: {error}", path.display())))
        };
        let mut file = create(if snapshot.is_encrypted() {
            ".snapshot.age"
        } else {
            ".snapshot"
        })?;
        let progress = bar(snapshot.bytes(), "fetching");
        let download = self
            .timeline
            .download(snapshot, &mut file, |bytes| progress.inc(bytes as u64));
        let done = self.runtime.block_on(download);
        progress.finish_and_clear();
        done?;
        if !snapshot.is_encrypted() {
            return Ok(file);
        }
        let ciphertext = File::open(file.part()).map_err(|error| Error::Storage(error.to_string()))?;
        let (mut plaintext, progress) = (create(".snapshot")?, bar(snapshot.bytes(), "decrypting"));
        let report = |bytes| progress.inc(bytes as u64);
        let done = self
            .identities
            .decrypt_stream(BufReader::new(ciphertext), &mut plaintext, report);
        progress.finish_and_clear();
        done.map(|()| plaintext)
    }

    /// Replays the changes from `base` up to `target`. Returns the archive position reached.
    pub fn replay(&self, base: &Snapshot, target: &Target, store: &mut Store<RocksEngine>) -> Result<Place, Error> {
        let (mut changes, bar) = (self.timeline.changes(base, *target), ProgressBar::new_spinner());
        while let Some(entries) = self.runtime.block_on(changes.next())? {
            let replayed = store.replay(&entries, target.revision);
            replayed.map_err(|error| Error::Corrupt(error.to_string()))?;
            bar.set_message(format!("replayed up to revision {}", changes.position().revision));
            bar.tick();
        }
        bar.finish_and_clear();
        Ok(changes.position())
    }

    /// Rebuilds the state at `target` in a new directory below `scratch`, or below the system's temporary directory.
    pub fn state_at(&self, target: &Target, scratch: Option<&Path>) -> Result<Scratch, Failure> {
        let directory = scratch_directory(scratch)?;
        let (base, file) = self.fetch(target, &directory.path().join("base"))?;
        let mut state = import(&file, directory)?;
        drop(file);
        self.replay(&base, target, &mut state.store)?;
        Ok(state)
    }

    /// Calls `visit` with every entry that reaches `from_revision` or a later one, oldest first. Returns the revisions
    /// that the archive lacks.
    pub fn for_each_entry(
        &self,
        from_revision: i64,
        mut visit: impl FnMut(&ArchivedEntry) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<Vec<Range<i64>>, Failure> {
        let mut entries = self.runtime.block_on(self.timeline.entries_from(from_revision))?;
        'read: while let Some(batch) = self.runtime.block_on(entries.next())? {
            for entry in &batch {
                if visit(entry)?.is_break() {
                    break 'read;
                }
            }
        }
        Ok(entries.gaps().to_vec())
    }
}

/// Creates a temporary directory that only this user can read. SIGINT and SIGTERM remove it too.
pub fn scratch_directory(parent: Option<&Path>) -> Result<TempDir, Failure> {
    use std::os::unix::fs::PermissionsExt as _;
    let parent = parent.map_or_else(std::env::temp_dir, Path::to_owned);
    let mut builder = tempfile::Builder::new();
    builder
        .prefix("dipper-")
        .permissions(std::fs::Permissions::from_mode(0o700));
    let failed = |error| {
        Failure::new(
            Exit::Io,
            format!("cannot create a directory in {}: {error}", parent.display()),
        )
    };
    remove_on_interrupt(|| builder.tempdir_in(&parent).map_err(failed))
}

/// Imports a downloaded snapshot into `directory`.
pub fn import(file: &NewFile, directory: TempDir) -> Result<Scratch, Failure> {
    let file = SnapshotFile::find(file.part())?;
    let engine = RocksEngine::open(&directory.path().join("state"), &RocksOptions::default())?;
    let no_members = |_| Membership {
        version: CLUSTER_VERSION,
        ..Membership::default()
    };
    let bar = bar(file.bytes(), "restoring");
    let imported = Import::default().run(&engine, &file.open()?, no_members, |bytes| bar.inc(bytes as u64));
    bar.finish_and_clear();
    imported?;
    Ok(Scratch {
        store: Store::open(engine, StoreOptions::default()),
        _directory: directory,
    })
}
