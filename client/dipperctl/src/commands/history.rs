//! `history`: shows who changed a key and when, with a diff. With `--prefix`, lists the changes to many keys in order.
//!
//! Changes that the cluster has compacted come from the archive, if one is given. With `--cluster`, all changes do.
//! Missing history is always reported.

mod archived;
mod diff;

use std::{collections::VecDeque, ffi::OsString};

use bytes::Bytes;
use clap::Args;
use dipper_client::{
    Client, Error, ServerError,
    history::{Change, KeyHistoryRequest, RangeHistoryRequest},
    mvccpb::{KeyValue, event::EventType},
};

use crate::{
    args::{global::Global, key_range::KeyRange},
    failure::{Exit, Failure},
    output::{Format, go_format::quoted, json, print_line, print_note, terminal::escape, timestamp},
    support::{
        archive::Location,
        clock_check,
        past::{self, ARCHIVE_ADVICE, Live, Moment, explain_unsupported},
    },
};

#[derive(Debug, Args)]
pub struct History {
    /// Key, or key prefix with --prefix
    args: Vec<OsString>,
    /// Show changes to all keys with this prefix
    #[arg(long)]
    prefix: bool,
    /// Show only changes since this time, such as "10m ago" or "2026-12-20 10:00:00Z" (UTC unless a zone is given)
    #[arg(long, allow_hyphen_values = true)]
    since: Option<String>,
    /// Number of most recent changes to show for a single key
    #[arg(long, default_value_t = 10)]
    limit: u32,
    #[command(flatten)]
    location: Location,
}

impl History {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let format = global.output()?.require(Format::SIMPLE_AND_JSON)?.format;
        if self.args.len() != 1 {
            return Err(Failure::arguments(
                "history command needs exactly one argument: a key or a prefix",
            ));
        }
        let since = self.since.as_deref().map(timestamp::parse).transpose();
        let since = since.map_err(Failure::arguments)?;
        let (prefix, args) = (self.prefix, self.args);
        let range = KeyRange {
            args,
            prefix,
            from_key: false,
        };
        let (key, range_end) = range.into_bounds("history command needs exactly one argument: a key or a prefix")?;
        let client = global.client()?;
        let (retention, doubt_after) = Retention::probe(&client, (&key, &range_end), since, &self.location).await?;
        let search = Search {
            retention,
            doubt_after,
            client,
            key,
            range_end,
            since,
            format,
            location: self.location,
        };
        let gaps = if prefix {
            search.print_range().await?
        } else {
            search.print_key(self.limit.max(1)).await?
        };
        if gaps.is_empty() {
            return Ok(());
        }
        let gaps = gaps.join("; ");
        let Some(since) = since else {
            print_note(&format!("Warning: the history is incomplete: {gaps}"));
            return Ok(());
        };
        let text = format!("the history since {} is incomplete: {gaps}", timestamp::format(since));
        Err(Failure::new(Exit::Error, text))
    }
}

/// The part of the requested history that the cluster has.
#[derive(Clone, Copy)]
enum Retention {
    /// All of it, starting at this revision; 0 is the oldest.
    Complete(i64),
    /// Only the later part.
    Compacted(Live),
    /// None, because the cluster is unreachable or `--cluster` names a timeline.
    ArchiveOnly,
}

