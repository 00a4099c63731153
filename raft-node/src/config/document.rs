//! Parses YAML, and thus JSON, into a tree whose nodes carry line numbers.
//!
//! An alias shares its anchor's node instead of copying it, so a document takes at most a few times the memory of its
//! text. Merge keys (`<<`) are resolved here. The `file` module interprets the keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use saphyr_parser::{Event, Parser, ScalarStyle, ScanError, Span, StrInput};

/// Maximum nesting depth, also through aliases, because dropping a tree recurses. A valid configuration has 2 levels.
const DEPTH_MAX: usize = 16;

/// Maximum factor by which aliases may multiply the keys and values of a file.
pub const EXPANSION_MAX: usize = 8;
pub const TOO_MANY_ALIASES: &str = "aliases repeat too much of the file: write the values out";

/// A YAML value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Node {
    /// A scalar, with its text as written. `is_quoted` distinguishes `"null"` from `null`.
    Scalar {
        text: String,
        is_quoted: bool,
    },
    List(Vec<Part>),
    /// Entries in document order.
    Map(Vec<(String, Part)>),
}

/// A node and its 1-based line number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub node: Rc<Node>,
    pub line: usize,
}

/// A syntax error.
#[derive(Debug, PartialEq, Eq)]
pub struct SyntaxError {
    pub line: usize,
    pub why: String,
}

/// The text that follows the first document.
#[derive(Debug, PartialEq, Eq)]
pub struct Rest {
    pub line: usize,
    /// The top-level keys of the other documents, up to the first syntax error.
    pub keys: Vec<String>,
}

/// Parses the first document in `text`, and describes the rest if there is any. Empty text gives an empty map.
pub fn read(text: &str) -> Result<(Part, Option<Rest>), SyntaxError> {
    check_colons(text)?;
    let mut reader = Reader {
        events: Parser::new_from_str(text),
        anchors: BTreeMap::new(),
        deepest: 0,
        bytes_left: EXPANSION_MAX * text.len(),
    };
    let first = reader.document().map_err(|broken| explained(text, broken))?;
    let first = first.unwrap_or_else(|| Part {
        node: Rc::new(Node::Map(Vec::new())),
        line: 1,
    });
    Ok((first, reader.rest()))
}

/// Fails if a no-break space is next to the colon after a key. YAML would take it for a part of the key, or see no key.
fn check_colons(text: &str) -> Result<(), SyntaxError> {
    let is_in_key = |letter: char| letter.is_ascii_alphanumeric() || "-_\"' \t\u{a0}".contains(letter);
    let has_space = |(key, value): (&str, &str)| {
        let is_before = key.trim_end_matches([' ', '"', '\'']).ends_with('\u{a0}');
        key.chars().all(is_in_key) && (is_before || value.starts_with('\u{a0}'))
    };
    let mut lines = text.lines();
    match lines.position(|line| line.split_once(':').is_some_and(has_space)) {
        Some(before) => Err(SyntaxError {
            line: before + 1,
            why: "a no-break space follows the key: replace it with a plain space".to_owned(),
        }),
        None => Ok(()),
    }
}

struct Reader<'a> {
    events: Parser<'a, StrInput<'a>>,
    /// Each anchored node, and its number of levels.
    anchors: BTreeMap<usize, (Rc<Node>, usize)>,
    /// The greatest depth reached in the current node, also through aliases.
    deepest: usize,
    /// Size of the keys that merges may still copy.
    bytes_left: usize,
}

/// An entry of a map that is being read.
struct Entry {
    key: String,
    part: Part,
    is_merged: bool,
}

impl<'a> Reader<'a> {
    /// Reads the next document, if there is one.
    fn document(&mut self) -> Result<Option<Part>, SyntaxError> {
        loop {
            match self.next()? {
                (Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd, _) => {}
                (Event::StreamEnd, _) => return Ok(None),
                (event, line) => return self.part(event, line, 0).map(Some),
            }
        }
    }

