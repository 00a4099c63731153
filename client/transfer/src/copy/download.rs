//! Downloads a snapshot of the source into scratch space.

use std::{
    fs::File,
    io::{self, Write},
};

use dipper_client::{Client, Error};
use host::snapshots::{ScratchFile, SnapshotFile};
use tokio::task::spawn_blocking;

use crate::{
    failure::{Cause, Failure},
    report::{self, Unit},
    requests::linearizable_header,
    retry::retry,
};

/// A verified snapshot. Its file has no name, so it cannot outlive the process.
pub struct Download {
    pub snapshot: SnapshotFile,
    file: ScratchFile,
}

impl Download {
    /// Opens the whole file, with its checksum.
    pub fn open(&self) -> io::Result<File> {
        File::open(self.file.path())
    }
}

/// Downloads a current snapshot, and starts over if its member fails. `action` labels the progress bar.
pub async fn download(source: &Client, action: &'static str) -> Result<Download, Failure> {
    let file = retry(source, async |source| receive(source, action).await).await?;
    let file = file.map_err(|error| scratch_failure(&error))?;
    let verified = spawn_blocking(move || {
        let snapshot = SnapshotFile::find(&file.path())?;
        snapshot.verify(|_| {})?;
        Ok(Download { snapshot, file })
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
    Failure::from(Cause::Io(text))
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
    let meter = report::meter(action, Unit::Bytes);
    let mut received = 0;
    while let Some(chunk) = snapshot.next().await {
        let chunk = chunk?;
        if let Err(error) = file.write_all(&chunk) {
            return Ok(Err(error));
        }
        received += chunk.len() as u64;
        meter(received, received + snapshot.bytes_left().unwrap_or(0));
    }
    Ok(file.flush().map(|()| file))
}
