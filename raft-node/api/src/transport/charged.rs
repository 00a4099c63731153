//! Charges a request to its connection until the response has ended, and each frame of the response until it is sent.
//! HTTP/2 keeps unsent frames after their request has finished, for as long as the client does not read.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use http_body::{Body, Frame, SizeHint};
use tonic::{Status, codegen::http};

use crate::{
    connections::Charge,
    dispatch::ResponseFuture,
    lifecycle::library::RESET,
    limits::{UNSENT_FRAME_BYTES_MAX, WATCH_UNCLAIMED_BYTES_MAX},
    rpc::response_body::ResponseBody,
};

/// The future of a response, or its body.
pub(super) struct Charged<T> {
    pub inner: T,
    /// `None` if the request was refused.
    pub charge: Option<Charge>,
    pub large_frames: LargeFrames,
}

/// Where the bytes of a response's large frames are counted.
#[derive(Clone, Copy)]
pub(super) enum LargeFrames {
    /// With the events that many watch streams share.
    Shared,
    /// In a claim on the memory for responses.
    Claimed,
    /// Only here. That holds for pages such as `/metrics`.
    Unclaimed,
}

/// The data of a frame that has not been written to the socket.
#[derive(Default)]
pub(super) struct Unsent {
    bytes: Bytes,
    _charge: Option<Charge>,
}

impl Future for Charged<ResponseFuture> {
    type Output = Result<http::Response<Charged<ResponseBody>>, h2::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Ok(response) = ready!(self.inner.as_mut().poll(cx));
        if response.headers().contains_key(&RESET) {
            // `http2` resets the stream with this reason.
            return Poll::Ready(Err(h2::Reason::REFUSED_STREAM.into()));
        }
        Poll::Ready(Ok(response.map(|inner| Charged {
            inner,
            charge: self.charge.take(),
            large_frames: self.large_frames,
        })))
    }
}

impl Body for Charged<ResponseBody> {
    type Data = Unsent;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Unsent>, Status>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        let unsent = |bytes: Bytes| {
            let own_bytes = match self.large_frames {
                LargeFrames::Shared if bytes.len() > WATCH_UNCLAIMED_BYTES_MAX => 0,
                LargeFrames::Claimed => bytes.len().min(UNSENT_FRAME_BYTES_MAX),
                LargeFrames::Shared | LargeFrames::Unclaimed => bytes.len(),
            };
            Unsent {
                bytes,
                _charge: self.charge.as_ref().map(|charge| charge.slot().charge_frame(own_bytes)),
            }
        };
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(unsent))))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl Buf for Unsent {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }
}
