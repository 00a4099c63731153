//! `history`: shows who changed a key and when, with a diff. With `--prefix`, lists the changes to many keys in order.

use std::{ffi::OsString, fmt::Write as _, time::Duration};

use bytes::Bytes;
use clap::Args;
use dipper_client::{
    Client, Code, Error,
    history::{Change, KeyHistoryRequest, RangeHistoryRequest},
    mvccpb::{KeyValue, event::EventType},
};
use similar::TextDiff;

use crate::{
    args::{global::Global, key_range::KeyRange},
    failure::{Exit, Failure},
    output::{Format, go_format::quoted, json, print_line, timestamp},
};

/// Number of unchanged lines shown around each change.
const DIFF_CONTEXT_LINES: usize = 2;
/// Time limit for computing a diff, which is slow and of little use for completely different texts.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub struct History {
    /// Key, or key prefix with --prefix
    args: Vec<OsString>,
    /// Show changes to all keys with this prefix
    #[arg(long)]
    prefix: bool,
    /// Show only changes since this time, such as "10 minutes ago" or "2026-12-20 10:00:00Z" (UTC unless a zone is
    /// given)
    #[arg(long)]
    since: Option<String>,
    /// Number of most recent changes to show for a single key
    #[arg(long, default_value_t = 10)]
    limit: u32,
}

impl History {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let format = global.output()?.format;
        if ![Format::Simple, Format::Json].contains(&format) {
            return Err(Failure::new(Exit::BadFeature, "unsupported output format"));
        }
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
        if prefix {
            return print_range_history(&client, (key, range_end), since, format).await;
        }
        let mut changes = last_changes(&client, key, self.limit.max(1)).await?;
        changes.retain(|change| since.is_none_or(|since| change.time_ms >= since));
        for change in changes.iter().rev() {
            match format {
                Format::Json => print_line(&as_json(change))?,
                _ => print_line(&format!("{}\n{}", headline(change), diff(change)))?,
            }
        }
        Ok(())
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

/// Prints one line for each change in a key range.
async fn print_range_history(
    client: &Client,
    (key, range_end): (Bytes, Bytes),
    since: Option<u64>,
    format: Format,
) -> Result<(), Failure> {
    let mut from_revision = match since {
        // This revision may be older than `since`; `is_wanted` below filters it out.
        Some(since) => client.revision_at(since).await.map_err(explain_unsupported)?.revision,
        None => 0,
    };
    loop {
        let request = RangeHistoryRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            from_revision,
        };
        let page = client.range_history(&request).await.map_err(explain_unsupported)?;
        let is_wanted = |change: &&Change| since.is_none_or(|since| change.time_ms >= since);
        for change in page.changes.iter().filter(is_wanted) {
            match format {
                Format::Json => print_line(&as_json(change))?,
                _ => print_line(&format!("{} {}", headline(change), quoted(&current_kv(change).key)))?,
            }
        }
        if page.next_revision == 0 {
            return Ok(());
        }
        from_revision = page.next_revision;
    }
}

/// Converts an error, explaining that `Unimplemented` means the server has no history API (etcd, for example).
pub fn explain_unsupported(error: Error) -> Failure {
    match &error {
        Error::Server { code, .. } if *code == Code::Unimplemented => Failure::new(
            Exit::BadFeature,
            "this cluster does not record key history: that requires Dipper 0.2 or later",
        ),
        _ => error.into(),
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
        user => format!(" by {}", escape_control(&String::from_utf8_lossy(user))),
    };
    let from = match change.client.as_str() {
        "" => String::new(),
        client => format!(" from {}", escape_control(client)),
    };
    format!("{time} revision {} {action}{by}{from}", current_kv(change).mod_revision)
}

/// Returns a line diff of the old and new values. JSON is pretty-printed first.
fn diff(change: &Change) -> String {
    let current = current_kv(change);
    let old = previous_kv(change).map_or(&[][..], |kv| &kv.value);
    let (Some(old), Some(new)) = (diffable_text(old), diffable_text(&current.value)) else {
        return format!("  binary value: {} -> {} bytes\n", old.len(), current.value.len());
    };
    let diff = TextDiff::configure()
        .timeout(DIFF_TIMEOUT)
        .diff_lines(old.as_str(), new.as_str());
    let mut formatted = String::new();
    for (number, hunk) in diff
        .unified_diff()
        .context_radius(DIFF_CONTEXT_LINES)
        .iter_hunks()
        .enumerate()
    {
        if number > 0 {
            formatted.push_str("  ...\n");
        }
        for line in hunk.iter_changes() {
            let text = escape_control(line.value().trim_end_matches('\n'));
            writeln!(formatted, "{} {text}", line.tag()).expect("writing to a String cannot fail");
        }
    }
    if formatted.is_empty() {
        formatted.push_str("  value unchanged\n");
    }
    formatted
}

/// Returns the value as newline-terminated text, with JSON pretty-printed, or `None` if it is binary.
fn diffable_text(value: &[u8]) -> Option<String> {
    let text = std::str::from_utf8(value).ok().filter(|text| !text.contains('\0'))?;
    let is_structure = |json: &serde_json::Value| json.is_object() || json.is_array();
    let json = serde_json::from_str(text).ok().filter(is_structure);
    let text = json.and_then(|json| serde_json::to_string_pretty(&json).ok());
    let mut text = text.unwrap_or_else(|| String::from_utf8_lossy(value).into_owned());
    if !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    Some(text)
}

/// Escapes control characters, which a terminal would interpret.
fn escape_control(text: &str) -> String {
    let formatted = |char: char| {
        if char.is_control() && char != '\t' {
            char.escape_default().to_string()
        } else {
            char.to_string()
        }
    };
    text.chars().map(formatted).collect()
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
