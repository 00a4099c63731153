//! Discards the state of a paused member, once the replica has decided that a snapshot fits only in its place.

use std::sync::Arc;

use host::data_dir::discarded_state::DiscardedState;
use slog::warn;
use tokio::time::sleep;

use super::Space;
use crate::{
    ending::End,
    limits,
    node::{Node, blocking::blocking},
};

/// Waits for the decision, activates an empty state, and restarts the member.
pub async fn when_due(node: Arc<Node>, space: Arc<Space>) {
    let log = loop {
        sleep(limits::SPACE_POLL_EVERY).await;
        let status = node.published.status.load();
        if status.raft.pause.is_some_and(|pause| pause.discards_state) {
            break status.raft.lineage();
        }
    };
    let discarded = DiscardedState {
        table: (**node.published.members.borrow()).clone(),
        log,
    };
    let activated = blocking(move || discarded.activate(&space.state_root));
    match activated.await {
        Ok(()) => warn!(
            node.logger,
            "discarding this member's state and restarting: a snapshot fits only in its place, \
            and a quorum of the other members holds all its data"
        ),
        // The restart lets the replica decide again.
        Err(error) => warn!(node.logger, "cannot discard this member's state: restarting with it"; "error" => %error),
    }
    node.published.ending.raise(End::Outgrown);
}
