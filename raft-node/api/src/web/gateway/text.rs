//! The JSON text of a response, in pieces. A small message is one piece.
//!
//! Over HTTP/1.1, each message is one chunk however many pieces it has, as in etcd. Perl's `Net::Etcd` and OpenStack's
//! `etcd3gw` parse each chunk by itself. A `Content-Length` would not do, because `Net::Etcd` then parses each read.
//!
//! A chunk starts with its size, so a large message is translated twice, and its text is never in memory:
//!
//! ```text
//!   a range in key order   is read from the store once for each pass
//!   any other message      is kept as protobuf between the passes
//! ```

use std::{collections::VecDeque, future::poll_fn, pin::Pin};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use tokio::{task::yield_now, time::Instant};
use tonic::{Code, Status};

use super::{
    before, error_line,
    translator::{Pause, Translator},
};
use crate::{
    limits::{GATEWAY_INLINE_BYTES, RESPONSE_STEP_TIMEOUT},
    rpc::{
        admission::{Account, Kind, Priority, attach},
        call::status_of,
        lazy_stream::Source,
        response_body::ResponseBody,
        table::Rpc,
    },
};

/// The way in which the pieces of a response are delimited.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Delimiting {
    /// The pieces contain the framing of one HTTP/1.1 chunk per message.
    Chunks,
    /// The pieces contain only the text.
    Plain,
}

/// Reads a gRPC response as JSON text.
pub(super) struct Text {
    body: ResponseBody,
    /// The parts of `body` that have been measured, but not translated for the client yet.
    measured: VecDeque<Bytes>,
    translator: Translator,
    account: Account,
    is_stream: bool,
    delimiting: Delimiting,
    deadline: Option<Instant>,
    /// The first piece, which was read ahead to determine the HTTP status.
    first: Option<Piece>,
    has_ended: bool,
}

/// A part of a message's text.
struct Piece {
    json: Vec<u8>,
    /// The size of the whole text, if this piece starts a chunk.
    message_bytes: Option<usize>,
    is_last: bool,
}

impl Piece {
    fn whole(json: Vec<u8>) -> Self {
        Self {
            message_bytes: Some(json.len()),
            json,
            is_last: true,
        }
    }
}

impl Source for Text {
    type Item = Bytes;

    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        let read = match self.first.take() {
            Some(first) => Ok(Some(first)),
            None => before(self.deadline, self.read()).await,
        };
        let piece = match read {
            Ok(piece) => piece?,
            Err(status) if self.translator.is_inside_message() => return Some(Err(status)),
            Err(status) => {
                self.has_ended = true;
                self.deadline = None;
                Piece::whole(error_line(&status).into())
            }
        };
        Some(Ok(self.delimited(piece)))
    }
}

impl Text {
    pub fn new(
        rpc: Rpc,
        body: ResponseBody,
        account: Account,
        delimiting: Delimiting,
        deadline: Option<Instant>,
    ) -> Self {
        Self {
            body,
            measured: VecDeque::new(),
            translator: Translator::new(rpc),
            account,
            is_stream: rpc.has_response_stream(),
            delimiting,
            // A unary response that has begun has no place for an error.
            deadline: deadline.filter(|_| rpc.has_response_stream()),
            first: None,
            has_ended: false,
        }
    }

    /// Reads the first piece ahead. As in etcd, a stream that fails before its first message gets an HTTP error status.
    pub async fn start(&mut self) -> Result<(), Status> {
        self.first = self.read().await?;
        if self.first.is_none() && !self.is_stream {
            return Err(Status::internal("the RPC ended without a response"));
        }
        Ok(())
    }

    /// Returns the text of a started unary response, if it is one piece of at most `bytes_max`.
    pub fn take_whole(&mut self, bytes_max: usize) -> Option<Bytes> {
        let whole = self
            .first
            .take_if(|first| self.has_ended && first.json.len() <= bytes_max)?;
        Some(self.account.hold(whole.json.into()))
    }

