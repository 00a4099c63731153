//! A single read or lease request, and where its response goes.

use proto::node::{Lane, LeaseTimes, peer_reply::Body as ReplyBody, peer_request::Body as RequestBody};

use crate::{
    outbox::{Outbox, Requester, Responses},
    output::Answer,
    time::Time,
};

/// A read or lease request that has no response yet.
pub struct Read<W> {
    pub kind: ReadKind,
    pub origin: ReadOrigin<W>,
    /// When the request arrived.
    pub since: Time,
    pub deadline: Time,
}

impl<W> Read<W> {
    /// Returns the read that a peer requests with `body`, or `None` if the request is about writes.
    pub fn of_peer(from: Requester, body: RequestBody, since: Time, deadline: Time) -> Option<Self> {
        let kind = match body {
            RequestBody::Forward(_) | RequestBody::Withdraw(_) => return None,
            RequestBody::ReadIndex(_) => ReadKind::Index,
            RequestBody::LeaseRenew(renew) => ReadKind::Renew(renew.ids),
            RequestBody::LeaseRemaining(remaining) => ReadKind::Remaining(remaining.id),
        };
        Some(Self {
            kind,
            origin: ReadOrigin::Peer(from),
            since,
            deadline,
        })
    }

    /// Returns the peer that waits for the response, or `None` if the read is this member's own.
    pub fn requester(&self) -> Option<Requester> {
        match self.origin {
            ReadOrigin::Peer(from) => Some(from),
            ReadOrigin::Local(_) | ReadOrigin::Boot => None,
        }
    }

    /// Responds to a lease request with the TTLs in `seconds`, as of the applied index `index`.
    pub fn respond_with_ttls(self, seconds: Vec<i64>, index: u64, outbox: &mut Outbox, responses: &mut Responses<W>) {
        match self.origin {
            ReadOrigin::Local(waiter) => responses.push(waiter, Answer::Leases(seconds)),
            ReadOrigin::Peer(from) => {
                outbox.reply(from, Lane::Urgent, ReplyBody::LeaseTimes(LeaseTimes { seconds, index }));
            }
            ReadOrigin::Boot => {}
        }
    }
}

/// The kind of a read: a read index, a lease renewal or a remaining TTL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadKind {
    Index,
    Renew(Vec<i64>),
    Remaining(i64),
}

impl ReadKind {
    /// Returns the number of leases in the request, which is also the number of values in the response.
    pub fn leases(&self) -> usize {
        match self {
            Self::Index => 0,
            Self::Renew(ids) => ids.len(),
            Self::Remaining(_) => 1,
        }
    }
}

/// The requester of a read.
pub enum ReadOrigin<W> {
    Local(W),
    Peer(Requester),
    /// A read that the member issues itself at startup. The member starts serving clients when this read completes.
    Boot,
}
