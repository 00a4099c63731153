//! Serves an HTTP/2 connection. It uses `h2` without hyper, which can neither lift `h2`'s limit on unread small frames
//! nor take a frame from it without returning the window to the client.

use std::{
    future::{pending, poll_fn},
    pin::Pin,
    task::{Context, Poll, ready},
    time::{Duration, SystemTime},
};

use bytes::Buf as _;
use h2::{
    Ping, PingPong, Reason, SendStream,
    server::{Builder, SendResponse},
};
use http_body::Body as _;
use hyper::service::Service as _;
use tokio::time::{sleep, timeout};
use tonic::codegen::http::{
    HeaderMap, HeaderValue, Method, Response,
    header::{CONTENT_LENGTH, DATE},
};

use super::{
    charged::{Charged, Unsent},
    connection::Connection,
    fair_scheduler, grpc,
    incoming::Arrivals,
    paced::{Pace, Paced},
    router::RequestRouter,
};
use crate::{
    dispatch::ResponseFuture,
    limits::{
        CONNECTION_WINDOW_BYTES, CONNECTION_WINDOW_BYTES_MIN, CONNECTIONS_PER_WINDOW_SIZE, FRAME_BYTES_MAX,
        HEADER_BLOCK_BYTES_MAX, OPEN_REQUEST_BYTES, RESET_STREAM_KEPT_FOR, RESET_STREAMS_MAX, STREAM_WINDOW_BYTES,
    },
    member::{Admin, Limits},
    rpc::{grpc_go_errors::is_grpc, response_body::ResponseBody},
};

/// The kind of a request, as far as it affects the sending of the response.
enum Kind {
    Grpc(grpc::Call),
    /// A request for the headers only. A body would be a protocol error.
    Head,
    Http,
}

impl Kind {
    /// Fails if the request's deadline has passed, and otherwise wakes `cx` when it does.
    fn check_deadline(&mut self, cx: &mut Context<'_>) -> Result<(), h2::Error> {
        if let Self::Grpc(call) = self
            && call.has_expired(cx)
        {
            return Err(Reason::CANCEL.into());
        }
        Ok(())
    }
}

/// Serves `connection` until it closes, which it does gracefully once `closing` resolves. Must run in a
/// [`fair_scheduler::FairScheduler`].
pub(super) async fn serve<M: Admin>(
    connection: Connection,
    router: RequestRouter<M>,
    closing: impl Future,
) -> Result<(), h2::Error> {
    let limits = router.member().limits();
    let builder = configure(limits, connection.rank());
    let (paced, pace) = Paced::new(connection);
    let mut http = Box::pin(builder.handshake(paced)).await?;
    let pings = http.ping_pong().expect("ping_pong is called only once");
    let arrivals = Arrivals::default();
    let poll = |http: &mut h2::server::Connection<Paced, Unsent>, cx: &mut Context<'_>| {
        // Reset streams do not count against the limit on streams, so batches must not outrun their requests.
        if !fair_scheduler::has_waiting_requests() {
            pace.begin_batch();
        }
        while let Poll::Ready(accepted) = http.poll_accept(cx) {
            let Some((request, reply)) = accepted.transpose()? else {
                return Poll::Ready(Ok::<_, h2::Error>(()));
            };
            let kind = if is_grpc(request.headers()) {
                Kind::Grpc(grpc::Call::new(&request))
            } else if request.method() == Method::HEAD {
                Kind::Head
            } else {
                Kind::Http
            };
            let response = router.call(request.map(|body| arrivals.open(body)));
            fair_scheduler::execute(respond(response, reply, kind));
        }
        arrivals.collect();
        Poll::Pending
    };
    let served = async {
        tokio::select! {
            biased;
            ended = poll_fn(|cx| poll(&mut http, cx)) => return ended,
            _ = closing => {}
        }
        http.graceful_shutdown();
        poll_fn(|cx| poll(&mut http, cx)).await
    };
    tokio::select! {
        biased;
        ended = served => ended,
        () = unresponsive(pings, &pace, limits.keep_alive) => Ok(()),
    }
}

/// Configures HTTP/2 with Dipper's limits.
///
/// A client can fill its window and one frame with bytes that no handler reads. Both therefore shrink with `rank`, the
/// number of connections that are already open, so that their sum over all connections stays bounded.
fn configure(limits: &Limits, rank: usize) -> Builder {
    let window = limits.memory.bytes() as usize / 64 / (1 + rank / CONNECTIONS_PER_WINDOW_SIZE);
    let window = window.clamp(CONNECTION_WINDOW_BYTES_MIN, CONNECTION_WINDOW_BYTES) as u32;
    // Requests are refused before they reach this number, which bounds the refusals that a client leaves unread.
    let streams = u32::try_from(limits.memory.open_request_bytes() / OPEN_REQUEST_BYTES).unwrap_or(u32::MAX);
    let streams = streams.min(limits.streams_per_connection_max);
    let mut builder = Builder::new();
    builder
        // A stream under backpressure must leave part of the window to the connection's other requests.
        .initial_window_size(STREAM_WINDOW_BYTES.min(window / 2))
        .initial_connection_window_size(window)
        .max_frame_size(FRAME_BYTES_MAX.min(window / 4))
        .max_header_list_size(HEADER_BLOCK_BYTES_MAX as u32)
        .max_pending_accept_reset_streams(RESET_STREAMS_MAX)
        // `paced` and `incoming` bound the memory of small frames without closing the connection.
        .data_frame_budget(usize::MAX)
        // Frames may be on their way when the member ends a stream. Once `h2` has forgotten the stream, they count as
        // errors, of which it tolerates 1,024 per connection.
        .max_concurrent_reset_streams(RESET_STREAMS_MAX.max(streams as usize))
        .reset_stream_duration(RESET_STREAM_KEPT_FOR)
        .max_concurrent_streams(streams);
    builder
}

