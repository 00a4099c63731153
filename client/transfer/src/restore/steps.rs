//! Sends the steps that replace a running cluster's keys and leases. `kv`'s `apply::restore` describes them.
//!
//! Every step is idempotent, and is retried through the loss of a leader or of all members.

use std::{
    cell::{Cell, OnceCell},
    convert::Infallible,
    time::{Duration, Instant},
};

use bytes::Bytes;
use dipper_client::{
    Client, Code, Error, ServerError,
    restore::{
        Phase, RestoreClear, RestoreClose, RestoreLoad, RestoreOpen, RestorePrepare, RestoreStatusRequest,
        RestoreStatusResponse, RestoreStep, RestoreStepResponse, Step,
    },
};
use futures_util::{StreamExt, TryStreamExt};
use kv::{RocksEngine, backup::Loads};
use prost::Message as _;
use proto::{Reason, node::ChangedLease};
use tokio::{sync::mpsc, task::spawn_blocking, time::sleep};
use tokio_stream::wrappers::ReceiverStream;

use super::plan::REOPENS_AFTER;
use crate::{
    failure::{Cause, Failure},
    report::{self, Unit},
    requests::{random, unless_etcd},
    retry::retry,
};

/// How long to wait for the cluster version. A new cluster raises it just after its members have started.
pub const VERSION_TIMEOUT: Duration = Duration::from_secs(5);
pub const VERSION_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Intervals of the heartbeats that keep the cluster closed, and of those that keep the staged chunks.
const CLOSE_EVERY: Duration = Duration::from_secs(1);
const STAGE_EVERY: Duration = Duration::from_secs(10);
/// Number of concurrent loads. They overlap reading, replicating and applying.
const LOADS_IN_FLIGHT: usize = 4;
/// How long a load waits for the members to free the old keys' space.
const SPACE_AWAITED: Duration = Duration::from_mins(2);
const SPACE_POLL_EVERY: Duration = Duration::from_millis(500);
/// Attempts to send a large step to a cluster that takes small ones, and the time for each.
const ARRIVAL_ATTEMPTS: usize = 6;
const ARRIVAL_AWAITED: Duration = Duration::from_secs(30);

/// One restore or fill, as its command sends it.
pub struct Restoring {
    client: Client,
    id: u64,
    is_staging: Cell<bool>,
    /// Set once the cluster is closed.
    close: OnceCell<RestoreClose>,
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
            "this cluster cannot load a backup while it runs: that needs Dipper 0.7 or later on all members. If it is \
             etcd, check --endpoints. Otherwise upgrade it, or use `dipperctl snapshot restore`",
        ),
        Err(error) if error.row() == Some(&ServerError::PermissionDenied) => {
            Err(Failure::refused(format!("{error}: this needs the root role")))
        }
        Err(error) if error.row() == Some(&ServerError::UserEmpty) => Err(Failure::refused(format!(
            "{error}: add --user, or the certificate of a user with the root role"
        ))),
        Err(error) => Err(error.into()),
    }
}

/// Returns all leases.
pub async fn running_leases(client: &Client) -> Result<Vec<ChangedLease>, Failure> {
    let mut leases: Vec<ChangedLease> = Vec::new();
    loop {
        let request = RestoreStatusRequest {
            lists_leases: true,
            after_lease: leases.last().map_or(0, |last| last.id),
            ..RestoreStatusRequest::default()
        };
        let page = retry(client, async |client| client.restore_status(request).await).await?;
        if page.leases.is_empty() {
            return Ok(leases);
        }
        leases.extend(page.leases);
    }
}

