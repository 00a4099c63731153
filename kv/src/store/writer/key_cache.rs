//! The key metadata cache. It holds the records of recently changed keys without their values, so most writes need no
//! read. Command results do not depend on which keys are cached.
//!
//! The cache has a young and an old generation. Changed keys go into the young generation. When the young generation is
//! full, it replaces the old generation, whose keys are evicted.
//!
//! The generations grow when evicted keys are written again, as when a million nodes renew their leases every 10 s.
//! Keys that are written only once do not make them grow.

use crate::{
    format::record::{Record, RecordRef, Revision},
    options::StoreOptions,
};
use bytes::Bytes;
use std::{hint::black_box, mem};
use xxhash_rust::xxh3::xxh3_64;

/// Bytes that each live key counts against the quota in addition to its key and value. They account for the record's
/// numeric fields and for index space.
pub(crate) const LIVE_ROW_BYTES: i64 = 48;
/// Average key length for which a generation has space. With longer keys, it holds fewer.
const KEY_BYTES_AVERAGE: usize = 80;
/// Maximum memory per unit of the cache's capacity: a key, its slot and up to 4 buckets.
const BYTES_PER_KEY: usize = KEY_BYTES_AVERAGE + size_of::<Slot>() + 4 * size_of::<u32>();
/// Maximum length of a cached key.
const KEY_BYTES_MAX: usize = 1 << 10;
/// Number of low bits in a bucket that hold the slot's position. The remaining bits hold part of the key's hash.
const POSITION_BITS: u32 = 21;
/// Threshold for growing the cache. The next generation is 4 times as large if more than 1 in `MISS_SHARE` keys of the
/// current generation existed but were not cached.
const MISS_SHARE: usize = 16;
/// Maximum hash-table probes per key. Only keys crafted to collide need more, and they are not cached.
const PROBES_MAX: usize = 64;

impl StoreOptions {
    /// Lowers `cached_keys` and `growth_max` so that the key metadata cache never exceeds `bytes`.
    #[must_use]
    pub fn with_key_cache_bytes(self, bytes: usize) -> Self {
        let keys = bytes / BYTES_PER_KEY;
        Self {
            cached_keys: self.cached_keys.min(keys),
            growth_max: self.growth_max.min(keys / self.cached_keys).max(1),
            ..self
        }
    }
}

/// A record without its value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyMetadata {
    pub(crate) create_revision: i64,
    pub(crate) modified: Revision,
    pub(crate) version: i64,
    pub(crate) lease: i64,
    pub(crate) value_bytes: u32,
    pub(crate) is_blob: bool,
    /// The hash of the record's encoded row, from [`crate::format::record::row_hash`].
    pub(crate) hash: u64,
}

impl KeyMetadata {
    /// Creates the metadata of `record`. `hash` is the hash of the record's encoded row.
    pub(crate) fn new(record: &RecordRef<'_>, hash: u64) -> Self {
        Self {
            create_revision: record.create_revision,
            modified: record.modified,
            version: record.version,
            lease: record.lease,
            value_bytes: record.value.len() as u32,
            is_blob: record.value.is_blob(),
            hash,
        }
    }

    /// Returns the record with an empty value.
    pub(crate) fn into_record(self) -> Record {
        Record {
            create_revision: self.create_revision,
            modified: self.modified,
            version: self.version,
            lease: self.lease,
            value: Bytes::new(),
        }
    }

    /// Returns the bytes that the pair counts against the quota.
    pub(crate) fn live_bytes(&self, key: &[u8]) -> i64 {
        (key.len() + self.value_bytes as usize) as i64 + LIVE_ROW_BYTES
    }
}

/// The result of a cache lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lookup {
    /// The key exists.
    Live(KeyMetadata),
    /// The key does not exist.
    Absent,
    /// The key is not cached.
    Unknown,
}

/// A cached key and its metadata. It fits in one CPU cache line.
#[derive(Debug)]
#[repr(align(64))]
struct Slot {
    /// The key's start and end in the generation's `keys`.
    key: (u32, u32),
    /// The key's metadata. A version of 0 marks a deleted key.
    metadata: KeyMetadata,
}

#[derive(Debug)]
struct Generation {
    keys: Vec<u8>,
    slots: Vec<Slot>,
    /// An open-addressing table that is at most half full. A bucket is 0 if it is free, and otherwise holds a slot's
    /// 1-based position and part of its key's hash.
    buckets: Vec<u32>,
}

impl Generation {
    fn new(keys: usize) -> Self {
        Self {
            // Reserve the full capacity now: untouched pages use no memory, and reallocating 100 MB would stall all
            // writes.
            keys: Vec::with_capacity(keys * KEY_BYTES_AVERAGE + KEY_BYTES_MAX),
            slots: Vec::with_capacity(keys),
            buckets: vec![0; (2 * keys).next_power_of_two()],
        }
    }