impl Retention {
    /// Also returns the first revision that may have been current at `since`, if a wrong clock leaves several.
    async fn probe(
        client: &Client,
        (key, range_end): (&Bytes, &Bytes),
        since: Option<u64>,
        location: &Location,
    ) -> Result<(Self, Option<i64>), Failure> {
        if location.cluster.is_some() {
            return Ok((Self::ArchiveOnly, None));
        }
        let mut doubt_after = None;
        let first_revision = async {
            if let Some(since) = since {
                let found = client.revision_at(since).await?;
                if found.revision > 0 {
                    let Some(candidates) = clock_check::candidates(client, (key, range_end), since, &found).await?
                    else {
                        return Ok(Some(found.revision));
                    };
                    let first = candidates.first;
                    print_note(&format!(
                        "Warning: {candidates}. Showing the changes after revision {first}"
                    ));
                    doubt_after = Some(first);
                    return Ok((!past::is_compacted(client, key, first).await?).then_some(first));
                }
                print_note(&format!("{} is before the cluster's history", timestamp::format(since)));
            }
            Ok::<_, Error>((!past::is_compacted(client, key, 1).await?).then_some(0))
        };
        let first_revision = first_revision.await;
        let retention = match first_revision {
            Ok(Some(revision)) => {
                past::check_archive_agrees(client, key, since, location).await?;
                if let Some(since) = since.filter(|_| revision > 0 && doubt_after.is_none()) {
                    past::print_understood(Moment::Time(since), revision, "the cluster's history");
                }
                Self::Complete(revision)
            }
            Ok(None) => Self::Compacted(Live::probe(client, key).await?),
            Err(error) if location.from.is_some() && past::warn_if_unreachable(&error) => Self::ArchiveOnly,
            Err(error) => return Err(explain_unsupported(error)),
        };
        Ok((retention, doubt_after))
    }

    fn live(self) -> Option<Live> {
        match self {
            Self::Compacted(live) => Some(live),
            Self::Complete(_) | Self::ArchiveOnly => None,
        }
    }

    /// Returns the revision after which the cluster has every change, which is the last one to read from the archive.
    fn last_archived_revision(self) -> i64 {
        let oldest = self.live().and_then(|live| live.oldest);
        oldest.map_or(i64::MAX, |(revision, _)| revision)
    }

    /// Describes the compacted history, for a user who gave no archive.
    fn describe_gap(self) -> String {
        let before = match self.live().and_then(|live| live.oldest) {
            Some((revision, ms)) => format!("the changes before revision {revision} ({})", timestamp::format(ms)),
            None => "its older changes".to_owned(),
        };
        format!("the cluster has compacted {before}. {ARCHIVE_ADVICE}")
    }
}

/// One run of the command. Its methods print changes and return a description of each gap in the history.
struct Search {
    client: Client,
    key: Bytes,
    range_end: Bytes,
    since: Option<u64>,
    /// The revision after which changes may be later than `since`, whatever their recorded time.
    doubt_after: Option<i64>,
    format: Format,
    location: Location,
    retention: Retention,
}

impl Search {
    /// Prints the last `limit` changes to the key, with diffs.
    async fn print_key(&self, limit: u32) -> Result<Vec<String>, Failure> {
        let mut changes = match self.retention {
            Retention::ArchiveOnly => Vec::new(),
            _ => last_changes(&self.client, self.key.clone(), limit).await?,
        };
        changes.retain(|change| self.is_since(change));
        changes.reverse();
        let gaps = if changes.len() == limit as usize || matches!(self.retention, Retention::Complete(_)) {
            Vec::new()
        } else if self.location.from.is_none() {
            vec![self.retention.describe_gap()]
        } else {
            self.add_archived(&mut changes, limit as usize).await?
        };
        for change in &changes {
            match self.format {
                Format::Json => print_line(&as_json(change))?,
                _ => print_line(&format!("{}\n{}", headline(change), diff(change)))?,
            }
        }
        Ok(gaps)
    }

    /// Puts the key's archived changes before `changes`, keeping the last `limit`.
    async fn add_archived(&self, changes: &mut Vec<Change>, limit: usize) -> Result<Vec<String>, Failure> {
        let (range, since) = (proto::KeyRange::Key(self.key.clone()), self.since);
        let last_revision = self.retention.last_archived_revision();
        let read = past::with_archive(&self.location, self.retention.live(), move |reader| {
            let mut older = VecDeque::new();
            let coverage = archived::for_each_change(reader, &range, since, last_revision, |change, is_since| {
                // One extra change provides the previous value of the first that is shown.
                if older.len() > limit {
                    older.pop_front();
                }
                older.push_back((change, is_since));
                Ok(())
            })?;
            Ok((older, coverage))
        });
        let (older, mut coverage) = read.await?;
        let first_since = older.iter().find(|(_, is_since)| *is_since);
        let first_since = first_since.map_or(i64::MAX, |(change, _)| current_kv(change).mod_revision);
        let mut all: VecDeque<_> = older.into_iter().map(|(change, _)| change).collect();
        if self.retention.live().is_some() && self.is_compacted(coverage.last_revision + 1).await? {
            coverage.gaps.push(gap_after(coverage.last_revision));
        }
        let newest_archived = all.back().map_or(0, |change| current_kv(change).mod_revision);
        all.extend(
            changes
                .drain(..)
                .filter(|change| current_kv(change).mod_revision > newest_archived),
        );
        let mut previous = None;
        for change in &mut all {
            let current = (!is_delete(change)).then(|| current_kv(change));
            if let Some(event) = change.event.as_mut().filter(|event| event.prev_kv.is_none()) {
                event.prev_kv = previous;
            }
            previous = current;
        }
        let excess = all.len().saturating_sub(limit);
        let is_shown = |change: &Change| self.is_since(change) || current_kv(change).mod_revision >= first_since;
        changes.extend(all.into_iter().skip(excess).filter(is_shown));
        Ok(coverage.gaps)
    }

