//! Reads what a destination reports about its role as a standby, and opens one whose source is lost.

use std::time::Duration;

use dipper_client::{
    Client, Error,
    follow::{FollowRequest, RaiseCause},
    restore::{RestoreStatusRequest, RestoreStatusResponse, Standby},
};
use futures_util::future::join_all;

use super::{alarms, raise::Bump, revision::linearizable_header};
use crate::{
    args::global::Global,
    failure::{Exit, Failure},
    output::print_line,
    support::{filling::is_cleared, past::is_unsupported, retry::retry},
};

/// Time after which a source that has not confirmed its quorum is taken to be lost.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits for the destination, and returns its status. It is empty for etcd, and for Dipper before 0.7.
pub async fn status(destination: &Client) -> Result<RestoreStatusResponse, Error> {
    retry(destination, status_once).await
}

async fn status_once(destination: &Client) -> Result<RestoreStatusResponse, Error> {
    match destination.restore_status(RestoreStatusRequest::default()).await {
        Err(error) if is_unsupported(&error) => Ok(RestoreStatusResponse::default()),
        result => result,
    }
}

/// Runs `follow --end`. Unless `is_forced`, it refuses while the source has a quorum.
pub async fn end(source: &Global, destination: &Global, bump: Bump, is_forced: bool) -> Result<(), Failure> {
    let client = destination.client()?;
    let status = status_once(&client).await?;
    if status.follows && is_cleared(&status) {
        let text = "the fill of this standby has not finished, so it lacks keys. Repeat the command that began it. If \
                    the source is lost, restore its backup here with `dipperctl restore`";
        return Err(Failure::new(Exit::Error, text));
    }
    // Check that the destination is following before changing its alarms.
    match client.follow(&FollowRequest::default()).await {
        Err(Error::Server { text, .. }) if text == kv::NOT_FOLLOWING.text() => {
            let text = "the destination does not follow another cluster, so it already accepts writes";
            return Err(Failure::new(Exit::Error, text));
        }
        result => drop(result?),
    }
    if let Some(standby) = status.restore.and_then(|fill| fill.standby)
        && !is_forced
        && has_quorum(&standby, [&source.without_login(), destination]).await
    {
        let text = format!(
            "the source at {} is not lost, so both clusters could accept writes. Switch with `dipperctl move`, or stop \
             the source first. To open the standby as an independent copy, add --force",
            standby.source_endpoints.join(",")
        );
        return Err(Failure::new(Exit::Error, text));
    }
    alarms::clear_inherited(&client).await?;
    let revision = if bump.keeps_revision() {
        let end = FollowRequest {
            ends: true,
            ..FollowRequest::default()
        };
        client.follow(&end).await?.header.unwrap_or_default().revision
    } else {
        bump.raise(&client, RaiseCause::EndsFollowing(true)).await?
    };
    print_line(&format!("the destination now accepts writes after revision {revision}"))
}

/// Returns whether the source of `standby` serves a linearizable read with one of `credentials`. The destination's are
/// worth trying, because it has the source's users.
async fn has_quorum(standby: &Standby, credentials: [&Global; 2]) -> bool {
    if standby.source_endpoints.is_empty() {
        return false;
    }
    let cluster_ids = credentials.map(async |global| {
        let client = global.client_of(&standby.source_endpoints).ok()?;
        let header = linearizable_header(&client.with_deadline(SOURCE_TIMEOUT)).await.ok()?;
        Some(header.cluster_id)
    });
    join_all(cluster_ids).await.contains(&Some(standby.source_id))
}
