//! Reads the password in `--initial-root-password-file`.

use std::{fmt, fs::File, io::Read, path::Path};

use host::{StartError, data_dir::holds_member};

use super::{LogNote, flag_values::Values, text::UTF8_MARK};

/// Maximum length of a password, which is bcrypt's limit.
const BYTES_MAX: usize = 72;

/// The initial password of the user `root`. Its `Debug` output omits the password.
#[derive(Clone)]
pub struct RootPassword(Option<String>);

impl RootPassword {
    /// Returns the password in plain text, or `None` if its file is gone.
    pub fn expose(&self) -> Option<&str> {
        self.0.as_deref()
    }

    /// Returns a warning if the password has spaces that an editor does not show.
    pub(super) fn note(&self) -> Option<LogNote> {
        let password = self.expose()?;
        (password != password.trim()).then_some(LogNote::PaddedPassword)
    }
}

impl fmt::Debug for RootPassword {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("RootPassword(..)")
    }
}

/// Returns the password in `--initial-root-password-file`, or `None` if the flag is not set.
pub fn read(values: &Values, data_dir: &Path) -> Result<Option<RootPassword>, StartError> {
    values.read("initial-root-password-file", |path| {
        if path.is_empty() {
            return Ok(None);
        }
        // A member with data rarely needs the password. If it does, it rejects clients until a peer has set it.
        if holds_member(data_dir) && !Path::new(path).exists() {
            return Ok(Some(RootPassword(None)));
        }
        // The limit leaves room for a byte-order mark, CRLF and one more byte, which shows that the file is too long.
        let mut content = Vec::new();
        File::open(path)
            .and_then(|file| file.take(BYTES_MAX as u64 + 6).read_to_end(&mut content))
            .map_err(|error| format!("cannot read the file: {error}"))?;
        parse(&content).map(Some)
    })
}

/// Returns the only line of `content`, without a byte-order mark and a line ending.
fn parse(content: &[u8]) -> Result<RootPassword, String> {
    let content = content.strip_prefix(UTF8_MARK).unwrap_or(content);
    let line = content.strip_suffix(b"\r\n").or_else(|| content.strip_suffix(b"\n"));
    let line = line.unwrap_or(content);
    if line.is_empty() {
        return Err("the file is empty. Write the password of the user root to it".to_owned());
    }
    if line.contains(&b'\n') {
        return Err("the file has more than one line. It must contain only the password".to_owned());
    }
    if line.len() > BYTES_MAX {
        return Err(format!(
            "the password is longer than bcrypt's limit of {BYTES_MAX} bytes"
        ));
    }
    match std::str::from_utf8(line) {
        Ok(text) if !text.contains(char::is_control) => Ok(RootPassword(Some(text.to_owned()))),
        _ => Err("the password must be UTF-8 text without control characters".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_is_the_only_line_without_its_ending() {
        let longest = "x".repeat(BYTES_MAX);
        for password in ["secret", " spaces stay ", "pässword", &longest] {
            for ending in ["", "\n", "\r\n"] {
                let parsed = parse(format!("{password}{ending}").as_bytes()).unwrap();
                assert_eq!(parsed.expose(), Some(password));
                assert_eq!(parsed.note().is_some(), password.ends_with(' '));
                assert!(!format!("{parsed:?}").contains(password));
            }
        }
        for (content, why) in [
            (&b""[..], "is empty"),
            (b"\n", "is empty"),
            (b"secret\n\n", "more than one line"),
            (b"root\nsecret", "more than one line"),
            (&[b'x'; BYTES_MAX + 1], "72 bytes"),
            (b"\xff\xfe", "UTF-8"),
            (b"s\0e\0", "control characters"),
        ] {
            let refused = parse(content).unwrap_err();
            assert!(refused.contains(why), "{content:?}: {refused}");
        }
    }
}