    /// Prints one line for each change in the range.
    async fn print_range(&self) -> Result<Vec<String>, Failure> {
        let (since, format) = (self.since, self.format);
        let (from_revision, gaps) = match self.retention {
            Retention::Complete(revision) => (revision, Vec::new()),
            _ if self.location.from.is_none() => (0, vec![self.retention.describe_gap()]),
            _ => {
                let range = proto::KeyRange::new(self.key.clone(), self.range_end.clone());
                let last_revision = self.retention.last_archived_revision();
                let read = past::with_archive(&self.location, self.retention.live(), move |reader| {
                    let print = |change: Change, is_since| {
                        if is_since {
                            print_summary(&change, format)
                        } else {
                            Ok(())
                        }
                    };
                    archived::for_each_change(reader, &range, since, last_revision, print)
                });
                let mut coverage = read.await?;
                if matches!(self.retention, Retention::ArchiveOnly) {
                    return Ok(coverage.gaps);
                }
                if self.is_compacted(coverage.last_revision + 1).await? {
                    coverage.gaps.push(gap_after(coverage.last_revision));
                    (0, coverage.gaps)
                } else {
                    (coverage.last_revision + 1, coverage.gaps)
                }
            }
        };
        let mut request = RangeHistoryRequest {
            key: self.key.clone(),
            range_end: self.range_end.clone(),
            from_revision,
        };
        loop {
            let page = self.client.range_history(&request).await.map_err(explain_unsupported)?;
            for change in page.changes.iter().filter(|change| self.is_since(change)) {
                print_summary(change, format)?;
            }
            if page.next_revision == 0 {
                return Ok(gaps);
            }
            request.from_revision = page.next_revision;
        }
    }

    fn is_since(&self, change: &Change) -> bool {
        let is_in_doubt = |after| current_kv(change).mod_revision > after;
        self.since.is_none_or(|since| change.time_ms >= since) || self.doubt_after.is_some_and(is_in_doubt)
    }

    async fn is_compacted(&self, revision: i64) -> Result<bool, Error> {
        match past::is_compacted(&self.client, &self.key, revision).await {
            Err(error) if error.row() == Some(&ServerError::FutureRev) => Ok(false),
            result => result,
        }
    }
}

fn gap_after(revision: i64) -> String {
    format!("the cluster has compacted changes after revision {revision} that are not in the archive")
}

/// Prints a change on one line.
fn print_summary(change: &Change, format: Format) -> Result<(), Failure> {
    match format {
        Format::Json => print_line(&as_json(change)),
        _ => print_line(&format!("{} {}", headline(change), quoted(&current_kv(change).key))),
    }
}

/// Returns up to `limit` changes to `key`, newest first. Large values may take several requests.
async fn last_changes(client: &Client, key: Bytes, limit: u32) -> Result<Vec<Change>, Failure> {
    let mut changes: Vec<Change> = Vec::new();
    loop {
        let request = KeyHistoryRequest {
            key: key.clone(),
            before_revision: changes.last().map_or(0, |change| current_kv(change).mod_revision),
            count: limit - changes.len() as u32,
        };
        let page = client.key_history(&request).await.map_err(explain_unsupported)?;
        changes.extend(page.changes);
        if !page.more || changes.len() as u32 >= limit {
            return Ok(changes);
        }
    }
}

