//! Ends growing writes while little is free on a disk of this member, and keeps or gives up its reserve files.
//!
//! Not here: how much is enough (`host::disks`), and the alarm that tells the other members.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use host::disks::Disks;
use tokio::time::{Instant, sleep};

use super::blocking;
use crate::{limits, node::Node};

/// Ends growing writes while little is free, and keeps or gives up the reserve files.
pub async fn watch(node: Arc<Node>, mut disks: Disks) {
    let mut full_since = None;
    loop {
        let owed_bytes = node.published.owed_bytes.load(Ordering::Relaxed);
        let left = disks.left(owed_bytes, pending_bytes(&node));
        node.disk_full
            .send_if_modified(|is_full| std::mem::replace(is_full, left == 0) != (left == 0));
        if disks.want_change() {
            let logger = node.logger.clone();
            disks = blocking(move || {
                disks.change(&logger);
                disks
            })
            .await;
        }
        // Whoever hears this writes what makes room. While somebody else fills the disk, that would meet the end of it before
        // the reserve is given up.
        full_since = (left == 0).then(|| full_since.unwrap_or_else(Instant::now));
        let is_short = full_since.is_some_and(|since: Instant| since.elapsed() >= limits::ROOM_IS_MADE_AFTER);
        node.published.is_short_of_space.store(is_short, Ordering::Relaxed);
        // Sooner than the fastest disk is full.
        let full_in = Duration::from_millis(left / limits::DISK_BYTES_PER_MS_MAX);
        sleep(full_in.clamp(limits::SPACE_ASK_EVERY_MIN, limits::SPACE_ASK_EVERY)).await;
    }
}

/// What is on its way to the state: on a leader, writes that it has admitted, as large as values are here; on a follower,
/// entries that it has not applied as fast as the others.
fn pending_bytes(node: &Node) -> u64 {
    let (view, status) = (node.latest(), node.published.status.load());
    let value_bytes = view.live_bytes() / view.keys_total().max(1);
    (value_bytes * status.raft.proposals_pending()).max(status.raft.unapplied_bytes as u64)
}
