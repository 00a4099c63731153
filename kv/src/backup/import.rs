//! Imports a snapshot file written by etcd or Dipper. The imported store holds only the latest record of each key and
//! is compacted at the file's last revision. Older history in the file is discarded.
//!
//! Records are written in file order, so later ones overwrite earlier ones. A final scan computes totals and hashes,
//! and finds the out-of-line values that were overwritten.

use std::{collections::BTreeMap, ops::ControlFlow};

use bytes::{Buf, Bytes};
use prost::Message;
use proto::{
    MOVES_FROM, authpb,
    etcdserverpb::{AlarmMember, AlarmType},
    leasepb,
    mvccpb::KeyValue,
    node::{AuthState, AuthUser, CopiedUsers, EnableAuth, Member, Membership, PrefixMoves},
};

use super::{
    ALARM, AUTH, AUTH_ENABLED, AUTH_REVISION, AUTH_ROLES, AUTH_USERS, CONSISTENT_INDEX, FINISHED_COMPACT, KEY, LEASE,
    MEMBERS, META, MOVES, REVISION_MAX, SCHEDULED_COMPACT, change_of,
};
use crate::{
    arena::Arena,
    auth,
    bolt::Reader,
    engine::{Batch, Engine, Family, FileError, Snapshot},
    format::{
        event::{self, Before},
        hash,
        large_values::INLINE_BYTES_MAX,
        layout,
        record::{Record, RecordRef, Revision, row_hash, value_key},
        state::State,
    },
    moved::Moved,
    options::StoreOptions,
    store::writer::key_cache::KeyMetadata,
};

/// Options of an import. The default keeps the revision.
#[derive(Clone, Copy, Debug, Default)]
pub struct Import {
    /// Amount added to the store's revision, so that clients that saw revisions newer than the backup do not see the
    /// revision decrease.
    pub bump_revision: i64,
    /// The revision that `bump_revision` is added to instead, if it is above the store's.
    pub bump_above: i64,
}

/// The result of an import.
#[derive(Clone, Debug)]
pub struct Imported {
    /// The store's revision.
    pub revision: i64,
    /// Number of live keys.
    pub keys: i64,
    /// The moves of keys to other clusters.
    pub moves: Vec<proto::node::PrefixMove>,
}

impl Import {
    /// Number of revisions that a restore or a recovery skips, as etcd's documentation recommends. Clients may have
    /// seen revisions that no copy holds. Their watches then fail as compacted, so that they list again.
    pub const STEP: i64 = 1_000_000_000;
    /// Maximum revision that an operator can name, so that later revisions cannot overflow.
    pub const ABOVE_MAX: i64 = i64::MAX / 2;

    /// Returns the options that continue one [`Self::STEP`] above both `revision` and the store's revision.
    pub fn above(revision: i64) -> Self {
        Self {
            bump_revision: Self::STEP,
            bump_above: revision,
        }
    }

    /// Returns the options for a database that etcd's `etcdutl` has restored. They raise the revision, unless its
    /// `--bump-revision` has done so. That flag appends an empty record, and schedules a compaction at its revision.
    pub fn after_etcdutl(file: &Reader) -> Result<Self, FileError> {
        let scheduled = compaction(file, SCHEDULED_COMPACT)?;
        if scheduled > compaction(file, FINISHED_COMPACT)?
            && let Some((key, value)) = file.rows(KEY.as_bytes()).try_fold(None, |_, row| row.map(Some))?
            && value.is_empty()
            && change(&key)?.0.main == scheduled
        {
            return Ok(Self::default());
        }
        Ok(Self::above(0))
    }

    /// Returns the revision at which a store that has `revision` continues.
    pub fn bumped(self, revision: i64) -> i64 {
        revision.max(self.bump_above).saturating_add(self.bump_revision)
    }

    /// Imports `file` into an empty engine. The `members` callback receives the hash of the imported state and returns
    /// the new cluster's membership.
    pub fn run<E: Engine>(
        self,
        engine: &E,
        file: &Reader,
        members: impl FnOnce(u64) -> Membership,
        progress: impl FnMut(usize),
    ) -> Result<Imported, FileError> {
        // An import holds the hash of each out-of-line value in memory, so it keeps their number low.
        let options = StoreOptions {
            out_of_line_bytes_min: INLINE_BYTES_MAX,
            ..StoreOptions::default()
        };
        self.run_with(engine, &options, file, members, progress)
    }

