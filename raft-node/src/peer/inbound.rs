//! Inbound peer connections: accepts them, runs the handshake and reads their frames.
//!
//! ```text
//!   accept -> greet (bounded in number and time) -> "GET " -> http: one response, then closed
//!                                               -> "DIPP" Hello -> refused and closed
//!                                                               -> URGENT, BULK: a reader, until the stream ends
//!                                                               -> SNAPSHOT: snapshot_receiver
//! ```
//! A peer has at most one accepted stream per lane (connection class). A new stream replaces the old stream, which the
//! peer abandoned when it redialled. Until a connection has identified itself, it only occupies a handshake slot. When
//! all slots are taken, the oldest such connection is closed, so that idle connections cannot lock members out.
//!
//! Only pongs are sent on these connections.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    pin::pin,
    sync::{Arc, PoisonError, atomic::Ordering},
};

use api::tls::Acceptor;
use bytes::BytesMut;
use proto::{
    node::{Hello, Lane, PeerFrame, Refusal, peer_frame::Body},
    stream::Stream,
};
use slog::{debug, info, warn};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    task::{AbortHandle, JoinSet},
    time::{Duration, Instant, sleep, timeout},
};

use super::{
    frame::{self, FrameError},
    handshake,
    http::{self, Server},
    link::{Accepted, Link},
    liveness::KEEPALIVE,
    local::Local,
    secret::{OTHER_SECRET, Proven},
    snapshot_receiver,
};
use crate::limits;

/// A connection that has completed the handshake. Nothing else has been read from it.
struct Greeted {
    link: Arc<Link>,
    lane: Lane,
    proven: Proven,
    stream: Stream,
}

/// Owns every accepted connection.
struct Inbound {
    local: Arc<Local>,
    greetings: JoinSet<Option<Greeted>>,
    /// Abort handles of the tasks in `greetings`, oldest first.
    order: VecDeque<AbortHandle>,
    streams: JoinSet<()>,
    /// Handles of `streams`, by member and lane.
    current: BTreeMap<(u64, i32), AbortHandle>,
}

/// Accepts connections on all listeners until the future is dropped.
pub(super) async fn serve(local: Arc<Local>, listeners: Vec<(TcpListener, Acceptor)>) {
    let mut listening = JoinSet::new();
    let (arrived, mut arrivals) = mpsc::channel(16);
    for (listener, acceptor) in listeners {
        listening.spawn(accept(local.clone(), listener, acceptor, arrived.clone()));
    }
    let mut inbound = Inbound {
        local,
        greetings: JoinSet::new(),
        order: VecDeque::new(),
        streams: JoinSet::new(),
        current: BTreeMap::new(),
    };
    loop {
        tokio::select! {
            Some((stream, acceptor)) = arrivals.recv() => inbound.greet(stream, acceptor),
            Some(greeted) = inbound.greetings.join_next() => {
                if let Ok(Some(greeted)) = greeted {
                    inbound.admit(greeted);
                }
            }
            Some(_ended) = inbound.streams.join_next() => inbound.current.retain(|_, stream| !stream.is_finished()),
            // Unreachable, because `arrived` keeps the channel open.
            else => return,
        }
    }
}

async fn accept(
    local: Arc<Local>,
    listener: TcpListener,
    acceptor: Acceptor,
    arrived: mpsc::Sender<(TcpStream, Acceptor)>,
) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                if arrived.send((stream, acceptor.clone())).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                // The process is most likely out of file descriptors. Wait briefly, so that some can be closed.
                warn!(local.logger, "cannot accept a peer"; "error" => %error);
                sleep(limits::PEER_REDIAL.min).await;
            }
        }
    }
}