fn current_kv(change: &Change) -> KeyValue {
    let event = change.event.as_ref();
    event.and_then(|event| event.kv.clone()).unwrap_or_default()
}

fn previous_kv(change: &Change) -> Option<&KeyValue> {
    change.event.as_ref()?.prev_kv.as_ref()
}

fn is_delete(change: &Change) -> bool {
    let event = change.event.as_ref();
    event.is_some_and(|event| event.r#type() == EventType::Delete)
}

/// Formats the time, revision, action and author of a change.
fn headline(change: &Change) -> String {
    let time = match change.time_ms {
        0 => "at an unknown time".to_owned(),
        ms => timestamp::format(ms),
    };
    let action = match (is_delete(change), change.is_expiry) {
        (true, true) => "deleted (lease expired)".to_owned(),
        (true, false) => "deleted".to_owned(),
        (false, _) => "put".to_owned(),
    };
    let by = match &change.user[..] {
        [] => String::new(),
        user => format!(" by {}", escape(&String::from_utf8_lossy(user))),
    };
    let from = match change.client.as_str() {
        "" => String::new(),
        client => format!(" from {}", escape(client)),
    };
    format!("{time} revision {} {action}{by}{from}", current_kv(change).mod_revision)
}

/// Describes how `change` altered the value.
fn diff(change: &Change) -> String {
    let current = current_kv(change);
    let new = (!is_delete(change)).then_some(&current.value[..]);
    diff::describe(previous_kv(change).map(|kv| &kv.value[..]), new)
}

fn as_json(change: &Change) -> String {
    json::Object::new()
        .raw("revision", current_kv(change).mod_revision)
        .some(
            "time",
            (change.time_ms > 0).then(|| json::string(&timestamp::format(change.time_ms))),
        )
        .raw("type", if is_delete(change) { "\"DELETE\"" } else { "\"PUT\"" })
        .text("user", &String::from_utf8_lossy(&change.user))
        .text("client", &change.client)
        .number("expired", change.is_expiry)
        .raw("kv", json::key_value(&current_kv(change)))
        .some("prev_kv", previous_kv(change).map(json::key_value))
        .end()
}

#[cfg(test)]
mod tests {
    use dipper_client::mvccpb::Event;

    use super::*;

    fn change(old: Option<&'static [u8]>, new: Option<&'static [u8]>) -> Change {
        let kv = |value: &'static [u8]| KeyValue {
            key: "k".into(),
            value: value.into(),
            mod_revision: 7,
            ..KeyValue::default()
        };
        let kind = if new.is_some() {
            EventType::Put
        } else {
            EventType::Delete
        };
        Change {
            event: Some(Event {
                r#type: kind.into(),
                kv: Some(kv(new.unwrap_or_default())),
                prev_kv: old.map(kv),
            }),
            time_ms: 1_766_224_800_000,
            user: "ann".into(),
            client: "10.0.0.7".into(),
            ..Change::default()
        }
    }

    #[test]
    fn shows_author_and_json_diff() {
        let change = change(Some(br#"{"a":1,"b":2}"#), Some(br#"{"a":1,"b":3}"#));
        assert_eq!(
            headline(&change),
            "2025-12-20T10:00:00.000Z revision 7 put by ann from 10.0.0.7"
        );
        assert_eq!(diff(&change), "  {\n    \"a\": 1,\n-   \"b\": 2\n+   \"b\": 3\n  }\n");
    }

    #[test]
    fn diff_escapes_text_and_summarizes_binary_values() {
        assert_eq!(diff(&change(None, Some(b"\x1b[2J"))), "+ \\u{1b}[2J\n");
        assert_eq!(
            diff(&change(Some(b"\xff"), Some(b"\0\0"))),
            "  binary value: 1 -> 2 bytes\n"
        );
        assert_eq!(diff(&change(Some(b"gone\r\n"), None)), "- gone\\r\n");
        assert_eq!(diff(&change(Some(b"a"), Some(b"a"))), "  value unchanged\n");
    }
}
