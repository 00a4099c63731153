//! Turns the time, revision or log index that a user asks for into an exact position of a timeline, or refuses.

use proto::node::{Journal, Place, change_auth::Change};

use crate::{
    Error, Snapshot, Timeline,
    change_object::{self, ChangeObject},
    timeline::{if_intact, partition_point},
};

/// The point in time to restore to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// The end of the archive.
    End,
    /// A time, in Unix milliseconds.
    Time(u64),
    /// The moment at which a revision was created.
    Revision(i64),
    /// A log index. Unlike a revision, it also identifies changes to users, roles, leases and alarms.
    Index(u64),
}

/// A position in a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The revision. It may be in the middle of a log entry.
    pub revision: i64,
    /// Unix time in milliseconds of the last change, or of the snapshot if that is later.
    pub time_ms: u64,
    /// The log index of the last entry to replay.
    pub(crate) index: u64,
    /// The number after the last change object that is needed.
    pub(crate) end: u64,
}

impl Target {
    /// Returns the position of a snapshot.
    pub fn of_snapshot(snapshot: &Snapshot) -> Self {
        Self::at(snapshot.position(), snapshot.time_ms(), snapshot.name.number)
    }

    /// Returns the revision and the log index. Entries that change no key share their revision with an earlier one.
    pub fn position(&self) -> Place {
        Place {
            revision: self.revision,
            index: self.index,
        }
    }

    /// Returns a value that resolves to this position even after the archive has grown.
    pub fn pinned(&self) -> Until {
        if kv::mutants::is("members-restore-a-revision") {
            return Until::Revision(self.revision);
        }
        Until::Index(self.index)
    }

    pub(crate) fn at(position: Place, time_ms: u64, end: u64) -> Self {
        Self {
            revision: position.revision,
            time_ms,
            index: position.index,
            end,
        }
    }
}

impl Timeline {
    /// Returns the position that `until` stands for. Fails with [`Error::Missing`] unless the archive determines it.
    pub async fn resolve(&self, until: Until) -> Result<Target, Error> {
        let snapshots = self.snapshots().await?;
        let Some(newest) = self.search_start(&snapshots, |_| true).await? else {
            let text = format!("{} has no snapshot of cluster {:016x}", self.archive.name(), self.id);
            return Err(Error::Missing(text));
        };
        match until {
            Until::End => self.resolve_end(&snapshots[newest]).await,
            Until::Revision(revision) => self.resolve_revision(&snapshots, revision).await,
            Until::Index(index) => self.resolve_index(&snapshots, index).await,
            Until::Time(time_ms) => self.resolve_time(&snapshots, time_ms).await,
        }
    }

    async fn resolve_end(&self, newest: &Snapshot) -> Result<Target, Error> {
        let mut target = Target::of_snapshot(newest);
        // A listing also finds the objects after a missing one, which then fails the replay.
        let Some(last) = self.list_from(target.end).await?.pop() else {
            return Ok(target);
        };
        let object = self.read(last.number).await.map_err(with_repair_advice)?;
        // A lost snapshot may have been newer than the changes.
        let newest_index = target.index.max(object.complete_index());
        if object.base().is_some_and(|base| base.position.index > newest_index) {
            return Err(gap_after(object.to().revision));
        }
        let state = object.state();
        target.end = last.number + 1;
        if let Some(to) = state.to.filter(|to| to.index > target.index) {
            target = Target::at(to, state.last_change_ms, target.end);
        }
        Ok(target)
    }

    /// Returns a position that has the keys of `revision`. Its users, roles and leases may be those of a later moment.
    pub async fn resolve_keys(&self, revision: i64) -> Result<Target, Error> {
        let snapshots = self.snapshots().await?;
        match snapshots.iter().rfind(|same| same.position().revision == revision) {
            Some(same) => Ok(Target::of_snapshot(same)),
            None => self.resolve(Until::Revision(revision)).await,
        }
    }

    /// Like [`Self::find_revision`], but names a snapshot of the revision if no changes lead to its creation.
    async fn resolve_revision(&self, snapshots: &[Snapshot], revision: i64) -> Result<Target, Error> {
        let found = self.find_revision(snapshots, revision).await;
        let Some(same) = snapshots.iter().find(|same| same.position().revision == revision) else {
            return found;
        };
        if let Some(target) = if_intact(found)?
            && self.is_reachable(&target).await?
        {
            return Ok(target);
        }
        Err(Error::Missing(format!(
            "the archive has revision {revision} only in a snapshot, whose users, roles and leases may have changed \
             after that revision was written. To restore the snapshot, use --log-index {} instead of --revision",
            same.position().index
        )))
    }

