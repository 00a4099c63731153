//! The archiver, which runs on every member that has `--backup-to`. The leader writes; followers only check the
//! storage, so that they can report its health and release their history. Any member writes what is left when it stops.
//!
//! ```text
//!   find the timeline --> read its head --> restorable, and the history continues it? --yes--> append changes
//!          ^                                         | no                                      or a heartbeat
//!          +-- periodic audit, or a surprise         +--> upload a snapshot, start a new span
//! ```
//! All state that matters is in the last change object. What this type holds is a cache of it, timers, and background
//! jobs, and any of that may be lost at any moment. Given the same clock readings and responses, it makes the same
//! decisions.

mod jobs;
mod open;
mod settings;

use std::{sync::Arc, time::Duration};

use prost::Message;
use proto::node::ArchiverState;

pub use self::settings::Settings;
use self::{jobs::Jobs, open::Open};
use crate::{
    Archive, Error, Event, Health, Source, Timeline,
    head::Head,
    names::{self, SnapshotName},
    ownership::{Claim, Relation, relation},
};

/// Maximum time that the leader buffers a change. With the upload time this stays below the documented 5 s.
const WRITE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval of the empty objects with which an idle leader records that nothing has changed.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which a follower checks the storage.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a member lists the objects since the base snapshot, to find missing and truncated ones.
const AUDIT_INTERVAL_MS: u64 = 300_000;
/// Time without a new object after which a follower looks for a new span or timeline.
const STALL_MS: u64 = 25_000;
/// Delays after consecutive failures. They stay short, because a request is cheap and unarchived changes are at risk.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(5)];

/// Number of conflicts with other members after which a stopping member gives up archiving its last changes.
const FINISH_CONFLICTS_MAX: usize = 8;

/// Keeps an archive up to date with a member's state.
pub struct Archiver<S> {
    archive: Archive,
    source: Arc<S>,
    settings: Settings,
    open: Option<Open>,
    jobs: Jobs,
    health: Health,
    failures: usize,
    was_leader: bool,
    has_probed: bool,
}

impl<S: Source> Archiver<S> {
    /// Creates an archiver. It does nothing until [`Self::step`] is called.
    pub fn new(archive: Archive, source: Arc<S>, settings: Settings) -> Self {
        Self {
            health: Health::new(source.clock()),
            archive,
            source,
            settings,
            open: None,
            jobs: Jobs::default(),
            failures: 0,
            was_leader: false,
            has_probed: false,
        }
    }

    /// Returns the result of the latest step.
    pub fn health(&self) -> Health {
        self.health
    }

    /// Does the next piece of work, and returns the delay until the next call. Spawns long jobs on the Tokio runtime.
    pub async fn step(&mut self) -> Duration {
        let is_leader = self.source.is_leader();
        let result = if is_leader {
            self.write().await
        } else {
            self.check().await
        };
        let error = match result {
            Ok(delay) => {
                self.failures = 0;
                return delay;
            }
            Err(error) => error,
        };
        self.health.invalidate();
        self.failures += 1;
        // A single conflict is normal after an election or a lost response.
        if error == Error::Conflict && self.failures == 1 {
            return Duration::ZERO;
        }
        self.source.report(if is_leader {
            Event::WriteFailed(error)
        } else {
            Event::CheckFailed(error)
        });
        RETRY_DELAYS[(self.failures - 1).min(RETRY_DELAYS.len() - 1)]
    }

