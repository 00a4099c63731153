//! Sends the steps that replace a running cluster's keys and leases. `kv`'s `apply::restore` describes them.
//!
//! Every step is idempotent, and is retried through the loss of a leader or of all members.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use bytes::Bytes;
use dipper_client::{
    Client, Code, Error, ServerError,
    follow::Custody,
    restore::{
        LeaseDigest, Phase, RestoreClear, RestoreClose, RestoreLoad, RestoreOpen, RestoreStatusRequest,
        RestoreStatusResponse, RestoreStep, RestoreStepResponse, RestoreUsers, Step,
    },
};
use futures_util::{StreamExt, TryStreamExt};
use kv::{RocksEngine, backup::Loads};
use proto::Reason;
use tokio::{sync::mpsc, task::spawn_blocking, time::sleep};
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    failure::{Cause, Failure},
    report::{self, Unit},
    requests::{random, unless_etcd},
    retry::retry,
};

/// The time after the last heartbeat at which the cluster reopens, unless it was cleared. It outlasts a request that
/// waits for a dead leader.
pub const REOPENS_AFTER: Duration = Duration::from_secs(15);
/// How long to wait for the cluster version. A new cluster raises it just after its members have started.
pub const VERSION_TIMEOUT: Duration = Duration::from_secs(5);
pub const VERSION_POLL_INTERVAL: Duration = Duration::from_millis(200);
const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
/// Number of concurrent loads. They overlap reading, replicating and applying.
const LOADS_IN_FLIGHT: usize = 4;
/// How long a load waits for the members to free the old keys' space.
const SPACE_AWAITED: Duration = Duration::from_mins(2);
const SPACE_POLL_EVERY: Duration = Duration::from_millis(500);
/// Attempts to send the largest step, and the time for each. A member refuses it until it has applied the close.
const ARRIVAL_ATTEMPTS: usize = 4;
const ARRIVAL_AWAITED: Duration = Duration::from_secs(20);
/// Maximum number of users or roles in one step.
const USERS_PER_STEP: usize = 256;

/// A restore that has closed its cluster.
pub struct Filling {
    client: Client,
    id: u64,
    close: RestoreClose,
    /// The response to the close.
    pub closed: RestoreStepResponse,
}

