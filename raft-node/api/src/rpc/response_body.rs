//! gRPC response bodies for unary and streaming RPCs. A large unary message is sent in pieces, which are encoded either
//! in advance or on demand.
//!
//! ```text
//!   one message     prefix, message | more pieces of a large one, as flow control allows | trailers
//!   a stream        prefix, message | further messages, as flow control allows ......... | trailers
//! ```

use super::{
    admission::{Account, Claim, Priority, attach},
    call::status_of,
    framing::PREFIX_BYTES,
    incremental_encoding::{Large, PIECE_BYTES},
    lazy_stream::{LazyStream, Source},
};
use bytes::{BufMut, Bytes, BytesMut};
use http_body::Frame;
use prost::Message;
use std::{
    pin::Pin,
    task::{self, Poll, ready},
    vec,
};
use tokio_stream::Stream;
use tonic::{
    Status,
    body::Body as AnyBody,
    codegen::{
        Body,
        http::{self, HeaderMap, HeaderName, HeaderValue},
    },
};

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const OK: HeaderValue = HeaderValue::from_static("0");

/// Size of the largest DATA frame that every client accepts. etcd sends a message up to this size in one frame.
const FRAME_BYTES: usize = 16 << 10;

/// An HTTP response on the client port.
pub(crate) type HttpResponse = http::Response<ResponseBody>;

/// The body of an [`HttpResponse`].
pub(crate) enum ResponseBody {
    Pieces(Pieces),
    Other(AnyBody),
}

impl ResponseBody {
    /// Returns the size of a single-message body, or 0 for any other body.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Pieces(pieces) => pieces.bytes as u64,
            Self::Other(_) => 0,
        }
    }
}

