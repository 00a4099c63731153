//! Verifies a timeline by restoring all of it in one pass: imports each snapshot, replays the changes up to the next one,
//! and compares the two states. It then finishes the restore of each replayed state, and opens the result.
//!
//! Without a private key, the same pass verifies the checksums of what is encrypted, and follows only the positions.
//!
//! | finding | result |
//! |---|---|
//! | one skipped number before an object without a predecessor | a gap, which the archiver marked |
//! | an object or snapshot that is missing after the retention expired it | at most a gap |
//! | any other missing or corrupt object or snapshot, states that differ, or one that does not open | a problem |

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
};

use kv::{Store, StoreOptions, engine::Engine};
use proto::node::{ArchivedEntry, Membership, Place};

use crate::{
    Error, OnProgress, Progress, Snapshot, Timeline, Until,
    change_object::{self, ChangeObject, Link},
    names::SnapshotName,
    objects::Found,
};

/// The revision bump of the trial restores.
const REVISION_BUMP: i64 = 1_000_000_000;

/// The part of a timeline to verify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Every snapshot and change object.
    All,
    /// The snapshot and the change objects that a restore of the newest state reads.
    Latest,
}

/// The result of [`Timeline::verify`].
#[derive(Clone, Debug, Default)]
pub struct Verification {
    /// Number of intact snapshots.
    pub snapshots: usize,
    /// Number of those snapshots that are encrypted.
    pub encrypted_snapshots: usize,
    /// The revisions on both sides of each range that cannot be restored.
    pub gaps: Vec<(i64, i64)>,
    /// A description of everything that is lost or damaged.
    pub problems: Vec<String>,
    /// A description of each check that needs a private key, and was left out.
    pub unchecked: Vec<String>,
    /// The newest revision that was restored, or that intact encrypted objects lead to.
    pub revision: i64,
    /// The newest time that can be restored, in Unix milliseconds; 0 if none can.
    pub time_ms: u64,
}

/// A restored state.
struct Restored<E: Engine, G> {
    /// The store, and the guard that keeps its files. `None` if a part of the state could not be decrypted.
    content: Option<(Store<E>, G)>,
    /// The position of the last snapshot or entry.
    position: Place,
    /// The log index up to which no change is missing from the state.
    complete_index: u64,
    /// The time of the snapshot that it started from.
    snapshot_ms: u64,
}

struct Pass<'a, E: Engine, G> {
    timeline: &'a Timeline,
    scratch: &'a Path,
    new_engine: &'a mut dyn FnMut() -> Result<(E, G), Error>,
    progress: OnProgress<'a>,
    /// The snapshots that are still to be imported, and the number of all.
    pending: VecDeque<Snapshot>,
    total: usize,
    state: Option<Restored<E, G>>,
    /// Whether the objects that are being read continue `state`.
    is_continuous: bool,
    /// The number of the next object if none is skipped, and the object before that.
    previous: Option<(u64, Link)>,
    /// Things that are missing, with the [`SnapshotName::order`] that decides whether they have expired.
    losses: Vec<((u64, u64), String)>,
    /// The snapshots that objects name as their base.
    bases: BTreeMap<(u64, u64), SnapshotName>,
    /// The sizes of snapshots that the objects record, by file name.
    base_bytes: BTreeMap<String, u64>,
    undecrypted: Undecrypted,
    result: Verification,
}

/// The encrypted parts of a timeline that is verified without a private key.
#[derive(Default)]
struct Undecrypted {
    snapshots: usize,
    objects: usize,
    without_checksum: Vec<Snapshot>,
}

/// The changes of one object.
enum Changes {
    Entries(Vec<ArchivedEntry>),
    /// Only the position at which they end is known.
    Encrypted(Place),
}

