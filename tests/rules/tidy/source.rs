//! A Rust file as `tidy` sees it: the original text, and the code without comments, literals and tests.
//!
//! This is a minimal lexer rather than a parser. The rules only concern words and braces, and must also apply
//! inside macros, which a parser would skip. Removed text is replaced with spaces, so line numbers stay correct.

/// A Rust source file.
pub struct Source {
    /// The file's path relative to the workspace, with forward slashes.
    pub path: String,
    /// The original text.
    pub text: String,
    /// The production code: `text` with comments, literals and `#[cfg(test)]` items replaced by spaces. Empty for test
    /// files.
    pub shipped: String,
}

impl Source {
    /// Lexes `text`, which is the content of the file at `path`.
    pub fn new(path: &str, text: &str) -> Source {
        let shipped = if is_test(path) {
            String::new()
        } else {
            without_tests(&code_of(text))
        };
        Source {
            path: path.to_owned(),
            text: text.to_owned(),
            shipped,
        }
    }

    /// Returns the lines that contain no production code, with their strings intact.
    pub fn test_text(&self) -> String {
        let shipped = self.shipped.bytes().chain(std::iter::repeat(b' '));
        // `shipped` has spaces in place of both test code and production strings. To avoid counting a production string
        // as test text, include a line only if all of it is blank in `shipped`.
        let mut text = String::new();
        let mut shipped = shipped;
        for line in self.text.split_inclusive('\n') {
            let mut is_test = true;
            for _ in 0..line.len() {
                is_test &= shipped.next().is_some_and(|byte| byte.is_ascii_whitespace());
            }
            if is_test {
                text.push_str(line);
            }
        }
        text
    }
}

/// Returns whether the file at `path` contains only tests. The external suites in `tests/` are ordinary programs.
pub fn is_test(path: &str) -> bool {
    if path.starts_with("tests/cluster/") || path.starts_with("tests/rules/") {
        return true;
    }
    let path = path.strip_prefix("tests/").unwrap_or(path);
    path.split('/')
        .any(|part| ["tests", "benches", "testkit"].contains(&part))
        || path.ends_with("/tests.rs")
}

/// Replaces each byte of comments, strings and character literals with a space. Newlines are kept.
pub fn code_of(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut code = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        let end = literal_end(bytes, at);
        if end == at {
            code.push(if bytes[at].is_ascii() { bytes[at] } else { b' ' });
            at += 1;
            continue;
        }
        code.extend(
            bytes[at..end]
                .iter()
                .map(|byte| if *byte == b'\n' { b'\n' } else { b' ' }),
        );
        at = end;
    }
    String::from_utf8(code).expect("only ASCII was pushed")
}

/// Returns the end of the comment or literal that starts at `at`, or `at` if none starts there.
fn literal_end(bytes: &[u8], at: usize) -> usize {
    let rest = &bytes[at..];
    let after_word = at > 0 && is_word(bytes[at - 1]);
    match rest {
        [b'/', b'/', ..] => at + rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len()),
        [b'/', b'*', ..] => at + block_comment(rest),
        [b'"', ..] => at + quoted(rest, 1),
        [b'b' | b'c', b'"', ..] if !after_word => at + quoted(rest, 2),
        [b'r', b'"' | b'#', ..] if !after_word => at + raw(rest, 1),
        [b'b' | b'c', b'r', b'"' | b'#', ..] if !after_word => at + raw(rest, 2),
        [b'b', b'\'', ..] if !after_word => at + 1 + character(&rest[1..]),
        [b'\'', ..] => at + character(rest),
        _ => at,
    }
}

fn block_comment(rest: &[u8]) -> usize {
    let (mut depth, mut at) = (0, 0);
    while at < rest.len() {
        match &rest[at..] {
            [b'/', b'*', ..] => (depth, at) = (depth + 1, at + 2),
            [b'*', b'/', ..] => (depth, at) = (depth - 1, at + 2),
            _ => at += 1,
        }
        if depth == 0 {
            break;
        }
    }
    at
}

fn quoted(rest: &[u8], body: usize) -> usize {
    let mut at = body;
    while at < rest.len() && rest[at] != b'"' {
        at += if rest[at] == b'\\' { 2 } else { 1 };
    }
    (at + 1).min(rest.len())
}

fn raw(rest: &[u8], hashes_from: usize) -> usize {
    let hashes = rest[hashes_from..].iter().take_while(|byte| **byte == b'#').count();
    let body = hashes_from + hashes + 1;
    if rest.get(body - 1) != Some(&b'"') {
        // This is a raw identifier such as `r#type`, not a raw string.
        return 0;
    }
    let mut end = vec![b'"'];
    end.resize(hashes + 1, b'#');
    let found = rest[body..].windows(end.len()).position(|window| window == end);
    found.map_or(rest.len(), |at| body + at + end.len())
}

