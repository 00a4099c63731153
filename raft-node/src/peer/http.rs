//! The HTTP endpoints that etcd serves on its peer port: `GET /version` and `GET /members`. Tools use them, and a
//! joining member fetches the member list.
//!
//! Each connection serves one `GET` and is closed. The caller provides the response bodies.

use std::{
    collections::VecDeque,
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream as StdTcpStream, ToSocketAddrs as _},
    sync::Arc,
    time::Duration,
};

use api::tls::{Listener, Tls};
use bytes::BytesMut;
use proto::stream::{Duplex, Stream};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt},
    task::{AbortHandle, JoinSet, spawn_blocking},
    time::{sleep, timeout},
};

use super::{
    frame::{self, FrameError},
    handshake::DialTarget,
    local::Pages,
    timeouts::Timeouts,
};
use crate::limits;

/// etcd's response header for the cluster ID.
const CLUSTER_ID: &str = "X-Etcd-Cluster-Id";

/// The error for a response that is not a page of a member.
pub const NOT_A_MEMBER: &str = "the server is not a member of a dipper cluster";

/// A member's HTTP response.
#[derive(Debug)]
pub struct Page {
    /// The cluster that the member is in.
    pub cluster_id: u64,
    /// The response body, in JSON.
    pub body: String,
}

/// Sends a `GET` for `path` to the peer URL `url` and blocks until the response arrives. It uses the same timeouts as
/// other peer connections, which grow with `election_timeout`.
pub fn http_get(url: &str, path: &str, tls: Option<&Arc<Tls>>, election_timeout: Duration) -> Result<Page, String> {
    http_get_within(url, path, tls, request_timeouts(election_timeout))
}

/// Returns the timeouts for connecting and for each read or write.
fn request_timeouts(election: Duration) -> (Duration, Duration) {
    let timeouts = Timeouts { election };
    (timeouts.connect(), timeouts.http())
}

/// Like [`http_get`], with the given timeouts for connecting and for each read or write.
pub fn http_get_within(
    url: &str,
    path: &str,
    tls: Option<&Arc<Tls>>,
    (connect_timeout, io_timeout): (Duration, Duration),
) -> Result<Page, String> {
    let DialTarget { authority, tls } = DialTarget::of(url, tls)?;
    let open = |address: SocketAddr| -> io::Result<Box<dyn Duplex>> {
        let stream = StdTcpStream::connect_timeout(&address, connect_timeout)?;
        stream.set_read_timeout(Some(io_timeout))?;
        stream.set_write_timeout(Some(io_timeout))?;
        match tls {
            Some((tls, host)) => tls.connect_blocking(stream, host),
            None => Ok(Box::new(stream)),
        }
    };
    let addresses = authority.to_socket_addrs().map_err(|error| error.to_string())?;
    let mut response = String::new();
    let result = open_any(addresses, open).and_then(|mut stream| {
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: {authority}\r\nConnection: close\r\n\r\n"
        )?;
        stream.take(limits::PEER_PAGE_BYTES_MAX).read_to_string(&mut response)
    });
    result.map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => "timed out".to_owned(),
        _ => error.to_string(),
    })?;
    read_page(&response).ok_or_else(|| NOT_A_MEMBER.to_owned())
}

/// Tries `addresses` in order. If all fail, returns the last error other than "connection refused", which only shows
/// that the member does not listen on every address of its name.
fn open_any<T>(
    addresses: impl Iterator<Item = SocketAddr>,
    open: impl Fn(SocketAddr) -> io::Result<T>,
) -> io::Result<T> {
    let mut failure = None;
    for address in addresses {
        match open(address) {
            Ok(stream) => return Ok(stream),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused && failure.is_some() => {}
            Err(error) => failure = Some(error),
        }
    }
    Err(failure.unwrap_or_else(|| io::Error::other("its name has no address")))
}

fn read_page(response: &str) -> Option<Page> {
    let (head, body) = response.split_once("\r\n\r\n")?;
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

/// Serves `pages` for a member that has not started, and closes all other connections. At the limit on open
/// connections it closes the oldest, so that idle ones cannot lock members out.
pub async fn serve_pages(listener: Listener, pages: Pages) -> Result<(), String> {
    let (socket, mut requests) = (into_tokio(listener.socket)?, JoinSet::new());
    let mut oldest_first = VecDeque::<AbortHandle>::new();
    loop {
        let Ok((stream, _)) = socket.accept().await else {
            sleep(limits::PEER_REDIAL.min).await;
            continue;
        };
        while requests.try_join_next().is_some() {}
        oldest_first.retain(|request| !request.is_finished());
        if oldest_first.len() >= limits::PEER_HANDSHAKES_MAX
            && let Some(oldest) = oldest_first.pop_front()
        {
            oldest.abort();
        }
        let (acceptor, pages) = (listener.acceptor.clone(), Arc::clone(&pages));
        let request = requests.spawn(timeout(host::limits::STARTUP_REQUEST_TIMEOUT, async move {
            let (mut stream, mut first) = (acceptor.admit_here(stream).await?, [0; 4]);
            stream.read_exact(&mut first).await?;
            if first != *b"GET " {
                return Err(FrameError::Magic);
            }
            respond(0, &pages, stream).await
        }));
        oldest_first.push_back(request);
    }
}

/// Serves a request whose first bytes, `GET `, have already been read.
pub(super) async fn respond(cluster_id: u64, pages: &Pages, mut stream: Stream) -> Result<(), FrameError> {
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
        // Build the response on the blocking pool. Some responses are slow, and this thread must keep sending
        // heartbeats.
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

/// Extracts `/version` from `/version?x=y HTTP/1.1`.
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

pub(super) fn into_tokio(listener: std::net::TcpListener) -> Result<tokio::net::TcpListener, String> {
    listener
        .set_nonblocking(true)
        .and_then(|()| tokio::net::TcpListener::from_std(listener))
        .map_err(|error| format!("cannot listen for peers: {error}"))
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead as _, BufReader},
        net::TcpListener,
        thread,
    };

    use host::limits::PEER_HANDSHAKE;

    use super::*;

    #[test]
    fn request_timeouts_scale_with_election_timeout_but_have_a_minimum() {
        let ms = Duration::from_millis;
        assert_eq!(request_timeouts(ms(50)), (ms(1_500), ms(2_000)));
        assert_eq!(request_timeouts(ms(1_000)), (ms(1_500), ms(2_000)));
        assert_eq!(request_timeouts(ms(5_000)), (ms(5_000), ms(10_000)));
    }

    #[test]
    fn every_address_of_a_name_is_tried() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (port, open) = (testkit::ports::Port::reserve(), listener.local_addr().unwrap());
        let closed = SocketAddr::from(([127, 0, 0, 1], port.number()));
        let stream = open_any([closed, open].into_iter(), StdTcpStream::connect).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), open);
        let error = open_any([closed].into_iter(), StdTcpStream::connect).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[test]
    fn slow_response_is_accepted_with_long_election_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            // Read the whole request, or closing the socket would reset the connection.
            let mut lines = BufReader::new(&stream).lines();
            while !lines.next().unwrap().unwrap().is_empty() {}
            thread::sleep(PEER_HANDSHAKE + Duration::from_millis(500));
            stream.write_all(reply(7, Some("{}".to_owned())).as_bytes()).unwrap();
        });
        let page = http_get(&url, "/version", None, Duration::from_secs(30)).unwrap();
        assert_eq!((page.cluster_id, page.body.as_str()), (7, "{}"));
        server.join().unwrap();
    }
}
