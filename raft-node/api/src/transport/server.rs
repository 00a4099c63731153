//! The client-serving threads. One thread accepts connections and distributes them round-robin to N current-thread
//! runtimes.
//!
//! A connection and all its requests stay on one thread, which avoids work stealing and contention on HTTP/2's locks
//! (measured: 8 us of CPU per call, against 13 us on a multi-threaded runtime). One listener per thread was rejected:
//! the kernel balances a small number of connections unevenly, and Kubernetes opens only a few.
//!
//! On shutdown, the server closes its listeners and then asks the open connections to finish. Streams end when the
//! member's lifecycle closes. Connections still open at the deadline are dropped.

use super::{
    connection::{Connection, ConnectionPermit, Traffic},
    router::RequestRouter,
    serving,
};
use crate::{
    connections::{Connections, Slot},
    lifecycle::{self, Lifecycle},
    limits::{ACCEPT_PAUSE, CONNECTIONS_WAITING_MAX},
    member::Admin,
    rpc::{admission::Admission, audit::Via, call::Context, counters::RpcCounters},
    tls::{Accepted, Acceptor, Listener, Presented},
    web::origin_checks::Web,
};
use bytes::Bytes;
use futures_util::StreamExt as _;
use hyper_util::server::graceful::GracefulShutdown;
use std::{
    future::Future,
    io,
    net::TcpStream as StdTcpStream,
    os::{fd::OwnedFd, unix::net::UnixListener},
    pin::pin,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Instant,
};
use tokio::{
    runtime::{Builder, Runtime},
    sync::{mpsc, watch},
};
use tonic_health::{
    ServingStatus,
    server::{HealthReporter, HealthService},
};

/// The service name under which gRPC health checks report the status of the whole member.
const WHOLE_MEMBER: &str = "";

type Admitted = (Accepted, ConnectionPermit);
type StopAt = Option<Instant>;

/// Handle to the running server threads.
pub struct ServerHandle {
    acceptor: Threads,
    workers: Threads,
    traffic: Arc<Traffic>,
}

/// Threads that share a shutdown signal.
struct Threads {
    stop: watch::Sender<StopAt>,
    handles: Vec<JoinHandle<()>>,
}

impl Threads {
    fn stop(self, deadline: Instant) {
        self.stop.send_replace(Some(deadline));
        for thread in self.handles {
            thread.join().expect("a panic on a server thread aborts the process");
        }
    }
}

impl ServerHandle {
    /// Returns the counters of the client connections.
    pub fn traffic(&self) -> &Arc<Traffic> {
        &self.traffic
    }

    /// Shuts the server down, letting in-flight requests finish until `deadline`. Blocks until all threads have exited.
    pub fn stop(self, deadline: Instant) {
        // Clients reconnect as soon as they see a GOAWAY. A listener that is still open would let them send a request
        // and then reset the connection, so they could not tell that the request was not executed.
        self.acceptor.stop(deadline);
        self.workers.stop(deadline);
    }
}

