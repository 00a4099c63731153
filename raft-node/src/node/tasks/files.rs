//! Maintains the files of the log and the state: preallocates a WAL file, finds bit rot before a read does, and
//! reclaims garbage.

use std::sync::Arc;

use host::data_dir::pinned::with_configured_paths;
use kv::{VerifyProgress, engine::FileError};
use replica::log::rocks::RocksReader;
use slog::{error, warn};
use tokio::time::{Instant, sleep};

use crate::{
    ending::End,
    limits,
    node::{Node, blocking::blocking, space::Space},
};

/// Preallocates a WAL file for recycling, in small steps. Gives up on a slow or nearly full disk.
pub async fn make_spare_wal(node: Arc<Node>, space: Arc<Space>, log: RocksReader) {
    if !node.wait_until_serving().await {
        return;
    }
    if !log.has_spare_wals() || *space.disk_full.borrow() {
        return;
    }
    for step in 0..limits::SPARE_WAL_STEPS + 2 {
        let log = log.clone();
        let began = Instant::now();
        blocking(move || {
            if step < limits::SPARE_WAL_STEPS {
                log.lengthen_wal(log.memtable_bytes() / limits::SPARE_WAL_STEPS);
            } else {
                // The last two steps switch to another WAL file and then back to the preallocated one.
                log.change_wal();
            }
        })
        .await;
        if began.elapsed() > limits::SPARE_WAL_STEP_MAX {
            return;
        }
        sleep(limits::SPARE_WAL_PAUSE).await;
    }
}

/// Verifies the checksums of all files, soon after startup and then periodically.
pub async fn scrub_files(node: Arc<Node>, log: RocksReader) {
    sleep(limits::SCRUB_AFTER).await;
    loop {
        match scrub(&node, log.clone()).await {
            Ok(()) => {}
            Err(FileError::Damaged(damage)) => {
                error!(node.logger, "a file is damaged: stopping this member"; "damage" => &damage);
                let text = format!(
                    "a file is damaged: {damage}. Keep a copy of the directory and replace the member; the others are not \
                     affected"
                );
                node.published
                    .ending
                    .raise(End::DamagedFile(with_configured_paths(&text)));
                return;
            }
            Err(refused) => {
                warn!(node.logger, "cannot read a file to verify its checksums"; "error" => %refused, "remedy" => refused.remedy());
            }
        }
        sleep(limits::SCRUB_EVERY).await;
    }
}

/// Verifies the checksums of all files once. The state may be large, so it is read in small steps with long pauses to
/// keep request latency low.
async fn scrub(node: &Node, log: RocksReader) -> Result<(), FileError> {
    blocking(move || log.verify_checksums()).await?;
    let mut next = Some(VerifyProgress::default());
    while let Some(from) = next {
        let engine = node.published.engine.load_full();
        let began = Instant::now();
        next = blocking(move || engine.verify_checksums(&from)).await?;
        sleep(limits::SCRUB_SLEEP_RATIO * began.elapsed()).await;
    }
    Ok(())
}

/// Rewrites the state's files that hold much garbage, and merges small blob files.
pub async fn collect_garbage(node: Arc<Node>, space: Arc<Space>) {
    let mut due_when_busy = Instant::now();
    loop {
        let revision = node.latest().revision();
        sleep(limits::GARBAGE_ROUND_EVERY).await;
        let is_busy = node.latest().revision() - revision >= limits::GARBAGE_BUSY_REVISIONS;
        let is_full = *space.disk_full.borrow();
        let blob_ratio_min = if is_full {
            limits::BLOB_GARBAGE_RATIO_MIN_WHEN_FULL
        } else {
            limits::GARBAGE_RATIO_MIN
        };
        // RocksDB's own compactions never rewrite blob files, so this must keep up with any load.
        let engine = node.published.engine.load_full();
        blocking(move || engine.rewrite_values(blob_ratio_min)).await;
        // A merge needs space and frees none.
        if !is_full {
            let engine = node.published.engine.load_full();
            blocking(move || engine.merge_value_files()).await;
        }
        let began = Instant::now();
        if is_full || !is_busy || began >= due_when_busy {
            let engine = node.published.engine.load_full();
            let has_time = move || began.elapsed() < limits::GARBAGE_ROUND_MAX;
            blocking(move || while engine.collect_garbage(limits::GARBAGE_RATIO_MIN) && has_time() {}).await;
            due_when_busy = began + limits::GARBAGE_BUSY_SLEEP_RATIO * began.elapsed();
        }
    }
}