    /// Finds the entry that created `revision`.
    async fn find_revision(&self, snapshots: &[Snapshot], revision: i64) -> Result<Target, Error> {
        let start = self.search_start(snapshots, |start| start.position().revision < revision);
        let start = &snapshots[start.await?.ok_or_else(|| starts_after("revision", snapshots))?];
        let (before, object) = self
            .find_object(start.name.number, |to| to.revision >= revision)
            .await?;
        let is_last = object.is_none() && snapshots.iter().all(|other| other.position().revision < revision);
        if let Some(object) = object.filter(|object| object.from().revision < revision) {
            let end = object.piece.number + 1;
            for entry in self.entries(object)? {
                if let Some(position) = entry.place.filter(|position| position.revision >= revision) {
                    let position = Place { revision, ..position };
                    return Ok(Target::at(position, change_object::time_ms(&entry), end));
                }
            }
        }
        self.not_found(start, before, is_last).await
    }

    async fn resolve_index(&self, snapshots: &[Snapshot], index: u64) -> Result<Target, Error> {
        let is_earlier = |start: &Snapshot| start.position().index <= index;
        let latest = snapshots.iter().rfind(|start| is_earlier(start));
        if let Some(same) = latest.filter(|start| start.position().index == index) {
            return Ok(Target::of_snapshot(same));
        }
        let start = self.search_start(snapshots, is_earlier).await?;
        let start = &snapshots[start.ok_or_else(|| starts_after("log index", snapshots))?];
        let (before, object) = self.find_object(start.name.number, |to| to.index >= index).await?;
        let is_last = object.is_none() && snapshots.iter().all(|other| other.position().index < index);
        let Some(object) = object.filter(|object| object.from().index < index) else {
            return self.not_found(start, before, is_last).await;
        };
        let end = object.piece.number + 1;
        for entry in self.entries(object)? {
            if let Some(position) = entry.place.filter(|position| position.index == index) {
                return Ok(Target::at(position, change_object::time_ms(&entry), end));
            }
        }
        Err(Error::Missing(format!(
            "no archived change has the log index {index}. Use an index that a restore has printed"
        )))
    }

    /// Returns the first intact object from `first` on whose end satisfies `is_reached`, after the intact one before it.
    async fn find_object(
        &self,
        first: u64,
        is_reached: impl Fn(Place) -> bool + Copy,
    ) -> Result<(Option<ChangeObject>, Option<ChangeObject>), Error> {
        let ends_earlier = |number| async move {
            let object = if_intact(self.read(number).await)?;
            Ok(object.is_some_and(|object| !is_reached(object.to())))
        };
        // The binary search stops early at a missing or corrupt object, so continue from there one by one.
        let number = partition_point(first, ends_earlier).await?;
        let (mut objects, mut before) = (self.objects_from(number.saturating_sub(1).max(first)), None);
        loop {
            match objects.next_intact().await? {
                Some(object) if !is_reached(object.to()) => before = Some(object),
                found => return Ok((before, found)),
            }
        }
    }

    /// Fails with the reason why nothing continues `before`, the last intact object after `start`.
    async fn not_found(&self, start: &Snapshot, before: Option<ChangeObject>, is_last: bool) -> Result<Target, Error> {
        let (number, revision) = before.map_or((start.name.number, 0), |before| {
            (before.piece.number + 1, before.to().revision)
        });
        let reached = revision.max(start.position().revision);
        Err(match self.read(number).await {
            Err(Error::Missing(_)) if is_last => Error::Missing(format!(
                "the archive ends at revision {reached}. `dipperctl snapshot list` shows what can be restored"
            )),
            Ok(_) | Err(Error::Missing(_)) => gap_after(reached),
            Err(error) => with_repair_advice(error),
        })
    }

    /// Returns the log index of the last change after `target` that created no revision, if one follows it directly.
    pub async fn last_index_of_revision(&self, target: &Target) -> Result<Option<u64>, Error> {
        let revision = target.revision;
        let first = target.end.saturating_sub(1).max(1);
        let (before, object) = self.find_object(first, |to| to.revision > revision).await?;
        let mut positions: Vec<Place> = before.iter().map(ChangeObject::to).collect();
        if let Some(object) = object {
            positions.extend(self.entries(object)?.iter().filter_map(|entry| entry.place));
        }
        let last = positions.iter().rfind(|position| position.revision == revision);
        Ok(last.map(|last| last.index).filter(|index| *index > target.index))
    }

