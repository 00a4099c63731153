//! Exchanges the clocks that measure the age of tokens ([`api::auth::TokenClocks`]) with the other members.
//!
//! A request carries the sender's clock, and the response carries all clocks that the receiver knows. One exchange at
//! startup therefore makes a member's tokens valid on its peers, and theirs on it. Earlier releases respond with 404.

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;

use crate::node::Node;

/// Path of the page on the peer port, up to the sender's clock.
pub const PAGE: &str = "/token-clocks/";

/// Interval between exchanges while authentication is enabled. They correct drift and make up for exchanges that
/// failed.
const EXCHANGE_EVERY: Duration = Duration::from_secs(10);

/// Exchanges clocks at startup, after every membership change, and periodically while authentication is enabled.
///
/// The first two run even while authentication is disabled. A token can be used immediately after it is enabled, and a
/// member that did not know the issuer's clock yet would check the token against its wall clock, which may be skewed.
pub async fn exchange(node: Arc<Node>) {
    let mut members = node.published.members.subscribe();
    loop {
        exchange_once(&node).await;
        loop {
            match timeout(EXCHANGE_EVERY, members.changed()).await {
                Ok(Ok(())) => break,
                Ok(Err(_)) => return,
                Err(_) if node.latest().auth().is_enabled() => break,
                Err(_) => {}
            }
        }
    }
}

async fn exchange_once(node: &Node) {
    let clocks = Arc::clone(node.tokens.clocks());
    // Each response is merged as it arrives, so that an unreachable member does not delay the others.
    node.request_from_peers(move |other| {
        clocks.merge(&other.page(&format!("{PAGE}{}", clocks.encode_own()))?);
        Ok(())
    })
    .await;
}

/// Responds to another member's request for `path`, which starts with [`PAGE`].
pub fn page(node: &Node, path: &str) -> Option<String> {
    let clocks = node.tokens.clocks();
    clocks.merge(path.strip_prefix(PAGE)?);
    Some(clocks.encode_all())
}
