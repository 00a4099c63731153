//! Outbound peer connections: dials each lane (connection class), keeps it open and writes its queued frames.
//!
//! The lane's task encodes the frames that the Raft thread could not write directly (see `link`) into one buffer and
//! writes it with one system call. A stream that stalls or stops answering pings is closed and redialled. Its queued
//! frames are dropped, because Raft resends what is still needed.
//!
//! Frames are never retried, and there is no ordering between lanes.

use std::{collections::VecDeque, io, sync::Arc};

use bytes::{Buf, BytesMut};
use proto::{
    node::{Lane, PeerFrame, Refusal, peer_frame::Body},
    stream::Stream,
};
use slog::{debug, info, warn};
use tokio::{
    io::{AsyncRead, AsyncWriteExt, WriteHalf},
    net::tcp::OwnedWriteHalf,
    time::{Duration, Instant, MissedTickBehavior, interval, sleep, timeout},
};

use super::{
    frame,
    handshake::{self, DialError, Dialled, Greeting},
    link::{Link, Queue},
    liveness::{KEEPALIVE, Liveness},
    local::Local,
    route::Destination,
};
use crate::limits;

/// Keeps one lane to a peer connected for as long as the peer is a member.
pub(super) async fn keep_open(local: Arc<Local>, link: Arc<Link>, lane: Lane) {
    let queue = link.queue(lane).expect("only lanes with a queue are kept open");
    let mut retries = 0;
    let mut last_failure = String::new();
    let mut immediate_dials = 0;
    loop {
        let began = Instant::now();
        let mut was_open = false;
        let mut pause = limits::PEER_REDIAL.delay(retries);
        let dialled = dial_until_verified(&local, &link, lane).await;
        link.set_dial_refused(matches!(dialled, Err(DialError::Closed(_))));
        let failure = match dialled {
            Ok(dialled) => {
                was_open = true;
                // This is etcd's message, which start scripts wait for.
                info!(local.logger, "established TCP streaming connection with remote peer";
                    "peer" => format!("{:x}", link.id), "lane" => lane.as_str_name());
                last_failure.clear();
                run_stream(&local, &link, lane, dialled).await
            }
            Err(DialError::Unverified(reason)) => unverified(&reason),
            Err(error) => {
                // An `Amnesia` refusal (the peer knows this member with another data directory) makes this member exit.
                // Ignore the refusal if it comes from a provisional peer, which is not in the local member table.
                if let DialError::Refused(Refusal::Amnesia, reason) = &error
                    && !local.provisional.contains(link.id)
                {
                    local.sink.amnesia(reason.clone());
                }
                if let DialError::Refused(Refusal::Removed, reason) = &error {
                    local.sink.removed(link.id, reason.clone());
                }
                if !matches!(error, DialError::Unreachable(_) | DialError::Closed(_)) {
                    // Later dials continue at the maximum backoff.
                    (pause, retries, immediate_dials) = (limits::PEER_REFUSED, u32::MAX, 0);
                }
                error.to_string()
            }
        };
        link.count(|counts| counts.send_failures += 1);
        local.sink.unreachable(link.id);
        if link.is_gone() {
            local.sink.gone(link.id);
        }
        let (peer, name) = (format!("{:x}", link.id), lane.as_str_name());
        if failure == last_failure {
            debug!(local.logger, "peer is still unreachable"; "peer" => peer, "lane" => name, "error" => &failure);
        } else {
            warn!(local.logger, "peer is unreachable"; "peer" => peer, "lane" => name, "error" => &failure);
            last_failure = failure;
        }
        // A dial that timed out has waited enough.
        if began.elapsed() >= limits::PEER_DIAL {
            (pause, retries) = (limits::PEER_REDIAL.min, 0);
        }
        if was_open && !link.is_finishing() && began.elapsed() > limits::PEER_REDIAL.min {
            immediate_dials = limits::PEER_IMMEDIATE_DIALS;
        }
        if immediate_dials > 0 {
            immediate_dials -= 1;
            continue;
        }
        wait(queue, pause).await;
        retries = retries.saturating_add(1);
    }
}

