//! Decides whether a cluster that is in use can take the keys with some prefixes. These checks change nothing.

use std::collections::BTreeSet;

use bytes::Bytes;
use dipper_client::{Client, Error, ServerError, authpb::permission::Type};
use kv::auth::KeyRanges;
use proto::{KeyRange, Prefixes};

use super::{
    destination::{Demand, has_capacity},
    skipped::Skipped,
};
use crate::{
    copy::leases,
    failure::Failure,
    frontend::Site,
    report,
    requests::{move_status, status},
    retry::retry,
};

/// The share of the quota that a copy may fill. The destination's own writes must not fail meanwhile.
const QUOTA_PERCENT: u64 = 90;
/// A key is on disk as its latest value, in its event and in the Raft log.
const DISK_COPIES: u64 = 3;

/// Fails if the source would refuse to close the keys with `prefixes`.
pub async fn is_closable(source: &Client, prefixes: &Prefixes) -> Result<(), Failure> {
    let obstacle = move_status(source, prefixes).await?.obstacle;
    if !obstacle.is_empty() {
        return Err(Failure::refused(obstacle.trim_start_matches("dipper: ")));
    }
    Ok(())
}

/// Fails if the destination has a key with `prefix`.
pub async fn has_no_key(destination: &Client, prefix: &Bytes) -> Result<(), Failure> {
    let first = async |client: &Client| client.get(prefix.clone()).prefix().keys_only().limit(1).await;
    let found = retry(destination, first).await?;
    let Some(pair) = found.kvs.first() else {
        return Ok(());
    };
    Err(Failure::refused(format!(
        "the destination already has {} keys with the prefix \"{}\", such as \"{}\". Check the endpoints, or delete \
         those keys first",
        found.count,
        prefix.escape_ascii(),
        pair.key.escape_ascii()
    )))
}

/// Fails unless `site` has space for `bytes` more, and can serve the leases and the users of `prefixes`.
pub async fn can_take(
    source: &Client,
    site: &impl Site,
    prefixes: &Prefixes,
    bytes: u64,
    skipped: &Skipped,
) -> Result<(), Failure> {
    let destination = &site.client()?;
    has_quota(destination, bytes).await?;
    let demand = Demand {
        live_bytes: 0,
        disk_bytes: DISK_COPIES * bytes,
        leases: count_leases(source, destination, prefixes).await?,
        ..Demand::default()
    };
    has_capacity(site, demand, skipped).await?;
    admits_users(source, destination, prefixes).await
}

/// Fails if `bytes` more would bring the destination close to its quota.
pub async fn has_quota(destination: &Client, bytes: u64) -> Result<(), Failure> {
    let (status, state) = tokio::try_join!(retry(destination, Client::status), status(destination))?;
    // A negative quota means that there is none.
    let quota = u64::try_from(status.db_size_quota).unwrap_or(0);
    if quota > 0 && state.live_bytes + bytes > quota / 100 * QUOTA_PERCENT {
        return Err(Failure::refused(format!(
            "the destination holds {}, and {} more would exceed {QUOTA_PERCENT}% of its quota of {}. Raise its \
             --quota-backend-bytes",
            display::bytes(state.live_bytes),
            display::bytes(bytes),
            display::bytes(quota)
        )));
    }
    Ok(())
}

/// Returns the number of leases that the destination will have. Fails if a lease of the keys has the ID of one of its own:
/// with a new ID, the holder would keep the other lease alive, and lose its keys without notice.
async fn count_leases(source: &Client, destination: &Client, prefixes: &Prefixes) -> Result<u64, Failure> {
    let mut taken: BTreeSet<i64> = leases::list(destination).await?;
    for of_copy in move_status(destination, prefixes).await?.leases {
        taken.remove(&of_copy.id);
    }
    let wanted = move_status(source, prefixes).await?.leases;
    match wanted.iter().find(|lease| taken.contains(&lease.id)) {
        Some(lease) => Err(Failure::refused(format!(
            "both clusters have a lease with the ID {0:016x}. See its keys in each with `dipperctl lease timetolive \
             {0:016x} --keys`, and revoke one, or wait until it has expired",
            lease.id
        ))),
        None => Ok((taken.len() + wanted.len()) as u64),
    }
}

/// Fails if the move would expose the keys, or lock one of their users out. The destination keeps its own users.
async fn admits_users(source: &Client, destination: &Client, prefixes: &Prefixes) -> Result<(), Failure> {
    let (ours, theirs) = tokio::try_join!(
        retry(source, Client::auth_status),
        retry(destination, Client::auth_status)
    )?;
    if !ours.enabled {
        if theirs.enabled {
            report::note("Warning: only the destination has authentication enabled, so the clients need a user there");
        }
        return Ok(());
    }
    if !theirs.enabled {
        return Err(Failure::refused(
            "the source has authentication enabled, but the destination would serve the keys to any client. Enable it \
             there first",
        ));
    }
    for user in retry(source, Client::user_list).await?.users {
        for (access, verb) in [(Type::Read, "read"), (Type::Write, "write")] {
            let granted = retry(source, async |client| permitted(client, &user, access).await).await?;
            let needed: Vec<KeyRange> = granted.iter().flat_map(|range| within(range, prefixes)).collect();
            if needed.is_empty() {
                continue;
            }
            let kept = retry(destination, async |client| permitted(client, &user, access).await).await?;
            let kept = KeyRanges::new(kept.into_iter());
            if let Some(range) = needed.iter().find(|range| !kept.cover(range)) {
                return Err(Failure::refused(format!(
                    "the user {user:?} may {verb} the keys from \"{}\" on the source, but not on the destination. Give \
                     it the same password and permission there, or revoke the permission on the source",
                    range.from().escape_ascii()
                )));
            }
        }
    }
    Ok(())
}

/// Returns the ranges to which `user` has `access`. An unknown user has none.
async fn permitted(client: &Client, user: &str, access: Type) -> Result<Vec<KeyRange>, Error> {
    let roles = match client.user_get(user).await {
        Err(error) if error.row() == Some(&ServerError::UserNotFound) => Vec::new(),
        found => found?.roles,
    };
    if roles.iter().any(|role| role == "root") {
        return Ok(vec![KeyRange::From(Bytes::new())]);
    }
    let mut ranges = Vec::new();
    for role in roles {
        let permissions = client.role_get(&role).await?.perm.into_iter();
        let permissions = permissions.filter(|granted| [access, Type::Readwrite].contains(&granted.perm_type()));
        ranges.extend(permissions.map(|granted| KeyRange::new(granted.key, granted.range_end)));
    }
    Ok(ranges)
}

/// Returns the parts of `range` that have one of `prefixes`.
fn within(range: &KeyRange, prefixes: &Prefixes) -> Vec<KeyRange> {
    let part = |prefix: KeyRange| {
        let from = range.from().max(prefix.from()).clone();
        match range.to().into_iter().chain(prefix.to()).min() {
            Some(to) => KeyRange::Between(from, to),
            None => KeyRange::From(from),
        }
    };
    prefixes
        .ranges()
        .filter(|prefix| prefix.overlaps(range))
        .map(part)
        .collect()
}
