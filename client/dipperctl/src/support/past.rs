//! Finds the keys as they were at a past time or revision: in the cluster's history, or in the archive.
//!
//! With `--cluster`, only that timeline is read, because the cluster may have another history for the same times and
//! revisions. With `--from` alone, the archive must be the cluster's own, and supplies what the cluster has compacted.

use std::path::PathBuf;

use archive::{Snapshot, Target, Until};
use bytes::Bytes;
use dipper_client::{Client, Code, Error, ServerError, etcdserverpb::ResponseHeader, history::RevisionAtResponse};

use super::{
    archive::{Location, Reader, Scratch, open, runtime},
    clock_check,
};
use crate::{
    failure::{Exit, Failure, explain},
    output::{print_note, timestamp},
};

/// The next step when the cluster lacks the history and no archive was given.
pub const ARCHIVE_ADVICE: &str = "If the members run with --backup-to, add --from with the same location to read the \
                                  archive. Otherwise restore a backup to a separate cluster to read older data";

/// A point in the history, as given on the command line.
#[derive(Clone, Copy, Debug)]
pub enum Moment {
    /// Unix milliseconds.
    Time(u64),
    Revision(i64),
}

impl Moment {
    fn time_ms(self) -> Option<u64> {
        match self {
            Self::Time(ms) => Some(ms),
            Self::Revision(_) => None,
        }
    }
}

/// A past revision, and the place to read it.
pub struct Past {
    pub revision: i64,
    /// The state restored from the archive, or `None` if the cluster can serve the revision.
    pub restored: Option<Scratch>,
}

/// Locates `moment` and prints it as understood. `key` is the first key that the command reads.
///
/// `allow_unreachable` permits reading the archive without checking that it belongs to the cluster, if that does not
/// respond. A command that writes must not set it.
pub async fn find(
    client: &Client,
    key: &Bytes,
    moment: Moment,
    location: &Location,
    scratch: Option<PathBuf>,
    allow_unreachable: bool,
) -> Result<Past, Failure> {
    let live = if location.cluster.is_some() {
        None
    } else {
        match in_cluster(client, key, moment).await {
            Ok(Ok(found)) => {
                check_archive_agrees(client, key, moment.time_ms(), location).await?;
                if let Some(ms) = moment.time_ms()
                    && let Some(candidates) = clock_check::candidates(client, ms, &found).await?
                {
                    let advice = "Choose one from `dipperctl history`, and use `get --rev` or `undo --revision`";
                    return Err(Failure::new(Exit::Error, format!("{candidates}. {advice}")));
                }
                let revision = found.revision;
                print_understood(moment, revision, "the cluster's history");
                return Ok(Past {
                    revision,
                    restored: None,
                });
            }
            Ok(Err(missing)) if location.from.is_none() => {
                return Err(Failure::new(Exit::Error, format!("{missing}. {ARCHIVE_ADVICE}")));
            }
            Ok(Err(_)) => Some(Live::probe(client, key).await?),
            Err(error) if location.from.is_some() && (is_unsupported(&error) || is_moved(&error)) => {
                Some(Live::probe(client, key).await?)
            }
            Err(error) if allow_unreachable && location.from.is_some() && warn_if_unreachable(&error) => None,
            Err(error) if error.row() == Some(&ServerError::FutureRev) => {
                // The revision may be one of the cluster that this one replaces.
                check_archive_agrees(client, key, None, location).await?;
                return Err(error.into());
            }
            Err(error) => return Err(explain_unsupported(error)),
        }
    };
    let from = location.from.clone().unwrap_or_default();
    with_archive(location, live, move |reader| {
        let target = match moment {
            Moment::Time(ms) => resolve(reader, &from, Until::Time(ms))?,
            Moment::Revision(revision) => reader.resolve_keys(revision)?,
        };
        print_understood(moment, target.revision, "the archive");
        Ok(Past {
            revision: target.revision,
            restored: Some(reader.state_at(&target, scratch.as_deref())?),
        })
    })
    .await
}

/// Resolves `until` in the archive. The failure for a time shows it as understood, and names an earlier timeline that has it.
pub fn resolve(reader: &Reader, from: &str, until: Until) -> Result<Target, Failure> {
    let (failure, time_ms) = match (reader.resolve(until), until) {
        (Err(failure), Until::Time(time_ms)) => (failure, time_ms),
        (resolved, _) => return resolved,
    };
    let advice = match runtime()?.block_on(predecessor_at(from, reader.id(), time_ms)) {
        Ok(Some(id)) => format!(". Timeline {id:016x} began before that time; read it with --cluster {id:016x}"),
        // The first failure is the one to report.
        Ok(None) | Err(_) => String::new(),
    };
    let text = format!(
        "cannot read {}: {}{advice}",
        timestamp::format(time_ms),
        failure.message
    );
    Err(Failure::new(failure.exit, text))
}

