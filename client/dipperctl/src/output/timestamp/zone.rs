//! Finds the time zone in a time on the command line, and converts a wall-clock time of that zone to an instant.

use jiff::{
    Timestamp,
    civil::DateTime,
    tz::{AmbiguousOffset, Offset, TimeZone, TimeZoneDatabase},
};

use super::tokens::{self, INVALID};

/// The accepted abbreviations, each with its offset in hours and a zone that uses it. The zone exposes an abbreviation
/// of the wrong season, such as CET in July.
const ABBREVIATIONS: [(&str, i8, &str); 17] = [
    ("pdt", -7, "America/Los_Angeles"),
    ("mdt", -6, "America/Denver"),
    ("est", -5, "America/New_York"),
    ("edt", -4, "America/New_York"),
    ("wet", 0, "Europe/Lisbon"),
    ("west", 1, "Europe/Lisbon"),
    ("cet", 1, "Europe/Berlin"),
    ("cest", 2, "Europe/Berlin"),
    ("eet", 2, "Europe/Athens"),
    ("eest", 3, "Europe/Athens"),
    ("msk", 3, "Europe/Moscow"),
    ("hkt", 8, "Asia/Hong_Kong"),
    ("sgt", 8, "Asia/Singapore"),
    ("jst", 9, "Asia/Tokyo"),
    ("kst", 9, "Asia/Seoul"),
    ("nzst", 12, "Pacific/Auckland"),
    ("nzdt", 13, "Pacific/Auckland"),
];
/// Abbreviations that several zones use. They are accepted only beside an offset or a name, as Go prints them.
const SHARED: [&str; 10] = ["adt", "ast", "bst", "cdt", "cst", "gst", "ist", "mst", "pst", "sst"];
const ADVICE: &str = "use an offset such as +08:00, or a name such as Asia/Shanghai or America/Chicago";

/// Every statement about the zone in one text. They must all agree.
#[derive(Default)]
pub struct Zone {
    named: Vec<TimeZone>,
    offsets: Vec<Offset>,
    has_shared_abbreviation: bool,
}

impl Zone {
    /// Removes the names, written as `Asia/Shanghai` or as a leading `TZ="Asia/Shanghai"`. Returns the rest in
    /// lowercase.
    pub fn take_names(&mut self, text: &str) -> Result<String, String> {
        let mut text = text;
        if let Some((rule, rest)) = text.strip_prefix("TZ=\"").and_then(|rest| rest.split_once('"')) {
            refuse_inverted_sign(rule)?;
            let name = Some(rule.trim_start_matches(':')).filter(|name| !name.is_empty());
            let zone = find(name.unwrap_or("UTC")).or_else(|unknown| TimeZone::posix(rule).map_err(|_| unknown));
            self.named.push(zone?);
            text = rest;
        }
        let (text, mut rest) = (text.replace(['(', ')', '[', ']'], " "), Vec::new());
        for word in text.split_whitespace() {
            if word.contains('/') && word.starts_with(|char: char| char.is_ascii_alphabetic()) {
                refuse_inverted_sign(word)?;
                self.named.push(find(word)?);
            } else {
                rest.push(word);
            }
        }
        Ok(rest.join(" ").to_ascii_lowercase())
    }

    /// Records `word` if it is an offset or an abbreviation, and returns whether it is.
    pub fn take(&mut self, word: &str) -> Result<bool, String> {
        if let Some(&(_, hours, name)) = ABBREVIATIONS.iter().find(|(known, ..)| *known == word) {
            self.offsets.push(Offset::constant(hours));
            self.named.push(find(name)?);
        } else if SHARED.contains(&word) {
            self.has_shared_abbreviation = true;
        } else if let Some(offset) = offset(word) {
            self.offsets.push(offset);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Returns the zone's wall-clock time at `instant`.
    pub fn wall_clock(&self, instant: Timestamp) -> DateTime {
        match (self.named.first(), self.offsets.first()) {
            (Some(zone), _) => zone.to_datetime(instant),
            (None, offset) => offset.unwrap_or(&Offset::UTC).to_datetime(instant),
        }
    }

    /// Returns the instant of a wall-clock time. Refuses one that a clock change skipped or repeated.
    pub fn instant(&self, time: DateTime) -> Result<Timestamp, String> {
        let offset = match (self.offsets.first(), self.named.first()) {
            (Some(offset), _) => *offset,
            (None, Some(zone)) => offset_in(zone, time)?,
            (None, None) if self.has_shared_abbreviation => {
                return Err(format!(
                    "is ambiguous, because several time zones share that abbreviation: {ADVICE}"
                ));
            }
            (None, None) => Offset::UTC,
        };
        let instant = offset.to_timestamp(time).map_err(|_| INVALID)?;
        let named = self.named.iter().map(|zone| zone.to_offset(instant));
        match named.chain(self.offsets.iter().copied()).find(|other| *other != offset) {
            Some(other) => Err(format!(
                "has the offset {offset}, which contradicts its time zone's {other} at that time: {ADVICE}"
            )),
            None => Ok(instant),
        }
    }
}

fn find(name: &str) -> Result<TimeZone, String> {
    // The bundled database serves hosts that have none, such as minimal containers.
    let found = TimeZone::get(name).or_else(|_| TimeZoneDatabase::bundled().get(name));
    found.map_err(|_| format!("has an unknown time zone, {name:?}: use a name such as Asia/Shanghai"))
}

/// Refuses `Etc/GMT+8` and the POSIX rule `UTC+8`, which both mean 8 hours behind UTC.
fn refuse_inverted_sign(name: &str) -> Result<(), String> {
    let lower = name.to_ascii_lowercase();
    let is_inverted = ["utc", "gmt"].iter().any(|base| {
        let rest = lower.split_once(base).map_or("", |(_, rest)| rest);
        rest.contains(|char| ('1'..='9').contains(&char))
    });
    if is_inverted {
        return Err(format!(
            "is ambiguous, because the sign in {name} is inverted: {ADVICE}"
        ));
    }
    Ok(())
}

/// Parses `z`, `utc`, `+8`, `-0330`, `+08:00` or `utc+8`.
fn offset(word: &str) -> Option<Offset> {
    if ["z", "utc", "gmt"].contains(&word) {
        return Some(Offset::UTC);
    }
    let signed = ["utc", "gmt"].iter().find_map(|base| word.strip_prefix(base));
    let signed = signed.unwrap_or(word);
    let digits = signed.strip_prefix(['+', '-'])?;
    let (hours, minutes) = match digits.split_once(':') {
        Some(parts) => parts,
        None if digits.len() == 4 => digits.split_at_checked(2)?,
        None => (digits, "00"),
    };
    let hours: i32 = tokens::digits(hours, 1..=2).filter(|hours| *hours <= 14)?;
    let minutes: i32 = tokens::digits(minutes, 2..=2).filter(|minutes| [0, 30, 45].contains(minutes))?;
    let sign = if signed.starts_with('-') { -1 } else { 1 };
    Offset::from_seconds(sign * (hours * 60 + minutes) * 60).ok()
}

fn offset_in(zone: &TimeZone, time: DateTime) -> Result<Offset, String> {
    match zone.to_ambiguous_timestamp(time).offset() {
        AmbiguousOffset::Unambiguous { offset } => Ok(offset),
        AmbiguousOffset::Gap { before, after } => Err(format!(
            "does not exist: clocks skipped it when the offset changed from {before} to {after}"
        )),
        AmbiguousOffset::Fold { before, after } => Err(format!(
            "is ambiguous: clocks showed it twice. Add the offset {before} for the first, or {after} for the second"
        )),
    }
}
