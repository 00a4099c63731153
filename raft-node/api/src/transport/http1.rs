//! Serves an HTTP/1 connection with hyper.
//!
//! hyper makes a chunk of each piece of a body, so a large chunk would have to be in memory as a whole. A response that
//! is marked as [`Chunked`] contains its chunk framing instead, and bypasses hyper:
//!
//! ```text
//!   hyper      status line and headers, flush                           last chunk
//!   the body                                   piece, piece, ... piece
//! ```

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::Arc,
    task::Poll,
};

use bytes::Bytes;
use futures_util::{TryFutureExt as _, TryStreamExt as _, future::BoxFuture, stream};
use http_body::Body;
use hyper::{body::Incoming, server::conn::http1::Builder, service::Service};
use hyper_util::rt::TokioIo;
use proto::socket::Socket;
use tokio::{io::AsyncWriteExt as _, sync::Notify};
use tonic::{Status, codegen::http};

use super::{charged::Charged, connection::Connection, router::RequestRouter};
use crate::{limits::HEADER_BLOCK_BYTES_MAX, member::Admin, rpc::response_body::ResponseBody, web::gateway::Chunked};

/// Serves `connection` until it closes, which it does gracefully once `closing` resolves.
pub(super) async fn serve<M: Admin>(
    mut connection: Connection,
    router: RequestRouter<M>,
    closing: impl Future,
) -> hyper::Result<()> {
    let service = Http1Service {
        router,
        socket: connection.socket(),
        flushed: connection.flushed(),
    };
    let served = Builder::new()
        // hyper's timeout would also run between requests, so `Connection` has its own.
        .header_read_timeout(None)
        .max_buf_size(HEADER_BLOCK_BYTES_MAX)
        // As in etcd.
        .title_case_headers(true)
        .serve_connection(TokioIo::new(connection), service);
    let mut served = pin!(served.with_upgrades());
    tokio::select! {
        biased;
        ended = &mut served => return ended,
        _ = closing => served.as_mut().graceful_shutdown(),
    }
    served.await
}

/// The router of a connection, and the means to write to it directly.
struct Http1Service<M: Admin> {
    router: RequestRouter<M>,
    socket: Socket,
    flushed: Arc<Notify>,
}

impl<M: Admin> Service<http::Request<Incoming>> for Http1Service<M> {
    type Response = http::Response<Charged<ResponseBody>>;
    type Error = h2::Error;
    type Future = BoxFuture<'static, Result<Self::Response, h2::Error>>;

    fn call(&self, request: http::Request<Incoming>) -> Self::Future {
        let (socket, flushed) = (self.socket.clone(), Arc::clone(&self.flushed));
        Box::pin(self.router.call(request).map_ok(move |response| {
            if response.extensions().get::<Chunked>().is_none() {
                return response;
            }
            response.map(|body| bypassing(body, socket, flushed))
        }))
    }
}

/// Returns a body that writes `body` to `socket`, and has no data for hyper.
fn bypassing(mut body: Charged<ResponseBody>, mut socket: Socket, flushed: Arc<Notify>) -> Charged<ResponseBody> {
    let large_frames = body.large_frames;
    let write = async move {
        // hyper has buffered the headers before it polls the body, and flushes only once it has written its buffer. It
        // does so each time that it is woken.
        let next_flush = flushed.notified();
        poll_fn(|cx| Poll::Ready(cx.waker().clone())).await.wake();
        next_flush.await;
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            if let Ok(mut piece) = frame?.into_data() {
                socket.write_all_buf(&mut piece).await?;
            }
        }
        Ok::<_, Status>(stream::empty::<Result<Bytes, Status>>())
    };
    let inner = axum::body::Body::from_stream(stream::once(write).try_flatten());
    Charged {
        inner: ResponseBody::Other(tonic::body::Body::new(inner)),
        charge: None,
        large_frames,
    }
}
