//! Tells a cluster that a restore has closed from one without a leader. Both respond with `etcdserver: no leader`.

use std::time::Duration;

use dipper_client::ServerError;
use doctor::Metrics;

use crate::{args::global::Global, failure::Failure};

/// Maximum time by which the request for the cause delays the error.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether `failure` may be that of a closed cluster.
pub fn may_explain(failure: &Failure) -> bool {
    failure.message.contains(ServerError::NoLeader.text())
}

/// Adds a line to `failure` if a restore has closed the cluster.
pub async fn explain(mut failure: Failure, global: &Global) -> Failure {
    if is_closed(global).await {
        let hint = "A restore has closed the cluster, and has not finished. Run `dipperctl doctor` for the next step";
        if !failure.message.is_empty() {
            failure.message.push('\n');
        }
        failure.message.push_str(hint);
    }
    failure
}

/// Reads the metric, because only root may read the record of a restore.
async fn is_closed(global: &Global) -> bool {
    let Ok(client) = global.client() else { return false };
    let page = client.with_deadline(TIMEOUT).page("/metrics").await;
    page.is_ok_and(|page| Metrics::parse(&page).get("dipper_restore_unfinished") > Some(0.0))
}
