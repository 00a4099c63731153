//! Records the configured join secret as the agreed one, once all members have it. From then on, the peer port admits no
//! party without it. `peer/secret.rs` describes the two secrets.

use std::{sync::Arc, time::Duration};

use host::data_dir::AutoDir;
use slog::{info, warn};
use tokio::time::sleep;

use crate::node::{Node, auto::Repeated, blocking::blocking};

const POLL_EVERY: Duration = Duration::from_millis(100);

/// Runs until the configured secret is the agreed one.
pub async fn agree(node: Arc<Node>, dir: AutoDir) {
    let (secret, mut logged) = (&node.credentials.secret, Repeated::default());
    let configured = secret.configured();
    // The member table is current once the member serves.
    while secret.agreed() != configured && node.wait_until_serving().await {
        sleep(POLL_EVERY).await;
        if !is_shared_by_all(&node) {
            continue;
        }
        let dir = dir.clone();
        match blocking(move || dir.update(|record| record.agreed_secret = configured)).await {
            Ok(_) => {
                secret.set_agreed(configured);
                if configured.is_some() {
                    info!(
                        node.logger,
                        "all members have this join secret: the peer port now requires it"
                    );
                } else {
                    info!(node.logger, "no member has a join secret: forgetting the earlier one");
                }
            }
            Err(error) if logged.is_due(&error.to_string()) => {
                warn!(node.logger, "cannot record the join secret yet"; "error" => %error);
            }
            Err(_) => {}
        }
    }
}

fn is_shared_by_all(node: &Node) -> bool {
    let view = node.latest();
    let table = view.membership();
    let has_secret = |id| id == node.identity.member_id || node.peers.shares_secret(id);
    table.members.iter().all(|member| has_secret(member.id))
}