/// Serves `member`'s gRPC services and the `http` routes on `listeners` and `sockets`. `http` must not have a fallback.
/// `web` controls which origins and hosts may use the HTTP routes.
#[allow(clippy::needless_pass_by_value)] // Each runtime gets a clone, and the caller needs none.
pub fn serve<M: Admin>(
    member: Arc<M>,
    counters: Arc<RpcCounters>,
    (listeners, sockets): (Vec<Listener>, Vec<Listener<UnixListener>>),
    (http, web): (axum::Router, Web),
    threads: usize,
) -> io::Result<ServerHandle> {
    let (stop, stopping) = watch::channel(None);
    let health = HealthReporter::new();
    let connections = Connections::for_clients(member.limits().connections_max, member.limits().memory);
    let context = Context {
        member: Arc::clone(&member),
        counters,
        certificate: None,
        via: Via::Grpc,
        client: None,
        client_name: Bytes::new(),
        usage_record: None,
        steering: None,
        library: lifecycle::library::Library::Unknown,
        memory: Admission::new(member.limits()).connect(),
        connection: connections.placeholder(),
    };
    let traffic = Arc::new(Traffic::new(&connections, &context.memory.admission));
    let mut handles = Vec::new();
    let mut workers = Vec::new();
    for number in 0..threads.max(1) {
        let (accepted, waiting) = mpsc::channel(CONNECTIONS_WAITING_MAX);
        let router = RequestRouter::new(
            &context,
            HealthService::from_health_reporter(health.clone()),
            http.clone(),
            web.clone(),
        );
        let stopping = stopping.clone();
        let flush_inbox = Arc::clone(&member);
        handles.push(spawn(
            &format!("grpc-{number}"),
            move || flush_inbox.flush_inbox(),
            move || work(router, waiting, stopping),
        )?);
        workers.push(accepted);
    }
    let close_when_down = close_when_down(Arc::clone(member.lifecycle()), Arc::clone(&connections));
    let dispatcher = Dispatcher {
        workers,
        connections,
        traffic: Arc::clone(&traffic),
    };
    let (stop_accepting, stopping) = watch::channel(None);
    let (readiness, follow) = (member.lifecycle().readiness(), lifecycle::follow(Arc::clone(&member)));
    let report = async move { tokio::join!(follow, report_health(health, readiness), close_when_down).0 };
    let acceptor = spawn(
        "grpc-accept",
        move || member.flush_inbox(),
        move || accept((listeners, sockets), dispatcher, report, stopping),
    )?;
    Ok(ServerHandle {
        acceptor: Threads {
            stop: stop_accepting,
            handles: vec![acceptor],
        },
        workers: Threads { stop, handles },
        traffic,
    })
}

fn spawn<F: Future<Output = io::Result<()>>>(
    name: &str,
    flush_inbox: impl Fn() + Send + Sync + 'static,
    serve: impl FnOnce() -> F + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let runtime: Runtime = Builder::new_current_thread()
        .enable_all()
        .on_thread_park(flush_inbox)
        .build()?;
    let run = move || {
        runtime
            .block_on(serve())
            .expect("listeners and connections were set up by the caller");
    };
    thread::Builder::new().name(name.to_owned()).spawn(run)
}

/// Runs one worker runtime, which serves the connections assigned to it.
async fn work<M: Admin>(
    router: RequestRouter<M>,
    mut waiting: mpsc::Receiver<Admitted>,
    stopping: watch::Receiver<StopAt>,
) -> io::Result<()> {
    let open = GracefulShutdown::new();
    let mut stop = pin!(shutdown_requested(stopping.clone()));
    let deadline = loop {
        tokio::select! {
            deadline = &mut stop => break deadline,
            Some((accepted, permit)) = waiting.recv() => {
                let Ok(connection) = Connection::new(accepted.stream, permit, open.watcher()) else { continue };
                let tls = (accepted.user, accepted.is_plain);
                let stop = must_close(connection.slot(), accepted.presented, stopping.clone());
                tokio::spawn(serving::serve(connection, tls, router.clone(), stop));
            }
        }
    };
    drop(waiting);
    tokio::select! {
        () = open.shutdown() => {}
        () = tokio::time::sleep_until(deadline.into()) => {}
    }
    Ok(())
}

/// Resolves when the connection in `slot` must close gracefully: on shutdown, or once its certificate's CA is removed.
async fn must_close(slot: Arc<Slot>, presented: Option<Arc<Presented>>, stopping: watch::Receiver<StopAt>) {
    let Some(presented) = presented else {
        shutdown_requested(stopping).await;
        return;
    };
    tokio::select! {
        _ = shutdown_requested(stopping) => {}
        () = presented.distrusted() => {
            let _ = slot.distrusted.set(());
        }
    }
}

/// Waits for a shutdown request and returns its deadline.
async fn shutdown_requested(mut stopping: watch::Receiver<StopAt>) -> Instant {
    match stopping.wait_for(Option::is_some).await.map(|deadline| *deadline) {
        Ok(Some(deadline)) => deadline,
        // The handle was dropped without calling `stop`, so keep serving until the process exits.
        Ok(None) | Err(_) => std::future::pending().await,
    }
}

