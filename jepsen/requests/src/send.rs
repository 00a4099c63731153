//! Executes a history request through the client library, and converts the response to an outcome.
//!
//! If the library cannot tell whether a request was applied, the outcome is recorded as unknown.

use checkers::history::{DeleteRange, Outcome, Put, Range, Reply, Request};
use dipper_client::{Client, Delete, Error, Get, ServerError, etcdserverpb as pb};
use messages::{revision, text};

/// Classifies the result of [`send`].
pub fn outcome_of(result: Result<Reply, Error>) -> (Outcome, Service) {
    match result {
        Ok(reply) => (Outcome::Ok(reply), Service::Served),
        Err(error) if error.is_unknown_outcome() => (Outcome::Unknown(error.to_string()), Service::Down),
        Err(error) => {
            let is_decided = match (&error, error.row()) {
                (Error::Server { .. } | Error::Compacted { .. }, Some(row)) => !is_availability_error(row),
                (Error::Server { .. }, None) => true,
                _ => false,
            };
            let service = if is_decided { Service::Served } else { Service::Down };
            (Outcome::Failed(error.to_string()), service)
        }
    }
}

/// Whether the cluster was available to process a request. An error that a healthy cluster would also return, such as
/// for a compacted revision, counts as `Served`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    Served,
    Down,
}

fn is_availability_error(row: &ServerError) -> bool {
    use dipper_client::ServerError::{
        LeaderChanged, NoLeader, NoSpace, NotLeader, RequestTooManyRequests, Stopped, Timeout,
        TimeoutDueToConnectionLost, TimeoutDueToLeaderFail, TimeoutWaitAppliedIndex,
    };
    matches!(
        row,
        LeaderChanged
            | NoLeader
            | NoSpace
            | NotLeader
            | Stopped
            | Timeout
            | TimeoutDueToConnectionLost
            | TimeoutDueToLeaderFail
            | TimeoutWaitAppliedIndex
            | RequestTooManyRequests
    )
}

/// Sends a request, and returns its reply with the header, which names the responding member and its Raft term.
/// `ids` holds the member IDs by index.
pub async fn send(
    client: &Client,
    request: &Request,
    ids: &[u64],
) -> Result<(Reply, Option<pb::ResponseHeader>), Error> {
    Ok(match request {
        Request::Range(range) => {
            let response = get(client, range).send().await?;
            (Reply::Range(messages::range_reply(&response)), response.header)
        }
        Request::Put(put) => {
            let response = described_put(client, put).send().await?;
            (messages::put_reply(&response), response.header)
        }
        Request::DeleteRange(delete) => {
            let response = described_delete(client, delete).send().await?;
            (messages::delete_reply(&response), response.header)
        }
        Request::Txn(txn) => {
            let response = client.txn_with(messages::txn(txn)).await?;
            (messages::txn_reply(&response), response.header)
        }
        Request::Compact { revision: at } => {
            let header = client.compact(*at).await?.header;
            let revision = revision(header.as_ref());
            (Reply::Compact { revision }, header)
        }
        Request::LeaseGrant { id, ttl_s } => {
            let asked = pb::LeaseGrantRequest { ttl: *ttl_s, id: *id };
            let response = client.lease_grant_with(asked).await?;
            let reply = Reply::LeaseGrant {
                revision: revision(response.header.as_ref()),
                id: response.id,
                ttl_s: response.ttl,
            };
            (reply, response.header)
        }
        Request::LeaseRevoke { id } => {
            let header = client.lease_revoke(*id).await?.header;
            let revision = revision(header.as_ref());
            (Reply::LeaseRevoke { revision }, header)
        }
        Request::LeaseKeepAlive { id } => {
            let response = client.lease_keep_alive_once(*id).await?;
            let reply = Reply::LeaseKeepAlive {
                revision: revision(response.header.as_ref()),
                ttl_s: response.ttl,
            };
            (reply, response.header)
        }
        Request::LeaseTimeToLive { id } => {
            let asked = pb::LeaseTimeToLiveRequest { id: *id, keys: true };
            let response = client.lease_time_to_live(asked).await?;
            let reply = Reply::LeaseTimeToLive {
                revision: revision(response.header.as_ref()),
                ttl_s: response.ttl,
                granted_ttl_s: response.granted_ttl,
                keys: response.keys.iter().map(|key| text(key)).collect(),
            };
            (reply, response.header)
        }
        Request::MoveLeader { to } => {
            let id = ids.get(*to as usize).copied().unwrap_or_default();
            (Reply::MoveLeader, client.move_leader(id).await?.header)
        }
    })
}

fn get<'a>(client: &'a Client, range: &Range) -> Get<'a> {
    let mut get = client
        .get(range.key.clone())
        .limit(range.limit)
        .revision(range.revision);
    if !range.range_end.is_empty() {
        get = get.range_end(range.range_end.clone());
    }
    if range.serializable {
        get = get.serializable();
    }
    if range.keys_only {
        get = get.keys_only();
    }
    if range.count_only {
        get = get.count_only();
    }
    get
}

fn described_put<'a>(client: &'a Client, wanted: &Put) -> dipper_client::Put<'a> {
    let mut put = client.put(wanted.key.clone(), wanted.value.clone()).lease(wanted.lease);
    if wanted.prev_kv {
        put = put.prev_kv();
    }
    if wanted.ignore_value {
        put = put.ignore_value();
    }
    if wanted.ignore_lease {
        put = put.ignore_lease();
    }
    put
}

fn described_delete<'a>(client: &'a Client, wanted: &DeleteRange) -> Delete<'a> {
    let mut delete = client.delete(wanted.key.clone());
    if !wanted.range_end.is_empty() {
        delete = delete.range_end(wanted.range_end.clone());
    }
    if wanted.prev_kv {
        delete = delete.prev_kv();
    }
    delete
}