    /// Returns the position of the slot that `bucket` points to, if the hash bits stored in the bucket match `hash`.
    fn slot_at(&self, bucket: usize, hash: u64) -> Option<usize> {
        let (tag, position) = (
            self.buckets[bucket] >> POSITION_BITS,
            self.buckets[bucket] % (1 << POSITION_BITS),
        );
        (position > 0 && tag == tag_of(hash)).then(|| position as usize - 1)
    }

    fn bucket(&self, hash: u64, step: usize) -> usize {
        (hash as usize).wrapping_add(step) & (self.buckets.len() - 1)
    }

    /// Returns `Ok` with the position of the key's slot. If the key is absent, returns `Err` with a free bucket for the
    /// key, or `Err(None)` if no bucket is free within `PROBES_MAX` probes.
    fn find(&self, hash: u64, key: &[u8]) -> Result<usize, Option<usize>> {
        for bucket in (0..PROBES_MAX).map(|step| self.bucket(hash, step)) {
            match self.slot_at(bucket, hash) {
                Some(position) if self.key(position) == key => return Ok(position),
                None if self.buckets[bucket] == 0 => return Err(Some(bucket)),
                _ => {}
            }
        }
        Err(None)
    }

    fn key(&self, position: usize) -> &[u8] {
        let (start, end) = self.slots[position].key;
        &self.keys[start as usize..end as usize]
    }

    /// Inserts or updates a key. Returns false if it cannot be cached.
    fn set(&mut self, hash: u64, key: &[u8], metadata: KeyMetadata) -> bool {
        match self.find(hash, key) {
            Ok(position) => self.slots[position].metadata = metadata,
            Err(Some(bucket)) if key.len() <= KEY_BYTES_MAX => {
                let start = self.keys.len() as u32;
                self.keys.extend_from_slice(key);
                let key = (start, self.keys.len() as u32);
                self.slots.push(Slot { key, metadata });
                self.buckets[bucket] = self.slots.len() as u32 | tag_of(hash) << POSITION_BITS;
            }
            Err(_) => return false,
        }
        true
    }

    fn clear(&mut self) {
        self.keys.clear();
        self.slots.clear();
        self.buckets.fill(0);
    }
}

fn tag_of(hash: u64) -> u32 {
    (hash >> (u64::BITS - u32::BITS + POSITION_BITS)) as u32
}

/// A cache of the revisions and leases of recently changed keys.
#[derive(Debug)]
pub(crate) struct KeyCache {
    young: Generation,
    old: Generation,
    /// Maximum keys per generation.
    keys_max: usize,
    /// The young generation's size as a multiple of the initial size.
    growth: usize,
    growth_max: usize,
    /// Number of keys in the young generation that existed in the store but were in neither generation when written.
    misses: usize,
    /// Whether every live key is cached, so that a miss means that the key does not exist.
    is_complete: bool,
}

impl KeyCache {
    /// Creates an empty cache with an initial capacity of `keys`. If the store is empty too, the cache starts out
    /// complete: a miss means that the key does not exist.
    pub(crate) fn new(keys: usize, growth_max: usize, is_empty: bool) -> Self {
        let keys_max = (keys / 2).clamp(1, (1 << POSITION_BITS) - 1);
        Self {
            young: Generation::new(keys_max),
            old: Generation::new(keys_max),
            keys_max,
            growth: 1,
            growth_max: growth_max.clamp(1, ((1 << POSITION_BITS) - 1) / keys_max),
            misses: 0,
            is_complete: is_empty,
        }
    }

    /// Returns the capacity as a multiple of the initial capacity.
    pub(crate) fn growth(&self) -> usize {
        self.growth
    }

    pub(crate) fn get(&self, key: &[u8]) -> Lookup {
        let hash = xxh3_64(key);
        let found = [&self.young, &self.old].into_iter().find_map(|generation| {
            let position = generation.find(hash, key).ok()?;
            Some(generation.slots[position].metadata)
        });
        match found {
            Some(metadata) if metadata.version > 0 => Lookup::Live(metadata),
            None if !self.is_complete => Lookup::Unknown,
            _ => Lookup::Absent,
        }
    }

