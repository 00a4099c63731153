//! Fetches a member's HTTP pages: its metrics and its configuration.

use dipper_client::Client;
use doctor::{MemberConfig, NoReport};
use host::unix_ms;
use tokio::time::timeout;
pub use transfer::metrics::{TIMEOUT, read as metrics};
use transfer::metrics::{get, plaintext};

const VARIABLES: &str = "/debug/vars";

/// Returns the cause for a [`NoReport`] if `url` is the plaintext peer or metrics URL of a member that waits to start.
pub async fn waiting(url: &str) -> Option<String> {
    let cause = async {
        if let Some(page) = plaintext(url, doctor::STATUS_PAGE).await {
            return String::from_utf8(page)
                .ok()
                .filter(|page| page.starts_with(NoReport::WAITING));
        }
        let page = serde_json::from_slice(&plaintext(url, VARIABLES).await?).ok()?;
        MemberConfig::parse(&page, 0, 0).notices.waiting_cause()
    };
    timeout(TIMEOUT, cause).await.ok().flatten()
}

/// Returns a Dipper member's version, flags and clock offset.
pub async fn config(client: &Client, endpoint: &str) -> Option<MemberConfig> {
    let sent = unix_ms();
    let page = get(client, endpoint, VARIABLES).await?;
    let received = unix_ms();
    Some(MemberConfig::parse(
        &serde_json::from_slice(&page).ok()?,
        sent,
        received,
    ))
}
