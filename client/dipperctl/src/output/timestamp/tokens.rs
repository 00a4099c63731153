//! Parses the numbers and units from which times are built.

use std::{ops::RangeInclusive, str::FromStr};

pub const INVALID: &str =
    "is not a valid time: try \"10m ago\", \"2026-12-20 10:00:00Z\" or \"2026-12-20 18:00 Asia/Shanghai\"";

/// Parses an unsigned number with a number of digits in `count`.
pub fn digits<T: FromStr>(text: &str, count: RangeInclusive<usize>) -> Option<T> {
    let is_number = count.contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| is_number)
}

/// The length of a unit of time. Months vary in length, so they are counted on the calendar.
pub enum Unit {
    Seconds(f64),
    Months(f64),
}

pub fn unit(name: &str) -> Option<Unit> {
    Some(match name {
        "ms" => Unit::Seconds(0.001),
        "s" | "sec" | "secs" | "second" | "seconds" => Unit::Seconds(1.0),
        "m" | "min" | "mins" | "minute" | "minutes" => Unit::Seconds(60.0),
        "h" | "hr" | "hrs" | "hour" | "hours" => Unit::Seconds(3_600.0),
        "d" | "day" | "days" => Unit::Seconds(86_400.0),
        "w" | "week" | "weeks" => Unit::Seconds(604_800.0),
        "month" | "months" => Unit::Months(1.0),
        "y" | "year" | "years" => Unit::Months(12.0),
        _ => return None,
    })
}
