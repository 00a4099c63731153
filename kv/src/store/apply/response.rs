//! The results of applying a command.

use proto::{
    etcdserverpb::{
        AlarmResponse, CompactionResponse, DeleteRangeResponse, LeaseGrantResponse, LeaseRevokeResponse, PutResponse,
        ResponseHeader, TxnResponse,
    },
    node::Place,
};

/// The response to a command. Its header contains only the revision; the member fills in the other fields.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// The response to a put.
    Put(PutResponse),
    /// The response to a delete.
    DeleteRange(DeleteRangeResponse),
    /// The response to a transaction.
    Txn(TxnResponse),
    /// The response to a compaction.
    Compact(CompactionResponse),
    /// The response to a lease grant.
    LeaseGrant(LeaseGrantResponse),
    /// The response to a lease revoke.
    LeaseRevoke(LeaseRevokeResponse),
    /// The IDs of the leases that an expiry command revoked.
    LeaseExpire(Vec<i64>),
    /// The response to an alarm request.
    Alarm(AlarmResponse),
    /// A member published its name and client URLs.
    PublishMember,
    /// The leader raised the cluster version.
    RaiseVersion,
    /// A member was added, removed, promoted, updated or marked as draining.
    ChangeMembers,
    /// Users or roles changed, or authentication was enabled or disabled.
    ChangeAuth(Option<ResponseHeader>),
    /// Changes from the followed cluster were applied. Contains this cluster's new revision and the position reached in
    /// the followed cluster's archive.
    Follow(i64, Place),
}

/// A lease change that the lease expiry timer must know about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was granted.
    Granted {
        /// The lease ID.
        id: i64,
        /// The TTL in seconds.
        ttl: i64,
    },
    /// A lease was revoked or expired.
    Revoked {
        /// The lease ID.
        id: i64,
    },
}
