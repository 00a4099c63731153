//! Reads the backup of a restore into scratch space, which also proves that it is whole.

use std::{
    path::{Path, PathBuf, absolute},
    time::UNIX_EPOCH,
};

use archive::{Archive, Until};
use clap::{ArgGroup, Args};
use display::quote;
use kv::Auth;
use tokio::task::spawn_blocking;

use super::origin::{Cluster, Origin};
use crate::{
    failure::{Exit, Failure},
    output::{print_note, progress::bar, timestamp},
    support::{
        archive::{Location, Reader, Scratch, open},
        backup_file::Plaintext,
        past::{self, with_archive},
    },
};

/// The start of the name of a way back.
pub const WAY_BACK_PREFIX: &str = "before-restore-";

/// The flags that select a backup.
#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("backup").required(true).args(["file", "from", "empty"])))]
#[command(group(ArgGroup::new("moment").args(["at", "revision", "log_index"]).conflicts_with_all(["file", "empty"])))]
pub struct Selection {
    /// A snapshot of Dipper or etcd, which may be encrypted, in gzip or in zip; - is standard input. Or a way back
    file: Option<PathBuf>,
    #[command(flatten)]
    pub location: Location,
    /// Open a new cluster that awaits a restore, without any keys
    #[arg(long)]
    pub empty: bool,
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
    /// Directory for temporary copies of the backup's and the cluster's data [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    pub scratch_dir: Option<PathBuf>,
}

/// A backup that has been read.
pub struct Backup {
    pub state: Scratch,
    /// The arguments of `restore` that select this state again at any time and from any directory, quoted for a shell.
    pub arguments: String,
    pub origin: Origin,
    /// The time of the state, as the end of a sentence, or empty.
    pub time: String,
    /// That Unix time in milliseconds, or 0.
    pub time_ms: u64,
    /// The highest revision in the file, or in any timeline of the archive.
    pub highest_revision: i64,
    /// The users at the end of the archive, if they were requested and the state is an earlier one.
    pub latest_users: Option<Auth>,
}

/// The cluster for which a backup is read.
#[derive(Clone, Debug)]
pub struct Purpose {
    pub cluster: Cluster,
    /// Whether to refuse a point in an archive before authentication was enabled.
    pub needs_auth: bool,
    pub needs_latest_users: bool,
}

impl Selection {
    /// Takes a directory in place of a file for an archive. Fails for a malformed time, and for an unfinished way back.
    pub fn check(&mut self) -> Result<(), Failure> {
        if let Some(directory) = self.file.take_if(|path| path.is_dir()) {
            self.location.from = Some(directory.to_string_lossy().into_owned());
        }
        let name = self
            .location
            .from
            .as_deref()
            .and_then(|from| Path::new(from).file_name()?.to_str());
        if name.is_some_and(|name| name.starts_with(WAY_BACK_PREFIX) && name.strip_suffix(".part").is_some()) {
            let text =
                "this way back is incomplete: its restore is still preparing, or has stopped and changed nothing";
            return Err(Failure::new(Exit::Error, text));
        }
        self.until().map(drop)
    }

    pub fn is_standard_input(&self) -> bool {
        self.file.as_deref().is_some_and(|path| path == "-")
    }

    pub async fn read(&self, purpose: Purpose) -> Result<Backup, Failure> {
        let selection = self.clone();
        if self.location.from.is_none() {
            let read = spawn_blocking(move || match &selection.file {
                Some(path) => selection.read_file(path, &purpose.cluster),
                None => selection.nothing(),
            });
            return read.await.expect("reading a snapshot does not panic");
        }
        let until = self.until()?;
        let location = self.location.clone().or_holding(until).await?;
        let location = choose_timeline(location, purpose.cluster.id).await?;
        let read = move |reader: &Reader| selection.read_archive(reader, until, &purpose);
        with_archive(&location, None, read).await
    }

    fn until(&self) -> Result<Until, Failure> {
        Ok(match (&self.at, self.revision) {
            (Some(at), _) => Until::Time(timestamp::parse(at).map_err(Failure::arguments)?),
            (None, Some(revision)) => Until::Revision(revision),
            (None, None) => self.log_index.map_or(Until::End, Until::Index),
        })
    }

    fn nothing(&self) -> Result<Backup, Failure> {
        Ok(Backup {
            state: Scratch::empty(self.scratch_dir.as_deref())?,
            arguments: "--empty".to_owned(),
            origin: Origin::default(),
            time: String::new(),
            time_ms: 0,
            highest_revision: 0,
            latest_users: None,
        })
    }

