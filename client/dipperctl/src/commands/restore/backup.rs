//! Reads the backup of a restore into scratch space, which also proves that it is whole.

use std::path::{Path, PathBuf, absolute};

use archive::{Archive, Until};
use clap::{ArgGroup, Args};
use display::quote;
use tokio::task::spawn_blocking;

use crate::{
    commands::encryption::Plaintext,
    failure::Failure,
    output::{print_note, progress::bar, timestamp},
    support::{
        archive::{Location, Reader, Scratch, open},
        past::with_archive,
    },
};

/// The flags that select a backup.
#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("backup").required(true).args(["file", "from"])))]
#[command(group(ArgGroup::new("moment").args(["at", "revision", "log_index"]).conflicts_with("file")))]
pub struct Selection {
    /// A snapshot of Dipper or etcd, or an encrypted backup
    file: Option<PathBuf>,
    #[command(flatten)]
    pub location: Location,
    /// With --from: restore to this time, such as "10m ago" or "2026-12-20 10:00:00Z" (UTC unless a zone is given)
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    at: Option<String>,
    /// With --from: restore to this revision
    #[arg(long, visible_alias = "rev", value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// With --from: restore to this log index, as printed by another restore
    #[arg(long)]
    log_index: Option<u64>,
    /// Accept a file without a checksum, such as a stopped etcd's member/snap/db
    #[arg(long, requires = "file")]
    skip_hash_check: bool,
    /// Directory for a temporary copy of the backup's data [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    scratch_dir: Option<PathBuf>,
}

/// A backup that has been read.
pub struct Backup {
    pub state: Scratch,
    /// The arguments of `restore` that select this state again at any time and from any directory, quoted for a shell.
    pub arguments: String,
    /// Unix time in milliseconds of the state, if the backup records it.
    pub time_ms: Option<u64>,
    /// The highest revision in the file, or in any timeline of the archive.
    pub highest_revision: i64,
}

impl Selection {
    /// Fails for a malformed time.
    pub fn check(&self) -> Result<(), Failure> {
        self.until().map(drop)
    }

    /// Reads the backup for the cluster `cluster_id`. With `needs_auth`, refuses a point in an archive before
    /// authentication was enabled.
    pub async fn read(&self, cluster_id: u64, needs_auth: bool) -> Result<Backup, Failure> {
        let mut selection = self.clone();
        if let Some(path) = self.file.clone() {
            let read = spawn_blocking(move || selection.read_file(&path));
            return read.await.expect("reading a snapshot does not panic");
        }
        selection.location = choose_timeline(selection.location, cluster_id).await?;
        let location = selection.location.clone();
        with_archive(&location, None, move |reader| {
            selection.read_archive(reader, needs_auth)
        })
        .await
    }

    fn until(&self) -> Result<Until, Failure> {
        Ok(match (&self.at, self.revision) {
            (Some(at), _) => Until::Time(timestamp::parse(at).map_err(Failure::arguments)?),
            (None, Some(revision)) => Until::Revision(revision),
            (None, None) => self.log_index.map_or(Until::End, Until::Index),
        })
    }

    fn read_file(&self, path: &Path) -> Result<Backup, Failure> {
        let scratch = self.scratch_dir.clone().unwrap_or_else(std::env::temp_dir);
        let plaintext = Plaintext::open(path, &self.location.identity, &scratch)?;
        let file = &plaintext.snapshot;
        let mut arguments = quoted_path(path)? + &identity_arguments(&self.location)?;
        if self.skip_hash_check {
            arguments += " --skip-hash-check";
        } else {
            let bar = bar(file.bytes(), "checking");
            let checked = file.verify(|bytes| bar.inc(bytes as u64));
            bar.finish_and_clear();
            checked?;
        }
        let state = Scratch::of_snapshot(file, Some(&scratch))?;
        Ok(Backup {
            highest_revision: state.view().revision(),
            state,
            arguments,
            time_ms: None,
        })
    }

    fn read_archive(&self, reader: &Reader, needs_auth: bool) -> Result<Backup, Failure> {
        reader.warn_if_succeeded()?;
        let until = self.until()?;
        let target = reader.resolve(until)?;
        let state = reader.state_at(&target, self.scratch_dir.as_deref())?;
        if needs_auth && !state.view().auth().is_enabled() {
            reader.refuse_if_auth_follows(&target)?;
        }
        let moment = match until {
            // A revision can lie inside a log entry.
            Until::Revision(revision) => format!("--revision {revision}"),
            _ => format!("--log-index {}", target.position().index),
        };
        let archived = reader.highest_revisions().into_values();
        Ok(Backup {
            arguments: archive_arguments(&self.location, reader, &moment)?,
            time_ms: Some(target.time_ms),
            highest_revision: archived.fold(state.view().revision(), i64::max),
            state,
        })
    }
}

/// Returns the arguments of `restore` for the `moment` in the timeline of `reader`.
pub fn archive_arguments(location: &Location, reader: &Reader, moment: &str) -> Result<String, Failure> {
    let from = location.from.as_deref().unwrap_or_default();
    let from = if from.contains(":/") {
        quote(from)
    } else {
        quoted_path(Path::new(from))?
    };
    let identities = identity_arguments(location)?;
    Ok(format!(
        "--from {from} --cluster {:016x} {moment}{identities}",
        reader.id()
    ))
}

fn identity_arguments(location: &Location) -> Result<String, Failure> {
    let argument = |path: &PathBuf| Ok(format!(" --identity {}", quoted_path(path)?));
    location.identity.iter().map(argument).collect()
}

/// Returns `path` as an absolute one, quoted for a shell.
pub fn quoted_path(path: &Path) -> Result<String, Failure> {
    Ok(quote(&absolute(path)?.to_string_lossy()))
}

/// Selects the only timeline with data, or the only such one of the cluster `cluster_id`, or else the latest one. A new
/// cluster that shares the lost one's `--backup-to` has a timeline without data.
async fn choose_timeline(mut location: Location, cluster_id: u64) -> Result<Location, Failure> {
    if location.cluster.is_some() {
        return Ok(location);
    }
    let archive = open(location.from.as_deref().unwrap_or_default())?;
    let count = archive.timelines().await?.len();
    if count <= 1 {
        return Ok(location);
    }
    let with_data = timelines_with_data(&archive).await?;
    let own = archive.timelines_of(cluster_id).await?;
    let mut own: Vec<u64> = own.iter().map(archive::Timeline::id).collect();
    own.retain(|id| with_data.contains(id));
    let (([id], _) | (_, [id])) = (&with_data[..], &own[..]) else {
        return location.or_latest().await;
    };
    print_note(&format!("Using --cluster {id:016x}, one of {count} timelines"));
    location.cluster = Some(format!("{id:016x}"));
    Ok(location)
}

async fn timelines_with_data(archive: &Archive) -> Result<Vec<u64>, Failure> {
    let mut ids = Vec::new();
    for timeline in archive.timelines().await? {
        if timeline.highest_revision().await? > 1 {
            ids.push(timeline.id());
        }
    }
    Ok(ids)
}
