//! The HTTP/2 connection to one member. The client connects on first use, and reconnects after the connection is lost.
//!
//! tonic's channel passes each request through a queue, a task and a stack of layers, and hyper's client adds two more
//! tasks. Together they account for half of a call's client-side cost. Here the caller uses `h2` directly, and only a
//! streaming request gets a task, which forwards its messages.
//!
//! A request fails with [`NotSent`] only when it provably was not executed. There are three such cases: connecting
//! failed, `h2` rejected the request before writing it, or the member's GOAWAY frame excludes the request's stream.
//! `REFUSED_STREAM` is no such proof: HAProxy also sends it for requests that it has forwarded.

mod dial;
mod pool;
mod token;

use std::{
    future::{Future, poll_fn},
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};
use http_body::{Body as _, Frame};
use prost::Message;
use tonic::{
    Status,
    body::Body,
    codegen::{Service, StdError, http},
};

use self::{dial::Dialer, pool::Pool};
use crate::{
    ConnectOptions,
    error::NotSent,
    transport::{
        address::Address,
        attempt::{Attempt, download},
        health::Health,
        keepalive::{CallGuard, CallKind},
        login::Login,
        tls::Tls,
        unary,
    },
};

pub(crate) use token::HEALTH_CHECK;

const USER_AGENT: http::HeaderValue =
    http::HeaderValue::from_static(concat!("dipper-client/", env!("CARGO_PKG_VERSION")));

type Response = http::Response<Incoming>;

/// A connection to one member that reconnects on demand. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Wire(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    pool: Pool,
    /// The client's credentials, if any.
    login: Option<Arc<Login>>,
    /// Lock held while logging in. Each member has its own, so that a slow member does not block logins elsewhere.
    logging_in: tokio::sync::Mutex<()>,
}

impl Wire {
    /// Creates a handle for `address`, which must have a port or be a Unix socket. Does not connect yet.
    pub fn new(address: Address, tls: Option<Tls>, options: &ConnectOptions, login: Option<Arc<Login>>) -> Self {
        Self(Arc::new(Shared {
            pool: Pool::new(Dialer::new(address, tls, options)),
            login,
            logging_in: tokio::sync::Mutex::default(),
        }))
    }

    /// Calls the unary RPC at the path `method`.
    pub async fn unary<Q: Message, R: Message + Default>(
        &self,
        method: &'static str,
        message: &Q,
        attempt: Attempt,
    ) -> Result<tonic::Response<R>, Status> {
        let (request, message) = unary::request(method, message, attempt)?;
        let (head, body) = self.call(request, message).await?.into_parts();
        download(unary::response(head, body)).await
    }

    /// Sends a request with a single message. The request's URI must have a path and no host.
    pub async fn call(&self, mut request: http::Request<()>, message: Bytes) -> Result<Response, Status> {
        self.add_token(&mut request).await?;
        let (response, mut messages, call) = self.begin(request, CallKind::Unary).await.map_err(not_sent)?;
        // Queue the body right after the headers, so that both go out in one write. An error can be ignored here,
        // because awaiting the response returns it too.
        let _ = messages.send_data(message, true);
        drop(messages);
        let response = response.await.map_err(no_response)?;
        self.health().record_headers(response.headers());
        Ok(response.map(|stream| Incoming { stream, _call: call }))
    }

    async fn stream(&self, request: http::Request<Body>) -> Result<Response, Status> {
        let (head, body) = request.into_parts();
        let mut request = http::Request::from_parts(head, ());
        self.add_token(&mut request).await?;
        let (response, messages, call) = self.begin(request, CallKind::Streaming).await.map_err(not_sent)?;
        // The task exits when either side closes the stream.
        tokio::spawn(forward_body(body, messages));
        let response = response.await.map_err(no_response)?;
        self.health().record_headers(response.headers());
        Ok(response.map(|stream| Incoming { stream, _call: call }))
    }

    async fn begin(
        &self,
        mut request: http::Request<()>,
        kind: CallKind,
    ) -> Result<(h2::client::ResponseFuture, SendStream<Bytes>, CallGuard), NotSent> {
        self.set_origin(&mut request);
        let (sender, call) = self.0.pool.begin_call(kind).await?;
        let sent = sender.ready().await;
        let sent = sent.and_then(|mut sender| sender.send_request(request, false));
        let (response, messages) = sent.map_err(|error| {
            // A connection can stay open after a GOAWAY or its last stream ID. The next request needs a new one.
            self.0.pool.retire(&call.state);
            NotSent::new(error)
        })?;
        Ok((response, messages, call))
    }

    /// Connects, unless the connection is open.
    pub async fn connect(&self) -> Result<(), Status> {
        self.0.pool.connect().await.map_err(not_sent)
    }

