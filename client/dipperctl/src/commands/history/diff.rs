//! Describes the difference between two values of a key as a line diff. JSON is indented and Kubernetes objects are
//! decoded first, and a changed field is shown with the fields that enclose it.

use std::{fmt::Write as _, time::Duration};

use kubernetes::Line;
use similar::{ChangeTag, TextDiff};

use crate::output::{
    terminal::{escape, fit},
    value::{Form, Readable, readable},
};

/// Number of unchanged lines shown around each change, except in a Kubernetes object.
const DIFF_CONTEXT_LINES: usize = 2;
/// Time limit for computing a diff, which is slow and of little use for completely different texts.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);
/// Width at which a Kubernetes manager's list of fields is cut. It has kilobytes, and would bury the change itself.
const MANAGED_FIELDS_COLUMNS_MAX: usize = 116;

pub const NO_PREVIOUS_VALUE: &str = "  the previous value is not in the history\n";

/// Returns newline-terminated lines that describe the change from `old` to `new`. `None` is an unknown or absent value.
pub fn describe(old: Option<&[u8]>, new: Option<&[u8]>) -> String {
    if old == new {
        let text = if old.is_none() {
            NO_PREVIOUS_VALUE
        } else {
            "  value unchanged\n"
        };
        return text.to_owned();
    }
    let (old, new) = (old.unwrap_or_default(), new.unwrap_or_default());
    if old == new {
        return "  empty value\n".to_owned();
    }
    let sizes = format!("{} -> {} bytes", old.len(), new.len());
    let is_compressed = kubernetes::is_compressed(old) || kubernetes::is_compressed(new);
    match (readable(old), readable(new)) {
        (Ok(old), Ok(new)) => match line_diff(&old, &new) {
            diff if !diff.is_empty() => diff,
            _ if is_compressed || new.form == Form::Kubernetes => format!("  only the encoding changed: {sizes}\n"),
            _ => format!("  only whitespace changed: {sizes}\n"),
        },
        (_, Err(Some(reason))) | (Err(Some(reason)), _) => format!("  binary value: {sizes}; not decoded: {reason}\n"),
        _ => format!("  binary value: {sizes}\n"),
    }
}

fn line_diff(old: &Readable, new: &Readable) -> String {
    let [old_texts, new_texts] =
        [old, new].map(|side| side.lines.iter().map(|line| line.text.as_str()).collect::<Vec<_>>());
    let diff = TextDiff::configure()
        .timeout(DIFF_TIMEOUT)
        .diff_slices(&old_texts, &new_texts);
    let rows = diff.iter_all_changes().map(|change| Row {
        tag: change.tag(),
        text: change.value(),
        sides: [
            change.old_index().map(|at| &old.lines[at]),
            change.new_index().map(|at| &new.lines[at]),
        ],
    });
    let rows: Vec<_> = rows.collect();
    let has_form = |form| old.form == form || new.form == form;
    let is_object = has_form(Form::Kubernetes);
    let context = if is_object { 0 } else { DIFF_CONTEXT_LINES };
    let mut is_shown = vec![false; rows.len()];
    for at in (0..rows.len()).filter(|at| rows[*at].tag != ChangeTag::Equal) {
        is_shown[at.saturating_sub(context)..rows.len().min(at + context + 1)].fill(true);
    }
    if is_object || has_form(Form::Json) {
        show_enclosing(&rows, &mut is_shown);
    }
    let mut formatted = String::new();
    for (at, row) in rows.iter().enumerate().filter(|(at, _)| is_shown[*at]) {
        if !is_object && !formatted.is_empty() && !is_shown[at - 1] {
            formatted.push_str("  ...\n");
        }
        let redacted = row.sides.into_iter().flatten().find_map(Line::redacted);
        let mut text = escape(redacted.as_deref().unwrap_or(row.text));
        if is_object && text.len() > MANAGED_FIELDS_COLUMNS_MAX && text.starts_with("      fieldsV1: {") {
            text = fit(&text, MANAGED_FIELDS_COLUMNS_MAX);
        }
        writeln!(formatted, "{} {text}", row.tag).expect("writing to a String cannot fail");
    }
    formatted
}

/// A line of the old value, of the new one, or of both.
struct Row<'a> {
    tag: ChangeTag,
    text: &'a str,
    sides: [Option<&'a Line>; 2],
}

/// Marks the lines that enclose each changed line, by their indentation.
fn show_enclosing(rows: &[Row<'_>], is_shown: &mut [bool]) {
    for side in 0..2 {
        let mut enclosing: Vec<(usize, usize)> = Vec::new();
        for (at, row) in rows.iter().enumerate().filter(|(_, row)| row.sides[side].is_some()) {
            let indent = row.text.len() - row.text.trim_start_matches(' ').len();
            enclosing.truncate(enclosing.partition_point(|(outer, _)| *outer < indent));
            if row.tag == ChangeTag::Equal {
                enclosing.push((indent, at));
            } else {
                for (_, outer_at) in enclosing.drain(..) {
                    is_shown[outer_at] = true;
                }
            }
        }
    }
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
    fn json_diff_names_the_enclosing_fields() {
        let old = r#"{"spec":{"a":1,"b":2,"c":3,"size":4},"x":1,"y":2,"z":3}"#;
        let expected = r#"  {
    "spec": {
  ...
      "b": 2,
      "c": 3,
-     "size": 4
+     "size": 5
    },
    "x": 1,
"#;
        assert_eq!(diff(old, &old.replace('4', "5")), expected);
    }
}
