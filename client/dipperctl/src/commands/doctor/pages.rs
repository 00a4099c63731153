//! Fetches a member's HTTP pages: its metrics and its configuration.

use std::time::Duration;

use dipper_client::Client;
use doctor::{MemberConfig, Metrics, NoReport};
use host::unix_ms;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

/// Timeout of one request.
pub const TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a metrics page that is read over HTTP/1. etcd's has about 1 MB with `--metrics=extensive`.
const PAGE_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of headers in a response. A member sends fewer than 10.
const HEADERS_MAX: usize = 64;
const VARIABLES: &str = "/debug/vars";

/// Returns the metrics at `endpoint`, to which `client` is connected. They are empty if they are unavailable.
pub async fn metrics(client: &Client, endpoint: &str) -> Metrics {
    let page = get(client, endpoint, "/metrics").await;
    page.map_or_default(|page| Metrics::parse(&page))
}

async fn get(client: &Client, endpoint: &str, path: &str) -> Option<Vec<u8>> {
    match client.page(path).await {
        Ok(page) => Some(page.into()),
        Err(_) => timeout(TIMEOUT, plaintext(endpoint, path)).await.ok().flatten(),
    }
}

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

/// Fetches `path` over HTTP/1. Without TLS, etcd treats every HTTP/2 request as gRPC, and a peer port has no HTTP/2.
async fn plaintext(endpoint: &str, path: &str) -> Option<Vec<u8>> {
    let address = endpoint.strip_prefix("http://").unwrap_or(endpoint);
    if address.contains("://") {
        return None;
    }
    let address = address.trim_end_matches('/');
    let mut stream = TcpStream::connect(address).await.ok()?;
    let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut bytes = Vec::new();
    stream.take(PAGE_BYTES_MAX).read_to_end(&mut bytes).await.ok()?;
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    match response.parse(&bytes) {
        Ok(httparse::Status::Complete(head_bytes)) if response.code == Some(200) => Some(bytes.split_off(head_bytes)),
        _ => None,
    }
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
