//! The peer handshake: the first frames of every stream between members.
//!
//! ```text
//!   dialler                                     acceptor
//!   "DIPP" Hello{cluster, from, to, incarnation} ->
//!                     if it has a challenge:     <- Welcome{challenge}
//!                                    SecretProof -> join secret? (see `secret`)
//!                                                   protocol? cluster? addressed to me? a member?
//!                                                   the process at its URLs? (see `route`)
//!                                                   incarnation as known, or learnt durably?
//!   secret? is it `to`? incarnation known/learnt <- Welcome{accepted | refusal, reason, proof}
//! ```
//! An incarnation is a random ID created with a data directory. A member persists each peer's incarnation before
//! accepting the first vote or acknowledgement from that peer. A voter that lost its directory therefore cannot return
//! under the same ID and vote twice in one term. Its peers reject it, and it exits.
//!
//! A peer that is older than the last release is refused in both directions. Only a Welcome has a version, so this
//! member's own dial finds such a process, and its Hellos are never accepted because it stays unverified.
//!
//! Without a join secret or peer certificates, any host that reaches the peer port can claim to be a member.

use std::{
    fmt, io,
    net::IpAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use api::tls::Tls;
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use proto::{
    LAST_RELEASE, OLDEST_PEER_VERSION,
    node::{Hello, Lane, Refusal, SecretProof, Welcome},
    stream::{Duplex, Stream},
};
use rustix::{fd::AsFd, net::sockopt};
use slog::info;
use tokio::{
    io::AsyncWriteExt,
    net::TcpStream,
    time::{Instant, timeout},
};

use super::{
    frame::{self, FrameError},
    link::Link,
    local::Local,
    route::Destination,
    secret::{self, OTHER_SECRET, PROVES_NO_SECRET, Proven, Statement},
    shutdown::ShutdownHandle,
};
use crate::limits;

/// The first bytes of every peer stream.
pub(super) const MAGIC: [u8; 4] = *b"DIPP";

/// The peer protocol version of this build. Connections with any other version are rejected.
pub const PROTOCOL_VERSION: u32 = 1;

/// The advice for a peer that has the expected member ID in another cluster. A restore derives member IDs from its
/// flags, and the cluster ID also from the restored state.
const RESTORE_ADVICE: &str =
    "If these members were restored, restore all of them again with the same snapshot, flags and dipperctl";

/// Why a dial failed.
#[derive(Debug)]
pub(super) enum DialError {
    /// The peer did not respond, timed out, or used another protocol.
    Unreachable(String),
    /// The connection was refused: no process is listening.
    Closed(String),
    /// The peer rejected the handshake.
    Refused(Refusal, String),
    /// The peer has not reached this process at this member's peer URLs. That is normal right after a start.
    Unverified(String),
    /// The responder has an unexpected member ID or incarnation, or has not proved the join secret.
    WrongPeer(String),
}

impl fmt::Display for DialError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DialError::Unreachable(why) | DialError::Closed(why) | DialError::Unverified(why) => write!(f, "{why}"),
            DialError::Refused(refusal, reason) => write!(f, "refused ({}): {reason}", refusal.as_str_name()),
            DialError::WrongPeer(why) => write!(f, "not the member that was dialled: {why}"),
        }
    }
}

/// Whether a Hello carries the sender's member table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Greeting {
    Plain,
    /// The Hello includes the member table. It is sent to a peer that does not know the sender yet. See `provisional`.
    WithTable,
}

/// An accepted outbound connection.
pub(super) type Dialled = (Stream, Destination);

/// Dials a member, trying its URLs in order until the member responds.
pub(super) async fn dial(local: &Local, link: &Link, lane: Lane, greeting: Greeting) -> Result<Dialled, DialError> {
    let (mut failures, mut are_closed, mut wrong_listener) = (Vec::new(), true, None);
    let (urls, suggested) = {
        let route = link.route.borrow();
        (route.urls(), route.suggested())
    };
    for url in urls {
        match dial_url(local, link, &url, hello(local, link.id, lane, greeting)).await {
            Err(DialError::Closed(why)) => failures.push(format!("{url}: {why}")),
            Err(DialError::Unreachable(why)) => {
                are_closed = false;
                failures.push(format!("{url}: {why}"));
            }
            // A different member or cluster is listening at this URL.
            Err(
                error @ (DialError::WrongPeer(_)
                | DialError::Refused(Refusal::OtherMember | Refusal::OtherCluster | Refusal::OtherSecret, _)),
            ) => {
                wrong_listener = Some(error);
            }
            Err(error) => return Err(error),
            Ok((stream, process)) => {
                return Ok((
                    stream,
                    Destination {
                        url,
                        process,
                        suggested,
                    },
                ));
            }
        }
    }
    Err(wrong_listener.unwrap_or_else(|| match failures.join("; ") {
        none if none.is_empty() => DialError::Unreachable("no peer URL".into()),
        all if are_closed => DialError::Closed(all),
        all => DialError::Unreachable(all),
    }))
}

