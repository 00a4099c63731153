//! Reads the public keys that backups are encrypted to.

use std::path::Path;

use archive::Recipients;
use host::{Cause, StartError};

use super::flag_values::Values;

/// Returns the keys of `--backup-recipients` or `--backup-recipients-file`, or `None` if neither is set.
pub fn recipients(values: &Values) -> Result<Option<Recipients>, StartError> {
    let (list, file) = (values.get("backup-recipients"), values.get("backup-recipients-file"));
    let (origin, parsed) = match (list.text.as_str(), file.text.as_str()) {
        ("", "") => return Ok(None),
        (keys, "") => (&list.origin, Recipients::parse(keys)),
        ("", path) => (&file.origin, Recipients::load(Path::new(path))),
        _ => (&file.origin, Err(format!("{} is set too. Use only one", list.origin))),
    };
    // Unlike other errors, this one omits the value, which may be a private key.
    let refused = |why: String| StartError::new(Cause::BadValue, format!("invalid value for {origin}: {why}"));
    parsed.map(Some).map_err(refused)
}
