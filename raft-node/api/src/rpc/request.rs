//! Reads the messages and metadata of an incoming gRPC request.
//!
//! Uncompressed unary requests bypass tonic, which copies through 8 KiB buffers. That copying costs as much CPU as
//! serving the request. Compressed requests go through tonic.

use super::{
    call::{Call, Context},
    grpc_go_errors, metadata_keys,
    request_budget::{IN_PROGRESS, Reservation},
    table::Rpc,
};
use crate::{
    limits::{DISCARD_TIMEOUT, SMALL_REQUEST_BYTES_MAX, UPLOAD_PROGRESS_INTERVAL},
    member::Member,
};
use bytes::{Buf, Bytes, BytesMut};
use http_body::Frame;
use hyper::body::Incoming;
use prost::Message;
use proto::codec::FittingBuffers;
use std::{
    future::poll_fn,
    pin::Pin,
    task::{self, Poll},
};
use tokio::time::{sleep, timeout};
use tonic::{
    Status, Streaming,
    body::Body as AnyBody,
    codec::{Codec as _, CompressionEncoding, DecodeBuf, Decoder},
    codegen::{
        Body, StdError as BoxError,
        http::{self, HeaderMap, HeaderValue},
    },
    metadata::{MetadataMap, MetadataValue},
};

/// Size of the gRPC message prefix: a 1-byte compression flag and a 4-byte length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// A request without its body: the RPC, its metadata and its context.
pub(crate) struct Head<M> {
    pub context: Context<M>,
    pub metadata: MetadataMap,
    rpc: Rpc,
}

impl<M: Member> Head<M> {
    /// Counts the call and runs the admission checks.
    pub async fn begin(&self) -> Result<Call<'_, M>, Status> {
        self.context.begin(self.rpc, &self.metadata).await
    }

    fn reservation(&self) -> Reservation {
        IN_PROGRESS.reservation(self.context.member.limits().memory.request_bytes())
    }

    /// Counts a request that the memory budget rejected as a failed call, and returns its status.
    fn rejected(&self, error: &proto::Error) -> Status {
        let status = self.context.status(error);
        let (mut tracker, _) = self.context.counters.start(self.rpc, &self.metadata);
        tracker.end(status.code());
        status
    }
}

/// The source of the request messages: a gRPC client or the JSON gateway.
enum RequestBody {
    Wire(Incoming),
    Gateway(AnyBody),
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.get_mut() {
            Self::Wire(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Gateway(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
        }
    }
}

impl RequestBody {
    /// Returns the next chunk, or `None` at the end of the request. Trailers are ignored. This method is cancel safe.
    async fn data(&mut self) -> Result<Option<Bytes>, Status> {
        let frame = poll_fn(|cx| Pin::new(&mut *self).poll_frame(cx)).await;
        let frame = frame.transpose().map_err(Status::from_error)?;
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }
}

/// A client request whose body has not been read yet.
pub(crate) struct Request<M> {
    head: Head<M>,
    body: RequestBody,
    /// Maximum size of one message.
    bytes_max: usize,
}

impl<M: Member> Request<M> {
    /// Wraps a request from a gRPC client.
    pub fn new(rpc: Rpc, context: Context<M>, request: http::Request<Incoming>, bytes_max: usize) -> Self {
        let (parts, body) = request.into_parts();
        let metadata = MetadataMap::from_headers(parts.headers);
        Self::from_parts(Head { context, metadata, rpc }, RequestBody::Wire(body), bytes_max)
    }

    /// Wraps a request that the JSON gateway has converted to gRPC.
    pub fn translated(
        rpc: Rpc,
        context: Context<M>,
        metadata: MetadataMap,
        messages: AnyBody,
        bytes_max: usize,
    ) -> Self {
        Self::from_parts(
            Head { context, metadata, rpc },
            RequestBody::Gateway(messages),
            bytes_max,
        )
    }

    fn from_parts(head: Head<M>, body: RequestBody, bytes_max: usize) -> Self {
        Self { head, body, bytes_max }
    }

    /// Reads the only message of a unary or server-streaming request.
    pub async fn message(self) -> Result<(Head<M>, Bytes), Status> {
        let (mut message, reservation) = match compression(self.head.metadata.as_ref())? {
            None => message(&self.head, self.body, self.bytes_max).await?,
            encoding => {
                let mut messages = Streaming::new_request(Raw, self.body, encoding, Some(self.bytes_max));
                let message = messages.message().await.map_err(grpc_go_errors::grpc_go_status)?;
                let message = message.ok_or_else(missing)?;
                let mut reservation = (message.len() > SMALL_REQUEST_BYTES_MAX).then(|| self.head.reservation());
                if let Some(reservation) = &mut reservation {
                    reservation
                        .grow(message.len())
                        .map_err(|error| self.head.rejected(&error))?;
                }
                (message, reservation)
            }
        };
        if let Some(usage_record) = &self.head.context.usage_record {
            usage_record.set_request(self.head.rpc, &message);
        }
        if let Some(reservation) = reservation {
            message = reservation.attach(message);
        }
        Ok((self.head, message))
    }