    /// Reads the remaining documents. Returns `None` if all are empty.
    fn rest(&mut self) -> Option<Rest> {
        let mut first_line = None;
        let mut keys = BTreeSet::new();
        while let Some(document) = self.document().transpose() {
            let part = match document {
                Ok(part) => part,
                Err(broken) => {
                    first_line.get_or_insert(broken.line);
                    break;
                }
            };
            match &*part.node {
                Node::Scalar { text, .. } if text.is_empty() || text == "~" => continue,
                Node::Map(entries) => keys.extend(entries.iter().map(|(key, _)| key.clone())),
                Node::Scalar { .. } | Node::List(_) => {}
            }
            first_line.get_or_insert(part.line);
        }
        let keys = keys.into_iter().collect();
        first_line.map(|line| Rest { line, keys })
    }

    fn next(&mut self) -> Result<(Event<'a>, usize), SyntaxError> {
        let broken = |error: ScanError| SyntaxError {
            line: error.marker().line(),
            why: error.info().to_owned(),
        };
        match self.events.next_event() {
            Some(event) => event
                .map(|(event, span): (_, Span)| (event, span.start.line()))
                .map_err(broken),
            None => Ok((Event::StreamEnd, 0)),
        }
    }

    fn part(&mut self, event: Event<'a>, line: usize, depth: usize) -> Result<Part, SyntaxError> {
        let broken = |why: String| Err(SyntaxError { line, why });
        let levels = match event {
            Event::Alias(anchor) => self.anchors.get(&anchor).map_or(0, |(_, levels)| *levels),
            _ => 0,
        };
        if depth + levels > DEPTH_MAX {
            return broken(format!("it is nested more than {DEPTH_MAX} deep"));
        }
        let deepest_before = std::mem::replace(&mut self.deepest, depth + levels);
        let (node, anchor) = match event {
            Event::Scalar(text, style, anchor, _) => {
                let (text, is_quoted) = (text.into_owned(), style != ScalarStyle::Plain);
                (Rc::new(Node::Scalar { text, is_quoted }), anchor)
            }
            Event::SequenceStart(anchor, _) => (Rc::new(self.list(depth)?), anchor),
            Event::MappingStart(anchor, _) => (Rc::new(self.map(depth)?), anchor),
            Event::Alias(anchor) => match self.anchors.get(&anchor) {
                Some((node, _)) => (Rc::clone(node), 0),
                None => return broken("an alias is inside its own anchor".to_owned()),
            },
            other => return broken(format!("a value is needed, not {other:?}")),
        };
        // 0 means that the node has no anchor.
        if anchor > 0 {
            self.anchors.insert(anchor, (Rc::clone(&node), self.deepest - depth));
        }
        self.deepest = self.deepest.max(deepest_before);
        Ok(Part { node, line })
    }

    fn list(&mut self, depth: usize) -> Result<Node, SyntaxError> {
        let mut parts = Vec::new();
        loop {
            let (event, line) = self.next()?;
            if event == Event::SequenceEnd {
                return Ok(Node::List(parts));
            }
            parts.push(self.part(event, line, depth + 1)?);
        }
    }

    fn map(&mut self, depth: usize) -> Result<Node, SyntaxError> {
        let mut entries = Vec::new();
        loop {
            let (event, line) = self.next()?;
            let key = match event {
                Event::MappingEnd => return Ok(Node::Map(without_overridden(entries))),
                Event::Scalar(key, ScalarStyle::Plain, ..) if key == "<<" => {
                    self.merge(&mut entries, line, depth)?;
                    continue;
                }
                Event::Scalar(key, ..) if key.starts_with('\u{a0}') => {
                    let why = "a key begins with a no-break space".to_owned();
                    return Err(SyntaxError { line, why });
                }
                Event::Scalar(key, ..) => key.into_owned(),
                _ => {
                    let why = "a key must be a string, not a list, map or alias".to_owned();
                    return Err(SyntaxError { line, why });
                }
            };
            let (event, line) = self.next()?;
            let (part, is_merged) = (self.part(event, line, depth + 1)?, false);
            entries.push(Entry { key, part, is_merged });
        }
    }

