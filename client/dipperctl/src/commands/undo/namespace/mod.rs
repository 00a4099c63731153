//! `undo --namespace`: finds the keys of a Kubernetes namespace, which lie in the directory of each resource.

mod inventory;
pub mod rounds;

use std::collections::BTreeSet;

use bytes::Bytes;
use dipper_client::{Client, mvccpb::KeyValue, prefix_end};
use kubernetes::{Object, Stored, layout};
use prost::Message;
use proto::KeyRange;

pub use self::inventory::Inventory;
use super::cursor::{Bounds, State};
use crate::{
    failure::{Exit, Failure},
    output::go_format::quoted,
    support::past::Past,
};

/// Kubernetes' limit for a DNS label.
const NAME_BYTES_MAX: usize = 63;

/// A namespace, and the place where the API servers store it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Namespace {
    #[prost(string, tag = "1")]
    name: String,
    /// The API servers' `--etcd-prefix`, with a slash at each end.
    #[prost(string, tag = "2")]
    root: String,
}

/// Parses the value of `--namespace`.
pub fn parse_name(name: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(is_allowed) {
        return Err("give the name of one namespace, which has only lower-case letters, digits and '-'".to_owned());
    }
    Ok(name.to_owned())
}

impl Namespace {
    pub fn new(name: &str, etcd_prefix: Option<&str>) -> Self {
        let root = match etcd_prefix.unwrap_or(layout::DEFAULT_ROOT).trim_matches('/') {
            "" => "/".to_owned(),
            path => format!("/{path}/"),
        };
        Self {
            name: name.to_owned(),
            root,
        }
    }

    /// Returns the bounds of all keys of the API servers.
    pub fn root_bounds(&self) -> Bounds {
        bounds_of(self.root.clone().into())
    }

    /// Returns whether the namespace is gone or terminating now. Fails if it was so in the `past` too. A cluster that has
    /// only some resources in `served`, and no Namespaces, cannot tell.
    pub async fn is_deleted_since(&self, client: &Client, past: &Past, served: &[Bounds]) -> Result<bool, Failure> {
        let (key, name, revision) = (self.key(), &self.name, past.revision);
        let refuse = |text: String| Err(Failure::new(Exit::Error, format!("nothing was written: {text}")));
        if !served.iter().any(|bounds| range_of(bounds).contains(&key)) {
            return Ok(false);
        }
        let Some(old) = State::Past(past).get(client, &key).await? else {
            let others = bounds_of(format!("{}namespaces/", self.root).into());
            if State::Past(past).first_key(client, &others).await?.is_some() {
                return refuse(format!(
                    "there was no namespace {name} at revision {revision}. Check its spelling, and choose a time \
                     before its deletion; `dipperctl history {}namespaces/{name}` shows when that began",
                    self.root
                ));
            }
            if self.parts(client, past, served).await?.is_empty() {
                return refuse(format!(
                    "this cluster has no Kubernetes objects below {}. Check --endpoints, and give the API servers' \
                     --etcd-prefix if they have one",
                    quoted(self.root.as_bytes())
                ));
            }
            return Ok(false);
        };
        if let Some(since) = kubernetes::text_at(&old.value, &["metadata", "deletionTimestamp"]) {
            return refuse(format!(
                "namespace {name} was already terminating at revision {revision}. Choose a time before {since}"
            ));
        }
        let current = State::Present.get(client, &key).await?;
        Ok(current.is_none_or(|current| self.is_deleting(&old.value, &current)))
    }

    /// Returns the parts of `served` that can hold the namespace and its objects, now or in the `past`, in key order.
    pub async fn parts(&self, client: &Client, past: &Past, served: &[Bounds]) -> Result<Vec<Bounds>, Failure> {
        let mut parts = BTreeSet::new();
        for bounds in served
            .iter()
            .filter_map(|bounds| intersection(bounds, &self.root_bounds()))
        {
            for state in [State::Past(past), State::Present] {
                // Each request finds the next directory.
                let mut rest = Some(bounds.clone());
                while let Some(unread) = rest.take()
                    && let Some(key) = state.first_key(client, &unread).await?
                {
                    let next = match self.directory_of(&key) {
                        Some(directory) => {
                            parts.extend(intersection(&bounds, &self.bounds_in(directory)));
                            prefix_end(directory)
                        }
                        None => [&key[..], b"\0"].concat().into(),
                    };
                    rest = intersection(&bounds, &(next, bounds.1.clone()));
                }
            }
        }
        Ok(parts.into_iter().collect())
    }

    /// Returns whether `current` is being deleted, unlike the `old` value of its key. An opaque Namespace is taken to be
    /// so if it differs at all.
    pub fn is_deleting(&self, old: &Bytes, current: &KeyValue) -> bool {
        match Stored::read(&current.value) {
            _ if *old == current.value => false,
            Some(Stored::Readable(new)) => {
                new.is_terminating && Object::read(old).is_none_or(|old| !old.is_terminating)
            }
            Some(Stored::Opaque) => current.key == self.key(),
            None => false,
        }
    }

    /// Returns the key of the Namespace itself.
    fn key(&self) -> Bytes {
        format!("{}namespaces/{}", self.root, self.name).into()
    }

    /// Returns the root and the directory with which `key` begins.
    fn directory_of<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let directory = layout::directory_in(key.strip_prefix(self.root.as_bytes())?)?;
        Some(&key[..self.root.len() + directory.len()])
    }

    /// Returns the bounds of the namespace's keys in `directory`.
    fn bounds_in(&self, directory: &[u8]) -> Bounds {
        let path: Bytes = [directory, self.name.as_bytes()].concat().into();
        if path == self.key() {
            let end = [&path[..], b"\0"].concat();
            return (path, end.into());
        }
        bounds_of([&path[..], b"/"].concat().into())
    }
}

fn bounds_of(prefix: Bytes) -> Bounds {
    let end = prefix_end(&prefix);
    (prefix, end)
}

fn range_of((key, range_end): &Bounds) -> KeyRange {
    KeyRange::new(key.clone(), range_end.clone())
}

/// Returns the keys that two ranges share, if there are any. At least one of the ranges must have an end.
fn intersection(first: &Bounds, second: &Bounds) -> Option<Bounds> {
    let (first, second) = (range_of(first), range_of(second));
    let from = first.from().max(second.from()).clone();
    let to = first.to().into_iter().chain(second.to()).min()?;
    (from < to).then_some((from, to))
}
