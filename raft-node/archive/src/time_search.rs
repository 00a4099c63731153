//! Finds the position that was current at a given time, or refuses if the clocks leave it in doubt.
//!
//! Entries, heartbeats and snapshots carry timestamps by the members' clocks. The storage's modification time of each
//! object is a second opinion. The search reads timestamps in the order of the history:
//!
//! ```text
//!   timestamps   11:58   11:59   13:01   13:02   12:03   12:04      13:01 and 13:02 are later than their object
//!   12:00        before  before  doubt   doubt   after              refused: it may be any of three positions
//!   12:03:30     before  before  doubt   doubt   before  after      exact: everything before 12:03 precedes it too
//! ```
//! A gap also leaves doubt, and so does the end of the archive: more may have happened afterwards.
//!
//! A copy of the archive may have reset the modification times. Then the timestamps are compared only with each other.

use crate::{
    Error, Snapshot, Target, Timeline,
    change_object::{self, ChangeObject, Link},
    names,
    target::{gap_after, starts_after},
    timeline::{if_intact, partition_point, stored_ms},
};

/// Largest difference between a member's clock and the storage's that counts as agreement. It includes the upload.
pub const SKEW_MAX_MS: u64 = 60_000;
/// Largest step backwards between consecutive timestamps that is not a sign of a wrong clock.
const STEP_BACK_MAX_MS: u64 = 1_000;
/// S3 truncates modification times to seconds.
const STORED_PRECISION_MS: u64 = 1_000;

/// Largest amount by which the modification times of an original timeline may span less than its `elapsed_ms`, in
/// addition to a drift of 0.1%.
const SPAN_SLACK_MS: u64 = 2 * STORED_PRECISION_MS;

/// When an object was written, by both clocks.
#[derive(Clone, Copy)]
#[expect(clippy::struct_field_names, reason = "the suffix is the unit")]
struct Written {
    /// By the writer's clock; 0 if unknown.
    writer_ms: u64,
    stored_ms: u64,
    /// The timeline's `elapsed_ms`; 0 if unknown.
    elapsed_ms: u64,
}

