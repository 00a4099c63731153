//! The directory in which snapshots arrive, one transfer at a time. `snapshot_receiver` describes its entries.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

use proto::node::Verdict;

use super::shutdown::ShutdownHandle;

const PARTIAL: &str = "part-";
const COMPLETE: &str = "snap-";

/// The directory for incoming snapshots, and the transfer in progress.
pub(super) struct SnapshotReceiver {
    pub incoming: PathBuf,
    transfer_slot: Mutex<TransferSlot>,
}

#[derive(Default)]
pub(super) struct TransferSlot {
    /// ID and socket handle of the transfer in progress.
    receiving: Option<(u64, ShutdownHandle)>,
    /// ID of the last snapshot passed to the sink. It is kept because the sender may have missed the verdict and may
    /// offer the same snapshot again.
    pub received: Option<u64>,
}

impl SnapshotReceiver {
    /// Opens the directory `incoming`. Keeps the newest interrupted transfer so that it can be resumed, and removes the
    /// older transfers.
    pub fn open(incoming: PathBuf) -> Result<SnapshotReceiver, String> {
        let named = |error: io::Error| format!("snapshots cannot arrive in {}: {error}", incoming.display());
        let mut partial = Vec::new();
        for entry in fs::read_dir(&incoming).map_err(named)? {
            let path = entry.map_err(named)?.path();
            if let Some(path) = as_partial(&incoming, path).map_err(named)? {
                partial.push((
                    fs::metadata(&path).and_then(|stat| stat.modified()).map_err(named)?,
                    path,
                ));
            }
        }
        partial.sort();
        partial.pop();
        for (_, path) in partial {
            fs::remove_dir_all(path).map_err(named)?;
        }
        Ok(SnapshotReceiver {
            incoming,
            transfer_slot: Mutex::default(),
        })
    }

    pub fn transfer_slot(&self) -> MutexGuard<'_, TransferSlot> {
        self.transfer_slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reserves the single transfer slot for snapshot `id`. If the transfer cannot proceed, returns the verdict to send
    /// back.
    pub fn take_slot(&self, id: u64, shutdown: &ShutdownHandle) -> Result<SlotGuard<'_>, (Verdict, String)> {
        let mut transfer_slot = self.transfer_slot();
        if transfer_slot.received == Some(id) {
            return Err((Verdict::Received, String::new()));
        }
        match &transfer_slot.receiving {
            Some((other, _)) if *other != id => Err((Verdict::Refused, "another snapshot is being received".into())),
            Some((_, older)) => {
                // The sender redialled, so it has abandoned the older connection. The thread that serves the older
                // connection may still be waiting for data, so shut that connection down.
                older.shut_down();
                Err((Verdict::Again, "an older connection is not over yet".into()))
            }
            None => {
                transfer_slot.receiving = Some((id, shutdown.clone()));
                Ok(SlotGuard(self))
            }
        }
    }

    pub fn partial(&self, id: u64) -> PathBuf {
        self.incoming.join(format!("{PARTIAL}{id:016x}"))
    }

    pub fn complete(&self, id: u64) -> PathBuf {
        self.incoming.join(format!("{COMPLETE}{id:016x}"))
    }

    /// Removes the partial files of other snapshots.
    pub fn clear_others(&self, id: u64) -> io::Result<()> {
        let own = self.partial(id);
        for entry in fs::read_dir(&self.incoming)? {
            let path = entry?.path();
            if path != own && has_prefix(&path, PARTIAL) {
                fs::remove_dir_all(path)?;
            }
        }
        Ok(())
    }
}

/// Holds the transfer slot until dropped.
pub(super) struct SlotGuard<'a>(&'a SnapshotReceiver);

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        self.0.transfer_slot().receiving = None;
    }
}

fn has_prefix(path: &Path, prefix: &str) -> bool {
    path.file_name()
        .is_some_and(|name| name.to_string_lossy().starts_with(prefix))
}

/// Returns the directory from which the leftover transfer at `path` can be resumed, or `None` if `path` does not hold a
/// transfer. A complete snapshot that was never installed is renamed back to a partial transfer.
fn as_partial(incoming: &Path, path: PathBuf) -> io::Result<Option<PathBuf>> {
    let name = path
        .file_name()
        .map_or_default(|name| name.to_string_lossy().into_owned());
    if name.starts_with(PARTIAL) {
        return Ok(Some(path));
    }
    let Some(id) = name.strip_prefix(COMPLETE) else {
        return Ok(None);
    };
    let partial = incoming.join(format!("{PARTIAL}{id}"));
    if partial.exists() {
        fs::remove_dir_all(&path)?;
        return Ok(None);
    }
    fs::rename(&path, &partial)?;
    Ok(Some(partial))
}