/// Dials a peer. If the peer has yet to verify this process, waits for its dial and tries again, without a failure.
async fn dial_until_verified(local: &Local, link: &Link, lane: Lane) -> Result<Dialled, DialError> {
    let queue = link.queue(lane).expect("only lanes with a queue are kept open");
    let began = Instant::now();
    loop {
        match dial(local, link, lane).await {
            Err(DialError::Unverified(_)) if began.elapsed() < local.timeouts.handshake() => {
                link.set_dial_refused(false);
                let _heard_or_over = timeout(limits::PEER_REDIAL.max, queue.heard.notified()).await;
            }
            dialled => return dialled,
        }
    }
}

/// Dials a peer. If the peer does not know this member yet, dials again with the member table in the Hello.
async fn dial(local: &Local, link: &Link, lane: Lane) -> Result<Dialled, DialError> {
    match handshake::dial(local, link, lane, Greeting::Plain).await {
        Err(DialError::Refused(Refusal::NotAMember, _)) if local.table.load().member(local.member_id).is_some() => {
            handshake::dial(local, link, lane, Greeting::WithTable).await
        }
        dialled => dialled,
    }
}

/// Waits `pause` before the next dial. If the peer connects to this member, the wait is cut to the minimum backoff.
async fn wait(queue: &Queue, pause: Duration) {
    sleep(limits::PEER_REDIAL.min).await;
    let rest = pause.saturating_sub(limits::PEER_REDIAL.min);
    let _heard_or_over = timeout(rest, queue.heard.notified()).await;
}

fn unverified(reason: &str) -> String {
    format!(
        "refused by {reason}. If this process runs on a copy of a data directory, it is dialling the original cluster: \
         give the copies their own list of members, or restore a snapshot instead. Otherwise, make this member \
         reachable at that URL, or change the URL with `dipperctl member update`"
    )
}

type Reader = Box<dyn AsyncRead + Send + Unpin>;

/// The write half of a stream.
enum Writer {
    /// A plaintext socket. It is shared with the Raft thread, which writes to it directly.
    Plain(Arc<OwnedWriteHalf>),
    Tls(WriteHalf<Stream>),
}

fn halves(stream: Stream) -> (Reader, Writer) {
    match stream.into_plain() {
        Ok(stream) => {
            let (reader, writer) = stream.into_split();
            (Box::new(reader), Writer::Plain(Arc::new(writer)))
        }
        Err(stream) => {
            let (reader, writer) = tokio::io::split(stream);
            (Box::new(reader), Writer::Tls(writer))
        }
    }
}

impl Writer {
    /// Writes the whole buffer. Fails if the connection stalls.
    async fn write_all(&mut self, buffer: &mut BytesMut, liveness: &Liveness<'_>) -> io::Result<()> {
        while buffer.has_remaining() {
            match self {
                Self::Plain(stream) => match stream.try_write(buffer) {
                    Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Ok(written) => buffer.advance(written),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        liveness.unless_stalled(stream.writable()).await?;
                    }
                    Err(error) => return Err(error),
                },
                Self::Tls(stream) => {
                    liveness.unless_stalled(stream.write_buf(buffer)).await?;
                }
            }
        }
        if let Self::Tls(stream) = self {
            liveness.unless_stalled(stream.flush()).await?;
        }
        buffer.clear();
        Ok(())
    }

    /// Shuts down the write half.
    async fn finish(self, stall: Duration) {
        match self {
            // This is the last reference, so dropping it shuts down the write half.
            Self::Plain(stream) => drop(stream),
            Self::Tls(mut stream) => drop(timeout(stall, stream.shutdown()).await),
        }
    }
}