impl Written {
    fn of_snapshot(snapshot: &Snapshot) -> Self {
        Self {
            writer_ms: snapshot.time_ms(),
            stored_ms: snapshot.stored_ms,
            elapsed_ms: snapshot.name.elapsed_ms,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Doubt {
    Clock,
    Gap,
}

struct Search {
    time_ms: u64,
    /// Whether the timeline was in this storage at the time, so that no later copy has reset its modification times.
    has_storage_times: bool,
    /// When the timeline was claimed, by the storage's clock.
    claimed_ms: Option<u64>,
    /// If a copy has reset the modification times: an upper bound for all timestamps, which replaces those times.
    copied_ms: Option<u64>,
    /// The last position that is known to precede the time.
    found: Target,
    /// A lower bound for the real time of everything that follows.
    floor_ms: u64,
    /// Why changes after `found` may precede the time as well.
    doubt: Option<Doubt>,
    /// Whether a reliable timestamp after the time has been seen.
    is_done: bool,
}

impl Search {
    fn is_stored_before(&self, stored_ms: u64) -> bool {
        self.copied_ms.is_none() && stored_ms + STORED_PRECISION_MS <= self.time_ms
    }

    /// Returns whether an object has its original modification time. A copy takes less time than the timeline did.
    fn is_original(&self, written: Written) -> bool {
        let took_as_long = |claimed_ms| claimed_ms + written.elapsed_ms <= written.stored_ms + SKEW_MAX_MS;
        self.copied_ms.is_none()
            && (self.has_storage_times || (written.elapsed_ms > 0 && self.claimed_ms.is_some_and(took_as_long)))
    }

    /// Returns whether the time is exactly that of the last timestamp, so that a gap after it leaves no doubt.
    fn is_at_timestamp(&self) -> bool {
        self.doubt.is_none() && self.floor_ms == self.time_ms
    }

    fn is_writer_behind(&self, written: Written) -> bool {
        self.is_original(written) && written.writer_ms > 0 && written.writer_ms + SKEW_MAX_MS < written.stored_ms
    }

    /// Returns whether a timestamp agrees with the storage's clock and with the timestamps before it.
    fn is_reliable(&self, stamp_ms: u64, written: Written) -> bool {
        stamp_ms > 0
            && !self.is_writer_behind(written)
            && stamp_ms <= self.copied_ms.unwrap_or(written.stored_ms) + SKEW_MAX_MS
            && stamp_ms + STEP_BACK_MAX_MS >= self.floor_ms
    }

    /// Considers that the history was at `at` at `stamp_ms`.
    fn visit(&mut self, at: Target, stamp_ms: u64, written: Written) {
        if self.is_done {
            return;
        }
        let is_reliable = self.is_reliable(stamp_ms, written);
        if is_reliable && stamp_ms > self.time_ms {
            self.is_done = true;
        } else if stamp_ms <= self.time_ms && (is_reliable || self.is_stored_before(written.stored_ms)) {
            // Objects may repeat changes that the snapshot before them already has.
            if at.index > self.found.index {
                self.found = at;
            }
            self.doubt = None;
            if is_reliable {
                self.floor_ms = self.floor_ms.max(stamp_ms);
            } else if self.is_writer_behind(written) {
                self.floor_ms = self.floor_ms.max(written.stored_ms - SKEW_MAX_MS);
            }
        } else if at.index > self.found.index {
            self.doubt.get_or_insert(Doubt::Clock);
        }
    }

    fn visit_snapshot(&mut self, snapshot: &Snapshot) {
        let written = Written::of_snapshot(snapshot);
        self.visit(Target::of_snapshot(snapshot), snapshot.time_ms(), written);
        if self.doubt.is_none() && !self.is_done {
            // In the first archive format, a wiped cluster continues the timeline with lower indexes.
            self.found = Target::of_snapshot(snapshot);
        }
        // The changes after a snapshot cannot be older than it, whatever its own timestamp says.
        if let Some(claimed_ms) = self.claimed_ms.filter(|_| self.is_original(written)) {
            let started_ms = written.stored_ms.min(claimed_ms + written.elapsed_ms);
            self.floor_ms = self.floor_ms.max(started_ms.saturating_sub(SKEW_MAX_MS));
        }
    }

    fn visit_object(&mut self, timeline: &Timeline, object: ChangeObject, stored_ms: u64) -> Result<(), Error> {
        let (state, end) = (object.state(), object.piece.number + 1);
        let written = Written {
            writer_ms: state.written_ms,
            stored_ms,
            elapsed_ms: state.elapsed_ms,
        };
        if object.from().index > self.found.index {
            self.doubt.get_or_insert(Doubt::Gap);
        }
        for entry in timeline.entries(object)? {
            let stamp_ms = change_object::time_ms(&entry);
            self.visit(
                Target::at(entry.place.unwrap_or_default(), stamp_ms, end),
                stamp_ms,
                written,
            );
        }
        if state.complete_ms > 0 {
            let at = Target::at(state.to.unwrap_or_default(), state.last_change_ms, end);
            self.visit(at, state.complete_ms, written);
        }
        Ok(())
    }

    fn refusal(&self) -> Error {
        let revision = self.found.revision;
        if self.doubt == Some(Doubt::Gap) {
            return gap_after(revision);
        }
        Error::Missing(format!(
            "the clock of a member or of the storage was wrong around that time, so it does not identify a revision. \
             Revision {revision} is the last one that is known to be earlier; choose one with --revision"
        ))
    }
}

impl Timeline {
    /// Returns the position that was current at `time_ms`. `snapshots` is not empty.
    pub(crate) async fn resolve_time(&self, snapshots: &[Snapshot], time_ms: u64) -> Result<Target, Error> {
        let (mut search, number) = self.start_search(snapshots, time_ms).await?;
        let searched = self.search_from(&mut search, snapshots, number).await;
        // A snapshot is the state at its own time, even if no change object leads to it.
        let is_exact =
            |same: &&Snapshot| same.time_ms() == time_ms && search.is_reliable(time_ms, Written::of_snapshot(same));
        let found = match (searched, snapshots.iter().rfind(is_exact)) {
            (Err(Error::Missing(_)), Some(same)) => return Ok(Target::of_snapshot(same)),
            (searched, _) => searched?,
        };
        // The search starts before a snapshot that was still being stored at the time. If that snapshot follows the last
        // change that was found, it has the same state, and does not need the objects before it.
        let is_same = |same: &&Snapshot| {
            let position = same.position();
            position.revision == found.revision
                && position.index > found.index
                && same.time_ms() <= time_ms
                && search.is_reliable(same.time_ms(), Written::of_snapshot(same))
        };
        match snapshots.iter().rfind(is_same) {
            Some(same) if !self.is_reachable(&found).await? => Ok(Target::of_snapshot(same)),
            _ => Ok(found),
        }
    }

    /// Reads the objects from `number` on, until their timestamps decide the search.
    async fn search_from(&self, search: &mut Search, snapshots: &[Snapshot], mut number: u64) -> Result<Target, Error> {
        let time_ms = search.time_ms;
        let mut previous: Option<Link> = None;
        let mut unvisited = snapshots.iter();
        while !search.is_done {
            let stored = self.head(number).await?.as_ref().map(stored_ms);
            let object = match stored {
                Some(_) => if_intact(self.read(number).await)?,
                None => None,
            };
            let (Some(object), Some(stored_ms)) = (object, stored) else {
                if search.is_at_timestamp() {
                    break;
                }
                // The lost objects may have been heartbeats, or repeated what the snapshot has.
                let reached = previous.as_ref().map(Link::to);
                let reached = reached.filter(|to| to.index > search.found.index);
                if let Some(next) = self.first_intact(number + 1).await?
                    && next.resumes(reached.unwrap_or(search.found.position()))
                {
                    (number, previous) = (next.piece.number, None);
                    continue;
                }
                // Snapshots share a number if no object could be written between them.
                let current = (number, search.found.index);
                let Some(next) = unvisited.find(|next| (next.name.number, next.position().index) > current) else {
                    return Err(self.end_of_search(search, number).await?);
                };
                search.doubt = Some(Doubt::Gap);
                search.visit_snapshot(next);
                (number, previous) = (next.name.number, None);
                continue;
            };
            // The object continues a later snapshot with the same number.
            if object.from().index > search.found.index {
                if search.is_at_timestamp() {
                    break;
                }
                // The time may lie between that snapshot and the object's first timestamp.
                let is_continued = |start: &&Snapshot| start.name.number == number && start.position() == object.from();
                if let Some(start) = snapshots.iter().find(is_continued)
                    && start.time_ms() <= time_ms
                {
                    search.doubt.get_or_insert(Doubt::Gap);
                    search.visit_snapshot(start);
                }
            }
            if previous
                .replace(object.link())
                .is_some_and(|link| !object.follows(&link))
            {
                search.doubt = Some(Doubt::Gap);
            }
            search.visit_object(self, object, stored_ms)?;
            // Giving up early is safe, and spares reading everything that a wrong clock has stamped.
            if search.doubt.is_some()
                && search.has_storage_times
                && stored_ms > time_ms.saturating_add(60 * SKEW_MAX_MS)
            {
                break;
            }
            number += 1;
        }
        if search.doubt.is_some() {
            return Err(search.refusal());
        }
        Ok(search.found)
    }

    /// Starts at a position that precedes the time. Also returns the number of the first object to read.
    async fn start_search(&self, snapshots: &[Snapshot], time_ms: u64) -> Result<(Search, u64), Error> {
        let claim = self.archive.head(&names::claim(self.id)).await?;
        let claimed_ms = claim.as_ref().map(stored_ms);
        let first_stored_ms = claimed_ms.unwrap_or(u64::MAX).min(snapshots[0].stored_ms);
        let copied_ms = self.copied_ms(snapshots, claimed_ms).await?;
        let mut search = Search {
            time_ms,
            copied_ms,
            has_storage_times: copied_ms.is_none() && first_stored_ms <= time_ms.saturating_add(SKEW_MAX_MS),
            claimed_ms,
            found: Target::of_snapshot(&snapshots[0]),
            floor_ms: 0,
            doubt: Some(Doubt::Clock),
            is_done: false,
        };
        let by_both_clocks = |start: &&Snapshot| start.time_ms() <= time_ms && search.is_stored_before(start.stored_ms);
        let start = snapshots.iter().rfind(by_both_clocks).or_else(|| {
            // Going back one more snapshot reveals whether the clock was behind during the last one.
            let earlier = snapshots.iter().take_while(|start| start.time_ms() <= time_ms).count();
            let first_if_stored_before = search.is_stored_before(snapshots[0].stored_ms).then_some(0);
            let position = earlier.checked_sub(1).or(first_if_stored_before)?;
            Some(&snapshots[position.saturating_sub(1)])
        });
        let start = start.ok_or_else(|| starts_after("time", snapshots))?;
        let position = self.search_start(snapshots, |other| other.path == start.path).await?;
        let start = position.map_or(start, |position| &snapshots[position]);
        search.found = Target::of_snapshot(start);
        search.visit_snapshot(start);
        let is_earlier = |number| async move {
            let object = self.head(number).await?;
            let object = object.filter(|_| copied_ms.is_none());
            Ok(object.is_some_and(|object| stored_ms(&object) + SKEW_MAX_MS + STORED_PRECISION_MS <= time_ms))
        };
        let first = start.name.number;
        let end = partition_point(first, is_earlier).await?;
        let last_earlier = self.last_intact(first..end).await?;
        let number = last_earlier.map_or(first, |object| object.piece.number);
        if number > first {
            // The skipped objects may hold changes. Any timestamp before the time clears this doubt.
            search.doubt = Some(Doubt::Clock);
        }
        Ok((search, number))
    }

    /// Detects a copy by modification times that span less time than archiving the timeline took. Returns the latest time
    /// at which its last object may have been written.
    async fn copied_ms(&self, snapshots: &[Snapshot], claimed_ms: Option<u64>) -> Result<Option<u64>, Error> {
        let (Some(claimed_ms), Some(newest)) = (claimed_ms, snapshots.last()) else {
            return Ok(None);
        };
        let mut last = Written::of_snapshot(newest);
        // An interrupted copy can lack objects, or end with a partial one.
        for listed in self.list_from(newest.name.number).await?.iter().rev() {
            let Some(object) = if_intact(self.read(listed.number).await)? else {
                continue;
            };
            if let (Some(state), Some(stored)) = (object.piece.state, self.head(listed.number).await?) {
                last = Written {
                    writer_ms: state.written_ms,
                    stored_ms: stored_ms(&stored),
                    elapsed_ms: state.elapsed_ms,
                };
            }
            break;
        }
        let span_ms = last.stored_ms.saturating_sub(claimed_ms);
        let is_copy = span_ms + SPAN_SLACK_MS + last.elapsed_ms / 1_000 < last.elapsed_ms;
        Ok((is_copy && !kv::mutants::is("copied-times-trusted")).then_some(last.stored_ms.max(last.writer_ms)))
    }

    /// Returns the error for a search that has found no intact object `number`, and no later snapshot.
    async fn end_of_search(&self, search: &Search, number: u64) -> Result<Error, Error> {
        let revision = search.found.revision;
        Ok(if search.doubt.is_some() {
            search.refusal()
        } else if self.list_from(number).await?.is_empty() {
            Error::Missing(format!(
                "the archive ends before the requested time, at revision {revision}, and later changes may be \
                 missing. To restore that revision, give no time"
            ))
        } else {
            gap_after(revision)
        })
    }
}
