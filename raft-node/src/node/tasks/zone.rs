//! Keeps this member's replicated zone label equal to `--zone`.

use std::{sync::Arc, time::Duration};

use proto::node::{Command, LabelMember, command::Op};
use slog::{info, warn};
use tokio::time::sleep;

use crate::node::Node;

/// Pause after a failed proposal.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Sets this member's label to `zone` whenever the two differ.
///
/// The task never ends, because a label that the previous process proposed may still be committed after this start.
pub async fn keep_label(node: Arc<Node>, zone: Option<String>) {
    if !node.wait_until_serving().await {
        return;
    }
    let label = LabelMember {
        id: node.identity.member_id,
        zone: zone.unwrap_or_default(),
    };
    let command = Command::from(Op::LabelMember(label.clone()));
    // The label of a new cluster waits for its leader to raise the version, which changes the member table.
    let is_due = || {
        let view = node.latest();
        let table = view.membership();
        proto::is_known_to_all(&command, table.version)
            && table.member(label.id).is_some_and(|own| own.zone != label.zone)
    };
    let mut members = node.published.members.subscribe();
    loop {
        while is_due() {
            match node.propose_own(command.clone()).await {
                Ok(_) if label.zone.is_empty() => info!(node.logger, "removed this member's zone: --zone is not set"),
                Ok(_) => info!(node.logger, "published this member's zone"; "zone" => &label.zone),
                Err(error) => warn!(node.logger, "cannot publish this member's zone yet"; "error" => %error),
            }
            if is_due() {
                sleep(RETRY_AFTER).await;
            }
        }
        if members.changed().await.is_err() {
            return;
        }
    }
}
