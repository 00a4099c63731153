//! Makes sure that the state which a restore replaces can be restored again, with every acknowledged write.
//!
//! The archive of `--from` is enough if this command has restored its end, and has read all later changes up to the closed
//! state. That saves the time of a snapshot, during which clients cannot write. In every other case, the command saves one,
//! which is encrypted if the backups are.

use std::{
    fs,
    ops::ControlFlow,
    path::{Path, PathBuf},
    time::Duration,
};

use archive::{Recipients, Until};
use bytes::Bytes;
use dipper_client::{
    Client,
    restore::{Phase, RestoreStatusResponse},
};
use doctor::Metrics;
use futures_util::future::{join_all, select_all};
use host::{resources::disks::free_bytes, snapshots::NewFile, unix_ms};
use tokio::{
    sync::oneshot,
    task::spawn_blocking,
    time::{sleep, timeout},
};
use transfer::{
    checks::{Check, Skipped},
    restore::{Filling, is_cleared},
};

use super::{
    backup::{Selection, archive_arguments, identity_arguments, quoted_path},
    users::Users,
};
use crate::{
    args::global::Global,
    commands::snapshot,
    failure::{Exit, Failure},
    output::{print_note, timestamp},
    support::{
        archive::{Location, runtime},
        member_clients::member_clients,
        past::{Live, with_archive},
    },
};

/// How long the archiver may take to write the last changes. It needs 5 s at most while it is healthy.
const ARCHIVE_AWAITED: Duration = Duration::from_secs(12);
/// The age of an archive from which the command does not wait for it, as in the alert `dipperArchiveBehind`.
const ARCHIVE_FAILING_AFTER: Duration = Duration::from_mins(1);
const ARCHIVE_GAP: &str = "Warning: the cluster's archive lacks its last changes, and will have a gap there";
const ARCHIVE_POLL_EVERY: Duration = Duration::from_millis(100);
const UNKNOWN_IDENTITY: &str = " --identity KEYFILE";
/// Number of attempts to save the snapshot, whose member may fail meanwhile.
const SAVE_ATTEMPTS: usize = 5;

/// The planned way back.
pub enum WayBack {
    /// An unfinished restore has secured the state already. Holds the arguments that restore it.
    Recorded(String),
    Planned {
        file: Target,
        /// If the archive was tried: its location and the revision that was restored from it, or the reason why it cannot
        /// replace the file.
        archive: Option<Result<(Location, i64), String>>,
        /// Clients of the members that report an archive which keeps up.
        archivers: Vec<Client>,
        is_empty: bool,
        replaces_users: bool,
    },
}

/// The snapshot to save.
pub struct Target {
    path: PathBuf,
    recipients: Option<Recipients>,
    /// The arguments that follow the path in the command that goes back.
    arguments: String,
}

impl Target {
    fn new(directory: &Path, status: &RestoreStatusResponse, location: &Location) -> Result<Self, Failure> {
        let identities = location.identities()?;
        let recipients = match status.backup_recipients.as_str() {
            "" => identities.recipients(),
            keys => Some(Recipients::parse(keys).map_err(|why| Failure::new(Exit::Error, why))?),
        };
        let (extension, arguments) = match &recipients {
            None => ("db", String::new()),
            Some(recipients) if identities.opens(recipients) => ("db.age", identity_arguments(location)?),
            Some(_) => ("db.age", UNKNOWN_IDENTITY.to_owned()),
        };
        let time = timestamp::format(unix_ms() as u64).replace([':', '-'], "");
        Ok(Self {
            path: directory.join(format!("before-restore-{time}.{extension}")),
            recipients,
            arguments,
        })
    }

    fn describe(&self) -> String {
        let path = self.path.display();
        match &self.recipients {
            None => format!("in {path}"),
            Some(keys) if self.arguments == UNKNOWN_IDENTITY => format!(
                "in {path}. It is encrypted to {keys}, and going back needs a private key that --identity does not have"
            ),
            Some(_) => format!("in {path}, which is encrypted"),
        }
    }
}

