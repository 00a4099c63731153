//! Updates the lifecycle from the member's status and from the member table.

use std::{convert::Infallible, sync::Arc, time::Duration};

use proto::node::Membership;
use slog::warn;
use tokio::time::{Instant, sleep, timeout};

use super::{Drain, Link};
use crate::{
    limits::{CAUGHT_UP_READ_MAX, EVICTION_INTERVAL_MAX, EVICTION_INTERVAL_MIN, PAUSED_DOWN_AFTER},
    member::{Member, Role},
};

/// Polling interval while the member does not serve. The replica signals only changes of the leader.
const STATUS_POLL_EVERY: Duration = Duration::from_millis(20);
/// Interval at which a drained member checks that the members in other zones are still there.
const PEERS_POLL_EVERY: Duration = Duration::from_millis(100);

/// Returns the task that keeps the lifecycle of `member` up to date. It never ends.
pub(crate) fn follow<M: Member>(member: Arc<M>) -> impl Future<Output = ()> {
    // A member that starts in a drained zone has no clients, so it skips the delay.
    if must_drain(&member.members().borrow(), member.identity().member_id) {
        member.lifecycle().set_drain(Drain::Evicted);
    }
    async move {
        tokio::join!(
            follow_link(&*member),
            follow_pause(&*member),
            follow_drain(&*member),
            follow_removal(&*member),
            evict_while_faulty(&*member)
        );
    }
}

async fn follow_link<M: Member>(member: &M) {
    let (mut leader, mut serving, mut members) = (member.leader(), member.serving(), member.members());
    let (lifecycle, mut is_caught_up) = (member.lifecycle(), false);
    loop {
        // Mark everything as seen before reading the status, so that any later change wakes this loop.
        leader.mark_unchanged();
        members.mark_unchanged();
        let has_served = *serving.borrow_and_update();
        let status = member.cluster_status();
        if (status.leader == 0) != lifecycle.state().leader_lost_at.is_some() {
            lifecycle.update(|state| state.leader_lost_at = (status.leader == 0).then(Instant::now));
        }
        is_caught_up &= has_served && (status.leader != 0 || status.is_electing);
        if status.leader != 0 && !is_caught_up {
            let began = Instant::now();
            tokio::select! {
                is_prompt = reads_promptly(member) => is_caught_up = is_prompt && *serving.borrow(),
                _ = leader.changed() => continue,
            }
            if !is_caught_up && began.elapsed() >= CAUGHT_UP_READ_MAX {
                lifecycle.set_link(Link::CatchingUp);
            }
        }
        match (status.leader, is_caught_up) {
            (0, true) => lifecycle.set_link(Link::Electing),
            // A member on a lossy link keeps finding and losing its leader, which must not count as a recovery.
            (0, false) if status.is_electing && has_served => {}
            (0, false) if has_served => lifecycle.set_link(Link::CutOff),
            (_, true) if member.role() != Role::Voter => lifecycle.set_link(Link::Learner),
            (_, true) if status.is_behind => lifecycle.set_link(Link::CatchingUp),
            (_, true) => lifecycle.set_link(Link::Serving),
            (0, false) => lifecycle.set_link(Link::Starting),
            (_, false) if !has_served && lifecycle.link() == Link::Serving => lifecycle.set_link(Link::Starting),
            (_, false) => {}
        }
        // This follows the link, so that a member which has recovered never looks like one that lags again.
        if status.is_recovering != lifecycle.state().is_recovering {
            lifecycle.update(|state| state.is_recovering = status.is_recovering);
        }
        // The member holds the senders, so they outlive this task.
        tokio::select! {
            _ = leader.changed() => {}
            _ = serving.changed() => {}
            _ = members.changed() => {}
            () = sleep(STATUS_POLL_EVERY), if status.leader == 0 || !is_caught_up || status.is_behind => {}
        }
    }
}

/// Returns whether a linearizable read completes quickly. One that completes late proves little, because a member on a
/// slow link has fallen behind again meanwhile.
async fn reads_promptly<M: Member>(member: &M) -> bool {
    let round_trips = member.cluster_status().round_trip * replica::limits::ELECTION_ROUND_TRIPS;
    let deadline = Instant::now() + member.limits().scaled(CAUGHT_UP_READ_MAX) + round_trips;
    member.read_index(deadline).await.is_ok()
}

