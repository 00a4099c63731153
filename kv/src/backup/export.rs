//! Exports a `View` as an etcd snapshot file. A first pass over the keys computes their order and the file size; a
//! second pass writes the file sequentially. Both passes read the same engine snapshot and bypass the block cache.
//! Writes to the store continue during an export.

use std::{
    io::{
        Write, {self},
    },
    ops::ControlFlow,
    path::Path,
    sync::Arc,
};

use bytes::Bytes;
use prost::Message;
use proto::{
    ETCD_CLUSTER_VERSION, leasepb,
    mvccpb::KeyValue,
    node::{Member, Place},
};
use serde_json::json;

use super::{
    ALARM, AUTH, AUTH_ENABLED, AUTH_REVISION, AUTH_ROLES, AUTH_USERS, CHANGE_KEY_BYTES, CLUSTER, CONSISTENT_INDEX,
    FINISHED_COMPACT, KEY, LEASE, MEMBERS, MEMBERS_REMOVED, META, MOVES, SCHEDULED_COMPACT, change_key,
    external_sort::{Change, Sorted, Sorter},
};
use crate::{
    bolt::{Bucket, Content, Writer},
    engine::{Engine, Family, Rows, Snapshot},
    format::{
        event::EventRef,
        layout,
        record::{RecordRef, Revision, StoredRecord},
    },
    history::values,
    options::Portion,
    read::{
        key_value_ref::KeyValueRef,
        view::{LeaseRow, View},
    },
};

/// A throttling callback that receives the number of bytes read or written since its previous call. It can sleep to
/// slow the export down, or return an error to abort the export.
pub type Pace<'a> = &'a mut dyn FnMut(usize) -> io::Result<()>;

/// A prepared export whose file size is known.
pub struct Export<E: Engine> {
    view: Arc<View<E>>,
    changes: Sorted,
    keys: Content,
    leases: Content,
    small: Vec<SmallBucket>,
}

/// A bucket that is small enough to be held in memory.
struct SmallBucket {
    name: &'static str,
    rows: Vec<(Vec<u8>, Vec<u8>)>,
}

impl<E: Engine> Export<E> {
    /// Prepares an export of the view that `latest` returns, by scanning its keys and sorting them by revision. Keys
    /// that do not fit in memory spill to temporary files in `directory`.
    pub fn begin(latest: impl Fn() -> Arc<View<E>>, directory: &Path, pace: Pace<'_>) -> io::Result<Self> {
        loop {
            let view = latest();
            if view.membership.recorded_custody().is_partial() {
                return Err(io::Error::other(
                    "a restore is replacing this state and has not finished. Run `dipperctl doctor`",
                ));
            }
            let mut changes = Sorter::new(view.shared.options.read_buffer_bytes / 4, directory);
            let mut keys = Content::default();
            let has_deletes = deletes(&view, &mut changes, &mut keys)?;
            // A compaction beyond the view's revision removes events even from an open snapshot, unless they are held
            // for the archive. Then `deletes` may have missed some, so retry with a newer view.
            if view.is_compacted_by_now(view.revision()) && view.is_history_lost_after(view.revision() - 1) {
                continue;
            }
            let last_put = puts(&view, &mut changes, &mut keys, pace)?;
            if !has_deletes && last_put < view.revision() {
                mark_revision(view.revision(), &mut changes, &mut keys)?;
            }
            let mut leases = Content::default();
            for_leases(&view, |_, row| {
                leases.add(8, row.encoded_len());
                Ok(())
            })?;
            return Ok(Self {
                changes: changes.finish(),
                keys,
                leases,
                small: small(&view),
                view,
            });
        }
    }

    /// Returns the size of the file.
    pub fn file_bytes(&self) -> u64 {
        Writer::<io::Sink>::file_bytes(&self.contents())
    }

    /// Returns the revision and applied index of the exported state.
    pub fn place(&self) -> Place {
        self.view.place()
    }

    /// Returns the exported revision.
    pub fn revision(&self) -> i64 {
        self.view.revision()
    }

    /// Returns the number of live keys.
    pub fn keys(&self) -> u64 {
        self.view.keys_total()
    }

    fn contents(&self) -> Vec<Content> {
        let small = self.small.iter().map(|bucket| {
            let mut content = Content::default();
            for (key, value) in &bucket.rows {
                content.add(key.len(), value.len());
            }
            content
        });
        small.chain([self.keys, self.leases]).collect()
    }