impl WayBack {
    /// Chooses the place for the cluster's state, and fails if it cannot be saved there.
    pub async fn prepare(
        client: &Client,
        archivers: Vec<Client>,
        status: &RestoreStatusResponse,
        directory: Option<PathBuf>,
        selection: &Selection,
        users: Option<Users>,
    ) -> Result<Self, Failure> {
        if let Some(unfinished) = status.restore.as_ref().filter(|_| is_cleared(status)) {
            return Ok(Self::Recorded(unfinished.way_back.clone()));
        }
        let is_default_directory = directory.is_none();
        let location = &selection.location;
        let file = Target::new(&directory.unwrap_or_default(), status, location)?;
        let replaces_users = users == Some(Users::Backup);
        let is_empty = status.keys == 0 && !replaces_users;
        // The members report only the archive's revision, which says nothing of the last changes to users.
        let may_use_archive =
            !archivers.is_empty() && location.from.is_some() && is_default_directory && !replaces_users;
        let archive = if may_use_archive && !is_empty {
            let own = location.without_cluster();
            Some(match restore_end(client, &own, selection.scratch_dir.clone()).await {
                Ok(revision) => Ok((own, revision)),
                // The advice after the first sentence is for a command that needs this archive.
                Err(failure) => Err(failure.message.split(". ").next().unwrap_or_default().to_owned()),
            })
        } else {
            None
        };
        if !matches!(archive, Some(Ok(_))) && !is_empty {
            check_file(&file.path, status.live_bytes)?;
        }
        Ok(Self::Planned {
            file,
            archive,
            archivers,
            is_empty,
            replaces_users,
        })
    }

    pub fn describe(&self) -> String {
        match self {
            Self::Recorded(arguments) if arguments.is_empty() => "The cluster was empty before".to_owned(),
            Self::Recorded(arguments) => format!(
                "`dipperctl restore {}` goes back to the earlier state",
                display::escape(arguments)
            ),
            Self::Planned { is_empty: true, .. } => "The cluster is empty, so no state needs to be saved".to_owned(),
            Self::Planned { file, archive, .. } => {
                let file = file.describe();
                match archive {
                    None => format!("The present state is saved first, {file}"),
                    Some(Ok(_)) => format!("The present state is saved first, in the archive or else {file}"),
                    Some(Err(fault)) => {
                        format!(
                            "The archive cannot undo this restore: {fault}\nThe present state is saved first, {file}"
                        )
                    }
                }
            }
        }
    }

    /// Secures the state that `filling` has closed. Returns the arguments of the `restore` that brings it back, which are
    /// empty if the state is.
    pub async fn secure(&self, filling: &Filling, client: &Client, global: &Global) -> Result<String, Failure> {
        let restore = filling.closed.restore.clone().unwrap_or_default();
        let (file, archive, archivers, replaces_users) = match self {
            Self::Planned {
                file,
                archive,
                archivers,
                replaces_users,
                ..
            } if restore.phase() == Phase::Closed => (file, archive, archivers, *replaces_users),
            Self::Recorded(_) if restore.phase() == Phase::Closed => {
                let text = "another command has finished the earlier restore meanwhile";
                return Err(Failure::new(Exit::Error, text));
            }
            _ => return Ok(restore.way_back),
        };
        if filling.closed.keys == 0 && !replaces_users {
            return Ok(String::new());
        }
        let revision = restore.closed_at.unwrap_or_default().revision;
        // The clear discards the changes that the archive still lacks, so wait for it in either case.
        let archived = async { !archivers.is_empty() && await_archive(archivers, revision).await };
        let saved = save(filling, global, file);
        let Some(Ok((location, restored))) = archive else {
            let users = if replaces_users { Users::Backup.argument() } else { "" };
            return Ok(tokio::join!(saved, archived).0? + users);
        };
        if archived.await {
            match find_in_archive(client, location, *restored, revision).await {
                Ok(arguments) => return Ok(arguments),
                Err(failure) => print_note(&format!("The archive lacks the present state: {}", failure.message)),
            }
        }
        check_file(&file.path, 0)?;
        saved.await
    }
}

/// Fails unless a file of about `bytes` can be written at `path`.
fn check_file(path: &Path, bytes: u64) -> Result<(), Failure> {
    let refusal = |why: String| {
        let text = format!(
            "cannot save the present state at {}: {why}. Choose another directory with --undo-dir",
            path.display()
        );
        Failure::new(Exit::Io, text)
    };
    let file = NewFile::create(path).map_err(|error| refusal(error.to_string()))?;
    match free_bytes(file.part()) {
        Some(free) if free < bytes / 4 * 5 => Err(refusal(format!(
            "it takes about {}, and {} are free",
            display::bytes(bytes / 4 * 5),
            display::bytes(free)
        ))),
        _ => Ok(()),
    }
}

/// Returns a member's metrics, or none if it does not serve them.
async fn metrics(client: &Client) -> Metrics {
    Metrics::parse(&client.page("/metrics").await.unwrap_or_default())
}

