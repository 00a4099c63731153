//! Probes a cluster. Every command learns the state of a cluster here, and so treats a failed request alike.

use std::time::Duration;

use dipper_client::{Client, Error, ServerError, follow::MoveStatusRequest, restore::RestoreStatusRequest};
use futures_util::future::try_join_all;
use proto::Prefixes;

use crate::{
    plan::{Cluster, Probe},
    requests::{count, or_read_header, unless_etcd},
};

/// Time for a member to show that it runs, which needs neither a quorum nor a login.
const SIGN_OF_LIFE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the state of a cluster within the client's deadline, and which of `prefixes` have no key there.
pub async fn probe(client: &Client, prefixes: &Prefixes) -> Probe {
    let alive = client.with_deadline(SIGN_OF_LIFE_TIMEOUT);
    match probe_quickly(client, prefixes).await {
        Probe::Silent(error) if alive.page("/version").await.is_ok() => Probe::Stalled(error),
        probe => probe,
    }
}

/// Like [`probe`], but may report a cluster without a quorum as silent.
pub async fn probe_quickly(client: &Client, prefixes: &Prefixes) -> Probe {
    match Box::pin(read(client, prefixes)).await {
        Ok(cluster) => Probe::Up(Box::new(cluster)),
        Err(error) if is_rejection(&error) => Probe::Rejected(error),
        Err(error) if error.row().is_some() => Probe::Stalled(error),
        Err(error) => Probe::Silent(error),
    }
}

async fn read(client: &Client, prefixes: &Prefixes) -> Result<Cluster, Error> {
    let (alarms, status, moves) = tokio::try_join!(
        client.alarms(),
        async { unless_etcd(client.restore_status(RestoreStatusRequest::default()).await) },
        async { unless_etcd(client.move_status(&MoveStatusRequest::default()).await) },
    )?;
    let mut cluster = Cluster::of_etcd(or_read_header(client, alarms.header).await?, &alarms.alarms);
    if let Some(status) = status {
        cluster = cluster.with_status(status, Prefixes::new(moves.unwrap_or_default().followed_prefixes));
    }
    if cluster.serves(prefixes) {
        let counts = try_join_all(prefixes.as_slice().iter().map(|prefix| count(client, prefix, 0))).await?;
        let empty = prefixes.as_slice().iter().zip(counts).filter(|(_, keys)| *keys == 0);
        cluster.empty_prefixes = empty.map(|(prefix, _)| prefix.clone()).collect();
    }
    Ok(cluster)
}

/// Returns whether a member has refused the connection or the request for another reason than an outage.
fn is_rejection(error: &Error) -> bool {
    !crate::retry::is_transient(error) || error.row() == Some(&ServerError::RequestTooManyRequests)
}