    /// Returns whether the member's host accepts or refuses an additional connection, which carries no requests.
    pub async fn is_host_alive(&self) -> bool {
        let Some(target) = self.0.pool.target() else {
            return false;
        };
        let error = Box::pin(self.0.pool.dialer.dial(target)).await.err();
        error.is_none_or(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    }

    /// Closes the connection. Its calls fail as they do when a connection is lost.
    pub fn close(&self) {
        self.0.pool.close();
    }

    /// Makes the next call use a new connection, unless this one is recent. Calls in flight continue on it.
    pub fn retire(&self) {
        self.0.pool.retire_old();
    }

    pub fn is_open(&self) -> bool {
        self.0.pool.is_open()
    }

    pub fn is_tls(&self) -> bool {
        self.0.pool.dialer.tls.is_some()
    }

    pub fn health(&self) -> &Health {
        &self.0.pool.dialer.health
    }

    fn set_origin(&self, request: &mut http::Request<()>) {
        let mut to = std::mem::take(request.uri_mut()).into_parts();
        to.scheme = Some(match self.0.pool.dialer.tls {
            Some(_) => http::uri::Scheme::HTTPS,
            None => http::uri::Scheme::HTTP,
        });
        to.authority = Some(self.0.pool.dialer.address.authority().clone());
        *request.uri_mut() = http::Uri::from_parts(to).expect("the URI has a scheme, an authority and a path");
        request.headers_mut().insert(http::header::USER_AGENT, USER_AGENT);
    }
}

fn not_sent(error: NotSent) -> Status {
    Status::from_error(Box::new(error))
}

/// Converts the `h2` error of a request that got no response. A graceful GOAWAY counts as not sent, because `h2`
/// reports it only for streams after the last stream that the server processed.
fn no_response(error: h2::Error) -> Status {
    if error.is_go_away() && error.is_remote() && error.reason() == Some(Reason::NO_ERROR) {
        not_sent(NotSent::new(error))
    } else {
        lost(error)
    }
}

/// Converts a connection failure or stream reset to a status. The request's outcome is then unknown.
fn lost(error: h2::Error) -> Status {
    let mut status = Status::unavailable("the connection was lost before the response arrived");
    status.set_source(Arc::new(error));
    status
}

/// Forwards a streaming request body, subject to HTTP/2 flow control.
async fn forward_body(body: Body, mut to: SendStream<Bytes>) {
    let mut body = std::pin::pin!(body);
    loop {
        let next = poll_fn(|cx| {
            // The server has reset the stream and does not want the rest.
            if to.poll_reset(cx).is_ready() {
                return Poll::Ready(None);
            }
            body.as_mut().poll_frame(cx)
        });
        let frame = match next.await {
            Some(Ok(frame)) => frame,
            // Reset the stream, so that the server does not take a partial body as complete.
            Some(Err(_)) => return to.send_reset(Reason::INTERNAL_ERROR),
            None => break,
        };
        // gRPC requests have no trailers.
        let Ok(data) = frame.into_data() else { continue };
        to.reserve_capacity(data.len());
        let has_capacity = poll_fn(|cx| {
            if to.poll_reset(cx).is_ready() {
                return Poll::Ready(false);
            }
            to.poll_capacity(cx).map(|capacity| matches!(capacity, Some(Ok(_))))
        });
        if !has_capacity.await || to.send_data(data, false).is_err() {
            return;
        }
    }
    let _ = to.send_data(Bytes::new(), true);
}

/// A response body.
#[derive(Debug)]
pub(crate) struct Incoming {
    stream: RecvStream,
    _call: CallGuard,
}

impl http_body::Body for Incoming {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let stream = &mut self.get_mut().stream;
        match ready!(stream.poll_data(cx)) {
            Some(Ok(data)) => {
                // Reopen the flow-control window. This can fail if the stream has ended, which is harmless.
                let _ = stream.flow_control().release_capacity(data.len());
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            // After a complete response, a reset with NO_ERROR only means that the server wants no more request data.
            Some(Err(error)) if error.reason() == Some(Reason::NO_ERROR) => return Poll::Ready(None),
            Some(Err(error)) => return Poll::Ready(Some(Err(lost(error)))),
            None => {}
        }
        let trailers = ready!(stream.poll_trailers(cx)).map_err(lost).transpose();
        Poll::Ready(trailers.map(|trailers| trailers.map(Frame::trailers)))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}

/// Lets tonic's generated clients use this connection as their transport.
impl Service<http::Request<Body>> for Wire {
    type Response = Response;
    type Error = StdError;
    type Future = Pin<Box<dyn Future<Output = Result<Response, StdError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let wire = self.clone();
        Box::pin(async move {
            let response = wire.stream(request).await?;
            // tonic would decode a proxy's error page as a message.
            if response.status() != http::StatusCode::OK && !response.headers().contains_key(Status::GRPC_STATUS) {
                return Err(super::unary::status_of_http(response.status()).into());
            }
            Ok(response)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{net::SocketAddr, time::Duration};

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;
    use crate::{
        error::{Disposition, classify_write},
        transport::address::Target,
    };

    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

    /// Returns a GOAWAY frame with NO_ERROR and `last` as the last processed stream ID.
    fn goaway(last: u8) -> [u8; 17] {
        [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, last, 0, 0, 0, 0]
    }

    /// Returns how a write is classified when the server responds to it with GOAWAY and closes the connection.
    async fn classify_after_goaway(last: u8) -> Disposition {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let authority = listener.local_addr().expect("its address").to_string();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a client");
            stream.write_all(&SETTINGS).await.expect("settings");
            let mut seen = Vec::new();
            // Acknowledge the client's initial ping.
            let (ping, pong) = ([0, 0, 8, 6, 0, 0, 0, 0, 0], [0, 0, 8, 6, 1, 0, 0, 0, 0]);
            let payload = loop {
                stream.read_buf(&mut seen).await.expect("a ping");
                let at = seen.windows(ping.len()).position(|window| window == ping);
                if let Some(payload) = at.and_then(|at| seen.get(at + 9..at + 17)) {
                    break payload.to_vec();
                }
            };
            stream.write_all(&[&pong, &payload[..]].concat()).await.expect("a pong");
            // The request ends with its one-byte message.
            while !seen.ends_with(b"!") {
                stream.read_buf(&mut seen).await.expect("a request");
            }
            stream.write_all(&goaway(last)).await.expect("a GOAWAY");
            stream.flush().await.expect("a flush");
            tokio::time::sleep(Duration::from_millis(50)).await;
        });
        // The default may be too short for a loaded machine.
        let options = ConnectOptions {
            connect_timeout: Duration::from_secs(30),
            ..ConnectOptions::default()
        };
        let wire = Wire::new(
            authority.parse::<http::uri::Authority>().expect("an authority").into(),
            None,
            &options,
            None,
        );
        let response = wire.call(http::Request::new(()), Bytes::from_static(b"!")).await;
        classify_write(&response.map(drop).expect_err("the server sends no response"))
    }