    fn read_file(&self, path: &Path, cluster: &Cluster) -> Result<Backup, Failure> {
        let scratch = self.scratch_dir.clone().unwrap_or_else(std::env::temp_dir);
        let plaintext = Plaintext::open(path, || self.location.identities(), &scratch).map_err(|mut failure| {
            if failure.exit == Exit::Io && path.exists() {
                failure.message += ". --scratch-dir chooses the disk for temporary copies";
            }
            failure
        })?;
        let file = &plaintext.snapshot;
        let mut arguments = if self.is_standard_input() {
            "- --yes".to_owned()
        } else {
            input_argument(path)?
        };
        arguments += &identity_arguments(&self.location)?;
        if self.skip_hash_check {
            arguments += " --skip-hash-check";
        } else {
            let bar = bar(file.bytes(), "checking");
            let checked = file.verify(|bytes| bar.inc(bytes as u64));
            bar.finish_and_clear();
            checked?;
        }
        let state = Scratch::of_snapshot(file, Some(&scratch))?;
        let metadata = path.metadata().ok().filter(std::fs::Metadata::is_file);
        let modified = metadata.and_then(|file| file.modified().ok()?.duration_since(UNIX_EPOCH).ok());
        let time_ms = modified.map(|time| time.as_millis() as u64);
        Ok(Backup {
            highest_revision: state.view().revision(),
            state,
            arguments,
            origin: Origin::of_file(file, cluster)?,
            time: time_ms.map_or_default(|ms| format!(", in a file of {}", timestamp::format(ms))),
            time_ms: time_ms.unwrap_or(0),
            latest_users: None,
        })
    }

    fn read_archive(&self, reader: &Reader, until: Until, purpose: &Purpose) -> Result<Backup, Failure> {
        reader.warn_if_succeeded()?;
        let target = past::resolve(reader, self.location.from.as_deref().unwrap_or_default(), until)?;
        let state = reader.state_at(&target, self.scratch_dir.as_deref())?;
        let mut has_users = state.view().auth().users().count() > 0;
        if purpose.needs_auth && !state.view().auth().is_enabled() {
            match reader.refuse_if_auth_follows(&target) {
                // The latest users come with their authentication.
                Err(_) if purpose.needs_latest_users => has_users = true,
                checked => checked?,
            }
        }
        let latest_users = if purpose.needs_latest_users && has_users {
            self.later_users(reader, until).map_err(|failure| {
                let text = format!(
                    "cannot read the latest users: {}. To take those of the restored time, including any that were \
                     deleted since, add --users backup",
                    failure.message
                );
                Failure::new(failure.exit, text)
            })?
        } else {
            None
        };
        let moment = match until {
            // A revision can lie inside a log entry.
            Until::Revision(revision) => format!("--revision {revision}"),
            _ => format!("--log-index {}", target.position().index),
        };
        let archived = reader.highest_revisions().into_values();
        Ok(Backup {
            arguments: archive_arguments(&self.location, reader, &moment)?,
            origin: reader.with(async |timeline| Origin::of_timeline(timeline, &purpose.cluster).await)?,
            time: format!(" of {}", timestamp::format(target.time_ms)),
            time_ms: target.time_ms,
            highest_revision: archived.fold(state.view().revision(), i64::max),
            latest_users,
            state,
        })
    }

    /// Returns the users at the end of the archive, unless that is `until` in the timeline of `reader`.
    fn later_users(&self, reader: &Reader, until: Until) -> Result<Option<Auth>, Failure> {
        let latest = reader.with(async |timeline| timeline.continuation().await)?.id();
        if latest == reader.id() && until == Until::End {
            return Ok(None);
        }
        print_note(&format!(
            "Reading the end of timeline {latest:016x} for the latest users"
        ));
        let mut location = self.location.clone();
        location.cluster = Some(format!("{latest:016x}"));
        let reader = Reader::open(&location)?;
        let end = reader.state_at(&reader.resolve(Until::End)?, self.scratch_dir.as_deref())?;
        Ok(Some(Auth::clone(end.view().auth())))
    }
}

/// Returns the arguments of `restore` for the `moment` in the timeline of `reader`.
fn archive_arguments(location: &Location, reader: &Reader, moment: &str) -> Result<String, Failure> {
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

pub fn identity_arguments(location: &Location) -> Result<String, Failure> {
    let argument = |path: &PathBuf| Ok(format!(" --identity {}", input_argument(path)?));
    location.identity.iter().map(argument).collect()
}

/// Returns the argument that names an input file again. A descriptor, as from a shell's `<(...)`, ends with this process, so
/// it becomes a placeholder.
fn input_argument(path: &Path) -> Result<String, Failure> {
    if ["/dev/fd", "/dev/stdin", "/proc/self/fd"]
        .iter()
        .any(|prefix| path.starts_with(prefix))
    {
        return Ok("<(COMMAND)".to_owned());
    }
    quoted_path(path)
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