    /// Imports like [`Self::run`], with the thresholds of `options`.
    pub fn run_with<E: Engine>(
        self,
        engine: &E,
        options: &StoreOptions,
        file: &Reader,
        members: impl FnOnce(u64) -> Membership,
        mut progress: impl FnMut(usize),
    ) -> Result<Imported, FileError> {
        let moved = moves(file)?;
        let mut loader = Loader {
            engine,
            options,
            batch: Batch::default(),
            bytes: 0,
            last: Vec::new(),
            blobs: BTreeMap::new(),
            revision: compacted(file)?,
        };
        for row in file.rows(KEY.as_bytes()) {
            let (key, value) = row?;
            progress(key.len() + value.len());
            loader.change(&key, value)?;
        }
        loader.end_changes(self);
        let mut state = State {
            revision: loader.revision,
            compact_revision: if loader.revision > 1 { loader.revision } else { -1 },
            ..State::EMPTY
        };
        let mut rows = other_rows(file, (self.bump_revision > 0).then_some(state.revision))?;
        if moved.is_used() {
            rows.push((Bytes::from_static(layout::MOVES), moved.table().encode_to_vec().into()));
        }
        for (key, row) in rows {
            state.other_hash = state.other_hash.wrapping_add(row_hash(&key, &row));
            loader.put(Family::Meta, key, row);
        }
        loader.write();
        compute_totals(&mut loader, &mut state);
        let mut membership = members(hash::of_state(&state, &Membership::default()));
        require_version(&mut membership, &moved);
        let row = membership.encode_to_vec().into();
        loader.put(Family::Meta, Bytes::from_static(layout::MEMBERSHIP), row);
        loader.put(Family::Meta, Bytes::from_static(layout::STATE), state.encode());
        loader.write();
        engine.flush();
        Ok(Imported {
            revision: state.revision,
            keys: state.keys_total,
            moves: moved.table().moves.clone(),
        })
    }
}

struct Loader<'a, E> {
    engine: &'a E,
    options: &'a StoreOptions,
    batch: Batch,
    bytes: usize,
    /// The changes of the revision currently being read.
    last: Vec<(Revision, Bytes, Option<Record>)>,
    /// The length of each out-of-line value and the hash of its record.
    blobs: BTreeMap<Revision, (usize, u64)>,
    revision: i64,
}

impl<E: Engine> Loader<'_, E> {
    fn put(&mut self, family: Family, key: Bytes, row: Bytes) {
        self.bytes += key.len() + row.len();
        self.batch.put(family, key, row);
        if self.bytes >= self.options.page.bytes {
            self.write();
        }
    }

    fn write(&mut self) {
        self.engine.write(&std::mem::take(&mut self.batch));
        self.bytes = 0;
    }

    fn change(&mut self, key: &Bytes, value: Bytes) -> Result<(), FileError> {
        let (at, is_delete) = change(key)?;
        // A put and a delete with one revision have different keys in the file, but could never be exported again.
        if self.last.last().is_some_and(|(last, ..)| *last == at) {
            return Err(damaged("the revision of a key"));
        }
        if at.main > self.revision || self.last.first().is_some_and(|(last, ..)| last.main != at.main) {
            self.last.clear();
            self.revision = self.revision.max(at.main);
        }
        let kv: KeyValue = decoded(value, "a key's row")?;
        // etcd's restore bumps the revision by writing a record with an empty key.
        if kv.key.is_empty() {
            return Ok(());
        }
        let key = Bytes::copy_from_slice(&kv.key);
        let record = (!is_delete).then(|| Record {
            create_revision: kv.create_revision,
            modified: at,
            version: kv.version,
            lease: kv.lease,
            value: Bytes::copy_from_slice(&kv.value),
        });
        match &record {
            Some(record) if record.value.len() >= self.options.out_of_line_bytes_min => {
                // The version of a restored cluster does not allow hashes in records.
                let (stored, hash) = (record.out_of_line(None), row_hash(&key, &record.encode()));
                self.blobs.insert(at, (record.value.len(), hash));
                self.put(Family::Val, stored.value_key(), record.value.clone());
                self.put(Family::Cur, key.clone(), stored.to_row());
            }
            Some(record) => self.put(Family::Cur, key.clone(), record.encode()),
            None => self.batch.delete(Family::Cur, key.clone()),
        }
        self.last.push((at, key, record));
        Ok(())
    }

    /// Stores the changes of the last revision as events, because a watch may start at that revision.
    fn end_changes(&mut self, import: Import) {
        let last = std::mem::take(&mut self.last);
        self.revision = import.bumped(self.revision.max(1));
        let (revision, mut arena) = (self.revision, Arena::default());
        for (at, key, record) in last.into_iter().filter(|(at, ..)| at.main == revision) {
            let (event, _) = event::encode_event(&key, record.as_ref(), Before::Nothing, at.main, &mut arena);
            self.put(Family::Ev, layout::event_key(at), event);
        }
    }
}

