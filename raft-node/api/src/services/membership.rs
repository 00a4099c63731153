//! Membership changes, for the Cluster service and for background tasks.
//!
//! ```text
//! add, promote    one change to the replicated membership
//! remove          a reachable member first drains its clients to the others, then removes itself
//! replace         adds a learner that names the old member; the leader finishes once the learner has caught up
//! ```
//! The leader decides whether a change is safe now, in `replica/src/membership/change_rules.rs`.

use std::{sync::Arc, time::Duration};

use host::random_member_id;
use kv::{Principal, Response as Applied};
use proto::{
    Error,
    node::{AddMember, DismissMember, Member as NodeMember, Membership, Reconfigure, command::Op, reconfigure::Change},
};
use tokio::time::{Instant, sleep};

use super::kv::write;
use crate::{
    limits::{CLUSTER_VERSION_TIMEOUT, DRAIN_TIMEOUT, LEAVE_TIME},
    member::{Admin, Member},
    rpc::caller::Caller,
};

/// Polling interval while waiting for the membership to change.
const POLL_EVERY: Duration = Duration::from_millis(10);

/// Returns the current membership without keeping the view alive. A view pins the state machine's files, so a waiting
/// request must not hold a view.
fn members<M: Member>(member: &M) -> Arc<Membership> {
    Arc::clone(member.view().membership())
}

/// Like [`members`], but catches up first if member `id` is unknown, because this member may only lag.
async fn members_with<M: Member>(member: &M, id: u64, caller: &Caller) -> Result<Arc<Membership>, Error> {
    if members(member).member(id).is_none() {
        caller.read_index(member).await?;
    }
    Ok(members(member))
}

/// Assigns a random ID to `new` and adds it to the cluster.
pub async fn add<M: Member>(member: &M, mut new: NodeMember, caller: &Caller) -> Result<NodeMember, Error> {
    new.id = random_member_id().0;
    let change = Change::Add(AddMember {
        member: Some(new.clone()),
        learners_max: member.limits().learners_max,
    });
    reconfigure(member, change, caller).await?;
    Ok(new)
}

/// Adds a learner to replace voter `id`. If a replacement for `id` already exists, returns that learner instead.
pub async fn replace<M: Admin>(
    member: &M,
    id: u64,
    peer_urls: Option<Vec<String>>,
    caller: &Caller,
) -> Result<NodeMember, Error> {
    let current = members_with(member, id, caller).await?;
    // Only voters can be replaced. For a learner, remove it and add another.
    let replaced = current
        .voters()
        .find(|voter| voter.id == id)
        .ok_or(Error::MemberNotFound)?;
    if let Some(existing) = current.members.iter().find(|other| other.replaces == id) {
        return Ok(existing.clone());
    }
    let new = NodeMember {
        peer_urls: peer_urls.unwrap_or_else(|| replaced.peer_urls.clone()),
        is_learner: true,
        replaces: id,
        ..NodeMember::default()
    };
    add(member, new, caller).await
}

/// Removes member `id` and waits until the removal is committed. If that member is reachable, it drains its clients
/// first.
pub async fn remove<M: Admin>(member: &M, id: u64, caller: &Caller) -> Result<(), Error> {
    let current = members_with(member, id, caller).await?;
    let leaving = current.member(id).ok_or(Error::MemberNotFound)?;
    let own = member.identity().member_id;
    let is_last = !leaving.is_learner && current.voters().count() == 1;
    let is_draining = !is_last && leaving.has_served() && (id == own || member.is_reachable(id));
    let mut caller = caller.clone();
    if is_draining {
        // No client waits for a member's own request, so it leaves time for the whole delay.
        let is_internal = caller.principal == Principal::MEMBER;
        let delay_max = if is_internal {
            member.lifecycle().delay().get()
        } else {
            caller.deadline.saturating_duration_since(Instant::now() + LEAVE_TIME)
        };
        let delay = member.allow_removal_delay(id, delay_max).await;
        change(member, Op::DismissMember(DismissMember { id }), &caller).await?;
        if is_internal {
            caller.deadline += delay;
        }
        if id == own {
            return member.leave_cluster(caller.deadline).await;
        }
        // A member that is cut off or behind never leaves, so keep time to remove it.
        let reserve = caller
            .deadline
            .saturating_duration_since(Instant::now())
            .min(LEAVE_TIME)
            / 4;
        let until = (caller.deadline - reserve).min(Instant::now() + delay + DRAIN_TIMEOUT);
        while Instant::now() < until && member.is_reachable(id) {
            if members(member).member(id).is_none() {
                return Ok(());
            }
            sleep(POLL_EVERY).await;
        }
    }
    match reconfigure(member, Change::Remove(id), &caller).await {
        // The member removed itself first.
        Err(Error::MemberNotFound) if is_draining => Ok(()),
        removed => removed,
    }
}

/// Proposes a Raft configuration change.
pub async fn reconfigure<M: Member>(member: &M, to: Change, caller: &Caller) -> Result<(), Error> {
    change(member, Op::Reconfigure(Reconfigure { change: Some(to) }), caller).await
}

/// Proposes a change to the replicated membership.
pub async fn change<M: Member>(member: &M, op: Op, caller: &Caller) -> Result<(), Error> {
    write_when_capable(member, op, caller).await.map(drop)
}

/// Proposes a command, and retries for up to `CLUSTER_VERSION_TIMEOUT` while the leader refuses it for the cluster
/// version. A new or restored cluster raises its version only shortly after its first election.
pub async fn write_when_capable<M: Member>(member: &M, op: Op, caller: &Caller) -> Result<Applied, Error> {
    let until = caller
        .deadline
        .min(Instant::now() + member.limits().scaled(CLUSTER_VERSION_TIMEOUT));
    loop {
        let written = write(member, op.clone(), caller).await;
        if !matches!(written, Err(Error::NotCapable)) || Instant::now() >= until {
            return written;
        }
        sleep(POLL_EVERY).await;
    }
}
