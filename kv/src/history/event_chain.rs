//! Reads a key or a range at an earlier revision, by following each key's chain of events backward.
//!
//! ```text
//! cur  "a" -> written at 9          reading at 5:
//! ev   9   -> previous change is 6      9 > 5: continue with 6
//! ev   6   -> previous change is 3      6 > 5: the result is 3's record, embedded in event 6 or read from event 3
//! ```
//! For a deleted key, the chain starts at its tombstone in `gone`. The read follows only events newer than the
//! requested revision. Compaction keeps the events that those newer events reference, so a compaction below the
//! requested revision does not affect the read.
//!
//! For recent revisions the chain is also in memory (`revision_pointers`). For older revisions, following 1,000 changes
//! of a key costs 1,000 lookups. A reader therefore splits its time equally between these lookups and a sequential scan
//! of the events after the requested revision. The scan's results are cached for all keys and readers of the range
//! (`historical_cache`). The search for a key ends as soon as either method finds it.

use crate::{
    arena::Arena,
    engine::{Family, Rows},
    format::{
        event::{Before, EventRef},
        layout,
        record::{RecordRef, Revision, StoredRecord},
    },
    history::historical_cache::{HistoricalRows, RecordLocations},
};
use bytes::Bytes;
use std::{cmp::Ordering, collections::VecDeque, iter::Peekable, mem, ops::ControlFlow, sync::Arc};

/// Maximum number of keys that a historical scan resolves in one batch. The batch size starts at 1 and doubles as the
/// caller consumes more keys.
const AHEAD_MAX: usize = 128;
/// Maximum total size of the values in one batch of a historical scan.
const AHEAD_BYTES_MAX: usize = 1 << 20;
/// Maximum number of keys that a read without the shared cache locates by scanning. They are freed with the read.
const UNSHARED_LOCATIONS_MAX: usize = 1 << 18;

/// A key that is live at the requested revision, and its record.
pub type Live = (Bytes, StoredRecord);

/// The error for a missing event: the history was compacted during the read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissingEvent;

/// Returns the latest record of a key.
pub fn latest<R: Rows>(rows: &R, key: &[u8]) -> Option<StoredRecord> {
    rows.get(Family::Cur, key).as_ref().map(StoredRecord::decode)
}

/// Returns the revision of a key's last change, if the key is live or still has a tombstone.
pub(crate) fn last_change<R: Rows>(rows: &R, key: &[u8]) -> Option<Revision> {
    let deleted = || rows.get(Family::Gone, key).map(|row| layout::revision_of(&row));
    latest(rows, key).map(|record| record.modified).or_else(deleted)
}

/// Returns the revision of the key's previous change, read from the encoded event `row`.
pub(crate) fn change_before(row: &[u8]) -> Option<Revision> {
    EventRef::read(row).before().revision()
}

/// Returns the record that `key` had at `revision`. The revision must not be compacted.
pub fn record_at<R: HistoricalRows>(rows: &R, key: &[u8], revision: i64) -> Result<Option<StoredRecord>, MissingEvent> {
    let (record, at) = match latest(rows, key) {
        Some(record) => {
            let modified = record.modified;
            (Some(record), modified)
        }
        None => match rows.get(Family::Gone, key) {
            Some(row) => (None, layout::revision_of(&row)),
            None => return Ok(None),
        },
    };
    let next = [key, &[0]].concat();
    match HistoricalRead::new(rows, revision, key, Some(&next)).follow(key, record, at, None)? {
        KeyAtRevision::Known(record) => Ok(record),
        KeyAtRevision::InEvent(then) => read_record(rows, then).map(Some),
    }
}

/// Returns the live keys in `[from, to)`, in order.
pub fn scan_latest<'a, R: Rows>(
    rows: &'a R,
    from: &'a [u8],
    to: Option<&'a [u8]>,
) -> impl Iterator<Item = Result<Live, MissingEvent>> + 'a {
    rows.scan(Family::Cur, from, to)
        .map(|(key, row)| Ok((key, StoredRecord::decode(&row))))
}

