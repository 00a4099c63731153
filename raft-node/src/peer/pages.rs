//! The two pages that etcd serves on its peer port: `GET /version` and `GET /members`. Tools ask for them, and a member that
//! joins a cluster asks who is in it.
//!
//! One request, one answer, closed. Not here: any other method, keep-alive, what the pages say.

use std::{
    io::{self, Read as _, Write as _},
    net::{TcpStream as StdTcpStream, ToSocketAddrs as _},
    sync::Arc,
    time::Duration,
};

use api::tls::Tls;
use bytes::BytesMut;
use proto::stream::{Duplex, Stream};
use tokio::{io::AsyncWriteExt, task::spawn_blocking};

use super::{
    Pages,
    frame::{self, FrameError},
    handshake::Place,
};
use crate::limits;

/// The header in which etcd says which cluster answers.
const CLUSTER_ID: &str = "X-Etcd-Cluster-Id";

/// What a member answered.
#[derive(Debug)]
pub struct Page {
    /// The cluster that the member is in.
    pub cluster_id: u64,
    /// JSON.
    pub body: String,
}

/// Asks the member at a peer URL for a page. Blocks, but not for long.
pub fn ask(url: &str, path: &str, tls: Option<&Arc<Tls>>) -> Result<Page, String> {
    ask_within(url, path, tls, (limits::PEER_DIAL, host::limits::PEER_HANDSHAKE))
}

/// Like [`ask`], with the given timeouts for connecting and for each read or write.
pub fn ask_within(
    url: &str,
    path: &str,
    tls: Option<&Arc<Tls>>,
    (connect_timeout, io_timeout): (Duration, Duration),
) -> Result<Page, String> {
    let Place { authority, tls } = Place::of(url, tls)?;
    let mut addresses = authority.to_socket_addrs().map_err(|error| error.to_string())?;
    let address = addresses.next().ok_or("its name has no address")?;
    let mut answer = String::new();
    let asked = StdTcpStream::connect_timeout(&address, connect_timeout).and_then(|stream| {
        stream.set_read_timeout(Some(io_timeout))?;
        stream.set_write_timeout(Some(io_timeout))?;
        let mut stream: Box<dyn Duplex> = match tls {
            Some((tls, host)) => tls.connect_blocking(stream, host)?,
            None => Box::new(stream),
        };
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: {authority}\r\nConnection: close\r\n\r\n"
        )?;
        stream.take(limits::PEER_PAGE_BYTES_MAX).read_to_string(&mut answer)
    });
    asked.map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => "it is silent".to_owned(),
        _ => error.to_string(),
    })?;
    read_page(&answer).ok_or_else(|| "what answers is no member of a dipper cluster".to_owned())
}

fn read_page(answer: &str) -> Option<Page> {
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let mut lines = head.lines();
    lines.next()?.contains(" 200 ").then_some(())?;
    let id = lines.find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case(CLUSTER_ID).then(|| value.trim())
    })?;
    Some(Page {
        cluster_id: u64::from_str_radix(id, 16).ok()?,
        body: body.to_owned(),
    })
}

/// Answers a request whose first bytes, `GET `, are already read.
pub(super) async fn answer(cluster_id: u64, pages: &Pages, mut stream: Stream) -> Result<(), FrameError> {
    let mut request = BytesMut::new();
    while !request.windows(4).any(|window| window == b"\r\n\r\n") {
        if request.len() > limits::PEER_HTTP_BYTES_MAX {
            return Err(FrameError::TooLong {
                length: request.len(),
                max: limits::PEER_HTTP_BYTES_MAX,
            });
        }
        frame::fill(&mut stream, &mut request).await?;
    }
    let page = match path(&request).map(str::to_owned) {
        // Some take a while to make, and this thread has heartbeats to send.
        Some(path) => spawn_blocking({
            let pages = Arc::clone(pages);
            move || pages(&path)
        })
        .await
        .ok()
        .flatten(),
        None => None,
    };
    stream.write_all(reply(cluster_id, page).as_bytes()).await?;
    stream.shutdown().await?;
    Ok(())
}

/// `/version` of `/version?x=y HTTP/1.1`.
fn path(request: &[u8]) -> Option<&str> {
    let end = request.iter().position(|byte| matches!(byte, b' ' | b'?' | b'\r'))?;
    std::str::from_utf8(&request[..end]).ok()
}

fn reply(cluster_id: u64, page: Option<String>) -> String {
    let (status, kind, body) = match page {
        Some(page) => ("200 OK", "application/json", page),
        None => (
            "404 Not Found",
            "text/plain; charset=utf-8",
            "404 page not found\n".into(),
        ),
    };
    let length = body.len();
    format!(
        "HTTP/1.1 {status}\r\n{CLUSTER_ID}: {cluster_id:x}\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\n\
         Connection: close\r\n\r\n{body}"
    )
}
