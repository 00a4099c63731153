//! Tells an unmounted share from an empty archive, by a file that only the share has.
//!
//! A member creates the file once the directory holds its cluster's archive, and expects it from then on. An operator
//! who has emptied the directory creates it again, which serves all members. A bucket needs none, because it reports
//! an error when it is unreachable.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use object_store::path::Path;

use super::Archive;
use crate::Error;

const MARKER: &str = "dipper-archive";

impl Archive {
    /// Returns whether this is a directory whose marker is not expected yet.
    pub fn is_unmarked_directory(&self) -> bool {
        self.directory.is_some() && !self.expects_marker.load(Ordering::Relaxed)
    }

    /// Creates the marker, unless it exists.
    pub async fn create_marker(&self) -> Result<(), Error> {
        let text = Bytes::from_static(b"Without this file, Dipper takes this directory for an unmounted share.\n");
        self.create(&Path::from(MARKER), text).await.map(drop)
    }

    /// Makes this handle and its clones fail to list the timelines while the marker is missing.
    pub fn expect_marker(&self) {
        self.expects_marker.store(true, Ordering::Relaxed);
    }

    pub(super) async fn check_marker(&self) -> Result<(), Error> {
        if !self.expects_marker.load(Ordering::Relaxed) || self.exists(&Path::from(MARKER)).await? {
            return Ok(());
        }
        let directory = self.name.strip_prefix("file://").unwrap_or(&self.name);
        let marker = std::path::Path::new(directory).join(MARKER);
        Err(Error::Storage(format!(
            "the archive has vanished from {directory}. Mount its share. If you have emptied or moved it on purpose, \
             create the empty file {} to start a new one there",
            marker.display()
        )))
    }
}
