//! Replaces the keys of a running cluster with those of a backup.
//!
//! | module | role |
//! |---|---|
//! | [`plan`] | chooses the route, the revision and the steps, without I/O |
//! | `staged` | stages the difference while the cluster serves, and commits it |
//! | `direct` | clears the cluster, and loads the backup |
//! | `changes`, `way_back` | fetch and save the state that is replaced |
//! | `steps` | sends the steps, also those of a fill |

mod changes;
mod direct;
pub mod plan;
mod staged;
mod steps;
mod way_back;

use std::time::Duration;

use dipper_client::{
    Client, Code, Error,
    restore::{Phase, RestoreStatusResponse},
};
use tokio::task::spawn_blocking;

pub(crate) use self::steps::{VERSION_POLL_INTERVAL, VERSION_TIMEOUT, running_leases};
pub use self::{
    changes::Changes,
    direct::{Direct, Saved},
    plan::is_cleared,
    staged::{Mirror, Staged},
    steps::{Restoring, status},
    way_back::{WayBack, WayBackTarget, position_of},
};
use crate::failure::Failure;

/// The result of a restore.
pub struct Restored {
    pub revision: i64,
    pub ended_leases: u64,
    pub write_pause: Duration,
    pub read_pause: Duration,
}

/// The state in which a failed restore has left the cluster.
pub enum Aftermath {
    /// The cluster is as it was before.
    Unchanged,
    /// Its keys are partial until another restore finishes.
    Cleared,
    /// It finishes this restore without the command.
    Committed,
    Finished,
    /// Another restore has begun, from this backup.
    Superseded(String),
    Unknown,
}

/// Fails if the cluster is in a state that a restore must not end.
pub async fn check_replaceable(client: &Client, status: &RestoreStatusResponse) -> Result<(), Failure> {
    if let Some(text) = plan::obstacle(status) {
        return Err(Failure::refused(text));
    }
    if is_cleared(status) {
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

/// Undoes the steps of a restore that has failed, if that is still possible. `before` is the status that it began with.
pub async fn stop(restoring: &Restoring, before: &RestoreStatusResponse) -> Aftermath {
    if restoring.abandon().await.is_ok() {
        return Aftermath::Unchanged;
    }
    let Ok(status) = status(restoring.client()).await else {
        return Aftermath::Unknown;
    };
    let previous_id = before.restore.as_ref().map_or(0, |previous| previous.id);
    let has_record = status.restores.iter().any(|record| record.id == restoring.id());
    let restore = status.restore.unwrap_or_default();
    let is_own = restore.id == restoring.id();
    match restore.phase() {
        Phase::Swapping if is_own => Aftermath::Committed,
        Phase::Finished if is_own => Aftermath::Finished,
        _ if has_record => Aftermath::Finished,
        _ if restore.is_cleared() && (is_own || restore.id == previous_id) => Aftermath::Cleared,
        _ if restore.id == previous_id => Aftermath::Unchanged,
        // The step that abandons it has failed, and the commit may still arrive.
        _ if is_own => Aftermath::Unknown,
        _ => Aftermath::Superseded(restore.source),
    }
}

/// Starts `work` on a thread that may block.
fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> impl Future<Output = T> {
    let task = spawn_blocking(work);
    async { task.await.expect("using a scratch store does not panic") }
}