fn damaged(what: &str) -> FileError {
    FileError::Damaged(format!("the snapshot is damaged: {what} cannot be read"))
}

pub(super) fn change(key: &[u8]) -> Result<(Revision, bool), FileError> {
    change_of(key).ok_or_else(|| damaged("the revision of a key"))
}

pub(super) fn decoded<M: Message + Default>(row: Bytes, what: &str) -> Result<M, FileError> {
    M::decode(row).map_err(|_| damaged(what))
}

/// Returns the file's compaction revision, which may be later than its last record.
pub(super) fn compacted(file: &Reader) -> Result<i64, FileError> {
    Ok(compaction(file, FINISHED_COMPACT)?.max(compaction(file, SCHEDULED_COMPACT)?))
}

/// Returns the revision that the record `name` of the bucket `meta` holds, or 0 if there is none.
fn compaction(file: &Reader, name: &str) -> Result<i64, FileError> {
    for row in file.rows(META.as_bytes()) {
        let (key, value) = row?;
        if key == name {
            return Ok(change(&value)?.0.main);
        }
    }
    Ok(0)
}

fn moves(file: &Reader) -> Result<Moved, FileError> {
    let mut table = PrefixMoves::default();
    for row in file.rows(META.as_bytes()) {
        let (key, value) = row?;
        if key == MOVES {
            table = decoded(Bytes::copy_from_slice(&value), "the table of moved prefixes")?;
        }
    }
    Ok(Moved::new(table))
}

/// Raises the version of a restored cluster with moves, so that a release that would serve their keys cannot open it.
pub(super) fn require_version(membership: &mut Membership, moved: &Moved) {
    if moved.is_used() {
        membership.version = membership.version.max(MOVES_FROM);
    }
    if moved.needs_arrivals() {
        membership.version = membership.version.max(proto::ARRIVALS_FROM);
    }
}

/// Returns the records of leases, alarms, users and roles.
fn other_rows(file: &Reader, bumped_to: Option<i64>) -> Result<Vec<(Bytes, Bytes)>, FileError> {
    let rows = |bucket: &str| file.rows(bucket.as_bytes());
    let mut found = Vec::new();
    for row in rows(LEASE) {
        let lease: leasepb::Lease = decoded(row?.1, "a lease")?;
        found.push((
            layout::lease(lease.id),
            Bytes::copy_from_slice(&lease.ttl.to_be_bytes()),
        ));
    }
    for row in rows(ALARM) {
        let alarm: AlarmMember = decoded(row?.0, "an alarm")?;
        // No request activates this type, and its record could not be exported again.
        if alarm.alarm != AlarmType::None as i32 {
            found.push((layout::alarm(alarm.alarm, alarm.member_id), Bytes::new()));
        }
    }
    let mut state = auth_state(file)?;
    for row in rows(AUTH_ROLES) {
        let (name, role) = row?;
        let role: authpb::Role = decoded(role, "a role")?;
        found.push((layout::role(&name), role.encode_to_vec().into()));
    }
    for row in rows(AUTH_USERS) {
        let (name, user) = row?;
        let user = AuthUser {
            user: Some(decoded(user, "a user")?),
            changed_at: state.revision,
        };
        found.push((layout::user(&name), user.encode_to_vec().into()));
    }
    if let Some(revision) = bumped_to {
        state = auth::raised(&state, revision);
    }
    found.extend(auth::state_row(&state));
    Ok(found)
}

