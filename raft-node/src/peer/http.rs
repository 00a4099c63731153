//! The HTTP endpoints that etcd serves on its peer port: `GET /version` and `GET /members`. Tools use them, and a
//! joining member fetches the member list.
//!
//! Each connection serves one page and is closed. The caller provides the response bodies. A client that has a join
//! secret needs two requests for it (see `secret`):
//!
//! ```text
//!   GET, Dipper-Challenge  ->  401, Dipper-Challenge
//!   GET, Dipper-Proof      ->  200, Dipper-Proof; or 403
//! ```

use std::{
    collections::VecDeque,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpStream as StdTcpStream, ToSocketAddrs as _},
    sync::Arc,
    time::Duration,
};

use api::tls::Listener;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{Bytes, BytesMut};
use prost::Message as _;
use proto::{
    node::SecretProof,
    stream::{Duplex, Stream},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt},
    task::{AbortHandle, JoinSet, spawn_blocking},
    time::{sleep, timeout},
};

use super::{
    frame::{self, FrameError},
    handshake::DialTarget,
    local::Pages,
    secret::{self, Credentials, JoinSecret, OTHER_SECRET, PROVES_NO_SECRET, Proven, Statement},
    timeouts::Timeouts,
};
use crate::limits;

/// etcd's response header for the cluster ID.
const CLUSTER_ID: &str = "X-Etcd-Cluster-Id";
const CHALLENGE: &str = "Dipper-Challenge";
const PROOF: &str = "Dipper-Proof";
const CLOSE: &str = "Connection: close\r\n";
const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";
/// The only page of a running member that needs no proof. Health checks use it.
const PUBLIC_PAGE: &str = "/version";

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

/// The member that responds to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Server {
    /// A member of the cluster with this ID.
    Running(u64),
    /// A member that has not started. Its pages tell only why it waits, so they need no proof.
    Waiting,
}

/// Sends a `GET` for `path` to the peer URL `url` and blocks until the response arrives. It uses the same timeouts as
/// other peer connections, which grow with `election_timeout`.
pub fn http_get(url: &str, path: &str, credentials: &Credentials, election_timeout: Duration) -> Result<Page, String> {
    http_get_within(url, path, credentials, request_timeouts(election_timeout))
}

/// Like [`http_get`], but the server need not prove the join secret. The caller must verify the page.
pub fn http_get_unverified(
    url: &str,
    path: &str,
    credentials: &Credentials,
    election_timeout: Duration,
) -> Result<Page, String> {
    fetch(url, path, credentials, request_timeouts(election_timeout)).map(|(page, _)| page)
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
    credentials: &Credentials,
    timeouts: (Duration, Duration),
) -> Result<Page, String> {
    let (page, proven) = fetch(url, path, credentials, timeouts)?;
    if credentials.secret.admits(proven.unwrap_or(Proven::Nothing)) {
        return Ok(page);
    }
    Err(proven.map_or(PROVES_NO_SECRET, |_| OTHER_SECRET).to_owned())
}

/// Returns the page, and what the server has proved if it has taken up the challenge.
fn fetch(
    url: &str,
    path: &str,
    Credentials { tls, secret }: &Credentials,
    (connect_timeout, io_timeout): (Duration, Duration),
) -> Result<(Page, Option<Proven>), String> {
    let DialTarget { authority, tls } = DialTarget::of(url, tls.as_ref())?;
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
    let result = open_any(addresses, open).and_then(|stream| request(stream, (authority, path), secret));
    let (head, body, challenges) = result.map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => "timed out".to_owned(),
        _ => error.to_string(),
    })?;
    let page = match (head.status, head.headers.cluster_id) {
        (Some(200), Some(cluster_id)) => Page { cluster_id, body },
        (Some(403), Some(_)) => return Err(OTHER_SECRET.to_owned()),
        _ => return Err(NOT_A_MEMBER.to_owned()),
    };
    let check = |challenges: Challenges| secret.check(&challenges.of_response(&page.body), &head.headers.proof);
    let proven = challenges.map(check);
    Ok((page, proven))
}

