//! Runs TLS handshakes on a dedicated thread, so that their CPU cost delays neither the accept loop nor Raft traffic.

use std::{
    collections::VecDeque,
    future::Future,
    io,
    sync::{Mutex, PoisonError},
};

use tokio::{
    runtime::{Builder, Runtime},
    task::{AbortHandle, JoinSet},
    time::timeout,
};

use crate::{
    client_limits::Limit,
    limits::{HANDSHAKE_TIMEOUT, HANDSHAKES_MAX},
};

/// The thread that runs all TLS handshakes.
pub struct Handshakes {
    /// The handshake thread's runtime. `None` only during drop.
    runtime: Option<Runtime>,
    /// Handshakes in progress, oldest first.
    pending: Mutex<VecDeque<AbortHandle>>,
}

impl Handshakes {
    /// Starts the thread. It stops when this value is dropped.
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("handshakes")
            .enable_all()
            .build()?;
        Ok(Self {
            runtime: Some(runtime),
            pending: Mutex::default(),
        })
    }

    /// Runs `handshake` on the handshake thread. If too many handshakes are in progress, aborts the oldest, so that
    /// stalled connections cannot lock out new clients. Dropping the future aborts the handshake and closes its socket.
    pub async fn run<T: Send + 'static>(
        &self,
        handshake: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let runtime = self.runtime.as_ref().expect("the runtime is taken only on drop");
        // Create the timer on the handshake runtime. The caller's runtime may shut down first, and polling a timer of a
        // stopped runtime panics.
        let mut task = JoinSet::new();
        self.track(task.spawn_on(async { timeout(HANDSHAKE_TIMEOUT, handshake).await }, runtime.handle()));
        match task.join_next().await.expect("the set has a task") {
            Ok(Ok(done)) => done,
            Ok(Err(_)) => Err(io::Error::new(io::ErrorKind::TimedOut, "TLS handshake timed out")),
            Err(_) => Err(io::Error::other("too many concurrent TLS handshakes")),
        }
    }

    fn track(&self, task: AbortHandle) {
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        while pending.front().is_some_and(AbortHandle::is_finished) {
            pending.pop_front();
        }
        if pending.len() >= HANDSHAKES_MAX {
            pending.retain(|task| !task.is_finished());
        }
        if pending.len() >= HANDSHAKES_MAX
            && let Some(oldest) = pending.pop_front()
        {
            oldest.abort();
            Limit::TLS_HANDSHAKES.record();
        }
        pending.push_back(task);
    }
}

impl Drop for Handshakes {
    fn drop(&mut self) {
        // The drop may happen inside another runtime, where blocking is not allowed.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use futures_util::FutureExt as _;
    use tokio::{sync::oneshot, task::yield_now};

    use super::*;

    #[test]
    fn handshake_survives_shutdown_of_the_calling_runtime() {
        let handshakes = Handshakes::start().unwrap();
        let caller = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let (has_begun, begun) = mpsc::sync_channel(1);
        let (has_ended, ended) = mpsc::sync_channel(1);
        let (go_on, caller_is_gone) = oneshot::channel::<()>();
        let handshake = async move {
            has_begun.send(()).unwrap();
            caller_is_gone.await.unwrap();
            // Returning `Pending` makes `timeout` poll its timer.
            yield_now().await;
            has_ended.send(()).unwrap();
            Ok(())
        };
        let mut running = Box::pin(handshakes.run(handshake));
        assert!(caller.block_on(async { running.as_mut().now_or_never() }).is_none());
        begun.recv().unwrap();
        caller.shutdown_timeout(Duration::from_secs(5));
        go_on.send(()).unwrap();
        ended.recv_timeout(Duration::from_secs(5)).unwrap();
    }

    #[test]
    fn abandoned_handshake_releases_its_socket() {
        let handshakes = Handshakes::start().unwrap();
        let (socket, peer) = mpsc::sync_channel::<()>(1);
        let handshake = async move {
            let _socket = socket;
            std::future::pending::<io::Result<()>>().await
        };
        assert!(handshakes.run(handshake).now_or_never().is_none());
        let closed = peer.recv_timeout(HANDSHAKE_TIMEOUT / 2);
        assert_eq!(closed, Err(mpsc::RecvTimeoutError::Disconnected));
    }
}
