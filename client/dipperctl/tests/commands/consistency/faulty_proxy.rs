//! A gRPC proxy that makes a correct member look faulty, by changing or dropping messages.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use bytes::{Buf, Bytes, BytesMut};
use dipper_client::etcdserverpb::{PutRequest, RangeResponse, WatchResponse};
use h2::{RecvStream, SendStream, client::SendRequest, server::SendResponse};
use prost::Message;
use tokio::net::{TcpListener, TcpStream};
use tonic::codegen::http::{Request, Response};

pub const MARKUP: &str = "<script>alert(1)</script>\x1b[2J";
/// The length of a gRPC message's flag and size.
const HEADER_BYTES: usize = 5;

#[derive(Clone, Copy, Debug)]
pub enum Bug {
    /// Repeats an outdated response to a read, once.
    StaleRead,
    /// Redirects a put to a key outside the prefix, once.
    LostWrite,
    /// Returns [`MARKUP`] as a value, once.
    WrongValue,
    /// Omits the revision that writes version 3 of one key from all watches.
    SkippedEvent,
    /// Sends the response with that revision twice.
    RepeatedEvent,
    /// Cancels all watches at that revision, as if it were compacted.
    Compaction,
}

struct Injector {
    bug: Bug,
    is_done: bool,
    first_reads: HashMap<Bytes, RangeResponse>,
}

impl Injector {
    fn change_request(&mut self, method: &str, message: Bytes) -> Bytes {
        if !matches!((self.bug, method, self.is_done), (Bug::LostWrite, "Put", false)) {
            return message;
        }
        let mut put = PutRequest::decode(message).unwrap();
        if String::from_utf8_lossy(&put.key).contains("/register/") {
            (put.key, self.is_done) = ("elsewhere".into(), true);
        }
        put.encode_to_vec().into()
    }

    fn change_response(&mut self, method: &str, message: Bytes) -> Vec<Bytes> {
        let changed = match method {
            "Range" if !self.is_done => self
                .change_read(RangeResponse::decode(message).unwrap())
                .encode_to_vec(),
            "Watch" => {
                let responses = self.change_events(WatchResponse::decode(message).unwrap());
                return responses.iter().map(|sent| sent.encode_to_vec().into()).collect();
            }
            _ => return vec![message],
        };
        vec![changed.into()]
    }

    fn change_read(&mut self, mut response: RangeResponse) -> RangeResponse {
        let Some(kv) = response.kvs.first().cloned() else {
            return response;
        };
        let first = self.first_reads.entry(kv.key).or_insert_with(|| response.clone());
        match self.bug {
            // With 3 clients, at least one of 4 later writes was acknowledged before this read.
            Bug::StaleRead if kv.version > first.kvs[0].version + 3 => response = first.clone(),
            Bug::WrongValue => response.kvs[0].value = MARKUP.into(),
            _ => return response,
        }
        self.is_done = true;
        response
    }

    fn change_events(&self, mut response: WatchResponse) -> Vec<WatchResponse> {
        let mut kvs = response.events.iter().filter_map(|event| event.kv.as_ref());
        let chosen = kvs.find(|kv| kv.key.ends_with(b"/rw/0") && kv.version == 3);
        match (self.bug, chosen.map(|kv| kv.mod_revision)) {
            (Bug::SkippedEvent, Some(revision)) => {
                response
                    .events
                    .retain(|event| event.kv.as_ref().unwrap().mod_revision != revision);
                Vec::from_iter((!response.events.is_empty()).then_some(response))
            }
            (Bug::RepeatedEvent, Some(_)) => vec![response; 2],
            (Bug::Compaction, Some(revision)) => vec![WatchResponse {
                canceled: true,
                compact_revision: revision + 1,
                events: Vec::new(),
                ..response
            }],
            _ => vec![response],
        }
    }
}

/// Starts a proxy to `target` that ends with the runtime, and returns its address.
pub async fn start(target: &str, bug: Bug) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let socket = TcpStream::connect(target).await.unwrap();
    socket.set_nodelay(true).unwrap();
    let (member, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let injector = Arc::new(Mutex::new(Injector {
        bug,
        is_done: false,
        first_reads: HashMap::new(),
    }));
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve(socket, member.clone(), Arc::clone(&injector)));
        }
    });
    address
}

async fn serve(socket: TcpStream, member: SendRequest<Bytes>, injector: Arc<Mutex<Injector>>) {
    socket.set_nodelay(true).unwrap();
    let mut connection = h2::server::handshake(socket).await.unwrap();
    while let Some(Ok((request, respond))) = connection.accept().await {
        tokio::spawn(forward(request, respond, member.clone(), Arc::clone(&injector)));
    }
}

async fn forward(
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    member: SendRequest<Bytes>,
    injector: Arc<Mutex<Injector>>,
) -> Result<(), h2::Error> {
    let (head, body) = request.into_parts();
    let method = head.uri.path().rsplit('/').next().unwrap().to_owned();
    let (response, upstream) = member
        .ready()
        .await?
        .send_request(Request::from_parts(head, ()), false)?;
    let requests = copy(body, upstream, |message| {
        vec![injector.lock().unwrap().change_request(&method, message)]
    });
    let responses = async {
        let (head, body) = response.await?.into_parts();
        let downstream = respond.send_response(Response::from_parts(head, ()), body.is_end_stream())?;
        copy(body, downstream, |message| {
            injector.lock().unwrap().change_response(&method, message)
        })
        .await
    };
    tokio::join!(requests, responses).1
}

async fn copy(
    mut from: RecvStream,
    mut to: SendStream<Bytes>,
    change: impl Fn(Bytes) -> Vec<Bytes>,
) -> Result<(), h2::Error> {
    let mut buffer = BytesMut::new();
    while let Some(data) = from.data().await.transpose()? {
        from.flow_control().release_capacity(data.len())?;
        buffer.extend_from_slice(&data);
        while let Some(mut size) = buffer.get(1..HEADER_BYTES) {
            let length = HEADER_BYTES + size.get_u32() as usize;
            if buffer.len() < length {
                break;
            }
            for message in change(buffer.split_to(length).freeze().slice(HEADER_BYTES..)) {
                let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
                to.send_data(frame.into(), false)?;
            }
        }
    }
    match from.trailers().await? {
        Some(trailers) => to.send_trailers(trailers),
        None => to.send_data(Bytes::new(), true),
    }
}
