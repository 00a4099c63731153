//! Describes the difference between two values of a key as a line diff. JSON is indented first.

use std::{fmt::Write as _, time::Duration};

use similar::TextDiff;

use crate::output::terminal::escape;

/// Number of unchanged lines shown around each change.
const DIFF_CONTEXT_LINES: usize = 2;
/// Time limit for computing a diff, which is slow and of little use for completely different texts.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns newline-terminated lines that describe the change from `old` to `new`. `None` is an unknown or absent value.
pub fn describe(old: Option<&[u8]>, new: Option<&[u8]>) -> String {
    if old == new {
        let text = if old.is_none() {
            "  the previous value is not in the history\n"
        } else {
            "  value unchanged\n"
        };
        return text.to_owned();
    }
    let (old, new) = (old.unwrap_or_default(), new.unwrap_or_default());
    let sizes = format!("{} -> {} bytes", old.len(), new.len());
    let (Some(old_text), Some(new_text)) = (diffable_text(old), diffable_text(new)) else {
        return format!("  binary value: {sizes}\n");
    };
    if old == new {
        "  empty value\n".to_owned()
    } else if old_text == new_text {
        format!("  only whitespace changed: {sizes}\n")
    } else {
        line_diff(&old_text, &new_text)
    }
}

fn line_diff(old: &str, new: &str) -> String {
    let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(old, new);
    let mut formatted = String::new();
    for hunk in diff.unified_diff().context_radius(DIFF_CONTEXT_LINES).iter_hunks() {
        if !formatted.is_empty() {
            formatted.push_str("  ...\n");
        }
        for line in hunk.iter_changes() {
            let text = escape(line.value().trim_end_matches('\n'));
            writeln!(formatted, "{} {text}", line.tag()).expect("writing to a String cannot fail");
        }
    }
    formatted
}

/// Returns the value as newline-terminated text, with JSON indented, or `None` if it is binary.
fn diffable_text(value: &[u8]) -> Option<String> {
    let text = std::str::from_utf8(value).ok().filter(|text| !text.contains('\0'))?;
    let is_structure = |json: serde_json::Value| json.is_object() || json.is_array();
    let mut text = if serde_json::from_str(text).is_ok_and(is_structure) {
        indent(text)
    } else {
        text.to_owned()
    };
    if !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    Some(text)
}

/// Indents valid JSON, changing only the whitespace between tokens. Parsing and printing it would hide changes to large
/// numbers, escapes, duplicate keys and key order.
fn indent(json: &str) -> String {
    let mut out = String::with_capacity(json.len() * 2);
    let (mut depth, mut in_string, mut is_escaped) = (0, false, false);
    for char in json.chars() {
        if in_string {
            in_string = is_escaped || char != '"';
            is_escaped = !is_escaped && char == '\\';
            out.push(char);
            continue;
        }
        if char.is_ascii_whitespace() {
            continue;
        }
        let (follows_opening, is_closing) = (out.ends_with(['{', '[']), matches!(char, '}' | ']'));
        depth -= usize::from(is_closing);
        // An empty object or array stays on one line.
        if follows_opening != is_closing || out.ends_with(',') {
            out.push('\n');
            out.push_str(&"  ".repeat(depth));
        }
        out.push(char);
        match char {
            '{' | '[' => depth += 1,
            ':' => out.push(' '),
            '"' => in_string = true,
            _ => {}
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn diff(old: &str, new: &str) -> String {
        describe(Some(old.as_bytes()), Some(new.as_bytes()))
    }

    #[test]
    fn different_bytes_are_never_reported_as_unchanged() {
        assert_eq!(diff("a", "a\n"), "  only whitespace changed: 1 -> 2 bytes\n");
        assert_eq!(diff("[1,2]", "[1, 2]"), "  only whitespace changed: 5 -> 6 bytes\n");
        for (old, new) in [
            ("[18446744073709551616]", "[18446744073709551617]"),
            ("[1.0]", "[1.00]"),
            (r#"{"a":1,"a":2}"#, r#"{"a":2}"#),
            (r#"{"a":1,"b":2}"#, r#"{"b":2,"a":1}"#),
            (r#"["a"]"#, r#"["\u0061"]"#),
            (r#"["a b"]"#, r#"["a  b"]"#),
        ] {
            let diff = diff(old, new);
            assert!(diff.lines().any(|line| line.starts_with('-')), "{old} to {new}: {diff}");
        }
    }

    #[test]
    fn creating_or_deleting_an_empty_value_is_a_change() {
        assert_eq!(describe(None, Some(b"")), "  empty value\n");
        assert_eq!(describe(Some(b""), None), "  empty value\n");
    }

    #[test]
    fn indentation_matches_pretty_printed_json() {
        let json = r#" {"a":[1, {"b":"\"{,\\"}, [], { }],"c":null} "#;
        let parsed: serde_json::Value = serde_json::from_str(json).unwrap();
        assert_eq!(indent(json), serde_json::to_string_pretty(&parsed).unwrap());
    }
}
