//! The first steps of a stop, during which the member still serves requests.

use api::lifecycle::Lifecycle;
use proto::Error;
use replica::{Input, Role};
use slog::{Logger, info, warn};
use tokio::time::{Instant, sleep, sleep_until};

use super::Node;
use crate::inbox::{Priority::Urgent, Unbounded, Wake};

/// Begins the stop, transfers leadership to another voter, and returns whether this member was the leader. The member
/// keeps serving requests during the transfer.
pub async fn transfer_leadership(node: &Node, lifecycle: &Lifecycle, logger: &Logger) -> bool {
    begin_stop(node, lifecycle);
    let status = node.published.status.load_full();
    if status.raft.voters.len() < 2 {
        return false;
    }
    let round_trips = status.raft.round_trip * replica::limits::ELECTION_ROUND_TRIPS;
    let deadline = Instant::now() + replica::limits::HAND_OVER_MAX + round_trips;
    loop {
        let input = |waiter, deadline| Input::MoveLeader {
            target: None,
            waiter,
            deadline,
        };
        match node.query(deadline, input).await {
            Ok(_) => info!(logger, "leadership handed over"),
            // A member that was taking over when it began to stop must pass leadership on.
            Err(Error::NotLeader) => {
                let role = node.published.status.load().raft.role;
                if matches!(role, Role::Candidate | Role::Leader) && Instant::now() < deadline {
                    sleep(replica::limits::TICK).await;
                    continue;
                }
                return status.is_leader();
            }
            Err(error) => warn!(logger, "leadership could not be handed over"; "error" => %error),
        }
        return true;
    }
}

/// Begins the stop, and keeps serving until load balancers have noticed, but not after `deadline`.
pub async fn fail_readiness(node: &Node, lifecycle: &Lifecycle, cause: &str, deadline: Instant) {
    let until = begin_stop(node, lifecycle).min(deadline);
    let delay = until.saturating_duration_since(Instant::now());
    if !delay.is_zero() {
        info!(node.logger, "failing readiness checks before the client ports close"; "cause" => cause,
            "delay_ms" => delay.as_millis() as u64);
    }
    sleep_until(until).await;
}

/// Makes this member unready, and ineligible for leadership. Returns when load balancers will have noticed.
fn begin_stop(node: &Node, lifecycle: &Lifecycle) -> Instant {
    node.inbox.push(Input::Stopping, Unbounded, Wake::Now(Urgent));
    lifecycle.begin_stop()
}
