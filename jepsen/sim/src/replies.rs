//! Serves reads, converts a member's responses to history replies, and decides which errors leave the outcome unknown.

use super::{
    clients::RequestKind,
    digests::revision_of,
    engine::SimEngine,
    world::{Index, World},
};
use checkers::history::{Outcome, Reply, Request};
use kv::{Response, View};
use proto::{
    Error,
    etcdserverpb::{TxnRequest, request_op},
};

/// Returns the outcome for an error. A failed read had no effect, but a write that timed out may have been applied.
pub fn failed(asked: &RequestKind, error: &Error) -> Outcome {
    let text = error.text().to_owned();
    let is_certain = matches!(
        error,
        Error::NoLeader | Error::LeaderChanged | Error::RequestTooManyRequests | Error::NotLeader
    );
    match asked {
        RequestKind::Write(_) | RequestKind::Change(_) | RequestKind::Move if !is_certain => Outcome::Unknown(text),
        _ => Outcome::Failed(text),
    }
}

/// Classifies a transaction as services/validate.rs does. Returns `None` unless all its requests are ranges. Otherwise
/// returns whether all the ranges are serializable.
pub fn read_only(txn: &TxnRequest) -> Option<bool> {
    let mut any_state = true;
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(request_op::Request::RequestRange(range)) => any_state &= range.serializable,
            _ => return None,
        }
    }
    Some(any_state)
}

pub fn time_to_live(id: i64, view: &View<SimEngine>, seconds: i64) -> Reply {
    let revision = view.revision();
    match view.lease(id) {
        Some(lease) if seconds >= 0 => Reply::LeaseTimeToLive {
            revision,
            ttl_s: seconds,
            granted_ttl_s: lease.ttl,
            keys: view
                .lease_keys(id)
                .iter()
                .map(|key| String::from_utf8_lossy(key).into_owned())
                .collect(),
        },
        _ => Reply::LeaseTimeToLive {
            revision,
            ttl_s: -1,
            granted_ttl_s: 0,
            keys: Vec::new(),
        },
    }
}

pub fn reply_of(response: &Response) -> Reply {
    let revision = revision_of(response);
    match response {
        Response::Put(reply) => messages::put_reply(reply),
        Response::DeleteRange(reply) => messages::delete_reply(reply),
        Response::Txn(reply) => messages::txn_reply(reply),
        Response::Compact(_) => Reply::Compact { revision },
        Response::LeaseGrant(reply) => Reply::LeaseGrant {
            revision,
            id: reply.id,
            ttl_s: reply.ttl,
        },
        Response::LeaseRevoke(_) => Reply::LeaseRevoke { revision },
        Response::ChangeMembers | Response::RaiseVersion | Response::ChangeAuth(_) => Reply::MoveLeader,
        other => panic!("unexpected response: {other:?}"),
    }
}

impl World {
    /// Serves a serializable read from the member's current state, if the member is serving.
    pub fn serializable_read(&mut self, at: Index, request: &Request) -> Outcome {
        if !self.process(at).replica.status().serving {
            return Outcome::Failed(Error::NoLeader.text().to_owned());
        }
        self.read(at, request)
    }

    pub fn read(&mut self, at: Index, request: &Request) -> Outcome {
        let view = self.process(at).store().view();
        self.check_served(at, view.revision());
        let result = match request {
            Request::Range(range) => {
                let reply = view.range(&messages::range(range));
                reply.map(|reply| Reply::Range(messages::range_reply(&reply)))
            }
            Request::Txn(txn) => {
                let reply = view.txn_read_only(&messages::txn(txn));
                reply.map(|reply| messages::txn_reply(&reply))
            }
            other => panic!("not a read: {other:?}"),
        };
        match result {
            Ok(reply) => Outcome::Ok(reply),
            Err(error) => Outcome::Failed(error.text().to_owned()),
        }
    }
}
