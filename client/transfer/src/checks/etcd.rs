//! Checks what etcd cannot guarantee as the source or the destination of a move.

use std::slice;

use dipper_client::{Client, ServerError, authpb::User, etcdserverpb::AlarmType};
use futures_util::future::join_all;

use super::skipped::Check;
use crate::{copy::users::read_users, failure::Failure, frontend::Site, metrics, retry::retry};

/// The free share of its quota that a source needs, and the minimum, which exceeds the largest usual request.
const QUOTA_MARGIN_PERCENT: f64 = 10.0;
const QUOTA_MARGIN_BYTES: f64 = (16 << 20) as f64;

const REOPENS: &str = "Before 3.6, raising or clearing the alarm NOSPACE reopens an etcd that a move has closed";

/// Fails if the source is an etcd before 3.6 on which a refused write could raise the alarm NOSPACE.
pub async fn stays_closed(site: &impl Site) -> Result<(), Failure> {
    let source = site.client()?;
    let version = retry(&source, Client::status).await?.version;
    if !["3.4.", "3.5."].iter().any(|old| version.starts_with(old)) {
        return Ok(());
    }
    let alarms = retry(&source, Client::alarms).await?.alarms;
    let usages = site.endpoints().iter().map(async |endpoint| {
        let client = site.connect(slice::from_ref(endpoint)).ok()?;
        let metrics = metrics::read(&client.with_deadline(metrics::TIMEOUT), endpoint).await;
        Some((
            metrics.get("etcd_mvcc_db_total_size_in_bytes")?,
            metrics.get("etcd_server_quota_backend_bytes")?,
        ))
    });
    let usages: Vec<(f64, f64)> = join_all(usages).await.into_iter().flatten().collect();
    // A negative quota is unlimited.
    let is_near = |(size, quota): &&(f64, f64)| {
        *quota > 0.0 && quota - size < QUOTA_MARGIN_BYTES.max(quota * QUOTA_MARGIN_PERCENT / 100.0)
    };
    let problem = if alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Nospace) {
        "has the alarm NOSPACE".to_owned()
    } else if let Some((size, quota)) = usages.iter().find(is_near) {
        let [size, quota] = [size, quota].map(|bytes| display::bytes(*bytes as u64));
        format!("uses {size} of its quota of {quota}")
    } else if usages.is_empty() {
        return Err(Check::Quota.refusal(format!(
            "cannot read the quota of the source, etcd {version}, from /metrics on its endpoints. {REOPENS}"
        )));
    } else {
        return Ok(());
    };
    Err(Check::Quota.refusal(format!(
        "the source, etcd {version}, {problem}. {REOPENS}. Raise its --quota-backend-bytes, or compact and defragment \
         it, and clear that alarm"
    )))
}

/// Fails if an etcd source accepts a write although it has the alarm CORRUPT. It revokes a lease that does not exist.
pub async fn is_closed(source: &Client, unused_lease: i64) -> Result<(), Failure> {
    match retry(source, async |source| source.lease_revoke(unused_lease).await).await {
        Err(error) if error.row() == Some(&ServerError::Corrupt) => Ok(()),
        Err(error) if error.row() != Some(&ServerError::LeaseNotFound) => Err(error.into()),
        _ => Err(Failure::refused(format!("the source still accepts writes. {REOPENS}"))),
    }
}

/// Fails unless an etcd destination has the source's password hashes, which it can get only from a snapshot.
pub async fn has_passwords(source: &Client, destination: &Client) -> Result<(), Failure> {
    if retry(source, Client::user_list).await?.users.is_empty() {
        return Ok(());
    }
    let wanted = read_users(source).await?.users;
    let present = read_users(destination).await?.users;
    let is_outdated = |user: &&User| {
        let mut present = present.iter();
        !present.any(|other| other.name == user.name && other.password == user.password)
    };
    match wanted.iter().find(is_outdated) {
        Some(user) => Err(Check::Passwords.refusal(format!(
            "the password of the user \"{}\" was set after the destination's snapshot, and etcd cannot take it from the \
             source. Restore the destination from a new snapshot, or set the same password in both clusters",
            user.name.escape_ascii()
        ))),
        None => Ok(()),
    }
}
