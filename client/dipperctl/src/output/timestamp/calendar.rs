//! Parses a day, a clock time, or both. Every word must have a meaning, so no part of the input is ever ignored.

use jiff::{
    SignedDuration, Span, Timestamp,
    civil::{Date, Time, Weekday},
};

use super::{
    tokens::{INVALID, digits, unit},
    zone::Zone,
};

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];

/// Returns the instant that the lowercase `text` names. `zone` holds the zone names that were removed from it.
pub fn parse(text: &str, mut zone: Zone, now: Timestamp) -> Result<Timestamp, String> {
    let mut text = text.replace("a.m.", "am").replace("p.m.", "pm").replace(", ", " ");
    for joined in [" am", " pm", "utc +", "utc -", "gmt +", "gmt -"] {
        text = text.replace(joined, &joined.replace(' ', ""));
    }
    let (mut day, mut clocks) = (Vec::new(), Vec::new());
    for word in text.split_whitespace().flat_map(split_date_from_clock) {
        // An offset may follow a clock time without a space.
        let (start, suffix) = word.split_at(word.find(['+', '-', 'z']).unwrap_or(word.len()));
        match clock(start) {
            Some(time) if suffix.is_empty() || zone.take(suffix)? => clocks.push(time),
            _ if zone.take(word)? => {}
            _ => day.push(word),
        }
    }
    let time = match (&day[..], &clocks[..]) {
        (["now"], []) => return Ok(now),
        (["yesterday"], []) => return Ok(now - SignedDuration::from_hours(24)),
        (["tomorrow"], []) => return Ok(now + SignedDuration::from_hours(24)),
        (["today"], []) => return Err("is ambiguous: add a clock time, as in \"today 00:00\"".to_owned()),
        ([_, ..], []) => Time::midnight(),
        (_, [time]) => *time,
        _ => return Err(INVALID.to_owned()),
    };
    match date(&day, zone.wall_clock(now).date()) {
        Some(date) => zone.instant(date.to_datetime(time)),
        None if day.iter().any(|word| unit(word).is_some()) => {
            Err("is ambiguous: give either a date or a duration".to_owned())
        }
        None => Err(INVALID.to_owned()),
    }
}

/// Splits `2025-12-20t10:00` at the `t`, and leaves any other word whole.
fn split_date_from_clock(word: &str) -> Vec<&str> {
    match word.split_once('t') {
        Some((date, clock)) if numeric_date(date).is_some() && !clock.is_empty() => vec![date, clock],
        _ => vec![word],
    }
}

/// Parses `9:30`, `09:30:15.250`, `9:30pm` or `9pm`.
fn clock(word: &str) -> Option<Time> {
    let half_day = [("am", 0), ("pm", 12)]
        .into_iter()
        .find_map(|(suffix, hours)| Some((word.strip_suffix(suffix)?, hours)));
    let fields: Vec<_> = half_day.map_or(word, |(rest, _)| rest).split(':').collect();
    let (hour, minute, second) = match fields[..] {
        [hour] if half_day.is_some() => (hour, "00", "00"),
        [hour, minute] => (hour, minute, "00"),
        [hour, minute, second] => (hour, minute, second),
        _ => return None,
    };
    let hour = match (digits::<i8>(hour, 1..=2)?, half_day) {
        (hour, None) => hour,
        (hour @ 1..=12, Some((_, hours))) => hour % 12 + hours,
        _ => return None,
    };
    let (second, fraction) = second.split_once(['.', ',']).unwrap_or((second, "0"));
    let nanosecond = digits::<i32>(fraction, 1..=9)? * 10_i32.pow(9 - fraction.len() as u32);
    Time::new(hour, digits(minute, 2..=2)?, digits(second, 2..=2)?, nanosecond).ok()
}

/// Returns the day that `words` name.
fn date(words: &[&str], today: Date) -> Option<Date> {
    match *words {
        [] | ["today"] => Some(today),
        ["yesterday"] => today.yesterday().ok(),
        ["tomorrow"] => today.tomorrow().ok(),
        [count, "day" | "days", "ago"] => today.checked_sub(Span::new().days(digits::<i16>(count, 1..=4)?)).ok(),
        ["last", name] => today.nth_weekday(-1, weekday(name)?).ok(),
        [name, ref rest @ ..] if weekday(name).is_some() => {
            calendar_date(rest, today).filter(|date| Some(date.weekday()) == weekday(name))
        }
        _ => calendar_date(words, today),
    }
}

/// Parses `2025-12-20`, `dec 20 2025` or `20 december 2025`. The year is the current one if it is left out.
fn calendar_date(words: &[&str], today: Date) -> Option<Date> {
    let (first, second, year) = match *words {
        [word] => return numeric_date(word),
        [first, second] => (first, second, today.year()),
        [first, second, year] => (first, second, digits(year, 4..=4)?),
        _ => return None,
    };
    let with_month = |month, day| Date::new(year, position(&MONTHS, month)? + 1, digits(day, 1..=2)?).ok();
    with_month(first, second).or_else(|| with_month(second, first))
}

/// Parses `2025-12-20`, `2025/12/20` or `20251220`. The year must come first, because `10/12/2025` has two readings.
fn numeric_date(word: &str) -> Option<Date> {
    let (year, month, day) = match word.split(['-', '/']).collect::<Vec<_>>()[..] {
        [year, month, day] => (year, month, day),
        [_] if word.len() == 8 => (word.get(..4)?, word.get(4..6)?, word.get(6..)?),
        _ => return None,
    };
    Date::new(digits(year, 4..=4)?, digits(month, 1..=2)?, digits(day, 1..=2)?).ok()
}

fn weekday(word: &str) -> Option<Weekday> {
    Weekday::from_monday_zero_offset(position(&WEEKDAYS, word)?).ok()
}

/// Returns the index of the name that `word` spells, or abbreviates to at least 3 letters.
fn position(names: &[&str], word: &str) -> Option<i8> {
    let index = names.iter().position(|name| word.len() >= 3 && name.starts_with(word));
    index?.try_into().ok()
}
