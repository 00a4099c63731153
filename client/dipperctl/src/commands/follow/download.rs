//! Downloads a snapshot of the source into scratch space.

use std::io::{self, Write};

use dipper_client::{Client, Error};
use host::snapshots::{ScratchFile, SnapshotFile};
use indicatif::ProgressFinish;
use tokio::task::spawn_blocking;

use super::revision::linearizable_header;
use crate::{
    failure::{Exit, Failure},
    output::progress::bar,
    support::retry::retry,
};

/// A verified snapshot. Its file has no name, so it cannot outlive the process.
pub struct Download {
    pub snapshot: SnapshotFile,
    _file: ScratchFile,
}

/// Downloads a current snapshot, and starts over if its member fails. `action` labels the progress bar.
pub async fn download(source: &Client, action: &'static str) -> Result<Download, Failure> {
    let file = retry(source, async |source| receive(source, action).await).await?;
    let file = file.map_err(|error| scratch_failure(&error))?;
    let verified = spawn_blocking(move || {
        let snapshot = SnapshotFile::find(&file.path())?;
        snapshot.verify(|_| {})?;
        Ok(Download { snapshot, _file: file })
    });
    verified.await.expect("reading a snapshot does not panic")
}

/// Returns the failure for an `error` in writing to scratch space.
pub fn scratch_failure(error: &io::Error) -> Failure {
    let directory = tempfile::env::temp_dir();
    let text = format!(
        "cannot write to {}: {error}. Choose another disk with --scratch-dir",
        directory.display()
    );
    Failure::new(Exit::Io, text)
}

/// Makes one attempt. The inner error is that of the local disk.
async fn receive(source: &Client, action: &'static str) -> Result<io::Result<ScratchFile>, Error> {
    let mut file = match ScratchFile::create(&tempfile::env::temp_dir()) {
        Ok(file) => file,
        Err(error) => return Ok(Err(error)),
    };
    // An etcd member sends its local state, so let it catch up first.
    linearizable_header(source).await?;
    let mut snapshot = source.snapshot_with_leader().await?;
    let bar = bar(0, action).with_finish(ProgressFinish::AndClear);
    while let Some(chunk) = snapshot.next().await {
        let chunk = chunk?;
        if let Err(error) = file.write_all(&chunk) {
            return Ok(Err(error));
        }
        bar.inc(chunk.len() as u64);
        bar.set_length(bar.position() + snapshot.bytes_left().unwrap_or(0));
    }
    Ok(file.flush().map(|()| file))
}
