//! The values and hashes by which the invariants identify requests and compare outcomes.

use checkers::{history::Request, rng::mix};
use kv::{EntryOutcome, LeaseChange, Response};
use prost::Message as _;
use proto::{
    etcdserverpb::request_op,
    node::{Command, command::Op},
};

/// Returns the value of the request's first put, if that value is unique in the run (unique values contain a dot).
pub fn unique_value(request: &Request) -> Option<&str> {
    let put = match request {
        Request::Put(put) => put,
        Request::Txn(txn) => txn.success.iter().find_map(|op| match op {
            Request::Put(put) => Some(put),
            _ => None,
        })?,
        _ => return None,
    };
    put.value.contains('.').then_some(&put.value)
}

pub fn unique_value_of(command: &Command) -> Option<&[u8]> {
    let value = match &command.op {
        Some(Op::Put(put)) => &put.value,
        Some(Op::Txn(txn)) => txn.success.iter().find_map(|op| match &op.request {
            Some(request_op::Request::RequestPut(put)) => Some(&put.value),
            _ => None,
        })?,
        _ => return None,
    };
    value.contains(&b'.').then_some(value)
}

pub fn revision_of(response: &Response) -> i64 {
    let header = match response {
        Response::Put(reply) => &reply.header,
        Response::DeleteRange(reply) => &reply.header,
        Response::Txn(reply) => &reply.header,
        Response::Compact(reply) => &reply.header,
        Response::LeaseGrant(reply) => &reply.header,
        Response::LeaseRevoke(reply) => &reply.header,
        _ => &None,
    };
    header.as_ref().map_or(0, |header| header.revision)
}

/// Hashes the outcome of an entry. Omits returned key-value pairs, which only the responding member collects.
pub fn outcome_hash(outcome: &EntryOutcome) -> u64 {
    let mut sum = outcome.index ^ hash(format!("{:?}", outcome.tally).as_bytes());
    for result in &outcome.results {
        let bytes = match result {
            Ok(put @ Response::Put(_)) => revision_of(put).to_be_bytes().to_vec(),
            Ok(del @ Response::DeleteRange(reply)) => [revision_of(del), reply.deleted].map(i64::to_be_bytes).concat(),
            Ok(txn @ Response::Txn(reply)) => [revision_of(txn), reply.succeeded.into()]
                .map(i64::to_be_bytes)
                .concat(),
            Ok(other) => format!("{other:?}").into_bytes(),
            Err(error) => error.text().as_bytes().to_vec(),
        };
        sum = mix(sum ^ hash(&bytes));
    }
    for change in &outcome.lease_changes {
        let (id, ttl) = match change {
            LeaseChange::Granted { id, ttl } => (*id, *ttl),
            LeaseChange::Revoked { id } => (*id, -1),
            LeaseChange::Started { id, clock_ms } => (*id, *clock_ms as i64),
            LeaseChange::Checkpoint { clock_ms } => (0, *clock_ms as i64),
        };
        sum = mix(sum ^ id as u64 ^ (ttl as u64).rotate_left(40));
    }
    sum
}

pub fn command_hash(command: &Command) -> u64 {
    hash(&command.encode_to_vec())
}

pub fn hash(bytes: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(bytes)
}
