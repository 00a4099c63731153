//! Prepares a configuration file in JSON for the YAML parser.
//!
//! YAML is almost a superset of JSON. It lacks surrogate pairs, with which JSON escapes a character such as an emoji.
//! It also takes a JavaScript comment, which neither format allows, for a part of the next key or the previous value.

use super::document::SyntaxError;

/// Length of an escaped surrogate pair, such as `\ud83d\udc3b`.
const PAIR_BYTES: usize = 12;

/// Returns `text` with its surrogate pairs decoded, and fails at a comment or a no-break space. Text that is not
/// JSON is unchanged.
pub fn as_yaml(text: &str) -> Result<String, SyntaxError> {
    if !text.trim_start().starts_with(['{', '/']) {
        return Ok(text.to_owned());
    }
    let mut yaml = String::new();
    let mut rest = text;
    // The character that ends the current string or `#` comment. YAML's flow style has these too.
    let mut closer = None;
    while let Some(letter) = rest.chars().next() {
        let mut bytes = letter.len_utf8();
        let begins_token = yaml.is_empty() || yaml.ends_with([' ', '\t', '\n', '{', '}', '[', ']', ',', '"']);
        let broken = |why: &str| SyntaxError {
            line: yaml.matches('\n').count() + 1,
            why: why.to_owned(),
        };
        match (closer, letter) {
            (Some('"'), '\\') => {
                if let Some(decoded) = surrogate_pair(rest) {
                    yaml.push(decoded);
                    rest = &rest[PAIR_BYTES..];
                    continue;
                }
                bytes += rest[1..].chars().next().map_or(0, char::len_utf8);
            }
            (Some(end), _) if letter == end => closer = None,
            (None, '"' | '\'') if begins_token || yaml.ends_with([':', '\'']) => closer = Some(letter),
            (None, '#') if begins_token => closer = Some('\n'),
            (None, '/') if begins_token && rest[1..].starts_with(['/', '*']) => {
                return Err(broken(
                    "JSON has no comments: remove this one, or begin it with # as in YAML",
                ));
            }
            (None, '\u{a0}') => {
                return Err(broken(
                    "a no-break space is outside a string: replace it with a plain space",
                ));
            }
            _ => {}
        }
        yaml += &rest[..bytes];
        rest = &rest[bytes..];
    }
    Ok(yaml)
}

/// Decodes the escaped surrogate pair at the start of `text`, if there is one.
fn surrogate_pair(text: &str) -> Option<char> {
    serde_json::from_str(&format!("\"{}\"", text.get(..PAIR_BYTES)?)).ok()
}
