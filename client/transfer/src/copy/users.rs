//! Gives the destination the source's users, roles and passwords. Watches do not report their changes.
//!
//! Every change but `auth enable` increments the auth revision, so polling detects it. etcd has the password hashes
//! only in its snapshots, so each of its changes costs a download. As a destination it cannot take them, and is only
//! compared with the source.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    time::{Duration, Instant},
};

use dipper_client::{
    Client, Error, ServerError,
    follow::{CopiedUsers, FollowRequest},
    restore::RestoreStatusRequest,
};
use futures_util::future::join_all;
use prost::Message;
use tokio::time::sleep;

use super::download::download;
use crate::{
    failure::Failure,
    metrics, report,
    requests::{linearizable_header, status, status_with, unless_etcd},
    retry::retry,
};

/// Interval at which `follow` checks the auth revisions.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The same after a warning, and for a destination that is only compared.
const SLOW_INTERVAL: Duration = Duration::from_mins(1);
/// `follow` waits this many times as long as its last download took, so that frequent changes cost the source little.
const PAUSE_PER_DOWNLOAD: u32 = 4;
/// Bounds that wait, because an outage looks like a long download.
const PAUSE_MAX: Duration = Duration::from_mins(5);
/// The metric in which etcd 3.4 reports its auth revision.
const REVISION_METRIC: &str = "etcd_debugging_auth_revision";

/// Each user with its roles, and each role with its permissions.
type Definitions = BTreeSet<(String, String)>;

/// A version of a cluster's users, roles and auth settings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Baseline {
    pub is_enabled: bool,
    revision: u64,
}

impl Baseline {
    /// The version of a cluster that never had a user or a role.
    const UNUSED: Self = Self {
        is_enabled: false,
        revision: 1,
    };

    fn of(users: &CopiedUsers) -> Self {
        Self {
            is_enabled: users.enable.is_some(),
            revision: users.auth_revision,
        }
    }

    pub async fn check_unchanged(&self, source: &Client) -> Result<(), Failure> {
        if auth_state(source, Some(*self)).await? == *self {
            return Ok(());
        }
        let text = "users, roles or passwords have changed during the move. Run this command again";
        Err(Failure::refused(text))
    }
}

/// Keeps the destination's users equal to the source's. A failure is only a warning, so that the keys still follow.
pub async fn follow(source: &Client, destination: &Client) -> Infallible {
    loop {
        let began = Instant::now();
        let pause = match synchronize(source, destination).await {
            Ok(_) if status(destination).await.is_ok_and(|status| status.follows) => CHECK_INTERVAL,
            Ok(_) => SLOW_INTERVAL,
            Err(failure) => {
                report::note(&format!("Warning: {failure}"));
                SLOW_INTERVAL
            }
        };
        sleep((began.elapsed() * PAUSE_PER_DOWNLOAD).clamp(pause, PAUSE_MAX)).await;
    }
}

/// Gives the destination the source's users, or fails if it cannot take them and has other ones. Returns their version.
pub async fn synchronize(source: &Client, destination: &Client) -> Result<Baseline, Failure> {
    let standby = status(destination).await?;
    let present = auth_state(destination, None).await?;
    let wanted = auth_state(source, Some(present)).await?;
    if !standby.follows {
        return compare(source, destination, present == wanted).await.map(|()| wanted);
    }
    if present == wanted && (standby.has_copied_users || wanted == Baseline::UNUSED) {
        return Ok(wanted);
    }
    let is_own_choice = !standby.has_copied_users || present.revision == wanted.revision;
    if present.is_enabled && !wanted.is_enabled && is_own_choice {
        return Err(would_disable_auth());
    }
    let users = read_users(source).await?;
    let copied = Baseline::of(&users);
    if copied.revision < wanted.revision {
        let text = "a member of the source sent stale users. Check it with `dipperctl doctor`";
        return Err(Failure::refused(text));
    }
    let request = FollowRequest {
        users: Some(users),
        ..FollowRequest::default()
    };
    retry(destination, async |client| client.follow(&request).await).await?;
    report::note(&format!(
        "Copied the users and roles of auth revision {}",
        copied.revision
    ));
    let advice = "The destination now has the source's users. Use a root user of the source in the --dest-* flags";
    let admitted = status(destination).await;
    admitted.map_err(|error| Failure::from(error).advise(advice))?;
    Ok(copied)
}

