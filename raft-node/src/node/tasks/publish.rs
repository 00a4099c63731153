//! Publishes the member's name and client URLs, which completes its startup.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use proto::node::{Command, PublishMember, command::Op};
use slog::{info, warn};
use tokio::time::sleep;

use super::root_user;
use crate::node::Node;

/// `listening` has the addresses of the client listeners. `has_root_password` is whether
/// `--initial-root-password-file` is set.
pub async fn publish_member(
    node: Arc<Node>,
    publish: PublishMember,
    listening: Vec<SocketAddr>,
    has_root_password: bool,
) {
    if !node.wait_until_serving().await {
        return;
    }
    if has_root_password {
        root_user::wait_until_created(&node).await;
    }
    let requires_certificate = node
        .credentials
        .tls
        .as_ref()
        .is_some_and(|tls| tls.requires_certificate());
    if node.latest().auth().is_enabled() && !requires_certificate && node.credentials.secret.configured().is_none() {
        warn!(
            node.logger,
            "authentication covers only clients: anyone who can reach the peer port has full access"
        );
    }
    loop {
        let view = node.latest();
        let known = view
            .membership()
            .members
            .iter()
            .find(|member| member.id == publish.id)
            .cloned();
        if known.is_some_and(|known| known.name == publish.name && known.client_urls == publish.client_urls) {
            break;
        }
        let command = Command::from(Op::PublishMember(publish.clone()));
        if let Err(error) = node.propose_own(command).await {
            warn!(node.logger, "cannot publish this member's name and URLs yet"; "error" => %error);
            sleep(Duration::from_millis(500)).await;
        }
    }
    drop(node.introduced.set(()));
    let listening: Vec<_> = listening.iter().map(ToString::to_string).collect();
    info!(node.logger, "ready to serve client requests"; "name" => &publish.name,
        "client_urls" => publish.client_urls.join(","), "listening" => listening.join(","));
}