/// Pings a client that has been silent for the keepalive interval, and resolves if it does not respond in time.
async fn unresponsive(mut pings: PingPong, pace: &Pace, keep_alive: Option<(Duration, Duration)>) {
    while let Some((interval, within)) = keep_alive {
        let read_at = pace.read_at();
        sleep(interval.saturating_sub(read_at.elapsed())).await;
        if pace.read_at() == read_at {
            match timeout(within, pings.ping(Ping::opaque())).await {
                Ok(Ok(_)) => {}
                // The connection reports its own failure.
                Ok(Err(_)) => break,
                Err(_) => return,
            }
        }
    }
    pending::<()>().await;
}

/// Sends a response. A request is dropped when the client resets it or its deadline passes. It starts only when
/// `response` is polled.
async fn respond(response: Charged<ResponseFuture>, mut reply: SendResponse<Unsent>, mut kind: Kind) {
    if let Kind::Grpc(call) = &mut kind
        && let Some(refusal) = call.refusal()
    {
        // This fails only if the stream is gone.
        drop(reply.send_response(refusal, true));
        return;
    }
    let sent = match send_head(response, &mut reply, &mut kind).await {
        // Moving the body would keep several copies of it in the future of each open stream.
        Ok(Some((ref mut body, ref mut stream))) => send_body(body, stream, &mut kind).await,
        Ok(None) => Ok(()),
        Err(error) => Err(error),
    };
    if let Err(error) = sent {
        reply.send_reset(error.reason().unwrap_or(Reason::INTERNAL_ERROR));
    }
}

/// Waits for the response and sends its headers. Returns its body and the stream for it, unless it is empty.
async fn send_head(
    mut response: Charged<ResponseFuture>,
    reply: &mut SendResponse<Unsent>,
    kind: &mut Kind,
) -> Result<Option<(Charged<ResponseBody>, SendStream<Unsent>)>, h2::Error> {
    let response = poll_fn(|cx| {
        kind.check_deadline(cx)?;
        match Pin::new(&mut response).poll(cx) {
            Poll::Pending => Poll::Ready(Err(ready!(reply.poll_reset(cx))?.into())),
            ready @ Poll::Ready(_) => ready,
        }
    });
    let (mut head, body) = response.await?.into_parts();
    let is_empty = body.is_end_stream();
    if let Some(bytes) = body.size_hint().exact().filter(|_| !is_empty) {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| bytes.into());
    }
    match kind {
        Kind::Grpc(call) => call.finish_fields(&mut head.headers),
        Kind::Head | Kind::Http => add_date(&mut head.headers),
    }
    let ends = is_empty || matches!(kind, Kind::Head);
    let stream = reply.send_response(Response::from_parts(head, ()), ends)?;
    Ok((!ends).then_some((body, stream)))
}

/// Adds the `Date` header, from which the console takes the member's time.
fn add_date(headers: &mut HeaderMap) {
    let date = httpdate::fmt_http_date(SystemTime::now());
    headers.insert(DATE, HeaderValue::try_from(date).expect("a date is ASCII"));
}

/// Sends `body`, which is polled at most one frame ahead of the client's window.
async fn send_body(
    body: &mut Charged<ResponseBody>,
    stream: &mut SendStream<Unsent>,
    kind: &mut Kind,
) -> Result<(), h2::Error> {
    loop {
        let frame = poll_fn(|cx| {
            kind.check_deadline(cx)?;
            match stream.poll_reset(cx)? {
                Poll::Ready(reason) => Poll::Ready(Err(h2::Error::from(reason))),
                Poll::Pending => Pin::new(&mut *body)
                    .poll_frame(cx)
                    .map(|frame| frame.transpose().map_err(|_| Reason::INTERNAL_ERROR.into())),
            }
        });
        let data = match frame.await?.map(http_body::Frame::into_data) {
            Some(Ok(data)) => data,
            Some(Err(trailers)) => {
                stream.reserve_capacity(0);
                let mut trailers = trailers.into_trailers().unwrap_or_default();
                if let Kind::Grpc(call) = kind {
                    call.finish_fields(&mut trailers);
                }
                return stream.send_trailers(trailers);
            }
            None => return stream.send_data(Unsent::default(), true),
        };
        if data.has_remaining() {
            // Reserving more, or earlier, would take the connection's window from streams that can use it.
            stream.reserve_capacity(1);
            poll_fn(|cx| poll_window(stream, kind, cx)).await?;
        }
        let is_last = body.is_end_stream();
        stream.send_data(data, is_last)?;
        if is_last {
            return Ok(());
        }
    }
}

/// Waits until `stream` may send at least 1 byte. Fails if the stream has been reset, or its deadline passes.
fn poll_window(stream: &mut SendStream<Unsent>, kind: &mut Kind, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
    while stream.capacity() == 0 {
        kind.check_deadline(cx)?;
        ready!(stream.poll_capacity(cx)).ok_or(Reason::CANCEL)??;
    }
    Poll::Ready(Ok(()))
}
