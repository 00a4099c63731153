//! The sizes of recently written values. A member needs that of a key before it proposes a put with `prev_kv`, and a
//! lookup in the engine would add more than 10% to the put's CPU time.
//!
//! Each key has one slot, which holds part of its hash and its size, and which other keys overwrite. The sizes serve
//! only to reserve memory, so the wrong size of 1 lookup in 16 million changes no state.

#![allow(
    clippy::disallowed_types,
    reason = "views share the table with the writer, and no command's result depends on it"
)]

use std::sync::{
    OnceLock,
    atomic::{AtomicU32, Ordering::Relaxed},
};
use xxhash_rust::xxh3::xxh3_64;

/// Unit of a slot's size, which is its low byte. A size of 0 is unknown, as is that of any value above 255 units.
const UNIT_BYTES: usize = 128;
const SIZE_MASK: u32 = 0xff;
/// Slots per key that the table is meant for. About 9 of 10 such keys then have a slot of their own.
const SLOTS_PER_KEY: usize = 4;

/// A table of upper bounds on the sizes of values. It takes no memory and no time until it is first read.
#[derive(Debug)]
pub(crate) struct ValueSizes {
    slots: OnceLock<Box<[AtomicU32]>>,
    keys: usize,
}

impl ValueSizes {
    /// Creates a table for about `keys` keys.
    pub(crate) fn new(keys: usize) -> Self {
        Self {
            slots: OnceLock::new(),
            keys: keys.max(1),
        }
    }

    /// Returns an upper bound on the size that was last set for `key`, if that is still known.
    pub(crate) fn get(&self, key: &[u8]) -> Option<usize> {
        let empty = || (0..SLOTS_PER_KEY * self.keys).map(|_| AtomicU32::new(0)).collect();
        let (slot, tag) = find(self.slots.get_or_init(empty), key);
        let units = slot.load(Relaxed) ^ tag;
        (1..=SIZE_MASK).contains(&units).then(|| units as usize * UNIT_BYTES)
    }

    pub(crate) fn set(&self, key: &[u8], bytes: usize) {
        if let Some(slots) = self.slots.get() {
            let (slot, tag) = find(slots, key);
            let units = u8::try_from(bytes / UNIT_BYTES + 1).unwrap_or(0);
            slot.store(tag | u32::from(units), Relaxed);
        }
    }
}

/// Returns the slot of `key`, and the bits that mark the slot as its own.
fn find<'a>(slots: &'a [AtomicU32], key: &[u8]) -> (&'a AtomicU32, u32) {
    let hash = xxh3_64(key);
    (
        &slots[hash as u32 as usize % slots.len()],
        (hash >> u32::BITS) as u32 & !SIZE_MASK,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_unknown_or_at_least_the_last_one_set() {
        let sizes = ValueSizes::new(10);
        assert_eq!(sizes.get(b"k"), None);
        for (bytes, bound) in [(0, Some(128)), (300, Some(384)), (1 << 20, None), (128, Some(256))] {
            sizes.set(b"k", bytes);
            assert_eq!(sizes.get(b"k"), bound, "{bytes}");
        }
        for other in 0..1000_u32 {
            sizes.set(&other.to_be_bytes(), 0);
        }
        assert_eq!(sizes.get(b"k"), None);
    }
}
