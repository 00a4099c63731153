//! Tests of the storage layer. Every bucket is a mock on loopback.

mod bucket;
mod directory;
mod settings;

use object_store::path::Path;
use testkit::s3::S3;

use crate::{Archive, Error};

/// Opens the mock's bucket with additional variables.
fn open(s3: &S3, more: &[(&str, &str)]) -> Archive {
    let more = more.iter().map(|&(name, value)| (name.into(), value.into()));
    Archive::open_with(S3::LOCATION, s3.variables().into_iter().chain(more)).unwrap()
}

fn path(name: &str) -> Path {
    Path::from(name)
}

/// Asserts that `result` is a storage error whose text contains `part`, and returns the text.
#[track_caller]
fn assert_fails<T>(result: Result<T, Error>, part: &str) -> String {
    match result.err() {
        Some(Error::Storage(text)) if text.contains(part) => text,
        other => panic!("expected a storage error with {part:?}, got {other:?}"),
    }
}
