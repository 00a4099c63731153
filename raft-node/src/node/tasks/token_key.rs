//! Generates a token signing key for a cluster that was restored from a backup. Logins fail until the key exists.
//! Backups omit the key, because anyone who could read a backup could otherwise impersonate any user.

use std::{sync::Arc, time::Duration};

use api::auth::new_token_key;
use proto::node::{ChangeAuth, Command, EnableAuth, change_auth::Change, command::Op};
use slog::{info, warn};
use tokio::time::sleep;

use crate::node::Node;

const POLL_EVERY: Duration = Duration::from_millis(100);

/// Proposes a new token signing key if this member is the leader. Returns once the cluster has a key or does not need
/// one.
pub async fn make(node: Arc<Node>) {
    while is_missing(&node) {
        sleep(POLL_EVERY).await;
        if !node.published.status.load().is_leader() {
            continue;
        }
        let enable = EnableAuth {
            token_key: new_token_key(),
        };
        let change = Some(Change::Enable(enable));
        match node
            .propose_own(Command::from(Op::ChangeAuth(ChangeAuth { change })))
            .await
        {
            Ok(_) => info!(node.logger, "created a token signing key for the restored cluster"),
            Err(error) => warn!(node.logger, "cannot create a token signing key yet"; "error" => %error),
        }
    }
}

fn is_missing(node: &Node) -> bool {
    let view = node.latest();
    view.auth().is_enabled() && view.auth().token_key().is_empty()
}
