//! The Lock service. A lock request adds a key, attached to the client's lease, to the lock's queue. The response is
//! sent once that key is the oldest in the queue. See `lock_queue`.

use super::{kv, lock_queue::LockQueue};
use crate::{member::Member, rpc::caller::Caller};
use proto::{
    Error,
    etcdserverpb::DeleteRangeRequest,
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse},
};

/// The error returned when a waiter's key was deleted, usually because its lease expired.
const EXPIRED: Error = Error::Unknown("mutex: session is expired");

pub(crate) async fn lock<M: Member>(mut queue: LockQueue<M>, request: LockRequest) -> Result<LockResponse, Error> {
    let (entry, cleanup) = queue.enter(&request.name, None, request.lease).await?;
    let header = queue.wait_for_turn(&entry, EXPIRED).await?;
    cleanup.disarm();
    Ok(LockResponse { header, key: entry.key })
}

pub async fn unlock<M: Member>(member: &M, request: UnlockRequest, caller: &Caller) -> Result<UnlockResponse, Error> {
    let delete = DeleteRangeRequest {
        key: request.key,
        ..DeleteRangeRequest::default()
    };
    let deleted = kv::delete_range(member, delete, caller).await?;
    Ok(UnlockResponse { header: deleted.header })
}