/// Returns the keys in `[from, to)` that were live at `revision`, in order. The revision must not be compacted.
pub fn scan_at<'a, R: HistoricalRows>(
    rows: &'a R,
    from: &'a [u8],
    to: Option<&'a [u8]>,
    revision: i64,
) -> impl Iterator<Item = Result<Live, MissingEvent>> + 'a {
    let mut live = rows.scan(Family::Cur, from, to).peekable();
    let mut gone = rows.scan(Family::Gone, from, to).peekable();
    let mut reader = HistoricalRead::new(rows, revision, from, to);
    let (mut found, mut ahead) = (VecDeque::new(), 1);
    std::iter::from_fn(move || {
        while found.is_empty() {
            let (mut changes, mut bytes) = (Vec::new(), 0);
            while changes.len() < ahead
                && bytes < AHEAD_BYTES_MAX
                && let Some(change) = next_key(&mut live, &mut gone)
            {
                bytes += change.1.as_ref().map_or(0, |record| record.value.len());
                changes.push(change);
            }
            if changes.is_empty() {
                return None;
            }
            ahead = (2 * ahead).min(AHEAD_MAX);
            found.extend(reader.follow_all(changes));
        }
        found.pop_front()
    })
}

/// Counts the keys in `[from, to)` that were live at `revision`. Reads events only for the keys that were created or
/// deleted since. The revision must not be compacted.
pub fn count_at<R: HistoricalRows>(
    rows: &R,
    from: &[u8],
    to: Option<&[u8]>,
    revision: i64,
) -> Result<i64, MissingEvent> {
    let mut reader = HistoricalRead::new(rows, revision, from, to);
    let mut count_live = |changes: Vec<LastChange>| {
        let mut found = reader.locate_all(changes).into_iter();
        found.try_fold(0, |keys, (then, _)| {
            Ok(keys + i64::from(!matches!(then?, KeyAtRevision::Known(None))))
        })
    };
    let mut keys = Ok(0);
    let mut changes = Vec::new();
    let mut arena = Arena::default();
    for family in [Family::Cur, Family::Gone] {
        rows.visit(family, from, to, |key, row| {
            let last = match (family == Family::Cur).then(|| RecordRef::read(row)) {
                Some(record) if record.create_revision.min(record.modified.main) <= revision => {
                    keys = keys.map(|keys| keys + 1);
                    return ControlFlow::Continue(());
                }
                Some(record) => record.modified,
                None => layout::revision_of(row),
            };
            if last.main > revision {
                arena.reserve(key.len()).extend_from_slice(key);
                changes.push((arena.take(), None, last));
            }
            if changes.len() == AHEAD_MAX {
                keys = keys.and_then(|keys| Ok(keys + count_live(mem::take(&mut changes))?));
            }
            keys.map_or(ControlFlow::Break(()), |_| ControlFlow::Continue(()))
        });
        keys?;
    }
    Ok(keys? + count_live(changes)?)
}

type LastChange = (Bytes, Option<StoredRecord>, Revision);

/// Returns the smallest remaining key of the `live` and `gone` (tombstone) scans. A key never occurs in both scans.
fn next_key<I: Iterator<Item = (Bytes, Bytes)>, J: Iterator<Item = (Bytes, Bytes)>>(
    live: &mut Peekable<I>,
    gone: &mut Peekable<J>,
) -> Option<LastChange> {
    let take_gone = match (live.peek(), gone.peek()) {
        (None, None) => return None,
        (Some(_), None) => false,
        (None, Some(_)) => true,
        (Some((live, _)), Some((gone, _))) => match live.cmp(gone) {
            Ordering::Less => false,
            Ordering::Greater => true,
            Ordering::Equal => panic!("the key {live:?} is both live and deleted"),
        },
    };
    if take_gone {
        gone.next().map(|(key, row)| (key, None, layout::revision_of(&row)))
    } else {
        live.next().map(|(key, row)| {
            let record = StoredRecord::decode(&row);
            let at = record.modified;
            (key, Some(record), at)
        })
    }
}

/// The state of a key at the requested revision.
enum KeyAtRevision {
    Known(Option<StoredRecord>),
    /// The key's record is in the event at this revision. That event has not been read yet.
    InEvent(Revision),
}

/// The state of one historical read.
struct HistoricalRead<'a, R> {
    rows: &'a R,
    revision: i64,
    from: &'a [u8],
    to: Option<&'a [u8]>,
    /// The newest revision seen so far.
    newest: i64,
    /// This range's entry in the historical-read cache. `None` until the read meets a key that the in-memory pointers
    /// cannot resolve.
    locations: Option<Arc<RecordLocations>>,
}

