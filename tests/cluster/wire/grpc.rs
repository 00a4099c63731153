//! A gRPC client that names no library, and describes the HTTP/2 frames of a response.

use std::{sync::LazyLock, time::Duration};

use api::rpc::{Rpc, framing::PREFIX_BYTES, json::to_protobuf};
use bytes::{Buf as _, Bytes};
use h2::{Reason, RecvStream, client::Builder};
use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};
use serde_json::Value;
use testkit::rpc::block_on;
use tokio::{net::TcpStream, time::timeout};
use tonic::codegen::http::{self, HeaderMap};

use super::{
    script::Request,
    shape::{Shape, kinds},
};

const PATIENCE: Duration = Duration::from_secs(30);
/// The default of HTTP/2's maximum frame size.
const FRAME_BYTES: usize = 16 << 10;
/// A window that never cuts a frame.
const WINDOW_BYTES: u32 = 1 << 30;

static PROTOS: LazyLock<DescriptorPool> = LazyLock::new(|| DescriptorPool::decode(proto::DESCRIPTORS).unwrap());

/// A request as it is sent.
#[derive(Clone)]
pub struct Raw {
    pub method: &'static str,
    pub path: String,
    pub headers: Vec<(&'static str, String)>,
    pub body: Vec<u8>,
    /// Whether the client ends its stream after the body.
    pub ends: bool,
    /// The number of messages after which the client stops reading an endless response.
    pub messages_max: Option<usize>,
}

impl Raw {
    pub fn new(path: &str, body: Vec<u8>) -> Self {
        Self {
            method: "POST",
            path: path.to_owned(),
            headers: vec![("content-type", "application/grpc".into()), ("te", "trailers".into())],
            body,
            ends: true,
            messages_max: None,
        }
    }