/// Returns the stream, and the ID of the process that accepted it.
async fn dial_url(local: &Local, link: &Link, url: &str, hello: Hello) -> Result<(Stream, u64), DialError> {
    let peer = link.id;
    let mut stream = connect(local, link, url).await?;
    let stall = local.timeouts_of(link).stall(hello.lane());
    prepare(&stream, stall).map_err(|error| DialError::Unreachable(error.to_string()))?;
    let (welcome, challenge) = match timeout(local.timeouts.handshake(), greet(local, &mut stream, &hello)).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => return Err(DialError::Unreachable(format!("no welcome: {error}"))),
        Err(_) => return Err(DialError::Unreachable("the handshake timed out".into())),
    };
    let address = stream
        .peer_addr()
        .map_or_else(|_| "?".into(), |address| address.to_string());
    let (statement, proof) = (
        listener_statement(&hello, &challenge, &welcome),
        welcome.proof.clone().unwrap_or_default(),
    );
    if welcome.refusal() == Refusal::OtherSecret {
        return Err(DialError::Refused(
            Refusal::OtherSecret,
            format!("{address}: {OTHER_SECRET}"),
        ));
    }
    if !local.secret.admits(local.secret.check(&statement, &proof)) {
        let why = if challenge.is_empty() {
            PROVES_NO_SECRET
        } else {
            OTHER_SECRET
        };
        return Err(DialError::WrongPeer(format!("{address}: {why}")));
    }
    let supported = welcome.version;
    if welcome.member_id == peer && welcome.refusal() != Refusal::OtherCluster {
        if supported < OLDEST_PEER_VERSION {
            link.set_versions(&welcome);
            link.route.send_modify(|route| route.mark_too_old(welcome.process));
            let reason = format!("{address}: {}", too_old(peer));
            return Err(DialError::Refused(Refusal::OtherProtocol, reason));
        }
        link.route.send_modify(|route| route.reach(welcome.process));
    }
    let reason = || format!("member {peer:x} at {address}: {}", welcome.reason);
    match welcome.refusal() {
        Refusal::Accepted if welcome.member_id != peer => Err(DialError::WrongPeer(format!(
            "{address} answers as member {:x}, not {peer:x}",
            welcome.member_id
        ))),
        // The last release would accept a snapshot, and misread its records.
        Refusal::Accepted if supported < local.table.load().version => {
            link.set_versions(&welcome);
            let reason = format!(
                "member {peer:x} at {address} runs an older release, which cannot read this cluster's data. Upgrade it"
            );
            Err(DialError::Refused(Refusal::OtherProtocol, reason))
        }
        Refusal::Accepted => {
            local.learn(peer, &welcome.incarnation).map_err(DialError::WrongPeer)?;
            link.set_versions(&welcome);
            let is_shared = local.secret.is_shared(&statement, &proof);
            link.shares_secret.store(is_shared, Ordering::Relaxed);
            link.route.send_modify(|route| route.connect(welcome.process));
            Ok((stream, welcome.process))
        }
        Refusal::OtherCluster if welcome.member_id == peer => {
            let reason = format!("{}. {RESTORE_ADVICE}", reason());
            Err(DialError::Refused(Refusal::OtherCluster, reason))
        }
        Refusal::Unverified => Err(DialError::Unverified(reason())),
        // This member may be a copy that has dialled the original cluster, whose verdict is about the original member.
        Refusal::Removed | Refusal::Amnesia if !(local.is_declared)(url) => Err(DialError::WrongPeer(format!(
            "{url} is not a declared peer URL, so its refusal is ignored: {}",
            reason()
        ))),
        refusal => Err(DialError::Refused(refusal, reason())),
    }
}

