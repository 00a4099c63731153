//! Runs one connection from its admission to its graceful close, which a shutdown, the removal of its CA or
//! `lifecycle::steering` starts.

use std::{future::pending, pin::pin, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tonic::codegen::StdError;

use super::{
    connection::{Connection, Received},
    fair_scheduler::FairScheduler,
    http1, http2,
    router::RequestRouter,
};
use crate::{
    client_limits::record_close,
    connections::Purpose,
    lifecycle::{
        Lifecycle,
        steering::{Hold, Steering},
    },
    member::Admin,
};

/// Serves `connection` until it closes or is evicted. `user` is the name from the client certificate, if any. `stop` resolves when
/// the server shuts down, or stops trusting that certificate.
pub(super) async fn serve<M: Admin>(
    connection: Connection,
    tls: (Option<Bytes>, bool),
    router: RequestRouter<M>,
    stop: impl Future,
) {
    // `FuturesUnordered` polls a future only after it was woken, so that requests do not pay for its locks.
    let mut evicted = FuturesUnordered::from_iter([connection.slot().evicted()]);
    tokio::select! {
        biased;
        _ = evicted.next() => {}
        () = run(connection, tls, router, stop) => {}
    }
}

async fn run<M: Admin>(
    mut connection: Connection,
    (user, is_plain): (Option<Bytes>, bool),
    router: RequestRouter<M>,
    stop: impl Future,
) {
    let member = Arc::clone(router.member());
    let mut stop = pin!(stop);
    // A client on a Unix socket runs on this host, and has no other member to go to.
    let host = connection.client().map(|client| client.ip());
    let mut waited = host.and_then(|host| Hold::begin(&*member, host));
    if let Some(hold) = &waited {
        let has_waited = tokio::select! {
            has_waited = Box::pin(wait(&mut connection, hold, member.lifecycle())) => has_waited,
            _ = &mut stop => return,
        };
        let Ok(has_waited) = has_waited else { return };
        // gRPC would take a completed handshake for a ready member, and fail a request on it.
        if has_waited && member.lifecycle().is_down() {
            return;
        }
        waited = waited.filter(|_| has_waited);
    }
    let steering = host.map(|host| Steering::new(member.lifecycle(), host, waited.as_ref()));
    let router = router.for_client(&connection, user, is_plain, steering.clone());
    let slot = connection.slot();
    let steered = async {
        match &steering {
            Some(steering) => steering.closed(&slot).await,
            None => pending().await,
        }
    };
    let close = async {
        tokio::select! {
            _ = stop => {}
            () = steered => {}
        }
    };
    let mut close = FuturesUnordered::from_iter([close]);
    let (socket, memory) = (connection.socket(), router.memory());
    let closing = async {
        close.next().await;
        if let Some(steering) = &steering {
            steering.set_closing();
        }
    };
    let served = serve_http(connection, router, closing);
    memory
        .evict_if_stalled(&socket, socket.drive(FairScheduler::new(served)))
        .await;
}

/// Serves the client's version of HTTP, and closes the connection gracefully once `closing` resolves.
async fn serve_http<M: Admin>(mut connection: Connection, router: RequestRouter<M>, closing: impl Future) {
    let mut closing = pin!(closing);
    tokio::select! {
        biased;
        read = connection.read_ahead(Received::Protocol) => if read.is_err() { return },
        _ = &mut closing => return,
    }
    let ended = if connection.is_http2() {
        connection.slot().record_purpose(Purpose::Standby);
        Box::pin(http2::serve(connection, router, closing))
            .await
            .map_err(StdError::from)
    } else {
        Box::pin(http1::serve(connection, router, closing))
            .await
            .map_err(StdError::from)
    };
    // Other errors are ignored: each request and stream has recorded its own outcome.
    if let Err(error) = ended {
        record_close(&*error);
    }
}

/// Withholds the handshake until `hold` ends. Returns `false` if the client sends a request without waiting for it.
async fn wait(connection: &mut Connection, hold: &Hold, lifecycle: &Lifecycle) -> std::io::Result<bool> {
    // A graceful close drops a connection whose protocol is unknown, and with it a request that is on its way.
    connection.read_ahead(Received::Protocol).await?;
    tokio::select! {
        biased;
        result = connection.read_ahead(Received::Request) => result.map(|()| false),
        () = hold.wait(lifecycle) => Ok(true),
    }
}