/// Returns the head and the body of the final response, and the challenges if both sides have sent one.
fn request(
    stream: Box<dyn Duplex>,
    (authority, path): (&str, &str),
    secret: &JoinSecret,
) -> io::Result<(ResponseHead, String, Option<Challenges>)> {
    let mut stream = BufReader::new(stream.take(limits::PEER_PAGE_BYTES_MAX));
    let mut send = |headers: String| -> io::Result<ResponseHead> {
        let request = format!("GET {path} HTTP/1.1\r\nHost: {authority}\r\n{headers}\r\n");
        stream.get_mut().get_mut().write_all(request.as_bytes())?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head)? > 0 {}
        Ok(ResponseHead::parse(&head))
    };
    let client = secret.first_challenge();
    let mut head = send(client.as_deref().map_or(CLOSE.to_owned(), |own| line(CHALLENGE, own)))?;
    let challenges = client.zip(head.headers.challenge.take());
    let challenges = challenges.map(|(client, server)| Challenges { client, server });
    if let Some(challenges) = &challenges {
        head = send(line(PROOF, &secret.prove(&challenges.of_request(path)).encode_to_vec()) + CLOSE)?;
    }
    let mut body = String::new();
    stream.read_to_string(&mut body)?;
    Ok((head, body, challenges))
}

/// The challenges of one connection.
struct Challenges {
    client: Bytes,
    server: Bytes,
}

impl Challenges {
    fn of_request(&self, path: &str) -> Statement {
        Statement::new("request", &[&self.client, &self.server, path.as_bytes()])
    }

