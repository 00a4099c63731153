//! Compares the past and the current keys of a range, one page at a time, and decides what to write.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use dipper_client::{
    Client, Code, Error, ServerError,
    etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest},
    mvccpb::KeyValue,
};
use host::snapshots::Import;
use kv::{RangeChunks, RocksEngine};

use super::{
    outage::with_retries,
    plan::{Draft, Scope, Step},
    report::{Action, Report},
};
use crate::{
    failure::{Exit, Failure},
    output::go_format::quoted,
    support::past::{self, ARCHIVE_ADVICE, Past},
};

/// Target size of a page. The number of keys per page starts small and adapts to the size of the values.
const PAGE_BYTES: usize = 4 << 20;
const PAGE_KEYS_FIRST: i64 = 16;
const PAGE_KEYS_MAX: i64 = 2048;
/// Maximum number of leases whose state is cached.
const CACHED_LEASES_MAX: usize = 100_000;

/// The inputs of a comparison.
pub struct Diff<'a> {
    pub client: &'a Client,
    pub scope: &'a Scope,
    pub past: &'a Past,
    /// Whether the past comes from an archive that must share this cluster's history.
    pub is_own_archive: bool,
    pub deleted_only: bool,
    pub drop_expired_leases: bool,
}

impl Diff<'_> {
    /// Adds a step to `draft`, and a line to `report`, for each key of a part of the scope that differs.
    pub async fn run(
        &self,
        key: &Bytes,
        range_end: &Bytes,
        draft: &mut Draft,
        report: &mut Report,
    ) -> Result<(), Failure> {
        if self.is_own_archive && self.past.revision > self.scope.start_revision {
            let evidence = format!("the cluster has not reached revision {}", self.past.revision);
            return Err(past::foreign_archive(&evidence));
        }
        let mut old_keys = match &self.past.restored {
            Some(restored) => {
                let request = RangeRequest {
                    key: key.clone(),
                    range_end: range_end.clone(),
                    ..RangeRequest::default()
                };
                let chunks = restored.view().with_old_copies().range_chunks(request);
                Keys::new(Pages::Archive(Box::new(chunks.map_err(|error| unreadable(&error))?)))
            }
            None => Keys::new(self.pages_at(key, range_end, self.past.revision)),
        };
        // Each page is read at the latest revision, so that a compaction cannot abort a long scan.
        let mut current_keys = Keys::new(self.pages_at(key, range_end, 0));
        let mut leases = HashMap::new();
        loop {
            let (old_key, current_key) = (old_keys.peek().await?, current_keys.peek().await?);
            let Some(key) = old_key.into_iter().chain(current_key).min() else {
                return Ok(());
            };
            let (old, current) = (old_keys.take(&key), current_keys.take(&key));
            self.check_shared_history(old.as_ref(), current.as_ref())?;
            report.compared();
            if let Some((action, step)) = self.decide(key, old, current.as_ref(), &mut leases).await? {
                report.step(action, &step)?;
                if action != Action::Skip {
                    draft.push(&step)?;
                }
            }
        }
    }

    /// Returns the write that turns `current` into `old`, if one is needed.
    async fn decide(
        &self,
        key: Bytes,
        old: Option<KeyValue>,
        current: Option<&KeyValue>,
        leases: &mut HashMap<i64, bool>,
    ) -> Result<Option<(Action, Step)>, Failure> {
        if self.deleted_only && current.is_some() {
            return Ok(None);
        }
        let mut step = Step {
            key,
            // A key that changed after the command started gets a guard that fails.
            guard: current.map_or(0, |kv| kv.mod_revision.min(self.scope.start_revision)),
            value: None,
            lease: current.map_or(0, |kv| kv.lease),
        };
        let Some(old) = old else {
            return Ok(Some((Action::Delete, step)));
        };
        let has_old_value = current.is_some_and(|kv| kv.value == old.value);
        if has_old_value && step.lease == old.lease {
            return Ok(None);
        }
        (step.value, step.lease) = (Some(old.value), old.lease);
        if old.lease != 0 && !self.is_alive(old.lease, leases).await? {
            if has_old_value {
                return Ok(None);
            }
            if !self.drop_expired_leases {
                return Ok(Some((Action::Skip, step)));
            }
            step.lease = 0;
        }
        let action = if current.is_some() {
            Action::Change
        } else {
            Action::Create
        };
        Ok(Some((action, step)))
    }

    async fn is_alive(&self, id: i64, cache: &mut HashMap<i64, bool>) -> Result<bool, Failure> {
        if let Some(is_alive) = cache.get(&id) {
            return Ok(*is_alive);
        }
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let is_alive = match with_retries(self.client, async |client| client.lease_time_to_live(request).await).await {
            Err(error) if error.row() == Some(&ServerError::LeaseNotFound) => false,
            // The write decides, and is refused for this key alone.
            Err(error) if error.row() == Some(&ServerError::PermissionDenied) => true,
            result => result?.ttl >= 0,
        };
        if cache.len() >= CACHED_LEASES_MAX {
            cache.clear();
        }
        cache.insert(id, is_alive);
        Ok(is_alive)
    }

    /// Fails if a key that has not changed since the past revision differs in the archive.
    fn check_shared_history(&self, old: Option<&KeyValue>, current: Option<&KeyValue>) -> Result<(), Failure> {
        // A restore or a recovery brings back keys with their old revisions, and shows as a step of the revision.
        let is_continuous = self.is_own_archive && self.scope.start_revision - self.past.revision < Import::STEP;
        let unchanged = current.filter(|kv| is_continuous && kv.mod_revision <= self.past.revision);
        match unchanged {
            Some(kv) if old.is_none_or(|old| old.value != kv.value) => Err(past::foreign_archive(&format!(
                "key {} has not changed since revision {}, but differs in the archive",
                quoted(&kv.key),
                kv.mod_revision
            ))),
            _ => Ok(()),
        }
    }

    fn pages_at(&self, key: &Bytes, range_end: &Bytes, revision: i64) -> Pages<'_> {
        Pages::Cluster(ClusterPages {
            client: self.client,
            from: Some(key.clone()),
            range_end: range_end.clone(),
            revision,
            limit: PAGE_KEYS_FIRST,
        })
    }
}