/// Returns the length of a character literal, or 0 for a lifetime.
fn character(rest: &[u8]) -> usize {
    if rest.get(1) == Some(&b'\\') {
        let close = rest.iter().skip(3).position(|byte| *byte == b'\'');
        return close.map_or(rest.len(), |at| at + 4);
    }
    let text = std::str::from_utf8(&rest[1..rest.len().min(5)])
        .or_else(|error| std::str::from_utf8(&rest[1..=error.valid_up_to()]));
    let width = text.ok().and_then(|text| text.chars().next()).map_or(1, char::len_utf8);
    if rest.get(1 + width) == Some(&b'\'') {
        width + 2
    } else {
        0
    }
}

/// Blanks every `#[cfg(test)]` item, and returns the remaining code.
pub fn without_tests(code: &str) -> String {
    const MARK: &str = "#[cfg(test)]";
    let (mut shipped, mut from) = (String::with_capacity(code.len()), 0);
    while let Some(start) = code[from..].find(MARK).map(|at| from + at) {
        let end = item_end(code, start + MARK.len());
        shipped.push_str(&code[from..start]);
        shipped.extend(
            code[start..end]
                .chars()
                .map(|letter| if letter == '\n' { '\n' } else { ' ' }),
        );
        from = end;
    }
    shipped.push_str(&code[from..]);
    shipped
}

/// Returns the offset after the item that starts at `from`: after its `;` or its closing brace.
fn item_end(code: &str, from: usize) -> usize {
    match code[from..].find([';', '{']).map(|at| from + at) {
        Some(at) if code.as_bytes()[at] == b'{' => closing(code, at),
        Some(at) => at + 1,
        None => code.len(),
    }
}

/// Returns the offset after the brace that closes the one at `open`.
fn closing(code: &str, open: usize) -> usize {
    let mut depth = 0_i32;
    for (at, byte) in code.bytes().enumerate().skip(open) {
        depth += i32::from(byte == b'{') - i32::from(byte == b'}');
        if depth == 0 {
            return at + 1;
        }
    }
    code.len()
}

fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// A word of code with its surrounding text.
#[derive(Clone, Copy, Debug)]
pub struct Word<'a> {
    pub text: &'a str,
    pub line: usize,
    before: &'a str,
    after: &'a str,
}

impl Word<'_> {
    /// Returns whether `text` follows the word, ignoring whitespace.
    pub fn is_followed_by(&self, text: &str) -> bool {
        self.after.trim_start().starts_with(text)
    }

    /// Returns whether `text` precedes the word, ignoring whitespace.
    pub fn is_preceded_by(&self, text: &str) -> bool {
        self.before.trim_end().ends_with(text)
    }
}

/// Returns every identifier, keyword and number in `code`.
pub fn words(code: &str) -> impl Iterator<Item = Word<'_>> {
    let (mut at, mut line) = (0, 1);
    std::iter::from_fn(move || {
        let bytes = code.as_bytes();
        while at < bytes.len() && !is_word(bytes[at]) {
            line += usize::from(bytes[at] == b'\n');
            at += 1;
        }
        let start = at;
        at += bytes[at..].iter().take_while(|byte| is_word(**byte)).count();
        (start < at).then(|| Word {
            text: &code[start..at],
            line,
            before: &code[..start],
            after: &code[at..],
        })
    })
}

#[test]
fn comments_and_literals_are_replaced_with_spaces() {
    let cases = [
        ("a // b\nc", "a     \nc"),
        ("a /* b /* c */ d */ e", "a                   e"),
        (r#"a("b\"c")d"#, r"a(      )d"),
        ("r#\"a\"b\"#c", "        c"),
        ("br\"a\\\" b", "       b"),
        ("'a' 'b '\\'' b'\\n' x", "    'b            x"),
        ("<'a>('\u{e9}')", "<'a>(    )"),
        ("r#type for_r\"x\"", "r#type for_r   "),
    ];
    for (text, code) in cases {
        assert_eq!(code_of(text), code, "{text}");
    }
}

#[test]
fn cfg_test_items_are_excluded_from_production_code() {
    let code = "fn a() {}\n#[cfg(test)]\nmod tests {\n  fn b() { {} }\n}\nfn c() {}\n#[cfg(test)]\nmod d;\nfn e() {}\n";
    let shipped = without_tests(code);
    let left: Vec<_> = words(&shipped)
        .filter(|word| word.text != "fn")
        .map(|word| (word.text, word.line))
        .collect();
    assert_eq!(left, [("a", 1), ("c", 6), ("e", 9)]);
    assert_eq!(Source::new("kv/tests/x.rs", code).shipped, "");
    assert!(Source::new("kv/src/x.rs", code).test_text().contains("fn b()"));
    assert!(!Source::new("kv/src/x.rs", code).test_text().contains("fn c()"));
}
