//! An incoming request: its metadata, and its messages.
//!
//! A small gRPC message that arrives in one frame, as almost all do, is passed on without a copy or a claim. For any
//! other unary request, the client is authenticated before `message_reader` buffers anything.

use std::{future::poll_fn, marker::PhantomData, sync::Arc, task::Poll};

use bytes::{Buf, Bytes};
use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use prost::Message;
use tonic::{Code, Status, body::Body as AnyBody, codegen::http, metadata::MetadataMap};

use super::{
    call::{Call, Context, Envelope, status_of},
    decoded_size::decoded_bytes,
    framing::Framing,
    message_reader::{Failure, Input, MessageReader, RequestBody},
    metadata::{client_timeout, token_of},
    metadata_keys,
    table::Rpc,
};
use crate::{
    lifecycle::{
        library::Library,
        steering::{Opening, Steering},
    },
    limits::{PARTIAL_REQUEST_BYTES_MAX, SMALL_REQUEST_BYTES_MAX},
    member::Member,
    services::validate::is_local,
    transport::incoming::Incoming,
};

/// A request without its body: the RPC, its metadata and its context.
pub(crate) struct Head<M> {
    pub context: Context<M>,
    pub metadata: MetadataMap,
    pub rpc: Rpc,
    /// See [`Envelope::message`].
    message: Bytes,
}

impl<M: Member> Head<M> {
    pub fn new(rpc: Rpc, context: Context<M>, metadata: MetadataMap) -> Self {
        Self {
            context,
            metadata,
            rpc,
            message: Bytes::new(),
        }
    }

