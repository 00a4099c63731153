//! Copies the running cluster's state into scratch space.

use dipper_client::Client;
use host::resources::disks::free_bytes;
use tokio::task::spawn_blocking;
use transfer::{Download, download};

use crate::{
    failure::{Exit, Failure},
    support::archive::Scratch,
};

/// A snapshot of the cluster, and its import.
pub struct Present {
    pub download: Download,
    pub state: Scratch,
}

impl Present {
    /// Downloads and imports the state of a cluster with `live_bytes`.
    pub async fn read(client: &Client, live_bytes: u64) -> Result<Self, Failure> {
        let directory = tempfile::env::temp_dir();
        // The snapshot, and its import.
        let needed = live_bytes / 2 * 5;
        if let Some(free) = free_bytes(&directory).filter(|free| *free < needed) {
            let text = format!(
                "{} has {} free, but a copy of the cluster's state needs {}. Choose another disk with --scratch-dir",
                directory.display(),
                display::bytes(free),
                display::bytes(needed)
            );
            return Err(Failure::new(Exit::Io, text));
        }
        let download = download(client, "downloading").await?;
        let imported = spawn_blocking(move || {
            let state = Scratch::of_snapshot(&download.snapshot, Some(&directory))?;
            Ok(Self { download, state })
        });
        imported.await.expect("reading a snapshot does not panic")
    }
}