impl Timeline {
    /// Restores the timeline into engines from `new_engine`, of which at most two exist at a time. Each comes with a
    /// guard for its files. Fails only if the storage, a key or the scratch space does.
    pub async fn verify<E: Engine, G>(
        &self,
        scope: Scope,
        (scratch, mut new_engine): (&Path, impl FnMut() -> Result<(E, G), Error>),
        progress: OnProgress<'_>,
    ) -> Result<Verification, Error> {
        // A live archive keeps growing. Listing the snapshots afterwards finds all that the objects up to `last` need.
        let probed = self.probe_last(&self.snapshots().await?).await?.pop();
        let probed = probed.map_or(0, |last| last.number);
        let last = self.list_from(probed).await?.pop().map_or(probed, |last| last.number);
        let mut snapshots = self.snapshots().await?;
        let (mut result, mut start) = (Verification::default(), (1, 0));
        let mut newest_base = snapshots.last().cloned();
        match self.resolve(Until::End).await {
            Ok(end) => newest_base = self.routes(&end).await?.into_iter().next().map(|(base, _)| base),
            Err(error @ (Error::Missing(_) | Error::Corrupt(_))) => result.problems.push(error.to_string()),
            Err(error) => return Err(error),
        }
        if let (Scope::Latest, Some(base)) = (scope, newest_base) {
            start = base.name.order();
            snapshots.retain(|snapshot| snapshot.name.order() >= start);
        }
        let mut pass = Pass {
            timeline: self,
            scratch,
            new_engine: &mut new_engine,
            progress,
            pending: snapshots.iter().cloned().collect(),
            total: snapshots.len(),
            state: None,
            is_continuous: false,
            previous: None,
            losses: Vec::new(),
            bases: BTreeMap::new(),
            base_bytes: BTreeMap::new(),
            undecrypted: Undecrypted::default(),
            result,
        };
        pass.read_objects(start.0..last + 1).await?;
        while !pass.pending.is_empty() {
            pass.is_continuous |= pass.import_next().await?;
        }
        let is_listed = |base: &SnapshotName| snapshots.iter().any(|snapshot| snapshot.name == *base);
        pass.bases.retain(|_, base| !is_listed(base));
        // Read last, because the retention may have run during the pass.
        Ok(pass.finish(self.expired_before().await?.max(start)))
    }
}

