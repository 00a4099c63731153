//! Fetches the HTTP pages of a member of Dipper or etcd. etcd before 3.6 has some facts only in its metrics.

use std::time::Duration;

use dipper_client::Client;
use doctor::Metrics;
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

/// Returns the metrics at `endpoint`, to which `client` is connected. They are empty if they are unavailable.
pub async fn read(client: &Client, endpoint: &str) -> Metrics {
    let page = get(client, endpoint, "/metrics").await;
    page.map_or_default(|page| Metrics::parse(&page))
}

/// Returns the page at `path`, if the member serves it.
pub async fn get(client: &Client, endpoint: &str, path: &str) -> Option<Vec<u8>> {
    match client.page(path).await {
        Ok(page) => Some(page.into()),
        Err(_) => timeout(TIMEOUT, plaintext(endpoint, path)).await.ok().flatten(),
    }
}

/// Fetches `path` over HTTP/1. Without TLS, etcd treats every HTTP/2 request as gRPC, and a peer port has no HTTP/2.
pub async fn plaintext(endpoint: &str, path: &str) -> Option<Vec<u8>> {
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
