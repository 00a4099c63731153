//! The Following service: applies changes that `dipperctl` forwards from a source cluster to this follower cluster.

use proto::{
    Error,
    follow::{FollowRequest, FollowResponse},
    node::{Follow, change_auth::Change, command::Op},
};

use super::kv::write;
use crate::{
    auth::new_token_key,
    limits::LEASE_TTL_MAX,
    member::Member,
    rpc::{caller::Caller, response_header::header},
};

pub async fn follow<M: Member>(member: &M, request: FollowRequest, caller: &Caller) -> Result<FollowResponse, Error> {
    let FollowRequest { mut entries, ends } = request;
    for journal in entries.iter_mut().filter_map(|entry| entry.journal.as_mut()) {
        if journal.leases.iter().any(|lease| lease.ttl > LEASE_TTL_MAX) {
            return Err(Error::LeaseTTLTooLarge);
        }
        for change in &mut journal.users {
            // Generate a token signing key, which logins need. Archives do not contain the source cluster's key.
            if let Some(Change::Enable(enable)) = &mut change.change {
                enable.token_key = new_token_key();
            }
        }
    }
    match write(member, Op::Follow(Follow { entries, ends }), caller).await {
        Ok(::kv::Response::Follow(revision, place)) => Ok(FollowResponse {
            header: Some(header(member, revision)),
            place: Some(place),
        }),
        Ok(other) => panic!("a Follow command was applied as {other:?}"),
        // Only a cluster created as a follower has the cluster version that this command requires.
        Err(Error::NotCapable) => Err(::kv::NOT_FOLLOWING),
        Err(error) => Err(error),
    }
}
