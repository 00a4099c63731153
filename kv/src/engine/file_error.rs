//! Classifies file errors as damage or as an operating system failure. Only proven damage justifies discarding a
//! member's files. RocksDB's error kinds are unreliable here: it reports an unreadable file as "corruption", and a
//! missing file as an I/O error.
//!
//! ```text
//!   RocksDB's message                                        classification
//!   Corruption: block checksum mismatch ...                  damaged
//!   IO error: No such file or directory: ... 000012.sst      damaged: RocksDB opens only files that it wrote
//!   Corruption: ... IO error: ... Too many open files        refused
//!   IO error: No space left on device: ...                   refused
//! ```

use std::{fmt, io, path::Path};

/// The reason why a file cannot be used. The text names the file and the problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileError {
    /// Data that was written is missing or corrupt.
    Damaged(String),
    /// The operating system failed an operation. No data is known to be lost.
    Refused(String),
}

/// Operating system error messages and their remedies.
const REFUSALS: &[(&str, &str)] = &[
    ("No space left on device", "Free some space on its disk"),
    ("Disk quota exceeded", "Free some space on its disk"),
    (
        "Too many open files",
        "Raise the limit of open files (ulimit -n, or LimitNOFILE= of the service)",
    ),
    ("Permission denied", "Give the file to the user that runs the member"),
    (
        "Operation not permitted",
        "Give the file to the user that runs the member",
    ),
    ("Read-only file system", "Find out why its disk is read-only (dmesg)"),
    ("Input/output error", "Check its disk (dmesg)"),
    ("Is a directory", "Put back the file whose place the directory takes"),
    ("Not a directory", "Put back the directory whose place the file takes"),
    ("Cannot allocate memory", "Free some memory"),
];

impl FileError {
    /// Classifies a RocksDB error message.
    pub fn of_rocksdb(message: &str) -> Self {
        let is_gone = message.contains("No such file or directory");
        let is_refused = message.contains("IO error: ") && !is_gone;
        if is_refused || REFUSALS.iter().any(|(refusal, _)| message.contains(refusal)) {
            Self::Refused(message.to_owned())
        } else {
            Self::Damaged(message.to_owned())
        }
    }

    /// Creates a [`Self::Refused`] error from an I/O error on `path`. `doing` describes the operation, such as "opening
    /// it".
    pub fn refused(path: &Path, doing: &str, error: &io::Error) -> Self {
        Self::Refused(format!("{}: {doing}: {error}", path.display()))
    }

    /// Returns the same kind of error with `text` applied to its message.
    #[must_use]
    pub fn map(self, text: impl FnOnce(String) -> String) -> Self {
        match self {
            Self::Damaged(what) => Self::Damaged(text(what)),
            Self::Refused(what) => Self::Refused(text(what)),
        }
    }

    /// Returns advice to the operator for a [`Self::Refused`] error.
    pub fn remedy(&self) -> String {
        let text = self.to_string();
        let known = REFUSALS.iter().find(|(refusal, _)| text.contains(refusal));
        let remedy = known.map_or("Fix the cause", |(_, remedy)| remedy);
        format!("{remedy}, then start the member again; its files are needed, leave them as they are")
    }
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Damaged(text) | Self::Refused(text)) = self;
        f.write_str(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rocksdb_errors_are_classified_as_damage_or_os_failure() {
        let damaged = [
            "Background IO error Corruption: block checksum mismatch: stored = 1, computed = 2 in /d/000012.sst",
            "Corruption: block checksum mismatch: stored = 1, computed = 2 in /d/000012.sst offset 0 size 9",
            "Corruption: IO error: No such file or directory: while stat a file for size: /d/000012.sst: No such file or \
             directory",
            "IO error: No such file or directory: While opening a file for sequentially reading: /d/MANIFEST-000005: No \
             such file or directory",
            "Invalid argument: /d/CURRENT: does not exist (create_if_missing is false)",
        ];
        for message in damaged {
            assert_eq!(FileError::of_rocksdb(message), FileError::Damaged(message.to_owned()));
        }
        let refused = [
            "IO error: No space left on device: While appending to file: /d/000007.sst: No space left on device",
            "Corruption: Can't access /000012.sst: IO error: while stat a file for size: /d/000012.sst: Permission denied",
            "IO error: While open a file for random read: /d/000012.sst: Too many open files",
            "IO error: While pread offset 0 len 53: /d/000012.sst: Input/output error",
        ];
        for message in refused {
            assert_eq!(FileError::of_rocksdb(message), FileError::Refused(message.to_owned()));
        }
        let full = FileError::of_rocksdb(refused[0]).remedy();
        assert!(full.starts_with("Free some space on its disk, then start"), "{full}");
    }
}
