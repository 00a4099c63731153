//! Makes arbitrary text, such as a member's name, safe for a terminal and for a shell.

use icu_properties::{
    CodePointMapData,
    props::{GeneralCategory, GeneralCategoryGroup},
};

/// Returns whether a terminal shows `char` as a visible character or a plain space, like Go's `strconv.IsPrint`.
/// Control characters (C0 and C1) and format characters, such as bidirectional overrides, are not printable.
pub fn is_printable(char: char) -> bool {
    if char.is_ascii() {
        return !char.is_ascii_control();
    }
    let category = CodePointMapData::<GeneralCategory>::new().get(char);
    !GeneralCategoryGroup::Other
        .union(GeneralCategoryGroup::Separator)
        .contains(category)
}

/// Escapes every unprintable character except the tab.
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for char in text.chars() {
        if is_printable(char) || char == '\t' {
            escaped.push(char);
        } else {
            escaped.extend(char.escape_default());
        }
    }
    escaped
}

/// Returns `word` in a form that a POSIX shell reads as one argument.
pub fn quote(word: &str) -> String {
    let is_plain = |char: char| char.is_ascii_alphanumeric() || "-_=:,./@+".contains(char);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