/// Explains the refusal of `member`, whose release is older than the last. Both sides log it.
fn too_old(member: u64) -> String {
    format!(
        "member {member:x} runs a release before {LAST_RELEASE}, which cannot run beside {this}. Upgrade all such \
         members to {LAST_RELEASE} first, or stop all members and start them with {this}",
        this = env!("CARGO_PKG_VERSION")
    )
}

fn hello(local: &Local, to: u64, lane: Lane, greeting: Greeting) -> Hello {
    let table = local.table.load();
    let own_urls = table.member(local.member_id).into_iter().flat_map(|own| &own.peer_urls);
    let mut bytes = 0;
    let fits = |url: &&String| {
        bytes += url.len();
        bytes <= limits::PEER_ANNOUNCED_URL_BYTES_MAX
    };
    Hello {
        protocol_version: PROTOCOL_VERSION,
        cluster_id: local.cluster_id,
        from: local.member_id,
        to,
        incarnation: local.incarnation.to_vec().into(),
        lane: lane.into(),
        peer_urls: own_urls.take_while(fits).cloned().collect(),
        member_ids: (greeting == Greeting::WithTable).then(|| replica::member_ids(&table)),
        process: local.process,
        challenge: local.secret.first_challenge().unwrap_or_default(),
    }
}

/// Sends the Hello, and returns the final Welcome with the peer's challenge, which is empty if it has sent none.
async fn greet(local: &Local, stream: &mut Stream, hello: &Hello) -> Result<(Welcome, Bytes), FrameError> {
    let mut bytes = BytesMut::from(&MAGIC[..]);
    frame::put(&mut bytes, hello);
    stream.write_all(&bytes).await?;
    stream.flush().await?;
    let first: Welcome = frame::read_one(stream, limits::PEER_HANDSHAKE_BYTES_MAX).await?;
    if first.challenge.is_empty() {
        return Ok((first, Bytes::new()));
    }
    send(stream, &local.secret.prove(&dialler_statement(hello, &first.challenge))).await?;
    let welcome = frame::read_one(stream, limits::PEER_HANDSHAKE_BYTES_MAX).await?;
    Ok((welcome, first.challenge))
}

/// Lets the sender of `hello` prove the join secret. Returns the result, and this member's challenge or no bytes.
pub(super) async fn request_proof(
    local: &Local,
    stream: &mut Stream,
    hello: &Hello,
) -> Result<(Proven, Bytes), FrameError> {
    if hello.challenge.is_empty() {
        return Ok((Proven::Nothing, Bytes::new()));
    }
    let first = Welcome {
        challenge: secret::challenge(),
        ..Welcome::default()
    };
    send(stream, &first).await?;
    let proof: SecretProof = frame::read_one(stream, limits::PEER_HANDSHAKE_BYTES_MAX).await?;
    let proven = local.secret.check(&dialler_statement(hello, &first.challenge), &proof);
    Ok((proven, first.challenge))
}

/// Builds the response to a Hello whose sender has not proved the join secret. It tells nothing about this member.
pub(super) fn refuse_stranger(hello: &Hello) -> Welcome {
    let refusal = if hello.challenge.is_empty() {
        Refusal::OtherProtocol
    } else {
        Refusal::OtherSecret
    };
    Welcome {
        refusal: refusal.into(),
        reason: "peers must prove the join secret. Upgrade this member, and give it the same --join-secret-file".into(),
        ..Welcome::default()
    }
}

pub(super) async fn send(stream: &mut Stream, message: &impl prost::Message) -> io::Result<()> {
    let mut bytes = BytesMut::new();
    frame::put(&mut bytes, message);
    stream.write_all(&bytes).await?;
    stream.flush().await
}

/// Returns what the sender of `hello` signs. It names the receiver, which therefore cannot pass the proof on.
fn dialler_statement(hello: &Hello, challenge: &[u8]) -> Statement {
    let ids = [hello.cluster_id, hello.from, hello.to].map(u64::to_be_bytes);
    Statement::new("hello", &[&hello.challenge, challenge, ids.as_flattened()])
}

fn listener_statement(hello: &Hello, challenge: &[u8], welcome: &Welcome) -> Statement {
    let (id, refusal) = (welcome.member_id.to_be_bytes(), welcome.refusal.to_be_bytes());
    Statement::new("welcome", &[&hello.challenge, challenge, &id, &refusal])
}

