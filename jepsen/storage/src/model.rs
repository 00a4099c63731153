//! The expected state, in plain maps. It shares no code with the store, and knows only the commands of the workload.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, alarm_request::AlarmAction, compare::TargetUnion, request_op::Request,
    },
    mvccpb::KeyValue,
    node::{ChangeAuth, change_auth, command::Op},
};

use crate::generation::GROUP;

#[derive(Clone, Default)]
pub struct Model {
    pub index: u64,
    pub version: u32,
    pub revision: i64,
    pub compacted: i64,
    pub keys: BTreeMap<Bytes, KeyValue>,
    pub history: Vec<Change>,
    pub leases: BTreeMap<i64, i64>,
    pub users: BTreeSet<String>,
    /// The members that have a NOSPACE alarm.
    pub alarms: BTreeSet<u64>,
    pub group: GroupStart,
}

/// The state before a group of entries, which decides what the store may keep for the sake of its changes.
#[derive(Clone, Copy, Default)]
pub struct GroupStart {
    pub compacted: i64,
    pub version: u32,
}

#[derive(Clone)]
pub struct Change {
    /// The new pair. Its version is 0 for a delete.
    pub kv: KeyValue,
    pub prev: Option<KeyValue>,
    pub group: GroupStart,
}

impl Model {
    pub fn apply(&mut self, entry: &[Op]) {
        self.index += 1;
        if self.index.is_multiple_of(GROUP) {
            self.begin_group();
        }
        for op in entry {
            let changes = self.history.len();
            self.execute(op);
            self.revision += i64::from(self.history.len() > changes);
        }
    }

    pub fn begin_group(&mut self) {
        (self.group.compacted, self.group.version) = (self.compacted, self.version);
    }

    fn execute(&mut self, op: &Op) {
        match op {
            Op::Put(_) | Op::Txn(_) | Op::LeaseGrant(_) if !self.alarms.is_empty() => {}
            Op::Put(put) => self.put(put),
            Op::DeleteRange(delete) => self.delete_range(delete),
            Op::Txn(txn) => {
                let modified = self.keys.get(&txn.compare[0].key).map_or(0, |kv| kv.mod_revision);
                let holds = txn.compare[0].target_union == Some(TargetUnion::ModRevision(modified));
                for op in if holds { &txn.success } else { &txn.failure } {
                    match &op.request {
                        Some(Request::RequestPut(put)) => self.put(put),
                        Some(Request::RequestDeleteRange(delete)) => self.delete_range(delete),
                        other => unreachable!("not in the workload: {other:?}"),
                    }
                }
            }
            Op::Compact(request) => self.compacted = self.compacted.max(request.revision),
            Op::LeaseGrant(request) => _ = self.leases.entry(request.id).or_insert(request.ttl),
            Op::LeaseRevoke(request) => {
                self.leases.remove(&request.id);
                self.delete(self.lease_keys(request.id));
            }
            Op::Alarm(request) if request.action() == AlarmAction::Activate => {
                _ = self.alarms.insert(request.member_id);
            }
            Op::Alarm(request) => _ = self.alarms.remove(&request.member_id),
            Op::RaiseVersion(request) => self.version = request.version,
            Op::ChangeAuth(ChangeAuth { change }) => match change {
                Some(change_auth::Change::AddUser(user)) => _ = self.users.insert(user.name.clone()),
                Some(change_auth::Change::DeleteUser(user)) => _ = self.users.remove(&user.name),
                other => unreachable!("not in the workload: {other:?}"),
            },
            other => unreachable!("not in the workload: {other:?}"),
        }
    }

    fn put(&mut self, put: &PutRequest) {
        let prev = self.keys.get(&put.key).cloned();
        let value = match &prev {
            None if put.ignore_value => return,
            Some(prev) if put.ignore_value => &prev.value,
            _ => &put.value,
        };
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: prev.as_ref().map_or(self.revision + 1, |prev| prev.create_revision),
            mod_revision: self.revision + 1,
            version: prev.as_ref().map_or(1, |prev| prev.version + 1),
            value: value.clone(),
            lease: put.lease,
        };
        self.keys.insert(put.key.clone(), kv.clone());
        let group = self.group;
        self.history.push(Change { kv, prev, group });
    }

    fn delete_range(&mut self, request: &DeleteRangeRequest) {
        let found = if request.range_end.is_empty() {
            self.keys.range(request.key.clone()..=request.key.clone())
        } else {
            self.keys.range(request.key.clone()..request.range_end.clone())
        };
        self.delete(found.map(|(key, _)| key.clone()).collect());
    }

    fn delete(&mut self, keys: Vec<Bytes>) {
        for key in keys {
            let (prev, group) = (self.keys.remove(&key), self.group);
            let kv = KeyValue {
                key,
                mod_revision: self.revision + 1,
                ..KeyValue::default()
            };
            self.history.push(Change { kv, prev, group });
        }
    }

    /// Skips `revisions` revisions, which compacts all history.
    pub fn bump(&mut self, revisions: i64) {
        if revisions > 0 {
            self.revision += revisions;
            self.compacted = self.revision;
        }
    }

    pub fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        let attached = self.keys.values().filter(|kv| kv.lease == id);
        attached.map(|kv| kv.key.clone()).collect()
    }

    pub fn changes_from(&self, revision: i64) -> &[Change] {
        &self.history[self.history.partition_point(|change| change.kv.mod_revision < revision)..]
    }

    pub fn keys_at(&self, revision: i64) -> BTreeMap<Bytes, KeyValue> {
        let mut keys = self.keys.clone();
        for change in self.changes_from(revision + 1).iter().rev() {
            match &change.prev {
                Some(prev) => keys.insert(prev.key.clone(), prev.clone()),
                None => keys.remove(&change.kv.key),
            };
        }
        keys
    }

    /// Returns the oldest revision whose events the store has a reason to keep.
    pub fn oldest_needed(&self) -> i64 {
        let first = self.changes_from(self.compacted + 1).first();
        first.map_or(self.compacted, |change| change.group.compacted.min(self.compacted))
    }
}
