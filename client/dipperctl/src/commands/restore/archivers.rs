//! Waits for the cluster's archive before a restore clears it, which discards the changes that the archive still lacks.

use std::time::Duration;

use dipper_client::Client;
use doctor::Metrics;
use futures_util::future::{join_all, select_all};
use tokio::time::{sleep, timeout};
use transfer::checks::{Check, Skipped};

use crate::{args::global::Global, failure::Failure, output::print_note, support::member_clients::member_clients};

/// How long the archiver may take to write the last changes. It needs 5 s at most while it is healthy.
const ARCHIVE_AWAITED: Duration = Duration::from_secs(12);
/// The age of an archive from which the command does not wait for it, as in the alert `dipperArchiveBehind`.
const ARCHIVE_FAILING_AFTER: Duration = Duration::from_mins(1);
const ARCHIVE_GAP: &str = "Warning: the cluster's archive lacks its last changes, and will have a gap there";
const ARCHIVE_POLL_EVERY: Duration = Duration::from_millis(100);

/// Returns a member's metrics, or none if it does not serve them.
async fn metrics(client: &Client) -> Metrics {
    Metrics::parse(&client.page("/metrics").await.unwrap_or_default())
}

/// Returns a client of each member whose archive keeps up. A follower's report lags the leader's by seconds.
pub async fn archivers(global: &Global, skipped: &Skipped) -> Result<Vec<Client>, Failure> {
    let members = member_clients(global).await?;
    let pages = members.into_iter().map(async |member| {
        let client = member.client?;
        Some((Metrics::parse(&client.page("/metrics").await.ok()?), client))
    });
    let pages: Vec<(Metrics, Client)> = join_all(pages).await.into_iter().flatten().collect();
    if pages.is_empty() && !skipped.0.contains(&Check::Archive) {
        let text = "no member has served /metrics, so this command cannot wait for the archive to get the last changes";
        return Err(Check::Archive.refusal(text).into());
    }
    let age = |(metrics, client): (Metrics, Client)| Some((metrics.get("dipper_archive_age_seconds")?, client));
    let mut ages: Vec<(f64, Client)> = pages.into_iter().filter_map(age).collect();
    if !ages.is_empty() && ages.iter().all(|(age, _)| *age >= ARCHIVE_FAILING_AFTER.as_secs_f64()) {
        print_note(ARCHIVE_GAP);
        ages.clear();
    }
    Ok(ages.into_iter().map(|(_, client)| client).collect())
}

/// Waits a while until one of `archivers` has found `revision` in its archive.
pub async fn await_archive(archivers: &[Client], revision: i64) {
    if archivers.is_empty() {
        return;
    }
    let poll = async |client: &Client| {
        while metrics(client).await.get("dipper_archive_restorable_revision") < Some(revision as f64) {
            sleep(ARCHIVE_POLL_EVERY).await;
        }
    };
    let first = select_all(archivers.iter().map(|client| Box::pin(poll(client))));
    if timeout(ARCHIVE_AWAITED, first).await.is_err() {
        print_note(ARCHIVE_GAP);
    }
}
