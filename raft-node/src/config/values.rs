//! Parses numbers, booleans and durations in Go's syntax.
//!
//! Combinations of values are validated in `checks`.

use std::{fmt, time::Duration};

use bytesize::ByteSize;
use host::resources::memory::MemoryBudget;
use proto::duration::ParseError;

/// Parses a non-negative integer.
pub fn whole(text: &str) -> Result<u64, String> {
    match text.parse::<u64>() {
        Ok(number) => Ok(number),
        Err(_) if !text.is_empty() && text.bytes().all(|digit| digit.is_ascii_digit()) => {
            Err("value out of range".to_owned())
        }
        Err(_) => Err("a whole number is needed".to_owned()),
    }
}

/// Parses an integer that may have underscores and a base, as Go and YAML write it: `-1_000`, `0x10`, `0o17`, `0b11`.
/// Unlike there, a leading zero does not mean octal.
pub fn integer(text: &str) -> Option<i128> {
    let plain = text.replace('_', "").to_ascii_lowercase();
    let unsigned = plain.strip_prefix(['+', '-']).unwrap_or(&plain);
    let bases = [("0x", 16), ("0o", 8), ("0b", 2), ("", 10)];
    let (digits, radix) = bases
        .iter()
        .find_map(|(prefix, radix)| Some((unsigned.strip_prefix(prefix)?, *radix)))?;
    let number = i128::from_str_radix(digits, radix)
        .ok()
        .filter(|_| !digits.starts_with(['+', '-']))?;
    Some(if plain.starts_with('-') { -number } else { number })
}

/// Parses a size with a unit, such as `8GiB` or `8G`, into bytes.
pub fn size(text: &str) -> Option<u64> {
    let ByteSize(bytes) = text.parse().ok()?;
    text.ends_with(char::is_alphabetic).then_some(bytes)
}

/// Parses `--quota-backend-bytes`, which may be negative. The `spelling` module has already converted any unit.
pub fn quota(text: &str) -> Result<i64, String> {
    text.parse()
        .map_err(|_| "a size such as 8589934592 or 8GiB is needed, or -1 for no quota".to_owned())
}

/// Parses `--memory-budget`: a number of bytes with an optional unit. Zero selects the default.
pub fn memory_budget(text: &str) -> Result<MemoryBudget, String> {
    let budget = match text.trim().parse() {
        Ok(ByteSize(0)) => Some(MemoryBudget::detect()),
        Ok(ByteSize(bytes)) => MemoryBudget::new(bytes),
        Err(_) => None,
    };
    let min = MemoryBudget::MIN.bytes() >> 20;
    budget.ok_or_else(|| format!("a size of at least {min}MiB is needed, such as 512MiB or 2GiB"))
}

/// Reads a boolean.
pub fn switch(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("true or false is needed".to_owned()),
    }
}

/// Splits a comma-separated list.
pub fn list(text: &str) -> Vec<String> {
    let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
    names.map(ToOwned::to_owned).collect()
}

/// Reads a duration such as `10m`, `1h30m`, `1.5s` or `100ms`; a bare `0` is zero.
pub fn duration(text: &str) -> Result<Duration, String> {
    proto::duration::parse(text).map_err(|error| match error {
        ParseError::Invalid => "a duration such as 10m, 1h30m or 500ms is needed".to_owned(),
        ParseError::OutOfRange => "value out of range".to_owned(),
    })
}

/// Returns whether `text` is a number of nanoseconds that was probably meant in another unit. The configuration file
/// turns a bare number into nanoseconds.
pub fn is_unit_forgotten(text: &str) -> bool {
    text.ends_with("ns") && duration(text).is_ok_and(|time| !time.is_zero() && time < Duration::from_millis(1))
}

/// Reads a duration, and refuses one whose unit was forgotten.
pub fn delay(text: &str) -> Result<Duration, String> {
    if is_unit_forgotten(text) {
        return Err("a bare number means nanoseconds. Use a unit, as in 10s".to_owned());
    }
    duration(text)
}

/// The amount of history that automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Keeps all history until the quota or a disk runs short. This is the default in either mode.
    WhileSpaceLasts,
    Time(Duration),
    /// Keeps the latest `count` revisions, and compacts once per `interval`.
    Revisions {
        count: i64,
        interval: Duration,
    },
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WhileSpaceLasts => f.write_str("while space lasts"),
            Self::Time(time) => write!(f, "{time:?}"),
            Self::Revisions { count, .. } => write!(f, "{count} revisions"),
        }
    }
}

/// Parses `--auto-compaction-retention` as a number of revisions. Zero disables compaction.
pub fn revisions(text: &str, interval: Duration) -> Result<Option<Retention>, String> {
    let count = text.parse::<i64>().ok().filter(|count| *count >= 0);
    let count = count.ok_or("a number of revisions is needed")?;
    Ok((count > 0).then_some(Retention::Revisions { count, interval }))
}

/// Parses `--auto-compaction-retention` as a duration. A number without a unit means hours. Zero disables compaction.
pub fn retention(text: &str) -> Result<Option<Retention>, String> {
    let retention = match text.parse::<u64>() {
        Ok(hours) => Duration::from_secs(hours.checked_mul(3600).ok_or("value out of range")?),
        Err(_) => duration(text)?,
    };
    Ok((!retention.is_zero()).then_some(Retention::Time(retention)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_budget_accepts_common_size_units() {
        for text in ["536870912", "512MiB", "512Mi", "512 MiB", "512mib", "0.5GiB", " 512Mi "] {
            assert_eq!(memory_budget(text).map(MemoryBudget::bytes), Ok(512 << 20), "{text}");
        }
        assert_eq!(memory_budget("2GB").map(MemoryBudget::bytes), Ok(2_000_000_000));
        assert_eq!(memory_budget("0"), Ok(MemoryBudget::detect()));
        for text in ["", "512", "31MiB", "-1", "50%", "1,5GiB", "GiB", "2 gigs"] {
            assert!(memory_budget(text).unwrap_err().contains("at least 32MiB"), "{text}");
        }
    }

    #[test]
    fn retention_without_unit_is_parsed_as_hours() {
        assert_eq!(retention("2"), Ok(Some(Retention::Time(Duration::from_hours(2)))));
        assert_eq!(retention("5m"), Ok(Some(Retention::Time(Duration::from_mins(5)))));
        assert_eq!(retention("0"), Ok(None));
        assert!(retention("soon").is_err());
        assert!(retention("18446744073709551615").is_err());
        let (count, interval) = (1000, Duration::from_mins(5));
        let revisions = |text| revisions(text, interval);
        assert_eq!(revisions("1000"), Ok(Some(Retention::Revisions { count, interval })));
        assert_eq!(revisions("0"), Ok(None));
        assert!(revisions("-1").is_err() && revisions("5m").is_err());
    }
}
