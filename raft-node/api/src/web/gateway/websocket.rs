//! The JSON gateway over WebSocket, which lets a browser script send and receive concurrently. Each request object and
//! each response line is one WebSocket message. As in etcd, every gateway path supports it.
//!
//! Browser scripts cannot set WebSocket headers, so the auth token is passed either as the subprotocol after `Bearer`
//! or in the `token` cookie.

use super::{Delimiting, account, call_rpc, error_response, metadata};
use crate::{
    limits::{GATEWAY_INLINE_BYTES, LINGER_TIMEOUT, SMALL_REQUEST_BYTES_MAX, WEBSOCKET_BUFFER_BYTES},
    member::Admin,
    rpc::{
        admission::{Claim, ConnectionMemory, Kind, Priority},
        call::Context,
        framing::TEXT_FACTOR,
        response_body::{HttpResponse, ResponseBody},
        stream_shutdown::StreamShutdown,
        table::Rpc,
    },
    transport::{connection::Connection, incoming::Incoming},
};
use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use http_body::Body as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use std::{
    convert::Infallible,
    future::{Future, poll_fn},
    io,
    pin::Pin,
    sync::Arc,
    task::{self, Poll, ready},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf},
    sync::mpsc,
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        self, Error, Message,
        handshake::server::create_response_with_body,
        protocol::{
            CloseFrame, Role, WebSocketConfig,
            frame::{
                Frame,
                coding::{CloseCode, Data, OpCode},
            },
        },
    },
};
use tonic::{
    Status,
    body::Body,
    codegen::http::{self, HeaderMap, HeaderValue, header},
    metadata::{Ascii, MetadataValue},
};

const BEARER: &str = "Bearer";
const TOKEN_COOKIE: &str = "token=";

/// Returns whether the client requests a WebSocket upgrade.
pub fn is_upgrade(headers: &HeaderMap) -> bool {
    let to = headers.get(header::UPGRADE);
    to.is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Accepts the upgrade and spawns a task that serves the WebSocket once the response has been sent.
pub fn open<M: Admin>(
    context: Context<M>,
    rpc: Rpc,
    mut request: http::Request<Incoming>,
    bytes_max: usize,
) -> HttpResponse {
    let mut reply = match create_response_with_body(&request, ResponseBody::default) {
        Ok(reply) => reply,
        Err(error) => {
            return error_response(&Status::invalid_argument(format!(
                "invalid WebSocket handshake: {error}"
            )));
        }
    };
    let mut metadata = metadata(request.headers());
    if let Some(token) = token(request.headers()) {
        metadata.insert("authorization", token);
    }
    if protocols(request.headers()).is_some_and(|protocols| protocols.starts_with(BEARER)) {
        let bearer = HeaderValue::from_static(BEARER);
        reply.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, bearer);
    }
    let (objects, texts) = mpsc::channel(1);
    let texts = ReceiverStream::new(texts).map(Ok::<Bytes, Infallible>);
    let body = Body::new(axum::body::Body::from_stream(texts));
    let (memory, claim) = (
        Arc::clone(&context.memory),
        account(&context, &metadata).claim(Kind::Requests),
    );
    let session = Session {
        shutdown: StreamShutdown::new(&context, rpc, false),
        text_bytes_max: TEXT_FACTOR * bytes_max,
        objects,
        lines: Lines::new(async move { call_rpc(context, rpc, metadata, (body, bytes_max), Delimiting::Plain).await }),
    };
    tokio::spawn(session.serve(hyper::upgrade::on(&mut request), memory, claim));
    reply
}

fn protocols(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()
}

/// Returns the auth token from the cookie or, failing that, from the subprotocol list.
fn token(headers: &HeaderMap) -> Option<MetadataValue<Ascii>> {
    let cookies = headers.get_all(header::COOKIE).iter();
    let mut cookies = cookies
        .filter_map(|cookies| cookies.to_str().ok())
        .flat_map(|cookies| cookies.split(';'));
    let in_cookie = cookies.find_map(|cookie| cookie.trim().strip_prefix(TOKEN_COOKIE));
    let token = in_cookie.or_else(|| protocols(headers)?.strip_prefix(BEARER)?.trim_start().strip_prefix(','))?;
    token.trim().parse().ok()
}

/// Connects a WebSocket client to an RPC.
struct Session {
    objects: mpsc::Sender<Bytes>,
    lines: Lines,
    text_bytes_max: usize,
    shutdown: StreamShutdown,
}

