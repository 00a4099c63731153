//! Measures the member's disks for the replica, and manages the reserve files and the data that a repair has left.
//!
//! The thresholds are in `host::resources::disks`. The replica decides which writes a quorum has room for, and when to pause.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use host::{
    data_dir::{AutoDir, state_directory::INCOMING},
    resources::disks::{DELETES_BYTES_MAX, Disks, Headroom, bytes_below, owed_bytes},
};
use kv::engine::Engine as _;
use proto::node::Room;
use replica::{DiskSpace, Input, limits::CATCH_UP_LOG_BYTES};
use slog::{info, warn};
use tokio::time::{Instant, sleep};

use super::Space;
use crate::{
    inbox::{
        Priority::{Quiet, Urgent},
        Unbounded, Wake,
    },
    limits,
    node::{Node, blocking::blocking},
};

/// Pause after reading the engine's statistics, as a multiple of the time taken. It matters with many files.
const ROW_BYTES_PAUSE_FACTOR: u32 = 100;

/// Monitors free space, reports it to the replica, and allocates or releases the reserve files.
pub async fn watch(node: Arc<Node>, space: Arc<Space>, history_hold: kv::HistoryHold, mut disks: Disks, dir: AutoDir) {
    let (mut full_since, measured) = (None, dir.clone());
    let mut set_aside_bytes = blocking(move || measured.set_aside_bytes()).await;
    let (mut row_bytes, mut row_bytes_due) = (None, Instant::now());
    let mut reported = DiskSpace::UNLIMITED;
    loop {
        if disks.want_change() {
            let logger = node.logger.clone();
            disks = blocking(move || {
                disks.change(&logger);
                disks
            })
            .await;
        }
        let now = Instant::now();
        // Below its limit, the room for deletes follows these statistics. Stale ones would raise the alarm too late.
        let is_below_limit = space.deletes.all_keys.load(Ordering::Relaxed) < DELETES_BYTES_MAX;
        if is_below_limit || now >= row_bytes_due {
            row_bytes = node.published.engine.load().latest_row_bytes();
            row_bytes_due = now + (now.elapsed() * ROW_BYTES_PAUSE_FACTOR).min(limits::SPACE_POLL_EVERY);
        }
        let delete_bytes = node.latest().delete_all_bytes(row_bytes);
        space.deletes.all_keys.store(delete_bytes, Ordering::Relaxed);
        let unflushed_bytes = node.published.unflushed_bytes.load(Ordering::Relaxed);
        let owed = owed_bytes(unflushed_bytes, delete_bytes);
        let left = disks.left(owed, pending_bytes(&node));
        // Keep the old data for as long as possible, but leave time to delete it.
        if left < set_aside_bytes.div_ceil(16) {
            let dir = dir.clone();
            match blocking(move || dir.delete_set_aside()).await {
                Ok(()) => info!(node.logger, "deleted set-aside/ to free space"; "bytes" => set_aside_bytes),
                Err(error) => warn!(node.logger, "cannot delete set-aside/ to free space"; "error" => %error),
            }
            set_aside_bytes = 0;
            continue;
        }
        let measured = disk_space(&node, &space, &disks, left, owed);
        if std::mem::replace(&mut reported, measured) != measured {
            let priority = if left == 0 || measured.is_stalled {
                Urgent
            } else {
                Quiet
            };
            node.inbox
                .push(Input::DiskSpace(measured), Unbounded, Wake::Now(priority));
        }
        let status = node.published.status.load_full();
        if status.raft.serving {
            space
                .deletes
                .room
                .store(status.raft.room.delete_bytes, Ordering::Relaxed);
        }
        publish_headroom(&node, &space, disks.headroom());
        // Held history gives way as the disk fills, so that it is released before writes are rejected.
        history_hold.set_bytes_max(left.min(limits::HELD_HISTORY_BYTES_MAX));
        let catch_up = catch_up_bytes_max(space.disk_bytes.load(Ordering::Relaxed), left);
        node.published.catch_up_bytes_max.store(catch_up, Ordering::Relaxed);
        space
            .disk_full
            .send_if_modified(|is_full| std::mem::replace(is_full, left == 0) != (left == 0));
        // `is_short_of_space` triggers writes that reclaim space. Set it only after a delay: if another process is
        // filling the disk, those writes could run out of space before the reserve files are released.
        full_since = (left == 0).then(|| full_since.unwrap_or_else(Instant::now));
        let is_short = full_since.is_some_and(|since: Instant| since.elapsed() >= limits::RECLAIM_SPACE_AFTER);
        node.published.is_short_of_space.store(is_short, Ordering::Relaxed);
        // Check again before the remaining space could be used up at the highest possible write rate.
        let full_in = Duration::from_millis(left / limits::DISK_BYTES_PER_MS_MAX);
        sleep(full_in.clamp(limits::SPACE_POLL_EVERY_MIN, limits::SPACE_POLL_EVERY)).await;
    }
}