    /// Starts an HTTP/2 server that refuses every stream.
    async fn refusing_server() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let Ok(mut connection) = h2::server::handshake(stream).await else {
                        return;
                    };
                    while let Some(Ok((_request, mut respond))) = connection.accept().await {
                        respond.send_reset(Reason::REFUSED_STREAM);
                    }
                });
            }
        });
        address
    }

    fn wire_to(address: SocketAddr) -> Wire {
        let options = ConnectOptions {
            connect_timeout: Duration::from_hours(1),
            ..ConnectOptions::default()
        };
        Wire::new(
            Address::parse(&address.to_string(), false).unwrap().0,
            None,
            &options,
            None,
        )
    }

    #[tokio::test]
    async fn refused_stream_has_an_unknown_outcome() {
        let wire = wire_to(refusing_server().await);
        let status = wire.call(http::Request::new(()), Bytes::new()).await.unwrap_err();
        assert_eq!(classify_write(&status), Disposition::Indeterminate);
    }

    /// Using up the stream IDs takes 2^30 requests. `h2` rejects a forbidden header with the same kind of error.
    #[tokio::test]
    async fn connection_that_cannot_open_a_stream_is_given_up() {
        let wire = wire_to(refusing_server().await);
        wire.connect().await.unwrap();
        let request = http::Request::builder().header("connection", "close").body(());
        let status = wire.call(request.unwrap(), Bytes::new()).await.unwrap_err();
        assert_eq!(classify_write(&status), Disposition::NotExecuted);
        assert!(!wire.is_open());
    }

    #[tokio::test]
    async fn silent_address_does_not_hide_the_next_one() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let serving = refusing_server().await;
        let targets = [silent.local_addr().unwrap(), serving].map(Target::Tcp);
        let wire = wire_to(serving);
        let dial = wire.0.pool.dialer.dial_any(targets.to_vec(), None);
        let connection = tokio::time::timeout(Duration::from_secs(30), dial).await.unwrap();
        assert_eq!(connection.unwrap().target, targets[1]);
    }

    #[tokio::test]
    async fn request_excluded_by_goaway_counts_as_not_executed() {
        assert_eq!(classify_after_goaway(0).await, Disposition::NotExecuted);
        assert_eq!(
            classify_after_goaway(1).await,
            Disposition::Indeterminate,
            "the member may have executed the write before closing"
        );
    }

    #[tokio::test]
    async fn error_page_of_a_proxy_is_an_outage_for_a_stream() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let builder = crate::Client::builder().endpoints([listener.local_addr().unwrap().to_string()]);
        let client = builder.lazy().unwrap().with_deadline(Duration::from_secs(1));
        let proxy = async {
            let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
            while let Some(Ok((_, mut respond))) = connection.accept().await {
                let head = http::Response::builder().status(502).body(()).unwrap();
                let mut page = respond.send_response(head, false).unwrap();
                page.send_data(Bytes::from("<html>Bad Gateway</html>"), true).unwrap();
            }
            std::future::pending::<()>().await;
        };
        let error = tokio::select! {
            watcher = client.watch("key").into_future() => watcher.err().unwrap(),
            () = proxy => unreachable!(),
        };
        assert!(error.is_outage(), "{error}");
    }
}