impl<'a, R: HistoricalRows> HistoricalRead<'a, R> {
    /// Starts a read of keys in `[from, to)`.
    fn new(rows: &'a R, revision: i64, from: &'a [u8], to: Option<&'a [u8]>) -> Self {
        Self {
            rows,
            revision,
            from,
            to,
            newest: revision,
            locations: None,
        }
    }

    /// Finds the record of each key in `changes` at the requested revision, and omits keys that were not live then. The
    /// events that hold those records are read in one batch, in revision order.
    fn follow_all(&mut self, changes: Vec<LastChange>) -> Vec<Result<Live, MissingEvent>> {
        let mut found = self.locate_all(changes);
        let location = |then: &Result<KeyAtRevision, MissingEvent>| match then {
            Ok(KeyAtRevision::InEvent(then)) => Some(*then),
            _ => None,
        };
        let mut event_revisions: Vec<_> = found.iter().filter_map(|(then, _)| location(then)).collect();
        event_revisions.sort_unstable();
        let rows = self.read_events(&event_revisions);
        for (then, _) in &mut found {
            if let Some(at) = location(then) {
                let row = event_revisions
                    .binary_search(&at)
                    .ok()
                    .and_then(|position| rows[position].as_ref());
                let record = row.map(|row| record_of(at, row));
                *then = record
                    .map(|record| KeyAtRevision::Known(Some(record)))
                    .ok_or(MissingEvent);
            }
        }
        let live = found.into_iter().filter_map(|(then, key)| match then {
            Ok(KeyAtRevision::Known(record)) => record.map(|record| Ok((key, record))),
            Ok(KeyAtRevision::InEvent(_)) => None,
            Err(missing) => Some(Err(missing)),
        });
        live.collect()
    }

    /// Calls [`Self::follow`] for each key. A range delete or a transaction often changes keys in their order. Such
    /// events are adjacent, so one scan reads them faster than the historical-read cache could index them.
    fn locate_all(&mut self, changes: Vec<LastChange>) -> Vec<(Result<KeyAtRevision, MissingEvent>, Bytes)> {
        let mut adjacent = Vec::new();
        for run in changes.chunk_by(|(.., a), (.., b)| a.main == b.main && a.sub + 1 == b.sub) {
            if run.len() > 1 && run[0].2.main > self.revision {
                adjacent.extend(run.iter().map(|(.., at)| *at));
            }
        }
        adjacent.sort_unstable();
        let mut rows = self.read_events(&adjacent);
        let locate = |(key, record, at): LastChange| {
            let row = adjacent
                .binary_search(&at)
                .ok()
                .and_then(|position| rows[position].take());
            (self.follow(&key, record, at, row), key)
        };
        changes.into_iter().map(locate).collect()
    }

    /// Reads the events at `revisions`, which must be sorted.
    fn read_events(&self, revisions: &[Revision]) -> Vec<Option<Bytes>> {
        if revisions.is_empty() {
            return Vec::new();
        }
        let keys: Vec<_> = revisions.iter().map(|at| layout::event_key(*at)).collect();
        self.rows.get_all(Family::Ev, &keys)
    }

    /// Returns the state of `key` at the requested revision, by following its changes backward. `record` and `at`
    /// describe the key's latest change, and `event` is its row if the caller has read it.
    fn follow(
        &mut self,
        key: &[u8],
        mut record: Option<StoredRecord>,
        mut at: Revision,
        mut event: Option<Bytes>,
    ) -> Result<KeyAtRevision, MissingEvent> {
        self.newest = self.newest.max(at.main);
        while at.main > self.revision {
            if event.is_none() {
                at = self.skip_back(key, at);
                if at.main <= self.revision {
                    return Ok(KeyAtRevision::InEvent(at));
                }
                event = self.rows.get(Family::Ev, &layout::event_key(at));
            }
            let row = event.take().ok_or(MissingEvent)?;
            let previous = match EventRef::read(&row).before() {
                Before::Nothing => return Ok(KeyAtRevision::Known(None)),
                Before::Deleted(then) => {
                    record = None;
                    then
                }
                Before::Embedded(embedded) => record.insert(RecordRef::read(embedded).within(&row)).modified,
                Before::Referenced(then) if then.main <= self.revision => return Ok(KeyAtRevision::InEvent(then)),
                Before::Referenced(then) => then,
            };
            assert!(previous < at, "the event at {at:?} follows one at {previous:?}");
            at = previous;
        }
        Ok(KeyAtRevision::Known(record))
    }