/// Takes a member down once it has been paused for a while although the others can serve, until it resumes.
async fn follow_pause<M: Member>(member: &M) {
    let (lifecycle, mut serving) = (member.lifecycle(), member.serving());
    let mut down_at = None;
    loop {
        serving.mark_unchanged();
        let status = member.cluster_status();
        let is_left_behind = status.is_paused && status.can_others_serve;
        down_at = is_left_behind.then(|| down_at.unwrap_or_else(|| Instant::now() + PAUSED_DOWN_AFTER));
        let was_down = lifecycle.is_down();
        let is_down = status.is_paused && (was_down || down_at.is_some_and(|at| at <= Instant::now()));
        if is_down != was_down {
            lifecycle.update(|state| state.is_down = is_down);
        }
        if is_down && !was_down {
            warn!(
                lifecycle.logger,
                "still paused: closing the clients' connections, so that they use other members"
            );
        }
        // The driver also signals `serving` when the member pauses.
        tokio::select! {
            _ = serving.changed() => {}
            () = sleep(STATUS_POLL_EVERY), if status.is_paused => {}
        }
    }
}

/// Evicts the clients of a member that cannot serve, at growing intervals. A load balancer sends some of them back until
/// it has noticed.
async fn evict_while_faulty<M: Member>(member: &M) {
    let lifecycle = member.lifecycle();
    loop {
        lifecycle.until(|state| state.link.is_faulty()).await;
        let mut interval = EVICTION_INTERVAL_MIN;
        loop {
            lifecycle.update(|state| state.evictions += 1);
            let is_back = lifecycle.until(|state| !state.link.is_faulty());
            if timeout(interval, is_back).await.is_ok() {
                break;
            }
            interval = EVICTION_INTERVAL_MAX.min(2 * interval);
        }
    }
}

/// Makes a member unready that was removed without being drained first.
async fn follow_removal<M: Member>(member: &M) {
    let (id, mut members) = (member.identity().member_id, member.members());
    let is_removed = |table: &Arc<Membership>| Role::of(table, id) == Role::Removed;
    if members.wait_for(is_removed).await.is_ok() {
        member.lifecycle().begin_stop();
    }
}

async fn follow_drain<M: Member>(member: &M) {
    let (lifecycle, id, mut members) = (member.lifecycle(), member.identity().member_id, member.members());
    let mut until = async |is_drained: bool| {
        drop(members.wait_for(|table| must_drain(table, id) == is_drained).await);
    };
    loop {
        let next = match lifecycle.state().drain {
            Drain::None => {
                until(true).await;
                Drain::Unready
            }
            Drain::Unready => match timeout(lifecycle.delay.get(), until(false)).await {
                Ok(()) => Drain::None,
                Err(_) => Drain::Evicted,
            },
            Drain::Evicted => tokio::select! {
                () = until(false) => Drain::None,
                never = recall_when_needed(member) => match never {},
            },
        };
        lifecycle.set_drain(next);
    }
}

/// Recalls the parked clients whenever a voter outside the drained zones becomes unreachable. It may have been their
/// only other endpoint.
async fn recall_when_needed<M: Member>(member: &M) -> Infallible {
    let mut before = 0;
    loop {
        let table = Arc::clone(&member.members().borrow());
        let others = table.voters().filter(|voter| !table.is_drained(voter.id));
        let reachable = others.filter(|voter| member.is_reachable(voter.id)).count();
        if reachable < std::mem::replace(&mut before, reachable) && member.lifecycle().link().is_useful() {
            member.lifecycle().update(|state| state.recalls += 1);
        }
        sleep(PEERS_POLL_EVERY).await;
    }
}

/// Returns whether member `id` must move its clients away. If removals have left only drained voters, the clients have
/// no other member to go to.
fn must_drain(membership: &Membership, id: u64) -> bool {
    membership.is_drained(id) && membership.voters().any(|voter| !membership.is_drained(voter.id))
}
