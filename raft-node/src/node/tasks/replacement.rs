//! Runs on the leader and completes the replacements that `member replace` has started:
//!
//! ```text
//! the learner has not served yet, or lags    wait
//! the learner has caught up                  remove the member that it replaces
//! that member is removed                     promote the learner
//! ```
//! The number of voters therefore never grows, and a member that is not running never becomes a voter. Progress is
//! recorded in the replicated membership, so a new leader can continue.

use std::{sync::Arc, time::Duration};

use api::{
    member::Admin,
    rpc::Caller,
    services::membership::{reconfigure, remove},
};
use host::MemberId;
use proto::{
    Error,
    node::{Member, Membership, reconfigure::Change},
};
use replica::limits::PROMOTION_LAG_MAX;
use slog::{info, warn};
use tokio::time::{Instant, sleep};

use crate::node::Node;

/// Polling interval while a replacement is pending.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// Delay before a rejected removal or promotion is retried.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);

/// Finishes pending replacements until the runtime shuts down.
pub async fn finish(node: Arc<Node>, service: Arc<impl Admin>) {
    let mut table = node.published.members.subscribe();
    let is_wanted = |members: &Arc<Membership>| members.members.iter().any(|member| member.replaces != 0);
    // Usually no replacement is pending, so wait for a membership change instead of polling.
    while table.wait_for(is_wanted).await.is_ok() {
        sleep(POLL_EVERY).await;
        if !node.published.status.load().is_leader() {
            continue;
        }
        let members = Arc::clone(node.latest().membership());
        for learner in members.members.iter().filter(|member| member.replaces != 0) {
            if !learner.has_served() || !node.is_peer_up(learner.id) || !has_caught_up(&node, learner.id) {
                continue;
            }
            let replaced = members.member(learner.replaces);
            if let Err(error) = step(&node, &*service, learner, replaced).await {
                warn!(node.logger, "cannot finish a replacement yet"; "member" => %MemberId(learner.id), "error" => %error);
                sleep(REFUSED_PAUSE).await;
            }
        }
    }
}

async fn step(node: &Node, service: &impl Admin, learner: &Member, replaced: Option<&Member>) -> Result<(), Error> {
    let caller = Caller::member(Instant::now() + node.limits.request_timeout);
    let (new, old) = (MemberId(learner.id), MemberId(learner.replaces));
    if replaced.is_some() {
        info!(node.logger, "replacement has caught up: removing the old member"; "member" => %new,
            "replaces" => %old);
        remove(service, learner.replaces, &caller).await
    } else {
        reconfigure(service, Change::Promote(learner.id), &caller).await?;
        info!(node.logger, "promoted the replacement member"; "member" => %new, "replaces" => %old);
        Ok(())
    }
}

fn has_caught_up(node: &Node, learner: u64) -> bool {
    let status = node.published.status.load();
    let progress = status.raft.learners.iter().find(|progress| progress.id.0 == learner);
    progress.is_some_and(|progress| progress.matched + PROMOTION_LAG_MAX >= status.raft.last_index)
}
