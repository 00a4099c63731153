//! Fills a running, empty destination through the steps of a restore, and leaves it as a standby.
//!
//! ```text
//!   check --> download, import --> close --> clear --> load --> open --> replay the spool
//!             |--------------- the source's changes are spooled ------------------------|
//! ```
//! Nothing resumes halfway. A repeated command replaces an unfinished fill with a new one. A standby that has keys gets a
//! `refill` in place of the steps from `close` to `open`, if it can take one.

use std::{convert::Infallible, rc::Rc, sync::Arc};

use dipper_client::{
    Client,
    restore::{RestoreClose, RestoreStatusResponse, Standby, Step},
};
use display::bytes;
use host::resources::disks::free_bytes;
use kv::backup::Loads;
use proto::{
    Prefixes, STAGED_RESTORES_FROM,
    node::{Custody, SourceMark},
};
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    download::{download, scratch_failure},
    feed::Feed,
    heartbeat::{self, Heartbeats},
    history::extend_history,
    leases,
    link::{Link, POLL_INTERVAL, compacted},
    refill::Refill,
    rounds::Rounds,
    spool::Spool,
    target::Target,
};
use crate::{
    checks::{
        Skipped, access,
        destination::{Demand, has_capacity},
    },
    failure::{Cause, Failure},
    frontend::{Backup, Operator, Site},
    plan::{Refusal, continuity},
    report::{self, Progress},
    requests::{endpoints, linearizable_header, move_status, revision_of, status},
    restore::{Restoring, is_cleared, plan::close_after, running_leases},
    retry::retry,
};

/// A destination that has to be filled.
pub struct Fill<'a, S> {
    site: &'a S,
    destination: Client,
    prefixes: &'a Prefixes,
    skipped: &'a Skipped,
    status: RestoreStatusResponse,
    /// Whether no operator has asked for it, so that it must lose no write and keep the standby ready to open.
    is_automatic: bool,
}

impl<'a, S: Site> Fill<'a, S> {
    pub async fn new(site: &'a S, prefixes: &'a Prefixes, skipped: &'a Skipped) -> Result<Self, Failure> {
        let destination = site.client()?;
        Ok(Self {
            site,
            status: status(&destination).await?,
            destination,
            prefixes,
            skipped,
            is_automatic: false,
        })
    }

    /// Makes this a refill that no operator has asked for.
    #[must_use]
    pub fn automatic(self) -> Self {
        Self {
            is_automatic: true,
            ..self
        }
    }

    /// Returns the standby's revision, and its source's latest known position.
    pub fn position(&self) -> (i64, Option<SourceMark>) {
        (self.status.header.unwrap_or_default().revision, self.status.source_mark)
    }

    /// Returns the position of `source`. An automatic refill fails unless that has all writes of the standby.
    pub async fn check_continuity(&self, source: &Client) -> Result<SourceMark, Failure> {
        let status = retry(source, heartbeat::position).await?;
        let (revision, mark) = self.position();
        match continuity::check_refill(mark, revision, &status) {
            Err(doubt) if self.is_automatic => Err(compacted(revision).advise(heartbeat::advice(doubt))),
            _ => Ok(continuity::mark_of(&status)),
        }
    }

    /// Returns the ID of the restore or fill that this one replaces, or 0. The cluster refuses it after any other.
    pub fn previous_id(&self) -> u64 {
        self.status.restore.as_ref().map_or(0, |restore| restore.id)
    }

    /// Fails if a fill from `source` is known to fail.
    pub async fn check(&self, source: &Client) -> Result<(), Failure> {
        if self.is_behind(revision_of(source).await?).await? {
            access::check_cluster(self.site, &self.status, source).await?;
            self.check_space(source).await?;
        }
        Ok(())
    }

    /// Fills the destination from a snapshot of `source`, and replays the changes that were made meanwhile.
    pub async fn copy_cluster(self, source: &Client, operator: &impl Operator) -> Result<(), Failure> {
        let header = retry(source, linearizable_header).await?;
        if !self.is_behind(header.revision).await? {
            return Ok(());
        }
        let standby = Standby {
            source_id: header.cluster_id,
            source_endpoints: source.endpoints().map(str::to_owned).collect(),
            ..Standby::default()
        };
        let spool = Rc::new(Spool::new().map_err(|error| scratch_failure(&error))?);
        let changes = Feed::open(source, self.prefixes, header.revision).await?;
        let fill = async {
            report::note("Downloading a snapshot of the source");
            let state = operator.import(download(source, "downloading").await?).await?;
            if state.view.revision() < header.revision {
                let text = "a member of the source sent a stale snapshot. Run this command again";
                return Err(Failure::refused(text));
            }
            let mark = self.check_continuity(source).await?;
            self.load(state, standby, endpoints(source), mark).await?;
            let heartbeats = Heartbeats::new(source, &self.destination).await?;
            Box::pin(heartbeats.during(self.replay(source, Rc::clone(&spool)))).await
        };
        tokio::select! {
            filled = Box::pin(fill) => filled,
            Err(failure) = record(changes, &spool) => Err(failure.advise("Run this command again")),
        }
    }

    /// Returns whether a fill at the source's `revision` is needed. Fails if the destination's revision would go back.
    pub async fn is_behind(&self, revision: i64) -> Result<bool, Failure> {
        let reached = self.status.header.unwrap_or_default().revision;
        if reached < revision || reached == revision && (reached <= 1 || is_cleared(&self.status)) {
            return Ok(true);
        }
        let followed = move_status(&self.destination, &Prefixes::default()).await?;
        if reached == revision && followed.followed_prefixes == self.prefixes.as_slice() {
            return Ok(false);
        }
        let text = format!(
            "the source is at revision {revision}, but a fill must continue above the destination's revision \
             {reached}. Check the endpoints, or use a new cluster"
        );
        Err(Failure::refused(text))
    }

