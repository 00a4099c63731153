//! Reads the file of `--check --env-file` as systemd reads an `EnvironmentFile=`.
//!
//! The syntax resembles a shell's, and systemd reports none of the differences as an error: it skips a line with
//! `export`, keeps a trailing comment in the value, and expands no variables. Such lines are refused here, because the
//! service would not get what they seem to say. Errors omit the values, which may be secrets.

use std::{collections::BTreeMap, iter::Peekable, path::Path, str::Chars};

use host::{Cause, StartError};

use super::text;

/// Values by variable name.
pub type Variables = BTreeMap<String, String>;

/// Returns the variables that systemd would take from the file at `path`.
pub fn read(path: &Path) -> Result<Variables, StartError> {
    let variables = text::read_bytes(path).and_then(|bytes| parse(&bytes));
    variables.map_err(|why| {
        let text = format!("configuration file {}: {why}", path.display());
        StartError::new(Cause::ConfigFile, text)
    })
}

fn parse(bytes: &[u8]) -> Result<Variables, String> {
    let text = str::from_utf8(bytes).ok();
    let text = text.filter(|text| !text.contains(['\0', '\u{feff}']));
    let text = text.ok_or("systemd needs UTF-8 without a byte-order mark: save the file in that encoding")?;
    let mut reader = Reader {
        letters: text.chars().peekable(),
        line: 1,
    };
    let mut variables = Variables::new();
    loop {
        reader.take_while(|letter| is_blank(letter) || is_line_end(letter));
        let line = reader.line;
        let read = match reader.letters.peek() {
            None => return Ok(variables),
            Some('#' | ';') => reader.comment(),
            Some(_) => reader.assignment(&mut variables),
        };
        read.map_err(|why| format!("line {line}: {why}"))?;
    }
}

struct Reader<'a> {
    letters: Peekable<Chars<'a>>,
    line: usize,
}

impl Reader<'_> {
    fn comment(&mut self) -> Result<(), String> {
        if self.take_while(|letter| !is_line_end(letter)).ends_with('\\') {
            return Err("systemd before version 254 continues a comment after a backslash: remove it".to_owned());
        }
        Ok(())
    }

    fn assignment(&mut self, variables: &mut Variables) -> Result<(), String> {
        let name = self.take_while(|letter| letter != '=' && !is_line_end(letter));
        let name = name.trim_end_matches(is_blank);
        let has_value = self.next_if(|letter| letter == '=').is_some();
        if !has_value || !is_name(name) {
            return Err(format!("systemd ignores this line, because {}", why_ignored(name)));
        }
        let value = self.value().map_err(|why| format!("{name}: {why}"))?;
        variables.insert(name.to_owned(), value);
        Ok(())
    }

    /// Reads any number of quoted parts, and then an unquoted one up to the end of the line.
    fn value(&mut self) -> Result<String, &'static str> {
        let mut value = String::new();
        loop {
            let is_after_blank = !self.take_while(is_blank).is_empty();
            match self.next_if(|letter| letter == '\'' || letter == '"') {
                Some(quote) => value += &self.quoted(quote)?,
                None => return Ok(value + &self.unquoted(is_after_blank)?),
            }
        }
    }

    fn quoted(&mut self, quote: char) -> Result<String, &'static str> {
        let mut value = String::new();
        while let Some(letter) = self.next_if(|_| true) {
            match letter {
                _ if letter == quote => return Ok(value),
                _ if quote == '\'' => value.push(letter),
                '\\' => match self.next_if(|next| "\"\\`$\n".contains(next)) {
                    Some('\n') => {}
                    escaped => value.push(escaped.unwrap_or('\\')),
                },
                _ => value.push(self.literal(letter)?),
            }
        }
        Err("a quote is not closed, so systemd takes the rest of the file for the value")
    }

    fn unquoted(&mut self, mut is_after_blank: bool) -> Result<String, &'static str> {
        let mut value = String::new();
        // Trailing blanks are dropped, unless they are escaped.
        let mut kept_bytes = 0;
        while let Some(letter) = self.next_if(|letter| !is_line_end(letter)) {
            match letter {
                '#' if is_after_blank => {
                    return Err("systemd keeps a trailing comment in the value: move it to a line of its own");
                }
                '\\' => match self.next_if(|_| true) {
                    Some('\r') => return Err("systemd cannot continue a line that ends with a carriage return"),
                    Some('\n') | None => {}
                    Some(escaped) => value.push(escaped),
                },
                _ => value.push(self.literal(letter)?),
            }
            is_after_blank = is_blank(letter);
            if !is_after_blank {
                kept_bytes = value.len();
            }
        }
        value.truncate(kept_bytes);
        Ok(value)
    }

    /// Returns `letter`, unless a shell would begin an expansion with it.
    fn literal(&mut self, letter: char) -> Result<char, &'static str> {
        let begins_expansion = |next: &char| next.is_ascii_alphabetic() || "_{(".contains(*next);
        if letter == '`' || (letter == '$' && self.letters.peek().is_some_and(begins_expansion)) {
            return Err(
                "systemd expands no variables or commands: write the value out, or put it in single quotes if it is \
                 meant literally",
            );
        }
        Ok(letter)
    }

    fn take_while(&mut self, is_taken: impl Fn(char) -> bool) -> String {
        std::iter::from_fn(|| self.next_if(&is_taken)).collect()
    }

    fn next_if(&mut self, is_taken: impl Fn(char) -> bool) -> Option<char> {
        let letter = self.letters.next_if(|letter| is_taken(*letter))?;
        self.line += usize::from(letter == '\n');
        Some(letter)
    }
}

