//! Checks that two clusters have the same users, roles and passwords. Watches do not report them, so they are not
//! replicated.
//!
//! Passwords cannot be read, but every password change increments the auth revision. etcd 3.4 has no RPC that returns
//! it, so there it is read from a snapshot.

use std::{
    collections::BTreeSet,
    io::{self, Write},
    time::{Duration, Instant},
};

use bytes::Buf;
use dipper_client::{Client, Code, Error};
use kv::bolt::Reader;
use prost::Message;
use tempfile::NamedTempFile;

use super::{advice::endpoints, revision::linearizable_header};
use crate::{
    failure::{Exit, Failure},
    output::{print_note, progress::bar},
    support::retry::retry,
};

/// A snapshot is downloaded again during the write pause only if it took at most this fraction of `--max-pause`.
const PAUSE_FRACTION: u32 = 8;
/// Interval at which `follow` compares the auth revisions.
const DRIFT_CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// Each user with its roles, and each role with its permissions.
type Definitions = BTreeSet<(String, String)>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct AuthState {
    is_enabled: bool,
    revision: u64,
}

/// The source's auth state at the last comparison, in a form that is quick to check during the write pause.
pub enum Baseline {
    /// Detects every change.
    State(AuthState),
    /// Detects every change except that of a password.
    Definitions(Definitions),
}

impl Baseline {
    pub async fn check_unchanged(&self, source: &Client) -> Result<(), Failure> {
        let is_unchanged = match self {
            Self::State(state) => auth_state(source).await? == *state,
            Self::Definitions(definitions) => retry(source, users_of).await? == *definitions,
        };
        if is_unchanged {
            return Ok(());
        }
        let text = "users, roles or passwords have changed during the move. Make the same changes at the destination \
                    and run this command again";
        Err(Failure::new(Exit::Error, text))
    }
}

/// Checks that users, roles and passwords match.
pub async fn compare(source: &Client, destination: &Client, pause_max: Duration) -> Result<Baseline, Failure> {
    let status = retry(source, auth_status).await?;
    let definitions = compare_definitions(source, destination).await?;
    if definitions.is_empty() {
        return Ok(status.map_or(Baseline::Definitions(definitions), Baseline::State));
    }
    let began = Instant::now();
    let state = match status {
        Some(state) => state,
        None => read_from_snapshot(source).await?,
    };
    let is_quick = began.elapsed() <= pause_max / PAUSE_FRACTION;
    if auth_state(destination).await? != state {
        return Err(changed("a password, or whether authentication is on"));
    }
    if status.is_some() || is_quick {
        return Ok(Baseline::State(state));
    }
    print_note(
        "Warning: the snapshot of this etcd 3.4 takes too long to read again while writes are paused. A password that \
         is changed from now on is not detected; change it at the destination too.",
    );
    Ok(Baseline::Definitions(definitions))
}

/// Warns periodically while one cluster has had more auth changes than the other. Never returns.
pub async fn warn_about_drift(source: Client, destination: Client) {
    loop {
        // The replication reports outages.
        if let Ok((Some(ours), Some(theirs))) = tokio::try_join!(auth_status(&source), auth_status(&destination))
            && (ours.is_enabled || theirs.is_enabled)
            && ours != theirs
        {
            print_note(
                "Warning: users, roles, passwords or the authentication switch have changed in only one cluster. Make \
                 the same changes in the other, or follow the source's archive with --from",
            );
        }
        tokio::time::sleep(DRIFT_CHECK_INTERVAL).await;
    }
}

/// Checks that users and roles match, without their passwords.
pub async fn compare_definitions(source: &Client, destination: &Client) -> Result<Definitions, Failure> {
    let (ours, theirs) = tokio::try_join!(retry(source, users_of), retry(destination, users_of))?;
    if let Some((name, _)) = ours.symmetric_difference(&theirs).next() {
        return Err(changed(name));
    }
    Ok(ours)
}

fn changed(what: &str) -> Failure {
    let text = format!(
        "users or roles have changed since the snapshot ({what}). Make the same changes at the destination, or \
         restore it from a new snapshot"
    );
    Failure::new(Exit::Error, text)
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

async fn auth_state(client: &Client) -> Result<AuthState, Failure> {
    match retry(client, auth_status).await? {
        Some(state) => Ok(state),
        None => read_from_snapshot(client).await,
    }
}

/// Returns `None` for etcd 3.4, which lacks the RPC.
async fn auth_status(client: &Client) -> Result<Option<AuthState>, Error> {
    match client.auth_status().await {
        Ok(status) => Ok(Some(AuthState {
            is_enabled: status.enabled,
            revision: status.auth_revision,
        })),
        Err(Error::Server {
            code: Code::Unimplemented,
            ..
        }) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn read_from_snapshot(client: &Client) -> Result<AuthState, Failure> {
    let (file, bytes) = download(client).await.map_err(|Failure { exit, message }| {
        let at = endpoints(client);
        Failure::new(
            exit,
            format!("cannot download a snapshot of {at} to check its passwords: {message}"),
        )
    })?;
    let mut state = AuthState {
        is_enabled: false,
        revision: 1,
    };
    for row in Reader::open(file.path(), bytes)?.rows(b"auth") {
        let (key, mut value) = row?;
        match &key[..] {
            b"authEnabled" => state.is_enabled = value == [1][..],
            b"authRevision" => state.revision = value.try_get_u64().unwrap_or_default().max(1),
            _ => {}
        }
    }
    Ok(state)
}

/// Downloads a snapshot into a private temporary file, and returns the file and its size.
async fn download(client: &Client) -> Result<(NamedTempFile, u64), Failure> {
    let failed = |error: io::Error| {
        Failure::new(
            Exit::Io,
            format!("{error}. Set TMPDIR to a directory with space for it"),
        )
    };
    let mut file = NamedTempFile::new().map_err(failed)?;
    // A member sends its local state, so let it catch up first.
    retry(client, linearizable_header).await?;
    let mut snapshot = retry(client, Client::snapshot).await?;
    let (bar, mut bytes) = (bar(0, "checking passwords"), 0);
    while let Some(chunk) = snapshot.next().await {
        let chunk = chunk?;
        file.write_all(&chunk).map_err(failed)?;
        bytes += chunk.len() as u64;
        bar.set_length(bytes + snapshot.bytes_left().unwrap_or(0));
        bar.set_position(bytes);
    }
    bar.finish_and_clear();
    Ok((file, bytes))
}
