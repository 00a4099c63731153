//! The small requests that several steps send. Those that return an [`Error`] wait through an outage, unless noted.

use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use dipper_client::{
    Client, Code, Error,
    etcdserverpb::ResponseHeader,
    follow::{MoveStatusRequest, MoveStatusResponse, MoveStep, MoveStepResponse, Step},
    restore::{RestoreStatusRequest, RestoreStatusResponse},
};
use proto::Prefixes;

use crate::retry::retry;

/// Returns the cluster's current revision.
pub async fn revision_of(client: &Client) -> Result<i64, Error> {
    let response = retry(client, async |client| client.get("\0").count_only().await).await?;
    Ok(response.header.unwrap_or_default().revision)
}

/// Returns the header of a linearizable response, even while the alarm CORRUPT is active. Makes one attempt.
pub async fn linearizable_header(client: &Client) -> Result<ResponseHeader, Error> {
    or_read_header(client, client.alarms().await?.header).await
}

/// Returns the `header` of a list of alarms. etcd 3.4 sends none, but still serves reads under the alarm CORRUPT.
pub async fn or_read_header(client: &Client, header: Option<ResponseHeader>) -> Result<ResponseHeader, Error> {
    match header {
        Some(header) => Ok(header),
        None => Ok(client.get("\0").count_only().await?.header.unwrap_or_default()),
    }
}

/// Returns a cluster's status, which is empty for etcd.
pub async fn status(client: &Client) -> Result<RestoreStatusResponse, Error> {
    status_with(client, RestoreStatusRequest::default()).await
}

/// Like [`status`], with the parts that `request` asks for.
pub async fn status_with(client: &Client, request: RestoreStatusRequest) -> Result<RestoreStatusResponse, Error> {
    let status = retry(client, async |client| client.restore_status(request).await).await;
    Ok(unless_etcd(status)?.unwrap_or_default())
}

/// Returns a cluster's moves, and the leases of `prefixes`. The status is empty for etcd.
pub async fn move_status(client: &Client, prefixes: &Prefixes) -> Result<MoveStatusResponse, Error> {
    let request = MoveStatusRequest {
        prefixes: prefixes.as_slice().to_vec(),
    };
    let status = retry(client, async |client| client.move_status(&request).await).await;
    Ok(unless_etcd(status)?.unwrap_or_default())
}

/// Takes one step of a move.
pub async fn take_step(client: &Client, step: Step) -> Result<MoveStepResponse, Error> {
    let request = MoveStep { step: Some(step) };
    retry(client, async |client| client.move_step(&request).await).await
}

/// Returns the number of keys with `prefix` at `revision`, or at the latest one for 0. Makes one attempt.
pub async fn count(client: &Client, prefix: &Bytes, revision: i64) -> Result<u64, Error> {
    let response = client.get(prefix.clone()).prefix().count_only().revision(revision);
    Ok(response.await?.count.unsigned_abs())
}

/// Returns `None` if the server does not know the request.
pub fn unless_etcd<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::Server {
            code: Code::Unimplemented,
            ..
        }) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns a client's endpoints as they are written on the command line.
pub fn endpoints(client: &Client) -> String {
    client.endpoints().collect::<Vec<_>>().join(",")
}

/// Returns a random number.
pub fn random() -> u64 {
    RandomState::new().hash_one(())
}