    /// Reads the value of the merge key on `line`, and appends its entries.
    fn merge(&mut self, entries: &mut Vec<Entry>, line: usize, depth: usize) -> Result<(), SyntaxError> {
        let broken = |why: &str| SyntaxError {
            line,
            why: why.to_owned(),
        };
        let (event, value_line) = self.next()?;
        let value = self.part(event, value_line, depth + 1)?;
        let sources = match &*value.node {
            Node::List(parts) => parts.as_slice(),
            _ => std::slice::from_ref(&value),
        };
        // The first map of a list takes precedence.
        for source in sources.iter().rev() {
            let Node::Map(merged) = &*source.node else {
                return Err(broken("a merge key (<<) needs a map or a list of maps"));
            };
            let bytes: usize = merged.iter().map(|(key, _)| key.len() + EXPANSION_MAX).sum();
            self.bytes_left = self
                .bytes_left
                .checked_sub(bytes + 1)
                .ok_or_else(|| broken(TOO_MANY_ALIASES))?;
            let is_merged = true;
            entries.extend(merged.iter().cloned().map(|(key, part)| Entry { key, part, is_merged }));
        }
        Ok(())
    }
}

/// Applies the precedence of merges: the last entry of a key replaces the others. As in etcd, and unlike in the YAML
/// specification, a merge also replaces the keys that are written above it.
fn without_overridden(entries: Vec<Entry>) -> Vec<(String, Part)> {
    let mut is_later_merged = BTreeMap::new();
    let mut kept = Vec::new();
    for Entry { key, part, is_merged } in entries.into_iter().rev() {
        let later = is_later_merged.get(&key).copied();
        if later.is_none() || (later == Some(false) && !is_merged) {
            is_later_merged.insert(key.clone(), is_merged);
            kept.push((key, part));
        }
    }
    kept.reverse();
    kept
}

/// Rewrites a syntax error to name its likely cause, such as an invisible whitespace character.
fn explained(text: &str, broken: SyntaxError) -> SyntaxError {
    // The parser reports the error at the faulty line or next to it.
    let lines = text.lines().enumerate().take(broken.line + 1);
    let indented_by = |letter: char| {
        let is_blank = |other: &char| other.is_whitespace();
        let mut found = lines.clone().filter(|(_, line)| !line.trim().is_empty());
        found.find(|(_, line)| line.chars().take_while(is_blank).any(|blank| blank == letter))
    };
    for (letter, name) in [('\t', "a tab"), ('\u{a0}', "a no-break space")] {
        if let Some((before, _)) = indented_by(letter) {
            let why = format!("the line begins with {name}, where YAML allows spaces only");
            return SyntaxError { line: before + 1, why };
        }
    }
    let why = match broken.why.as_str() {
        why if why.starts_with("simple key expect") => "missing ': ' after a key, on this line or the previous one",
        "found unprintable character" => "it has a control character, which YAML refuses even in a comment: delete it",
        "invalid indentation in quoted scalar" => {
            "a quote is not closed, or its value continues on a line that is not indented further than its key or dash"
        }
        _ => return broken,
    };
    let why = why.to_owned();
    SyntaxError { why, ..broken }
}

#[cfg(test)]
mod tests {
    use proptest::test_runner::{Config, RngSeed, TestRunner};

    use super::*;

    /// Formats a tree like `{a: [1, "2"]}`, with the line number of each scalar.
    fn shown(part: &Part) -> String {
        let all = |parts: Vec<String>| parts.join(", ");
        match &*part.node {
            Node::Scalar { text, is_quoted: true } => format!("{text:?}@{}", part.line),
            Node::Scalar { text, .. } => format!("{text}@{}", part.line),
            Node::List(parts) => format!("[{}]", all(parts.iter().map(shown).collect())),
            Node::Map(entries) => {
                let entries = entries.iter().map(|(key, part)| format!("{key}: {}", shown(part)));
                format!("{{{}}}", all(entries.collect()))
            }
        }
    }

