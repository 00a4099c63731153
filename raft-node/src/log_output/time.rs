//! Formats times for log lines and file names.

use std::time::SystemTime;

use jiff::Timestamp;

/// Formats a time as `2026-12-20T02:03:04.567Z`.
pub fn rfc3339(now: SystemTime) -> String {
    format!("{:.3}", Timestamp::try_from(now).unwrap_or_default())
}
