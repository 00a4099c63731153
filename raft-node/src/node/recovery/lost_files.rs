//! A member whose files were deleted or replaced while it runs. It leaves Raft, but its open files may be the only copy
//! of the data, so it serves snapshots until a peer has all of it.

use std::{
    convert::Infallible,
    sync::{Arc, atomic::Ordering},
};

use api::status::Status;
use host::data_dir::{lost_files, pinned};
use proto::{Error, node::RunningMember};
use replica::Role;
use slog::{error, warn};
use tokio::time::{Instant, sleep};

use super::Recovery;
use crate::{
    ending::End,
    limits::{FILES_CHECKED_EVERY, LOST_FILES_EXIT_AFTER, STOP_ARCHIVE},
    node::{Node, blocking::blocking, tasks::archive},
};

const ADVICE: &str = "dipper: this member has lost its files. Do not restart it: it exits once another member has all \
    its data. Otherwise run `dipperctl snapshot save` against it, and restore that snapshot";

/// Fails if this member has lost its files.
pub fn refuse_if_lost(node: &Node) -> Result<(), Error> {
    node.published
        .ending
        .loss()
        .map_or(Ok(()), |_| Err(Error::Unavailable(ADVICE)))
}

/// Resolves once this member, which has lost its files, can exit without taking the only copy of a write along.
pub async fn until_dispensable(node: &Node, recovery: &Recovery, archive: &archive::Progress, loss: &str) {
    error!(node.logger, "{loss}"; "revision" => node.latest().revision(), "remedy" => ADVICE);
    let until_copied = async {
        loop {
            sleep(LOST_FILES_EXIT_AFTER).await;
            archive::finish(node, archive, Instant::now() + STOP_ARCHIVE).await;
            if has_complete_peer(node, recovery).await {
                return;
            }
        }
    };
    tokio::select! {
        () = until_copied => {}
        () = stay_leaderless(node) => {}
    }
}

/// Keeps looking for lost files, and raises [`End::FilesLost`] for them.
pub async fn watch_files(node: &Node) -> Infallible {
    let (mut inspected, mut has_warned) = (None, false);
    loop {
        sleep(FILES_CHECKED_EVERY).await;
        let (engine, flushed) = (
            node.published.engine.load_full(),
            node.published.flushed.load(Ordering::Relaxed),
        );
        let ending = Arc::clone(&node.published.ending);
        let check = move || {
            let mut version = Some((flushed, lost_files::state_changed_at()));
            if ending.check_files().is_none() && version != inspected {
                if engine.open_files() {
                    // The next check continues with the remaining files.
                    version = None;
                }
                if let Some(path) = engine.missing_file() {
                    ending.raise(End::FilesLost(lost_files::describe(&path)));
                }
            }
            (version, pinned::displaced_directory())
        };
        let (version, displaced) = blocking(check).await;
        inspected = version;
        if let Some(directory) = displaced
            .as_ref()
            .filter(|_| !has_warned && node.published.ending.loss().is_none())
        {
            warn!(node.logger, "a directory was moved or mounted over: the member keeps using it, but a restart would not";
                "directory" => %directory.display());
        }
        has_warned = displaced.is_some();
    }
}

/// Stands in for the Raft loop, which has ended: fails queued requests, and publishes that there is no leader.
async fn stay_leaderless(node: &Node) {
    loop {
        node.inbox.take(&mut Vec::new());
        let mut status = Status::clone(&node.published.status.load());
        (status.raft.leader, status.raft.role) = (None, Role::Follower);
        (status.raft.is_electing, status.raft.awaits_transfer) = (false, false);
        node.published.status.store(Arc::new(status));
        node.published
            .leader
            .send_if_modified(|leader| std::mem::take(leader) != 0);
        sleep(FILES_CHECKED_EVERY).await;
    }
}

async fn has_complete_peer(node: &Node, recovery: &Recovery) -> bool {
    let own = node.report();
    let lineage = own.lineage.unwrap_or_default();
    // The published lineage can lag the last applied entry.
    let is_complete = |peer: &RunningMember| {
        (peer.lineage.as_ref()).is_some_and(|log| log.supersedes(&lineage) && log.last_index >= own.applied)
    };
    let survey = recovery.survey(node, Vec::new()).await;
    survey.is_ok_and(|survey| survey.survivors[1..].iter().any(is_complete))
}