    #[test]
    fn yaml_and_json_parse_to_the_same_tree() {
        for (text, wanted) in [
            ("", "{}"),
            ("# nothing\n", "{}"),
            ("---\na: 1\n...\n", "{a: 1@2}"),
            ("a: 'x # y' # z\nb:\n", "{a: \"x # y\"@1, b: @2}"),
            ("a:\n  b: [1, x]\n", "{a: {b: [1@2, x@2]}}"),
            (
                "{\n\t\"a\": {\n\t\t\"b\": [1, \"x\"]\n\t}\n}\n",
                "{a: {b: [1@3, \"x\"@3]}}",
            ),
            ("a: &x [1]\nb: *x\n", "{a: [1@1], b: [1@1]}"),
            (
                "a: &x {b: 1, c: 1}\nd:\n  <<: *x\n  b: 2\n",
                "{a: {b: 1@1, c: 1@1}, d: {c: 1@1, b: 2@4}}",
            ),
            ("a: 1\n<<: [{a: 2}, {a: 3, b: 3}]\n", "{b: 3@2, a: 2@2}"),
            ("a: 1   \nb: 2\t\n", "{a: 1@1, b: 2@2}"),
        ] {
            assert_eq!(
                read(text).map(|(part, _)| shown(&part)),
                Ok(wanted.to_owned()),
                "{text:?}"
            );
        }
    }

    #[test]
    fn syntax_errors_report_their_line() {
        for (text, line, why) in [
            ("a: 1\nb:\n\tc: 2\n", 3, "begins with a tab"),
            ("a: 1\n\tb: 2\n", 2, "begins with a tab"),
            ("a:\n  b: 1\n\u{a0} c: 2\n", 3, "begins with a no-break space"),
            ("a: 1\nb: 'x\n", 2, "quote"),
            ("a: 1\nb 2\nc: 3\n", 3, "missing ': ' after a key"),
            ("a: 1\nb: 2 # \u{1b}[0m\n", 2, "even in a comment"),
            ("a:\n  - 'x\n  y'\n", 2, "not indented further"),
            ("a: &x [*x]\n", 1, "inside its own anchor"),
            ("a: &x 1\nc:\n  <<: *x\n", 3, "needs a map"),
            (
                &format!("[&a {{{}}}, {}]", "k,".repeat(100), "{<<: *a},".repeat(100)),
                1,
                "repeat too much",
            ),
            ("[x]: 1\n", 1, "a key must be a string"),
            (&"[".repeat(100), 1, "deep"),
            (&format!("[&a x, {}]", "&b [*a], &a [*b], ".repeat(10)), 1, "deep"),
        ] {
            let broken = read(text).unwrap_err();
            assert!(broken.why.contains(why), "{text:?}: {broken:?}");
            assert_eq!(broken.line, line, "{text:?}: {broken:?}");
        }
    }

    /// If aliases were copied, 10 levels of 10 aliases would expand to 10^10 nodes.
    #[test]
    fn yaml_aliases_share_nodes_instead_of_copying() {
        let level = |level: usize| {
            let aliases = vec![format!("*a{}", level - 1); 10].join(", ");
            format!("a{level}: &a{level} [{aliases}]\n")
        };
        let text = "a0: &a0 x\n".to_owned() + &(1..=10).map(level).collect::<String>();
        assert!(matches!(&*read(&text).unwrap().0.node, Node::Map(entries) if entries.len() == 11));
    }

    #[test]
    fn arbitrary_text_does_not_panic() {
        let seeded = Config {
            cases: 2000,
            rng_seed: RngSeed::Fixed(17),
            failure_persistence: None,
            ..Config::default()
        };
        let texts = "[-a:&*{}\\[\\], \\n\\t'\"|>#!?%0]{0,40}";
        let read_any = |text: String| {
            drop(read(&text));
            Ok(())
        };
        TestRunner::new(seeded).run(&texts, read_any).unwrap();
    }
}