/// Checks that the cluster's history can stand in for the archive of `--from`, if there is one: the archive is the
/// cluster's own, and `time_ms` does not belong to a predecessor, whose last changes a restore may have left out.
pub async fn check_archive_agrees(
    client: &Client,
    key: &Bytes,
    time_ms: Option<u64>,
    location: &Location,
) -> Result<(), Failure> {
    let Some(from) = location.from.clone() else {
        return Ok(());
    };
    let live = Live::probe(client, key).await?;
    let checked = with_archive(location, Some(live), move |own| {
        let Some(time_ms) = time_ms else { return Ok(()) };
        let Some(id) = runtime()?.block_on(predecessor_at(&from, own.id(), time_ms))? else {
            return Ok(());
        };
        Err(Failure::arguments(format!(
            "{} is before this cluster's timeline {:016x} began, and {from} has that time in timeline {id:016x}. \
             Choose one with --cluster",
            timestamp::format(time_ms),
            own.id()
        )))
    });
    checked.await.map_err(|failure| {
        let text = format!("{}. Without --from, the cluster's own history is read", failure.message);
        Failure::new(failure.exit, text)
    })
}

/// Returns the timeline that began last before `time_ms`, if the timeline `own` began later.
async fn predecessor_at(from: &str, own: u64, time_ms: u64) -> Result<Option<u64>, Failure> {
    let mut begun = Vec::new();
    for timeline in open(from)?.timelines().await? {
        let first_ms = timeline.snapshots().await?.first().map(Snapshot::time_ms);
        match first_ms.filter(|first_ms| *first_ms <= time_ms) {
            Some(_) if timeline.id() == own => return Ok(None),
            Some(first_ms) => begun.push((first_ms, timeline.id())),
            None => {}
        }
    }
    Ok(begun.into_iter().max().map(|(_, id)| id))
}

/// Returns the revision of `moment` if the cluster can serve it, and otherwise the reason why it cannot.
async fn in_cluster(client: &Client, key: &Bytes, moment: Moment) -> Result<Result<RevisionAtResponse, String>, Error> {
    let found = match moment {
        Moment::Revision(revision) => RevisionAtResponse { revision, time_ms: 0 },
        Moment::Time(ms) => {
            let found = client.revision_at(ms).await?;
            if found.revision == 0 {
                let missing = match found.time_ms {
                    0 => "no revision with a timestamp".to_owned(),
                    earliest => format!("no history before {}", timestamp::format(earliest)),
                };
                return Ok(Err(format!(
                    "cannot read {}: the cluster has {missing}",
                    timestamp::format(ms)
                )));
            }
            found
        }
    };
    let revision = found.revision;
    if is_compacted(client, key, revision).await? {
        return Ok(Err(format!("the cluster has compacted revision {revision}")));
    }
    Ok(Ok(found))
}

/// Returns whether `revision` is compacted. Fails if it is in the future.
pub async fn is_compacted(client: &Client, key: &Bytes, revision: i64) -> Result<bool, Error> {
    match client.get(key.clone()).revision(revision).count_only().await {
        Err(error) if error.row() == Some(&ServerError::Compacted) => Ok(true),
        result => result.map(|_| false),
    }
}

/// Returns the cluster's ID and current revision.
pub async fn header(client: &Client, key: &Bytes) -> Result<ResponseHeader, Error> {
    let header = match client.get(key.clone()).count_only().await {
        Err(error) if is_moved(&error) => client.status().await?.header,
        response => response?.header,
    };
    Ok(header.unwrap_or_default())
}

/// Returns whether `error` means that the keys are in another cluster. The archive still has their past.
pub fn is_moved(error: &Error) -> bool {
    error.reason() == Some(proto::Reason::KeysMoved)
}

/// Prints the time and revision that a command reads on standard error.
pub fn print_understood(moment: Moment, revision: i64, source: &str) {
    match moment {
        Moment::Time(ms) => print_note(&format!("{} is revision {revision} in {source}", timestamp::format(ms))),
        Moment::Revision(_) => print_note(&format!("Reading revision {revision} from {source}")),
    }
}

/// Returns whether `error` means that no member with a leader responded, and if so warns that only the archive is read.
pub fn warn_if_unreachable(error: &Error) -> bool {
    let is_unreachable = matches!(
        error,
        Error::Unavailable { .. }
            | Error::Timeout { .. }
            | Error::Server {
                code: Code::Unavailable,
                ..
            }
    );
    if is_unreachable {
        print_note(&format!(
            "Warning: the cluster is unreachable ({}); reading only the archive",
            explain(error)
        ));
    }
    is_unreachable
}

/// Returns whether `error` means that the server has no history API (etcd, for example).
pub fn is_unsupported(error: &Error) -> bool {
    matches!(
        error,
        Error::Server {
            code: Code::Unimplemented,
            ..
        }
    )
}

