//! Errors from reading or writing an archive.

use std::fmt;

/// An archive error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// An operation on the directory or bucket failed.
    Storage(String),
    /// An object is corrupt.
    Corrupt(String),
    /// Another member has appended in the meantime. Find the end again and continue from there.
    Conflict,
    /// The requested data is not in the archive.
    Missing(String),
    /// The storage lacks a feature that the archive depends on. Retrying does not help.
    Unsupported(String),
    /// The data is encrypted, and the private key is missing, unreadable or does not match.
    Key(String),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Storage(text) | Self::Missing(text) | Self::Unsupported(text) | Self::Key(text) => f.write_str(text),
            Self::Corrupt(text) => write!(f, "the archive is damaged: {text}"),
            Self::Conflict => f.write_str("another member has written to the archive"),
        }
    }
}

impl std::error::Error for Error {}
