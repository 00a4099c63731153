//! How the members are changed, for the Cluster service and for the member itself.
//!
//! ```text
//!   add, promote       one change of the replicated table
//!   remove             a member that is here is dismissed: it sends its clients to the others, and removes itself
//!   replace            a learner is added that names another member; whoever leads does the rest when it has caught up
//! ```
//! Not here: whether a change is for now. The leader judges that, in `replica/src/change_rules.rs`.

use std::{sync::Arc, time::Duration};

use host::MemberId;
use kv::Response as Applied;
use proto::{
    Error, MEMBERS_CHANGE_FROM,
    node::{AddMember, DismissMember, Member as NodeMember, Membership, Reconfigure, command::Op, reconfigure::Change},
};
use tokio::time::{Instant, sleep};

use super::{caller::Caller, kv::write, member::Member};
use crate::limits::{DISMISSED_WITHIN, VERSION_WITHIN};

/// Between two looks at a table that is about to change.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// The table alone: whoever waits for a change must not hold the View, and with it the state's files.
fn members<M: Member>(member: &M) -> Arc<Membership> {
    Arc::clone(member.view().membership())
}

/// Adds a member, and gives it an id.
pub async fn add<M: Member>(member: &M, mut new: NodeMember, caller: &Caller) -> Result<NodeMember, Error> {
    new.id = MemberId::random().0;
    let change = Change::Add(AddMember {
        member: Some(new.clone()),
        learners_max: member.limits().learners_max,
    });
    reconfigure(member, change, caller).await?;
    Ok(new)
}

/// Adds a learner that is to take the place of a voter; the one that was added for it before, if there is one.
pub async fn replace<M: Member>(
    member: &M,
    id: u64,
    peer_urls: Option<Vec<String>>,
    caller: &Caller,
) -> Result<NodeMember, Error> {
    let known = members(member);
    // A learner has no vote to pass on: it is removed, and another one added.
    let replaced = known
        .voters()
        .find(|voter| voter.id == id)
        .ok_or(Error::MemberNotFound)?;
    if let Some(there) = known.members.iter().find(|other| other.replaces == id) {
        return Ok(there.clone());
    }
    let new = NodeMember {
        peer_urls: peer_urls.unwrap_or_else(|| replaced.peer_urls.clone()),
        is_learner: true,
        replaces: id,
        ..NodeMember::default()
    };
    member.raise_version_without(id).await?;
    add(member, new, caller).await
}

/// Removes a member, and returns once that is committed. A member that is reachable drains its clients first.
pub async fn remove<M: Member>(member: &M, id: u64, caller: &Caller) -> Result<(), Error> {
    let known = members(member);
    let leaving = known.member(id).ok_or(Error::MemberNotFound)?;
    member.raise_version_without(id).await?;
    let own = member.identity().member_id;
    let is_last = !leaving.is_learner && known.voters().count() == 1;
    let is_dismissed = !is_last && leaving.has_served() && (id == own || member.is_here(id));
    if is_dismissed {
        change(member, Op::DismissMember(DismissMember { id }), caller).await?;
        if id == own {
            return member.leave_cluster(caller.deadline).await;
        }
        let until = caller.deadline.min(Instant::now() + DISMISSED_WITHIN);
        while Instant::now() < until {
            if members(member).member(id).is_none() {
                return Ok(());
            }
            sleep(LOOK_EVERY).await;
        }
    }
    match reconfigure(member, Change::Remove(id), caller).await {
        // It was faster.
        Err(Error::MemberNotFound) if is_dismissed => Ok(()),
        removed => removed,
    }
}

/// Changes who takes part.
pub async fn reconfigure<M: Member>(member: &M, to: Change, caller: &Caller) -> Result<(), Error> {
    change(member, Op::Reconfigure(Reconfigure { change: Some(to) }), caller).await
}

/// Changes the table of members.
pub async fn change<M: Member>(member: &M, op: Op, caller: &Caller) -> Result<(), Error> {
    write_since(MEMBERS_CHANGE_FROM, member, op, caller).await.map(drop)
}

/// Writes what is known since a version of the cluster. In a new cluster it waits for that one; where members run releases of
/// different versions it does not come. The leader may hear later than this member that it has.
pub async fn write_since<M: Member>(version: u32, member: &M, op: Op, caller: &Caller) -> Result<Applied, Error> {
    let until = caller
        .deadline
        .min(Instant::now() + member.limits().scaled(VERSION_WITHIN));
    loop {
        let written = if members(member).version < version {
            Err(Error::NotCapable)
        } else {
            write(member, op.clone(), caller).await
        };
        if !matches!(written, Err(Error::NotCapable)) || Instant::now() >= until {
            return written;
        }
        sleep(LOOK_EVERY).await;
    }
}
