//! Reads the settings of scheduled backups and of the archive.
//!
//! A mistake in them can delete backups or write them in plaintext, and shows only when a backup is needed. They are
//! therefore checked more strictly than etcd's settings, whose empty or misspelled forms are ignored.

use std::{path::Path, time::Duration};

use archive::{Archive, Recipients};
use host::{StartError, snapshots::Schedule};

use super::{
    LogNote, checks,
    flag_values::Values,
    misspelled::{refusal, refuse_unused},
    values,
};
use crate::limits::{BACKUP_INTERVAL_MIN, BACKUPS_KEPT_MAX};

/// Shortest retention that does not look like a mistaken unit.
const RETENTION_USUAL_MIN: Duration = Duration::from_hours(1);

/// Returns the schedule of `--backup-interval`, if there is one.
pub fn schedule(values: &Values) -> Result<Option<Schedule>, StartError> {
    let (interval, given) = (values.read("backup-interval", duration)?, values.get("backup-interval"));
    if interval.is_zero() {
        return Ok(None);
    }
    checks::at_least(given, interval, BACKUP_INTERVAL_MIN)?;
    let directory = values.get("backup-dir");
    if directory.text.is_empty() {
        let why = "--backup-dir is required for scheduled backups";
        return Err(checks::bad_value(given, why));
    }
    Ok(Some(Schedule {
        interval,
        directory: archive::parse_directory(&directory.text).map_err(|why| refusal(&directory.origin, &why))?,
        keep: values.bounded("backup-keep", 1, BACKUPS_KEPT_MAX)? as usize,
    }))
}

/// Returns the archive of `--backup-to` and its retention, if there is one.
pub fn archive(values: &Values) -> Result<Option<(Archive, Option<Duration>)>, StartError> {
    let retention = values.read("backup-retention", retention)?;
    let given = values.get("backup-to");
    let place = given.text.as_str();
    if place.is_empty() {
        return Ok(None);
    }
    // A mistaken URL can contain credentials.
    let shown = if place.contains(['@', '?']) { "..." } else { place };
    let archive = Archive::open(place).map_err(|why| StartError::bad_value(shown, &given.origin, &why.to_string()))?;
    Ok(Some((archive, (!retention.is_zero()).then_some(retention))))
}

/// Returns a warning if `retention` is probably shorter than was meant.
pub fn retention_note(values: &Values, retention: Option<Duration>) -> Option<LogNote> {
    (retention? < RETENTION_USUAL_MIN).then(|| LogNote::ShortRetention {
        given: values.get("backup-retention").text.clone(),
    })
}

/// Returns the keys of `--backup-recipients` or `--backup-recipients-file`, or `None` if neither is set.
pub fn recipients(values: &Values) -> Result<Option<Recipients>, StartError> {
    let (list, file) = (values.get("backup-recipients"), values.get("backup-recipients-file"));
    let (origin, parsed) = match (list.text.as_str(), file.text.as_str()) {
        ("", "") => return Ok(None),
        (keys, "") => (&list.origin, Recipients::parse(keys)),
        ("", path) => (&file.origin, Recipients::load(Path::new(path))),
        _ => (&file.origin, Err(format!("{} is set too. Use only one", list.origin))),
    };
    parsed.map(Some).map_err(|why| refusal(origin, &why))
}

/// Fails if the member would write plaintext although a setting shows that encryption was meant.
pub fn check_plaintext_is_meant(values: &Values, notes: &[LogNote]) -> Result<(), StartError> {
    let outcome = "backups would not be encrypted";
    let mut empty = ["backup-recipients", "backup-recipients-file"].iter();
    if let Some(name) = empty.find(|name| values.get(name).given) {
        let why = format!("it is empty, so {outcome}. Give a public key, or remove the setting to write plaintext");
        return Err(refusal(&values.get(name).origin, &why));
    }
    // `--backup-dir $UNSET --backup-recipients=KEY` takes the second flag for the directory.
    if let Some(value) = values.0.values().find(|value| is_recipients_flag(&value.text)) {
        let why = format!("its value is missing, and --backup-recipients was taken for it, so {outcome}");
        return Err(refusal(&value.origin, &why));
    }
    refuse_unused(notes, "backup-recipients", outcome)
}

/// Fails if the default of `--backup-keep` would prune backups although a setting shows that another number was meant.
pub fn check_keep_is_meant(values: &Values, notes: &[LogNote]) -> Result<(), StartError> {
    let keep = values.get("backup-keep");
    if keep.given {
        return Ok(());
    }
    let outcome = format!("all but {} backups would be deleted", keep.text);
    refuse_unused(notes, "backup-keep", &outcome)
}

fn is_recipients_flag(text: &str) -> bool {
    text.starts_with('-') && text.trim_start_matches('-').starts_with("backup-recipients")
}

/// Parses `--backup-retention`, and refuses the spellings that mean far less time than they seem to.
fn retention(text: &str) -> Result<Duration, String> {
    let retention = duration(text)?;
    // The configuration file turns a bare number into nanoseconds.
    let is_in_tiny_unit = ["ns", "us", "ms"].iter().any(|unit| text.ends_with(unit));
    if is_in_tiny_unit && !retention.is_zero() && retention < RETENTION_USUAL_MIN {
        return Err(format!(
            "this would keep {retention:?} of the archive. Use a unit, as in 30d or 12h"
        ));
    }
    Ok(retention)
}

/// Parses a duration that may start with whole days, such as `30d` or `1d12h`.
fn duration(text: &str) -> Result<Duration, String> {
    let in_hours = text.split_once('d').and_then(|(days, rest)| {
        let days: u32 = days.parse().ok()?;
        Some(format!("{}h{rest}", u64::from(days) * 24))
    });
    let parsed = values::duration(in_hours.as_deref().unwrap_or(text));
    parsed.map_err(|_| "a duration such as 30d, 12h or 1h30m is needed".to_owned())
}
