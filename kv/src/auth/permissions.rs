//! The permissions that a set of roles grants, and the requests that they allow.

use super::key_ranges::KeyRanges;
use crate::mutants;
use bytes::Bytes;
use proto::{
    KeyRange,
    authpb::{Role, permission::Type},
    etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op::Request},
    node::command::Op,
};
use rpds::RedBlackTreeMapSync;

/// Name of the user and the role that have all permissions.
pub const ROOT: &str = "root";

pub(super) type Roles = RedBlackTreeMapSync<Bytes, Role>;

/// The combined permissions of a user's roles.
#[derive(Debug, PartialEq)]
pub(super) struct Permissions {
    pub(super) is_root: bool,
    pub(super) read: KeyRanges,
    pub(super) write: KeyRanges,
}

/// A callback that takes a lease ID and key ranges, and returns whether all keys of that lease are in those ranges.
pub type Attached<'a> = dyn Fn(i64, &KeyRanges) -> bool + 'a;

impl Permissions {
    pub(super) fn of(names: &[String], roles: &Roles) -> Self {
        let granted = |wanted: [Type; 2]| {
            let roles = names.iter().filter_map(|name| roles.get(name.as_bytes()));
            let permissions = roles.flat_map(|role| &role.key_permission);
            let permissions = permissions.filter(move |permission| wanted.contains(&permission.perm_type()));
            KeyRanges::new(
                permissions.map(|permission| KeyRange::new(permission.key.clone(), permission.range_end.clone())),
            )
        };
        Self {
            is_root: names.iter().any(|name| name == ROOT),
            read: granted([Type::Read, Type::Readwrite]),
            write: granted([Type::Write, Type::Readwrite]),
        }
    }

    /// Returns whether the user has permission for every key that `op` touches. Returns false for any operation other
    /// than a put, delete, transaction or lease revoke.
    pub(super) fn may_access_keys_of(&self, op: &Op, attached: &Attached<'_>) -> bool {
        match op {
            Op::Put(put) => self.may_put(put, attached),
            Op::DeleteRange(delete) => self.may_delete(delete),
            Op::Txn(txn) => self.may_txn(txn, attached),
            Op::LeaseRevoke(revoke) => attached(revoke.id, &self.write),
            _ => false,
        }
    }

    pub(super) fn may_read(&self, range: &KeyRange) -> bool {
        self.read.cover(range)
    }

    /// Returns whether the user may execute a put. Attaching the key to a lease requires write permission for all keys
    /// of that lease, because the user could let the lease expire.
    fn may_put(&self, put: &PutRequest, attached: &Attached<'_>) -> bool {
        self.write.contains(&put.key)
            && (!put.prev_kv || self.read.contains(&put.key))
            && (put.lease == 0 || attached(put.lease, &self.write))
    }

    fn may_delete(&self, delete: &DeleteRangeRequest) -> bool {
        let range = KeyRange::new(delete.key.clone(), delete.range_end.clone());
        self.write.cover(&range) && (!delete.prev_kv || self.may_read(&range))
    }

    /// Returns whether the user may execute a transaction. Checks the comparisons and both branches, including nested
    /// transactions, regardless of which branch would run.
    pub(super) fn may_txn(&self, txn: &TxnRequest, attached: &Attached<'_>) -> bool {
        let may_op = |op: &RequestOp| match &op.request {
            Some(Request::RequestRange(range)) => {
                self.may_read(&KeyRange::new(range.key.clone(), range.range_end.clone()))
            }
            Some(Request::RequestPut(put)) => self.may_put(put, attached),
            Some(Request::RequestDeleteRange(delete)) => self.may_delete(delete),
            Some(Request::RequestTxn(txn)) => mutants::is("nested-unchecked") || self.may_txn(txn, attached),
            None => true,
        };
        let compared = |compare: &proto::etcdserverpb::Compare| {
            self.may_read(&KeyRange::new(compare.key.clone(), compare.range_end.clone()))
        };
        txn.compare.iter().all(compared) && txn.success.iter().chain(&txn.failure).all(may_op)
    }
}
