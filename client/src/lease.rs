//! Lease requests, and the background task that keeps a lease alive.
//!
//! The task renews the lease three times per TTL. It stops when the server reports that the lease no longer exists. It
//! also stops one full TTL after sending the last successful renewal, because the lease may have expired by then.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    lease_client::LeaseClient,
};
use tokio::{
    sync::{mpsc, watch},
    task::JoinHandle,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, metadata::MetadataValue};

use crate::{
    Client, Error,
    error::from_status,
    transport::{
        attempt::request_under,
        backoff::Backoff,
        leader,
        retry::{self, LastError, ROUND_PAUSE},
        route::{Endpoint, Failure, failure_of},
        silence,
        wire::Wire,
    },
};

/// Time to wait for a renewal response before switching to another member. Responses normally take milliseconds. Each
/// consecutive timeout adds this duration to the wait, so that renewals still succeed on a slow cluster.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Number of renewals per TTL. Renewing three times lets a lease survive two lost responses.
const RENEWALS_PER_TTL: u32 = 3;

/// Minimum interval between renewals, regardless of the TTL.
const RENEW_INTERVAL_MIN: Duration = Duration::from_millis(300);

fn lease(endpoint: &Endpoint) -> LeaseClient<Wire> {
    LeaseClient::new(endpoint.wire.clone()).max_decoding_message_size(usize::MAX)
}

impl Client {
    /// Creates a lease with a server-chosen ID. The server may grant a longer TTL than `ttl_seconds`.
    ///
    /// After [`Error::UnknownOutcome`], an unused lease may exist until its TTL expires.
    ///
    /// ```no_run
    /// # async fn session(client: dipper_client::Client) -> Result<(), dipper_client::Error> {
    /// let lease = client.lease_grant(60).await?;
    /// client.put("sessions/ann", "active").lease(lease.id).await?;
    ///
    /// // Restart the TTL once. `lease_keep_alive` does so continuously.
    /// client.lease_keep_alive_once(lease.id).await?;
    ///
    /// // The key is deleted when the lease expires or is revoked.
    /// client.lease_revoke(lease.id).await?;
    /// assert!(client.get("sessions/ann").await?.kvs.is_empty());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lease_grant(&self, ttl_seconds: i64) -> Result<LeaseGrantResponse, Error> {
        self.lease_grant_with(LeaseGrantRequest {
            ttl: ttl_seconds,
            id: 0,
        })
        .await
    }

    /// Like [`Client::lease_grant`], but lets the caller choose the ID. Fails if the ID is in use.
    pub async fn lease_grant_with(&self, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Error> {
        self.write(
            |endpoint, attempt| async move { lease(&endpoint).lease_grant(request_under(request, attempt)).await },
        )
        .await
    }

    /// Revokes a lease and deletes its keys in a single revision.
    pub async fn lease_revoke(&self, id: i64) -> Result<LeaseRevokeResponse, Error> {
        let request = LeaseRevokeRequest { id };
        self.write(
            |endpoint, attempt| async move { lease(&endpoint).lease_revoke(request_under(request, attempt)).await },
        )
        .await
    }

    /// Returns a lease's remaining TTL in seconds, or -1 if the lease does not exist. If `request.keys` is set, the
    /// response also lists the lease's keys that are inside the client's [namespace](Client::namespace).
    pub async fn lease_time_to_live(&self, request: LeaseTimeToLiveRequest) -> Result<LeaseTimeToLiveResponse, Error> {
        self.read(|endpoint, attempt| async move {
            lease(&endpoint)
                .lease_time_to_live(request_under(request, attempt))
                .await
        })
        .await
        .map(|response| self.strip_prefix(response))
    }

    /// Returns the IDs of all leases.
    pub async fn lease_list(&self) -> Result<LeaseLeasesResponse, Error> {
        self.read(|endpoint, attempt| async move {
            lease(&endpoint)
                .lease_leases(request_under(LeaseLeasesRequest {}, attempt))
                .await
        })
        .await
    }

    /// Renews a lease once. Renewal is idempotent, so it is retried like a read.
    ///
    /// Fails with [`ServerError::LeaseNotFound`](crate::ServerError::LeaseNotFound) if the lease has expired or was
    /// revoked.
    pub async fn lease_keep_alive_once(&self, id: i64) -> Result<LeaseKeepAliveResponse, Error> {
        let attempts = AtomicU32::new(0);
        let response = self
            .read(|endpoint, _| {
                let response_timeout = RESPONSE_TIMEOUT * (attempts.fetch_add(1, Ordering::Relaxed) + 1);
                async move {
                    endpoint.wire.connect().await?;
                    let mut stream = KeepAliveStream::open(&endpoint, id, response_timeout).await?;
                    stream.receive().await.map(Response::new)
                }
            })
            .await?;
        if response.ttl > 0 {
            Ok(response)
        } else {
            Err(lease_not_found())
        }
    }

    /// Spawns a task that renews a lease until the returned handle is closed or dropped. Must be called within a tokio
    /// runtime.
    ///
    /// Holding a lease does not guarantee mutual exclusion, because the lease can expire before the holder notices.
    /// Protect writes that depend on the lease with a comparison in a [`Txn`](crate::Txn).
    ///
    /// ```no_run
    /// # async fn register(client: dipper_client::Client) -> Result<(), dipper_client::Error> {
    /// use dipper_client::KeepAliveState;
    ///
    /// let lease = client.lease_grant(10).await?;
    /// let mut keep_alive = client.lease_keep_alive(lease.id);
    /// client.put("workers/7", "ready").lease(lease.id).await?;
    /// while let Some(state) = keep_alive.changed().await {
    ///     if let KeepAliveState::Lost(error) = state {
    ///         return Err(error);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn lease_keep_alive(&self, id: i64) -> KeepAlive {
        let (sender, state) = watch::channel(KeepAliveState::Starting);
        let task = tokio::spawn(
            Renewal {
                client: self.clone(),
                id,
                state: sender,
            }
            .run(),
        );
        KeepAlive { state, task }
    }
}

