//! The response body of an Operations stream: the encoded responses, then the gRPC status. Large responses are encoded
//! incrementally as they are sent.

use std::{
    pin::Pin,
    task::{self, Poll, ready},
};

use bytes::Bytes;
use futures_util::StreamExt as _;
use http_body::{Body, Frame};
use prost::Message as _;
use proto::operations::OperationsResponse;
use tonic::Status;

use crate::rpc::{
    admission::attach,
    incremental_encoding::{Large as _, PIECE_BYTES, Parts},
    lazy_stream::{LazyStream, Source},
    metered_read::Claimed,
    response_body::{prefixed, trailers},
};

pub struct Frames<S: Source> {
    responses: LazyStream<S>,
    large: Option<Parts>,
    has_ended: bool,
}

impl<S: Source> Frames<S> {
    pub fn new(responses: S) -> Self {
        Self {
            responses: LazyStream::new(responses),
            large: None,
            has_ended: false,
        }
    }

    fn first_piece(&mut self, (response, claim): Claimed<OperationsResponse>) -> Result<Bytes, Status> {
        let bytes = response.encoded_len();
        if bytes <= PIECE_BYTES {
            return Ok(attach(claim, prefixed(&response, 0)?));
        }
        self.large = Some(response.into_pieces(claim));
        prefixed(&(), bytes)
    }
}

impl<S: Source<Item = Claimed<OperationsResponse>>> Body for Frames<S> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        if let Some(piece) = self.large.as_mut().and_then(Iterator::next) {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        self.large = None;
        let response = ready!(self.responses.poll_next_unpin(cx));
        let status = match response.map(|response| self.first_piece(response?)) {
            Some(Ok(piece)) => return Poll::Ready(Some(Ok(Frame::data(piece)))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        self.has_ended = true;
        Poll::Ready(Some(trailers(&status)))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}
