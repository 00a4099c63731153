//! The map of verified tokens. Requests wait during an insertion, so each one checks only a few entries for expiry.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;

/// Number of entries that one insertion checks. Under steady logins, about 1 in this many entries has expired.
const CHECKS_PER_INSERT: usize = 4;

/// A bounded map that evicts only expired entries, because an entry may hold its token's extended expiry.
pub(super) struct TokenCache<T> {
    entries: HashMap<Bytes, T>,
    /// Each key of `entries` once, starting with the next one to check.
    order: VecDeque<Bytes>,
    capacity: usize,
}

impl<T> TokenCache<T> {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            entries: HashMap::new(),
            order: VecDeque::new(),
            capacity,
        }
    }

    pub(super) fn get(&self, token: &[u8]) -> Option<&T> {
        self.entries.get(token)
    }

    /// Adds or replaces the entry of `token`. Does not add it to a cache that remains full.
    pub(super) fn insert(&mut self, token: &[u8], entry: T, is_expired: impl Fn(&T) -> bool) {
        self.evict(is_expired);
        if let Some(old) = self.entries.get_mut(token) {
            *old = entry;
        } else if self.entries.len() < self.capacity {
            let token = Bytes::copy_from_slice(token);
            self.order.push_back(token.clone());
            self.entries.insert(token, entry);
        }
    }

    fn evict(&mut self, is_expired: impl Fn(&T) -> bool) {
        for _ in 0..CHECKS_PER_INSERT {
            let Some(token) = self.order.pop_front() else { return };
            if is_expired(&self.entries[&token]) {
                self.entries.remove(&token);
            } else {
                self.order.push_back(token);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const CAPACITY: usize = 1_000;

    #[test]
    fn expired_tokens_are_freed_long_before_the_cache_is_full() {
        const TTL: usize = 50;
        let mut cache = TokenCache::new(CAPACITY);
        cache.insert(b"in use", usize::MAX, |_| false);
        for now in 0..10 * CAPACITY {
            cache.insert(&now.to_be_bytes(), now + TTL, |expiry| *expiry <= now);
            assert!(cache.entries.len() < 2 * TTL, "{} entries", cache.entries.len());
        }
        assert!(cache.get(b"in use").is_some());
    }

    #[test]
    fn full_cache_is_not_scanned_and_keeps_its_valid_tokens() {
        let mut cache = TokenCache::new(CAPACITY);
        for token in 0..CAPACITY {
            cache.insert(&token.to_be_bytes(), (), |()| false);
        }
        let checks = Cell::new(0);
        cache.insert(b"new", (), |()| {
            checks.set(checks.get() + 1);
            false
        });
        assert_eq!(checks.get(), CHECKS_PER_INSERT);
        assert_eq!((cache.entries.len(), cache.get(b"new")), (CAPACITY, None));
        cache.insert(b"new", (), |()| true);
        assert!(cache.get(b"new").is_some());
    }

    #[test]
    fn token_that_is_verified_again_has_one_entry() {
        let mut cache = TokenCache::new(1);
        for entry in 0..3 {
            cache.insert(b"token", entry, |_| false);
        }
        assert_eq!((cache.get(b"token"), cache.order.len()), (Some(&2), 1));
    }
}