    /// Prefetches these keys' entries into the CPU cache. Each lookup has three dependent cache misses, and handling
    /// many keys together lets the CPU overlap them.
    pub(crate) fn warm<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) {
        let guess = |key: &Bytes| {
            let hash = xxh3_64(key);
            let slot_in = |generation: &Generation| generation.slot_at(generation.bucket(hash, 0), hash);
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

    /// Records the new state of a key. `None` means that it was deleted.
    pub(crate) fn set(&mut self, key: &[u8], metadata: Option<KeyMetadata>) {
        let (hash, metadata) = (xxh3_64(key), metadata.unwrap_or_default());
        let slots_before = self.young.slots.len();
        if !self.young.set(hash, key, metadata) {
            self.is_complete = false;
            // The young generation had no space for the key. Update the old generation's entry, which would otherwise
            // be stale.
            if self.old.find(hash, key).is_ok() {
                self.old.set(hash, key, metadata);
            }
        }
        if self.young.slots.len() > slots_before && metadata.version > 1 && self.old.find(hash, key).is_err() {
            self.misses += 1;
        }
        if self.young.slots.len() >= self.keys_max || self.young.keys.len() >= self.keys_max * KEY_BYTES_AVERAGE {
            self.begin_generation();
        }
    }

    fn begin_generation(&mut self) {
        self.is_complete &= self.old.slots.is_empty();
        let is_too_small = mem::take(&mut self.misses) * MISS_SHARE > self.young.slots.len();
        if is_too_small {
            let growth = (4 * self.growth).min(self.growth_max);
            (self.growth, self.keys_max) = (growth, self.keys_max / self.growth * growth);
        }
        mem::swap(&mut self.young, &mut self.old);
        if self.young.buckets.len() < 2 * self.keys_max {
            self.young = Generation::new(self.keys_max);
        } else {
            self.young.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata(version: i64) -> KeyMetadata {
        KeyMetadata {
            version,
            ..KeyMetadata::default()
        }
    }

    fn version(cache: &KeyCache, key: &str) -> Option<i64> {
        match cache.get(key.as_bytes()) {
            Lookup::Live(metadata) => Some(metadata.version),
            Lookup::Absent => Some(0),
            Lookup::Unknown => None,
        }
    }

    #[test]
    fn recently_changed_keys_are_cached_until_evicted() {
        let mut cache = KeyCache::new(8, 1, false);
        assert_eq!(version(&cache, "a"), None);
        for (key, made) in [("a", 1), ("b", 2), ("a", 3)] {
            cache.set(key.as_bytes(), Some(metadata(made)));
        }
        cache.set(b"b", None);
        assert_eq!((version(&cache, "a"), version(&cache, "b")), (Some(3), Some(0)));
        // The fourth distinct key fills the young generation. Four more keys then evict that generation.
        cache.set(b"c", Some(metadata(1)));
        cache.set(b"d", Some(metadata(1)));
        cache.set(b"a", Some(metadata(4)));
        assert_eq!((version(&cache, "a"), version(&cache, "c")), (Some(4), Some(1)));
        for key in ["e", "f", "g"] {
            cache.set(key.as_bytes(), Some(metadata(1)));
        }
        assert_eq!((version(&cache, "a"), version(&cache, "c")), (Some(4), None));
        cache.warm([Bytes::from("a"), Bytes::from("c")].iter());
    }

    #[test]
    fn cache_miss_in_a_new_store_means_the_key_is_absent_until_the_first_eviction() {
        let mut cache = KeyCache::new(4, 1, true);
        assert_eq!(version(&cache, "z"), Some(0));
        for key in ["a", "b", "c"] {
            cache.set(key.as_bytes(), Some(metadata(1)));
        }
        assert_eq!(version(&cache, "z"), Some(0));
        cache.set(b"d", Some(metadata(1)));
        assert_eq!(
            (version(&cache, "z"), version(&cache, "a"), version(&cache, "d")),
            (None, None, Some(1))
        );
    }

    #[test]
    fn cache_grows_for_rewritten_keys_but_not_for_new_keys() {
        for (growth_max, grown, cached_keys) in [(64, 16, 100..=100), (2, 2, 16..=32)] {
            let mut cache = KeyCache::new(16, growth_max, true);
            let keys = || (0..100).map(|key| key.to_string());
            for round in 1..=5 {
                keys().for_each(|key| cache.set(key.as_bytes(), Some(metadata(round))));
                assert!(keys().all(|key| version(&cache, &key).is_none_or(|version| version == round)));
                assert!(round > 1 || cache.growth() == 1);
            }
            assert_eq!(cache.growth(), grown);
            assert!(cached_keys.contains(&keys().filter_map(|key| version(&cache, &key)).count()));
        }
    }

    #[test]
    fn key_is_updated_in_the_old_generation_if_insertion_into_the_young_one_fails() {
        let mut cache = KeyCache::new(1 << 10, 1, true);
        let (hash, key) = (xxh3_64(b"k"), b"k");
        cache.set(key, Some(metadata(1)));
        mem::swap(&mut cache.young, &mut cache.old);
        for step in 0..PROBES_MAX {
            let bucket = cache.young.bucket(hash, step);
            // Occupy the bucket with another hash.
            cache.young.buckets[bucket] = 1 | (tag_of(hash) ^ 1) << POSITION_BITS;
        }
        cache.set(key, Some(metadata(2)));
        assert_eq!((version(&cache, "k"), version(&cache, "z")), (Some(2), None));
        let long = "l".repeat(KEY_BYTES_MAX + 1);
        cache.set(long.as_bytes(), Some(metadata(1)));
        assert_eq!(version(&cache, &long), None);
    }
}