/// Returns the error for a lease that has expired or was revoked.
pub(crate) fn lease_not_found() -> Error {
    Error::from_text(tonic::Code::NotFound, proto::Error::LeaseNotFound.text())
}

/// The last known state of a lease that a [`KeepAlive`] renews.
#[derive(Clone, Debug, PartialEq)]
pub enum KeepAliveState {
    /// No renewal has succeeded yet.
    Starting,
    /// The lease is alive. Holds the latest renewal response, whose `ttl` counts from the time of that renewal.
    Alive(LeaseKeepAliveResponse),
    /// The lease expired or was revoked, no renewal succeeded for a full TTL, or the first renewal failed. The renewal
    /// task has stopped.
    Lost(Error),
}

/// A handle to a lease renewal task, created by [`Client::lease_keep_alive`].
///
/// Dropping it stops the renewals, and the lease then expires after its TTL.
#[derive(Debug)]
pub struct KeepAlive {
    state: watch::Receiver<KeepAliveState>,
    task: JoinHandle<()>,
}

impl KeepAlive {
    /// Returns the current state. The lease counts as lost once the task's runtime has shut down.
    pub fn state(&self) -> KeepAliveState {
        let has_exited = self.state.has_changed().is_err();
        match &*self.state.borrow() {
            KeepAliveState::Starting | KeepAliveState::Alive(_) if has_exited => {
                KeepAliveState::Lost(Error::runtime_gone())
            }
            state => state.clone(),
        }
    }

    /// Returns a receiver of state changes that does not borrow the handle.
    pub(crate) fn subscribe(&self) -> watch::Receiver<KeepAliveState> {
        self.state.clone()
    }

    /// Waits for the next renewal or the loss of the lease. Returns `None` after the loss has been reported, or once
    /// the task's runtime has shut down.
    pub async fn changed(&mut self) -> Option<KeepAliveState> {
        self.state.changed().await.ok()?;
        Some(self.state.borrow_and_update().clone())
    }

    /// Stops the renewals and waits for the task to exit. Does not revoke the lease.
    pub async fn close(mut self) {
        self.task.abort();
        // It does not matter whether the task was aborted or had already finished.
        let _ = (&mut self.task).await;
    }
}

