//! Monotonic clocks that measure the age of tokens, so that no member's wall clock decides when a token expires.
//!
//! Every member process has a clock that starts at zero and has a random ID. A token records the issuing process's
//! clock ID and the clock's reading at the time of issue. Members exchange the readings of all clocks that they know,
//! and each member extrapolates the readings with its own monotonic clock:
//!
//! ```text
//!   m1 issues a token            clock 7f3a, reading 500 s
//!   m3 received 20 s ago         clock 7f3a, reading 490 s     so it reads 510 s now, and the token is 10 s old
//! ```
//! The clock of a process that has exited stays known and keeps advancing, so its tokens survive a rolling restart.
//! Nothing is stored or replicated: after all members restart together, the earlier clocks are unknown.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Instant,
};

/// Maximum number of other processes' clocks that a member remembers. A member creates a new clock whenever it
/// starts. Above this limit, the clock with the oldest reading is evicted.
const CLOCKS_MAX: usize = 256;

/// The clock of this process, and the clocks of other members' processes.
pub struct TokenClocks {
    own_id: u64,
    started: Instant,
    others: Mutex<BTreeMap<u64, Reading>>,
}

/// The latest known reading of another process's clock.
#[derive(Clone, Copy)]
struct Reading {
    ms: u64,
    /// This process's clock at the time of the reading. Negative if the reading was taken before this process started.
    taken_at_ms: i64,
}

impl Reading {
    fn age_ms(self, now_ms: u64) -> u64 {
        now_ms.saturating_add_signed(self.taken_at_ms.saturating_neg())
    }
}

impl TokenClocks {
    /// Starts the clock of this process.
    pub(super) fn start() -> Self {
        Self {
            own_id: getrandom::u64().expect("the OS provides random bytes"),
            started: Instant::now(),
            others: Mutex::default(),
        }
    }

    pub(super) fn own_id(&self) -> u64 {
        self.own_id
    }

    /// Returns the reading of this process's clock.
    pub(super) fn own_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Estimates the reading of clock `id` at local time `now_ms`. Returns `None` if that clock is unknown. The
    /// estimate is too low by the network delay of the last exchange, so a token never expires early.
    pub(super) fn reading_ms(&self, id: u64, now_ms: u64) -> Option<u64> {
        if id == self.own_id {
            return Some(now_ms);
        }
        let reading = *self.others().get(&id)?;
        Some(reading.ms.saturating_add(reading.age_ms(now_ms)))
    }

    /// Encodes this process's clock for [`Self::merge`]. The text is valid in the query of a URL.
    pub fn encode_own(&self) -> String {
        format!("{:x}.{}.0", self.own_id, self.own_ms())
    }

    /// Encodes all known clocks for [`Self::merge`], as `id.reading_ms.age_ms` separated by commas.
    pub fn encode_all(&self) -> String {
        let (others, now_ms) = (self.others(), self.own_ms());
        let encode = |(id, reading): (&u64, &Reading)| format!("{id:x}.{}.{}", reading.ms, reading.age_ms(now_ms));
        let mut clocks: Vec<String> = others.iter().map(encode).collect();
        clocks.push(self.encode_own());
        clocks.join(",")
    }

    /// Merges the readings that another member sent, keeping the later reading of each clock. Skips malformed entries.
    pub fn merge(&self, encoded: &str) {
        let (mut others, now_ms) = (self.others(), self.own_ms());
        let readings = encoded.split(',').filter_map(|entry| decode(entry, now_ms));
        for (id, reading) in readings {
            if id != self.own_id && others.get(&id).is_none_or(|known| known.ms < reading.ms) {
                others.insert(id, reading);
            }
            if others.len() > CLOCKS_MAX
                && let Some((&oldest, _)) = others.iter().min_by_key(|(_, reading)| reading.taken_at_ms)
            {
                others.remove(&oldest);
            }
        }
    }

    fn others(&self) -> MutexGuard<'_, BTreeMap<u64, Reading>> {
        self.others.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn decode(entry: &str, now_ms: u64) -> Option<(u64, Reading)> {
    let mut fields = entry.split('.');
    let id = u64::from_str_radix(fields.next()?, 16).ok()?;
    let ms = fields.next()?.parse().ok()?;
    let taken_at_ms = now_ms
        .cast_signed()
        .checked_sub_unsigned(fields.next()?.parse().ok()?)?;
    Some((id, Reading { ms, taken_at_ms }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// Returns the reading of clock `id` in whole hours, so that the test's own run time does not affect the result.
    fn hours(clocks: &TokenClocks, id: u64) -> Option<u64> {
        clocks.reading_ms(id, clocks.own_ms()).map(|ms| ms / HOUR_MS)
    }

    #[test]
    fn peers_share_and_keep_advancing_the_token_clock_of_an_exited_process() {
        let (first, second) = (TokenClocks::start(), TokenClocks::start());
        first.merge(&format!("a.{}.{}", 5 * HOUR_MS, 2 * HOUR_MS));
        second.merge(&first.encode_all());
        assert_eq!(hours(&second, 0xa), Some(7));
        assert_eq!(hours(&second, first.own_id()), Some(0));
        assert_eq!(hours(&second, 0xb), None);
        let later = second.reading_ms(0xa, second.own_ms() + HOUR_MS);
        assert_eq!(later.map(|ms| ms / HOUR_MS), Some(8));
    }

    #[test]
    fn clock_reading_is_replaced_only_by_a_later_reading() {
        let clocks = TokenClocks::start();
        clocks.merge(&format!("a.{}.{}", 5 * HOUR_MS, 2 * HOUR_MS));
        clocks.merge(&format!("a.{}.0,a.{HOUR_MS}.0", 5 * HOUR_MS));
        assert_eq!(hours(&clocks, 0xa), Some(7));
        // The process was suspended for an hour, during which its clock stopped.
        clocks.merge(&format!("a.{}.0", 6 * HOUR_MS));
        assert_eq!(hours(&clocks, 0xa), Some(6));
    }

    #[test]
    fn clock_merge_skips_malformed_entries() {
        let clocks = TokenClocks::start();
        clocks.merge(&format!(",x.1.1,a,a.1,a.-1.0,a.1.-1,a.1.{0},b.{0}.5", u64::MAX));
        assert_eq!(hours(&clocks, 0xa), None);
        assert_eq!(clocks.reading_ms(0xb, clocks.own_ms()), Some(u64::MAX));
    }

    #[test]
    fn least_recently_updated_clock_is_evicted_when_too_many_clocks_are_tracked() {
        let clocks = TokenClocks::start();
        for id in 0..=CLOCKS_MAX as u64 {
            clocks.merge(&format!("{id:x}.0.{}", id * HOUR_MS));
        }
        assert_eq!(hours(&clocks, 1), Some(1));
        assert_eq!(hours(&clocks, CLOCKS_MAX as u64), None);
    }
}
