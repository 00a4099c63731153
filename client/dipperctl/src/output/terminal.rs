//! Prepares arbitrary text for a terminal: finds the characters that must be escaped, and measures in columns.

use console::measure_text_width;
pub use display::{escape, is_printable};

/// Like [`escape`], but keeps a line of indented JSON valid. Only its strings can hold unprintable characters.
pub fn escape_json(line: &str) -> String {
    let mut escaped = String::with_capacity(line.len());
    for char in line.chars() {
        if is_printable(char) {
            escaped.push(char);
        } else {
            escaped.extend(
                char.encode_utf16(&mut [0; 2])
                    .iter()
                    .map(|unit| format!("\\u{unit:04x}")),
            );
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