    /// Writes the file.
    pub fn write(mut self, out: impl Write, pace: Pace<'_>) -> io::Result<()> {
        let mut writer = Writer::new(out, &self.contents())?;
        // bbolt requires buckets in name order.
        let (before, behind): (Vec<_>, Vec<_>) = self.small.drain(..).partition(|bucket| bucket.name < KEY);
        for bucket in before {
            write_small(&mut writer, bucket)?;
        }
        let mut bucket = writer.bucket(KEY);
        while let Some(changes) = next_changes(&mut self.changes, self.view.shared.options.page)? {
            let bytes = write_changes(&self.view, &mut bucket, &changes)?;
            pace(bytes)?;
        }
        bucket.end()?;
        let mut bucket = writer.bucket(LEASE);
        for_leases(&self.view, |id, row| {
            bucket.put_with(&id.to_be_bytes(), |value| encode(row, value))
        })?;
        bucket.end()?;
        for bucket in behind {
            write_small(&mut writer, bucket)?;
        }
        writer.finish()
    }
}

/// Adds the deletes of the view's last revision to `changes`, and their sizes to `keys`. Returns whether there are any.
fn deletes<E: Engine>(view: &View<E>, changes: &mut Sorter, keys: &mut Content) -> io::Result<bool> {
    let revision = view.revision();
    let mut has_deletes = false;
    let (from, to) = (layout::revision_key(revision), layout::revision_key(revision + 1));
    for (at, row) in view.snapshot.scan(Family::Ev, &from, Some(&to)) {
        let event = EventRef::read(&row);
        if event.record().is_none() {
            let value = deleted(Bytes::copy_from_slice(event.key));
            keys.add(CHANGE_KEY_BYTES + 1, value.encoded_len());
            changes.add(layout::revision_of(&at), true, 0, event.key)?;
            has_deletes = true;
        }
    }
    Ok(has_deletes)
}

/// Adds a delete of the empty key for a `revision` that has no change, as after a raise. `snapshot status` and etcd's
/// `--bump-revision` take the revision from the last row.
fn mark_revision(revision: i64, changes: &mut Sorter, keys: &mut Content) -> io::Result<()> {
    keys.add(CHANGE_KEY_BYTES + 1, 0);
    changes.add(Revision { main: revision, sub: 0 }, true, 0, &[])
}

