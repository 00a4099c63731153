//! The parts of raising the revision that `recover` and `snapshot restore` share.

use clap::builder::RangedI64ValueParser;
use host::snapshots::Import;

use crate::output::print_note;

/// The advice if the data or the archive already has long revisions.
const SHORTEN: &str = "If you run such a client, see \"Shorten long revisions\" in CHANGELOG.md";

/// Returns the parser of `--bump-above`.
pub fn parser() -> RangedI64ValueParser {
    RangedI64ValueParser::new().range(0..=Import::ABOVE_MAX)
}

/// Warns if `revision` is too long for some clients.
pub fn warn_if_long(revision: i64) {
    if revision > doctor::LUA_REVISION_MAX {
        print_note(&format!(
            "Warning: revision {revision} has more than 14 digits. Lua clients such as Apache APISIX round it and miss \
             changes, and clients with 32-bit revisions such as Vineyard fail. {SHORTEN}"
        ));
    }
}
