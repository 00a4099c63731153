//! Finds the keys with which Kubernetes has encrypted Secrets at rest. An API server cannot list Secrets at all while one
//! of them has a key that its configuration lacks.

use std::collections::BTreeMap;

use bytes::Bytes;
use dipper_client::{etcdserverpb::RangeRequest, mvccpb::KeyValue, prefix_end};
use kv::{RocksEngine, View};

use crate::output::counted;

/// The folders of Secrets in Kubernetes and in OpenShift.
const FOLDERS: [&str; 2] = ["/registry/secrets/", "/kubernetes.io/secrets/"];
/// Number of Secrets that are read together. Each has up to 1 MiB.
const PAGE_KEYS: i64 = 100;

/// The number of Secrets under each encryption key, or under `None` without one.
#[derive(Default)]
pub struct SecretKeys(BTreeMap<Option<String>, u64>);

impl SecretKeys {
    pub fn of(state: &View<RocksEngine>) -> Self {
        let mut found = Self::default();
        for folder in FOLDERS {
            let mut request = RangeRequest {
                key: Bytes::from_static(folder.as_bytes()),
                range_end: prefix_end(folder.as_bytes()),
                limit: PAGE_KEYS,
                ..RangeRequest::default()
            };
            // The read fails only if the folder has moved to another cluster.
            while let Ok(page) = state.range(&request)
                && let Some(last) = page.kvs.last()
            {
                request.key = [&last.key[..], &[0]].concat().into();
                for pair in &page.kvs {
                    found.add(pair);
                }
            }
        }
        found
    }

    /// Counts `pair` if it is a Secret.
    fn add(&mut self, pair: &KeyValue) {
        if FOLDERS.iter().any(|folder| pair.key.starts_with(folder.as_bytes())) {
            *self.0.entry(encryption_key(&pair.value)).or_default() += 1;
        }
    }

    /// Returns a warning for each of these keys that `cluster` does not use, unless that has no Secret to show it.
    pub fn warnings(&self, cluster: &Self) -> Vec<String> {
        let unused = self
            .0
            .iter()
            .filter(|(key, _)| !cluster.0.is_empty() && !cluster.0.contains_key(*key));
        let warning = |(key, count): (&Option<String>, &u64)| {
            Some(format!(
                "Warning: the backup has {} under the encryption key {}, which no Secret of the cluster uses. Add that \
                 key to the API servers' EncryptionConfiguration first, or they cannot list Secrets",
                counted(*count, "Secret"),
                display::escape(key.as_ref()?)
            ))
        };
        unused.filter_map(warning).collect()
    }
}

/// Returns `PROVIDER:VERSION:NAME` of a value that starts with `k8s:enc:PROVIDER:VERSION:NAME:`.
fn encryption_key(value: &[u8]) -> Option<String> {
    let rest = value.strip_prefix(b"k8s:enc:")?;
    let end = (0..rest.len()).filter(|at| rest[*at] == b':').nth(2)?;
    Some(String::from_utf8_lossy(&rest[..end]).into_owned())
}
