//! Reads the keys of a range in order, one page at a time, from the cluster or from the archive.

use std::collections::VecDeque;

use bytes::Bytes;
use dipper_client::{Client, Code, Error, ServerError, etcdserverpb::RangeRequest, mvccpb::KeyValue};
use kv::{RangeChunks, RocksEngine};

use super::outage::with_retries;
use crate::{
    failure::{Exit, Failure},
    support::past::{ARCHIVE_ADVICE, Past},
};

/// Target size of a page. The number of keys per page starts small and adapts to the size of the values.
const PAGE_BYTES: usize = 4 << 20;
const PAGE_KEYS_FIRST: i64 = 16;
const PAGE_KEYS_MAX: i64 = 2048;

/// The `key` and `range_end` of a request.
pub type Bounds = (Bytes, Bytes);

/// The state that a cursor reads.
#[derive(Clone, Copy)]
pub enum State<'a> {
    Past(&'a Past),
    /// Each page is read at the latest revision, so that a compaction cannot abort a long scan.
    Present,
}

impl State<'_> {
    /// Returns the first key within `bounds`.
    pub async fn first_key(self, client: &Client, (key, range_end): &Bounds) -> Result<Option<Bytes>, Failure> {
        let request = RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            limit: 1,
            keys_only: true,
            ..RangeRequest::default()
        };
        let found = if let Self::Past(past) = self
            && let Some(restored) = &past.restored
        {
            (restored.view().with_old_copies().range(&request)).map_err(|error| unreadable(&error))?
        } else {
            let read = async |client: &Client| {
                let get = client.get(key.clone()).range_end(range_end.clone());
                get.revision(self.revision()).limit(1).keys_only().await
            };
            (with_retries(client, read).await).map_err(|error| read_failure(error, self.revision()))?
        };
        Ok(found.kvs.into_iter().next().map(|kv| kv.key))
    }

    /// Returns the pair of `key`.
    pub async fn get(self, client: &Client, key: &Bytes) -> Result<Option<KeyValue>, Failure> {
        Keys::new(client, self, &(key.clone(), Bytes::new()))?.next().await
    }

    fn revision(self) -> i64 {
        match self {
            Self::Past(past) => past.revision,
            Self::Present => 0,
        }
    }
}

/// A cursor over the keys of a range, in order.
pub struct Keys<'a> {
    pages: Pages<'a>,
    page: VecDeque<KeyValue>,
}

enum Pages<'a> {
    Cluster(ClusterPages<'a>),
    Archive(Box<RangeChunks<RocksEngine>>),
}

impl<'a> Keys<'a> {
    pub fn new(client: &'a Client, state: State<'_>, (key, range_end): &Bounds) -> Result<Self, Failure> {
        let pages = if let State::Past(Past {
            restored: Some(restored),
            ..
        }) = state
        {
            let request = RangeRequest {
                key: key.clone(),
                range_end: range_end.clone(),
                ..RangeRequest::default()
            };
            let chunks = restored.view().with_old_copies().range_chunks(request);
            Pages::Archive(Box::new(chunks.map_err(|error| unreadable(&error))?))
        } else {
            Pages::Cluster(ClusterPages {
                client,
                from: Some(key.clone()),
                range_end: range_end.clone(),
                revision: state.revision(),
                limit: PAGE_KEYS_FIRST,
            })
        };
        Ok(Self {
            pages,
            page: VecDeque::new(),
        })
    }

    pub async fn next(&mut self) -> Result<Option<KeyValue>, Failure> {
        self.peek().await?;
        Ok(self.page.pop_front())
    }

    /// Returns the next key without consuming it.
    pub async fn peek(&mut self) -> Result<Option<Bytes>, Failure> {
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
    pub fn take(&mut self, key: &Bytes) -> Option<KeyValue> {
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
                result => break result.map_err(|error| read_failure(error, self.revision))?,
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

fn read_failure(error: Error, revision: i64) -> Failure {
    if error.row() != Some(&ServerError::Compacted) {
        return error.into();
    }
    let text = format!("nothing was written: revision {revision} was compacted while it was read");
    Failure::new(Exit::Error, format!("{text}. {ARCHIVE_ADVICE}"))
}