/// Adds the latest put of every live key to `changes`, and its size to `keys`. Returns their highest revision, or 1.
fn puts<E: Engine>(view: &View<E>, changes: &mut Sorter, keys: &mut Content, pace: Pace<'_>) -> io::Result<i64> {
    let (mut read, mut result) = (0, Ok(()));
    let mut last_put = 1;
    view.snapshot.visit_once(Family::Cur, &[], |key, row| {
        let record = RecordRef::read(row);
        keys.add(CHANGE_KEY_BYTES, KeyValueRef::new(key, &record).body);
        read += key.len() + row.len();
        last_put = last_put.max(record.modified.main);
        result = changes.add(record.modified, false, row.len().max(record.value.len()), key);
        if read >= view.shared.options.page.bytes && result.is_ok() {
            result = pace(std::mem::take(&mut read));
        }
        match result {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    });
    result.map(|()| last_put)
}

fn next_changes(sorted: &mut Sorted, mut left: Portion) -> io::Result<Option<Vec<Change>>> {
    let mut changes = Vec::new();
    while !left.is_used_up() {
        let Some(change) = sorted.next().transpose()? else {
            break;
        };
        left.take(change.row_bytes as usize);
        changes.push(change);
    }
    Ok((!changes.is_empty()).then_some(changes))
}

fn write_changes<E: Engine, W: Write>(
    view: &View<E>,
    bucket: &mut Bucket<'_, W>,
    changes: &[Change],
) -> io::Result<usize> {
    let mut by_key: Vec<&Change> = changes.iter().filter(|change| !change.is_delete).collect();
    by_key.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    let keys: Vec<Bytes> = by_key.iter().map(|change| change.key.clone()).collect();
    let rows = view.snapshot.get_once(Family::Cur, &keys);
    let mut records: Vec<_> = rows.iter().flatten().map(StoredRecord::decode).collect();
    records.sort_unstable_by_key(|record| record.modified);
    values::load_all(records.iter_mut(), |family, keys| view.snapshot.get_once(family, keys));
    let (mut records, mut bytes) = (records.iter().map(StoredRecord::borrowed), 0);
    for change in changes {
        let (key, length) = change_key(change.at, change.is_delete);
        let key = &key[..length];
        if change.is_delete {
            let value = deleted(change.key.clone());
            bucket.put_with(key, |row| encode(&value, row))?;
            continue;
        }
        let Some(record) = records.next().filter(|record| record.modified == change.at) else {
            panic!("the second pass over a snapshot did not find the key {:?}", change.key);
        };
        bucket.put_with(key, |value| KeyValueRef::new(&change.key, &record).encode_body(value))?;
        bytes += change.key.len() + change.row_bytes as usize;
    }
    Ok(bytes)
}

fn deleted(key: Bytes) -> KeyValue {
    KeyValue {
        key,
        ..KeyValue::default()
    }
}

fn encode(message: &impl Message, row: &mut Vec<u8>) {
    message.encode(row).expect("a Vec grows as needed");
}

fn for_leases<E: Engine>(
    view: &View<E>,
    mut each: impl FnMut(i64, &leasepb::Lease) -> io::Result<()>,
) -> io::Result<()> {
    let rows = view
        .snapshot
        .scan(Family::Meta, &[layout::LEASE], Some(&[layout::LEASE + 1]));
    for (key, row) in rows {
        let LeaseRow { id, ttl } = LeaseRow::read(&key, &row);
        let lease = leasepb::Lease {
            id,
            ttl,
            // A restored lease gets its full TTL, because it may have been renewed after the snapshot.
            remaining_ttl: 0,
        };
        each(id, &lease)?;
    }
    Ok(())
}

fn write_small<W: Write>(writer: &mut Writer<W>, small: SmallBucket) -> io::Result<()> {
    let mut bucket = writer.bucket(small.name);
    for (key, value) in small.rows {
        bucket.put(&key, &value)?;
    }
    bucket.end()
}

/// Returns all buckets except `key` and `lease`, sorted by name.
fn small<E: Engine>(view: &View<E>) -> Vec<SmallBucket> {
    let number = |number: u64| number.to_be_bytes().to_vec();
    let (auth, membership) = (view.auth(), view.membership());
    let alarms = view
        .alarms()
        .iter()
        .map(|alarm| (alarm.encode_to_vec(), Vec::new()))
        .collect();
    let members = membership
        .members
        .iter()
        .map(|member| (id(member.id), describe(member)));
    let removed = membership
        .removed
        .iter()
        .map(|removed| (id(*removed), b"removed".to_vec()));
    let state = vec![
        (AUTH_ENABLED.into(), vec![u8::from(auth.is_enabled())]),
        (AUTH_REVISION.into(), number(auth.revision())),
    ];
    let buckets = [
        (ALARM, alarms),
        (AUTH, state),
        (AUTH_ROLES, auth.roles_encoded().collect()),
        (AUTH_USERS, auth.users_encoded().collect()),
        // This bucket holds the cluster version. It is left empty, because the restored members may run an older etcd
        // and must negotiate the version themselves.
        (CLUSTER, Vec::new()),
        (MEMBERS, members.collect()),
        (MEMBERS_REMOVED, removed.collect()),
        (META, meta(view)),
    ];
    let sorted = |(name, mut rows): (_, Vec<_>)| {
        rows.sort_unstable();
        SmallBucket { name, rows }
    };
    buckets.into_iter().map(sorted).collect()
}

fn meta<E: Engine>(view: &View<E>) -> Vec<(Vec<u8>, Vec<u8>)> {
    let members = &view.membership().members;
    let ids = |are_learners: bool| -> Vec<u64> {
        let members = members.iter().filter(|member| member.is_learner == are_learners);
        members.map(|member| member.id).collect()
    };
    let voters = json!({ "voters": ids(false), "learners": ids(true), "auto_leave": false });
    let applied = view.applied();
    let mut rows = vec![
        (b"confState".to_vec(), voters.to_string().into_bytes()),
        (CONSISTENT_INDEX.into(), applied.index.to_be_bytes().to_vec()),
        (b"storageVersion".to_vec(), ETCD_CLUSTER_VERSION.into()),
        (b"term".to_vec(), applied.term.to_be_bytes().to_vec()),
    ];
    if view.moved().is_used() {
        rows.push((MOVES.into(), view.moved().table().encode_to_vec()));
    }
    // A store that was never written to has no history to mark as compacted.
    if view.revision() > 1 {
        let at = Revision {
            main: view.revision(),
            sub: 0,
        };
        let (key, length) = change_key(at, false);
        rows.extend([FINISHED_COMPACT, SCHEDULED_COMPACT].map(|name| (name.into(), key[..length].to_vec())));
    }
    rows
}

fn id(id: u64) -> Vec<u8> {
    format!("{id:x}").into_bytes()
}

/// Encodes a member as JSON in etcd's format.
fn describe(member: &Member) -> Vec<u8> {
    let mut text = json!({ "id": member.id, "peerURLs": member.peer_urls });
    if member.is_learner {
        text["isLearner"] = true.into();
    }
    if !member.name.is_empty() {
        text["name"] = member.name.clone().into();
    }
    if !member.client_urls.is_empty() {
        text["clientURLs"] = member.client_urls.clone().into();
    }
    text.to_string().into_bytes()
}