/// Returns a client of each member whose archive keeps up. A follower's report lags the leader's by seconds.
pub async fn archivers(global: &Global, skipped: &Skipped) -> Result<Vec<Client>, Failure> {
    let members = member_clients(global).await?;
    let pages = members.into_iter().map(async |member| {
        let client = member.client?;
        Some((Metrics::parse(&client.page("/metrics").await.ok()?), client))
    });
    let pages: Vec<(Metrics, Client)> = join_all(pages).await.into_iter().flatten().collect();
    if pages.is_empty() && !skipped.0.contains(&Check::Archive) {
        let text = "no member has served /metrics, so this command cannot wait for the archive to get the last changes";
        return Err(Check::Archive.refusal(text).into());
    }
    let age = |(metrics, client): (Metrics, Client)| Some((metrics.get("dipper_archive_age_seconds")?, client));
    let mut ages: Vec<(f64, Client)> = pages.into_iter().filter_map(age).collect();
    if !ages.is_empty() && ages.iter().all(|(age, _)| *age >= ARCHIVE_FAILING_AFTER.as_secs_f64()) {
        print_note(ARCHIVE_GAP);
        ages.clear();
    }
    Ok(ages.into_iter().map(|(_, client)| client).collect())
}

/// Returns whether one of `archivers` has found `revision` in its archive in time.
async fn await_archive(archivers: &[Client], revision: i64) -> bool {
    let poll = async |client: &Client| {
        while metrics(client).await.get("dipper_archive_restorable_revision") < Some(revision as f64) {
            sleep(ARCHIVE_POLL_EVERY).await;
        }
    };
    let first = select_all(archivers.iter().map(|client| Box::pin(poll(client))));
    let is_archived = timeout(ARCHIVE_AWAITED, first).await.is_ok();
    if !is_archived {
        print_note(ARCHIVE_GAP);
    }
    is_archived
}

/// Restores the end of the cluster's own timeline in `location`, which shows that it is intact. Returns its revision.
async fn restore_end(client: &Client, location: &Location, scratch: Option<PathBuf>) -> Result<i64, Failure> {
    let live = Live::probe(client, &Bytes::from_static(b"\0")).await?;
    with_archive(location, Some(live), move |reader| {
        print_note("Checking that the archive holds the way back");
        let end = reader.resolve(Until::End)?;
        reader.state_at(&end, scratch.as_deref())?;
        Ok(end.revision)
    })
    .await
}

/// Returns the arguments that restore `revision` from the end of the cluster's own timeline in `location`, which is intact
/// up to the revision `restored`.
async fn find_in_archive(
    client: &Client,
    location: &Location,
    restored: i64,
    revision: i64,
) -> Result<String, Failure> {
    let live = Live::probe(client, &Bytes::from_static(b"\0")).await?;
    let given = location.clone();
    with_archive(location, Some(live), move |reader| {
        // Resolving the index also shows that the given keys can decrypt the newest changes.
        let end = reader.resolve(reader.resolve(Until::End)?.pinned())?;
        let mut reached = restored;
        let gaps = reader.for_each_entry(restored + 1, |entry| {
            reached = entry.place.unwrap_or_default().revision;
            Ok(ControlFlow::Continue(()))
        })?;
        let last = gaps.first().map_or(reached, |gap| gap.start - 1);
        if last != revision || end.revision != revision {
            return Err(Failure::new(Exit::Error, format!("it ends at revision {last}")));
        }
        archive_arguments(&given, reader, &format!("--log-index {}", end.position().index))
    })
    .await
}

/// Saves a snapshot, and returns the arguments that restore it.
async fn save(filling: &Filling, global: &Global, file: &Target) -> Result<String, Failure> {
    let path = &file.path;
    print_note(&format!("Saving the present state at {}", path.display()));
    let mut attempts = 1;
    while let Err(failure) = save_on_own_thread(global.clone(), path.clone(), file.recipients.clone()).await {
        // Without a quorum, `snapshot::save` keeps a file that may lack writes.
        drop(fs::remove_file(path.with_added_extension("stale")));
        if failure.exit == Exit::Io || attempts == SAVE_ATTEMPTS {
            let text = format!("cannot save the present state: {}", failure.message);
            return Err(Failure::new(failure.exit, text));
        }
        print_note("The snapshot was cut off, saving it again");
        attempts += 1;
        filling.heartbeat().await?;
    }
    Ok(quoted_path(path)? + &file.arguments)
}

/// Saves the snapshot on another thread, because its writes and fsync would delay the heartbeats.
async fn save_on_own_thread(mut global: Global, path: PathBuf, recipients: Option<Recipients>) -> Result<(), Failure> {
    // --command-timeout is meant for single requests here.
    global.command_timeout = None;
    let (_keeps_running, dropped) = oneshot::channel::<()>();
    let saved = spawn_blocking(move || {
        runtime()?.block_on(async {
            tokio::select! {
                saved = snapshot::save(&global, &path, recipients.as_ref()) => saved.map(drop),
                _ = dropped => Ok(()),
            }
        })
    });
    saved.await.expect("saving a snapshot does not panic")
}
