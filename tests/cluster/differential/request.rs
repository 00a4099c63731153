//! Requests and responses of the differential test, as plain values.
//!
//! `side.rs` sends the requests and `compare.rs` compares the responses.

use proto::etcdserverpb::{
    AlarmResponse, CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, HashKvResponse,
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, request_op::Request as Op,
};

/// One step of the test.
#[derive(Clone, Debug)]
pub enum Request {
    Range(RangeRequest),
    /// A streamed range, if the server supports it. The merged chunks must equal the unary response.
    RangeStream(RangeRequest),
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    Grant(LeaseGrantRequest),
    /// A grant with a short TTL or a server-assigned ID. The lease is revoked in the same step.
    GrantThenRevoke(LeaseGrantRequest),
    Revoke(i64),
    TimeToLive(LeaseTimeToLiveRequest),
    Leases,
    KeepAlive(i64),
    HashKv(i64),
    Alarms,
    Watch {
        stream: usize,
        request: WatchCreateRequest,
    },
    CancelWatch {
        stream: usize,
        id: i64,
    },
    Progress {
        stream: usize,
    },
    CloseStream {
        stream: usize,
    },
}

/// A response. `Refused` holds a gRPC error status.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    Range(RangeResponse),
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    Grant(LeaseGrantResponse),
    Revoke(LeaseRevokeResponse),
    TimeToLive(LeaseTimeToLiveResponse),
    Leases(LeaseLeasesResponse),
    KeepAlive(LeaseKeepAliveResponse),
    HashKv(HashKvResponse),
    Alarms(AlarmResponse),
    Refused {
        code: i32,
        text: String,
    },
    /// The response violates an invariant, regardless of what the other system returned.
    Wrong(String),
}

impl Answer {
    /// Returns the top-level header, if any.
    pub fn header(&mut self) -> Option<&mut ResponseHeader> {
        match self {
            Self::Range(answer) => answer.header.as_mut(),
            Self::Put(answer) => answer.header.as_mut(),
            Self::DeleteRange(answer) => answer.header.as_mut(),
            Self::Txn(answer) => answer.header.as_mut(),
            Self::Compact(answer) => answer.header.as_mut(),
            Self::Grant(answer) => answer.header.as_mut(),
            Self::Revoke(answer) => answer.header.as_mut(),
            Self::TimeToLive(answer) => answer.header.as_mut(),
            Self::Leases(answer) => answer.header.as_mut(),
            Self::KeepAlive(answer) => answer.header.as_mut(),
            Self::HashKv(answer) => answer.header.as_mut(),
            Self::Alarms(answer) => answer.header.as_mut(),
            Self::Refused { .. } | Self::Wrong(_) => None,
        }
    }

    /// Returns the header's revision, or 0 if there is no header.
    pub fn revision(&self) -> i64 {
        self.clone().header().map_or(0, |header| header.revision)
    }
}

impl Request {
    /// Returns whether a member may serve this request from its local state. Before such a request, the test lets the
    /// member catch up. Otherwise normal replication lag would be reported as a difference.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Range(range) | Self::RangeStream(range) => range.serializable,
            // A transaction whose operations are all serializable ranges is served locally, as is an empty one. Treat
            // every read-only transaction as local, because an unnecessary catch-up is harmless.
            Self::Txn(txn) => !txn.success.iter().chain(&txn.failure).any(writes),
            Self::Leases
            | Self::KeepAlive(_)
            | Self::TimeToLive(_)
            | Self::HashKv(_)
            | Self::Alarms
            | Self::Watch { .. }
            | Self::Progress { .. } => true,
            _ => false,
        }
    }
}

fn writes(op: &RequestOp) -> bool {
    match &op.request {
        Some(Op::RequestPut(_) | Op::RequestDeleteRange(_)) => true,
        Some(Op::RequestTxn(txn)) => txn.success.iter().chain(&txn.failure).any(writes),
        Some(Op::RequestRange(_)) | None => false,
    }
}
