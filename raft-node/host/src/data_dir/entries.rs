//! The names of the entries of automatic membership and of a recovery.

pub const AUTO: &str = "AUTO";
pub const SET_ASIDE: &str = "set-aside";
pub const DIVERGED: &str = "diverged";
pub const DOWNLOAD: &str = "download";
pub const FORCED: &str = "FORCED";
pub const CHOSEN: &str = "CHOSEN";

/// Entries that do not make a directory a member's data directory.
pub const WITHOUT_DATA: [&str; 9] = [
    AUTO,
    "AUTO.tmp",
    SET_ASIDE,
    DIVERGED,
    DOWNLOAD,
    FORCED,
    "FORCED.tmp",
    CHOSEN,
    "CHOSEN.tmp",
];