/// Converts an error of the history API, explaining it if the server has none.
pub fn explain_unsupported(error: Error) -> Failure {
    if is_unsupported(&error) {
        let text =
            "this endpoint has no key history: it is etcd or its gRPC proxy. Use the client URLs of Dipper members";
        return Failure::new(Exit::BadFeature, text);
    }
    error.into()
}

/// The facts about a running cluster that tell its archive from another cluster's.
#[derive(Clone, Copy, Debug)]
pub struct Live {
    cluster_id: u64,
    /// The oldest revision whose time the cluster knows, and that time.
    pub oldest: Option<(i64, u64)>,
    /// The newest such revision, and its time.
    newest: Option<(i64, u64)>,
}

impl Live {
    pub async fn probe(client: &Client, key: &Bytes) -> Result<Self, Failure> {
        let mut live = Self {
            cluster_id: header(client, key).await?.cluster_id,
            oldest: None,
            newest: None,
        };
        let earliest_ms = match client.revision_at(0).await {
            Err(error) if is_unsupported(&error) => return Ok(live),
            result => result?.time_ms,
        };
        for (known, time_ms) in [(&mut live.oldest, earliest_ms), (&mut live.newest, u64::MAX)] {
            let found = client.revision_at(time_ms).await?;
            *known = (found.revision > 0).then_some((found.revision, found.time_ms));
        }
        Ok(live)
    }

    /// Opens this cluster's timeline. A cluster that was wiped and started with the same flags keeps its ID, so a
    /// timeline must also agree with the cluster on when revisions were written.
    fn open_timeline(self, mut location: Location) -> Result<Reader, Failure> {
        let from = location.from.clone().unwrap_or_default();
        let runtime = runtime()?;
        let timelines = runtime.block_on(open(&from)?.timelines_of(self.cluster_id))?;
        let mut mismatch = format!("{from} has no snapshot of cluster {:016x}", self.cluster_id);
        let mut candidates = Vec::new();
        'timelines: for timeline in timelines {
            location.cluster = Some(format!("{:016x}", timeline.id()));
            let mut matches = 0;
            for (revision, time_ms) in self.oldest.into_iter().chain(self.newest) {
                match runtime.block_on(archived_time(&location, revision))? {
                    Some(archived_ms) if archived_ms != time_ms => {
                        let [archived, own] = [archived_ms, time_ms].map(timestamp::format);
                        mismatch = format!("it dates revision {revision} {archived}, but the cluster dates it {own}");
                        continue 'timelines;
                    }
                    Some(_) => matches += 1,
                    None => {}
                }
            }
            candidates.push((matches, location.clone()));
        }
        candidates.sort_by_key(|(matches, _)| *matches);
        let (matches, best) = candidates.pop().ok_or_else(|| foreign_archive(&mismatch))?;
        if candidates.last().is_some_and(|(other, _)| *other == matches) {
            return Err(Failure::arguments(format!(
                "several timelines in {from} may be this cluster's. Choose one with --cluster; `dipperctl snapshot \
                 list --from {from}` lists them"
            )));
        }
        Reader::open(&best)
    }
}

/// Returns when `revision` was written, if the timeline records that.
async fn archived_time(location: &Location, revision: i64) -> Result<Option<u64>, Failure> {
    let timeline = location.timeline().await?;
    match timeline.resolve(Until::Revision(revision)).await {
        Err(archive::Error::Missing(_) | archive::Error::Corrupt(_)) => Ok(None),
        result => Ok(Some(result?.time_ms).filter(|time_ms| *time_ms > 0)),
    }
}

/// Runs `work` on a blocking thread with the timeline that `--cluster` selects, or else with that of `live`.
pub async fn with_archive<T: Send + 'static>(
    location: &Location,
    live: Option<Live>,
    work: impl FnOnce(&Reader) -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let location = location.clone();
    let task = tokio::task::spawn_blocking(move || match live {
        Some(live) if location.cluster.is_none() => work(&live.open_timeline(location)?),
        _ => {
            runtime()?.block_on(check_timeline_exists(&location))?;
            work(&Reader::open(&location)?)
        }
    });
    task.await.expect("reading the archive does not panic")
}

/// Fails for a mistyped `--cluster`, which would otherwise read as a timeline without changes.
async fn check_timeline_exists(location: &Location) -> Result<(), Failure> {
    let timeline = location.timeline().await?;
    if !timeline.snapshots().await?.is_empty() {
        return Ok(());
    }
    let (from, id) = (location.from.as_deref().unwrap_or_default(), timeline.id());
    Err(Failure::arguments(format!(
        "{from} has no timeline {id:016x}; `dipperctl snapshot list --from {from}` lists them"
    )))
}

/// Returns the error for an archive that this cluster did not write.
pub fn foreign_archive(evidence: &str) -> Failure {
    let text = format!(
        "the archive belongs to a different cluster: {evidence}. Check --from and --endpoints. To read it anyway, for \
         example after a restore, name its cluster with --cluster; `dipperctl snapshot list --from` shows the IDs"
    );
    Failure::new(Exit::Error, text)
}
