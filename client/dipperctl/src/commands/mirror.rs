//! `make-mirror`: copies the keys under a prefix to another cluster, then mirrors every change to them.
//!
//! The changes of one revision are applied atomically, unless they exceed the limits of one transaction. Queued
//! revisions share a transaction as long as no key appears in it twice, and so do the keys of the first copy. That ends
//! with the first Kubernetes object, because an informer resumes its watch after the revision of its last object.
//!
//! Leases, users and revision numbers are not copied. Use a snapshot for a complete copy.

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
use transfer::retry;

use crate::{
    args::{
        global::{Destination, Global},
        program::print_remark,
    },
    failure::Failure,
    output::{go_format::quoted, print_line},
    support::moved,
};

/// Number of keys per page of the initial copy.
const PAGE_KEYS: i64 = 1000;
/// Maximum transaction size, chosen to stay below a member's default request limit of 1.5 MiB.
const TXN_BYTES_MAX: usize = 1 << 20;
/// Estimated size of an operation, excluding its key and value.
const OP_OVERHEAD_BYTES: usize = 32;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub struct MakeMirror {
    /// Endpoint of the destination cluster
    args: Vec<String>,
    /// Key-value prefix to mirror
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Mirror only changes from this revision on (0: copy all keys first)
    #[arg(long, default_value_t = 0)]
    rev: i64,
    /// Maximum number of operations per transaction at the destination
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(1..))]
    max_txn_ops: u64,
    /// Key prefix at the destination [default: same as --prefix]
    #[arg(long, default_value = "", hide_default_value = true)]
    dest_prefix: String,
    /// Mirror to the root of the destination
    #[arg(long)]
    no_dest_prefix: bool,
    #[command(flatten)]
    destination: Destination,
}

impl MakeMirror {
    /// Copies the keys to the destination, then mirrors changes until an error occurs.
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
            destination: global.for_destination(endpoint, self.destination)?.client()?,
            from: self.prefix.into(),
            to: to.into(),
            ops_max: usize::try_from(self.max_txn_ops).unwrap_or(usize::MAX),
            pending: PendingTxn::default(),
            has_objects: false,
            mirrored: Arc::default(),
        };
        // Probe the destination once, so that a misconfiguration fails now. Later writes would retry forever.
        mirror.destination.get("\0").count_only().send().await?;
        // A user who may write the keys need not be allowed to count them.
        if let Ok(found) = mirror.destination.get(mirror.to.clone()).prefix().count_only().await
            && found.count > 0
        {
            print_remark(&format!(
                "Warning: the destination already has keys with the prefix {} ({} in all). Those that the source also \
                 has are overwritten, and the others stay",
                quoted(&mirror.to),
                found.count
            ));
        }
        let range = proto::KeyRange::new(mirror.from.clone(), dipper_client::prefix_end(&mirror.from));
        moved::print_left_out(&mirror.source, &[range]).await;
        let mirrored = Arc::clone(&mirror.mirrored);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(PROGRESS_INTERVAL).await;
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

/// A put or delete of one key at the destination.
struct Change {
    key: Bytes,
    /// The new value, or `None` to delete the key.
    value: Option<Bytes>,
}

impl Change {
    fn size(&self) -> usize {
        OP_OVERHEAD_BYTES + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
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
    pending: PendingTxn,
    /// Whether a value was a Kubernetes object.
    has_objects: bool,
    /// Number of changes applied at the destination.
    mirrored: Arc<AtomicU64>,
}

/// The changes collected for the next transaction.
#[derive(Default)]
struct PendingTxn {
    changes: Vec<Change>,
    keys: BTreeSet<Bytes>,
    bytes: usize,
}

impl Mirror {
    /// Copies all keys at a single revision, and returns that revision.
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
        print_remark(&format!(
            "Keys with the prefix {} copied at revision {revision}: {}. Mirroring later changes",
            quoted(&self.from),
            self.mirrored.load(Ordering::Relaxed)
        ));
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
            for revision in events.chunk_by(|one, next| revision_of(one) == revision_of(next)) {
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

    /// Adds one revision's `changes` to the pending transaction. Sends the pending transaction first if `changes` would
    /// not fit, would repeat one of its keys, or may be Kubernetes'. A revision that is too large for one transaction is split.
    async fn add(&mut self, changes: Vec<Change>) -> Result<(), Failure> {
        let bytes = changes.iter().map(Change::size).sum();
        let has_duplicate_key = changes.iter().any(|change| self.pending.keys.contains(&change.key));
        let mut values = changes.iter().filter_map(|change| change.value.as_ref());
        self.has_objects = self.has_objects || values.any(|value| kubernetes::Stored::read(value).is_some());
        if self.has_objects || has_duplicate_key || !self.has_capacity(changes.len(), bytes) {
            self.send().await?;
        }
        for change in changes {
            let bytes = change.size();
            if !self.has_capacity(1, bytes) {
                self.send().await?;
            }
            self.pending.keys.insert(change.key.clone());
            self.pending.bytes += bytes;
            self.pending.changes.push(change);
        }
        Ok(())
    }

    fn has_capacity(&self, changes: usize, bytes: usize) -> bool {
        self.pending.changes.len() + changes <= self.ops_max && self.pending.bytes + bytes <= TXN_BYTES_MAX
    }

    /// Sends the pending transaction. Transient errors are retried, which is safe because the transaction is
    /// idempotent.
    async fn send(&mut self) -> Result<(), Failure> {
        let PendingTxn { changes, .. } = mem::take(&mut self.pending);
        if changes.is_empty() {
            return Ok(());
        }
        let count = changes.len() as u64;
        let txn = TxnRequest {
            success: changes.into_iter().map(Change::request).collect(),
            ..TxnRequest::default()
        };
        retry(&self.destination, async |client| client.txn_with(txn.clone()).await).await?;
        self.mirrored.fetch_add(count, Ordering::Relaxed);
        Ok(())
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
