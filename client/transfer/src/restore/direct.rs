//! Clears a cluster and loads a backup into it: one that has nothing to lose, or whose version allows no staging.
//!
//! ```text
//!   close --> way back --> largest request --> clear --> load --> open
//!   |----------- can be abandoned ----------|  |-- must be finished --|
//! ```

use std::{sync::Arc, time::Instant};

use dipper_client::restore::{Phase, RestoreStatusResponse, Step};
use kv::{RocksEngine, View, backup::Loads};
use proto::node::EnableAuth;
use tokio::time::sleep;

use super::{Restored, Restoring, blocking, plan::Request, running_leases};
use crate::{
    failure::Failure,
    frontend::Backup,
    report,
    requests::{self, random},
};

/// A restore that clears its cluster.
pub struct Direct<'a> {
    pub restoring: &'a Restoring,
    pub request: Request,
    pub status: &'a RestoreStatusResponse,
    pub backup: Arc<View<RocksEngine>>,
}

/// The state of a closed cluster, which has been saved.
pub struct Saved {
    pub state: Backup,
    /// The arguments that restore it.
    pub way_back: String,
}

impl Direct<'_> {
    /// Runs the restore. `save` gets the revision of the closed cluster, and returns `None` if that was found empty before.
    /// `announce` gets the way back just before the first key is deleted.
    pub async fn run(
        self,
        save: impl AsyncFnOnce(i64) -> Result<Option<Saved>, Failure>,
        announce: impl FnOnce(&str),
    ) -> Result<Restored, Failure> {
        let Self { restoring, request, .. } = &self;
        let load_bytes_max = largest_load(&self.backup).await;
        let closed_at = Instant::now();
        let closed = restoring.close(request.close(self.status)).await?;
        let revision = closed.header.unwrap_or_default().revision;
        let restore = closed.restore.unwrap_or_default();
        let prepare = async {
            restoring.check_arrival(load_bytes_max).await?;
            let saved = save(revision).await?;
            match &saved {
                Some(saved) => restoring.check_arrival(largest_load(&saved.state.view).await).await?,
                None if restore.phase() == Phase::Closed && revision > 1 => {
                    let text = "the cluster has been written to since the plan was made. Run this command again";
                    return Err(Failure::refused(text));
                }
                None => {}
            }
            Ok((self.loads(saved.as_ref()).await?, saved))
        };
        let (loads, saved) = restoring.with_heartbeats(Box::pin(prepare)).await?;
        let way_back = saved.as_ref().map_or(&restore.way_back, |saved| &saved.way_back);
        announce(way_back);

        let cleared_at = Instant::now();
        let raised = request.raised(revision);
        restoring.clear(raised, way_back, closed.keys).await?;
        let ended_ttls = loads.ended_ttls().to_vec();
        let mut open = restoring.load(loads, self.backup.keys_total()).await?;
        for users in request.user_steps() {
            restoring.step(Step::Users(users)).await?;
        }
        if saved.is_some() && !ended_ttls.is_empty() {
            report::note("Waiting for the holders of the ended leases to find out");
            sleep(request.closed_for(&ended_ttls)).await;
        }
        open.enable_auth = request.enables_auth.then(EnableAuth::default);
        open.backup = Some(request.backup);
        let opened = restoring.last_step(Step::Open(open), request.enables_auth).await?;
        Ok(Restored {
            revision: opened.unwrap_or(raised),
            ended_leases: ended_ttls.len() as u64,
            write_pause: closed_at.elapsed(),
            read_pause: cleared_at.elapsed(),
        })
    }

    async fn loads(&self, saved: Option<&Saved>) -> Result<Loads<RocksEngine>, Failure> {
        let backup = Arc::clone(&self.backup);
        let Request {
            leases, seen_revision, ..
        } = self.request;
        if let Some(saved) = saved {
            let cluster = Arc::clone(&saved.state.view);
            return Ok(blocking(move || Loads::over(backup, cluster, leases, seen_revision, random())).await);
        }
        let client = self.restoring.client();
        let running = running_leases(client).await?;
        let moves = requests::status(client).await?.moves.unwrap_or_default();
        Ok(blocking(move || Loads::into_empty(backup, &running, &moves, leases, random())).await)
    }
}

async fn largest_load(state: &Arc<View<RocksEngine>>) -> usize {
    let state = Arc::clone(state);
    blocking(move || state.load_bytes_max()).await
}
