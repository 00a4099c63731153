//! Parses the durations in the flags of `dipper` and `dipperctl`, which use the syntax of Go's `time.ParseDuration`.

use std::time::Duration;

/// The reason why a duration was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseError {
    /// The text is not a duration, or is a negative one.
    Invalid,
    /// The value does not fit in a [`Duration`].
    OutOfRange,
}

/// Parses a duration such as `10m`, `1h30m`, `1.5s`, `+100ms` or a bare `0`.
///
/// Unlike Go, it rejects a value below zero, accepts one above 292 years, and rounds to the nearest nanosecond.
pub fn parse(text: &str) -> Result<Duration, ParseError> {
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    if rest.is_empty() {
        return Err(ParseError::Invalid);
    }
    let is_number = |char: char| char.is_ascii_digit() || char == '.';
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|char| !is_number(char)).unwrap_or(rest.len()));
        let (unit, tail) = tail.split_at(tail.find(is_number).unwrap_or(tail.len()));
        let number: f64 = number.parse().map_err(|_| ParseError::Invalid)?;
        seconds += number * unit_seconds(unit).ok_or(ParseError::Invalid)?;
        rest = tail;
    }
    if text.starts_with('-') && seconds > 0.0 {
        return Err(ParseError::Invalid);
    }
    Duration::try_from_secs_f64(seconds).map_err(|_| ParseError::OutOfRange)
}

fn unit_seconds(unit: &str) -> Option<f64> {
    Some(match unit {
        "ns" => 1e-9,
        // The micro sign (U+00B5) and the Greek letter mu (U+03BC).
        "us" | "\u{b5}s" | "\u{3bc}s" => 1e-6,
        "ms" => 1e-3,
        "s" => 1.0,
        "m" => 60.0,
        "h" => 3600.0,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_in_go_syntax() {
        let cases = [
            ("10m", 600_000_000),
            ("1m30s", 90_000_000),
            ("1h30m", 5_400_000_000),
            ("1.5s", 1_500_000),
            ("100ms", 100_000),
            ("+5.s", 5_000_000),
            ("1m.5s", 60_500_000),
            ("1us2\u{b5}s3\u{3bc}s4000ns", 10),
            ("0", 0),
            ("0s", 0),
            ("+0", 0),
            ("-0", 0),
            ("-0s", 0),
        ];
        for (text, micros) in cases {
            assert_eq!(parse(text), Ok(Duration::from_micros(micros)), "{text}");
        }
        let malformed = ["", "+", "5", "00", "s", "h", ".s", "5 s", "1x", "5x", "1h5", "1..5s"];
        for text in malformed.into_iter().chain(["1e400h", "-1s", "+-0", "1m+1s"]) {
            assert_eq!(parse(text), Err(ParseError::Invalid), "{text}");
        }
        assert_eq!(parse("3000000h"), Ok(Duration::from_hours(3_000_000)));
        assert_eq!(parse("9999999999999999h"), Err(ParseError::OutOfRange));
    }
}
