//! Finds the clients that still request moved keys, in the statistics that `dipperctl top` shows.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use dipper_client::{Client, follow::PrefixMove, usage::TopRequest};
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use crate::support::member_clients::MemberClient;

/// Maximum number of observed prefixes, because each costs every request of a member a comparison under a lock.
const PREFIXES_MAX: usize = 16;
/// How long a member may take to respond after the observation.
const RESPONSE_GRACE: Duration = Duration::from_secs(2);

/// Returns the clients of each prefix of the latest `moves` that a member hears from before `due`.
pub async fn observe(
    members: &[MemberClient],
    moves: &[PrefixMove],
    due: Instant,
) -> BTreeMap<Vec<u8>, BTreeSet<String>> {
    let interval = due.saturating_duration_since(Instant::now());
    let mut found: BTreeMap<Vec<u8>, BTreeSet<String>> = BTreeMap::new();
    if interval.is_zero() {
        return found;
    }
    let prefixes = moves.iter().rev().flat_map(|moved| &moved.prefixes).take(PREFIXES_MAX);
    let observations = prefixes.flat_map(|prefix| {
        let clients = members.iter().filter_map(|member| member.client.as_ref());
        clients.map(move |client| async move {
            let clients = timeout(interval + RESPONSE_GRACE, clients_of(client, prefix, interval)).await;
            (prefix, clients.ok().flatten().unwrap_or_default())
        })
    });
    for (prefix, clients) in join_all(observations).await {
        found.entry(prefix.to_vec()).or_default().extend(clients);
    }
    found
}

async fn clients_of(member: &Client, prefix: &Bytes, interval: Duration) -> Option<Vec<String>> {
    let request = TopRequest {
        interval_ms: u32::try_from(interval.as_millis()).unwrap_or(u32::MAX).max(1),
        prefix: prefix.clone(),
        ..TopRequest::default()
    };
    let member = member.with_deadline(interval + RESPONSE_GRACE);
    let report = member.top(&request).await.ok()?.next().await?.ok()?;
    let names = report
        .clients
        .iter()
        .map(|client| String::from_utf8_lossy(&client.name));
    Some(names.map(String::from).collect())
}
