//! Whether two clusters hold the same: keys, users and roles.
//!
//! Each page of keys is compared at the revision that the destination has by then, so no compaction ends a long comparison. That is
//! enough, because the link compares every change.

use std::collections::BTreeSet;

use bytes::Bytes;
use dipper_client::{Client, Code, Error, ServerError, mvccpb::KeyValue};
use prost::Message;

use super::{parted, target::Target};
use crate::{
    failure::{Exit, Failure},
    insist::insist,
};

/// Pages grow up to this size: etcd counts all later keys for each page, however short it is.
const PAGE_BYTES: usize = 16 << 20;
const PAGE_KEYS_MIN: usize = 16;
const PAGE_KEYS_MAX: usize = 5_000;

/// A comparison of all keys, as far as it has come.
pub struct Keys {
    /// `None` behind the last key.
    next: Option<Bytes>,
    limit: usize,
    pub compared: usize,
}

impl Default for Keys {
    fn default() -> Self {
        Self {
            next: Some(Bytes::new()),
            limit: PAGE_KEYS_MIN,
            compared: 0,
        }
    }
}

impl Keys {
    pub fn is_done(&self) -> bool {
        self.next.is_none()
    }

    /// Compares the next page; `false` if the destination's revision is compacted.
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
                tokio::try_join!(insist(source, &page), insist(&target.client, &page))
            };
            match both {
                Err(error) if error.row() == Some(&ServerError::Compacted) => return Ok(false),
                // Its values may be far larger than those before.
                Err(_) if keys > PAGE_KEYS_MIN => self.limit = PAGE_KEYS_MIN,
                both => break both?,
            }
        };
        let mut pairs = (0..ours.kvs.len().max(theirs.kvs.len())).map(|at| (ours.kvs.get(at), theirs.kvs.get(at)));
        if let Some((ours, theirs)) = pairs.find(|(ours, theirs)| ours != theirs) {
            return Err(differ(ours, theirs));
        }
        self.compared += ours.kvs.len();
        let last = ours.kvs.last().filter(|_| ours.more || theirs.more);
        self.next = last.map(|last| [&last.key[..], &[0]].concat().into());
        let fitting = PAGE_BYTES * ours.kvs.len() / ours.encoded_len().max(1);
        self.limit = fitting.min(2 * self.limit).clamp(PAGE_KEYS_MIN, PAGE_KEYS_MAX);
        Ok(true)
    }
}

/// Names what the two clusters have in the same place. Values may be secret.
pub fn differ(source: Option<&KeyValue>, destination: Option<&KeyValue>) -> Failure {
    let shown = |kv: &KeyValue| {
        format!(
            "{:?} of revision {} ({} bytes)",
            String::from_utf8_lossy(&kv.key),
            kv.mod_revision,
            kv.value.len()
        )
    };
    let [source, destination] = [source, destination].map(|kv| kv.map_or_else(|| "no key".to_owned(), shown));
    parted(&format!(
        "the clusters differ: the source has {source} where the destination has {destination}"
    ))
}

/// Refuses one cluster under two names, which a move would close. Ids do not tell: etcd derives them from its flags.
pub async fn are_two(source: &Client, destination: &Client) -> Result<(), Failure> {
    if insist(source, Client::member_list).await?.members == insist(destination, Client::member_list).await?.members {
        return Err(Failure::arguments(
            "--endpoints and the destination name the same cluster",
        ));
    }
    Ok(())
}

/// No watch tells of users and roles, so they have to be the same already.
pub async fn users(source: &Client, destination: &Client) -> Result<(), Failure> {
    let (ours, theirs) = tokio::try_join!(insist(source, users_of), insist(destination, users_of))?;
    let (ours_status, theirs_status) = tokio::try_join!(insist(source, auth_status), insist(destination, auth_status))?;
    let what = match (
        ours.symmetric_difference(&theirs).next(),
        ours_status.zip(theirs_status),
    ) {
        (Some((name, _)), _) => name,
        // Nobody can read a password, but each change of one is counted.
        (None, Some((one, other))) if one != other && !ours.is_empty() => "a password, or whether authentication is on",
        _ => return Ok(()),
    };
    let text = format!(
        "users or roles have changed since the snapshot ({what}). Make the same changes at the destination, or restore it from a \
         new snapshot"
    );
    Err(Failure::new(Exit::Error, text))
}

/// Each user and role by name, with its rights.
async fn users_of(client: &Client) -> Result<BTreeSet<(String, String)>, Error> {
    let mut all = BTreeSet::new();
    for user in client.user_list().await?.users {
        all.insert((
            format!("user {user:?}"),
            format!("{:?}", client.user_get(&user).await?.roles),
        ));
    }
    // Versions of etcd show the rights of root differently, and it has all.
    for role in client.role_list().await?.roles.iter().filter(|role| *role != "root") {
        let rights: BTreeSet<_> = client
            .role_get(role)
            .await?
            .perm
            .iter()
            .map(Message::encode_to_vec)
            .collect();
        all.insert((format!("role {role:?}"), format!("{rights:?}")));
    }
    Ok(all)
}

/// Whether authentication is on, and how often users have changed. etcd 3.4 does not say.
pub async fn auth_status(client: &Client) -> Result<Option<(bool, u64)>, Error> {
    match client.auth_status().await {
        Err(Error::Server {
            code: Code::Unimplemented,
            ..
        }) => Ok(None),
        answered => answered.map(|status| Some((status.enabled, status.auth_revision))),
    }
}