    /// Returns the decoded message stream of a client-streaming request.
    pub fn messages<Q: Message + Default + Send + 'static>(self) -> Result<(Head<M>, Streaming<Q>), Status> {
        let encoding = compression(self.head.metadata.as_ref())?;
        let decoder = FittingBuffers::<Q, Q>::default().decoder();
        let messages = Streaming::new_request(decoder, self.body, encoding, Some(self.bytes_max));
        Ok((self.head, messages))
    }
}

/// A decoder that returns the message bytes unchanged.
pub(crate) struct Raw;

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// Returns the request's compression encoding. The supported encodings and the error message match tonic's.
fn compression(headers: &HeaderMap) -> Result<Option<CompressionEncoding>, Status> {
    let encoding = match headers.get(&metadata_keys::ENCODING).map(HeaderValue::as_bytes) {
        None | Some(b"identity") => return Ok(None),
        Some(b"gzip") => return Ok(Some(CompressionEncoding::Gzip)),
        Some(other) => String::from_utf8_lossy(other),
    };
    let mut status = Status::unimplemented(format!("Content is compressed with `{encoding}` which isn't supported"));
    status
        .metadata_mut()
        .insert("grpc-accept-encoding", MetadataValue::from_static("gzip,identity"));
    Err(status)
}

/// Decodes a protobuf message.
pub(crate) fn decoded<R: Message + Default>(message: Bytes) -> Result<R, Status> {
    R::decode(message).map_err(|error| Status::internal(error.to_string()))
}

/// Reads a single uncompressed message. A message that arrives in one frame, as almost all do, is returned without
/// copying.
async fn message<M: Member>(
    head: &Head<M>,
    mut body: RequestBody,
    bytes_max: usize,
) -> Result<(Bytes, Option<Reservation>), Status> {
    let mut reservation: Option<Reservation> = None;
    let mut next_check = None;
    let mut read = Bytes::new();
    let mut more = BytesMut::new();
    loop {
        let data = match &mut reservation {
            None => body.data().await?,
            Some(upload) => {
                // The timer is boxed to keep the future of a small request small.
                let check = next_check.get_or_insert_with(|| Box::pin(sleep(UPLOAD_PROGRESS_INTERVAL)));
                tokio::select! {
                    biased;
                    data = body.data() => data?,
                    () = check => {
                        upload.check_progress().map_err(|error| head.rejected(&error))?;
                        next_check = None;
                        continue;
                    }
                }
            }
        };
        let Some(data) = data else { break };
        let received = read.len() + more.len();
        if received == 0 {
            read = data;
        } else if !data.is_empty() {
            if more.is_empty() {
                // Reserve the exact message size. A value stored from this request keeps the whole buffer alive, so
                // spare capacity would waste memory.
                more.reserve(check_prefix(&read, bytes_max)?);
            }
            more.extend_from_slice(&std::mem::take(&mut read));
            more.extend_from_slice(&data);
        }
        let begun = if more.is_empty() { &read[..] } else { &more[..] };
        let bytes = check_prefix(begun, bytes_max)?;
        // Bytes after the message are ignored, so they must not accumulate.
        more.truncate(bytes);
        let added = (read.len() + more.len()).saturating_sub(received);
        if bytes > SMALL_REQUEST_BYTES_MAX
            && added > 0
            && let Err(error) = reservation.get_or_insert_with(|| head.reservation()).grow(added)
        {
            drop((read, more, reservation));
            Box::pin(discard(body)).await;
            return Err(head.rejected(&error));
        }
    }
    let mut read = if more.is_empty() { read } else { more.freeze() };
    if read.is_empty() {
        return Err(missing());
    }
    let length = (read.len() >= PREFIX_BYTES).then(|| {
        read.advance(1);
        read.get_u32() as usize
    });
    match length {
        Some(length) if length <= read.len() => Ok((read.split_to(length), reservation)),
        _ => Err(Status::internal("Unexpected EOF decoding stream.")),
    }
}

/// Reads and drops the rest of a rejected request. An earlier response would reset the stream, and `h2` closes a
/// connection on which many frames arrive for reset streams. Clients may also report the reset instead of the status.
async fn discard(mut body: RequestBody) {
    let frames = async { while let Ok(Some(_)) = body.data().await {} };
    // The request is rejected either way.
    let _ = timeout(DISCARD_TIMEOUT, frames).await;
}

/// Validates the message prefix before more of the body is read. Returns the message size including the prefix.
fn check_prefix(mut begun: &[u8], bytes_max: usize) -> Result<usize, Status> {
    if begun.len() < PREFIX_BYTES {
        return Ok(PREFIX_BYTES);
    }
    match begun.get_u8() {
        0 => {}
        1 => {
            return Err(Status::internal(
                "protocol error: received message with compressed-flag but no grpc-encoding was specified",
            ));
        }
        flag => {
            return Err(Status::internal(format!(
                "protocol error: received message with invalid compression flag: {flag} (valid flags are 0 and 1), \
                 while sending request"
            )));
        }
    }
    let length = begun.get_u32() as usize;
    if length > bytes_max {
        return Err(grpc_go_errors::larger_than_max(length, bytes_max));
    }
    Ok(PREFIX_BYTES + length)
}

fn missing() -> Status {
    Status::internal("Missing request message.")
}