impl Session {
    async fn serve(mut self, opening: OnUpgrade, memory: Arc<ConnectionMemory>, claim: Claim) {
        // The client disconnected before the upgrade completed.
        let Ok(upgraded) = opening.await else { return };
        let Ok(parts) = upgraded.downcast::<TokioIo<Connection>>() else {
            return;
        };
        let config = WebSocketConfig::default()
            .read_buffer_size(WEBSOCKET_BUFFER_BYTES)
            .write_buffer_size(0)
            .max_message_size(Some(self.text_bytes_max))
            .max_frame_size(Some(self.text_bytes_max));
        let connection = parts.io.into_inner();
        let (socket, slot) = (connection.socket(), connection.slot());
        let connection = Buffered {
            connection,
            claim,
            message_bytes: 0,
        };
        let conversation = async {
            let read = parts.read_buf.into();
            let mut client = WebSocketStream::from_partially_read(connection, read, Role::Server, Some(config)).await;
            let why = match self.relay(&mut client).await {
                Err(Error::Capacity(error)) => Some(CloseFrame {
                    code: CloseCode::Size,
                    reason: error.to_string().into(),
                }),
                Err(Error::Io(error)) if error.kind() == io::ErrorKind::OutOfMemory => Some(CloseFrame {
                    code: CloseCode::Again,
                    reason: error.to_string().into(),
                }),
                _ => None,
            };
            // Closing is best effort: the client may already be gone.
            drop(client.close(why).await);
            drop(timeout(LINGER_TIMEOUT, async { while let Some(Ok(_)) = client.next().await {} }).await);
            drop(client.get_mut().shutdown().await);
        };
        slot.serve_upgraded(memory.evict_if_stalled(&socket, socket.drive(conversation)))
            .await;
    }

    /// Relays requests and responses until the response ends or the client disconnects.
    async fn relay(&mut self, client: &mut WebSocketStream<Buffered>) -> tungstenite::Result<()> {
        let mut has_request = false;
        loop {
            tokio::select! {
                frame = self.lines.next() => match frame {
                    Some(frame) => client.send(Message::Frame(frame)).await?,
                    None => return Ok(()),
                },
                (slot, read) = next(client, &self.objects) => match read.unwrap_or(Err(Error::ConnectionClosed))? {
                    Message::Close(_) => return Err(Error::ConnectionClosed),
                    message if message.is_text() || message.is_binary() => {
                        has_request = true;
                        client.get_mut().message_bytes = 0;
                        // If `slot` is `None`, the RPC has stopped reading requests, so the message is dropped.
                        if let Some(slot) = slot {
                            slot.send(message.into_data());
                        }
                    }
                    // tungstenite responds to pings itself.
                    _ => {}
                },
                // Handle shutdown here only before the first request. After that, the RPC reports the shutdown in its
                // response.
                _ = self.shutdown.wait(), if !has_request => return Ok(()),
            }
        }
    }
}

/// Waits for capacity in `objects`, then reads the next WebSocket message. Waiting first applies backpressure to the
/// client.
async fn next<'a>(
    client: &mut WebSocketStream<Buffered>,
    objects: &'a mpsc::Sender<Bytes>,
) -> (Option<mpsc::Permit<'a, Bytes>>, Option<tungstenite::Result<Message>>) {
    let slot = objects.reserve().await.ok();
    (slot, client.next().await)
}

/// A connection that is charged for its largest incoming message. tungstenite buffers a whole message, and keeps the
/// buffer afterwards.
struct Buffered {
    connection: Connection,
    claim: Claim,
    /// Bytes received since the last complete message.
    message_bytes: usize,
}

impl AsyncRead for Buffered {
    fn poll_read(self: Pin<&mut Self>, cx: &mut task::Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (this, before) = (self.get_mut(), buf.filled().len());
        ready!(Pin::new(&mut this.connection).poll_read(cx, buf))?;
        this.message_bytes += buf.filled().len() - before;
        if this.message_bytes > SMALL_REQUEST_BYTES_MAX {
            let grown = this.claim.grow_or_refuse(this.message_bytes, Priority::Normal);
            grown.map_err(|error| io::Error::new(io::ErrorKind::OutOfMemory, error.text()))?;
            this.claim.await_client();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Buffered {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }
}

/// The RPC's response, with one WebSocket message per line. A large message takes several frames.
struct Lines {
    pending: Option<Pin<Box<dyn Future<Output = HttpResponse> + Send>>>,
    body: ResponseBody,
    unsent: Bytes,
    is_inside_message: bool,
}

impl Lines {
    fn new(response: impl Future<Output = HttpResponse> + Send + 'static) -> Self {
        Self {
            pending: Some(Box::pin(response)),
            body: ResponseBody::default(),
            unsent: Bytes::new(),
            is_inside_message: false,
        }
    }

    /// Returns the next frame. This method is cancel safe.
    async fn next(&mut self) -> Option<Frame> {
        if let Some(response) = &mut self.pending {
            self.body = response.await.into_body();
            self.pending = None;
        }
        if self.unsent.is_empty() {
            let Some(piece) = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await else {
                // The text of a unary response ends without a newline.
                let end = Frame::message(Bytes::new(), OpCode::Data(Data::Continue), true);
                return std::mem::take(&mut self.is_inside_message).then_some(end);
            };
            self.unsent = piece.ok()?.into_data().ok()?;
        }
        let mut text = self.unsent.split_to(self.unsent.len().min(GATEWAY_INLINE_BYTES));
        let has_newline = text.ends_with(b"\n");
        text.truncate(text.len() - usize::from(has_newline));
        let is_last = has_newline || (self.unsent.is_empty() && self.body.is_end_stream());
        let is_continued = std::mem::replace(&mut self.is_inside_message, !is_last);
        let data = if is_continued { Data::Continue } else { Data::Text };
        Some(Frame::message(text, OpCode::Data(data), is_last))
    }
}
