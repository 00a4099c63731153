//! Parses and formats timestamps. Times are UTC unless a zone is given.
//!
//! Every time on the command line selects a past state, so the future and ambiguous input are refused. Unix seconds and
//! durations are handled here. The grammar of `date --date` is not used, because it finds a meaning for almost any text.

mod calendar;
mod tokens;
mod zone;

use jiff::{SignedDuration, Span, Timestamp, tz::TimeZone};

use self::{
    tokens::{INVALID, Unit, unit},
    zone::Zone,
};

const TEXT_BYTES_MAX: usize = 200;

/// Parses a past time, such as `10m`, `1 hour ago`, `1766224800` or `2026-12-20 10:00 Asia/Shanghai`, into Unix
/// milliseconds.
pub fn parse(text: &str) -> Result<u64, String> {
    parse_at(text, Timestamp::now())
}

/// Returns whether the meaning of `text` depends on when it is parsed, as that of `10m` or `yesterday` does.
pub fn is_relative(text: &str) -> bool {
    let now = Timestamp::now();
    // More than a year, so that a date without a year counts too.
    let later = now + SignedDuration::from_hours(400 * 24);
    interpret(text, now) != interpret(text, later)
}

/// Formats Unix milliseconds as `2026-12-20T10:00:00.123Z`.
pub fn format(ms: u64) -> String {
    let time = i64::try_from(ms)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.map_or_else(|| format!("{ms} ms after 1970"), |time| format!("{time:.3}"))
}

fn parse_at(text: &str, now: Timestamp) -> Result<u64, String> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(format!("a text of more than {TEXT_BYTES_MAX} bytes {INVALID}"));
    }
    let time = interpret(text, now).map_err(|reason| format!("{text:?} {reason}"))?;
    if time > now {
        return Err(format!(
            "{text:?} is in the future: it means {time:.3}, and this host's clock shows {now:.3}. Times are UTC unless \
             a zone such as +08:00 or Asia/Shanghai follows, and a past duration is written \"10 minutes ago\""
        ));
    }
    u64::try_from(time.as_millisecond()).map_err(|_| format!("{text:?} is before 1970"))
}

/// Returns the instant that `text` names. An error is the rest of a sentence that starts with the quoted text.
fn interpret(text: &str, now: Timestamp) -> Result<Timestamp, String> {
    let mut zone = Zone::default();
    let rest = zone.take_names(text.trim())?;
    if text
        .split(|char: char| !char.is_ascii_alphabetic())
        .any(|word| word == "M")
        && !rest.contains(".m.")
    {
        return Err("is ambiguous: write m for minutes, or \"months\"".to_owned());
    }
    let relative = unix_seconds(&rest).or_else(|| duration_before(&rest, now));
    relative.unwrap_or_else(|| calendar::parse(&rest, zone, now))
}

/// Parses `1766224800` or `@1766224800.5`. Returns `None` if `text` is not a number, or is a date such as `20251220`.
fn unix_seconds(text: &str) -> Option<Result<Timestamp, String>> {
    let number = text.strip_prefix(['@', '-', '+']).unwrap_or(text);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) || (text == whole && whole.len() == 8) {
        return None;
    }
    if whole.len() > 11 {
        let (seconds, rest) = whole.split_at(10);
        return Some(Err(format!(
            "is too large for Unix seconds: if it counts milliseconds or a smaller unit, write @{seconds}.{rest}"
        )));
    }
    if !text.starts_with('@') && (text != number || whole.len() < 9) {
        return Some(Err(format!(
            "is ambiguous: add a unit, as in {whole}m, or write a clock time as 10:00. A revision has its own flag"
        )));
    }
    let nanoseconds = format!("{fraction:0<9.9}").parse().ok()?;
    Some(Timestamp::new(whole.parse().ok()?, nanoseconds).map_err(|_| INVALID.to_owned()))
}

/// Parses `10m`, `-1h30m`, `last hour` or `1 hour 10 minutes ago`. Returns `None` if `text` is not a duration.
fn duration_before(text: &str, now: Timestamp) -> Option<Result<Timestamp, String>> {
    if let Some(name) = text.strip_prefix("last ").filter(|name| unit(name).is_some()) {
        return duration_before(&format!("1 {name} ago"), now);
    }
    let unsigned = text.strip_prefix('-').unwrap_or(text);
    let terms = unsigned.strip_suffix("ago").unwrap_or(unsigned);
    let (has_minus, has_ago) = (unsigned.len() < text.len(), terms.len() < unsigned.len());
    let (mut rest, mut months, mut seconds, mut is_compact) = (terms.trim(), 0.0, 0.0, true);
    loop {
        let (number, after) = match rest.strip_prefix("a ").or_else(|| rest.strip_prefix("an ")) {
            Some(after) => ("1", &rest[rest.len() - after.len() - 1..]),
            None => split_while(rest, |char| char.is_ascii_digit() || char == '.'),
        };
        is_compact &= !after.starts_with(char::is_whitespace);
        let (name, after) = split_while(after.trim_start(), |char| char.is_ascii_alphabetic());
        let count: f64 = number.parse().ok()?;
        match unit(name)? {
            Unit::Seconds(length) => seconds += count * length,
            Unit::Months(length) => months += count * length,
        }
        rest = after.trim_start_matches([' ', ',']);
        rest = rest.strip_prefix("ago ").filter(|_| has_ago).unwrap_or(rest);
        rest = rest.strip_prefix("and ").unwrap_or(rest);
        if rest.is_empty() {
            break;
        }
    }
    if has_minus && has_ago {
        return Some(Err("is ambiguous: use either \"-\" or \"ago\"".to_owned()));
    }
    // `date` reads "10 minutes" as a time in the future.
    let sign = if has_minus || has_ago || is_compact { -1.0 } else { 1.0 };
    Some(shift(now, sign * months, sign * seconds).ok_or_else(|| INVALID.to_owned()))
}

