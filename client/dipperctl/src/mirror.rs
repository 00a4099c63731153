//! make-mirror: copies the keys below a prefix to another cluster, and then every change as it happens.
//!
//! What one revision changed changes together there, too, unless it is more than one transaction takes. Revisions that have piled up
//! share a transaction as long as each key is in it once.
//!
//! Not here: a copy that is complete, with leases, users and revisions: that is a snapshot.

use std::{
    collections::BTreeSet,
    mem,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use dipper_client::{
    Client,
    etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op::Request},
    mvccpb::{Event, KeyValue, event::EventType},
};

use crate::{
    failure::Failure,
    global::{Destination, Global},
    insist::insist,
    output::print_line,
};

/// Keys that are read at once.
const PAGE_KEYS: i64 = 1000;
/// A member refuses larger requests, unless it is told to take them: 1.5 MiB.
const TXN_BYTES_MAX: usize = 1 << 20;
/// Of an operation besides its key and value.
const OP_BYTES: usize = 32;
const TELL_EVERY: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub struct MakeMirror {
    /// The endpoint of the destination
    args: Vec<String>,
    /// Key-value prefix to mirror
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Mirror only changes from this revision on (0: first all keys)
    #[arg(long, default_value_t = 0)]
    rev: i64,
    /// Operations in one transaction at the destination, at most
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(1..))]
    max_txn_ops: u64,
    /// The prefix at the destination [default: the same]
    #[arg(long, default_value = "", hide_default_value = true)]
    dest_prefix: String,
    /// Mirror to the root of the destination
    #[arg(long)]
    no_dest_prefix: bool,
    #[command(flatten)]
    destination: Destination,
}

impl MakeMirror {
    /// Ends only with a failure.
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let [endpoint] = self.args.as_slice() else {
            return Err(Failure::arguments("make-mirror takes one destination argument"));
        };
        if self.no_dest_prefix && !self.dest_prefix.is_empty() {
            let why = "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one";
            return Err(Failure::arguments(why));
        }
        let to = match (self.no_dest_prefix, self.dest_prefix.is_empty()) {
            (true, _) => String::new(),
            (false, true) => self.prefix.clone(),
            (false, false) => self.dest_prefix,
        };
        let mut mirror = Mirror {
            source: global.client()?,
            destination: global.at(endpoint, self.destination)?.client()?,
            from: self.prefix.into(),
            to: to.into(),
            ops_max: usize::try_from(self.max_txn_ops).unwrap_or(usize::MAX),
            waiting: Waiting::default(),
            mirrored: Arc::default(),
        };
        // Whatever is wrong with the way there is said now, and not tried again for ever.
        mirror.destination.get("\0").count_only().send().await?;
        let mirrored = Arc::clone(&mirror.mirrored);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(TELL_EVERY).await;
                drop(print_line(&mirrored.load(Ordering::Relaxed).to_string()));
            }
        });
        let first = if self.rev > 1 {
            self.rev
        } else {
            mirror.copy().await? + 1
        };
        mirror.follow(first).await
    }
}

/// What becomes of one key at the destination.
struct Change {
    key: Bytes,
    /// `None` is a delete.
    value: Option<Bytes>,
}

impl Change {
    fn size(&self) -> usize {
        OP_BYTES + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }

    fn request(self) -> RequestOp {
        let Self { key, value } = self;
        let request = match value {
            Some(value) => Request::RequestPut(PutRequest {
                key,
                value,
                ..PutRequest::default()
            }),
            None => Request::RequestDeleteRange(DeleteRangeRequest {
                key,
                ..DeleteRangeRequest::default()
            }),
        };
        RequestOp { request: Some(request) }
    }
}

struct Mirror {
    source: Client,
    destination: Client,
    from: Bytes,
    to: Bytes,
    ops_max: usize,
    waiting: Waiting,
    /// Changes that the destination has.
    mirrored: Arc<AtomicU64>,
}

/// The next transaction.
#[derive(Default)]
struct Waiting {
    changes: Vec<Change>,
    keys: BTreeSet<Bytes>,
    bytes: usize,
}

impl Mirror {
    /// All keys as of one revision, which it returns.
    async fn copy(&mut self) -> Result<i64, Failure> {
        let source = self.source.clone();
        let mut pages = source.get(self.from.clone()).prefix().pages(PAGE_KEYS);
        let mut revision = 0;
        while let Some(page) = pages.next().await {
            let page = page?;
            if revision == 0 {
                revision = page.header.map_or(0, |header| header.revision);
            }
            for kv in page.kvs {
                let change = self.change(kv, EventType::Put);
                self.add(vec![change]).await?;
            }
        }
        self.send().await?;
        Ok(revision)
    }

    async fn follow(&mut self, first: i64) -> Result<(), Failure> {
        let mut watcher = self
            .source
            .watch(self.from.clone())
            .prefix()
            .start_revision(first)
            .open()
            .await?;
        while let Some(batch) = watcher.next().await {
            let events = batch?.events;
            for revision in events.chunk_by(|one, next| changed_at(one) == changed_at(next)) {
                let change = |event: &Event| self.change(event.kv.clone().unwrap_or_default(), event.r#type());
                let changes = revision.iter().map(change).collect();
                self.add(changes).await?;
            }
            self.send().await?;
        }
        Ok(())
    }

    fn change(&self, kv: KeyValue, kind: EventType) -> Change {
        let rest = kv.key.strip_prefix(&self.from[..]).unwrap_or(&kv.key);
        Change {
            key: [&self.to, rest].concat().into(),
            value: (kind == EventType::Put).then_some(kv.value),
        }
    }

    /// Adds what changed together to the next transaction, or begins another one with it.
    async fn add(&mut self, changes: Vec<Change>) -> Result<(), Failure> {
        let bytes = changes.iter().map(Change::size).sum();
        let is_there = changes.iter().any(|change| self.waiting.keys.contains(&change.key));
        if is_there || !self.has_room(changes.len(), bytes) {
            self.send().await?;
        }
        for change in changes {
            let bytes = change.size();
            if !self.has_room(1, bytes) {
                self.send().await?;
            }
            self.waiting.keys.insert(change.key.clone());
            self.waiting.bytes += bytes;
            self.waiting.changes.push(change);
        }
        Ok(())
    }

    fn has_room(&self, changes: usize, bytes: usize) -> bool {
        self.waiting.changes.len() + changes <= self.ops_max && self.waiting.bytes + bytes <= TXN_BYTES_MAX
    }

    /// Sends what is waiting, as often as it takes: to do the same once more changes nothing.
    async fn send(&mut self) -> Result<(), Failure> {
        let Waiting { changes, .. } = mem::take(&mut self.waiting);
        if changes.is_empty() {
            return Ok(());
        }
        let count = changes.len() as u64;
        let txn = TxnRequest {
            success: changes.into_iter().map(Change::request).collect(),
            ..TxnRequest::default()
        };
        insist(&self.destination, async |client| client.txn_with(txn.clone()).await).await?;
        self.mirrored.fetch_add(count, Ordering::Relaxed);
        Ok(())
    }
}

fn changed_at(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