    /// Returns the earliest change of `key`, going back from `at`, that the in-memory pointers and the historical-read
    /// cache can reach. The result is never older than the event that wrote the requested record.
    fn skip_back(&mut self, key: &[u8], mut at: Revision) -> Revision {
        let (cache, steps_max) = (self.rows.historical_cache(), self.rows.options().pointers_per_lookup);
        match cache.map(|cache| cache.pointers.follow(at, self.revision, steps_max)) {
            Some(ControlFlow::Break(location)) => return location,
            Some(ControlFlow::Continue(earlier)) => at = earlier,
            None => {}
        }
        let locations = self.locations.get_or_insert_with(|| match cache {
            Some(cache) => cache.locations(self.revision, self.from, self.to),
            None => Arc::new(RecordLocations::new(
                self.revision,
                self.from,
                self.to,
                UNSHARED_LOCATIONS_MAX,
            )),
        });
        let cached = locations.locate(self.rows, key, self.newest);
        cached.map_or(at, |cached| at.min(cached))
    }
}

/// Returns the record that the event `row` replaced.
pub(crate) fn previous<R: Rows>(rows: &R, row: &Bytes) -> Result<Option<StoredRecord>, MissingEvent> {
    match EventRef::read(row).before() {
        Before::Nothing | Before::Deleted(_) => Ok(None),
        Before::Embedded(embedded) => Ok(Some(RecordRef::read(embedded).within(row))),
        Before::Referenced(then) => read_record(rows, then).map(Some),
    }
}

/// Returns the record that the event at `then` wrote.
fn read_record<R: Rows>(rows: &R, then: Revision) -> Result<StoredRecord, MissingEvent> {
    let row = rows.get(Family::Ev, &layout::event_key(then)).ok_or(MissingEvent)?;
    Ok(record_of(then, &row))
}