impl Restoring {
    /// Chooses the ID of a restore. This sends nothing.
    pub fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
            id: random().max(1),
            is_staging: Cell::new(false),
            close: OnceCell::new(),
        }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    /// Begins to stage chunks.
    pub async fn prepare(&self, prepare: RestorePrepare) -> Result<(), Error> {
        self.step(Step::Prepare(prepare)).await?;
        self.is_staging.set(true);
        Ok(())
    }

    /// Closes the cluster to writes.
    pub async fn close(&self, close: RestoreClose) -> Result<RestoreStepResponse, Error> {
        let closed = self.step(Step::Close(close.clone())).await?;
        if close.standby.is_none() {
            let revision = closed.header.unwrap_or_default().revision;
            report::note(&format!("Closed the cluster to writes at revision {revision}"));
        }
        self.close.get_or_init(|| close);
        Ok(closed)
    }

    /// Runs `work`, which must not block the thread. Meanwhile keeps the cluster from undoing the steps so far.
    pub async fn with_heartbeats<T>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let repeat = async |interval, step: &dyn Fn() -> Option<Step>| -> Result<Infallible, Error> {
            loop {
                sleep(interval).await;
                if let Some(step) = step() {
                    self.step(step).await?;
                }
            }
        };
        let (close, stage) = (|| self.close_again(), || self.stage_again());
        tokio::select! {
            result = work => result,
            Err(error) = repeat(CLOSE_EVERY, &close) => Err(error.into()),
            Err(error) = repeat(STAGE_EVERY, &stage) => Err(error.into()),
        }
    }

    fn close_again(&self) -> Option<Step> {
        self.close.get().cloned().map(Step::Close)
    }

    fn stage_again(&self) -> Option<Step> {
        self.is_staging.get().then(|| Step::Stage(Box::default()))
    }

    /// Tries once to drop the staged chunks, and to reopen the cluster with its old state. Fails if it is too late.
    pub async fn abandon(&self) -> Result<(), Error> {
        let request = self.request(Step::Abandon(true));
        self.client.restore_step(&request).await.map(drop)
    }

    /// Sends a step that a proxy or a member may refuse for its size.
    pub async fn send_large(&self, step: Step) -> Result<(), Failure> {
        Ok(self.arrive(&self.request(step)).await??)
    }

    /// Fails unless a step of `bytes` reaches the closed cluster. The step belongs to no restore, so it changes nothing.
    pub async fn check_arrival(&self, bytes: usize) -> Result<(), Failure> {
        let padding = RestoreClear {
            from_key: vec![0; bytes].into(),
            ..RestoreClear::default()
        };
        let request = RestoreStep {
            id: (!self.id).max(1),
            step: Some(Step::Clear(padding)),
        };
        self.arrive(&request).await.map(drop)
    }

    /// Returns the cluster's result for `request`, or fails if it does not arrive.
    async fn arrive(&self, request: &RestoreStep) -> Result<Result<(), Error>, Failure> {
        let client = self.client.with_deadline(self.client.deadline().max(ARRIVAL_AWAITED));
        let is_result =
            |error: &Error| error.reason() == Some(Reason::RestoreEnded) || error.row() == Some(&ServerError::NoSpace);
        let mut failures = 0;
        loop {
            let error = match client.restore_step(request).await {
                Err(error) if !is_result(&error) => error,
                result => return Ok(result.map(drop)),
            };
            // An outage is waited for here, so only the size can make every attempt fail. A member also refuses a large
            // step until it has applied the close.
            if let Some(heartbeat) = self.close_again().or_else(|| self.stage_again()) {
                self.step(heartbeat).await?;
            }
            failures += 1;
            if failures == ARRIVAL_ATTEMPTS {
                return Err(Failure::refused(format!(
                    "the backup needs requests of {}, which do not reach the cluster: {error}. Raise the request size \
                     limit of any proxy, such as nginx's client_max_body_size, and the members' --max-request-bytes",
                    display::bytes(request.encoded_len() as u64)
                )));
            }
            sleep(SPACE_POLL_EVERY).await;
        }
    }

    /// Discards the history, continues at `revision`, and deletes all keys, of which there are `keys`.
    pub async fn clear(&self, revision: i64, way_back: &str, keys: u64) -> Result<(), Failure> {
        let meter = report::meter("clearing", Unit::Keys);
        let mut from_key = Bytes::new();
        loop {
            let clear = RestoreClear {
                revision,
                from_key,
                way_back: way_back.to_owned(),
            };
            let response = self.step(Step::Clear(clear)).await?;
            meter(keys.saturating_sub(response.keys), keys);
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

    /// Sends the step that makes the cluster verify the restore. Returns its revision afterwards, unless the step
    /// `enables_auth` and its response was lost.
    pub async fn last_step(&self, step: Step, enables_auth: bool) -> Result<Option<i64>, Failure> {
        let request = self.request(step);
        let mut attempts = 0;
        let attempt = async |client: &Client| {
            attempts += 1;
            client.restore_step(&request).await
        };
        match retry(&self.client, attempt).await {
            Err(error) if enables_auth && attempts > 1 && is_denial(&error) => Ok(None),
            result => Ok(result?.header.map(|header| header.revision)),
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

    pub async fn step(&self, step: Step) -> Result<RestoreStepResponse, Error> {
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

pub fn is_denial(error: &Error) -> bool {
    matches!(
        error.row(),
        Some(ServerError::UserEmpty | ServerError::PermissionDenied | ServerError::AuthFailed)
    )
}
