//! Decides how long a request waits on a member that has no leader.
//!
//! Most requests wait until their deadline, as in etcd. Those with `hasleader` fail earlier, but not before etcd's would:
//! Dipper notices a lost leader sooner. Only a client that tries another member gets the error at once.

use std::pin::pin;

use proto::Error;
use tokio::time::{Instant, timeout, timeout_at};

use super::table::Rpc;
use crate::{limits::PROMPT_READ_WAIT, member::Member};

/// Returns whether a request that requires a leader is refused. `dipper-client` requires one for its writes if it
/// `has_other_endpoint`, so a member that is behind its leader refuses those too.
pub(crate) fn lacks_leader<M: Member>(member: &M, has_other_endpoint: bool) -> bool {
    let status = member.cluster_status();
    status.is_leaderless || (has_other_endpoint && status.is_behind)
}

/// Waits for a leader, for as long as etcd might still accept a request of `rpc` that requires one.
pub(super) async fn outlast_blip<M: Member>(member: &M, rpc: Rpc, deadline: Instant) {
    let Some(lost_at) = member.lifecycle().leader_lost_at() else {
        return;
    };
    let mut time = member.limits().require_leader_after;
    // A stream, with its login, may replace one that this member has ended. Of the 5 s that it had, 2 are for noticing.
    if !rpc.has_request_stream() && rpc != Rpc::Authenticate {
        time = time * 2 / 5;
    }
    await_leader(member, deadline.min(lost_at + time)).await;
}

/// Awaits `read`, but fails if the member has lost its leader for about [`PROMPT_READ_WAIT`].
pub async fn promptly<M: Member, T>(member: &M, read: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let mut read = pin!(read);
    loop {
        let status = member.cluster_status();
        let wait = member.limits().scaled(PROMPT_READ_WAIT) + status.round_trip * replica::limits::ELECTION_ROUND_TRIPS;
        // A member that has just started may be about to find its leader.
        if status.leader == 0 && status.serving && !Box::pin(await_leader(member, Instant::now() + wait)).await {
            return Err(Error::NoLeader);
        }
        if let Ok(result) = timeout(PROMPT_READ_WAIT / 2, &mut read).await {
            return result;
        }
    }
}

async fn await_leader<M: Member>(member: &M, until: Instant) -> bool {
    timeout_at(until, member.leader().wait_for(|leader| *leader != 0))
        .await
        .is_ok()
}
