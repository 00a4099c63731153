//! Stores the peers' watermarks when they change. See `replica/src/replication/rollback.rs`.

use std::sync::Arc;

use host::data_dir::WatermarksFile;
use slog::warn;
use tokio::time::sleep;

use crate::{
    limits,
    node::{Node, blocking::blocking},
};

pub async fn store(node: Arc<Node>, file: WatermarksFile) {
    let mut watermarks = node.published.watermarks.subscribe();
    let mut has_failed = false;
    // The replica may have published before this task started.
    while watermarks.wait_for(|known| !known.is_empty()).await.is_ok() {
        let (latest, file) = (watermarks.borrow_and_update().clone(), file.clone());
        let written = blocking(move || file.write(&latest)).await;
        // A failure only weakens the detection of rollbacks, so it must not stop a member whose disk is full.
        if let Err(error) = &written
            && !has_failed
        {
            warn!(node.logger, "cannot write the WATERMARKS file"; "error" => %error);
        }
        has_failed = written.is_err();
        sleep(limits::WATERMARKS_STORED_EVERY).await;
        if !has_failed && watermarks.changed().await.is_err() {
            return;
        }
    }
}
