//! Parses durations, integers and command lines with Go's syntax and error texts, as etcdctl does.

use std::time::Duration;

use crate::output::go_format::unquoted;

/// Go's longest duration, about 292 years. Unlike a longer one, it can be added to any `Instant`.
const DURATION_MAX: Duration = Duration::from_nanos(i64::MAX as u64);

/// Parses a Go duration, such as `500ms`, `1m30s` or `0`. A longer one than Go allows is shortened to that.
pub fn duration(text: &str) -> Result<Duration, String> {
    let parsed = proto::duration::parse(text).map_err(|_| format!("time: invalid duration {text:?}"))?;
    Ok(parsed.min(DURATION_MAX))
}

/// Parses a signed integer. Errors have the exact text of Go's `strconv`.
pub fn parse_i64(text: &str, radix: u32) -> Result<i64, String> {
    i64::from_str_radix(text, radix).map_err(|error| go_parse_error("ParseInt", text, &error))
}

/// Like [`parse_i64`], for unsigned integers.
pub fn parse_u64(text: &str, radix: u32) -> Result<u64, String> {
    u64::from_str_radix(text, radix).map_err(|error| go_parse_error("ParseUint", text, &error))
}

fn go_parse_error(function: &str, text: &str, error: &std::num::ParseIntError) -> String {
    use std::num::IntErrorKind::{NegOverflow, PosOverflow};
    let why = match error.kind() {
        PosOverflow | NegOverflow => "value out of range",
        _ => "invalid syntax",
    };
    format!("strconv.{function}: parsing {text:?}: {why}")
}

/// Splits a line at whitespace. `"..."` is a Go string literal, and `'...'` is taken verbatim.
pub fn words(line: &str) -> Option<Vec<std::ffi::OsString>> {
    use std::os::unix::ffi::OsStringExt;
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next() {
        let (word, tail) = match first {
            '"' => {
                let end = closing_quote(rest)?;
                (unquoted(&rest[..=end])?, &rest[end + 1..])
            }
            '\'' => {
                let end = rest[1..].find('\'')? + 1;
                (rest.as_bytes()[1..end].to_vec(), &rest[end + 1..])
            }
            _ => {
                let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
                (rest.as_bytes()[..end].to_vec(), &rest[end..])
            }
        };
        words.push(std::ffi::OsString::from_vec(word));
        rest = tail.trim_start();
    }
    Some(words)
}

fn closing_quote(text: &str) -> Option<usize> {
    let mut escaped = false;
    for (at, byte) in text.bytes().enumerate().skip(1) {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'"' => return Some(at),
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn word_splitting_respects_single_and_double_quotes() {
        let words = words(r#"put "a \"b" 'c d' e"#).unwrap();
        assert_eq!(words, ["put", "a \"b", "c d", "e"]);
        assert!(super::words("put \"a").is_none());
    }
}
