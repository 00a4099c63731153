//! Runs one connection from its admission to its graceful close, which a shutdown or a zone drain starts.
//!
//! grpc-go reconnects after a GOAWAY, and sends requests to every endpoint that has completed the HTTP/2
//! handshake. etcd's clients do not check gRPC health. A drained member therefore withholds its SETTINGS frame:
//!
//! ```text
//!   the client waits for SETTINGS          grpc-go: the endpoint gets no requests, and none fails
//!   the client sends a request or a PING   dipper-client, dipperctl, proxies, browsers, HTTP/1.1: served as usual
//! ```
//! Refusing connections would also lock operators out, and rejecting requests would fail those that are not retried.

use std::{future::pending, pin::pin, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use hyper_util::{rt::TokioIo, server::conn::auto};
use tokio::time::sleep;

use super::{
    connection::{Connection, Received},
    fair_scheduler::{ConnectionExecutor, FairScheduler},
    router::RequestRouter,
};
use crate::{
    drain::{Drain, Generation, Phase},
    limits::DRAINED_CONNECTION_AGE_MAX,
    member::Member,
};

/// Serves `connection` until it closes or is evicted. `user` is the name from the client certificate, if any. `stop` resolves when
/// the server shuts down.
pub(super) async fn serve<M: Member>(
    connection: Connection,
    tls: (Option<Bytes>, bool),
    router: RequestRouter<M>,
    http: auto::Builder<ConnectionExecutor>,
    stop: impl Future,
) {
    // `FuturesUnordered` polls a future only after it was woken, so that requests do not pay for its locks.
    let mut evicted = FuturesUnordered::from_iter([connection.slot().evicted()]);
    tokio::select! {
        biased;
        _ = evicted.next() => {}
        () = run(connection, tls, router, http, stop) => {}
    }
}

async fn run<M: Member>(
    mut connection: Connection,
    (user, is_plain): (Option<Bytes>, bool),
    router: RequestRouter<M>,
    http: auto::Builder<ConnectionExecutor>,
    stop: impl Future,
) {
    let member = Arc::clone(router.member());
    let drain = member.drain();
    let mut stop = pin!(stop);
    // A client on a Unix socket runs on this host, and so cannot outlast the maintenance by moving.
    let is_exempt = connection.client().is_none();
    if drain.is_drained() && !is_exempt {
        tokio::select! {
            result = hold(&mut connection, drain) => if result.is_err() { return },
            _ = &mut stop => return,
        }
    }
    let admitted = drain.state();
    let (generation, mark) = if is_exempt {
        (Generation::EXEMPT, None)
    } else {
        (admitted.generation, Some(drain.client_mark()))
    };
    connection.client_mark.clone_from(&mark);
    let router = router.for_client(&connection, user, is_plain, (generation, mark));
    let close = async {
        tokio::select! {
            _ = stop => {}
            () = drain.evicted(generation) => {}
            () = expired(drain), if admitted.phase == Phase::Closed && !is_exempt => {}
        }
    };
    let mut close = FuturesUnordered::from_iter([close]);
    let (socket, memory) = (connection.socket(), router.memory());
    let served = http.serve_connection_with_upgrades(TokioIo::new(connection), router);
    let mut served = Box::pin(served.into_owned());
    // Connection errors are ignored: each request and stream has recorded its own outcome.
    let served = async move {
        tokio::select! {
            biased;
            _ = &mut served => return,
            _ = close.next() => served.as_mut().graceful_shutdown(),
        }
        drop(served.await);
    };
    memory
        .evict_if_stalled(&socket, socket.drive(FairScheduler::new(served)))
        .await;
}

/// Waits until a drained member may serve a new connection.
async fn hold(connection: &mut Connection, drain: &Drain) -> std::io::Result<()> {
    // hyper's graceful shutdown drops a connection whose protocol is unknown, and with it a request that is on its way.
    connection.read_ahead(Received::Protocol).await?;
    let mut state = drain.subscribe();
    tokio::select! {
        result = connection.read_ahead(Received::Request) => result,
        _ = state.wait_for(|state| state.phase != Phase::Closed) => Ok(()),
    }
}

/// Resolves when a connection that was admitted after the eviction should close, so that an idle one does not count as
/// a remaining client. Its streams continue.
async fn expired(drain: &Drain) {
    sleep(DRAINED_CONNECTION_AGE_MAX).await;
    if drain.state().phase != Phase::Closed {
        pending::<()>().await;
    }
}
