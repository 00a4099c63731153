//! What a change must know of the record that it replaces, in memory for keys that changed lately: numbers and no value.
//! Most changes then read nothing.
//!
//! Two generations: a key that changes is noted in the young one; when that is full it becomes the old one, and what the
//! old one held is forgotten, all at once. Whether a key is known changes no answer, only what it costs.
//!
//! Generations grow while keys come back that were forgotten, as the leases of a million nodes do every ten seconds. Keys that
//! are only loaded take no more room.

use crate::record::{Record, Revision};
use bytes::Bytes;
use std::{hint::black_box, mem};
use xxhash_rust::xxh3::xxh3_64;

/// What a live key costs besides its key and value: the numbers of its record and its share of an index.
const LIVE_ROW_BYTES: i64 = 48;
/// Bytes of a generation's keys, before it has grown.
const KEYS_BYTES_MAX: usize = 16 << 20;
/// Keys longer than this are not noted.
const KEY_BYTES_MAX: usize = 1 << 10;
/// Of the number in a place, those that say which slot it is.
const POSITION_BITS: u32 = 21;
/// The next generation is four times as large if more than one of so many keys in this one had been forgotten.
const FORGOTTEN_SHARE: usize = 16;
/// Places that are looked at for a key. Only keys that were made to have one hash need more; they are not noted.
const STEPS: usize = 64;

/// A record without its value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) create_revision: i64,
    pub(crate) modified: Revision,
    pub(crate) version: i64,
    pub(crate) lease: i64,
    pub(crate) value_bytes: usize,
    /// Of its row: see [`crate::record::row_hash`].
    pub(crate) hash: u64,
}

impl Summary {
    /// Of a record and its row's hash.
    pub(crate) fn new(record: &Record, hash: u64) -> Self {
        Self {
            create_revision: record.create_revision,
            modified: record.modified,
            version: record.version,
            lease: record.lease,
            value_bytes: record.value.len(),
            hash,
        }
    }

    /// The record, but for the value.
    pub(crate) fn into_record(self) -> Record {
        Record {
            create_revision: self.create_revision,
            modified: self.modified,
            version: self.version,
            lease: self.lease,
            value: Bytes::new(),
        }
    }

    /// What the pair counts against the quota.
    pub(crate) fn live_bytes(&self, key: &[u8]) -> i64 {
        (key.len() + self.value_bytes) as i64 + LIVE_ROW_BYTES
    }
}

/// What is known of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Latest {
    /// It is live.
    Live(Summary),
    /// It is not.
    Absent,
    /// Nothing.
    Unknown,
}

/// A key and its summary, in one line of a processor's cache.
#[derive(Debug)]
#[repr(align(64))]
struct Slot {
    /// Where in the generation's `keys` it is.
    key: (u32, u32),
    /// Of version 0 if it is not live.
    summary: Summary,
}

#[derive(Debug)]
struct Generation {
    keys: Vec<u8>,
    slots: Vec<Slot>,
    /// Open addressing: 0 is free; else the position of a slot, counted from 1, and a part of its key's hash. Never more
    /// than half are taken.
    places: Vec<u32>,
}

impl Generation {
    fn new(keys: usize) -> Self {
        Self {
            // Pages that are not written cost nothing, and to move a hundred megabytes would hold up every write.
            keys: Vec::with_capacity(keys * size_of::<Slot>()),
            slots: Vec::with_capacity(keys),
            places: vec![0; (2 * keys).next_power_of_two()],
        }
    }

    /// The slot that a place may have for a key of this hash.
    fn slot_at(&self, place: usize, hash: u64) -> Option<usize> {
        let (tag, position) = (
            self.places[place] >> POSITION_BITS,
            self.places[place] % (1 << POSITION_BITS),
        );
        (position > 0 && tag == tag_of(hash)).then(|| position as usize - 1)
    }

    fn place(&self, hash: u64, step: usize) -> usize {
        (hash as usize).wrapping_add(step) & (self.places.len() - 1)
    }

    /// Where a key is, or the place where it would be noted, if there is one.
    fn find(&self, hash: u64, key: &[u8]) -> Result<usize, Option<usize>> {
        for place in (0..STEPS).map(|step| self.place(hash, step)) {
            match self.slot_at(place, hash) {
                Some(position) if self.key(position) == key => return Ok(position),
                None if self.places[place] == 0 => return Err(Some(place)),
                _ => {}
            }
        }
        Err(None)
    }