/// Returns the users, roles and auth settings of a snapshot, as a standby takes them.
pub fn users_in(file: &Reader) -> Result<CopiedUsers, FileError> {
    let state = auth_state(file)?;
    let roles = file.rows(AUTH_ROLES.as_bytes()).map(|row| decoded(row?.1, "a role"));
    let users = file.rows(AUTH_USERS.as_bytes()).map(|row| decoded(row?.1, "a user"));
    Ok(CopiedUsers {
        roles: roles.collect::<Result<_, _>>()?,
        users: users.collect::<Result<_, _>>()?,
        auth_revision: state.revision,
        enable: state.is_enabled.then(EnableAuth::default),
    })
}

/// Returns the IDs and peer URLs of the members that a snapshot lists. A restore does not need them, so a malformed one is
/// left out.
pub fn members_in(file: &Reader) -> Result<Vec<Member>, FileError> {
    let parse = |json: &[u8]| {
        let member: serde_json::Value = serde_json::from_slice(json).ok()?;
        Some(Member {
            id: member["id"].as_u64()?,
            peer_urls: serde_json::from_value(member["peerURLs"].clone()).ok()?,
            ..Member::default()
        })
    };
    let rows = file.rows(MEMBERS.as_bytes());
    rows.filter_map(|row| row.map(|(_, json)| parse(&json)).transpose())
        .collect()
}

/// Returns the index of the last log entry in a snapshot, or 0 if it names none.
pub fn index_in(file: &Reader) -> Result<u64, FileError> {
    for row in file.rows(META.as_bytes()) {
        let (key, mut value) = row?;
        if key == CONSISTENT_INDEX {
            return value.try_get_u64().map_err(|_| damaged("the log index"));
        }
    }
    Ok(0)
}

fn auth_state(file: &Reader) -> Result<AuthState, FileError> {
    let mut state = AuthState::default();
    for row in file.rows(AUTH.as_bytes()) {
        let (key, mut value) = row?;
        if key == AUTH_ENABLED {
            state.is_enabled = value == [1][..];
        } else if key == AUTH_REVISION {
            let revision = value
                .try_get_u64()
                .ok()
                .filter(|revision| *revision <= REVISION_MAX as u64);
            state.revision = revision.ok_or_else(|| damaged("the revision of users"))?;
        }
    }
    state.revision = state.revision.max(1);
    Ok(state)
}

/// Scans all keys once to compute the totals and hash in `state` and to index keys by lease.
fn compute_totals<E: Engine>(loader: &mut Loader<'_, E>, state: &mut State) {
    let snapshot = loader.engine.snapshot();
    let leases = crate::read::view::lease_rows(&snapshot);
    let leases: BTreeMap<i64, i64> = leases.into_iter().map(|lease| (lease.id, lease.ttl)).collect();
    snapshot.visit_once(Family::Cur, &[], |key, row| {
        let record = RecordRef::read(row);
        let blob = record.value.is_blob().then(|| loader.blobs.remove(&record.modified));
        let hash = blob.flatten().map_or_else(|| row_hash(key, row), |(_, hash)| hash);
        state.keys_total += 1;
        state.live_bytes += KeyMetadata::new(&record, hash).live_bytes(key);
        state.rows_hash = state.rows_hash.wrapping_add(hash);
        // If etcd was stopped during a lease revoke, its file can hold keys whose lease no longer exists. Like etcd,
        // keep those keys, but do not index them by lease.
        if leases.contains_key(&record.lease) {
            loader.put(Family::Meta, layout::lease_key(record.lease, key), Bytes::new());
        }
        ControlFlow::Continue(())
    });
    for (at, (bytes, _)) in std::mem::take(&mut loader.blobs) {
        loader.batch.delete(Family::Val, value_key(at, bytes));
    }
}