    /// Archives the changes that the member has applied, before it stops. They are committed, so this needs neither
    /// leadership nor a quorum, which the members of a stopping cluster no longer have.
    pub async fn finish(&mut self) -> Result<(), Error> {
        let mut conflicts = 0;
        while !self.is_archived().await && !kv::mutants::is("stop-skips-archive") {
            self.synchronize(false).await?;
            let unusable = || Error::Missing("the archive has no snapshot that these changes continue".to_owned());
            let open = self.open.as_mut().ok_or_else(unusable)?;
            match relation(&open.head, &*self.source).await {
                Relation::Ahead => break,
                Relation::Different => return Err(unusable()),
                Relation::Same | Relation::Unknown => self.jobs.finish(open, &*self.source),
            }
            if open.needs_new_span() {
                return Err(unusable());
            }
            // During a key rotation, this member must not add changes that the new key cannot read.
            let is_base_encrypted = open.head.base().is_some_and(|base| base.is_encrypted);
            if open.head.state.recipients != self.settings.fingerprint()
                || (is_base_encrypted && self.settings.recipients.is_none())
            {
                return Err(Error::Key("the leader has other --backup-recipients".to_owned()));
            }
            if self.is_archived().await {
                break;
            }
            // Other members may have acknowledged later writes, so the object claims completeness for no time.
            match self.append(0).await {
                Ok(true) => break,
                Ok(false) => {}
                Err(Error::Conflict) if conflicts < FINISH_CONFLICTS_MAX => conflicts += 1,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns whether the cached head includes every change that the member has applied.
    async fn is_archived(&self) -> bool {
        let Some(open) = &self.open else { return false };
        let rest = self.source.changes_after(open.head.to(), 1).await;
        rest.is_ok_and(|rest| rest.is_empty())
    }

    fn now_ms(&self) -> u64 {
        self.source.clock().monotonic_ms
    }

    /// A follower's step.
    async fn check(&mut self) -> Result<Duration, Error> {
        self.was_leader = false;
        // Only a leader can record a new span. The next one starts its own, and the storage has none until then.
        self.open.take_if(|open| open.head.is_span_unrecorded());
        self.synchronize(false).await?;
        let Some(open) = &self.open else {
            self.health.update(self.source.clock(), None, false);
            return Ok(CHECK_INTERVAL);
        };
        match relation(&open.head, &*self.source).await {
            // The member cannot tell yet whether the newest changes are its own.
            Relation::Ahead => {}
            Relation::Different => {
                self.open = None;
                self.health.update(self.source.clock(), None, false);
            }
            Relation::Same | Relation::Unknown => {
                let is_current = self.is_archived().await;
                self.record_health(is_current);
            }
        }
        Ok(CHECK_INTERVAL)
    }

    /// The leader's step.
    async fn write(&mut self) -> Result<Duration, Error> {
        if !self.has_probed {
            self.archive.probe().await?;
            self.has_probed = true;
        }
        self.synchronize(true).await?;
        self.was_leader = true;
        // Writes that were acknowledged before this reading are applied once `catch_up` returns.
        let complete_ms = self.source.clock().wall_ms;
        let Some(open) = self.open.as_mut() else {
            return Ok(WRITE_INTERVAL);
        };
        if !self.source.catch_up().await {
            return Ok(WRITE_INTERVAL);
        }
        if let Relation::Ahead | Relation::Different = relation(&open.head, &*self.source).await {
            self.open = None;
            self.health.update(self.source.clock(), None, false);
            return Err(Error::Conflict);
        }
        let incarnations = self.source.incarnations().await;
        open.claim.add_owners(&incarnations).await?;
        open.add_peer_urls(self.source.peer_urls()).await?;
        open.add_restores(self.source.restores()).await?;
        if self.settings.recipients.is_none() && open.head.base().is_some_and(|base| base.is_encrypted) {
            return Err(plaintext_refusal());
        }
        self.jobs.finish(open, &*self.source);
        let is_current = self.append(complete_ms).await?;
        self.record_health(is_current);
        let Some(open) = &self.open else {
            return Ok(WRITE_INTERVAL);
        };
        self.jobs.start_cleanup(open, &self.source, &self.settings);
        // A snapshot waits for a backlog of changes, without which the revisions before it could not be restored.
        if !is_current && !open.needs_new_span() {
            return Ok(Duration::ZERO);
        }
        self.jobs
            .start_snapshot(open, &self.source, &self.settings, &incarnations);
        Ok(WRITE_INTERVAL)
    }

    /// Archives the next changes, or a heartbeat if one is due. Returns whether no changes are left.
    async fn append(&mut self, complete_ms: u64) -> Result<bool, Error> {
        let Some(open) = self.open.as_mut().filter(|open| !open.needs_new_span()) else {
            return Ok(false);
        };
        let (to, bytes_max) = (open.head.to(), self.settings.object_bytes);
        let revision = self.source.position().revision;
        let Ok(entries) = self.source.changes_after(to, bytes_max).await else {
            if !open.head.skip_to_base() {
                open.is_compacted = true;
                self.source.report(Event::HistoryCompacted { revision: to.revision });
            }
            return Ok(false);
        };
        // The entries also end before a restore, whose state the archive lacks.
        let reached = entries.last().and_then(|entry| entry.place).unwrap_or(to);
        let is_whole =
            entries.iter().map(Message::encoded_len).sum::<usize>() < bytes_max && reached.revision >= revision;
        let clock = self.source.clock();
        let idle = Duration::from_millis(clock.monotonic_ms - open.moved_ms);
        if entries.is_empty() && !open.is_heartbeat_due && idle < HEARTBEAT_INTERVAL {
            return Ok(true);
        }
        let (has_changes, elapsed_ms) = (!entries.is_empty(), open.elapsed_ms(clock.monotonic_ms));
        let recipients = self.settings.recipients.as_ref();
        let append = open.head.append(&open.claim.timeline, entries, recipients, |state| {
            state.complete_ms = if is_whole { complete_ms } else { 0 };
            (state.written_ms, state.elapsed_ms) = (clock.wall_ms, elapsed_ms);
        });
        append.await?;
        (open.moved_ms, open.elapsed_since_ms) = (clock.monotonic_ms, clock.monotonic_ms);
        // An early heartbeat makes the seconds after the last change restorable without waiting for the interval.
        open.is_heartbeat_due = has_changes;
        self.jobs.reset_snapshot_backoff();
        Ok(is_whole)
    }

    fn record_health(&mut self, is_current: bool) {
        let Some(open) = &self.open else { return };
        let restorable = open.head.restorable();
        if restorable.is_some() {
            self.source.release_through(open.head.to().revision);
        }
        self.health.update(self.source.clock(), restorable, is_current);
    }

    /// Brings the cached head up to date with the storage.
    async fn synchronize(&mut self, is_leader: bool) -> Result<(), Error> {
        let now_ms = self.now_ms();
        let known = self.open.as_ref().and_then(Open::base);
        if let Some(open) = &mut self.open {
            let next = open.head.next;
            let is_valid = open.head.refresh(&open.claim.timeline).await?;
            let has_moved = open.head.next != next;
            if has_moved {
                (open.moved_ms, open.is_compacted) = (now_ms, false);
            }
            // Only the writer counts time. Otherwise two members could disagree about the same interval.
            if has_moved || !is_leader || !self.was_leader {
                open.elapsed_since_ms = self.source.clock().monotonic_ms;
            }
            let is_stalled = open.head.defect.is_some() || now_ms - open.moved_ms > STALL_MS;
            // Waiting 1 ms per listed object keeps a stalled follower from listing a long timeline all the time.
            let interval_ms = match (is_leader, self.was_leader) {
                (false, _) if is_stalled => AUDIT_INTERVAL_MS.min(open.head.listed as u64),
                (true, false) => 0,
                _ => AUDIT_INTERVAL_MS,
            };
            let is_dismissed = match self.health.lost_writes_in {
                Some(id) => !self.archive.exists(&names::lost_writes(id)).await?,
                None => false,
            };
            if is_valid && !is_dismissed && now_ms - open.audited_ms < interval_ms {
                return Ok(());
            }
            if !is_valid {
                // The next step reads the head again even if this attempt fails.
                self.open = None;
                self.health.update(self.source.clock(), None, false);
            }
        }
        let current = self.open.as_ref().filter(|_| is_leader && self.was_leader);
        let preferred = current.map(|open| open.claim.timeline.id);
        let mut claims = Claim::list(&self.archive, self.settings.cluster_id).await?;
        claims.sort_by_key(|claim| Some(claim.timeline.id) != preferred);
        let found = self.find(is_leader, &claims, known).await?;
        if let Some((own, _)) = &found {
            self.check_other_timelines(&own.timeline).await?;
        }
        let (previous, now_ms) = (self.open.take(), self.now_ms());
        self.open = found.map(|(claim, head)| {
            let previous = previous.filter(|open| open.claim.timeline.id == claim.timeline.id);
            let unmoved = previous.as_ref().filter(|open| open.head.next == head.next);
            if let Some(defect) = head.defect.clone().filter(|_| is_leader && !head.is_empty()) {
                self.source.report(Event::Damaged(defect));
            }
            Open {
                claim,
                head,
                audited_ms: now_ms,
                moved_ms: unmoved.map_or(now_ms, |open| open.moved_ms),
                elapsed_since_ms: unmoved.map_or(now_ms, |open| open.elapsed_since_ms),
                is_compacted: false,
                is_heartbeat_due: true,
                restored_at: previous.as_ref().map_or(0, |open| open.restored_at),
                peer_urls: previous.map_or_default(|open| open.peer_urls),
            }
        });
        Ok(())
    }

    /// Reports a timeline of another cluster, and one that is marked as holding lost writes. The latter may have another
    /// cluster ID, from before a restore.
    async fn check_other_timelines(&mut self, own: &Timeline) -> Result<(), Error> {
        let mut others = self.archive.timeline_ids().await?;
        others.retain(|id| *id != own.id);
        // Another cluster's unreadable timeline must not stop this one's.
        if let Ok(concurrent) = own.concurrent_timeline(&others).await {
            self.health.shared_with = concurrent;
        }
        for id in others {
            if self.archive.exists(&names::lost_writes(id)).await? {
                if self.health.lost_writes_in.replace(id) != Some(id) {
                    self.source.report(Event::WritesLost { id });
                }
                return Ok(());
            }
        }
        self.health.lost_writes_in = None;
        Ok(())
    }

    /// Marks the first of `claims` that has data, if the leader lacks its end. After a compaction, no member could tell.
    async fn mark_lost_writes(&self, claims: &[Claim]) -> Result<(), Error> {
        for Claim { timeline, .. } in claims {
            let head = Head::read(timeline, None).await?;
            if head.to().revision <= 1 && head.state.journal_digest.is_empty() {
                continue;
            }
            if let Relation::Ahead | Relation::Different = relation(&head, &*self.source).await {
                self.archive
                    .create(&names::lost_writes(timeline.id), "\n".into())
                    .await?;
            }
            break;
        }
        Ok(())
    }

    /// Finds the timeline of this member's history among `claims`, in order. If there is none, a leader creates one.
    /// `known` is the result of an earlier [`Open::base`].
    async fn find(
        &self,
        is_leader: bool,
        claims: &[Claim],
        known: Option<(u64, SnapshotName)>,
    ) -> Result<Option<(Claim, Head)>, Error> {
        let cluster_id = self.settings.cluster_id;
        let incarnations = self.source.incarnations().await;
        for claim in claims {
            let is_owned = claim.is_owned_by(&incarnations);
            if !is_owned && claim.generation.is_some() {
                continue;
            }
            let base = known.filter(|(id, _)| *id == claim.timeline.id).map(|(_, base)| base);
            let head = Head::read(&claim.timeline, base).await?;
            // After this, a head that is ahead of the member cannot be of the member's history.
            if is_leader && !self.source.catch_up().await {
                return Ok(None);
            }
            match relation(&head, &*self.source).await {
                Relation::Same if !is_owned && is_leader => {
                    let claim = Claim::take(claim.timeline.clone(), cluster_id, 0, &incarnations).await?;
                    return Ok(Some((claim, head)));
                }
                Relation::Same => return Ok(Some((claim.clone(), head))),
                Relation::Unknown if is_owned => return Ok(Some((claim.clone(), head))),
                Relation::Ahead if !is_leader => return Ok(Some((claim.clone(), head))),
                Relation::Unknown | Relation::Ahead | Relation::Different => {}
            }
        }
        if !is_leader || !self.source.catch_up().await {
            return Ok(None);
        }
        // A restored or wiped cluster starts a new timeline, with the data that an encrypted one protects.
        if self.settings.recipients.is_none() && self.archive.has_encrypted_timeline().await? {
            return Err(plaintext_refusal());
        }
        self.mark_lost_writes(claims).await?;
        let claim = Claim::create(&self.archive, cluster_id, claims, &incarnations).await?;
        self.source.report(Event::TimelineCreated { id: claim.timeline.id });
        let mut head = Head::read(&claim.timeline, None).await?;
        // An unclaimed directory without snapshots may hold changes of another history.
        (head.state, head.defect) = (ArchiverState::default(), Some("it is new".to_owned()));
        Ok(Some((claim, head)))
    }
}

fn plaintext_refusal() -> Error {
    Error::Key(
        "the archive is encrypted, but this member has no --backup-recipients. Set the flag, or archive to another \
         location"
            .to_owned(),
    )
}
