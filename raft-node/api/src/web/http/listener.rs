//! The server of `--listen-metrics-urls`. It limits its connections, because they compete with the store for file
//! descriptors. At the limit it closes the oldest connection, so that a new probe always gets through.

use std::{io, pin::pin, time::Duration};

use axum::Router;
use hyper::service::service_fn;
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::{
        conn::auto,
        graceful::{GracefulShutdown, Watcher},
    },
};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::codegen::Service as _;

use crate::{
    client_limits::record_close,
    connections::Connections,
    limits::{ACCEPT_PAUSE, HEADER_BLOCK_BYTES_MAX, METRICS_CONNECTIONS_MAX, METRICS_STREAMS_MAX},
    tls::{Acceptor, Listener},
};

/// Grace period for in-flight responses when the metrics server stops. A scrape takes milliseconds.
pub(super) const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Serves `routes` on a dedicated listener until `stop` resolves, then lets in-flight requests finish.
pub async fn serve_metrics(listener: Listener, routes: Router, stop: impl Future<Output = ()>) -> io::Result<()> {
    let Listener { socket, acceptor } = listener;
    socket.set_nonblocking(true)?;
    let socket = TcpListener::from_std(socket)?;
    let connections = Connections::for_probes(METRICS_CONNECTIONS_MAX);
    let (mut stop, mut tasks, shutdown) = (pin!(stop), JoinSet::new(), GracefulShutdown::new());
    loop {
        let accepted = tokio::select! {
            accepted = socket.accept() => accepted,
            () = &mut stop => break,
        };
        let Ok((stream, client)) = accepted else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let open = connections.open(Some(client.ip())).await;
        let served = serve(stream, acceptor.clone(), routes.clone(), shutdown.watcher());
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move {
            tokio::select! {
                () = served => {}
                () = open.slot.evicted() => {}
            }
            drop(open);
        });
    }
    drop(socket);
    // Dropping the tasks closes the connections that are still open.
    let _ = timeout(SHUTDOWN_GRACE_PERIOD, shutdown.shutdown()).await;
    Ok(())
}

async fn serve(stream: TcpStream, acceptor: Acceptor, routes: Router, shutdown: Watcher) {
    // The acceptor logs why it rejected a connection.
    let Ok(stream) = acceptor.admit_here(stream).await else {
        return;
    };
    let mut http = auto::Builder::new(TokioExecutor::new());
    http.http1().max_buf_size(HEADER_BLOCK_BYTES_MAX);
    http.http2()
        .timer(TokioTimer::new())
        .initial_connection_window_size(u32::from(u16::MAX))
        .max_concurrent_streams(METRICS_STREAMS_MAX);
    let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| routes.clone().call(request));
    let served = http.serve_connection(TokioIo::new(stream), service);
    if let Err(error) = shutdown.watch(served.into_owned()).await {
        record_close(&*error);
    }
}