/// Returns the failure for a destination whose authentication the source's users would turn off.
pub fn would_disable_auth() -> Failure {
    let text = "the destination has authentication enabled, but the source does not, and a standby takes its source's \
                setting. Enable it on the source, or run `dipperctl auth disable` on the destination";
    Failure::refused(text)
}

/// Returns the version of a cluster's users. `expected` may save a request to etcd 3.4.
pub async fn auth_state(client: &Client, expected: Option<Baseline>) -> Result<Baseline, Failure> {
    match unless_etcd(retry(client, Client::auth_status).await)? {
        Some(status) => Ok(Baseline {
            is_enabled: status.enabled,
            revision: status.auth_revision.max(1),
        }),
        None => auth_state_of_etcd_3_4(client, expected).await,
    }
}

async fn auth_state_of_etcd_3_4(client: &Client, expected: Option<Baseline>) -> Result<Baseline, Failure> {
    // At least the member that responds has then applied every change.
    retry(client, linearizable_header).await?;
    let quick = client.with_deadline(metrics::TIMEOUT);
    let metrics = join_all(client.endpoints().map(|endpoint| metrics::read(&quick, endpoint))).await;
    let revisions = metrics.iter().filter_map(|metrics| metrics.get(REVISION_METRIC));
    let Some(revision) = revisions.map(|revision| (revision as u64).max(1)).max() else {
        // Without the metric, only a snapshot has the revision. A cluster without users needs none.
        let is_unused = expected.is_none_or(|expected| expected == Baseline::UNUSED);
        if is_unused && retry(client, users_of).await?.is_empty() {
            return Ok(Baseline::UNUSED);
        }
        return Ok(Baseline::of(&read_users(client).await?));
    };
    // `auth disable` increments the revision. The login below would fail, and etcd would log that.
    if let Some(expected) = expected.filter(|expected| expected.is_enabled && expected.revision == revision) {
        return Ok(expected);
    }
    let is_enabled = match retry(client, async |client| client.authenticate("", "").await).await {
        Err(error) if error.row() == Some(&ServerError::AuthNotEnabled) => false,
        Err(error) if error.row() != Some(&ServerError::AuthFailed) => return Err(error.into()),
        _ => true,
    };
    Ok(Baseline { is_enabled, revision })
}

/// Returns a cluster's users with their password hashes.
pub async fn read_users(client: &Client) -> Result<CopiedUsers, Failure> {
    let request = RestoreStatusRequest {
        copies_users: true,
        ..RestoreStatusRequest::default()
    };
    if let Some(users) = status_with(client, request).await?.users {
        return Ok(users);
    }
    let downloaded = download(client, "reading the users").await;
    let downloaded = downloaded.map_err(|failure| failure.context("cannot download a snapshot to read its users: "))?;
    Ok(kv::backup::users_in(&downloaded.snapshot.open()?)?)
}

/// Checks a destination that cannot take the source's users. Of the passwords, only the number of changes is compared.
async fn compare(source: &Client, destination: &Client, is_same_version: bool) -> Result<(), Failure> {
    let (ours, theirs) = tokio::try_join!(retry(source, users_of), retry(destination, users_of))?;
    let what = match ours.symmetric_difference(&theirs).next() {
        Some((name, _)) => name,
        None if is_same_version || ours.is_empty() => return Ok(()),
        None => "a password, or whether authentication is on",
    };
    let text = format!(
        "users or roles differ ({what}), and only a Dipper standby can take the source's. Make the same \
         changes in both clusters"
    );
    Err(Failure::refused(text))
}

async fn users_of(client: &Client) -> Result<Definitions, Error> {
    let mut all = BTreeSet::new();
    for user in client.user_list().await?.users {
        all.insert((
            format!("user {user:?}"),
            format!("{:?}", client.user_get(&user).await?.roles),
        ));
    }
    // Skip `root`: it has all permissions, and etcd versions report them differently.
    for role in client.role_list().await?.roles.iter().filter(|role| *role != "root") {
        let permissions: BTreeSet<_> = client
            .role_get(role)
            .await?
            .perm
            .iter()
            .map(Message::encode_to_vec)
            .collect();
        all.insert((format!("role {role:?}"), format!("{permissions:?}")));
    }
    Ok(all)
}
