//! The format of a line, which chains it to the line before it.
//!
//! ```text
//!   {"seq":7,"time":"...","member":"m1","operation":"Put",...,"prev":"HASH OF LINE 6","hash":"HASH"}
//!   |<------------------------------ HASH is the SHA-256 of this ------------------->|
//! ```
//! The start and the end have fixed forms, so checking a line needs no JSON parser.

use std::{fmt, str::FromStr};

use aws_lc_rs::digest::{SHA256, digest};
use jiff::Timestamp;

use super::Fields;

/// The operation of a process's first line.
pub const START: &str = "Start";
/// The field of that line which describes events that the log lacks.
pub const OMISSIONS: &str = "omissions";

/// The first bytes of every line.
pub const LINE_START: &[u8] = b"{\"seq\":";
const HASH_NAME: &[u8] = b",\"hash\":\"";
const HASH_DIGITS: usize = 64;

/// A SHA-256 in lower-case hexadecimal.
pub type Hash = [u8; HASH_DIGITS];

/// The content of a line that has no number yet.
pub struct Event {
    pub time: Timestamp,
    pub operation: &'static str,
    pub fields: Fields,
}

/// The number and hash of a line. They cover all lines before it. The text form is `SEQ:HASH`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Head {
    pub seq: u64,
    pub hash: Hash,
}

impl Head {
    /// The predecessor of a chain's first line.
    pub const EMPTY: Self = Self {
        seq: 0,
        hash: [b'0'; HASH_DIGITS],
    };

    /// Appends the line that follows this one to `text`, and returns its head.
    pub(super) fn append(self, member: &Fields, event: &Event, text: &mut Vec<u8>) -> Self {
        let (seq, start) = (self.seq + 1, text.len());
        let (time, member, operation) = (event.time, member.as_str(), event.operation);
        text.extend(format!(r#"{{"seq":{seq},"time":"{time:.6}"{member},"operation":"{operation}""#).as_bytes());
        text.extend([event.fields.as_str().as_bytes(), b",\"prev\":\"", &self.hash, b"\""].concat());
        let hash = hash_of(&text[start..]);
        text.extend([HASH_NAME, &hash, b"\"}\n"].concat());
        Self { seq, hash }
    }
}

impl fmt::Display for Head {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.seq, self.hash.escape_ascii())
    }
}

impl FromStr for Head {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = |(seq, hash): (&str, &str)| {
            Some(Self {
                seq: parse_seq(seq.as_bytes())?,
                hash: parse_hash(hash.to_ascii_lowercase().as_bytes())?,
            })
        };
        // jq prints a string in quotes unless it gets -r.
        let head = text.trim().trim_matches('"').split_once(':').and_then(parse);
        head.ok_or("SEQ:HASH is needed: a line's number, a colon, and the 64 digits of its hash")
    }
}

/// The parts of a line that chain it.
pub struct Line<'a> {
    /// The number and hash that the line claims.
    pub head: Head,
    pub prev: Hash,
    hashed: &'a [u8],
}

impl<'a> Line<'a> {
    /// Splits a line without its newline. Returns `None` if it does not have the format.
    pub fn parse(text: &'a [u8]) -> Option<Self> {
        let (hashed, hash) = split_last_hash(text.strip_suffix(b"}")?, HASH_NAME)?;
        let (_, prev) = split_last_hash(hashed, b",\"prev\":\"")?;
        let seq = parse_seq(hashed.strip_prefix(LINE_START)?.split(|byte| *byte == b',').next()?)?;
        let head = Head { seq, hash };
        (seq > 0).then_some(Self { head, prev, hashed })
    }

    /// Returns whether the line matches its own hash.
    pub fn is_intact(&self) -> bool {
        hash_of(self.hashed) == self.head.hash
    }

    /// Returns whether this is the first line of a process.
    pub fn is_start(&self) -> bool {
        self.has_field(&format!(r#","operation":"{START}""#))
    }

    /// Returns whether the member knew that events before this line are missing. That field is a Start line's last.
    pub fn has_omissions(&self) -> bool {
        let ends_with_list = self.hashed[..self.hashed.len() - HASH_DIGITS - 2].ends_with(br#""],"prev":"#);
        ends_with_list && self.has_field(&format!(r#","{OMISSIONS}":["#))
    }

    /// Users' text cannot match a `field`, because its quotes are escaped.
    fn has_field(&self, field: &str) -> bool {
        self.hashed.windows(field.len()).any(|part| part == field.as_bytes())
    }
}

/// Returns whether `text` could be the beginning of a line, or of a file of lines.
pub fn could_start_line(text: &[u8]) -> bool {
    text.starts_with(LINE_START) || LINE_START.starts_with(text)
}

/// Returns whether `text` is the beginning of a line. A whole JSON object is not: other tools would show it as a line.
pub fn is_cut_line(text: &[u8]) -> bool {
    let end = text.last_chunk::<{ HASH_NAME.len() + HASH_DIGITS + 2 }>();
    could_start_line(text)
        && !end.is_some_and(|end| end.starts_with(HASH_NAME))
        && serde_json::from_slice::<serde_json::Value>(text).is_err_and(|error| error.is_eof())
}

/// Splits `text` before `name`, which must be followed only by a hash and its closing quote.
fn split_last_hash<'a>(text: &'a [u8], name: &[u8]) -> Option<(&'a [u8], Hash)> {
    let (before, hash) = text.strip_suffix(b"\"")?.split_last_chunk::<HASH_DIGITS>()?;
    Some((before.strip_suffix(name)?, parse_hash(hash)?))
}

/// Parses a line number. It is limited to 63 bits, so that counting on from it cannot overflow.
fn parse_seq(digits: &[u8]) -> Option<u64> {
    str::from_utf8(digits).ok()?.parse::<i64>().ok()?.try_into().ok()
}

fn parse_hash(digits: &[u8]) -> Option<Hash> {
    let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    Hash::try_from(digits).ok().filter(|hash| hash.iter().all(is_digit))
}

fn hash_of(text: &[u8]) -> Hash {
    let sum = digest(&SHA256, text);
    let digit = |at: usize| sum.as_ref()[at / 2] >> (4 - at % 2 * 4) & 0xf;
    std::array::from_fn(|at| b"0123456789abcdef"[usize::from(digit(at))])
}
