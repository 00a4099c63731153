//! The names of the entries of automatic membership, of a recovery and of the archive.

pub const AUTO: &str = "AUTO";
pub const SET_ASIDE: &str = "set-aside";
pub const DIVERGED: &str = "diverged";
pub const DOWNLOAD: &str = "download";
pub const FORCED: &str = "FORCED";
pub const CHOSEN: &str = "CHOSEN";
pub const ARCHIVE: &str = "ARCHIVE";

/// Entries that do not make a directory a member's data directory.
pub const WITHOUT_DATA: [&str; 11] = [
    AUTO,
    "AUTO.tmp",
    SET_ASIDE,
    DIVERGED,
    DOWNLOAD,
    FORCED,
    "FORCED.tmp",
    CHOSEN,
    "CHOSEN.tmp",
    ARCHIVE,
    "ARCHIVE.tmp",
];