fn why_ignored(name: &str) -> &'static str {
    if name.split(is_blank).next() == Some("export") {
        "it begins with 'export': remove that word"
    } else if name.contains('\u{a0}') {
        "it has a no-break space: remove that character"
    } else {
        "it is not of the form VARIABLE=value"
    }
}

fn is_name(name: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    name.starts_with(|first: char| !first.is_ascii_digit()) && name.chars().all(is_allowed)
}

fn is_blank(letter: char) -> bool {
    letter == ' ' || letter == '\t'
}

fn is_line_end(letter: char) -> bool {
    letter == '\n' || letter == '\r'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_those_that_systemd_reads() {
        for (text, wanted) in [
            ("A=x", "x"),
            ("# c\n; c\n\n  A = x  y \t\n", "x  y"),
            ("B=1\r\nA=x\r\n", "x"),
            ("A=1\nA=2\n", "2"),
            ("A=\nB=1\n", ""),
            ("A=x#y=$1$\n", "x#y=$1$"),
            ("A={\"k\": 'v'}\n", "{\"k\": 'v'}"),
            ("A=x,\\\n  y\\\\\\$z\\ \n", "x,  y\\$z "),
            ("A='x # $y\\\nz' \n", "x # $y\\\nz"),
            ("A=\"x # \\$y\\\"\\n\\\nz\"\n", "x # $y\"\\nz"),
            ("A='x' \"y\" z 'z'\n", "xyz 'z'"),
        ] {
            assert_eq!(parse(text.as_bytes()).unwrap()["A"], wanted, "{text:?}");
        }
    }

    #[test]
    fn lines_that_systemd_would_misread_are_refused_with_the_cause() {
        for (text, start, cause) in [
            (&b"A=1\nexport B=secret\n"[..], "line 2: ", "'export'"),
            (b"A='1\n2'\nB=secret # c\n", "line 3: B: ", "trailing comment"),
            (b"A=\"secret\" # c\n", "line 1: A: ", "trailing comment"),
            (b"A= # c\n", "line 1: A: ", "trailing comment"),
            (b"A=$secret\n", "line 1: A: ", "expands no variables"),
            (b"A=\"${secret}\"\n", "line 1: A: ", "expands no variables"),
            (b"A=`secret`\n", "line 1: A: ", "expands no variables"),
            (b"A='secret\nB=1\n", "line 1: A: ", "not closed"),
            (b"A=secret,\\\r\nb=2\r\n", "line 1: A: ", "carriage return"),
            (b"# c \\\nA=1\n", "line 1: ", "continues a comment"),
            (b"A: secret\n", "line 1: ", "VARIABLE=value"),
            (b"A\n", "line 1: ", "VARIABLE=value"),
            (b"--name=secret\n", "line 1: ", "VARIABLE=value"),
            (b"=secret\n", "line 1: ", "VARIABLE=value"),
            (b"A\xc2\xa0=secret\n", "line 1: ", "no-break space"),
            (b"\xef\xbb\xbfA=secret\n", "systemd", "byte-order mark"),
            (b"A\0=\0", "systemd", "UTF-8"),
            (b"A=\xe4\n", "systemd", "UTF-8"),
        ] {
            let why = parse(text).unwrap_err();
            assert!(why.starts_with(start) && why.contains(cause), "{text:?}: {why}");
            assert!(!why.contains("secret"), "{why}");
        }
    }
}
