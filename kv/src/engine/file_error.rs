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
//!
//! A running member cannot continue after either kind, so it panics through [`FileError::raise`]. Any other panic is a
//! bug or a limit of this build. It may hit all members alike, and must not make one of them discard its data.

use std::{cell::Cell, fmt, io, path::Path};

thread_local! {
    /// The error of this thread's panic. As the panic's payload, it would hide the message from every other panic hook.
    static RAISED: Cell<Option<FileError>> = const { Cell::new(None) };
}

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

    /// Classifies the error of a call to an open database. Unlike an open, such a call also fails for reasons that say
    /// nothing about the files, such as a shutdown. A deleted file is not damage yet: the process may still hold its data.
    pub fn of_open_rocksdb(message: &str) -> Self {
        if message.contains("Corruption:") {
            Self::of_rocksdb(message)
        } else {
            Self::Refused(message.to_owned())
        }
    }

    /// Panics with this error's text. A panic hook gets the error from [`Self::take_raised`].
    #[cold]
    #[track_caller]
    pub fn raise(self) -> ! {
        RAISED.set(Some(self.clone()));
        panic!("{self}");
    }

    /// Returns the error of this thread's panic once, if [`Self::raise`] has caused it.
    pub fn take_raised() -> Option<Self> {
        RAISED.take()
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

/// Panics because a stored row of the state is not one that this member has written. `what` names the row and its fault.
#[cold]
#[track_caller]
pub(crate) fn corrupt(what: fmt::Arguments<'_>) -> ! {
    FileError::Damaged(format!("corrupt {what}")).raise()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_corruption_of_an_open_database_is_damage() {
        for (message, is_damage) in [
            ("Corruption: block checksum mismatch in /d/000012.sst", true),
            (
                "Corruption: Can't access /000012.sst: IO error: Permission denied",
                false,
            ),
            (
                "IO error: While pread offset 0 len 53: /d/000012.sst: Input/output error",
                false,
            ),
            ("IO error: No such file or directory: /d/000012.blob", false),
            ("Shutdown in progress: Database shutdown", false),
        ] {
            let error = FileError::of_open_rocksdb(message);
            assert_eq!(matches!(error, FileError::Damaged(_)), is_damage, "{message}");
        }
    }

    #[test]
    fn raised_error_is_reported_once_and_keeps_the_panics_message() {
        let panic = std::panic::catch_unwind(|| corrupt(format_args!("row"))).unwrap_err();
        assert_eq!(panic.downcast_ref::<String>().unwrap(), "corrupt row");
        assert_eq!(
            FileError::take_raised(),
            Some(FileError::Damaged("corrupt row".to_owned()))
        );
        assert_eq!(FileError::take_raised(), None);
    }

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
