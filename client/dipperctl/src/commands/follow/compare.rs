//! Checks that two clusters have the same keys, users and roles.
//!
//! Each page of keys is compared at the destination's revision at that moment, so a compaction cannot abort a long
//! comparison. This is sufficient because the link also verifies every change.

use std::collections::BTreeSet;

use bytes::Bytes;
use dipper_client::{Client, Code, Error, ServerError, mvccpb::KeyValue};
use prost::Message;

use super::{diverged, target::Target};
use crate::{
    failure::{Exit, Failure},
    support::retry::retry,
};

/// Target page size. Pages are large because etcd counts all remaining keys for every page, however small.
const PAGE_BYTES: usize = 16 << 20;
const PAGE_KEYS_MIN: usize = 16;
const PAGE_KEYS_MAX: usize = 5_000;

/// A paginated comparison of all keys.
pub struct KeyComparison {
    /// Start key of the next page, or `None` after the last page.
    next: Option<Bytes>,
    limit: usize,
    pub compared: usize,
}

impl Default for KeyComparison {
    fn default() -> Self {
        Self {
            next: Some(Bytes::new()),
            limit: PAGE_KEYS_MIN,
            compared: 0,
        }
    }
}

impl KeyComparison {
    pub fn is_done(&self) -> bool {
        self.next.is_none()
    }

    /// Compares the next page. Returns `false` if the destination's revision has been compacted.
    pub async fn compare_page(&mut self, source: &Client, target: &Target) -> Result<bool, Failure> {
        let from = self.next.clone().unwrap_or_default();
        let (ours, theirs) = loop {
            let keys = self.limit;
            let page = async |client: &Client| {
                client
                    .get(from.clone())
                    .from_key()
                    .limit(keys as i64)
                    .revision(target.revision())
                    .await
            };
            let both = if keys > PAGE_KEYS_MIN {
                tokio::try_join!(page(source), page(&target.client))
            } else {
                tokio::try_join!(retry(source, &page), retry(&target.client, &page))
            };
            match both {
                Err(error) if error.row() == Some(&ServerError::Compacted) => return Ok(false),
                // This page's values may be much larger than earlier ones, so retry with the smallest page.
                Err(_) if keys > PAGE_KEYS_MIN => self.limit = PAGE_KEYS_MIN,
                both => break both?,
            }
        };
        let mut pairs = (0..ours.kvs.len().max(theirs.kvs.len())).map(|at| (ours.kvs.get(at), theirs.kvs.get(at)));
        if let Some((ours, theirs)) = pairs.find(|(ours, theirs)| ours != theirs) {
            return Err(mismatch(ours, theirs));
        }
        self.compared += ours.kvs.len();
        let last = ours.kvs.last().filter(|_| ours.more || theirs.more);
        self.next = last.map(|last| [&last.key[..], &[0]].concat().into());
        let fitting = PAGE_BYTES * ours.kvs.len() / ours.encoded_len().max(1);
        self.limit = fitting.min(2 * self.limit).clamp(PAGE_KEYS_MIN, PAGE_KEYS_MAX);
        Ok(true)
    }
}

/// Returns the failure for two key-value pairs that should be equal. It omits the values, which may be secret.
pub fn mismatch(source: Option<&KeyValue>, destination: Option<&KeyValue>) -> Failure {
    let describe = |kv: &KeyValue| {
        format!(
            "{:?} at revision {} ({} bytes)",
            String::from_utf8_lossy(&kv.key),
            kv.mod_revision,
            kv.value.len()
        )
    };
    let [source, destination] = [source, destination].map(|kv| kv.map_or_else(|| "no key".to_owned(), describe));
    diverged(&format!(
        "the clusters differ: the source has {source} where the destination has {destination}"
    ))
}

/// Fails if both clients reach the same cluster, which a move would make unwritable. Compares member lists, because
/// etcd derives cluster IDs from flags and two clusters can share one.
pub async fn check_distinct(source: &Client, destination: &Client) -> Result<(), Failure> {
    if retry(source, Client::member_list).await?.members == retry(destination, Client::member_list).await?.members {
        return Err(Failure::arguments(
            "--endpoints and the destination name the same cluster",
        ));
    }
    Ok(())
}

/// Checks that users and roles already match. Watches do not report them, so they are not replicated.
pub async fn users(source: &Client, destination: &Client) -> Result<(), Failure> {
    let (ours, theirs) = tokio::try_join!(retry(source, users_of), retry(destination, users_of))?;
    let (ours_status, theirs_status) = tokio::try_join!(retry(source, auth_status), retry(destination, auth_status))?;
    let what = match (
        ours.symmetric_difference(&theirs).next(),
        ours_status.zip(theirs_status),
    ) {
        (Some((name, _)), _) => name,
        // Passwords cannot be read, but every password change increments the auth revision.
        (None, Some((one, other))) if one != other && !ours.is_empty() => "a password, or whether authentication is on",
        _ => return Ok(()),
    };
    let text = format!(
        "users or roles have changed since the snapshot ({what}). Make the same changes at the destination, or \
         restore it from a new snapshot"
    );
    Err(Failure::new(Exit::Error, text))
}

/// Returns each user with its roles, and each role with its permissions.
async fn users_of(client: &Client) -> Result<BTreeSet<(String, String)>, Error> {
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

/// Returns whether authentication is enabled and the auth revision, or `None` for etcd 3.4, which lacks the RPC.
pub async fn auth_status(client: &Client) -> Result<Option<(bool, u64)>, Error> {
    match client.auth_status().await {
        Err(Error::Server {
            code: Code::Unimplemented,
            ..
        }) => Ok(None),
        result => result.map(|status| Some((status.enabled, status.auth_revision))),
    }
}