/// Extracts the record from the row of the event at `then`.
pub(crate) fn record_of(then: Revision, row: &Bytes) -> StoredRecord {
    let record = EventRef::read(row).record().map(|record| record.within(row));
    record.unwrap_or_else(|| panic!("the event at {then:?} is referenced as a put but is a delete"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        engine::{Batch, Engine, Row, memory::MemoryEngine},
        format::{event::encode_event, record::Record},
        history::{
            event_cache::Change,
            historical_cache::{CachedRows, EVENTS_PER_LOOKUP, HistoricalCache},
        },
    };
    use std::{cell::Cell, collections::BTreeMap};
    use xxhash_rust::xxh3::xxh3_64;

    /// A wrapper that counts point lookups and scanned events.
    struct CountingRows<R> {
        rows: R,
        lookups: Cell<i64>,
        events: Cell<i64>,
    }

    impl<R: Rows> Rows for CountingRows<R> {
        fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
            self.lookups.set(self.lookups.get() + 1);
            self.rows.get(family, key)
        }

        fn scan<'a>(&'a self, family: Family, from: &'a [u8], to: Option<&'a [u8]>) -> impl Iterator<Item = Row> + 'a {
            let count = move |_: &Row| self.events.set(self.events.get() + i64::from(family == Family::Ev));
            self.rows.scan(family, from, to).inspect(count)
        }
    }

    impl<R: Rows> HistoricalRows for CountingRows<R> {}

    /// Builds a test store by applying `puts`, each a revision and a key number, and returns its rows. The value of
    /// each put is its revision as text.
    fn after(puts: impl Iterator<Item = (Revision, i64)>) -> CountingRows<impl Rows> {
        let (engine, mut batch) = (MemoryEngine::default(), Batch::default());
        let mut latest: BTreeMap<i64, Record> = BTreeMap::new();
        for (at, number) in puts {
            let (key, was) = (Bytes::from(format!("k{number:04}")), latest.get(&number));
            let record = Record {
                create_revision: was.map_or(at.main, |was| was.create_revision),
                modified: at,
                version: was.map_or(1, |was| was.version + 1),
                lease: 0,
                value: at.main.to_string().into(),
            };
            let before = was.map_or(Before::Nothing, |was| Before::Referenced(was.modified));
            let (event, row) = encode_event(&key, Some(&record), before, 0, &mut Arena::default());
            batch.put(Family::Ev, layout::event_key(at), event);
            batch.put(Family::Cur, key, row.expect("a put has a record"));
            latest.insert(number, record);
        }
        engine.write(&batch);
        CountingRows {
            rows: engine.snapshot(),
            lookups: Cell::default(),
            events: Cell::default(),
        }
    }

    #[test]
    fn historical_read_of_hot_keys_avoids_a_lookup_per_change() {
        const KEYS: i64 = 10;
        const CHANGES: i64 = 1_000;
        let counted = after((1..=KEYS * CHANGES).map(|main| (Revision { main, sub: 0 }, main % KEYS)));
        let rows = CachedRows {
            left_out: &crate::auth::KeyRanges::default(),
            rows: &counted,
            options: &counted.options(),
            historical_cache: &HistoricalCache::new(32 << 20),
        };
        let (revision, step_events) = (2 * KEYS, rows.options.step.rows as i64);
        let then = |from: &[u8]| -> Vec<_> {
            let live = scan_at(&rows, from, None, revision);
            live.map(|live| live.map(|(_, record)| (record.version, record.modified.main)))
                .collect()
        };
        // Key `k0000` sorts first but is written last in each round.
        let expected: Vec<_> = [2 * KEYS].into_iter().chain(KEYS + 1..2 * KEYS).collect();
        let expected: Vec<_> = expected.into_iter().map(|main| Ok((2, main))).collect();
        assert_eq!(then(b"k"), expected);
        let (lookups, events) = (counted.lookups.take(), counted.events.take());
        assert!(
            lookups <= step_events / EVENTS_PER_LOOKUP + 2 * KEYS,
            "{lookups} look-ups"
        );
        assert!(events <= step_events + 1, "{events} events");
        // A second read of the same revision uses the cache.
        assert_eq!(then(b"k0005"), expected[5..]);
        assert_eq!(counted.lookups.get(), 5, "one look-up for each key");
    }

    #[test]
    fn historical_scan_needs_one_lookup_per_key_with_previous_revision_pointers() {
        const KEYS: i64 = 100;
        let counted = after((1..=20 * KEYS).map(|main| (Revision { main, sub: 0 }, main % KEYS)));
        let events = counted.rows.scan(Family::Ev, &[], None);
        let changes = events.map(|(key, row)| Change {
            at: layout::revision_of(&key),
            row,
        });
        let historical_cache = HistoricalCache::new(32 << 20);
        historical_cache.pointers.push(&changes.collect::<Vec<_>>(), 1 << 20);
        let rows = CachedRows {
            left_out: &crate::auth::KeyRanges::default(),
            rows: &counted,
            options: &counted.options(),
            historical_cache: &historical_cache,
        };
        let found = scan_at(&rows, b"k", None, 2 * KEYS - 1).map(|live| live.map(|(_, record)| record.modified.main));
        assert!(found.eq((KEYS..2 * KEYS).map(Ok)));
        assert_eq!((counted.lookups.get(), counted.events.get()), (KEYS, 0));
    }

    #[test]
    fn historical_scan_cost_barely_grows_with_later_writes() {
        const KEYS: i64 = 1_000;
        const REVISION: i64 = 500;
        // Each revision writes 3 random keys, so scan steps end inside revisions. Some keys are created after
        // `REVISION`.
        let put = |change: i64| {
            let (main, sub) = (1 + change / 3, change % 3);
            let number = xxh3_64(&main.to_be_bytes()) % KEYS as u64;
            (Revision { main, sub }, (number as i64 + 7 * sub) % KEYS)
        };
        let then = (0..3 * REVISION).map(put);
        let expected: BTreeMap<_, _> = then.map(|(at, number)| (number, at)).collect();
        let costs = [10 * KEYS, 100 * KEYS].map(|since| {
            let counted = after((0..3 * REVISION + since).map(put));
            let found = scan_at(&counted, b"k", None, REVISION).map(|live| live.map(|(_, record)| record.modified));
            assert!(found.eq(expected.values().copied().map(Ok)));
            counted.lookups.get() + counted.events.get() / EVENTS_PER_LOOKUP
        });
        assert!(costs[1] < 2 * costs[0], "{costs:?} lookup equivalents");
    }
}
