//! Builds the members of a JSON object, in the order in which they are added.
//!
//! Keys and user names are arbitrary bytes, so a string has one more layer of escapes below JSON's:
//!
//! ```text
//!   \xff   a byte that is not UTF-8        \\   a backslash        \...   the text was cut here
//! ```

use std::fmt::{Display, Write as _};

use crate::limits::AUDIT_TEXT_BYTES_MAX;

/// Members of a JSON object, each with a comma before it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Fields(String);

impl Fields {
    /// Adds a string.
    pub fn text(mut self, name: &str, text: impl AsRef<[u8]>) -> Self {
        self.name(name);
        self.string(text.as_ref());
        self
    }

    /// Adds a string, unless it is empty.
    pub fn optional(self, name: &str, text: impl AsRef<[u8]>) -> Self {
        if text.as_ref().is_empty() {
            self
        } else {
            self.text(name, text)
        }
    }

    /// Adds a value that needs no escaping, such as a number.
    pub fn raw(mut self, name: &str, value: impl Display) -> Self {
        self.name(name);
        write!(self.0, "{value}").expect("a String grows as needed");
        self
    }

    /// Adds `true`, if `is_set`.
    pub fn flag(self, name: &str, is_set: bool) -> Self {
        if is_set { self.raw(name, true) } else { self }
    }

    /// Adds the ID of a member, cluster or lease in hexadecimal, as `dipperctl` prints it, unless it is 0.
    pub fn id(self, name: &str, id: u64) -> Self {
        if id == 0 {
            self
        } else {
            self.text(name, format!("{id:x}"))
        }
    }

    /// Adds an array of strings.
    pub fn texts(self, name: &str, texts: &[String]) -> Self {
        self.array(name, texts, |this, text| this.string(text.as_bytes()))
    }

    /// Adds an array of objects.
    pub fn objects(self, name: &str, objects: impl IntoIterator<Item = Self>) -> Self {
        self.array(name, objects, |this, object| {
            this.0.extend(["{", object.0.get(1..).unwrap_or_default(), "}"]);
        })
    }

    /// Adds the members of `other`.
    pub fn and(mut self, other: &Self) -> Self {
        self.0.push_str(&other.0);
        self
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.capacity()
    }

    fn name(&mut self, name: &str) {
        self.0.extend([",\"", name, "\":"]);
    }

    fn array<T>(mut self, name: &str, items: impl IntoIterator<Item = T>, add: impl Fn(&mut Self, T)) -> Self {
        self.name(name);
        self.0.push('[');
        for (at, item) in items.into_iter().enumerate() {
            if at > 0 {
                self.0.push(',');
            }
            add(&mut self, item);
        }
        self.0.push(']');
        self
    }

    fn string(&mut self, text: &[u8]) {
        let json = &mut self.0;
        json.push('"');
        for chunk in text[..text.len().min(AUDIT_TEXT_BYTES_MAX)].utf8_chunks() {
            for char in chunk.valid().chars() {
                match char {
                    '"' => json.push_str("\\\""),
                    '\\' => json.push_str(r"\\\\"),
                    _ if is_layout_control(char) => {
                        write!(json, "\\u{:04x}", char as u32).expect("a String grows as needed");
                    }
                    _ => json.push(char),
                }
            }
            for byte in chunk.invalid() {
                write!(json, r"\\x{byte:02x}").expect("a String grows as needed");
            }
        }
        if text.len() > AUDIT_TEXT_BYTES_MAX {
            json.push_str(r"\\...");
        }
        json.push('"');
    }
}

/// Returns whether a terminal or a log viewer could break or reorder a line at `char`.
fn is_layout_control(char: char) -> bool {
    char.is_control() || matches!(char, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    fn parsed(fields: &Fields) -> Value {
        serde_json::from_str(&format!("{{\"first\":0{}}}", fields.as_str())).unwrap()
    }

    fn unescaped(text: &str) -> Vec<u8> {
        let (mut rest, mut bytes) = (text.as_bytes(), Vec::new());
        while !rest.is_empty() {
            let (byte, length) = match rest {
                [b'\\', b'\\', ..] => (b'\\', 2),
                [b'\\', b'x', hex @ ..] => (u8::from_str_radix(str::from_utf8(&hex[..2]).unwrap(), 16).unwrap(), 4),
                _ => (rest[0], 1),
            };
            bytes.push(byte);
            rest = &rest[length..];
        }
        bytes
    }

    #[test]
    fn lists_nest_and_long_text_is_cut() {
        let inner = Fields::default().id("lease", 255).id("none", 0).optional("end", "");
        let fields = Fields::default()
            .texts("urls", &["a".to_owned(), "b".to_owned()])
            .objects("ops", [inner, Fields::default()])
            .text("key", "k".repeat(AUDIT_TEXT_BYTES_MAX + 1));
        let key = "k".repeat(AUDIT_TEXT_BYTES_MAX) + r"\...";
        let expected = json!({"first": 0, "urls": ["a", "b"], "ops": [{"lease": "ff"}, {}], "key": key});
        assert_eq!(parsed(&fields), expected);
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn any_bytes_stay_one_string_on_one_line(
            parts in prop::collection::vec(prop_oneof![
                prop::collection::vec(any::<u8>(), 0..4),
                prop::sample::select(vec!["\"", "\\", "\n", "\\x41", "\u{85}", "\u{2028}", "\u{202e}", "\u{e4}"])
                    .prop_map(|text| text.as_bytes().to_vec()),
            ], 0..20),
        ) {
            let fields = Fields::default().text("key", parts.concat());
            prop_assert!(!fields.as_str().contains(['\n', '\r', '\x1b', '\u{85}', '\u{2028}', '\u{202e}']), "{:?}", fields);
            prop_assert_eq!(unescaped(parsed(&fields)["key"].as_str().unwrap()), parts.concat());
        }
    }
}
