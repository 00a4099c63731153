//! Replaces the keys and leases of a running cluster with those of a backup.
//!
//! ```text
//!   close --> largest request --> way back --> clear --> load --> open
//!   |----------- can be abandoned ----------|  |-- must be finished --|
//! ```

mod steps;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use dipper_client::{
    Client, Code, Error,
    follow::Custody,
    restore::{Phase, RestoreStatusResponse, RestoreUsers},
};
use host::snapshots::Import;
use kv::{RocksEngine, View, backup::Loads};
use proto::node::EnableAuth;
use tokio::task::spawn_blocking;

pub use self::steps::{Filling, REOPENS_AFTER, is_cleared, status};
pub(crate) use self::steps::{VERSION_POLL_INTERVAL, VERSION_TIMEOUT, lease_digests};
use crate::{
    failure::Failure,
    report,
    requests::{self, random},
};

/// The state that a restore loads.
pub struct Replacement<'a> {
    pub backup: Arc<View<RocksEngine>>,
    /// The highest revision that clients may have seen elsewhere than in this cluster.
    pub seen_revision: i64,
    pub users: &'a RestoreUsers,
    pub enables_auth: bool,
}

/// The result of a restore.
pub struct Restored {
    pub revision: i64,
    pub keys: u64,
    pub ended_leases: u64,
    pub write_pause: Duration,
    pub read_pause: Duration,
}

/// The state in which a failed restore has left the cluster.
pub enum Aftermath {
    /// The cluster serves its old state again.
    Reopened,
    /// It was never closed.
    Unchanged,
    /// Its keys are partial until a restore finishes.
    Cleared,
    Finished,
    /// Another restore has begun, from this backup.
    Superseded(String),
    Unknown,
}

/// Fails if the cluster is in a state that a restore must not end.
pub async fn check_replaceable(client: &Client, status: &RestoreStatusResponse) -> Result<(), Failure> {
    let custody = Custody::of(false, status.follows, status.restore.as_ref());
    if custody.is_standby() && !custody.is_partial() {
        return Err(Failure::refused(
            "this cluster is a standby of another one. To restore into it, open it first with `dipperctl follow --end`",
        ));
    }
    let mut moves = status.moves.iter().flat_map(|table| &table.moves);
    if moves.any(|moved| !moved.phase().has_finished()) {
        return Err(Failure::refused(
            "a move of prefixes is unfinished. Finish or abandon it first; `dipperctl doctor` has the commands",
        ));
    }
    if custody.is_partial() {
        return Ok(());
    }
    match client.get("\0").count_only().await {
        Err(Error::Server {
            code: Code::DataLoss, ..
        }) => Err(Failure::refused(
            "the alarm CORRUPT has closed this cluster. If `dipperctl move` raised it, the keys are in another cluster \
             now: restore that one. If the members' data differs, use `dipperctl snapshot restore`",
        )),
        read => Ok(read.map(drop)?),
    }
}

/// Closes the cluster and replaces its state. `secure` saves the closed state and returns the way back, which `announce`
/// gets just before the first key is deleted.
pub async fn replace(
    filling: &mut Filling,
    replacement: Replacement<'_>,
    secure: impl AsyncFnOnce(&Filling) -> Result<String, Failure>,
    announce: impl FnOnce(&str),
) -> Result<Restored, Failure> {
    let backup = Arc::clone(&replacement.backup);
    let load_bytes_max = spawn_blocking(move || backup.load_bytes_max()).await;
    let load_bytes_max = load_bytes_max.expect("reading the scratch store does not panic");
    let closed_at = Instant::now();
    filling.close().await?;
    let revision = filling.closed.header.unwrap_or_default().revision;
    report::note(&format!("Closed the cluster to writes at revision {revision}"));
    let loads = Box::pin(loads(filling.client(), Arc::clone(&replacement.backup)));
    let prepare = async {
        Box::pin(filling.check_arrival(load_bytes_max)).await?;
        tokio::try_join!(Box::pin(secure(filling)), loads)
    };
    let (way_back, loads) = filling.keep_closed(prepare).await?;
    announce(&way_back);
    let cleared_at = Instant::now();
    let revision = Import::above(replacement.seen_revision).bumped(revision);
    filling.clear(revision, &way_back).await?;
    let ended_leases = loads.ended_leases() as u64;
    let mut open = filling.load(loads, replacement.backup.keys_total()).await?;
    filling.set_users(replacement.users).await?;
    open.enable_auth = replacement.enables_auth.then(EnableAuth::default);
    let keys = open.keys as u64;
    filling.open(open).await?;
    Ok(Restored {
        revision,
        keys,
        ended_leases,
        write_pause: closed_at.elapsed(),
        read_pause: cleared_at.elapsed(),
    })
}

/// Compares the closed cluster's leases with the backup's.
async fn loads(client: &Client, backup: Arc<View<RocksEngine>>) -> Result<Loads<RocksEngine>, Failure> {
    let running = lease_digests(client).await?;
    // A move may have finished since the checks.
    let moves = requests::status(client).await?.moves.unwrap_or_default();
    let loads = spawn_blocking(move || Loads::new(backup, &running, &moves, random));
    Ok(loads.await.expect("reading the scratch store does not panic"))
}

/// Reopens the cluster after a failure if that is still possible, and returns its state.
pub async fn stop(filling: &Filling) -> Aftermath {
    if filling.abandon().await.is_ok() {
        return Aftermath::Reopened;
    }
    let Ok(status) = status(filling.client()).await else {
        return Aftermath::Unknown;
    };
    let restore = status.restore.unwrap_or_default();
    let is_own = restore.id == filling.id();
    match restore.phase() {
        Phase::Clearing | Phase::Loading if is_own || restore.id == filling.previous_id() => Aftermath::Cleared,
        Phase::Finished if is_own => Aftermath::Finished,
        _ if restore.id == filling.previous_id() => Aftermath::Unchanged,
        _ => Aftermath::Superseded(restore.source),
    }
}
