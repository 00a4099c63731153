//! Takes the actions of a staged restore: it keeps a mirror of the cluster and the way back current, uploads the
//! difference, and commits it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use dipper_client::restore::{Phase, RestoreCommit, RestoreStage, RestoreStatusResponse, Step};
use futures_util::{StreamExt as _, TryStreamExt as _};
use kv::{RocksEngine, Store, View};
use prost::Message as _;
use proto::{
    node::Place,
    overview::{Condition, MemberState},
};
use tokio::{sync::mpsc, time::sleep};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    Restored, Restoring, blocking,
    changes::Changes,
    plan::{Action, Outdated, Planner, Request},
    steps::is_denial,
    way_back::{WayBack, WayBackTarget, position_of},
};
use crate::{
    copy::download::Download,
    failure::Failure,
    report::{self, Unit},
    requests::{self, random},
    retry::retry,
};

/// Number of concurrent chunks. They overlap reading, sending and replicating.
const CHUNKS_IN_FLIGHT: usize = 4;
/// Size of the changes that are saved and replayed together.
const CHANGES_BYTES: usize = 4 << 20;
const OPENING_POLL_EVERY: Duration = Duration::from_millis(20);

/// A copy of the cluster in scratch space.
pub struct Mirror {
    /// The snapshot that `store` was imported from.
    pub download: Download,
    pub store: Store<RocksEngine>,
    /// The changes since before that snapshot.
    pub changes: Changes,
}

/// A restore whose difference is staged.
pub struct Staged<'a> {
    pub restoring: &'a Restoring,
    pub request: Request,
    pub status: &'a RestoreStatusResponse,
    pub backup: Arc<View<RocksEngine>>,
    pub way_back: &'a WayBackTarget,
    /// The expected size of the changes, for the progress bar.
    pub staged_bytes: u64,
}

impl Staged<'_> {
    /// Runs the restore until the cluster is open again. `announce` gets the way back just before the commit.
    pub async fn run(self, mirror: Mirror, announce: impl FnOnce(&str)) -> Result<Restored, Failure> {
        let restoring = self.restoring;
        let prepared = restoring.with_heartbeats(Box::pin(self.prepare(mirror))).await?;
        announce(&prepared.commit.way_back);
        let committed_at = Instant::now();
        let enables_auth = prepared.commit.enable_auth.is_some();
        restoring.last_step(Step::Commit(prepared.commit), enables_auth).await?;
        report::note("Replacing the keys. The cluster finishes that even if this command stops");
        let revision = await_opening(restoring, enables_auth).await?;
        Ok(Restored {
            revision: revision.unwrap_or(prepared.final_revision),
            ended_leases: prepared.ended_leases,
            write_pause: prepared.closed_at.elapsed(),
            read_pause: committed_at.elapsed(),
        })
    }

    /// Takes all actions before the commit.
    async fn prepare(self, mirror: Mirror) -> Result<Prepared, Failure> {
        let Mirror {
            download,
            mut store,
            changes,
        } = mirror;
        let position = position_of(&download, &store.view())?;
        let mut way_back = changes
            .during(WayBack::begin(self.way_back, &download, position))
            .await?;
        drop(download);
        let (status, view) = (self.status.clone(), store.view());
        let mut planner = blocking(move || Planner::new(self.request, &status, self.backup, view, random())).await;
        let began = Instant::now();
        let mut closed_at = began;
        let meter = report::meter("staging", Unit::Bytes);
        let mut sent_bytes = 0;
        let mut progress = |bytes: u64| {
            sent_bytes += bytes;
            meter(sent_bytes, self.staged_bytes.max(sent_bytes));
        };
        loop {
            match planner.next(&store.view(), began.elapsed()).map_err(outdated)? {
                Action::Prepare(prepare) => self.restoring.prepare(prepare).await?,
                Action::Upload => planner = changes.during(upload(self.restoring, planner, &mut progress)).await?,
                Action::CatchUp => store = catch_up(&changes, position, store, &mut way_back).await?,
                Action::Close(close) => {
                    closed_at = Instant::now();
                    self.restoring.close(close).await?;
                }
                Action::Commit(mut commit) => {
                    commit.way_back = way_back.finish().await?;
                    return Ok(Prepared {
                        final_revision: planner.final_revision(&commit),
                        ended_leases: planner.ended_leases(),
                        commit,
                        closed_at,
                        _store: store,
                    });
                }
            }
        }
    }
}

