//! The host's wall clock.

/// Returns the Unix time in milliseconds, or 0 if the clock is set before 1970.
pub fn unix_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond().max(0)
}