    fn of_response(&self, body: &str) -> Statement {
        Statement::new("response", &[&self.client, &self.server, body.as_bytes()])
    }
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

/// The headers that this module reads. One with a malformed value counts as absent.
#[derive(Default)]
struct Headers {
    cluster_id: Option<u64>,
    challenge: Option<Bytes>,
    proof: SecretProof,
}

impl Headers {
    fn of(headers: &[httparse::Header<'_>]) -> Self {
        let text = |name: &str| {
            let header = headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
            str::from_utf8(header.value).ok()
        };
        let bytes = |name| STANDARD.decode(text(name)?).ok().map(Bytes::from);
        let proof = bytes(PROOF).and_then(|bytes| SecretProof::decode(bytes).ok());
        Self {
            cluster_id: text(CLUSTER_ID).and_then(|id| u64::from_str_radix(id, 16).ok()),
            challenge: bytes(CHALLENGE),
            proof: proof.unwrap_or_default(),
        }
    }
}

/// The head of a response. It is empty if the server does not speak HTTP.
#[derive(Default)]
struct ResponseHead {
    status: Option<u16>,
    headers: Headers,
}

impl ResponseHead {
    fn parse(head: &str) -> Self {
        let mut headers = [httparse::EMPTY_HEADER; limits::PEER_HTTP_HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        match response.parse(head.as_bytes()) {
            Ok(httparse::Status::Complete(_)) => Self {
                status: response.code,
                headers: Headers::of(response.headers),
            },
            _ => Self::default(),
        }
    }
}

/// Formats a header with a binary value.
fn line(name: &str, value: &[u8]) -> String {
    format!("{name}: {}\r\n", STANDARD.encode(value))
}

/// Serves `pages` for a member that has not started, and closes all other connections. At the limit on open
/// connections it closes the oldest, so that idle ones cannot lock members out.
pub async fn serve_pages(listener: Listener, secret: Arc<JoinSecret>, pages: Pages) -> Result<(), String> {
    let socket = into_tokio(listener.socket)?;
    let mut requests = JoinSet::new();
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
        let acceptor = listener.acceptor.clone();
        let secret = Arc::clone(&secret);
        let pages = Arc::clone(&pages);
        let request = requests.spawn(timeout(host::limits::STARTUP_REQUEST_TIMEOUT, async move {
            let mut stream = acceptor.admit_here(stream).await?;
            let mut first = [0; 4];
            stream.read_exact(&mut first).await?;
            if first != *b"GET " {
                return Err(FrameError::Magic);
            }
            respond(Server::Waiting, &secret, &pages, stream).await
        }));
        oldest_first.push_back(request);
    }
}

/// Serves a request whose first bytes, `GET `, have already been read.
pub(super) async fn respond(
    server: Server,
    secret: &JoinSecret,
    pages: &Pages,
    mut stream: Stream,
) -> Result<(), FrameError> {
    let (path, headers) = read_request(&mut stream, b"GET ").await?;
    let challenges = headers.challenge.map(|client| Challenges {
        client,
        server: secret::challenge(),
    });
    let mut proven = Proven::Nothing;
    if let Some(challenges) = &challenges {
        let challenge = line(CHALLENGE, &challenges.server);
        let response = format!("HTTP/1.1 401 Unauthorized\r\n{challenge}Content-Length: 0\r\n\r\n");
        stream.write_all(response.as_bytes()).await?;
        stream.flush().await?;
        let (_, headers) = read_request(&mut stream, b"").await?;
        proven = secret.check(&challenges.of_request(&path), &headers.proof);
    }
    let cluster_id = match server {
        Server::Waiting => Some(0),
        Server::Running(cluster_id) if secret.admits(proven) => Some(cluster_id),
        Server::Running(_) => (path == PUBLIC_PAGE && challenges.is_none()).then_some(0),
    };
    let response = if let Some(cluster_id) = cluster_id {
        // Build the response on the blocking pool. Some responses are slow, and this thread must keep sending
        // heartbeats.
        let pages = Arc::clone(pages);
        match spawn_blocking(move || pages(&path)).await.ok().flatten() {
            Some(page) => {
                let prove = |challenges: Challenges| secret.prove(&challenges.of_response(&page)).encode_to_vec();
                let proof = challenges.map(|challenges| line(PROOF, &prove(challenges)));
                reply("200 OK", cluster_id, &proof.unwrap_or_default(), (JSON, &page))
            }
            None => reply("404 Not Found", cluster_id, "", (TEXT, "404 page not found\n")),
        }
    } else {
        reply(
            "403 Forbidden",
            0,
            "",
            (TEXT, "only members that prove the join secret may read this page\n"),
        )
    };
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    Ok(())
}

/// Reads the rest of a request that begins with `start`. Returns its path without the query, and its headers.
async fn read_request(stream: &mut Stream, start: &[u8]) -> Result<(String, Headers), FrameError> {
    let mut head = BytesMut::from(start);
    loop {
        frame::fill(stream, &mut head).await?;
        let mut headers = [httparse::EMPTY_HEADER; limits::PEER_HTTP_HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        if request.parse(&head).map_err(|_| FrameError::Magic)?.is_complete() {
            let path = request.path.and_then(|target| target.split('?').next());
            return Ok((path.unwrap_or_default().to_owned(), Headers::of(request.headers)));
        }
        if head.len() > limits::PEER_HTTP_BYTES_MAX {
            return Err(FrameError::TooLong {
                length: head.len(),
                max: limits::PEER_HTTP_BYTES_MAX,
            });
        }
    }
}

fn reply(status: &str, cluster_id: u64, headers: &str, (kind, body): (&str, &str)) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 {status}\r\n{CLUSTER_ID}: {cluster_id:x}\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\n\
         {headers}{CLOSE}\r\n{body}"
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
    use std::{net::TcpListener, thread};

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
            stream
                .write_all(reply("200 OK", 7, "", (JSON, "{}")).as_bytes())
                .unwrap();
        });
        let page = http_get(&url, "/version", &Credentials::default(), Duration::from_secs(30)).unwrap();
        assert_eq!((page.cluster_id, page.body.as_str()), (7, "{}"));
        server.join().unwrap();
    }
}