/// A restore that lacks only its commit.
struct Prepared {
    commit: RestoreCommit,
    final_revision: i64,
    ended_leases: u64,
    closed_at: Instant,
    /// It is closed only after the commit, because that takes time.
    _store: Store<RocksEngine>,
}

/// Adds the cluster's changes after the snapshot at `position` to `store` and to `way_back`.
async fn catch_up(
    changes: &Changes,
    position: Place,
    mut store: Store<RocksEngine>,
    way_back: &mut WayBack,
) -> Result<Store<RocksEngine>, Failure> {
    changes.fetch().await?;
    loop {
        let mut entries = changes.take(CHANGES_BYTES)?;
        if entries.is_empty() {
            return Ok(store);
        }
        entries.retain(|entry| entry.place.is_some_and(|place| place.index > position.index));
        let copy = entries.clone();
        let replayed = blocking(move || store.replay(&copy, i64::MAX).map(|()| store));
        let (replayed, saved) = tokio::join!(replayed, way_back.append(entries));
        store = saved.and(replayed.map_err(Failure::from))?;
    }
}

/// Sends all chunks of a round. `progress` gets the size of each.
async fn upload(
    restoring: &Restoring,
    mut planner: Planner<RocksEngine>,
    progress: &mut impl FnMut(u64),
) -> Result<Planner<RocksEngine>, Failure> {
    let (sender, receiver) = mpsc::channel(1);
    let reader = blocking(move || {
        // The receiver is gone only after a failure.
        while planner
            .next_chunk()
            .is_some_and(|chunk| sender.blocking_send(chunk).is_ok())
        {}
        planner
    });
    let send = async |stage: RestoreStage| {
        let bytes = stage.encoded_len() as u64;
        restoring.send_large(Step::Stage(Box::new(stage))).await.map(|()| bytes)
    };
    let mut sent = std::pin::pin!(ReceiverStream::new(receiver).map(send).buffered(CHUNKS_IN_FLIGHT));
    while let Some(bytes) = sent.try_next().await? {
        progress(bytes);
    }
    Ok(reader.await)
}

/// Waits until the cluster has finished the restore. Returns its revision, unless the commit has locked this command out.
async fn await_opening(restoring: &Restoring, enables_auth: bool) -> Result<Option<i64>, Failure> {
    let meter = report::meter("writing", Unit::Bytes);
    loop {
        let status = match requests::status(restoring.client()).await {
            Err(error) if enables_auth && is_denial(&error) => break,
            status => status?,
        };
        match status.restores.iter().find(|record| record.id == restoring.id()) {
            Some(record) if record.revision > 0 => return Ok(Some(record.revision)),
            Some(_) if status.restore.is_some_and(|restore| restore.phase() == Phase::Swapping) => {}
            _ => {
                return Err(Failure::refused(
                    "the cluster was recovered from a member that lacks the commit",
                ));
            }
        }
        let staging = status.staging.unwrap_or_default();
        meter(staging.bytes / staging.chunks.max(1) * staging.swapped, staging.bytes);
        sleep(OPENING_POLL_EVERY).await;
    }
    while is_restoring(restoring).await? {
        sleep(OPENING_POLL_EVERY).await;
    }
    Ok(None)
}

/// Returns whether the cluster is still closed, by the page that needs no credentials.
async fn is_restoring(restoring: &Restoring) -> Result<bool, Failure> {
    let page = retry(restoring.client(), async |client| client.page(proto::STATE_PAGE).await).await?;
    let state = MemberState::decode(page).map_err(Failure::other)?;
    Ok(matches!(state.cluster(), Condition::Closed | Condition::Restoring))
}

fn outdated(what: Outdated) -> Failure {
    let text = match what {
        Outdated::Moves => "a move of prefixes has begun since the plan was made",
        Outdated::Users => "the cluster's users have changed since the plan was made",
    };
    Failure::refused(text).advise("Run this command again")
}