fn publish_headroom(node: &Node, space: &Space, headroom: Option<Headroom>) {
    let is_out_of_inodes =
        |headroom: Option<Headroom>| headroom.is_some_and(|left| left.bytes == 0 && left.lacks_inodes);
    let before = space.disk_headroom.send_replace(headroom);
    if is_out_of_inodes(headroom) && !is_out_of_inodes(before) {
        warn!(
            node.logger,
            "a disk has too few free inodes, and counts as full: delete files on it"
        );
    }
}

/// Returns the measurement for the replica. `left` is the space that remains for puts.
fn disk_space(node: &Node, space: &Space, disks: &Disks, left: u64, owed_bytes: u64) -> DiskSpace {
    let engine = node.published.engine.load();
    let (state, log) = disks.free_space(owed_bytes);
    let is_paused = node.published.status.load().raft.pause.is_some();
    let incoming_bytes = is_paused.then(|| bytes_below(&space.state_root.join(INCOMING)).ok());
    let memtable_bytes = engine.memtable_bytes();
    let delete_room = disks.delete_room();
    DiskSpace {
        room: Room {
            accepts_puts: left > 0,
            // The memtables take at most half, so that small deletes never wait for a flush.
            delete_bytes: delete_room - memtable_bytes.min(delete_room / 2),
        },
        state,
        log,
        state_bytes: engine.disk_bytes() + memtable_bytes,
        incoming_bytes: incoming_bytes.flatten().unwrap_or(0),
        is_stalled: node.published.space_wait.is_waiting(),
    }
}

/// Publishes the copies in `diverged/` until an operator has deleted them. A running member never adds one.
pub async fn count_diverged_copies(space: Arc<Space>, dir: AutoDir) {
    loop {
        let dir = dir.clone();
        let copies = blocking(move || dir.diverged_copies()).await;
        space.diverged_copies.send_replace(copies);
        if space.diverged_copies.borrow().is_empty() {
            return;
        }
        sleep(limits::SPACE_POLL_EVERY).await;
    }
}

/// Returns the maximum size of the log that the leader keeps for followers that are catching up. If a link is faster
/// than the write rate, the entries written during a snapshot transfer are smaller than the snapshot. Twice the state's
/// size leaves a margin. The log never exceeds the space that is `left`, so it is released before writes are rejected.
fn catch_up_bytes_max(state_bytes: u64, left: u64) -> u64 {
    (2 * state_bytes)
        .max(CATCH_UP_LOG_BYTES)
        .min(left)
        .max(limits::CATCH_UP_LOG_BYTES_MIN)
}

/// Estimates the bytes that are about to be written to the state. On a leader, this is the number of pending proposals
/// times the average value size. On a follower, it is the size of the unapplied entries.
fn pending_bytes(node: &Node) -> u64 {
    let (view, status) = (node.latest(), node.published.status.load());
    let value_bytes = view.live_bytes() / view.keys_total().max(1);
    (value_bytes * status.raft.proposals_pending()).max(status.raft.unapplied_bytes as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_kept_for_followers_grows_with_the_state_and_shrinks_with_the_free_space() {
        for (state_mib, left_mib, kept_mib) in [(10, 50_000, 1024), (4000, 50_000, 8000), (4000, 300, 300), (10, 0, 16)]
        {
            assert_eq!(catch_up_bytes_max(state_mib << 20, left_mib << 20), kept_mib << 20);
        }
    }
}
