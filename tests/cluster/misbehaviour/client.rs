//! An HTTP/2 client for gRPC, JSON and plain pages that can stop sending or reading in the middle of a request.

use std::sync::LazyLock;

use api::rpc::Rpc;
use bytes::Bytes;
use h2::{
    SendStream,
    client::{ResponseFuture, SendRequest},
};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage};
use serde_json::Value;
use tokio::{net::TcpStream, task::JoinSet, time::timeout};
use tonic::{Code, Status, codegen::http};

use super::WITHIN;

/// The size that an unfinished upload announces, and the part of it that is sent.
const UPLOAD_BYTES: (u32, usize) = (1_500_000, 1_000_000);

static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| DescriptorPool::decode(proto::DESCRIPTORS).unwrap());

/// A path on the client port.
#[derive(Clone, Copy)]
pub enum Route {
    Grpc(Rpc),
    Gateway(Rpc, &'static str),
    Console(Rpc),
    Page(&'static str),
}

impl Route {
    pub fn rpc(&self) -> Option<Rpc> {
        match *self {
            Self::Grpc(rpc) | Self::Gateway(rpc, _) | Self::Console(rpc) => Some(rpc),
            Self::Page(_) => None,
        }
    }

    pub fn path(&self) -> String {
        match *self {
            Self::Grpc(rpc) => format!("/{}/{}", rpc.service(), rpc.method()),
            Self::Gateway(_, path) => format!("/v3/{path}"),
            Self::Console(rpc) => format!("/console/rpc{}", Self::Grpc(rpc).path()),
            Self::Page(path) => path.to_owned(),
        }
    }

    /// Returns a request body that holds `message`, `repeats` times.
    pub fn encode(&self, message: &Value, repeats: usize) -> Bytes {
        let Some(rpc) = self.rpc() else { return Bytes::new() };
        let Self::Grpc(_) = self else {
            return message.to_string().repeat(repeats).into();
        };
        let service = DESCRIPTORS.get_service_by_name(rpc.service()).unwrap();
        let method = service.methods().find(|method| method.name() == rpc.method()).unwrap();
        let message = DynamicMessage::deserialize(method.input(), message);
        let message = message
            .unwrap_or_else(|error| panic!("{rpc:?}: {error}"))
            .encode_to_vec();
        let frame = [&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat();
        frame.repeat(repeats).into()
    }

    /// Returns the start of a large request.
    pub fn unfinished_upload(&self) -> Bytes {
        let start = match self {
            Self::Grpc(_) => [&[0], &UPLOAD_BYTES.0.to_be_bytes()[..]].concat(),
            _ => br#"{"key":""#.to_vec(),
        };
        [start, vec![b'A'; UPLOAD_BYTES.1]].concat().into()
    }
}

/// A request that can be sent many times.
pub struct Request {
    route: Route,
    pub body: Bytes,
    /// Bytes after which an endless response counts as read.
    pub stream_bytes: usize,
    token: String,
}

impl Request {
    pub fn new(route: &Route, body: Bytes, token: &str) -> Self {
        let (route, token) = (*route, token.to_owned());
        Self {
            route,
            body,
            stream_bytes: 1,
            token,
        }
    }

    fn head(&self) -> http::Request<()> {
        let head = http::Request::builder().uri(format!("http://localhost{}", self.route.path()));
        let head = match self.route {
            Route::Grpc(_) => head.method("POST").header("content-type", "application/grpc"),
            Route::Gateway(..) | Route::Console(_) => head.method("POST").header("x-dipper-console", "1"),
            Route::Page(_) => head,
        };
        // The deadline allows for a loaded machine.
        let mut head = head.header("grpc-timeout", "50S");
        if !self.token.is_empty() {
            head = head.header("authorization", &self.token);
        }
        head.body(()).unwrap()
    }
}

/// A connection, which is closed on drop.
pub struct Connection {
    requests: SendRequest<Bytes>,
    _task: JoinSet<Result<(), h2::Error>>,
}

impl Connection {
    pub async fn open(address: &str) -> Result<Self, String> {
        Self::with_window(address, 1 << 20).await
    }

    /// Opens a connection on which each response may send `window_bytes` ahead of the reader.
    pub async fn with_window(address: &str, window_bytes: u32) -> Result<Self, String> {
        let stream = TcpStream::connect(address).await.map_err(text)?;
        stream.set_nodelay(true).map_err(text)?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(window_bytes);
        builder.initial_connection_window_size(16 << 20);
        let (requests, connection) = builder.handshake(stream).await.map_err(text)?;
        let mut task = JoinSet::new();
        task.spawn(connection);
        Ok(Self { requests, _task: task })
    }

    /// Starts a request, which stays open until the result is dropped.
    pub fn start(&self, request: &Request, is_complete: bool) -> Result<(ResponseFuture, SendStream<Bytes>), String> {
        let (response, mut body) = self
            .requests
            .clone()
            .send_request(request.head(), false)
            .map_err(text)?;
        // The member may already have refused the request.
        drop(body.send_data(request.body.clone(), is_complete));
        Ok((response, body))
    }

    /// Sends a request and reads its response, or the start of an endless one. Returns the error that the member reports,
    /// which is empty on success.
    pub fn outcome(&self, request: &Request) -> impl Future<Output = Result<String, String>> + use<> {
        let started = self.start(request, true);
        let bytes_max = match request.route.rpc() {
            Some(Rpc::Watch | Rpc::Observe) => request.stream_bytes,
            Some(Rpc::Top) => 1,
            _ => usize::MAX,
        };
        let bytes_max = if request.token.is_empty() {
            bytes_max.min(1 << 10)
        } else {
            bytes_max
        };
        async move { timeout(WITHIN, read(started?.0, bytes_max)).await.map_err(text)? }
    }

    /// Calls a unary RPC over gRPC.
    pub async fn call(&self, rpc: Rpc, message: &Value, token: &str) -> Result<(), String> {
        let route = Route::Grpc(rpc);
        let error = self
            .outcome(&Request::new(&route, route.encode(message, 1), token))
            .await?;
        if error.is_empty() { Ok(()) } else { Err(error) }
    }
}

async fn read(response: ResponseFuture, bytes_max: usize) -> Result<String, String> {
    let (head, mut body) = response.await.map_err(text)?.into_parts();
    let error = |headers| Status::from_header_map(headers).filter(|status| status.code() != Code::Ok);
    if let Some(status) = error(&head.headers) {
        return Ok(status.message().to_owned());
    }
    let mut bytes = 0;
    while let Some(data) = body.data().await {
        let data = data.map_err(text)?;
        if !head.status.is_success() || data.starts_with(br#"{"error""#) {
            return Ok(format!("{}: {}", head.status, String::from_utf8_lossy(&data)));
        }
        body.flow_control().release_capacity(data.len()).map_err(text)?;
        bytes += data.len();
        if bytes >= bytes_max {
            return Ok(String::new());
        }
    }
    let trailers = body.trailers().await.map_err(text)?.unwrap_or_default();
    Ok(error(&trailers).map_or_else(String::new, |status| status.message().to_owned()))
}

#[allow(clippy::needless_pass_by_value)] // For `map_err`.
fn text(error: impl ToString) -> String {
    error.to_string()
}