    /// Fails if the snapshot of `source` cannot fit in scratch space, or all its keys in the destination.
    async fn check_space(&self, source: &Client) -> Result<(), Failure> {
        let status = retry(source, Client::status).await?;
        let used_bytes = status.db_size_in_use.unsigned_abs();
        // The snapshot, and its import.
        let needed = status.db_size.unsigned_abs() + used_bytes / 4 * 5;
        let directory = tempfile::env::temp_dir();
        if let Some(free) = free_bytes(&directory).filter(|free| *free < needed) {
            let text = format!(
                "{} has {} free, but reading the source takes {}. Choose another disk with --scratch-dir",
                directory.display(),
                bytes(free),
                bytes(needed)
            );
            return Err(Failure::from(Cause::Io(text)));
        }
        if !self.prefixes.is_empty() {
            return Ok(());
        }
        let demand = Demand::replacing(&self.status, used_bytes, leases::count(source, self.prefixes).await?);
        let fits = has_capacity(self.site, demand, self.skipped).await;
        fits.map_err(|failure| failure.advise("If the source is an etcd, compacting it reduces its size"))
    }

    /// Replaces the destination's state with `state`, which came from `source` at or before `mark`.
    pub async fn load(&self, state: Backup, standby: Standby, source: String, mark: SourceMark) -> Result<(), Failure> {
        let view = &state.view;
        if let Some(moved) = view.moved().overlapping(self.prefixes) {
            let text = format!(
                "these keys have moved to the cluster at {}. Use that one",
                moved.destination
            );
            return Err(Failure::refused(text));
        }
        access::check_users(self.site, &self.status, view.auth()).await?;
        let sized = Arc::clone(view);
        let prefixes = self.prefixes.clone();
        let size = spawn_blocking(move || sized.size_of(&prefixes));
        let (keys, live_bytes) = size.await.expect("reading the scratch store does not panic");
        // A standby of prefixes drops the other leases once it follows.
        let leases = if self.prefixes.is_empty() {
            view.leases_total()
        } else {
            0
        };
        let demand = Demand::replacing(&self.status, live_bytes, leases as u64);
        let is_staged = self.can_stage(demand).await?;
        if !is_staged {
            has_capacity(self.site, demand, self.skipped).await?;
        }
        let revision = view.revision();
        report::note(&format!(
            "Loading {keys} keys ({}) at revision {revision} into the destination",
            bytes(live_bytes)
        ));
        let close = RestoreClose {
            source,
            standby: Some(Standby {
                prefixes: self.prefixes.as_slice().to_vec(),
                ..standby
            }),
            ..close_after(&self.status)
        };
        if is_staged {
            let running = running_leases(&self.destination).await?;
            let refill = Refill {
                loads: Loads::of_standby(Arc::clone(view), &running, self.prefixes),
                keys,
                place: state.place,
                revision,
                close,
                mark: Some(mark),
            };
            return refill.run(&self.destination, &self.status).await;
        }
        let filling = Restoring::new(&self.destination);
        let closed = filling.close(close).await?;
        let replace = async {
            filling.clear(revision, "", closed.keys).await?;
            let running = running_leases(&self.destination).await?;
            let loads = Loads::of_standby(Arc::clone(view), &running, self.prefixes);
            let mut open = filling.load(loads, keys).await?;
            open.place = Some(state.place);
            filling.last_step(Step::Open(open), false).await.map(drop)
        };
        let advice = "The destination may serve no requests until this command is repeated";
        replace.await.map_err(|failure| failure.advise(advice))
    }

    /// Returns whether the destination can keep its keys until the new ones, with `demand`, have arrived. An automatic refill
    /// fails otherwise.
    async fn can_stage(&self, demand: Demand) -> Result<bool, Failure> {
        if self.status.custody() != Custody::Standby || self.status.cluster_version < STAGED_RESTORES_FROM {
            if self.is_automatic {
                return Err(Refusal::CopyChanged.into());
            }
            return Ok(false);
        }
        let staged = Demand {
            disk_bytes: demand.disk_bytes + demand.live_bytes,
            ..demand
        };
        match has_capacity(self.site, staged, self.skipped).await {
            Err(failure) if self.is_automatic => Err(failure.context("cannot refill the standby beside its keys: ")),
            Err(_) => {
                has_capacity(self.site, demand, self.skipped).await?;
                report::note("Warning: the standby has no room for both states, so its keys are deleted first");
                Ok(false)
            }
            Ok(()) => Ok(true),
        }
    }

    /// Replays the spool until the destination has about caught up, or stops gaining on the source.
    async fn replay(&self, source: &Client, spool: Rc<Spool>) -> Result<(), Failure> {
        let target = Target::find(self.destination.clone(), self.prefixes).await?;
        if !self.prefixes.is_empty() {
            extend_history(source, &self.destination, self.prefixes).await?;
        }
        let changes = Feed::of_spool(source, spool, target.revision());
        let mut link = Link::reading(changes, source.clone(), target).await?;
        let mut progress = Progress::new();
        let mut rounds = Rounds::until_steady();
        while !rounds.is_last(link.catch_up("filled", &mut progress).await?) {}
        Ok(())
    }
}

/// Appends `changes` to `spool` until that fails.
async fn record(mut changes: Feed, spool: &Spool) -> Result<Infallible, Failure> {
    loop {
        let (events, complete_revision) = changes.next().await?;
        let is_idle = events.is_empty();
        let pushed = spool.push(events, complete_revision);
        pushed.map_err(|error| scratch_failure(&error))?;
        if is_idle {
            sleep(POLL_INTERVAL).await;
        }
    }
}
