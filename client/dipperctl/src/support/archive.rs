//! Opens the archive written by `--backup-to`, selects a timeline in it, and rebuilds past states from it.

use std::{
    collections::BTreeMap,
    ops::{ControlFlow, Range},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    thread::sleep,
    time::Duration,
};

use archive::{
    Archive, Error, HEARTBEAT_INTERVAL, Identities, Progress, RestoreError, Scope, Target, Timeline, Until,
    Verification,
};
use clap::Args;
use host::{
    Cause, ClusterId, StartError,
    snapshots::{
        Import, Imported, SnapshotFile,
        restore::{self, NewMember},
    },
};
use indicatif::ProgressFinish;
use kv::{RocksEngine, RocksOptions, Store, StoreOptions, View};
use proto::node::{ArchivedEntry, Place};
use tokio::runtime::Runtime;

use super::scratch::ScratchDirectory;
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
    pub fn identities(&self) -> Result<Identities, Failure> {
        if let Some(identities) = self.identities.get() {
            return Ok(identities.clone());
        }
        let loaded = Identities::load(&self.identity)?;
        Ok(self.identities.get_or_init(|| loaded).clone())
    }

    /// Selects the timeline that holds the time of `until`, if only one with data does and `--cluster` is not given. Fails
    /// if none of several does.
    pub async fn or_holding(mut self, until: Until) -> Result<Self, Failure> {
        let (Some(location), None, Until::Time(time_ms)) = (&self.from, &self.cluster, until) else {
            return Ok(self);
        };
        let timelines = open(location)?.timelines().await?;
        if timelines.len() <= 1 {
            return Ok(self);
        }
        let mut holders = Vec::new();
        for timeline in timelines {
            let timeline = timeline.with_identities(self.identities()?);
            match timeline.resolve(until).await {
                Ok(_) if timeline.highest_revision().await? > 1 => holders.push(timeline.id()),
                Ok(_) | Err(Error::Missing(_)) => {}
                // This timeline may hold the time, so no other is chosen for it.
                Err(_) => return Ok(self),
            }
        }
        let time = timestamp::format(time_ms);
        match holders[..] {
            [id] => {
                print_note(&format!("Using --cluster {id:016x}, the timeline that holds {time}"));
                self.cluster = Some(format!("{id:016x}"));
            }
            [] if !may_be_archived_soon(time_ms) => {
                let text = format!(
                    "cannot read {time}: no timeline holds data of that time. `dipperctl snapshot list --from {location}` \
                     shows the times that can be restored"
                );
                return Err(Failure::new(Exit::Error, text));
            }
            _ => {}
        }
        Ok(self)
    }

    /// Selects the latest of several timelines, unless `--cluster` is given or their order is in doubt.
    pub async fn or_latest(mut self) -> Result<Self, Failure> {
        let (Some(location), None) = (&self.from, &self.cluster) else {
            return Ok(self);
        };
        let archive = open(location)?;
        let count = archive.timelines().await?.len();
        if count > 1 {
            match archive.latest_timeline().await {
                Ok(Some(latest)) => {
                    let id = self.cluster.insert(format!("{:016x}", latest.id()));
                    print_note(&format!("Using --cluster {id}, the latest of {count} timelines"));
                }
                Ok(None) | Err(Error::Missing(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(self)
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
    if is_missing_directory(location) {
        return Err(Failure::arguments(format!("--from {location}: no such directory")));
    }
    Ok(Archive::open(location)?)
}

fn is_missing_directory(location: &str) -> bool {
    !location.contains(":/") && !Path::new(location).is_dir()
}

/// A past state in a temporary directory, which is removed on drop.
pub struct Scratch {
    pub store: Store<RocksEngine>,
    /// The position of the state's last change in its archive. It is 0 for a snapshot file.
    pub place: Place,
    directory: ScratchDirectory,
}

impl Scratch {
    /// Imports a snapshot into a new directory below `parent`, or below the system's temporary directory. Must be called
    /// outside an async task.
    pub fn of_snapshot(file: &SnapshotFile, parent: Option<&Path>) -> Result<Self, Failure> {
        let directory = ScratchDirectory::create(parent, store_bytes(file.bytes()))?;
        let engine = RocksEngine::open(&directory.path().join("state"), &scratch_options())?;
        let bar = bar(file.bytes(), "reading").with_finish(ProgressFinish::AndClear);
        restore::import(&engine, &file.open()?, |bytes| bar.inc(bytes as u64))?;
        Ok(Self {
            store: Store::open(engine, StoreOptions::default()),
            place: Place::default(),
            directory,
        })
    }

    /// Returns the state of a new cluster. Must be called outside an async task.
    pub fn empty(parent: Option<&Path>) -> Result<Self, Failure> {
        let directory = ScratchDirectory::create(parent, 0)?;
        let engine = RocksEngine::open(&directory.path().join("state"), &scratch_options())?;
        Ok(Self {
            store: Store::open(engine, StoreOptions::default()),
            place: Place::default(),
            directory,
        })
    }

    pub fn view(&self) -> Arc<View<RocksEngine>> {
        self.store.view()
    }

    /// Returns the store, and the directory that must outlive it.
    pub fn into_parts(self) -> (Store<RocksEngine>, ScratchDirectory) {
        (self.store, self.directory)
    }
}

/// A blocking reader for one timeline. It must not be used inside a Tokio runtime.
pub struct Reader {
    timeline: Timeline,
    runtime: Runtime,
}

impl Reader {
    pub fn open(location: &Location) -> Result<Self, Failure> {
        let runtime = runtime()?;
        Ok(Self {
            timeline: runtime.block_on(location.timeline())?,
            runtime,
        })
    }

    pub fn id(&self) -> u64 {
        self.timeline.id()
    }

    /// Runs `work` on the timeline.
    pub fn with<T>(&self, work: impl AsyncFnOnce(&Timeline) -> T) -> T {
        self.runtime.block_on(work(&self.timeline))
    }

    /// Warns if a cluster with this timeline's ID has since started another timeline, as it may after a recovery.
    pub fn warn_if_succeeded(&self) -> Result<(), Failure> {
        if let Some(newer) = self.runtime.block_on(self.timeline.successor())? {
            print_note(&format!(
                "Warning: cluster {:016x} has a newer timeline. To read that one, use --cluster {newer:016x}",
                self.id()
            ));
        }
        Ok(())
    }

    /// Returns the highest revision of each readable timeline, by ID. Unreadable ones must not prevent a restore.
    pub fn highest_revisions(&self) -> BTreeMap<u64, i64> {
        let timelines = self.runtime.block_on(self.timeline.archive().timelines());
        let read = |timeline: Timeline| Some((timeline.id(), self.runtime.block_on(timeline.highest_revision()).ok()?));
        timelines.into_iter().flatten().filter_map(read).collect()
    }

    /// Returns the exact position for `until`. Waits if that is so recent that a live cluster may yet archive it.
    pub fn resolve(&self, until: Until) -> Result<Target, Failure> {
        let polls = 2 * HEARTBEAT_INTERVAL.as_millis() / POLL_INTERVAL.as_millis();
        for poll in 0..polls {
            match (self.runtime.block_on(self.timeline.resolve(until)), until) {
                (Err(Error::Missing(_)), Until::Time(time_ms)) if may_be_archived_soon(time_ms) => {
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

    /// Returns a position that has the keys of `revision`, for a command that reads nothing else.
    pub fn resolve_keys(&self, revision: i64) -> Result<Target, Failure> {
        Ok(self.runtime.block_on(self.timeline.resolve_keys(revision))?)
    }

    /// Returns the log index of the last change that followed `target` without creating a revision, if there is one.
    pub fn last_index_of_revision(&self, target: &Target) -> Result<Option<u64>, Error> {
        self.runtime.block_on(self.timeline.last_index_of_revision(target))
    }

    /// Restores `target` into the data directory of a new member.
    pub fn restore(
        &self,
        target: &Target,
        member: &NewMember<'_>,
        import: Import,
        allow_auth_disabled: bool,
    ) -> Result<Imported, Failure> {
        let (scratch, progress) = (member.data_dir, show_progress());
        let accept = |state: &View<RocksEngine>| {
            self.refuse_used_revisions(state, member, import)?;
            if allow_auth_disabled || state.auth().is_enabled() {
                return Ok(());
            }
            self.refuse_if_auth_follows(target)
        };
        let restored = self
            .timeline
            .restore(target, (member, import), (scratch, &self.runtime), accept, &progress);
        restored.map_err(|error| match error {
            RestoreError::Archive(error) => error.into(),
            RestoreError::Directory(error) => error.into(),
        })
    }

    /// Fails if `import` raises the revision of `state` to one that a timeline has reached. The restored cluster's own
    /// timeline does not count, because its other members may have started already.
    fn refuse_used_revisions(
        &self,
        state: &View<RocksEngine>,
        member: &NewMember<'_>,
        import: Import,
    ) -> Result<(), StartError> {
        let revision = import.bumped(state.revision());
        if revision == state.revision() {
            return Ok(());
        }
        let mut reached = self.highest_revisions();
        reached.retain(|_, highest| *highest >= revision);
        let Some(highest) = reached.values().max() else {
            return Ok(());
        };
        let ids: Vec<_> = member.members.iter().map(|member| member.id).collect();
        let own = ClusterId::of_restored(&ids, state.restored_hash(revision - state.revision()));
        if ids.len() > 1 && reached.keys().eq([&own.0]) {
            print_note(&format!(
                "Warning: the cluster of this restore has already reached revision {highest}. Unless its other members \
                 still run, restore all members again with --bump-above {highest}"
            ));
            return Ok(());
        }
        let text = format!(
            "cannot use revision {revision} for this restore: clients may have seen revision {highest}, and their \
             watches would miss changes. Restore all members with --bump-above {highest}"
        );
        Err(StartError::new(Cause::Unusable, text))
    }

    /// Fails if authentication was enabled after `target`. Unreadable later objects must not prevent a restore.
    pub fn refuse_if_auth_follows(&self, target: &Target) -> Result<(), StartError> {
        match self.runtime.block_on(self.timeline.has_auth_after(target)) {
            Ok(false) => Ok(()),
            Ok(true) => Err(StartError::new(
                Cause::Unusable,
                "cannot use the chosen point: authentication was enabled only after it, so any client could read and \
                 write the restored data. Choose a later point, or add --allow-auth-disabled and enable authentication \
                 before clients can reach the cluster",
            )),
            Err(error) => {
                print_note(&format!(
                    "Warning: authentication is disabled in the restored data. It may have been enabled later, but the \
                     later changes are unreadable: {error}"
                ));
                Ok(())
            }
        }
    }

    /// Rebuilds the state at `target` in a new directory below `scratch`, or below the system's temporary directory.
    pub fn state_at(&self, target: &Target, scratch: Option<&Path>) -> Result<Scratch, Failure> {
        let snapshots = self.runtime.block_on(self.timeline.snapshots())?;
        let base = snapshots
            .iter()
            .rfind(|base| base.position().revision <= target.revision);
        // The snapshot is downloaded first.
        let bytes = base.map_or(0, |base| base.bytes() + store_bytes(base.bytes()));
        let (directory, progress) = (ScratchDirectory::create(scratch, bytes)?, show_progress());
        let engine = RocksEngine::open(&directory.path().join("state"), &scratch_options())?;
        let rebuild = self.timeline.rebuild(target, engine, directory.path(), &progress);
        let (store, place) = self.runtime.block_on(rebuild)?;
        Ok(Scratch {
            store,
            place,
            directory,
        })
    }

    /// Restores the timeline below `scratch`, or below the system's temporary directory, and reports what it lacks.
    pub fn verify(&self, scope: Scope, scratch: Option<&Path>) -> Result<Verification, Failure> {
        let (directory, progress) = (ScratchDirectory::create(scratch, 0)?, show_progress());
        let new_engine = || {
            let state = tempfile::tempdir_in(directory.path()).map_err(|error| {
                Error::Storage(format!(
                    "cannot create a directory in {}: {error}",
                    directory.path().display()
                ))
            })?;
            Ok((
                RocksEngine::open(&state.path().join("state"), &RocksOptions::default())?,
                state,
            ))
        };
        let verify = self.timeline.verify(scope, (directory.path(), new_engine), &progress);
        Ok(self.runtime.block_on(verify)?)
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

/// Returns whether a live cluster may not have archived the Unix time `time_ms` yet.
fn may_be_archived_soon(time_ms: u64) -> bool {
    Duration::from_millis((host::unix_ms() as u64).saturating_sub(time_ms)) < 2 * HEARTBEAT_INTERVAL
}

/// Returns the options of a scratch store. It is mostly read once and in order, so a large cache would only take memory.
fn scratch_options() -> RocksOptions {
    RocksOptions {
        block_cache_bytes: 32 << 20,
        ..RocksOptions::default()
    }
}

/// Returns the disk space for the state in a snapshot of `bytes`. Compactions need some more than the state.
fn store_bytes(bytes: u64) -> u64 {
    bytes / 4 * 5
}

/// Returns a callback that draws a progress bar until it is dropped.
fn show_progress() -> impl Fn(Progress<'_>) + Sync {
    let bar = bar(0, "").with_finish(ProgressFinish::AndClear);
    move |progress| match progress {
        Progress::Began { action, bytes } => {
            bar.reset();
            bar.set_length(bytes);
            bar.set_message(action);
        }
        Progress::Advanced(bytes) => bar.inc(bytes as u64),
        Progress::Replayed(revision) => bar.set_message(format!("replayed up to revision {revision}")),
        Progress::Skipped(error) => {
            bar.suspend(|| print_note(&format!("Warning: {error}. Trying the snapshot before it")));
        }
        Progress::Verifying(number, total) => {
            bar.suspend(|| print_note(&format!("Verifying snapshot {number} of {total}")));
        }
    }
}
