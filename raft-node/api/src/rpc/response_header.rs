//! Builds response headers. The state machine sets the revision, because only it knows which revision a response
//! reflects. This module adds the cluster ID, member ID and term. As in etcd, responses nested in a transaction do not
//! get these three fields.

use crate::member::Member;
use proto::etcdserverpb::ResponseHeader;

/// Returns a response header for `revision`.
pub fn header<M: Member>(member: &M, revision: i64) -> ResponseHeader {
    let identity = member.identity();
    ResponseHeader {
        cluster_id: identity.cluster_id,
        member_id: identity.member_id,
        revision,
        raft_term: member.cluster_status().term,
    }
}

/// Completes a header produced by the state machine. If `from_state` is `None`, uses the current revision.
pub fn filled<M: Member>(member: &M, from_state: Option<ResponseHeader>) -> ResponseHeader {
    let revision = from_state.map_or_else(|| member.view().revision(), |header| header.revision);
    header(member, revision)
}