    /// Returns the next piece, or `None` at the end of the response.
    async fn read(&mut self) -> Result<Option<Piece>, Status> {
        let is_first = !self.translator.is_inside_message();
        let mut message_bytes = None;
        if !is_first {
            // Let the thread's other connections run between the pieces of a large message.
            yield_now().await;
        } else if self.delimiting == Delimiting::Chunks {
            message_bytes = self.measure().await?;
        }
        let mut json = Vec::new();
        while !self.has_ended {
            let pause = self.translator.translate(&mut json)?;
            if pause == Pause::Input {
                self.feed().await?;
                continue;
            }
            let is_last = pause == Pause::MessageEnd;
            self.has_ended = is_last && !self.is_stream;
            if is_first && is_last {
                return Ok(Some(Piece::whole(json)));
            }
            return Ok(Some(Piece {
                json,
                message_bytes,
                is_last,
            }));
        }
        Ok(None)
    }

    /// Passes the next part of the body to the translator, or notes the end of the body.
    async fn feed(&mut self) -> Result<(), Status> {
        let data = match self.measured.pop_front() {
            Some(data) => Some(data),
            None => next_data(&mut self.body).await?,
        };
        match data {
            Some(data) => self.translator.push(data),
            None => self.has_ended = true,
        }
        Ok(())
    }

    /// Waits for the next message, and returns the size of its text if that may have several pieces.
    async fn measure(&mut self) -> Result<Option<usize>, Status> {
        while !self.has_ended && self.translator.announced_bytes().is_none() {
            self.feed().await?;
        }
        let announced = self.translator.announced_bytes();
        let Some(protobuf_bytes) = announced.filter(|bytes| !self.has_ended && *bytes > GATEWAY_INLINE_BYTES) else {
            return Ok(None);
        };
        let _preparation = self.account.prepare();
        // A unary response has claimed its memory, but a watch copies its events only as they are read.
        let mut claim = self.account.claim(Kind::Responses);
        if self.is_stream {
            let deadline = Instant::now() + RESPONSE_STEP_TIMEOUT;
            let grown = claim.grow(protobuf_bytes, Priority::High, deadline).await;
            grown.map_err(|error| status_of(&error))?;
        }
        let text_bytes = self.count_text().await?;
        if self.is_stream
            && let Some(last) = self.measured.pop_back()
        {
            self.measured.push_back(attach(claim.finish(protobuf_bytes), last));
        }
        Ok(Some(text_bytes))
    }

    /// Translates the next message without keeping its text, and returns the size of that.
    async fn count_text(&mut self) -> Result<usize, Status> {
        let mut fork = match &mut self.body {
            ResponseBody::Pieces(pieces) => pieces.fork().map(ResponseBody::Pieces),
            ResponseBody::Other(_) => None,
        };
        let mut translator = self.translator.clone();
        let mut json = Vec::new();
        let mut bytes = 0;
        loop {
            match translator.translate(&mut json)? {
                Pause::MessageEnd => return Ok(bytes + json.len()),
                Pause::Output => {
                    bytes += json.len();
                    json.clear();
                    yield_now().await;
                }
                Pause::Input => {
                    let data = next_data(fork.as_mut().unwrap_or(&mut self.body)).await?;
                    let data = data.ok_or_else(|| Status::internal("the RPC ended inside a message"))?;
                    if fork.is_none() {
                        self.measured.push_back(data.clone());
                    }
                    translator.push(data);
                }
            }
        }
    }

    /// Returns the bytes to send for `piece`.
    fn delimited(&self, piece: Piece) -> Bytes {
        let mut bytes = piece.json;
        if self.delimiting == Delimiting::Chunks {
            let start = piece.message_bytes.map(|size| format!("{size:x}\r\n"));
            let end = if piece.is_last { "\r\n" } else { "" };
            bytes = [start.unwrap_or_default().as_bytes(), &bytes, end.as_bytes()].concat();
        }
        self.account.hold(bytes.into())
    }
}

/// Returns the next data of a gRPC body, or `None` after its last message. Fails with the status of a failed RPC.
async fn next_data(body: &mut ResponseBody) -> Result<Option<Bytes>, Status> {
    let frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await.transpose()?;
    match frame.map(Frame::into_data) {
        Some(Ok(data)) => Ok(Some(data)),
        Some(Err(frame)) => match frame.trailers_ref().and_then(Status::from_header_map) {
            Some(status) if status.code() != Code::Ok => Err(status),
            _ => Ok(None),
        },
        None => Ok(None),
    }
}