    /// Returns whether the archive shows that authentication was enabled at any time after `target`. Reads the later
    /// changes until one does.
    pub async fn has_auth_after(&self, target: &Target) -> Result<bool, Error> {
        let is_later = |position: Place| position.index > target.index || position.revision > target.revision;
        let mut objects = self.objects_from(target.end.saturating_sub(1).max(1));
        while let Some(object) = objects.next_intact().await? {
            if !is_later(object.to()) {
                continue;
            }
            let entries = self.entries(object)?;
            let later = entries.iter().filter(|entry| entry.place.is_some_and(is_later));
            if later.filter_map(|entry| entry.journal.as_ref()).any(shows_auth) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the snapshots to restore `target` from, best first, each with the target to replay to. The later ones
    /// are fallbacks for the case that the first is damaged.
    pub(crate) async fn routes(&self, target: &Target) -> Result<Vec<(Snapshot, Target)>, Error> {
        let is_base = |base: &Snapshot| {
            let Place { revision, index } = base.position();
            base.name.number <= target.end && index <= target.index && revision <= target.revision
        };
        let (mut bases, mut substitutes): (Vec<_>, Vec<_>) = self.snapshots().await?.into_iter().partition(is_base);
        // A snapshot of the same position may have a later number than the changes that lead to it.
        substitutes.retain(|later| later.position() == target.position());
        bases.reverse();
        let mut routes = Vec::new();
        for base in &bases {
            // A deposed leader may have left a snapshot that no object continues.
            if !routes.is_empty() || base.position().index == target.index || self.is_continued(base).await? {
                routes.push((base.clone(), *target));
            }
        }
        if substitutes.is_empty() && routes.is_empty() {
            // The replay reports why.
            routes.extend(bases.into_iter().take(1).map(|base| (base, *target)));
        }
        // A replay starts only after the import, when it is too late to choose a substitute, so check it now.
        if !substitutes.is_empty() {
            if let Some((base, _)) = routes.first()
                && !self.is_replayable(base, target).await?
            {
                routes.clear();
            }
            let substitutes = substitutes
                .iter()
                .map(|later| (later.clone(), Target::of_snapshot(later)));
            let after_first = routes.len().min(1);
            routes.splice(after_first..after_first, substitutes);
        }
        Ok(routes)
    }

    /// Returns whether the changes that lead to `target` from its best snapshot can be read.
    pub(crate) async fn is_reachable(&self, target: &Target) -> Result<bool, Error> {
        match self.routes(target).await?.first() {
            Some((base, end)) => self.is_replayable(base, end).await,
            None => Ok(false),
        }
    }

    /// Returns whether all changes from `base` up to `target` can be read.
    pub(crate) async fn is_replayable(&self, base: &Snapshot, target: &Target) -> Result<bool, Error> {
        let mut changes = self.changes(base, *target);
        loop {
            match changes.next().await {
                Ok(Some(_)) => {}
                Ok(None) => return Ok(true),
                Err(Error::Missing(_) | Error::Corrupt(_) | Error::Key(_)) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }
}

/// Returns whether an entry enables authentication, or has a user as its author. The latter reveals an `auth enable` that
/// lies in a gap.
fn shows_auth(journal: &Journal) -> bool {
    let mut changes = journal.users.iter();
    changes.any(|auth| matches!(auth.change, Some(Change::Enable(_))))
        || journal.authors.iter().any(|author| !author.user.is_empty())
}

/// Returns the error for a time, revision or log index that precedes all `snapshots`, of which there is at least one.
pub fn starts_after(requested: &str, snapshots: &[Snapshot]) -> Error {
    let first = snapshots[0].position().revision;
    Error::Missing(format!(
        "the archive starts after the requested {requested}, at revision {first}. `dipperctl snapshot list` shows what \
         can be restored"
    ))
}

/// Adds the next step to the error for a corrupt object that a restore needs.
pub fn with_repair_advice(error: Error) -> Error {
    let Error::Corrupt(why) = error else { return error };
    Error::Corrupt(format!(
        "{why}. Replace it with an intact copy, or choose a point that does not need it: `dipperctl snapshot list` and \
         `dipperctl snapshot verify` show the gaps"
    ))
}

/// Returns the error for a target that lies in or behind a gap.
pub fn gap_after(revision: i64) -> Error {
    Error::Missing(format!(
        "the archive has a gap after revision {revision}. Choose a time or a revision that `dipperctl snapshot list` \
         shows. If it does not show this gap, `dipperctl snapshot verify` does"
    ))
}
