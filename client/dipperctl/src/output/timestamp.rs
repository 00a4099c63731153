//! Parses and formats timestamps. Times are UTC unless a zone is given.

use jiff::{Timestamp, tz::TimeZone};
use parse_datetime::parse_datetime_at_date;

/// Parses `10 minutes ago`, `2026-12-20 10:00:00Z`, or anything else that `date --date` accepts, into Unix
/// milliseconds.
pub fn parse(text: &str) -> Result<u64, String> {
    let now = Timestamp::now().to_zoned_datetime(TimeZone::UTC);
    let example = "try \"10 minutes ago\" or \"2026-12-20 10:00:00Z\"";
    // The parser fills in omitted fields from the current time, so it would accept an empty string.
    let given = Some(text).filter(|text| !text.trim().is_empty());
    let time = given.and_then(|text| parse_datetime_at_date(now, text).ok()?.into_zoned());
    let time = time.ok_or_else(|| format!("{text:?} is not a valid time: {example}"))?;
    u64::try_from(time.timestamp().as_millisecond()).map_err(|_| format!("{text:?} is before 1970"))
}

/// Formats Unix milliseconds as `2026-12-20T10:00:00.123Z`.
pub fn format(ms: u64) -> String {
    let time = i64::try_from(ms)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.map_or_else(|| format!("{ms} ms after 1970"), |time| format!("{time:.3}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_zone_defaults_to_utc() {
        let ten = 1_766_224_800_000;
        for text in [
            "2025-12-20 10:00:00",
            "2025-12-20 10:00:00Z",
            "2025-12-20T10:00:00Z",
            "2025-12-20T12:00:00+02:00",
            "2025-12-20 05:00 EST",
            " 2025-12-20 10:00\r\n",
            "@1766224800",
        ] {
            assert_eq!(parse(text), Ok(ten), "{text}");
        }
        assert_eq!(format(ten + 7), "2025-12-20T10:00:00.007Z");
    }

    #[test]
    fn rejects_invalid_times() {
        for text in ["", " ", "soon", "1969-12-31", "2025-13-01"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    #[ignore = "make test-faults: asserts latency"]
    fn parses_relative_times() {
        let ago = |text| Timestamp::now().as_millisecond() as u64 - parse(text).expect("a valid time");
        assert!((600_000..601_000).contains(&ago("10 minutes ago")));
        assert!(ago("now") < 1_000);
    }
}