/// A cursor over the keys of a range, in order.
struct Keys<'a> {
    pages: Pages<'a>,
    page: VecDeque<KeyValue>,
}

enum Pages<'a> {
    Cluster(ClusterPages<'a>),
    Archive(Box<RangeChunks<RocksEngine>>),
}

impl<'a> Keys<'a> {
    fn new(pages: Pages<'a>) -> Self {
        Self {
            pages,
            page: VecDeque::new(),
        }
    }

    /// Returns the next key without consuming it.
    async fn peek(&mut self) -> Result<Option<Bytes>, Failure> {
        while self.page.is_empty() {
            let page = match &mut self.pages {
                Pages::Cluster(pages) => pages.next().await?,
                Pages::Archive(chunks) => {
                    let chunk = chunks.next_chunk(PAGE_BYTES).transpose();
                    chunk.map_err(|error| unreadable(&error))?.map(|chunk| chunk.kvs)
                }
            };
            let Some(page) = page else { break };
            self.page = page.into();
        }
        Ok(self.page.front().map(|kv| kv.key.clone()))
    }

    /// Consumes the next pair if it has `key`.
    fn take(&mut self, key: &Bytes) -> Option<KeyValue> {
        self.page.front().filter(|kv| kv.key == key)?;
        self.page.pop_front()
    }
}

struct ClusterPages<'a> {
    client: &'a Client,
    /// The first key of the next page; `None` after the last page.
    from: Option<Bytes>,
    range_end: Bytes,
    revision: i64,
    limit: i64,
}

impl ClusterPages<'_> {
    async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, Failure> {
        let Some(from) = self.from.take() else {
            return Ok(None);
        };
        let page = loop {
            let read = async |client: &Client| {
                let get = client.get(from.clone()).range_end(self.range_end.clone());
                get.revision(self.revision).limit(self.limit).await
            };
            match with_retries(self.client, read).await {
                Err(Error::Server {
                    code: Code::ResourceExhausted,
                    ..
                }) if self.limit > 1 => self.limit /= 2,
                Err(error) if error.row() == Some(&ServerError::Compacted) => {
                    let revision = self.revision;
                    let text = format!("nothing was written: revision {revision} was compacted while it was read");
                    return Err(Failure::new(Exit::Error, format!("{text}. {ARCHIVE_ADVICE}")));
                }
                result => break result?,
            }
        };
        let bytes: usize = page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        let fitting = (PAGE_BYTES * page.kvs.len() / bytes.max(1)) as i64;
        self.limit = fitting.clamp(1, PAGE_KEYS_MAX.min(2 * self.limit));
        let last = page.kvs.last().filter(|_| page.more);
        self.from = last.map(|kv| [kv.key.as_ref(), &[0]].concat().into());
        Ok(Some(page.kvs))
    }
}

fn unreadable(error: &ServerError) -> Failure {
    let text = format!("cannot read the data restored from the archive: {}", error.text());
    Failure::new(Exit::Error, text)
}