impl<E: Engine, G> Pass<'_, E, G> {
    async fn read_objects(&mut self, numbers: Range<u64>) -> Result<(), Error> {
        let first_needed = self.pending.front().map_or(u64::MAX, |first| first.name.number);
        let last_start = self.pending.back().map_or(0, |last| last.name.number);
        let (mut objects, mut number) = (self.timeline.objects_from(numbers.start), numbers.start);
        let (mut hole, mut first_found, mut without_snapshot) = (0..0, None, None);
        while number < numbers.end {
            let found = match objects.next().await? {
                Some(Found::Missing(missing)) => {
                    number = missing.end;
                    // The retention of an earlier release leaves no marker for what preceded the first snapshot.
                    let start = first_found.map_or(missing.start.max(first_needed), |_| missing.start);
                    hole = start..missing.end;
                    continue;
                }
                Some(found) => found,
                None => break,
            };
            let first_found = *first_found.get_or_insert(number);
            let is_span_start = matches!(&found, Found::Intact(object) if object.piece.before.is_empty());
            if !(is_span_start && hole.end.checked_sub(hole.start) == Some(1)) {
                self.lose_objects(hole);
            }
            (number, hole) = (number + 1, 0..0);
            match found {
                Found::Intact(object) => {
                    // The first objects after a snapshot name the one before it, which may have expired.
                    let base = object.base().filter(|base| base.number >= first_found);
                    self.bases.extend(base.map(|base| (base.order(), base)));
                    if let Some(base) = object.piece.state.as_ref().and_then(|state| state.base.as_ref()) {
                        self.base_bytes.insert(base.file_name.clone(), base.bytes);
                    }
                    if object.piece.state.is_some() && object.piece.number < first_needed {
                        without_snapshot.get_or_insert(object.from().revision);
                    }
                    self.visit(*object).await?;
                }
                Found::Corrupt(error) => self.add_problem(error.to_string()),
                Found::Missing(_) => unreachable!("handled above"),
            }
        }
        if let Some(revision) = without_snapshot {
            let text = format!("the snapshot at revision {revision} is missing");
            self.losses.push(((first_needed - 1, u64::MAX), text));
        }
        // A snapshot that starts a span skips one number.
        let number = first_found.map_or(first_needed, |_| number);
        if last_start > number.saturating_add(1) {
            self.lose_objects(number..last_start);
        }
        Ok(())
    }

    fn lose_objects(&mut self, numbers: Range<u64>) {
        if numbers.is_empty() || kv::mutants::is("lost-objects-are-gaps") {
            return;
        }
        let (first, last) = (numbers.start, numbers.end - 1);
        let text = if first == last {
            format!("the change object {first} is missing")
        } else {
            format!("the change objects {first} to {last} are missing")
        };
        self.losses.push(((last, u64::MAX), text));
    }

    fn add_problem(&mut self, text: String) {
        if !self.result.problems.iter().any(|known| known.starts_with(&text)) {
            self.result.problems.push(text);
        }
    }

    /// Imports the snapshots that lie before or within an object, and replays its changes.
    async fn visit(&mut self, object: ChangeObject) -> Result<(), Error> {
        let (number, from) = (object.piece.number, object.from());
        let previous = self.previous.replace((number + 1, object.link()));
        self.is_continuous &= match previous.filter(|(next, _)| *next == number) {
            Some((_, link)) if object.follows(&link) => true,
            Some(_) => {
                self.add_problem(format!(
                    "the change object {number} does not continue the one before it"
                ));
                false
            }
            None => self.state.as_ref().is_some_and(|state| object.resumes(state.position)),
        };
        let mut is_resumed = false;
        while let Some(next) = self.pending.front().map(|next| next.name)
            && next.number <= number
            && (next.position.index <= from.index || (!self.is_continuous && next.number < number))
        {
            if self.import_next().await? {
                is_resumed = next.position.index >= from.index;
            }
        }
        self.is_continuous |= is_resumed;
        // A snapshot may be newer than the first objects that continue it, unless it started their span.
        let has_snapshot = self.pending.front().is_some_and(|next| next.name.number <= number);
        let is_orphan = object.piece.state.is_some() && object.piece.before.is_empty() && !self.is_continuous;
        if is_orphan && has_snapshot && self.result.problems.is_empty() {
            let text = format!("the snapshot at revision {} is missing", from.revision);
            self.losses.push(((number, from.index), text));
        }
        let (complete_index, newest_ms) = (object.complete_index(), change_object::newest_ms(&object.state()));
        let changes = if !object.piece.encrypted.is_empty() && self.timeline.identities.is_empty() {
            self.undecrypted.objects += 1;
            Ok(Changes::Encrypted(object.to()))
        } else {
            self.timeline.entries(object).map(Changes::Entries)
        };
        match changes {
            Ok(changes) => self.replay(&changes, number).await?,
            Err(error @ Error::Corrupt(_)) => self.break_off(&error),
            Err(error) => return Err(error),
        }
        if let Some(state) = self.state.as_mut().filter(|_| self.is_continuous) {
            state.complete_index = state.complete_index.max(complete_index);
            self.result.time_ms = newest_ms.max(state.snapshot_ms);
        }
        Ok(())
    }

    /// Replays the entries of object `number`, and pauses at the position of each snapshot.
    async fn replay(&mut self, changes: &Changes, number: u64) -> Result<(), Error> {
        let mut entries: &[ArchivedEntry] = match changes {
            Changes::Entries(entries) => entries,
            Changes::Encrypted(end) => &[ArchivedEntry {
                place: Some(*end),
                ..ArchivedEntry::default()
            }],
        };
        let index = |entry: &ArchivedEntry| entry.place.unwrap_or_default().index;
        loop {
            let next = self.pending.front().filter(|next| next.name.number <= number);
            let pause = next.map_or(u64::MAX, |next| next.position().index);
            let (before, after) = entries.split_at(entries.partition_point(|entry| index(entry) <= pause));
            if let Some(state) = self.state.as_mut().filter(|_| self.is_continuous) {
                let new = &before[before.partition_point(|entry| index(entry) <= state.position.index)..];
                if let Some(position) = new.last().and_then(|entry| entry.place) {
                    if matches!(changes, Changes::Encrypted(_)) {
                        state.content = None;
                    }
                    let content = state.content.as_mut();
                    match content.map_or(Ok(()), |(store, _)| store.replay(new, position.revision)) {
                        Ok(()) => (state.position, state.complete_index) = (position, position.index),
                        Err(error) => self.break_off(&error.into()),
                    }
                    (self.progress)(Progress::Replayed(position.revision));
                }
            }
            if after.is_empty() {
                return Ok(());
            }
            if let Some(state) = self.state.as_mut().filter(|_| self.is_continuous) {
                state.complete_index = state.complete_index.max(pause);
            }
            self.is_continuous |= self.import_next().await?;
            entries = after;
        }
    }

    fn break_off(&mut self, error: &Error) {
        self.add_problem(error.to_string());
        self.is_continuous = false;
    }

    /// Imports the next snapshot, compares it with the replayed state if that has reached it, and continues from it.
    /// Returns whether it has replaced the state.
    async fn import_next(&mut self) -> Result<bool, Error> {
        let snapshot = self.pending.pop_front().expect("the caller has seen a snapshot");
        (self.progress)(Progress::Verifying(self.total - self.pending.len(), self.total));
        let content = if snapshot.is_encrypted() && self.timeline.identities.is_empty() {
            self.timeline.verify_ciphertext(&snapshot).await.map(|has_checksum| {
                self.undecrypted.snapshots += 1;
                if !has_checksum {
                    self.undecrypted.without_checksum.push(snapshot.clone());
                }
                None
            })
        } else {
            let (engine, guard) = (self.new_engine)()?;
            let fetched = self
                .timeline
                .fetch_snapshot(&snapshot, self.scratch, self.progress)
                .await;
            let store = fetched.and_then(|fetched| fetched.import(engine, self.progress));
            store.map(|store| Some((store, guard)))
        };
        let content = match content {
            Ok(content) => content,
            // The replayed state stays, as in a restore.
            Err(error @ Error::Corrupt(_)) => {
                self.add_problem(error.to_string());
                return Ok(false);
            }
            Err(error @ Error::Missing(_)) => {
                self.losses.push((snapshot.name.order(), error.to_string()));
                return Ok(false);
            }
            Err(error) => return Err(error),
        };
        let position = snapshot.position();
        let restored = Restored {
            content,
            position,
            complete_index: position.index,
            snapshot_ms: snapshot.time_ms(),
        };
        self.result.snapshots += 1;
        self.result.encrypted_snapshots += usize::from(snapshot.is_encrypted());
        match &self.state {
            // Two leaders can write snapshots in an order other than that of their positions.
            Some(state) if self.is_continuous && state.position.index > position.index => return Ok(false),
            Some(state) if (state.position.index..=state.complete_index).contains(&position.index) => {
                if let (Some((replayed, _)), Some((imported, _))) = (&state.content, &restored.content)
                    && !replayed.view().has_same_content(&imported.view())
                {
                    self.add_problem(format!(
                        "the snapshot {} differs from the result of replaying the changes up to revision {}",
                        snapshot.file_name(),
                        position.revision
                    ));
                }
            }
            Some(state) if !self.is_continuous || state.position.revision != position.revision => {
                self.result.gaps.push((state.position.revision, position.revision));
            }
            _ => {}
        }
        self.result.time_ms = self.result.time_ms.max(snapshot.time_ms());
        self.finish_restore();
        self.state = Some(restored);
        Ok(true)
    }

    /// Checks that a member can start with the state, and discards it.
    fn finish_restore(&mut self) {
        let Some(state) = self.state.take() else { return };
        if let Some((store, _guard)) = state.content
            && !can_start(store)
        {
            let revision = state.position.revision;
            self.add_problem(format!("a member that is restored to revision {revision} cannot start"));
        }
    }

    /// Returns the result, without the losses that precede `needed_from`.
    fn finish(mut self, needed_from: (u64, u64)) -> Verification {
        for (order, base) in std::mem::take(&mut self.bases) {
            let text = format!("the snapshot at revision {} is missing", base.position.revision);
            self.losses.push((order, text));
        }
        for (order, text) in std::mem::take(&mut self.losses) {
            if order >= needed_from {
                self.add_problem(text);
            }
        }
        match self.state.as_ref().map(|state| state.position.revision) {
            Some(revision) if self.is_continuous => self.result.revision = revision,
            Some(revision) => {
                self.result.revision = revision;
                self.add_problem(format!("the changes after revision {revision} cannot be restored"));
            }
            None => self.add_problem("no snapshot is intact".to_owned()),
        }
        self.finish_restore();
        self.report_undecrypted();
        self.result
    }

    fn report_undecrypted(&mut self) {
        let Undecrypted {
            snapshots,
            objects,
            without_checksum,
        } = std::mem::take(&mut self.undecrypted);
        if snapshots + objects > 0 {
            self.result.unchecked.push(format!(
                "whether the encrypted snapshots ({snapshots}) and change objects ({objects}) decrypt and restore"
            ));
        }
        for snapshot in without_checksum {
            let (name, bytes) = (snapshot.file_name(), snapshot.bytes());
            if let Some(recorded) = self.base_bytes.get(name).copied().filter(|recorded| *recorded != bytes) {
                self.add_problem(format!("the snapshot {name} has {bytes} bytes instead of {recorded}"));
            }
            let text = format!("whether the snapshot {name} is intact, because it has no stored checksum");
            self.result.unchecked.push(text);
        }
    }
}

/// Takes a restored state through the last steps of a restore and the first start of a member.
pub fn can_start<E: Engine>(store: Store<E>) -> bool {
    let (engine, membership) = (store.engine().clone(), Membership::clone(store.membership()));
    let start = || {
        store.finish_restore(REVISION_BUMP, |_| membership);
        Store::open(engine.clone(), StoreOptions::default()).flush();
        Store::open(engine, StoreOptions::default());
    };
    // A store reports damage by a panic, which prints the reason.
    catch_unwind(AssertUnwindSafe(start)).is_ok()
}
