//! Repository rules for source layout, documentation and dependencies.

// Tests may panic on unexpected results.
#![allow(clippy::unwrap_used)]

mod alerts;
mod docs;
mod licences;
mod reference;
mod tidy;

use std::path::{Path, PathBuf};

/// Returns the root of the repository.
fn root() -> PathBuf {
    let here = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets it");
    Path::new(&here).ancestors().nth(2).unwrap().to_owned()
}
