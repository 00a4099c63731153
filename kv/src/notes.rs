//! What readers of the past find out, kept for those who come back to the same revision: the pages of a list.
//!
//! | kept | says | spares |
//! |---|---|---|
//! | notes | where the record of then is, for keys that changed since | following each of them change by change |
//! | rests | how many keys are behind a page | counting them again for the next one |
//!
//! Nothing of it goes stale, and no answer needs it: the first change after a revision stays the first, and a reader that finds
//! nothing here follows the events itself.

#![allow(
    clippy::disallowed_types,
    reason = "short locks that readers share; the one for a range's notes is held while they are read, which all who wait need. \
              Notes are found by their key and never listed, so their order does not matter"
)]

use crate::{
    engine::{Family, Rows},
    layout,
    links::Links,
    record::{Before, EventRef, Revision},
};
use bytes::Bytes;
use std::{
    collections::{HashMap, VecDeque},
    ops::ControlFlow,
    sync::{
        Arc, Mutex, MutexGuard, RwLock,
        atomic::{AtomicI64, AtomicUsize, Ordering},
    },
};

/// Events that are read in order in the time that a look-up takes, which often reads a whole block for one of them.
pub(crate) const EVENTS_PER_LOOKUP: i64 = 32;
/// Events that are read in order at once. Keys that change often change soon, so their notes are in the first few steps.
pub(crate) const STEP_EVENTS: i64 = 1 << 10;
/// Notes that are kept of all ranges, some 30 MB.
const NOTES_MAX: usize = 1 << 18;
/// Ranges whose notes are kept, and pages that are.
const KEPT_MAX: usize = 64;
/// Ends of pages that are longer are not kept.
const KEY_BYTES_MAX: usize = 4 << 10;

/// What all readers of a store's past share.
#[derive(Debug, Default)]
pub struct Notebook {
    kept: Mutex<Kept>,
    /// These are the writer's to add.
    pub(crate) links: Links,
}

/// The last used are the last in each.
#[derive(Debug, Default)]
struct Kept {
    notes: VecDeque<Arc<Notes>>,
    rests: VecDeque<Rest>,
}

/// The live keys behind a page.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Rest {
    /// As of then.
    pub(crate) revision: i64,
    /// No live key is between the page's last one and this.
    pub(crate) from: Bytes,
    /// The end of the whole range.
    pub(crate) to: Option<Bytes>,
    pub(crate) keys: i64,
}

impl Notebook {
    /// The notes of a range at a revision, as others left them.
    pub(crate) fn notes(&self, revision: i64, from: &[u8], to: Option<&[u8]>) -> Arc<Notes> {
        let mut kept = self.lock();
        let known = kept.notes.iter().position(|notes| notes.cover(revision, from, to));
        let notes = known.and_then(|known| kept.notes.remove(known));
        let notes = notes.unwrap_or_else(|| Arc::new(Notes::new(revision, from, to)));
        let mut held: usize = kept.notes.iter().map(|notes| notes.held()).sum();
        while kept.notes.len() >= KEPT_MAX || held + notes.held() > NOTES_MAX {
            let Some(oldest) = kept.notes.pop_front() else { break };
            held -= oldest.held();
        }
        kept.notes.push_back(notes.clone());
        notes
    }

    /// What is behind the page that ends before `from`, if somebody read it: from where, and how many keys.
    pub(crate) fn rest(&self, revision: i64, from: &[u8], to: Option<&[u8]>) -> Option<(Bytes, i64)> {
        let kept = self.lock();
        let is_of = |rest: &&Rest| rest.revision == revision && rest.to.as_deref() == to && rest.from >= from;
        let next = kept.rests.iter().filter(is_of).min_by(|a, b| a.from.cmp(&b.from))?;
        Some((next.from.clone(), next.keys))
    }

    /// Keeps what is behind a page.
    pub(crate) fn keep_rest(&self, rest: Rest) {
        if rest.from.len() + rest.to.as_ref().map_or(0, Bytes::len) > KEY_BYTES_MAX {
            return;
        }
        let mut kept = self.lock();
        kept.rests.retain(|known| known != &rest);
        if kept.rests.len() == KEPT_MAX {
            kept.rests.pop_front();
        }
        kept.rests.push_back(rest);
    }

    /// Forgets what nobody can ask for any more.
    pub(crate) fn compact(&self, revision: i64) {
        self.links.compact(revision);
        let mut kept = self.lock();
        kept.notes.retain(|notes| notes.revision >= revision);
        kept.rests.retain(|rest| rest.revision >= revision);
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.kept
            .lock()
            .expect("nothing that holds this lock panics: a panic ends the process")
    }
}