impl Inbound {
    fn greet(&mut self, stream: TcpStream, acceptor: Acceptor) {
        self.order.retain(|greeting| !greeting.is_finished());
        if self.order.len() >= limits::PEER_HANDSHAKES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            oldest.abort();
            self.local.garbage.fetch_add(1, Ordering::Relaxed);
        }
        self.order
            .push_back(self.greetings.spawn(greet(self.local.clone(), stream, acceptor)));
    }

    fn admit(&mut self, greeted: Greeted) {
        let Greeted {
            link,
            lane,
            proven,
            stream,
        } = greeted;
        let (local, id) = (self.local.clone(), link.id);
        info!(local.logger, "peer stream is accepted"; "peer" => format!("{id:x}"), "lane" => lane.as_str_name());
        if let Some(queue) = link.queue(lane) {
            queue.heard.notify_one();
        }
        let stream = match lane {
            Lane::Snapshot => self.streams.spawn(snapshot_receiver::receive(local, link, stream)),
            Lane::Urgent | Lane::Bulk => {
                let accepted = link.accept();
                self.streams
                    .spawn(read(local, (link, accepted), (lane, proven), stream))
            }
        };
        // Snapshot connections are not replaced here, because `snapshot_receiver` decides which of them may proceed.
        if lane != Lane::Snapshot
            && let Some(older) = self.current.insert((id, lane.into()), stream)
            && !older.is_finished()
        {
            older.abort();
            self.local.sink.unreachable(id);
        }
    }
}

/// Runs the handshake. Returns `None` if the connection was rejected, failed or was an HTTP request.
async fn greet(local: Arc<Local>, stream: TcpStream, acceptor: Acceptor) -> Option<Greeted> {
    let identified = async {
        let stream = acceptor.admit_here(stream).await?;
        identify(&local, stream).await
    };
    let why = match timeout(local.timeouts.handshake(), identified).await {
        Ok(Ok(greeted)) => return greeted,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the handshake timed out".into(),
    };
    local.garbage.fetch_add(1, Ordering::Relaxed);
    debug!(local.logger, "closed a connection to the peer port"; "error" => why);
    None
}

async fn identify(local: &Local, mut stream: Stream) -> Result<Option<Greeted>, FrameError> {
    let mut first = [0; handshake::MAGIC.len()];
    match stream.read_exact(&mut first).await {
        Ok(_) if first == *b"GET " => {
            return http::respond(Server::Running(local.cluster_id), &local.secret, &local.pages, stream)
                .await
                .map(|()| None);
        }
        Ok(_) if first == handshake::MAGIC => {}
        Ok(_) => return Err(FrameError::Magic),
        // The client closed the connection without sending data, as port scans and TCP health checks do.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && first == [0; 4] => return Ok(None),
        Err(error) => return Err(error.into()),
    }
    let hello: Hello = frame::read_one(&mut stream, limits::PEER_HELLO_BYTES_MAX).await?;
    let address = stream.peer_addr()?.ip();
    let (proven, challenge) = handshake::request_proof(local, &mut stream, &hello).await?;
    if !local.secret.admits(proven) {
        let reason = if hello.challenge.is_empty() {
            format!("{address} proves no join secret: it lacks --join-secret-file, or is not upgraded")
        } else {
            format!("{address}: {OTHER_SECRET}")
        };
        count_refusal(local, &hello, Refusal::OtherSecret, &reason);
        handshake::send(&mut stream, &handshake::refuse_stranger(&hello)).await?;
        return Ok(None);
    }
    let validated = handshake::validate(local, &hello, address);
    let (refusal, reason) = match &validated {
        Ok(_) => (Refusal::Accepted, ""),
        Err((refusal, reason)) => (*refusal, reason.as_str()),
    };
    let welcome = handshake::welcome(local, (&hello, &challenge), refusal, reason);
    handshake::send(&mut stream, &welcome).await?;
    match validated {
        Ok((link, lane)) => {
            handshake::prepare(&stream, local.timeouts_of(&link).stall(lane))?;
            Ok(Some(Greeted {
                link,
                lane,
                proven,
                stream,
            }))
        }
        // Every restart begins with this refusal. A process is logged once it turns out to be a duplicate.
        Err((Refusal::Unverified, _)) => Ok(None),
        Err((refusal, reason)) => {
            count_refusal(local, &hello, refusal, &reason);
            Ok(None)
        }
    }
}