    /// Counts the call and runs the admission checks.
    pub async fn begin(&self) -> Result<Call<'_, M>, Status> {
        self.context.begin(self.envelope()).await
    }

    fn envelope(&self) -> Envelope<'_> {
        Envelope {
            rpc: self.rpc,
            metadata: &self.metadata,
            message: &self.message,
        }
    }

    /// Returns the connection's steering, if it has a say on this request.
    fn steering(&self) -> Option<&Steering> {
        let steering = self.context.steering.as_deref()?;
        let must_screen = steering.must_screen(self.context.library);
        (must_screen && !self.rpc.is_about_one_member()).then_some(steering)
    }

    /// Lets `steering` refuse the request. Its body starts with `bytes`, which hold all of `message` if that is known.
    async fn screen(&self, steering: &Steering, bytes: &[u8], message: Option<&[u8]>) -> Result<(), Status> {
        let opening = Opening {
            library: self.context.library,
            rpc: self.rpc,
            timeout: client_timeout(&self.metadata),
            bytes,
            is_local: message.is_some_and(|message| is_local(self.rpc, message)),
        };
        let screened = steering.screen(&*self.context.member, opening).await;
        screened.inspect_err(|status| self.count_refusal(status))
    }

    fn with_message(mut self, message: Bytes) -> (Self, Bytes) {
        if self.context.member.audit_log().is_some() {
            self.message = message.clone();
        }
        if let Some(usage_record) = &self.context.usage_record {
            usage_record.set_request(self.rpc, &message);
        }
        (self, message)
    }

    fn count_refusal(&self, status: &Status) {
        let (mut tracker, _) = self.context.counters.start(self.rpc, &self.metadata);
        tracker.end(status.code());
    }

    /// Authenticates the client, and then reads the request's only message.
    async fn admit(&self, input: Input) -> Result<Bytes, Status> {
        let read = match self.context.authenticate(self.rpc, &self.metadata).await {
            Ok(principal) => self.reader(input, &principal.name).only().await,
            Err(error) => {
                input.discard().await;
                Err(Failure::Refused(error))
            }
        };
        match read {
            Ok(message) => Ok(message),
            Err(Failure::Invalid(status)) => Err(status),
            Err(Failure::Refused(error)) => Err(self.context.start(self.envelope()).refuse(&error).await),
        }
    }

    fn reader(&self, input: Input, user: &Bytes) -> MessageReader<M> {
        let member = Arc::clone(&self.context.member);
        // One revision of the followed cluster can have any number of events.
        let decoded_bytes_max = if self.rpc == Rpc::Follow && member.view().membership().follows {
            usize::MAX
        } else {
            self.context.memory.decoded_bytes_max()
        };
        MessageReader::new(member, self.rpc, input, &self.context.account(user), decoded_bytes_max)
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
    pub fn new(rpc: Rpc, mut context: Context<M>, request: http::Request<Incoming>, bytes_max: usize) -> Self {
        let (parts, body) = request.into_parts();
        if context.steering.is_some() {
            context.library = Library::of(&parts.headers);
        }
        let metadata = MetadataMap::from_headers(parts.headers);
        Self {
            head: Head::new(rpc, context, metadata),
            body: RequestBody::Grpc(body),
            bytes_max,
        }
    }

    /// Wraps a request whose body consists of JSON objects.
    pub fn json(rpc: Rpc, context: Context<M>, metadata: MetadataMap, body: AnyBody, bytes_max: usize) -> Self {
        Self {
            head: Head::new(rpc, context, metadata),
            body: RequestBody::Json(body),
            bytes_max,
        }
    }

    /// Reads the only message of a unary or server-streaming request.
    pub async fn message(mut self) -> Result<(Head<M>, Bytes), Status> {
        let mut unread = Bytes::new();
        let mut small = None;
        if let RequestBody::Grpc(_) = self.body {
            let mut framing = self.framing()?;
            unread = poll_fn(|cx| self.body.poll_data(cx)).await?.unwrap_or_default();
            let scanned = framing.scan(&unread, self.bytes_max)?;
            let is_small = scanned.is_complete
                && !framing.is_compressed()
                && scanned.payload.end == unread.len()
                && scanned.payload.len() <= SMALL_REQUEST_BYTES_MAX
                && decoded_bytes(self.head.rpc, &unread[scanned.payload.clone()]) <= SMALL_REQUEST_BYTES_MAX;
            small = is_small.then_some(scanned.payload.start);
            if let Some(steering) = self.head.steering() {
                let message = small.map(|start| &unread[start..]);
                if let Err(refusal) = Box::pin(self.head.screen(steering, &unread, message)).await {
                    Box::pin(self.input(unread)?.1.discard()).await;
                    return Err(refusal);
                }
            }
        }
        let may_wait = unread.len() <= PARTIAL_REQUEST_BYTES_MAX;
        let message = match small {
            Some(start) if self.has_ended(may_wait).await? => {
                unread.advance(start);
                unread
            }
            _ => {
                let (head, input) = self.input(unread)?;
                // The future is boxed to keep that of a small request small.
                let message = Box::pin(head.admit(input)).await?;
                return Ok(head.with_message(message));
            }
        };
        Ok(self.head.with_message(message))
    }

    /// Splits the request. `unread` is the part of the body that has already been received.
    fn input(self, unread: Bytes) -> Result<(Head<M>, Input), Status> {
        let input = Input {
            framing: self.framing()?,
            body: self.body,
            unread,
            bytes_max: self.bytes_max,
        };
        Ok((self.head, input))
    }

    /// Returns the messages of a client-streaming request.
    pub async fn messages<Q>(self) -> Result<(Head<M>, Messages<Q>), Status> {
        let is_grpc = matches!(self.body, RequestBody::Grpc(_));
        let (head, input) = self.input(Bytes::new())?;
        if let Some(steering) = is_grpc.then(|| head.steering()).flatten() {
            Box::pin(head.screen(steering, &[], None)).await?;
        }
        // The handler decides whether the stream needs credentials. Here they only select the account.
        let principal = head.context.principal(token_of(&head.metadata));
        let reader = Box::new(head.reader(input, &principal.unwrap_or_default().name));
        let messages = stream::try_unfold(reader, |mut reader| async move {
            Ok(reader.next().await?.map(|message| (message, reader)))
        });
        Ok((head, Messages(messages.fuse().boxed(), PhantomData)))
    }

    /// Drops what follows the message. Returns `false` if that would have to wait, but may not.
    async fn has_ended(&mut self, may_wait: bool) -> Result<bool, Status> {
        match poll_fn(|cx| Poll::Ready(self.body.poll_end(cx))).await {
            Poll::Ready(ended) => ended.map(|()| true),
            Poll::Pending if may_wait => Box::pin(self.body.skip_rest()).await.map(|()| true),
            Poll::Pending => Ok(false),
        }
    }

    /// Returns a scanner for the body. The supported encodings and the error message match gRPC-Go's.
    fn framing(&self) -> Result<Framing, Status> {
        if let RequestBody::Json(_) = self.body {
            return Ok(Framing::json());
        }
        let encoding = self.head.metadata.as_ref().get(&metadata_keys::ENCODING);
        match encoding {
            Some(name) if name == "gzip" => Ok(Framing::grpc(true)),
            Some(name) if name != "identity" => Err(Status::unimplemented(format!(
                "grpc: Decompressor is not installed for grpc-encoding {name:?}"
            ))),
            _ => Ok(Framing::grpc(false)),
        }
    }
}

/// The request messages of a stream.
pub struct Messages<Q>(BoxStream<'static, Result<Bytes, Failure>>, PhantomData<fn() -> Q>);

impl<Q: Message + Default> Messages<Q> {
    /// Returns the next message, or `None` once the client has half-closed the stream. This method is cancel safe.
    pub async fn message(&mut self) -> Result<Option<Q>, Status> {
        match self.0.next().await {
            None => Ok(None),
            Some(Ok(message)) => decoded(message).map(Some),
            // As in tonic, a client that cancels its stream has merely ended it.
            Some(Err(Failure::Invalid(status))) if status.code() == Code::Cancelled => Ok(None),
            Some(Err(Failure::Invalid(status))) => Err(status),
            Some(Err(Failure::Refused(error))) => Err(status_of(&error)),
        }
    }
}

/// Decodes a protobuf message.
pub(crate) fn decoded<R: Message + Default>(message: Bytes) -> Result<R, Status> {
    R::decode(message).map_err(|error| Status::internal(error.to_string()))
}