/// Validates a Hello. If the peer is accepted, its incarnation has been persisted by the time this returns.
pub(super) fn validate(local: &Local, hello: &Hello, from: IpAddr) -> Result<(Arc<Link>, Lane), (Refusal, String)> {
    if hello.protocol_version != PROTOCOL_VERSION {
        let reason = format!(
            "peer protocol {PROTOCOL_VERSION} is spoken here, not {}",
            hello.protocol_version
        );
        return Err((Refusal::OtherProtocol, reason));
    }
    let Ok(lane) = Lane::try_from(hello.lane) else {
        return Err((Refusal::OtherProtocol, format!("there is no lane {}", hello.lane)));
    };
    if hello.to == local.member_id && local.link(hello.from).is_none() {
        local.sink.greeted_by_unknown(&hello.peer_urls);
    }
    if hello.cluster_id != local.cluster_id {
        let reason = format!("this is cluster {:x}, not {:x}", local.cluster_id, hello.cluster_id);
        return Err((Refusal::OtherCluster, reason));
    }
    if hello.to != local.member_id {
        let reason = format!("this is member {:x}, not {:x}", local.member_id, hello.to);
        return Err((Refusal::OtherMember, reason));
    }
    let table = local.table.load();
    if table.removed.contains(&hello.from) {
        let reason = format!("member {:x} has applied its removal", local.member_id);
        return Err((Refusal::Removed, reason));
    }
    let Some(link) = local.link(hello.from) else {
        let is_declared = || hello.peer_urls.iter().any(|url| (local.is_declared)(url));
        if hello.member_ids.is_some() && is_declared() && local.provisional.admit(&table, hello) {
            info!(local.logger, "connecting to a member that joined after the last membership change applied here";
                "peer" => format!("{:x}", hello.from), "peer_urls" => hello.peer_urls.join(","));
        }
        let reason = format!("member {:x} knows no other member {:x}", local.member_id, hello.from);
        return Err((Refusal::NotAMember, reason));
    };
    if link.route.borrow().is_too_old(hello.process) {
        return Err((Refusal::OtherProtocol, too_old(hello.from)));
    }
    verify(local, &link, hello, from).map_err(|reason| (Refusal::Unverified, reason))?;
    local
        .learn(hello.from, &hello.incarnation)
        .map_err(|reason| (Refusal::Amnesia, reason))?;
    link.route
        .send_if_modified(|route| route.announce(hello.peer_urls.clone()));
    Ok((link, lane))
}

/// Checks that this member's own dial has reached the sender's process. If not, arranges for a dial that can.
fn verify(local: &Local, link: &Link, hello: &Hello, from: IpAddr) -> Result<(), String> {
    let (urls, is_duplicate) = {
        let route = link.route.borrow();
        if route.is_verified(hello.process) {
            return Ok(());
        }
        (route.urls(), route.is_duplicate(hello.process))
    };
    link.reroute(|route| route.refuse(hello.process, from, Instant::now()));
    let (id, listed) = (hello.from, urls.join(","));
    if is_duplicate {
        return Err(format!("another process runs as member {id:x} at {listed}"));
    }
    // The peer may have moved while this member was down.
    let is_new = |url: &String| !urls.contains(url) && (local.is_declared)(url);
    if !link.is_connected() && hello.peer_urls.iter().any(is_new) {
        link.reroute(|route| route.announce(hello.peer_urls.clone()));
    }
    Err(format!(
        "it dials member {id:x} at {listed}, and has not reached this process there"
    ))
}

/// Builds the response to `hello`. `challenge` is the one from [`request_proof`].
pub(super) fn welcome(local: &Local, (hello, challenge): (&Hello, &[u8]), refusal: Refusal, reason: &str) -> Welcome {
    let mut welcome = Welcome {
        protocol_version: PROTOCOL_VERSION,
        member_id: local.member_id,
        incarnation: local.incarnation.to_vec().into(),
        refusal: refusal.into(),
        reason: reason.into(),
        version: proto::CLUSTER_VERSION,
        held_version: local.held_version.unwrap_or(0),
        process: local.process,
        ..Welcome::default()
    };
    if !challenge.is_empty() {
        welcome.proof = Some(local.secret.prove(&listener_statement(hello, challenge, &welcome)));
    }
    welcome
}

/// Disables Nagle's algorithm, and calls [`set_stall`].
pub(super) fn prepare(stream: &impl AsFd, stall: Duration) -> io::Result<()> {
    sockopt::set_tcp_nodelay(stream, true)?;
    // Exponential backoff would make a blip last up to twice as long. Sandboxed kernels may lack the option.
    let _ = sockopt::set_tcp_thin_linear_timeouts(stream, true);
    set_stall(stream, stall)
}