fn count_refusal(local: &Local, hello: &Hello, refusal: Refusal, reason: &str) {
    local.refused.fetch_add(1, Ordering::Relaxed);
    if is_first_refusal(local, hello.process, refusal) {
        warn!(local.logger, "refused a peer"; "peer" => format!("{:x}", hello.from),
            "refusal" => refusal.as_str_name(), "error" => reason);
    }
}

/// Returns whether `process` gets `refusal` for the first time.
fn is_first_refusal(local: &Local, process: u64, refusal: Refusal) -> bool {
    let mut logged = local.logged_refusals.lock().unwrap_or_else(PoisonError::into_inner);
    if logged.contains(&(process, refusal)) {
        return false;
    }
    logged.truncate(limits::PEER_REFUSALS_LOGGED_MAX - 1);
    logged.push_front((process, refusal));
    true
}

/// Passes a peer's frames to the sink until the stream ends.
async fn read(
    local: Arc<Local>,
    (link, accepted): (Arc<Link>, Accepted),
    (lane, proven): (Lane, Proven),
    mut stream: Stream,
) {
    let Err(error) = pump(&local, &link, (lane, proven), &mut stream).await else {
        return;
    };
    if error.is_garbage() {
        local.garbage.fetch_add(1, Ordering::Relaxed);
    }
    link.count(|counts| counts.receive_failures += 1);
    info!(local.logger, "peer stream has ended"; "peer" => format!("{:x}", link.id), "error" => %error);
    local.sink.unreachable(link.id);
    drop(accepted);
    if link.is_gone() {
        local.sink.gone(link.id);
    }
}

/// Reads frames and answers pings. Returns `Ok` only if the peer has been removed.
async fn pump(
    local: &Local,
    link: &Link,
    (lane, proven): (Lane, Proven),
    stream: &mut Stream,
) -> Result<(), FrameError> {
    let silent = || FrameError::Io(io::Error::new(io::ErrorKind::TimedOut, "no ping"));
    let mut buffer = BytesMut::new();
    // Keep a single timer for the silence timeout. Resetting it for each frame would cost more than handling the frame.
    let mut heard = Instant::now();
    let mut ponged = heard;
    let silence_max = local.timeouts.silence(Lane::Bulk);
    let mut silence = pin!(sleep(silence_max));
    loop {
        let bytes = tokio::select! {
            biased;
            bytes = frame::fill(stream, &mut buffer) => bytes?,
            () = silence.as_mut() => {
                if heard.elapsed() >= silence_max {
                    return Err(silent());
                }
                silence.as_mut().reset(heard + silence_max);
                continue;
            }
        };
        heard = Instant::now();
        link.count_received(bytes);
        if link.is_removed() {
            return Ok(());
        }
        // The stream may be older than the rule.
        if !local.secret.admits(proven) {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, OTHER_SECRET).into());
        }
        while let Some(frame) = frame::take::<PeerFrame>(&mut buffer, local.frame_bytes_max)? {
            match frame.body {
                Some(Body::Ping(micros)) => {
                    let stall = local.timeouts_of(link).stall(lane);
                    handshake::set_stall(stream, stall)?;
                    pong(stream, micros, stall).await?;
                    ponged = heard;
                }
                // A message type from a newer release, or an unsolicited pong.
                None | Some(Body::Pong(_)) => {}
                Some(_) => local.sink.frame(link.id, frame),
            }
        }
        if lane == Lane::Bulk && heard - ponged >= limits::PEER_KEEPALIVE {
            pong(stream, KEEPALIVE, local.timeouts_of(link).stall(lane)).await?;
            ponged = heard;
        }
    }
}

async fn pong(stream: &mut Stream, micros: u64, stall: Duration) -> Result<(), FrameError> {
    let mut response = BytesMut::new();
    frame::put(&mut response, &PeerFrame::from(Body::Pong(micros)));
    let refused = || io::Error::new(io::ErrorKind::TimedOut, "the peer does not read pongs");
    let written = async {
        stream.write_all(&response).await?;
        stream.flush().await
    };
    timeout(stall, written).await.map_err(|_| refused())??;
    Ok(())
}