fn split_while(text: &str, is_wanted: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|char| !is_wanted(char)).unwrap_or(text.len()))
}

/// Returns `None` for a fraction of a month and on overflow.
fn shift(now: Timestamp, months: f64, seconds: f64) -> Option<Timestamp> {
    let months = Span::new().try_months(months.to_string().parse::<i64>().ok()?).ok()?;
    let day = now.to_zoned_datetime(TimeZone::UTC).checked_add(months).ok()?;
    let duration = SignedDuration::try_from_secs_f64(seconds).ok()?;
    day.timestamp().checked_add(duration).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// 2025-12-20T10:00:00Z.
    const TEN: u64 = 1_766_224_800_000;

    fn parse_at_ten(text: &str) -> Result<u64, String> {
        parse_at(text, Timestamp::from_millisecond(TEN as i64).unwrap())
    }

    #[test]
    fn time_zone_defaults_to_utc() {
        for text in [
            "2025-12-20 10:00:00",
            "2025-12-20 10:00:00Z",
            "2025-12-20T10:00:00Z",
            "2025-12-20T12:00:00+02:00",
            "2025-12-20 05:00 EST",
            " 2025-12-20 10:00\r\n",
            "@1766224800",
            "1766224800",
            "20251220 10:00",
            "Sat Dec 20 10:00:00 UTC 2025",
            "2025-12-20 18:00 Asia/Shanghai",
            "2025-12-20 18:00 +08:00 Asia/Shanghai",
            "TZ=\"Asia/Shanghai\" 2025-12-20 18:00",
            "TZ=\"CST-8\" 2025-12-20 18:00",
            "2025-12-20 18:00 (UTC+8)",
            "2025-12-20 18:00 UTC +8",
            "2025-12-20 11:00 (CET)",
            "2025-12-20 18:00 (Asia/Shanghai)",
            "2025-12-20T18:00:00+08:00[Asia/Shanghai]",
            "2025-12-20 18:00:00.000000000 +0800 CST",
            "2025-12-20 15:30:00+0530",
            "2025-12-20 02:00:00-08",
            "2025-12-20 10:00:00,000",
            "2025/12/20 10:00 A.M.",
            "Sat, 20 Dec 2025 10:00:00 GMT",
            "December 20, 2025 6pm GMT+8",
            "2025-12-20 12am -10:00",
        ] {
            assert_eq!(parse(text), Ok(TEN), "{text}");
            assert!(!is_relative(text), "{text}");
        }
        assert_eq!(parse("@1766224800.007"), Ok(TEN + 7));
        assert_eq!(format(TEN + 7), "2025-12-20T10:00:00.007Z");
    }

    #[test]
    fn rejects_invalid_times() {
        for text in ["", " ", "soon", "1969-12-31", "2025-13-01", "Asia/Shanghai", "ago", "-"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn relative_times_resolve_to_times_before_now() {
        for (text, minutes) in [
            ("now", 0),
            ("10m", 10),
            ("-10m", 10),
            ("10m ago", 10),
            ("-10 minutes", 10),
            ("600s", 10),
            ("1h ago", 60),
            ("an hour ago", 60),
            ("1h30m", 90),
            ("1.5h", 90),
            ("1 hour 10 minutes ago", 70),
            ("1 Hour and 10 Minutes ago", 70),
            ("1 hour ago 10 minutes ago", 70),
            ("09:00", 60),
            ("17:00 Asia/Shanghai", 60),
            ("yesterday", 24 * 60),
            ("2 days ago 09:00", 49 * 60),
            ("last hour", 60),
            ("last Friday 10:00", 24 * 60),
            ("Dec 20 09:00:00", 60),
            // The day is that of the zone, where it is still 19 December.
            ("22:00 -11:00", 60),
            ("1 month ago", 30 * 24 * 60),
        ] {
            assert_eq!(parse_at_ten(text), Ok(TEN - minutes * 60_000), "{text}");
            assert!(is_relative(text), "{text}");
        }
    }

    #[test]
    fn refuses_future_and_ambiguous_times() {
        for (text, reason) in [
            ("10 minutes", "in the future: it means 2025-12-20T10:10:00.000Z"),
            ("2025-12-20 18:00", "in the future: it means 2025-12-20T18:00:00.000Z"),
            ("tomorrow", "in the future"),
            ("+10m", "not a valid time"),
            ("yesterday 10h", "not a valid time"),
            ("99999999999999999999999d", "not a valid time"),
            ("9", "ambiguous"),
            ("-10", "ambiguous"),
            ("10M", "ambiguous"),
            ("-10m ago", "ambiguous"),
            ("yesterday 1 hour 10 minutes ago", "ambiguous"),
            ("2025-12-19 10:00 CST", "ambiguous"),
            ("2025-12-19 14:00 GST", "share that abbreviation"),
            ("2025-12-19 10:00 (PST)", "share that abbreviation"),
            ("2025-07-19 10:00 CET", "contradicts"),
            ("2025-12-19 10:00Z (UTC+8)", "contradicts"),
            ("2025-12-19 10:00 Etc/GMT+8", "inverted"),
            ("TZ=\"UTC+8\" 2025-12-19 10:00", "inverted"),
            ("2025-12-19 10:10:00 -10 minutes", "either a date or a duration"),
            ("2025-12-19 10:10:00 -10m", "not a valid time"),
            ("2025-12-19 10:00 (Beijing time)", "not a valid time"),
            ("2025-12-19 10:00 - 11:00", "not a valid time"),
            ("2025-12-19 1000", "not a valid time"),
            ("2025-12-19 13:00 pm", "not a valid time"),
            ("Monday 2025-12-19", "not a valid time"),
            ("10/12/2025 10:00", "not a valid time"),
            ("25-12-19", "not a valid time"),
            ("today", "ambiguous"),
            ("1766224800123", "write @1766224800.123"),
            ("2025-03-30 02:30 Europe/Berlin", "does not exist"),
            ("2025-10-26 02:30 Europe/Berlin", "twice"),
            ("2025-12-19 10:00Z Asia/Shanghai", "contradicts"),
            ("2025-12-19 10:00 Asia/Shanghia", "unknown time zone"),
            ("TZ=\"Asia/Shanghia\" 2025-12-19 10:00", "unknown time zone"),
        ] {
            let error = parse_at_ten(text).expect_err(text);
            assert!(error.contains(reason), "{error}");
        }
        let second = parse_at_ten("2025-10-26 02:30 +01 Europe/Berlin").unwrap();
        assert_eq!(format(second), "2025-10-26T01:30:00.000Z");
    }

    #[test]
    fn time_zone_database_is_bundled() {
        assert!(jiff::tz::TimeZoneDatabase::bundled().get("Asia/Shanghai").is_ok());
    }

    #[test]
    fn parses_relative_times() {
        let now_ms = || Timestamp::now().as_millisecond() as u64;
        for (text, ago_ms) in [("10 minutes ago", 600_000), ("now", 0)] {
            let before = now_ms();
            let parsed = parse(text).expect("a valid time");
            assert!((before..=now_ms()).contains(&(parsed + ago_ms)), "{text}");
        }
    }

    proptest! {
        #[test]
        fn formatted_times_round_trip(ms in 0..=TEN) {
            prop_assert_eq!(parse_at_ten(&format(ms)), Ok(ms));
            prop_assert_eq!(parse_at_ten(&format!("@{}.{:03}", ms / 1000, ms % 1000)), Ok(ms));
        }

        #[test]
        fn both_hours_and_minutes_of_a_relative_time_are_subtracted_from_now(hours in 0..9_999_u64, minutes in 0..9_999_u64) {
            let expected = Ok(TEN - (hours * 60 + minutes) * 60_000);
            prop_assert_eq!(&parse_at_ten(&format!("{hours}h{minutes}m")), &expected);
            prop_assert_eq!(&parse_at_ten(&format!("{hours} hours {minutes} minutes ago")), &expected);
        }

        #[test]
        fn no_word_after_a_date_and_time_is_ignored(word in r"[-+(]?([a-y]{1,5}|[1-9]{1,4})\)?") {
            let is_utc = ["utc", "gmt", "wet", "am"].contains(&word.trim_matches(['(', ')']));
            let parsed = parse_at_ten(&format!("2025-12-19 10:00 {word}"));
            prop_assert!(is_utc || parsed != Ok(TEN - 86_400_000));
        }

        #[test]
        fn parsing_arbitrary_text_never_panics_or_returns_a_future_time(
            text in r#"([0-9]{1,14}|[-+@.:, "TZ=]|[a-z]|an? |ago|hours|months|now|Asia/Tokyo|2025-10-26|\PC){0,8}"#
        ) {
            prop_assert!(parse_at_ten(&text).unwrap_or(0) <= TEN);
        }
    }
}