impl Drop for KeepAlive {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Renewal {
    client: Client,
    id: i64,
    state: watch::Sender<KeepAliveState>,
}

impl Renewal {
    async fn run(self) {
        // The TTL is unknown until the first response, so use the call deadline as the limit for the first renewal.
        let mut lost_at = self.client.transport.deadline();
        let mut last_error = LastError::default();
        let mut response_timeout = RESPONSE_TIMEOUT;
        let mut backoff = Backoff::for_streams();
        while Instant::now() < lost_at {
            let mut endpoint = leader::write_endpoint(&self.client.transport).await;
            let connected = timeout_at(lost_at, retry::connected(&self.client.transport, &endpoint)).await;
            let (began, was_lost_at) = (Instant::now(), lost_at);
            let mut failure = Failure::Unresponsive;
            let end = match connected {
                Ok(Ok(connected)) => {
                    endpoint = connected;
                    let mut evictions = endpoint.health().evictions();
                    tokio::select! {
                        end = self.renew_on(&endpoint, &mut lost_at, response_timeout) => end,
                        () = silence::evicted(&self.client.transport, &endpoint, &mut evictions) => continue,
                    }
                }
                Ok(Err(status)) => StreamEnd::Failed(status),
                Err(_) => StreamEnd::TtlElapsed,
            };
            match end {
                StreamEnd::LeaseGone => {
                    last_error.error = Some(lease_not_found());
                    break;
                }
                StreamEnd::Failed(status) => {
                    // If this stream renewed the lease, the cluster is not slow, so reset the timeout to detect a
                    // failed member quickly. If the stream timed out without a renewal, wait longer next time.
                    if lost_at != was_lost_at {
                        (response_timeout, last_error) = (RESPONSE_TIMEOUT, LastError::default());
                        backoff.reset();
                    } else if began.elapsed() >= response_timeout {
                        response_timeout += RESPONSE_TIMEOUT;
                    }
                    failure = failure_of(&status);
                    let error = from_status(&status);
                    // A wrong password is not retried, because each attempt is a denial in the audit log.
                    let is_starting = *self.state.borrow() == KeepAliveState::Starting;
                    let is_final = is_starting && error.row() == Some(&proto::Error::AuthFailed);
                    self.client.transport.route.invalidate_token(&error, began);
                    last_error.record(&endpoint, error);
                    if is_final {
                        break;
                    }
                }
                StreamEnd::TtlElapsed => {}
            }
            self.client.transport.route.failed(&endpoint, failure);
            // Keep trying often near the end of the TTL, so that the backoff does not cost the lease.
            let delay_max = lost_at.saturating_duration_since(Instant::now()) / 4;
            sleep(backoff.next_delay().min(delay_max.max(ROUND_PAUSE))).await;
        }
        let error = self.client.transport.deadline_error(last_error.error);
        tracing::warn!(lease_id = self.id, %error, "lease lost");
        self.state.send_replace(KeepAliveState::Lost(error));
    }

    /// Renews the lease over one stream until the stream closes, a response times out, or `lost_at` passes. Every
    /// successful renewal moves `lost_at` forward.
    async fn renew_on(&self, endpoint: &Arc<Endpoint>, lost_at: &mut Instant, response_timeout: Duration) -> StreamEnd {
        let mut sent_at = Instant::now();
        let open = KeepAliveStream::open(endpoint, self.id, response_timeout);
        let mut stream = match timeout_at(*lost_at, silence::supervised(&self.client.transport, endpoint, open)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(status)) => return StreamEnd::Failed(status),
            Err(_) => return StreamEnd::TtlElapsed,
        };
        loop {
            let receive = silence::supervised(&self.client.transport, endpoint, stream.receive());
            let response = match timeout_at(*lost_at, receive).await {
                Ok(Ok(response)) if response.ttl <= 0 => return StreamEnd::LeaseGone,
                Ok(Ok(response)) => response,
                Ok(Err(status)) => return StreamEnd::Failed(status),
                Err(_) => return StreamEnd::TtlElapsed,
            };
            let ttl = Duration::from_secs(response.ttl.unsigned_abs());
            // Count the TTL from when the request was sent. The leader cannot have renewed the lease any earlier, so
            // `lost_at` is never later than the real expiry.
            *lost_at = sent_at + ttl;
            self.state.send_replace(KeepAliveState::Alive(response));
            sleep_until(sent_at + (ttl / RENEWALS_PER_TTL).max(RENEW_INTERVAL_MIN)).await;
            sent_at = Instant::now();
            if stream.send(self.id).await.is_err() {
                return StreamEnd::Failed(Status::unavailable("the stream ended"));
            }
        }
    }
}

/// The reason a keep-alive stream stopped.
enum StreamEnd {
    LeaseGone,
    /// No renewal succeeded in time, so the lease may have expired.
    TtlElapsed,
    Failed(Status),
}

struct KeepAliveStream {
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
    response_timeout: Duration,
}

impl KeepAliveStream {
    /// Opens a stream and sends the first renewal.
    async fn open(endpoint: &Endpoint, id: i64, response_timeout: Duration) -> Result<Self, Status> {
        let (requests, receiver) = mpsc::channel(1);
        requests
            .try_send(LeaseKeepAliveRequest { id })
            .expect("a new channel has capacity");
        let mut request = Request::new(ReceiverStream::new(receiver));
        request
            .metadata_mut()
            .insert("hasleader", MetadataValue::from_static("true"));
        let responses = timeout(response_timeout, lease(endpoint).lease_keep_alive(request)).await;
        let responses = responses.map_err(|_| Self::timed_out())??.into_inner();
        Ok(Self {
            requests,
            responses,
            response_timeout,
        })
    }

    async fn send(&self, id: i64) -> Result<(), mpsc::error::SendError<LeaseKeepAliveRequest>> {
        self.requests.send(LeaseKeepAliveRequest { id }).await
    }

    async fn receive(&mut self) -> Result<LeaseKeepAliveResponse, Status> {
        let response = timeout(self.response_timeout, self.responses.message())
            .await
            .map_err(|_| Self::timed_out())??;
        response.ok_or_else(|| Status::unavailable("the stream ended"))
    }

    fn timed_out() -> Status {
        Status::unavailable("no response to a lease keep-alive")
    }
}
