//! The client port of a member that is paused before it has opened its data. It serves probes and metrics, and fails the
//! connections of clients, like that of a running member that is down.

use std::{io, sync::Arc};

use axum::Router;
use hyper::{Request, body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::{conn::auto, graceful::GracefulShutdown},
};
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::codegen::Service as _;

use super::connection::{Connection, ConnectionPermit, Received};
use crate::{
    connections::Connections,
    limits::{
        ACCEPT_PAUSE, HANDSHAKE_DELAY, HANDSHAKE_DELAY_PER_ADDRESS, HEADER_BLOCK_BYTES_MAX, METRICS_CONNECTIONS_MAX,
        METRICS_STREAMS_MAX,
    },
    rpc::table::Rpc,
    tls::Listener,
    web::gateway,
};

/// Serves `routes` on `listener` until the future is dropped.
pub async fn serve_probes(listener: Listener, routes: Router) -> io::Result<()> {
    let Listener { socket, acceptor } = listener;
    socket.set_nonblocking(true)?;
    let socket = TcpListener::from_std(socket)?;
    let connections = Connections::for_probes(METRICS_CONNECTIONS_MAX);
    let (mut tasks, shutdown) = (JoinSet::new(), GracefulShutdown::new());
    loop {
        let Ok((stream, client)) = socket.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let permit = ConnectionPermit::new(&Arc::default(), connections.open(Some(client.ip())).await);
        let evicted = permit.open.slot.evicted();
        let (acceptor, routes, watcher) = (acceptor.clone(), routes.clone(), shutdown.watcher());
        let served = async move {
            let accepted = acceptor.admit(stream.into_std()?).await?;
            serve(Connection::new(accepted.stream, permit, watcher)?, routes).await
        };
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move {
            // An error concerns only this connection, and the acceptor logs why it rejected one.
            tokio::select! {
                _ = served => {}
                () = evicted => {}
            }
        });
    }
}

async fn serve(mut connection: Connection, routes: Router) -> io::Result<()> {
    // gRPC waits for the handshake, and would take a completed one for a ready member.
    connection.read_ahead(Received::Protocol).await?;
    let request = connection.read_ahead(Received::Request);
    timeout(HANDSHAKE_DELAY + HANDSHAKE_DELAY_PER_ADDRESS, request).await??;

    let (socket, slot) = (connection.socket(), connection.slot());
    let service = service_fn(move |request: Request<Incoming>| {
        let path = request.uri().path();
        let is_rpc = Rpc::of(path).is_some() || gateway::matches(path);
        let (mut routes, slot) = (routes.clone(), Arc::clone(&slot));
        async move {
            if is_rpc {
                slot.close();
                std::future::pending::<()>().await;
            }
            routes.call(request).await
        }
    });
    let mut http = auto::Builder::new(TokioExecutor::new());
    http.http1().max_buf_size(HEADER_BLOCK_BYTES_MAX);
    http.http2().max_concurrent_streams(METRICS_STREAMS_MAX);
    let served = http.serve_connection(TokioIo::new(connection), service);
    socket.drive(served).await.map_err(io::Error::other)
}