/// Runs an open stream until it ends, and returns the reason.
async fn run_stream(local: &Local, link: &Link, lane: Lane, (stream, destination): Dialled) -> String {
    let queue = link.queue(lane).expect("only lanes with a queue are kept open");
    let liveness = match Liveness::new(local, link, lane, &stream) {
        Ok(liveness) => liveness,
        Err(error) => return error.to_string(),
    };
    let (mut reader, mut writer) = halves(stream);
    let open = Open { link, lane };
    queue.open(match &writer {
        Writer::Plain(stream) => Some(Arc::clone(stream)),
        Writer::Tls(_) => None,
    });
    if link.opened() {
        local.sink.connected(link.id);
    }
    let epoch = Instant::now();
    let why = tokio::select! {
        result = write_frames(link, lane, queue, &mut writer, epoch, &liveness) => match result {
            Ok(()) => None,
            Err(error) => Some(error.to_string()),
        },
        why = read_pongs(&liveness, &mut reader, epoch) => Some(why),
        why = superseded(link, &destination) => Some(why.to_owned()),
    };
    let why = if let Some(why) = why {
        why
    } else {
        // Half-close and keep reading. Closing with an unread pong would reset the connection and discard data that the
        // peer has not read yet.
        queue.hang_up();
        writer.finish(liveness.stall()).await;
        read_pongs(&liveness, &mut reader, epoch).await
    };
    drop(open);
    link.count(|counts| counts.disconnects += 1);
    why
}

/// Resolves once the peer is known to run elsewhere than at `destination`, and returns how that is known.
async fn superseded(link: &Link, destination: &Destination) -> &'static str {
    let mut route = link.route.subscribe();
    loop {
        if let Some(why) = route.borrow_and_update().supersedes(destination) {
            return why;
        }
        route.changed().await.expect("the link owns the sender");
    }
}

/// A guard that closes a lane's queue on drop, even if its task is aborted.
struct Open<'a> {
    link: &'a Link,
    lane: Lane,
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.link.close(self.lane);
    }
}

/// Writes frames and pings. Returns `Ok` only once the queue is closing and fully written.
async fn write_frames(
    link: &Link,
    lane: Lane,
    queue: &Queue,
    stream: &mut Writer,
    epoch: Instant,
    liveness: &Liveness<'_>,
) -> io::Result<()> {
    let ping_every = if lane == Lane::Urgent {
        limits::PEER_PING_URGENT
    } else {
        limits::PEER_PING
    };
    let mut pings = interval(ping_every);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut pinged = epoch;
    loop {
        let (mut batch, mut buffer) = tokio::select! {
            taken = queue.next() => match taken {
                Some(taken) => taken,
                None => return Ok(()),
            },
            _ = pings.tick() => queue.take(),
        };
        loop {
            encode(&mut batch, &mut buffer);
            let bytes = buffer.len();
            // Also send pings during a long batch, because writing it may take longer than the peer's silence timeout.
            if bytes == 0 || pinged.elapsed() >= ping_every {
                pinged = Instant::now();
                let micros = (pinged - epoch).as_micros() as u64;
                frame::put(&mut buffer, &PeerFrame::from(Body::Ping(micros)));
            }
            link.count_sent(buffer.len());
            stream.write_all(&mut buffer, liveness).await?;
            queue.written(bytes);
            if batch.is_empty() {
                break;
            }
        }
    }
}

/// Encodes frames into `buffer` until it holds `PEER_WRITE_BYTES` or the batch is empty.
fn encode(batch: &mut VecDeque<PeerFrame>, buffer: &mut BytesMut) {
    while buffer.len() < limits::PEER_WRITE_BYTES
        && let Some(next) = batch.pop_front()
    {
        frame::put(buffer, &next);
    }
}

/// Reads pongs, the only frames that a peer sends on an outbound stream. Returns the reason once the stream fails or no
/// pong arrives in time.
async fn read_pongs(liveness: &Liveness<'_>, stream: &mut Reader, epoch: Instant) -> String {
    let mut buffer = BytesMut::new();
    loop {
        let read = frame::read::<PeerFrame>(stream, &mut buffer, limits::PEER_HANDSHAKE_BYTES_MAX);
        let silence = liveness.silence();
        match timeout(silence, read).await {
            Ok(Ok(PeerFrame {
                body: Some(Body::Pong(micros)),
                ..
            })) => {
                if micros != KEEPALIVE {
                    // The timestamp is not validated, because every timeout that depends on it has an upper bound.
                    liveness.record_round_trip(epoch.elapsed().saturating_sub(Duration::from_micros(micros)));
                }
                liveness.report_duplicates();
                if let Err(error) = liveness.record_pong() {
                    return error.to_string();
                }
            }
            Ok(Ok(_)) => return "expected a pong, received another frame".into(),
            Ok(Err(error)) => return error.to_string(),
            Err(_) => return format!("no answer to a ping for {silence:?}"),
        }
    }
}
