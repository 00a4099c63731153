//! The Go formats that appear in etcdctl's output: `%q`, `--hex` and durations.

use std::{fmt::Write, time::Duration};

use super::terminal::is_printable;

/// Formats bytes as a double-quoted Go string literal (`%q`). Invalid UTF-8 and unprintable characters are
/// escaped.
pub fn quoted(bytes: &[u8]) -> String {
    let mut out = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            match char {
                '"' => out.push_str("\\\""),
                '\\' => out.push_str("\\\\"),
                '\x07' => out.push_str("\\a"),
                '\x08' => out.push_str("\\b"),
                '\x0c' => out.push_str("\\f"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                '\x0b' => out.push_str("\\v"),
                low if low < ' ' || low == '\x7f' => push(&mut out, format_args!("\\x{:02x}", low as u32)),
                char if is_printable(char) => out.push(char),
                '\0'..='\u{ffff}' => push(&mut out, format_args!("\\u{:04x}", char as u32)),
                char => push(&mut out, format_args!("\\U{:08x}", char as u32)),
            }
        }
        for byte in chunk.invalid() {
            push(&mut out, format_args!("\\x{byte:02x}"));
        }
    }
    out.push('"');
    out
}

/// Formats every byte as `\xNN`, for `--hex`.
pub fn hex(bytes: &[u8]) -> String {
    let digit = |nibble: u8| b"0123456789abcdef"[usize::from(nibble)];
    let escapes: Vec<_> = bytes
        .iter()
        .map(|byte| [b'\\', b'x', digit(byte >> 4), digit(byte & 15)])
        .collect();
    String::from_utf8(escapes.into_flattened()).expect("the escapes are ASCII")
}

/// Parses a double-quoted literal like Go's `strconv.Unquote`, except for the rarely used octal escapes.
pub fn unquoted(literal: &str) -> Option<Vec<u8>> {
    let inner = literal.strip_prefix('"')?.strip_suffix('"')?;
    let mut out = Vec::new();
    let mut rest = inner.chars();
    while let Some(char) = rest.next() {
        let plain = match char {
            '\\' => match rest.next()? {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                'a' => '\x07',
                'b' => '\x08',
                'f' => '\x0c',
                'v' => '\x0b',
                'x' => {
                    let digits: String = rest.by_ref().take(2).collect();
                    out.push(u8::from_str_radix(&digits, 16).ok()?);
                    continue;
                }
                letter @ ('u' | 'U') => {
                    let digits: String = rest.by_ref().take(if letter == 'u' { 4 } else { 8 }).collect();
                    char::from_u32(u32::from_str_radix(&digits, 16).ok()?)?
                }
                same @ ('\\' | '"') => same,
                _ => return None,
            },
            '"' => return None,
            char => char,
        };
        out.extend_from_slice(plain.encode_utf8(&mut [0; 4]).as_bytes());
    }
    Some(out)
}

/// Formats a duration like Go's `time.Duration`: `1.18815ms`, `2.5s`, `1m0s`.
pub fn duration(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    let with_unit = |unit_nanos: u128, unit: &str| {
        let fraction = format!("{:0width$}", nanos % unit_nanos, width = unit_nanos.ilog10() as usize);
        let fraction = fraction.trim_end_matches('0');
        let dot = if fraction.is_empty() || unit_nanos == 1 {
            ""
        } else {
            "."
        };
        let fraction = if unit_nanos == 1 { "" } else { fraction };
        format!("{}{dot}{fraction}{unit}", nanos / unit_nanos)
    };
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => with_unit(1, "ns"),
        1_000..1_000_000 => with_unit(1_000, "µs"),
        1_000_000..1_000_000_000 => with_unit(1_000_000, "ms"),
        1_000_000_000..60_000_000_000 => with_unit(1_000_000_000, "s"),
        _ => {
            let seconds = duration.as_secs();
            format!("{}m{}s", seconds / 60, seconds % 60)
        }
    }
}

fn push(out: &mut String, text: std::fmt::Arguments<'_>) {
    out.write_fmt(text).expect("writing to a String cannot fail");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_values_match_go_output() {
        assert_eq!(quoted(b"\xff\x01\"<\n"), "\"\\xff\\x01\\\"<\\n\"");
        assert_eq!(hex(b"a1"), "\\x61\\x31");
        assert_eq!(duration(Duration::from_nanos(1_188_150)), "1.18815ms");
        assert_eq!(duration(Duration::from_nanos(999)), "999ns");
        assert_eq!(duration(Duration::from_micros(10)), "10µs");
        assert_eq!(duration(Duration::from_millis(2500)), "2.5s");
        assert_eq!(duration(Duration::from_secs(61)), "1m1s");
    }

    #[test]
    fn go_string_literals_round_trip() {
        assert_eq!(unquoted(&quoted(b"a\xff\"\n\x01")).unwrap(), b"a\xff\"\n\x01");
        let unprintable = "\u{9b}\u{202e}\u{e0001}日".as_bytes();
        assert_eq!(quoted(unprintable), r#""\u009b\u202e\U000e0001日""#);
        assert_eq!(unquoted(&quoted(unprintable)).unwrap(), unprintable);
        assert_eq!(unquoted("a"), None);
        assert_eq!(unquoted("\"\\q\""), None);
    }
}