/// Makes the kernel close the connection when bytes stay unacknowledged for `stall`.
pub(super) fn set_stall(stream: &impl AsFd, stall: Duration) -> io::Result<()> {
    Ok(sockopt::set_tcp_user_timeout(stream, stall.as_millis() as u32)?)
}

/// Converts a stream to blocking I/O with timeouts, for a snapshot thread. The returned handle can shut the stream down
/// from another thread.
pub(super) fn into_blocking(stream: Stream) -> io::Result<(Box<dyn Duplex>, ShutdownHandle)> {
    let (stream, handle) = stream.into_blocking()?;
    handle.set_read_timeout(Some(limits::PEER_STALL_SNAPSHOT))?;
    handle.set_write_timeout(Some(limits::PEER_STALL_SNAPSHOT))?;
    Ok((stream, ShutdownHandle::new(handle)))
}

/// A parsed peer URL.
pub(super) struct DialTarget<'a> {
    pub authority: &'a str,
    /// For `https://`: this member's TLS configuration, and the host that the peer's certificate must match.
    pub tls: Option<(&'a Arc<Tls>, &'a str)>,
}

impl<'a> DialTarget<'a> {
    pub fn of(url: &'a str, tls: Option<&'a Arc<Tls>>) -> Result<Self, String> {
        let (authority, is_tls) = match url.trim_end_matches('/').split_once("://") {
            Some(("http", authority)) => (authority, false),
            Some(("https", authority)) => (authority, true),
            _ => return Err("not an http:// or https:// URL".into()),
        };
        if !is_tls {
            return Ok(Self { authority, tls: None });
        }
        let tls = tls.ok_or("TLS needs --peer-cert-file and --peer-key-file, or --peer-auto-tls")?;
        let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
        let tls = Some((tls, host));
        Ok(Self { authority, tls })
    }
}

async fn connect(local: &Local, link: &Link, url: &str) -> Result<Stream, DialError> {
    let DialTarget { authority, tls } = DialTarget::of(url, local.tls.as_ref()).map_err(DialError::Unreachable)?;
    let addresses = link.resolver.resolve(authority).await.map_err(DialError::Unreachable)?;
    let mut is_closed = !addresses.is_empty();
    let mut failure = String::from("its name has no address");
    for address in addresses {
        let time = local.timeouts.connect();
        let connected = hedged(time / limits::PEER_DIAL_ATTEMPTS, || TcpStream::connect(address));
        match timeout(time, connected).await {
            Ok(Ok(stream)) => {
                let Some((tls, host)) = tls else {
                    return Ok(stream.into());
                };
                is_closed = false;
                match timeout(local.timeouts.handshake(), tls.connect(stream, host)).await {
                    Ok(Ok(stream)) => return Ok(stream),
                    Ok(Err(error)) => failure = error.to_string(),
                    Err(_) => failure = "no TLS handshake in time".into(),
                }
            }
            Ok(Err(error)) => {
                is_closed &= error.kind() == io::ErrorKind::ConnectionRefused;
                failure = error.to_string();
            }
            Err(_) => {
                is_closed = false;
                failure = "no answer in time".into();
            }
        }
    }
    Err(if is_closed {
        DialError::Closed(failure)
    } else {
        DialError::Unreachable(failure)
    })
}

/// Starts an `attempt` at each `interval`, and returns the result of the first that ends. The others are cancelled.
async fn hedged<F: Future>(interval: Duration, mut attempt: impl FnMut() -> F) -> F::Output {
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.push(attempt());
        if let Ok(Some(result)) = timeout(interval, attempts.next()).await {
            return result;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn dial_ends_with_the_only_attempt_that_gets_a_response() {
        // Attempt 2 wins after a blip, and attempt 0 with a distant peer.
        for winner in [2, 0] {
            let (third_began, mut numbers) = (&Notify::new(), 0..);
            let attempt = || {
                let number = numbers.next().unwrap();
                async move {
                    if number == 2 {
                        third_began.notify_one();
                    }
                    if number != winner {
                        pending::<()>().await;
                    }
                    third_began.notified().await;
                    number
                }
            };
            let dial = hedged(Duration::from_millis(10), attempt);
            assert_eq!(timeout(Duration::from_secs(10), dial).await, Ok(winner));
        }
    }
}