    fn key(&self, position: usize) -> &[u8] {
        let (start, end) = self.slots[position].key;
        &self.keys[start as usize..end as usize]
    }

    /// Whether the key is noted now.
    fn set(&mut self, hash: u64, key: &[u8], summary: Summary) -> bool {
        match self.find(hash, key) {
            Ok(position) => self.slots[position].summary = summary,
            Err(Some(place)) if key.len() <= KEY_BYTES_MAX => {
                let start = self.keys.len() as u32;
                self.keys.extend_from_slice(key);
                let key = (start, self.keys.len() as u32);
                self.slots.push(Slot { key, summary });
                self.places[place] = self.slots.len() as u32 | tag_of(hash) << POSITION_BITS;
            }
            Err(_) => return false,
        }
        true
    }

    fn clear(&mut self) {
        self.keys.clear();
        self.slots.clear();
        self.places.fill(0);
    }
}

fn tag_of(hash: u64) -> u32 {
    (hash >> (u64::BITS - u32::BITS + POSITION_BITS)) as u32
}

/// Revisions and leases of keys that changed lately.
#[derive(Debug)]
pub(crate) struct RecentKeys {
    young: Generation,
    old: Generation,
    /// Of a generation.
    keys_max: usize,
    /// How many times as large as the first the young one is, and may be.
    growth: usize,
    growth_max: usize,
    /// Keys of the young one that had changed before, and were not known any more.
    forgotten: usize,
    /// Whether a key that is not noted is not live.
    is_complete: bool,
}

impl RecentKeys {
    /// Room for so many keys at first. Nothing is noted yet, which is all there is to know of an empty state.
    pub(crate) fn new(keys: usize, growth_max: usize, is_empty: bool) -> Self {
        let keys_max = (keys / 2).clamp(1, (1 << POSITION_BITS) - 1);
        Self {
            young: Generation::new(keys_max),
            old: Generation::new(keys_max),
            keys_max,
            growth: 1,
            growth_max: growth_max.clamp(1, ((1 << POSITION_BITS) - 1) / keys_max),
            forgotten: 0,
            is_complete: is_empty,
        }
    }

    /// For how many times as many keys as at first there is room.
    pub(crate) fn growth(&self) -> usize {
        self.growth
    }

    pub(crate) fn get(&self, key: &[u8]) -> Latest {
        let hash = xxh3_64(key);
        let found = [&self.young, &self.old].into_iter().find_map(|generation| {
            let position = generation.find(hash, key).ok()?;
            Some(generation.slots[position].summary)
        });
        match found {
            Some(summary) if summary.version > 0 => Latest::Live(summary),
            None if !self.is_complete => Latest::Unknown,
            _ => Latest::Absent,
        }
    }

