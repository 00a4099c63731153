//! Parses durations, integers, addresses and command lines with Go's syntax and error texts, as etcdctl does.

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _},
    time::Duration,
};

use crate::output::go_format::unquoted;

/// Go's longest duration, about 292 years. Unlike a longer one, it can be added to any `Instant`.
const DURATION_MAX: Duration = Duration::from_nanos(i64::MAX as u64);

/// Parses a Go duration, such as `500ms`, `1m30s` or `0`, which may start with days, as in `1d12h`. A longer one than Go
/// allows is shortened to that.
pub fn duration(text: &str) -> Result<Duration, String> {
    let parsed = match text.split_once('d') {
        Some((days, rest)) if days.chars().all(|char| char.is_ascii_digit() || char == '.') => {
            let hours = days.parse::<f64>().map_or(f64::NAN, |days| days * 24.0);
            proto::duration::parse(&format!("{hours}h{rest}"))
        }
        _ => proto::duration::parse(text),
    };
    let advice = "write a number and a unit, such as 500ms, 5s, 10m, 1h30m or 7d";
    let parsed = parsed.map_err(|_| format!("time: invalid duration {text:?}: {advice}"))?;
    Ok(parsed.min(DURATION_MAX))
}

/// An address to listen on.
#[derive(Clone, Debug)]
pub struct ListenAddress {
    pub text: String,
    /// The first of these that can be bound is used.
    pub candidates: Vec<SocketAddr>,
}

/// Parses `HOST:PORT`, or `:PORT` for all interfaces. As in Go, a name's IPv4 addresses come first.
pub fn listen_address(text: &str) -> Result<ListenAddress, String> {
    let candidates = if let Some(Ok(port)) = text.strip_prefix(':').map(str::parse::<u16>) {
        // An IPv6 socket also accepts IPv4, but the host may lack IPv6.
        vec![
            (Ipv6Addr::UNSPECIFIED, port).into(),
            (Ipv4Addr::UNSPECIFIED, port).into(),
        ]
    } else {
        let resolved = text.to_socket_addrs();
        let mut resolved: Vec<_> = resolved
            .map_err(|error| format!("{error}: write HOST:PORT or :PORT"))?
            .collect();
        resolved.sort_by_key(SocketAddr::is_ipv6);
        resolved
    };
    let text = text.to_owned();
    Ok(ListenAddress { text, candidates })
}

/// Parses the duration of a global flag. As in etcdctl, a negative one acts like 0.
pub fn timeout(text: &str) -> Result<Duration, String> {
    match text.strip_prefix('-').map(duration) {
        Some(Ok(_)) => Ok(Duration::ZERO),
        _ => duration(text),
    }
}

/// Parses a size limit as a Go integer literal, such as `4_194_304` or `0x400000`. A negative one acts like 0.
pub fn size(text: &str) -> Result<usize, String> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    let digits = digits.to_ascii_lowercase().replace('_', "");
    let prefixes = [("0x", 16), ("0o", 8), ("0b", 2)];
    let prefixed = (prefixes.iter()).find_map(|(prefix, radix)| Some((digits.strip_prefix(prefix)?, *radix)));
    let (digits, radix) = prefixed.unwrap_or((&digits, if digits.starts_with('0') { 8 } else { 10 }));
    let size = usize::from_str_radix(digits, radix);
    let size = size.map_err(|_| format!("expected a number of bytes, such as 2097152, not {text:?}"))?;
    Ok(if text.starts_with('-') { 0 } else { size })
}

/// Splits lists at commas and line ends. Drops empty items, and the whitespace and quotes around each item, which an
/// environment file often leaves.
pub fn items<S: AsRef<str>>(lists: &[S]) -> Vec<String> {
    let items = lists.iter().flat_map(|list| list.as_ref().split([',', '\n']));
    let items = items.map(|item| item.trim_matches(|char: char| char.is_whitespace() || matches!(char, '"' | '\'')));
    items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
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
    fn durations_may_start_with_days() {
        for (text, hours) in [("1d", 24), ("1.5d", 36), ("7d12h", 180), ("0d", 0)] {
            assert_eq!(duration(text), Ok(Duration::from_hours(hours)), "{text}");
        }
        for text in ["d", "5", "1d5", "1d1d", "1h1d", "-1d", "1..d", "1day"] {
            assert!(duration(text).unwrap_err().contains("such as 500ms"), "{text}");
        }
    }

    #[test]
    fn sizes_are_go_integer_literals() {
        for text in ["64", "+64", "6_4", "0x40", "0X_40", "0o100", "0100", "0b1000000"] {
            assert_eq!(size(text), Ok(64), "{text}");
        }
        assert_eq!((size("0"), size("-1")), (Ok(0), Ok(0)));
        assert!(["", "1k", "0x", "--1"].iter().all(|text| size(text).is_err()));
    }

    #[test]
    fn word_splitting_respects_single_and_double_quotes() {
        let words = words(r#"put "a \"b" 'c d' e"#).unwrap();
        assert_eq!(words, ["put", "a \"b", "c d", "e"]);
        assert!(super::words("put \"a").is_none());
    }
}
