//! Prepares arbitrary text for a terminal: finds the characters that must be escaped, and measures in columns.

use console::measure_text_width;

/// Returns whether a terminal shows `char` as a visible character or a plain space, like Go's `strconv.IsPrint`.
/// Control characters (C0 and C1) and format characters, such as bidirectional overrides, are not printable.
pub fn is_printable(char: char) -> bool {
    if char.is_ascii() {
        return !char.is_ascii_control();
    }
    // `escape_debug` has the Unicode table. It also escapes a combining mark, but only at the start of a string.
    String::from_iter([' ', char]).escape_debug().nth(1) == Some(char)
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

/// Returns the longest prefix of `text` that fits in `width` columns.
pub fn truncate(text: &str, width: usize) -> &str {
    if measure_text_width(text) <= width {
        return text;
    }
    let mut characters = text.char_indices();
    let overflow = characters.find(|(at, char)| measure_text_width(&text[..at + char.len_utf8()]) > width);
    overflow.map_or(text, |(at, _)| &text[..at])
}

/// Pads or truncates `text` to exactly `width` columns.
pub fn fit(text: &str, width: usize) -> String {
    let text = if measure_text_width(text) <= width {
        text.to_owned()
    } else {
        format!("{}…", truncate(text, width.saturating_sub(1)))
    };
    let padding = " ".repeat(width.saturating_sub(measure_text_width(&text)));
    text + &padding
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_and_bidi_characters_are_escaped() {
        assert_eq!(escape("\x1b\u{9b}\u{202e}\u{2066}"), r"\u{1b}\u{9b}\u{202e}\u{2066}");
        assert_eq!(escape("a\t日本 e\u{301} 🙂"), "a\t日本 e\u{301} 🙂");
    }

    #[test]
    fn wide_characters_take_two_columns() {
        assert_eq!(fit("日本", 6), "日本  ");
        assert_eq!(fit("日本語の鍵", 6), "日本… ");
        assert_eq!(truncate("a日本", 4), "a日");
    }
}
