//! Converts a stored value to lines that a person can read, for `get --decode` and the diffs of `history`.

use kubernetes::{Line, Undecodable};

/// A value as lines, which are not yet escaped for a terminal.
pub struct Readable {
    pub form: Form,
    pub lines: Vec<Line>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Form {
    Text,
    /// Indented JSON.
    Json,
    /// The YAML of a protobuf object of Kubernetes.
    Kubernetes,
}

/// Returns the lines of a value. Fails for a binary value, with the reason if it may be a Kubernetes object.
pub fn readable(value: &[u8]) -> Result<Readable, Option<Undecodable>> {
    // A compressed custom resource is JSON.
    let value = kubernetes::decompress(value).map_err(Some)?;
    if let Some(decoded) = kubernetes::decode(&value) {
        let (form, lines) = (Form::Kubernetes, decoded.map_err(Some)?);
        return Ok(Readable { form, lines });
    }
    let text = str::from_utf8(&value)
        .ok()
        .filter(|text| !text.contains('\0'))
        .ok_or(None)?;
    let is_structure = |json: serde_json::Value| json.is_object() || json.is_array();
    let (form, text) = if serde_json::from_str(text).is_ok_and(is_structure) {
        (Form::Json, indent(text))
    } else {
        (Form::Text, text.to_owned())
    };
    let lines = text
        .split_terminator('\n')
        .map(|line| Line::public(line.to_owned()))
        .collect();
    Ok(Readable { form, lines })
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

    #[test]
    fn indentation_matches_pretty_printed_json() {
        let json = r#" {"a":[1, {"b":"\"{,\\"}, [], { }],"c":null} "#;
        let parsed: serde_json::Value = serde_json::from_str(json).unwrap();
        assert_eq!(indent(json), serde_json::to_string_pretty(&parsed).unwrap());
    }
}