/// Where the records of a revision are, for keys of a range that changed since.
#[derive(Debug)]
pub(crate) struct Notes {
    revision: i64,
    from: Bytes,
    to: Option<Bytes>,
    /// The event that made the record of then, else the first one since.
    places: RwLock<HashMap<Bytes, Revision>>,
    /// How many places there are.
    held: AtomicUsize,
    /// Up to here all events were read.
    read: AtomicI64,
    /// Since then.
    lookups: AtomicI64,
}

impl Notes {
    /// None yet.
    pub(crate) fn new(revision: i64, from: &[u8], to: Option<&[u8]>) -> Self {
        Self {
            revision,
            from: Bytes::copy_from_slice(from),
            to: to.map(Bytes::copy_from_slice),
            places: RwLock::default(),
            held: AtomicUsize::new(0),
            read: AtomicI64::new(revision),
            lookups: AtomicI64::new(0),
        }
    }

    /// Where to begin with a key whose last change, at `newest`, is younger than the revision: nowhere better than there, if
    /// it has no note. Once that was so often that it took as long as to read the next step of events, that is read.
    pub(crate) fn place<R: Rows>(&self, rows: &R, key: &[u8], newest: i64) -> Option<Revision> {
        let noted = self.noted(key);
        if noted.is_some() {
            return noted;
        }
        let unread = newest - self.read.load(Ordering::Relaxed);
        let lookups = self.lookups.fetch_add(1, Ordering::Relaxed);
        if unread <= 0 || lookups * EVENTS_PER_LOOKUP < unread.min(STEP_EVENTS) || self.held() == NOTES_MAX {
            return None;
        }
        self.read_on(rows);
        self.noted(key)
    }

    fn noted(&self, key: &[u8]) -> Option<Revision> {
        let places = self.places.read();
        let places = places.expect("nothing that holds this lock panics: a panic ends the process");
        places.get(key).copied()
    }

    fn read_on<R: Rows>(&self, rows: &R) {
        let places = self.places.write();
        let mut places = places.expect("nothing that holds this lock panics: a panic ends the process");
        let (mut last, mut left) = (self.read.load(Ordering::Relaxed), STEP_EVENTS as usize);
        rows.measure(Family::Ev, &layout::revision_key(last + 1), None, |at, row| {
            let at = layout::revision_of(at);
            // A revision is read whole, or again.
            if left == 0 && at.main != last {
                return ControlFlow::Break(());
            }
            last = at.main;
            left = left.saturating_sub(1);
            let event = EventRef::read(row);
            let is_asked_for = event.key >= &self.from[..] && self.to.as_ref().is_none_or(|to| event.key < &to[..]);
            if is_asked_for && places.len() < NOTES_MAX && !places.contains_key(event.key) {
                let place = match event.before() {
                    Before::Named(then) if then.main <= self.revision => then,
                    _ => at,
                };
                places.insert(Bytes::copy_from_slice(event.key), place);
            }
            ControlFlow::Continue(())
        });
        self.held.store(places.len(), Ordering::Relaxed);
        self.read.store(last, Ordering::Relaxed);
        self.lookups.store(0, Ordering::Relaxed);
    }

    fn cover(&self, revision: i64, from: &[u8], to: Option<&[u8]>) -> bool {
        let reaches = match (&self.to, to) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(own), Some(to)) => to <= &own[..],
        };
        self.revision == revision && &self.from[..] <= from && reaches
    }

    fn held(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }
}

/// Rows whose readers share a notebook.
pub(crate) struct Noted<'a, R> {
    pub(crate) rows: &'a R,
    pub(crate) notebook: &'a Notebook,
}

impl<R: Rows> Rows for Noted<'_, R> {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.rows.get(family, key)
    }

    fn get_all(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        self.rows.get_all(family, keys)
    }

    fn scan<'a>(
        &'a self,
        family: Family,
        from: &'a [u8],
        to: Option<&'a [u8]>,
    ) -> impl Iterator<Item = crate::engine::Row> + 'a {
        self.rows.scan(family, from, to)
    }

    fn measure(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        see: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) {
        self.rows.measure(family, from, to, see);
    }

    fn count(&self, family: Family, from: &[u8], to: Option<&[u8]>) -> usize {
        self.rows.count(family, from, to)
    }

    fn notebook(&self) -> Option<&Notebook> {
        Some(self.notebook)
    }
}
