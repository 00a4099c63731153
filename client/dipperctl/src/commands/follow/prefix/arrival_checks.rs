//! Decides whether a cluster that is in use can take the keys with some prefixes. These checks change nothing.

use std::collections::BTreeSet;

use bytes::Bytes;
use dipper_client::{
    Client, Error, ServerError,
    authpb::permission::Type,
    follow::{PrefixMove, PrefixMoves},
    restore::RestoreStatusRequest,
};
use doctor::{Metrics, prefix_flags};
use kv::auth::KeyRanges;
use proto::{KeyRange, Prefixes};

use super::{
    super::{alarms, leases, shared_archive},
    refusal, status,
};
use crate::{failure::Failure, output::print_note, support::retry::retry};

/// The share of the quota that a copy may fill. The destination's own writes must not fail meanwhile.
const QUOTA_PERCENT: u64 = 90;
/// A key is on disk as its latest value, in its event and in the Raft log.
const DISK_COPIES: u64 = 3;

/// What the destination's table of moves says about the prefixes.
#[derive(Debug, Default)]
pub struct Earlier {
    /// The prefixes that once left the destination.
    pub returning: Vec<Bytes>,
    /// The prefixes that the destination serves.
    pub served: Vec<Bytes>,
    /// The moves whose old copy must be removed first.
    pub copies: Vec<PrefixMove>,
}

/// Compares `prefixes` with the destination's moves. Fails unless those allow an arrival from the cluster `source_id`.
pub fn earlier_moves(table: &PrefixMoves, prefixes: &Prefixes, source_id: u64) -> Result<Earlier, Failure> {
    let mut earlier = Earlier {
        served: prefixes.as_slice().to_vec(),
        ..Earlier::default()
    };
    for moved in &table.moves {
        let theirs = Prefixes::from(&moved.prefixes[..]);
        if !theirs.overlaps(prefixes) {
            continue;
        }
        let (flags, other) = (prefix_flags(&theirs), &moved.destination);
        let is_from_source = moved.destination_id == source_id;
        let is_repeated = moved.arrival.is_some() && is_from_source && theirs == *prefixes;
        if !is_repeated && (moved.arrival.is_some() || !moved.is_finished) {
            return Err(refusal(format!(
                "the destination has an unfinished move of {theirs} from or to {other}. Finish or abandon it first; \
                 `dipperctl doctor` there has the commands"
            )));
        }
        let is_given = |prefix: &&Bytes| prefixes.as_slice().contains(prefix);
        let (given, others): (Vec<&Bytes>, Vec<&Bytes>) = theirs.as_slice().iter().partition(is_given);
        if Prefixes::new(others.iter().copied().cloned()).overlaps(prefixes) {
            return Err(refusal(format!(
                "{theirs} left the destination, and can return only as the same prefixes. Use{flags}"
            )));
        }
        earlier.served.retain(|prefix| !given.contains(&prefix));
        if moved.arrival.as_ref().is_none_or(|arrival| arrival.is_return) {
            earlier.returning.extend(given.into_iter().cloned());
        }
        if is_repeated {
            continue;
        }
        if moved.removed_at == 0 && (!is_from_source || !others.is_empty()) {
            return Err(refusal(format!(
                "the destination still has its old copy of {theirs}, which moved to cluster {:x} at {other}. Check the \
                 endpoints. Then remove that copy, by running `dipperctl move{flags} --remove-copy {other}` with the \
                 destination as --endpoints",
                moved.destination_id
            )));
        }
        if moved.removed_at == 0 {
            earlier.copies.push(moved.clone());
        } else if !is_from_source {
            print_note(&format!(
                "Warning: {theirs} left the destination for cluster {:x} at {other}, which is not this source. Make \
                 sure that it no longer serves them",
                moved.destination_id
            ));
        }
    }
    Ok(earlier)
}

/// Fails if the destination has a key with one of `prefixes`.
pub async fn has_no_keys(destination: &Client, prefixes: &[Bytes]) -> Result<(), Failure> {
    for prefix in prefixes {
        let first = async |client: &Client| client.get(prefix.clone()).prefix().keys_only().limit(1).await;
        let found = retry(destination, first).await?;
        if let Some(pair) = found.kvs.first() {
            return Err(refusal(format!(
                "the destination already has {} keys with the prefix \"{}\", such as \"{}\". Check the endpoints, or \
                 delete those keys first",
                found.count,
                prefix.escape_ascii(),
                pair.key.escape_ascii()
            )));
        }
    }
    Ok(())
}

/// Fails unless the destination has space for `bytes` more, and can serve the leases and the users of `prefixes`.
pub async fn can_take(source: &Client, destination: &Client, prefixes: &Prefixes, bytes: u64) -> Result<(), Failure> {
    shared_archive::check(destination).await?;
    alarms::check_destination(destination).await?;
    has_quota(destination, bytes).await?;
    has_disk_space(destination, bytes).await?;
    has_free_lease_ids(source, destination, prefixes).await?;
    admits_users(source, destination, prefixes).await
}

/// Fails if `bytes` more would bring the destination close to its quota.
pub async fn has_quota(destination: &Client, bytes: u64) -> Result<(), Failure> {
    let request = RestoreStatusRequest::default();
    let (status, state) = tokio::try_join!(
        retry(destination, Client::status),
        retry(destination, async |client| client.restore_status(request).await)
    )?;
    // A negative quota means that there is none.
    let quota = u64::try_from(status.db_size_quota).unwrap_or(0);
    if quota > 0 && state.live_bytes + bytes > quota / 100 * QUOTA_PERCENT {
        return Err(refusal(format!(
            "the destination holds {}, and {} more would exceed {QUOTA_PERCENT}% of its quota of {}. Raise its \
             --quota-backend-bytes",
            display::bytes(state.live_bytes),
            display::bytes(bytes),
            display::bytes(quota)
        )));
    }
    Ok(())
}

async fn has_disk_space(destination: &Client, bytes: u64) -> Result<(), Failure> {
    let page = destination.page("/metrics").await.unwrap_or_default();
    let needed = DISK_COPIES * bytes;
    match Metrics::parse(&page).get("dipper_disk_headroom_bytes") {
        Some(headroom) if (headroom as u64) < needed => Err(refusal(format!(
            "a member of the destination has room for {} of the {} needed. Free or add disk space",
            display::bytes(headroom as u64),
            display::bytes(needed)
        ))),
        _ => Ok(()),
    }
}

/// Fails if a lease of the keys has the ID of one of the destination's own. With a new ID, its holder would keep the
/// other lease alive, and lose its keys without notice.
async fn has_free_lease_ids(source: &Client, destination: &Client, prefixes: &Prefixes) -> Result<(), Failure> {
    let mut taken: BTreeSet<i64> = leases::list(destination).await?;
    for of_copy in status(destination, prefixes).await?.leases {
        taken.remove(&of_copy.id);
    }
    let wanted = status(source, prefixes).await?.leases;
    match wanted.iter().find(|lease| taken.contains(&lease.id)) {
        Some(lease) => Err(refusal(format!(
            "both clusters have a lease with the ID {0:016x}. See its keys in each with `dipperctl lease timetolive \
             {0:016x} --keys`, and revoke one, or wait until it has expired",
            lease.id
        ))),
        None => Ok(()),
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
            print_note("Warning: only the destination has authentication enabled, so the clients need a user there");
        }
        return Ok(());
    }
    if !theirs.enabled {
        return Err(refusal(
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
                return Err(refusal(format!(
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
