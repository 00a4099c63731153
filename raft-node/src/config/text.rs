//! Decodes a configuration file: UTF-8 or UTF-16, with or without a byte-order mark, and with any line endings.
//!
//! The `document` module parses the decoded text.

use std::{
    fs::File,
    io::{self, Read as _},
    path::Path,
};

use crate::limits::CONFIG_FILE_BYTES_MAX;

pub const UTF8_MARK: &[u8] = &[0xef, 0xbb, 0xbf];

/// Reads and decodes a configuration file.
pub fn read(path: &Path) -> Result<String, String> {
    decode(&read_bytes(path)?)
}

/// Reads a configuration file without decoding it.
pub fn read_bytes(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(CONFIG_FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    read.map_err(|error: io::Error| error.to_string())?;
    if bytes.len() as u64 > CONFIG_FILE_BYTES_MAX {
        return Err(format!(
            "it is longer than {CONFIG_FILE_BYTES_MAX} bytes, too large for a configuration file"
        ));
    }
    Ok(bytes)
}

/// Decodes `bytes` and normalizes line endings to `\n`.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        // Detect UTF-16 without a byte-order mark by its zero byte. A configuration starts with an ASCII character.
        [_, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0, _, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => utf8(bytes.strip_prefix(UTF8_MARK).unwrap_or(bytes))?,
    };
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

fn utf8(bytes: &[u8]) -> Result<String, String> {
    let text = str::from_utf8(bytes).map_err(|error| {
        let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
        format!("line {line} has a character that is neither UTF-8 nor UTF-16: save the file as UTF-8")
    })?;
    Ok(text.to_owned())
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let broken = "it begins as UTF-16 but is malformed: save the file as UTF-8";
    let (units, rest) = bytes.as_chunks::<2>();
    if !rest.is_empty() {
        return Err(broken.to_owned());
    }
    let letters = char::decode_utf16(units.iter().map(|pair| unit(*pair)));
    letters.collect::<Result<String, _>>().map_err(|_| broken.to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::{
        prelude::any,
        test_runner::{Config, RngSeed, TestRunner},
    };

    use super::*;

    fn saved_as_utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn all_encodings_decode_to_the_same_text() {
        let text = "name: bär 🐻\ndata-dir: /d\n";
        let mut marked = UTF8_MARK.to_vec();
        marked.extend(text.as_bytes());
        let with_mark = format!("\u{feff}{text}");
        for bytes in [
            text.as_bytes().to_vec(),
            marked,
            text.replace('\n', "\r\n").into_bytes(),
            text.replace('\n', "\r").into_bytes(),
            saved_as_utf16(&with_mark, u16::to_le_bytes),
            saved_as_utf16(&with_mark, u16::to_be_bytes),
            saved_as_utf16(text, u16::to_le_bytes),
            saved_as_utf16(text, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:x?}");
        }
    }

    #[test]
    fn invalid_encoding_is_reported() {
        for (bytes, why) in [
            (&b"name: a\ndata-dir: b\xe4r\n"[..], "line 2 has a character"),
            (b"\xff\xfea", "begins as UTF-16"),
            (b"\xff\xfe\x00\xd8a\x00", "begins as UTF-16"),
        ] {
            let refused = decode(bytes).unwrap_err();
            assert!(refused.starts_with(why) || refused.contains(why), "{refused}");
        }
    }

    #[test]
    fn arbitrary_bytes_do_not_panic() {
        let seeded = Config {
            rng_seed: RngSeed::Fixed(16),
            failure_persistence: None,
            ..Config::default()
        };
        let any_bytes = proptest::collection::vec(any::<u8>(), 0..64);
        let read = |bytes: Vec<u8>| {
            assert!(decode(&bytes).is_ok_and(|text| !text.contains('\r')) || decode(&bytes).is_err());
            Ok(())
        };
        TestRunner::new(seeded).run(&any_bytes, read).unwrap();
    }
}