struct Dispatcher {
    workers: Vec<mpsc::Sender<Admitted>>,
    connections: Arc<Connections>,
    traffic: Arc<Traffic>,
}

/// Accepts connections until the shutdown. `report` keeps the lifecycle and the gRPC health status up to date.
async fn accept(
    (listeners, sockets): (Vec<Listener>, Vec<Listener<UnixListener>>),
    dispatcher: Dispatcher,
    report: impl Future<Output = ()> + Send + 'static,
    stopping: watch::Receiver<StopAt>,
) -> io::Result<()> {
    let dispatcher = Arc::new(dispatcher);
    let mut tasks = tokio::task::JoinSet::new();
    // Tasks start in this order, so the health status is set before any connection is accepted.
    tasks.spawn(report);
    for Listener {
        socket: listener,
        acceptor,
    } in listeners
    {
        listener.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let dispatcher = Arc::clone(&dispatcher);
        tasks.spawn(async move { dispatcher.accept_from(&listener, &acceptor).await });
    }
    for Listener {
        socket: listener,
        acceptor,
    } in sockets
    {
        listener.set_nonblocking(true)?;
        let listener = tokio::net::UnixListener::from_std(listener)?;
        let dispatcher = Arc::clone(&dispatcher);
        tasks.spawn(async move { dispatcher.accept_from_socket(&listener, &acceptor).await });
    }
    drop(dispatcher);
    shutdown_requested(stopping).await;
    tasks.shutdown().await;
    Ok(())
}

impl Dispatcher {
    async fn accept_from(&self, listener: &tokio::net::TcpListener, acceptor: &Acceptor) {
        let mut next = 0;
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    next = (next + 1) % self.workers.len();
                    let stream = stream.set_nodelay(true).and_then(|()| stream.into_std());
                    self.hand_over(stream, acceptor, next).await;
                }
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            }
        }
    }

    async fn accept_from_socket(&self, listener: &tokio::net::UnixListener, acceptor: &Acceptor) {
        let mut next = 0;
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    next = (next + 1) % self.workers.len();
                    // Treat the Unix socket as a `TcpStream`: both use the same system calls for I/O.
                    let stream = stream.into_std().map(|stream| OwnedFd::from(stream).into());
                    self.hand_over(stream, acceptor, next).await;
                }
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            }
        }
    }

    /// Passes a connection to a worker, after its TLS handshake if it needs one.
    async fn hand_over(&self, stream: io::Result<StdTcpStream>, acceptor: &Acceptor, worker: usize) {
        let Ok(stream) = stream else { return };
        let host = stream.peer_addr().ok().map(|address| address.ip());
        let permit = ConnectionPermit::new(&self.traffic, self.connections.open(host).await);
        let worker = &self.workers[worker];
        if acceptor.is_plain() {
            return drop(worker.send((Accepted::plain(stream.into()), permit)).await);
        }
        let (acceptor, worker) = (acceptor.clone(), worker.clone());
        tokio::spawn(async move {
            let evicted = permit.open.slot.evicted();
            tokio::select! {
                // The acceptor logs why it rejected a connection.
                accepted = acceptor.admit(stream) => if let Ok(accepted) = accepted {
                    drop(worker.send((accepted, permit)).await);
                },
                () = evicted => {}
            }
        });
    }
}

/// Closes the applications' connections whenever the member goes down, as the exit of its process would.
async fn close_when_down(lifecycle: Arc<Lifecycle>, connections: Arc<Connections>) {
    loop {
        lifecycle.goes_down().await;
        connections.close_applications();
    }
}

async fn report_health(health: HealthReporter, readiness: impl futures_util::Stream<Item = bool>) {
    let (mut readiness, mut reported) = (pin!(readiness), None);
    while let Some(is_ready) = readiness.next().await {
        if reported.replace(is_ready) != Some(is_ready) {
            let status = if is_ready {
                ServingStatus::Serving
            } else {
                ServingStatus::NotServing
            };
            health.set_service_status(WHOLE_MEMBER, status).await;
        }
    }
}
