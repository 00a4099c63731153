//! Exchanges the clocks that measure the age of tokens ([`TokenClocks`]) with the other members.
//!
//! A request carries the sender's clock, and the response carries all clocks that the receiver knows. One exchange at
//! startup therefore lets a member and its peers validate each other's tokens.

use std::{sync::Arc, time::Duration};

use api::auth::TokenClocks;
use tokio::time::timeout;

use crate::node::Node;

/// Path prefix of the exchange endpoint on the peer port. The sender's encoded clock follows the prefix.
pub const PAGE: &str = "/token-clocks/";

/// Interval between exchanges while authentication is enabled. Repeating the exchange corrects clock drift and recovers
/// from failed exchanges.
const EXCHANGE_EVERY: Duration = Duration::from_secs(10);

/// Exchanges clocks at startup, after every membership change, and periodically while authentication is enabled.
///
/// The exchanges at startup and after membership changes run even while authentication is disabled, because a token can
/// be used as soon as authentication is enabled. A member that did not know the issuer's clock by then would check the
/// token against its wall clock, which may be skewed.
pub async fn exchange(node: Arc<Node>, clocks: Arc<TokenClocks>) {
    let mut members = node.published.members.subscribe();
    loop {
        exchange_once(&node, Arc::clone(&clocks)).await;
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

async fn exchange_once(node: &Node, clocks: Arc<TokenClocks>) {
    // Each response is merged as it arrives, so that an unreachable member does not delay the others.
    node.request_from_peers(move |other| {
        clocks.merge(&other.page(&format!("{PAGE}{}", clocks.encode_own()))?);
        Ok(())
    })
    .await;
}

/// Responds to another member's request for `path`, which starts with [`PAGE`].
pub fn page(clocks: &TokenClocks, path: &str) -> Option<String> {
    clocks.merge(path.strip_prefix(PAGE)?);
    Some(clocks.encode_all())
}