impl Default for ResponseBody {
    fn default() -> Self {
        Self::Other(AnyBody::default())
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.get_mut() {
            Self::Pieces(pieces) => Pin::new(pieces).poll_frame(cx),
            Self::Other(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Pieces(pieces) => pieces.is_end_stream(),
            Self::Other(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> http_body::SizeHint {
        match self {
            Self::Pieces(_) => http_body::SizeHint::default(),
            Self::Other(body) => body.size_hint(),
        }
    }
}

/// Pieces that are encoded lazily, as flow control allows.
pub(crate) type LazyPieces = Pin<Box<dyn Stream<Item = Result<Vec<Bytes>, Status>> + Send>>;

/// A body consisting of one message, sent in pieces, followed by the trailers.
pub(crate) struct Pieces {
    first: Option<Bytes>,
    others: vec::IntoIter<Bytes>,
    later: Option<LazyPieces>,
    /// Produces `later` a second time, for [`Self::fork`].
    later_again: Option<Box<dyn FnOnce() -> LazyPieces + Send>>,
    /// Total size of the message, including its prefix.
    bytes: usize,
    has_ended: bool,
}

impl Pieces {
    /// Returns the body for a message that is encoded and has its prefix.
    pub(crate) fn whole(message: Bytes) -> Self {
        Self {
            bytes: message.len(),
            first: Some(message),
            others: vec::IntoIter::default(),
            later: None,
            later_again: None,
            has_ended: false,
        }
    }

    /// Returns the body for a response that was built in memory, and keeps `claim` until it has been sent. A large
    /// response is encoded incrementally.
    pub(crate) fn built(response: impl Large, claim: Option<Claim>) -> Result<Self, Status> {
        let bytes = response.encoded_len();
        if bytes <= PIECE_BYTES {
            return Ok(Self::whole(attach(claim, prefixed(&response, 0)?)));
        }
        let pieces = response.into_pieces(claim).map(|piece| Ok(vec![piece]));
        Self::with_others(&(), Vec::new(), bytes, Some(Box::pin(tokio_stream::iter(pieces))))
    }

    /// Builds a message from three consecutive sections: `part`, which is encoded here; `others`, which are already
    /// encoded; and `later_bytes` bytes that `later` produces while the message is sent.
    pub(crate) fn with_others(
        part: &impl Message,
        others: Vec<Bytes>,
        later_bytes: usize,
        later: Option<LazyPieces>,
    ) -> Result<Self, Status> {
        let more = others.iter().map(Bytes::len).sum::<usize>() + later_bytes;
        let first = prefixed(part, more)?;
        if later.is_none() && first.len() + more <= FRAME_BYTES {
            let mut whole = BytesMut::with_capacity(first.len() + more);
            whole.extend([first].into_iter().chain(others));
            return Ok(Self::whole(whole.freeze()));
        }
        Ok(Self {
            bytes: first.len() + more,
            first: Some(first),
            others: others.into_iter(),
            later,
            later_again: None,
            has_ended: false,
        })
    }

    /// Lets [`Self::fork`] produce the lazy pieces a second time.
    pub(crate) fn allow_fork(&mut self, later_again: impl FnOnce() -> LazyPieces + Send + 'static) {
        self.later_again = Some(Box::new(later_again));
    }

    /// Returns a second body with the rest of the message, if that is allowed and no lazy piece has been polled.
    pub(crate) fn fork(&mut self) -> Option<Self> {
        let later = self.later_again.take()?();
        Some(Self {
            first: self.first.clone(),
            others: self.others.clone(),
            later: Some(later),
            later_again: None,
            bytes: self.bytes,
            has_ended: false,
        })
    }

    fn next_encoded(&mut self) -> Option<Bytes> {
        self.first.take().or_else(|| self.others.next())
    }
}

impl Body for Pieces {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        loop {
            if let Some(piece) = this.next_encoded() {
                return Poll::Ready(Some(Ok(Frame::data(piece))));
            }
            this.later_again = None;
            let Some(later) = &mut this.later else { break };
            match ready!(later.as_mut().poll_next(cx)) {
                Some(Ok(pieces)) => this.others = pieces.into_iter(),
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => this.later = None,
            }
        }
        if this.has_ended {
            return Poll::Ready(None);
        }
        this.has_ended = true;
        let mut trailers = HeaderMap::with_capacity(2);
        trailers.insert(GRPC_STATUS, OK);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}

/// A body that encodes each message of a stream on demand and ends with the status trailers.
struct Messages<S: Source, F> {
    source: LazyStream<S>,
    encode: F,
    has_ended: bool,
}

impl ResponseBody {
    /// Creates a streaming body from `source`.
    pub(crate) fn stream<S: Source<Item: Message>>(source: S) -> Self {
        Self::encoded_stream(source, |message| prefixed(&message, 0))
    }

    /// Creates a streaming body whose large messages are charged to `account`. It fails if there is no memory for one.
    pub(crate) fn charged_stream<S: Source<Item: Message>>(account: Account, source: S) -> Self {
        Self::encoded_stream(source, move |message| {
            let claim = account.try_hold(message.encoded_len(), Priority::High);
            Ok(attach(
                claim.map_err(|error| status_of(&error))?,
                prefixed(&message, 0)?,
            ))
        })
    }

    /// Creates a streaming body from `source`, whose items `encode` converts to messages with their prefix.
    pub(crate) fn encoded_stream<S: Source>(
        source: S,
        encode: impl Fn(S::Item) -> Result<Bytes, Status> + Send + Unpin + 'static,
    ) -> Self {
        Self::Other(AnyBody::new(Messages {
            source: LazyStream::new(source),
            encode,
            has_ended: false,
        }))
    }
}

impl<S: Source, F: Fn(S::Item) -> Result<Bytes, Status> + Unpin> Body for Messages<S, F> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let message = ready!(Pin::new(&mut self.source).poll_next(cx)).transpose();
        let status = match message.and_then(|message| message.map(&self.encode).transpose()) {
            Ok(Some(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
            Ok(None) => Status::ok(""),
            Err(status) => status,
        };
        self.has_ended = true;
        Poll::Ready(Some(trailers(&status)))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}

/// Returns the trailers frame that carries `status`.
pub(crate) fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

/// Encodes `part` with the gRPC prefix. The length in the prefix includes `more` bytes that are sent afterwards.
pub(crate) fn prefixed(part: &impl Message, more: usize) -> Result<Bytes, Status> {
    let length = part.encoded_len() + more;
    let Ok(prefix) = u32::try_from(length) else {
        let text = format!("Cannot return body with more than 4GB of data but got {length} bytes");
        return Err(Status::resource_exhausted(text));
    };
    let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + part.encoded_len());
    bytes.put_u8(0);
    bytes.put_u32(prefix);
    part.encode(&mut bytes).expect("the buffer grows as needed");
    Ok(bytes.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::etcdserverpb::PutRequest;

    #[test]
    fn response_sent_in_pieces_decodes_as_one_length_prefixed_grpc_message() {
        let part = PutRequest {
            key: "k".into(),
            ..PutRequest::default()
        };
        let others = PutRequest {
            value: "v".into(),
            lease: 7,
            ..PutRequest::default()
        };
        let others = vec![others.encode_to_vec().into()];
        let pieces = Pieces::with_others(&part, others, 0, None).expect("the message is small");
        let wire: Vec<u8> = pieces.first.into_iter().chain(pieces.others).flatten().collect();
        assert_eq!(wire[..PREFIX_BYTES], [0, 0, 0, 0, (wire.len() - PREFIX_BYTES) as u8]);
        let whole = PutRequest::decode(&wire[PREFIX_BYTES..]).expect("the pieces form a valid message");
        assert_eq!(
            (&whole.key[..], &whole.value[..], whole.lease),
            (&b"k"[..], &b"v"[..], 7)
        );
    }
}