/// Returns the state of the cluster, and fails unless the cluster and the client's user allow a restore.
pub async fn status(client: &Client) -> Result<RestoreStatusResponse, Failure> {
    let unsupported = |text: &str| Err(Failure::from(Cause::Unsupported(text.to_owned())));
    let began = tokio::time::Instant::now();
    let status = loop {
        match client.restore_status(RestoreStatusRequest::default()).await {
            Ok(status) if !status.is_supported && began.elapsed() < VERSION_TIMEOUT => {
                tokio::time::sleep(VERSION_POLL_INTERVAL).await;
            }
            status => break status,
        }
    };
    match unless_etcd(status) {
        Ok(Some(status)) if status.is_supported => Ok(status),
        Ok(Some(_)) => unsupported(
            "this cluster cannot load a backup while it runs, because its cluster version has not risen yet. \
             `dipperctl doctor` shows the member that it waits for",
        ),
        Ok(None) => unsupported(
            "this cluster cannot load a backup while it runs: that needs Dipper 0.7 or later on all members. Upgrade \
             it, or use `dipperctl snapshot restore`",
        ),
        Err(error) if error.row() == Some(&ServerError::PermissionDenied) => {
            Err(Failure::refused(format!("{error}: this needs the root role")))
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns whether an unfinished restore has begun to delete the cluster's keys.
pub fn is_cleared(status: &RestoreStatusResponse) -> bool {
    Custody::of(false, status.follows, status.restore.as_ref()).is_partial()
}

/// Returns the digests of all leases.
pub async fn lease_digests(client: &Client) -> Result<Vec<LeaseDigest>, Failure> {
    let mut digests: Vec<LeaseDigest> = Vec::new();
    loop {
        let request = RestoreStatusRequest {
            lists_leases: true,
            after_lease: digests.last().map_or(0, |last| last.id),
            ..RestoreStatusRequest::default()
        };
        let page = retry(client, async |client| client.restore_status(request).await).await?;
        if page.leases.is_empty() {
            return Ok(digests);
        }
        digests.extend(page.leases);
    }
}

impl Filling {
    /// Prepares a restore that replaces the one in `status`, if there is one. This sends nothing.
    pub fn new(client: &Client, status: &RestoreStatusResponse, close: RestoreClose) -> Self {
        Self {
            client: client.clone(),
            id: random().max(1),
            close: RestoreClose {
                previous_id: status.restore.as_ref().map_or(0, |previous| previous.id),
                timeout_ms: REOPENS_AFTER.as_millis() as u64,
                ..close
            },
            closed: RestoreStepResponse::default(),
        }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the ID of the restore that this one replaces, or 0.
    pub fn previous_id(&self) -> u64 {
        self.close.previous_id
    }

    /// Closes the cluster to writes.
    pub async fn close(&mut self) -> Result<(), Failure> {
        self.closed = self.heartbeat().await?;
        Ok(())
    }

    /// Runs `work`, which must not block the thread, and keeps the cluster from reopening meanwhile.
    pub async fn keep_closed<T>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let heartbeats = async {
            loop {
                sleep(HEARTBEAT_EVERY).await;
                if let Err(error) = self.heartbeat().await {
                    return error;
                }
            }
        };
        tokio::select! {
            result = work => result,
            error = heartbeats => Err(error.into()),
        }
    }

    /// Returns once the cluster has confirmed that it is still closed.
    pub async fn heartbeat(&self) -> Result<RestoreStepResponse, Error> {
        self.step(Step::Close(self.close.clone())).await
    }

    /// Tries once to reopen the cluster with its old state. Fails if that is cleared already.
    pub async fn abandon(&self) -> Result<(), Error> {
        let request = self.request(Step::Abandon(true));
        self.client.restore_step(&request).await.map(drop)
    }

    /// Fails unless a step of `bytes` reaches the closed cluster, through any proxy and within the members' limit. The
    /// step belongs to no restore, so it changes nothing.
    pub async fn check_arrival(&self, bytes: usize) -> Result<(), Failure> {
        let padding = RestoreClear {
            from_key: vec![0; bytes].into(),
            ..RestoreClear::default()
        };
        let request = RestoreStep {
            id: (!self.id).max(1),
            step: Some(Step::Clear(padding)),
        };
        let client = self.client.with_deadline(self.client.deadline().max(ARRIVAL_AWAITED));
        let mut failures = 0;
        loop {
            match client.restore_step(&request).await {
                Err(error) if error.reason() != Some(Reason::RestoreEnded) => {
                    // An outage is waited for here, so only the size can make every attempt fail.
                    self.heartbeat().await?;
                    failures += 1;
                    if failures == ARRIVAL_ATTEMPTS {
                        return Err(Failure::refused(format!(
                            "the backup needs requests of {}, which do not reach the cluster: {error}. Raise the \
                             request size limit of any proxy, such as nginx's client_max_body_size, and the members' \
                             --max-request-bytes",
                            display::bytes(bytes as u64)
                        )));
                    }
                    sleep(SPACE_POLL_EVERY).await;
                }
                _ => return Ok(()),
            }
        }
    }

    /// Discards the history, continues at `revision`, and deletes all keys.
    pub async fn clear(&self, revision: i64, way_back: &str) -> Result<(), Failure> {
        let meter = report::meter("clearing", Unit::Keys);
        let mut from_key = Bytes::new();
        loop {
            let clear = RestoreClear {
                revision,
                from_key,
                way_back: way_back.to_owned(),
            };
            let response = self.step(Step::Clear(clear)).await?;
            meter(self.closed.keys.saturating_sub(response.keys), self.closed.keys);
            if response
                .restore
                .is_none_or(|restore| restore.phase() != Phase::Clearing)
            {
                return Ok(());
            }
            from_key = response.next_key;
        }
    }

    /// Sends all of `loads`, which have about `keys` keys. Returns the step that opens the cluster.
    pub async fn load(&self, mut loads: Loads<RocksEngine>, keys: u64) -> Result<RestoreOpen, Failure> {
        while let Some(load) = loads.next_leases() {
            self.send(load).await?;
        }
        let (sender, receiver) = mpsc::channel(1);
        let reader = spawn_blocking(move || {
            while let Some(load) = loads.next_keys() {
                // The receiver is gone only after a failure.
                sender.blocking_send(load).ok()?;
            }
            Some(loads.into_open())
        });
        let meter = report::meter("loading", Unit::Keys);
        let loaded = Cell::new(0);
        let send = async |load: RestoreLoad| {
            let added = load.keys.len() as u64;
            self.send(load).await?;
            loaded.update(|loaded| loaded + added);
            meter(loaded.get(), keys);
            Ok::<_, Failure>(())
        };
        let sent = ReceiverStream::new(receiver)
            .map(send)
            .buffer_unordered(LOADS_IN_FLIGHT);
        sent.try_collect::<()>().await?;
        let open = reader.await.expect("reading the scratch store does not panic");
        Ok(open.expect("the receiver took every load"))
    }

    /// Sets and removes users and roles.
    pub async fn set_users(&self, all: &RestoreUsers) -> Result<(), Failure> {
        let mut steps = Vec::new();
        let step = RestoreUsers::default;
        for roles in all.roles.chunks(USERS_PER_STEP).map(<[_]>::to_vec) {
            steps.push(RestoreUsers { roles, ..step() });
        }
        for users in all.users.chunks(USERS_PER_STEP).map(<[_]>::to_vec) {
            steps.push(RestoreUsers { users, ..step() });
        }
        for removed_users in all.removed_users.chunks(USERS_PER_STEP).map(<[_]>::to_vec) {
            steps.push(RestoreUsers {
                removed_users,
                ..step()
            });
        }
        for removed_roles in all.removed_roles.chunks(USERS_PER_STEP).map(<[_]>::to_vec) {
            steps.push(RestoreUsers {
                removed_roles,
                ..step()
            });
        }
        for users in steps {
            self.step(Step::Users(users)).await?;
        }
        Ok(())
    }

    /// Makes the cluster verify the loaded state, and open.
    pub async fn open(&self, open: RestoreOpen) -> Result<(), Failure> {
        let enables_auth = open.enable_auth.is_some();
        let request = self.request(Step::Open(open));
        let mut attempts = 0;
        let attempt = async |client: &Client| {
            attempts += 1;
            client.restore_step(&request).await
        };
        match retry(&self.client, attempt).await {
            // The first attempt has enabled authentication, although its response was lost.
            Err(error) if enables_auth && attempts > 1 && is_denial(&error) => Ok(()),
            result => Ok(result.map(drop)?),
        }
    }

    /// Sends a load, and waits while the members lack space for it.
    async fn send(&self, load: RestoreLoad) -> Result<(), Failure> {
        let began = Instant::now();
        let mut has_warned = false;
        loop {
            match self.step(Step::Load(load.clone())).await {
                // A member also refuses a large request until it has applied the close.
                Err(error) if is_exhausted(&error) && began.elapsed() < SPACE_AWAITED => {
                    if !has_warned && began.elapsed() > REOPENS_AFTER {
                        report::note(&format!("Waiting for the members to free space: {error}"));
                        has_warned = true;
                    }
                    sleep(SPACE_POLL_EVERY).await;
                }
                result => return Ok(result.map(drop)?),
            }
        }
    }

    async fn step(&self, step: Step) -> Result<RestoreStepResponse, Error> {
        let request = self.request(step);
        retry(&self.client, async |client| client.restore_step(&request).await).await
    }

    fn request(&self, step: Step) -> RestoreStep {
        RestoreStep {
            id: self.id,
            step: Some(step),
        }
    }
}

fn is_exhausted(error: &Error) -> bool {
    matches!(
        error,
        Error::Server {
            code: Code::ResourceExhausted,
            ..
        }
    )
}

fn is_denial(error: &Error) -> bool {
    matches!(
        error.row(),
        Some(ServerError::UserEmpty | ServerError::PermissionDenied | ServerError::AuthFailed)
    )
}