    /// Sets a header.
    pub fn with(mut self, name: &'static str, value: &str) -> Self {
        self.headers.retain(|(other, _)| *other != name);
        self.headers.push((name, value.to_owned()));
        self
    }
}

pub fn prefixed(flag: u8, message: &[u8]) -> Vec<u8> {
    [&[flag], &(message.len() as u32).to_be_bytes()[..], message].concat()
}

/// Calls `rpc`. Returns the shape of the response, and its first message if it has one.
pub fn call(address: &str, rpc: Rpc, request: &Request) -> (Shape, Option<Value>) {
    let encode = |message: &Value| prefixed(0, &to_protobuf(rpc, message.to_string().as_bytes()).unwrap());
    let path = format!("/{}/{}", rpc.service(), rpc.method());
    let mut raw = Raw::new(&path, request.messages.iter().flat_map(encode).collect());
    raw.messages_max = request.responses_max;
    raw.ends = !rpc.has_request_stream() || request.responses_max.is_none();
    raw.headers.extend(request.token.clone().map(|token| ("token", token)));
    let (shape, messages) = send(address, raw);
    (shape, messages.into_iter().next().map(|message| to_json(rpc, message)))
}

fn to_json(rpc: Rpc, message: Bytes) -> Value {
    let service = PROTOS.get_service_by_name(rpc.service()).unwrap();
    let method = service.methods().find(|method| method.name() == rpc.method()).unwrap();
    let message = DynamicMessage::decode(method.output(), message).unwrap();
    let options = SerializeOptions::new().use_proto_field_name(true);
    message
        .serialize_with_options(serde_json::value::Serializer, &options)
        .unwrap()
}

/// Sends a request on a new connection. Returns the shape of the response, and its messages.
pub fn send(address: &str, raw: Raw) -> (Shape, Vec<Bytes>) {
    let path = raw.path.clone();
    let mut shape = Shape::new();
    let mut frames = Vec::new();
    let ended = block_on(async { timeout(PATIENCE, exchange(address, raw, &mut shape, &mut frames)).await });
    match ended {
        Ok(Ok(())) => {}
        // A server sends this if its response has overtaken the end of the request.
        Ok(Err(error)) if error.reason() == Some(Reason::NO_ERROR) => {}
        Ok(Err(error)) => drop(shape.insert("reset".into(), format!("{:?}", error.reason().expect(&path)))),
        Err(_) => drop(shape.insert("end".into(), "none in time".into())),
    }
    let messages = messages_of(&frames);
    if shape
        .get("header content-type")
        .is_some_and(|kind| kind.starts_with("application/grpc"))
    {
        shape.insert("frames".into(), describe_frames(&frames, &messages));
    }
    (shape, messages)
}

async fn exchange(address: &str, raw: Raw, shape: &mut Shape, frames: &mut Vec<Bytes>) -> Result<(), h2::Error> {
    let socket = TcpStream::connect(address).await.unwrap();
    socket.set_nodelay(true).unwrap();
    let mut builder = Builder::new();
    builder.initial_window_size(WINDOW_BYTES);
    builder.initial_connection_window_size(WINDOW_BYTES);
    let (mut client, connection) = builder.handshake::<_, Bytes>(socket).await?;
    // The task ends when the client and its stream are dropped.
    tokio::spawn(connection);

    let uri = format!("http://{address}{}", raw.path);
    let mut head = http::Request::builder().method(raw.method).uri(uri);
    for (name, value) in &raw.headers {
        head = head.header(*name, value);
    }
    let (response, mut requests) = client.send_request(head.body(()).unwrap(), false)?;
    // The server may already have refused the request.
    drop(requests.send_data(raw.body.into(), raw.ends));

    let (head, body) = response.await?.into_parts();
    shape.insert("status".into(), head.status.as_str().into());
    describe_fields(shape, "header", &head.headers);
    if let Some(trailers) = read_body(body, raw.messages_max, frames).await? {
        describe_fields(shape, "trailer", &trailers);
    }
    Ok(())
}

/// Reads the DATA frames of a response, and returns its trailers.
async fn read_body(
    mut body: RecvStream,
    messages_max: Option<usize>,
    frames: &mut Vec<Bytes>,
) -> Result<Option<HeaderMap>, h2::Error> {
    while let Some(frame) = body.data().await {
        frames.push(frame?);
        if messages_max.is_some_and(|count| messages_of(frames).len() >= count) {
            return Ok(None);
        }
    }
    body.trailers().await
}

fn describe_fields(shape: &mut Shape, section: &str, fields: &HeaderMap) {
    for (name, value) in fields {
        let value = if name == "date" {
            "a date"
        } else {
            value.to_str().unwrap()
        };
        shape.insert(format!("{section} {name}"), value.to_owned());
        // One list spans both sections, so that a success has the same order as an error without a body.
        let order = shape.entry("field order".into()).or_default();
        if !order.is_empty() {
            order.push(' ');
        }
        order.push_str(name.as_str());
    }
}

/// Returns the complete messages in `frames`.
fn messages_of(frames: &[Bytes]) -> Vec<Bytes> {
    let mut rest = Bytes::from(frames.concat());
    let mut messages = Vec::new();
    while let Some(length) = rest.get(1..PREFIX_BYTES).map(|mut length| length.get_u32() as usize)
        && rest.len() >= PREFIX_BYTES + length
    {
        messages.push(rest.split_to(PREFIX_BYTES + length).slice(PREFIX_BYTES..));
    }
    messages
}

/// Describes how `messages` are divided among `frames`.
fn describe_frames(frames: &[Bytes], messages: &[Bytes]) -> String {
    let mut frame_ends = vec![0];
    for frame in frames {
        frame_ends.push(frame_ends[frame_ends.len() - 1] + frame.len());
    }
    let mut start = 0;
    let described = messages.iter().map(|message| {
        let (from, to) = (start, start + PREFIX_BYTES + message.len());
        start = to;
        let cuts = frame_ends.iter().copied().filter(|end| from < *end && *end < to);
        let full_frames = (from..to).step_by(FRAME_BYTES).skip(1);
        if !frame_ends.contains(&from) || !frame_ends.contains(&to) {
            "message shares a frame"
        } else if cuts.eq(full_frames) {
            "message in the fewest frames"
        } else if to - from <= FRAME_BYTES {
            "small message in several frames"
        } else {
            "large message in uneven frames"
        }
    });
    let empty = frames.iter().any(Bytes::is_empty).then_some("empty frame");
    kinds(described.chain(empty))
}
