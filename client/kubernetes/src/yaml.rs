//! Writes a tree as YAML for display. Invisible characters are escaped, so the text is safe to show and to compare.

use std::fmt::Write as _;

use display::is_printable;

/// Maximum size of all indentation, which can be far larger than the input.
const INDENT_BYTES_MAX: usize = 16 << 20;
/// Words that some version of YAML does not read as strings.
const RESERVED: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];

/// The contents of a map. The keys are YAML already.
pub type Entries = Vec<(String, Node)>;

#[derive(Clone)]
pub enum Node {
    Null,
    /// One line of YAML.
    Literal(String),
    Text(String),
    List(Vec<Node>),
    Map(Entries),
    /// The value of a map entry whose scalars [`Line::redacted`] hides.
    Secret(Box<Node>),
}

/// A line of YAML.
#[derive(Debug)]
pub struct Line {
    pub text: String,
    /// The offset in `text` at which the data of a Secret starts.
    secret_from: Option<usize>,
}

impl Line {
    pub fn public(text: String) -> Self {
        Self {
            text,
            secret_from: None,
        }
    }

    /// Returns the line without the data of a Secret, or `None` if it has no such data.
    pub fn redacted(&self) -> Option<String> {
        self.secret_from.map(|at| format!("{}(hidden)", &self.text[..at]))
    }
}

/// Returns the YAML of a map, or `None` if it is too large.
pub fn lines(root: &Node) -> Option<Vec<Line>> {
    let mut writer = Writer::default();
    writer.children(root, 0, "")?;
    Some(writer.lines)
}

#[derive(Default)]
struct Writer {
    lines: Vec<Line>,
    indent_bytes: usize,
    is_secret: bool,
}

impl Writer {
    /// Writes the children of a list or map. `dashes` start the first line, and count as part of `indent`.
    fn children(&mut self, node: &Node, indent: usize, mut dashes: &str) -> Option<()> {
        if let Node::Map(entries) = node {
            for (key, child) in entries {
                let lead = std::mem::take(&mut dashes);
                self.node(child, indent - lead.len(), &format!("{lead}{key}:"), indent + 2)?;
            }
        } else if let Node::List(items) = node {
            for child in items {
                let lead = std::mem::take(&mut dashes);
                if child.has_children() {
                    self.children(child, indent + 2, &format!("{lead}- "))?;
                } else {
                    self.node(child, indent - lead.len(), &format!("{lead}-"), indent + 2)?;
                }
            }
        }
        Some(())
    }

    fn node(&mut self, node: &Node, indent: usize, label: &str, inner_indent: usize) -> Option<()> {
        match node {
            Node::Secret(inner) => {
                self.is_secret = true;
                self.node(inner, indent, label, inner_indent)?;
                self.is_secret = false;
                Some(())
            }
            _ if node.has_children() => {
                self.push(indent, label, None)?;
                self.children(node, inner_indent, "")
            }
            Node::Text(text) if is_block(text) => {
                let (header, text) = text
                    .strip_suffix('\n')
                    .map_or(("|-", text.as_str()), |text| ("|", text));
                self.push(indent, &format!("{label} {header}"), None)?;
                text.split('\n')
                    .try_for_each(|line| self.push(inner_indent, "", Some(line)))
            }
            _ => self.push(indent, &format!("{label} "), Some(&node.scalar())),
        }
    }

    fn push(&mut self, indent: usize, label: &str, value: Option<&str>) -> Option<()> {
        self.indent_bytes += indent;
        (self.indent_bytes <= INDENT_BYTES_MAX).then(|| {
            self.lines.push(Line {
                text: [&" ".repeat(indent), label, value.unwrap_or_default()].concat(),
                secret_from: (self.is_secret && value.is_some()).then_some(indent + label.len()),
            });
        })
    }
}

impl Node {
    /// Returns valid JSON as one line, which is also YAML.
    pub fn json(json: &str) -> Self {
        Self::Literal(escape_invisible(&json.replace(['\t', '\r', '\n'], " ")))
    }

    /// Returns a node without children as one line.
    pub fn scalar(&self) -> String {
        match self {
            Self::Null => "null".to_owned(),
            Self::List(_) => "[]".to_owned(),
            Self::Map(_) => "{}".to_owned(),
            Self::Secret(inner) => inner.scalar(),
            Self::Literal(text) => text.clone(),
            Self::Text(text) if is_plain(text) => text.clone(),
            Self::Text(text) => {
                let escapes = [
                    ('\\', r"\\"),
                    ('"', "\\\""),
                    ('\n', r"\n"),
                    ('\r', r"\r"),
                    ('\t', r"\t"),
                ];
                let text = escapes
                    .iter()
                    .fold(text.clone(), |text, (from, to)| text.replace(*from, to));
                format!("\"{}\"", escape_invisible(&text))
            }
        }
    }

    fn has_children(&self) -> bool {
        match self {
            Self::List(items) => !items.is_empty(),
            Self::Map(entries) => !entries.is_empty(),
            _ => false,
        }
    }
}

/// Returns whether YAML reads `text` as a string without quotes.
fn is_plain(text: &str) -> bool {
    let is_allowed = |char: char| char.is_ascii_alphanumeric() || "_ ./:@=+,-".contains(char);
    text.starts_with(|char: char| char.is_ascii_alphabetic() || char == '/')
        && text.chars().all(is_allowed)
        && !text.contains(": ")
        && !text.ends_with([':', ' '])
        && !RESERVED.iter().any(|word| text.eq_ignore_ascii_case(word))
}

/// Returns whether `text` has several lines, and a block shows it exactly.
fn is_block(text: &str) -> bool {
    text.contains('\n')
        && !text.starts_with([' ', '\t', '\n'])
        && !text.ends_with("\n\n")
        && text
            .chars()
            .all(|char| is_printable(char) || matches!(char, '\t' | '\n'))
}

fn escape_invisible(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for char in text.chars() {
        match u32::from(char) {
            _ if is_printable(char) => escaped.write_char(char),
            code @ ..=0xffff => write!(escaped, "\\u{code:04x}"),
            code => write!(escaped, "\\U{code:08x}"),
        }
        .expect("writing to a String cannot fail");
    }
    escaped
}