    /// Brings what is noted of these keys near the processor, which waits for many of them at a time then: a look at each
    /// leads through three places that no cache holds.
    pub(crate) fn warm<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) {
        let guess = |key: &Bytes| {
            let hash = xxh3_64(key);
            let slot_in = |generation: &Generation| generation.slot_at(generation.place(hash, 0), hash);
            (slot_in(&self.young), slot_in(&self.old))
        };
        let guesses: Vec<_> = keys.map(guess).collect();
        let near = |(young, old): (Option<usize>, Option<usize>)| match (young, old) {
            (Some(position), _) => Some((&self.young, self.young.slots[position].key.0)),
            (None, Some(position)) => Some((&self.old, self.old.slots[position].key.0)),
            (None, None) => None,
        };
        let starts: Vec<_> = guesses.into_iter().filter_map(near).collect();
        let bytes = starts
            .into_iter()
            .map(|(generation, start)| generation.keys.get(start as usize));
        black_box(bytes.flatten().fold(0, |all, byte| all ^ byte));
    }

    /// Notes what a change made of a key; `None` is a delete.
    pub(crate) fn set(&mut self, key: &[u8], summary: Option<Summary>) {
        let (hash, summary) = (xxh3_64(key), summary.unwrap_or_default());
        let noted = self.young.slots.len();
        if !self.young.set(hash, key, summary) {
            self.is_complete = false;
            // What the old one says of it would be wrong from now on.
            if self.old.find(hash, key).is_ok() {
                self.old.set(hash, key, summary);
            }
        }
        if self.young.slots.len() > noted && summary.version > 1 && self.old.find(hash, key).is_err() {
            self.forgotten += 1;
        }
        if self.young.slots.len() >= self.keys_max || self.young.keys.len() >= self.growth * KEYS_BYTES_MAX {
            self.begin_generation();
        }
    }

    fn begin_generation(&mut self) {
        self.is_complete &= self.old.slots.is_empty();
        let is_too_small = mem::take(&mut self.forgotten) * FORGOTTEN_SHARE > self.young.slots.len();
        if is_too_small {
            let growth = (4 * self.growth).min(self.growth_max);
            (self.growth, self.keys_max) = (growth, self.keys_max / self.growth * growth);
        }
        mem::swap(&mut self.young, &mut self.old);
        if self.young.places.len() < 2 * self.keys_max {
            self.young = Generation::new(self.keys_max);
        } else {
            self.young.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(version: i64) -> Summary {
        Summary {
            version,
            ..Summary::default()
        }
    }

    fn version(known: &RecentKeys, key: &str) -> Option<i64> {
        match known.get(key.as_bytes()) {
            Latest::Live(summary) => Some(summary.version),
            Latest::Absent => Some(0),
            Latest::Unknown => None,
        }
    }

    #[test]
    fn what_changed_lately_is_known() {
        let mut known = RecentKeys::new(8, 1, false);
        assert_eq!(version(&known, "a"), None);
        for (key, made) in [("a", 1), ("b", 2), ("a", 3)] {
            known.set(key.as_bytes(), Some(summary(made)));
        }
        known.set(b"b", None);
        assert_eq!((version(&known, "a"), version(&known, "b")), (Some(3), Some(0)));
        // The third and fourth key make the generation old, the next four forget it.
        known.set(b"c", Some(summary(1)));
        known.set(b"d", Some(summary(1)));
        known.set(b"a", Some(summary(4)));
        assert_eq!((version(&known, "a"), version(&known, "c")), (Some(4), Some(1)));
        for key in ["e", "f", "g"] {
            known.set(key.as_bytes(), Some(summary(1)));
        }
        assert_eq!((version(&known, "a"), version(&known, "c")), (Some(4), None));
        known.warm([Bytes::from("a"), Bytes::from("c")].iter());
    }

    #[test]
    fn of_a_state_that_began_empty_everything_is_known_until_something_is_forgotten() {
        let mut known = RecentKeys::new(4, 1, true);
        assert_eq!(version(&known, "z"), Some(0));
        for key in ["a", "b", "c"] {
            known.set(key.as_bytes(), Some(summary(1)));
        }
        assert_eq!(version(&known, "z"), Some(0));
        known.set(b"d", Some(summary(1)));
        assert_eq!(
            (version(&known, "z"), version(&known, "a"), version(&known, "d")),
            (None, None, Some(1))
        );
    }

    #[test]
    fn room_grows_for_keys_that_come_back_and_not_for_new_ones() {
        for (growth_max, grown, known_keys) in [(64, 16, 100..=100), (2, 2, 16..=32)] {
            let mut known = RecentKeys::new(16, growth_max, true);
            let keys = || (0..100).map(|key| key.to_string());
            for round in 1..=5 {
                keys().for_each(|key| known.set(key.as_bytes(), Some(summary(round))));
                assert!(keys().all(|key| version(&known, &key).is_none_or(|version| version == round)));
                assert!(round > 1 || known.growth() == 1);
            }
            assert_eq!(known.growth(), grown);
            assert!(known_keys.contains(&keys().filter_map(|key| version(&known, &key)).count()));
        }
    }

    #[test]
    fn a_key_that_has_no_place_is_not_remembered_as_it_was() {
        let mut known = RecentKeys::new(1 << 10, 1, true);
        let (hash, key) = (xxh3_64(b"k"), b"k");
        known.set(key, Some(summary(1)));
        mem::swap(&mut known.young, &mut known.old);
        for step in 0..STEPS {
            let place = known.young.place(hash, step);
            // Of another hash.
            known.young.places[place] = 1 | (tag_of(hash) ^ 1) << POSITION_BITS;
        }
        known.set(key, Some(summary(2)));
        assert_eq!((version(&known, "k"), version(&known, "z")), (Some(2), None));
        let long = "l".repeat(KEY_BYTES_MAX + 1);
        known.set(long.as_bytes(), Some(summary(1)));
        assert_eq!(version(&known, &long), None);
    }
}
