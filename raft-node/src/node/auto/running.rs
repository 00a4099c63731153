//! Automatic membership on a running member. The leader brings the member table in line with the declared members, and
//! a member without a leader finds out whether it was removed. A healthy cluster does not poll.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use api::{
    rpc::Caller,
    services::membership::{change, remove},
};
use host::MemberId;
use proto::{
    Error,
    etcdserverpb::{AlarmRequest, alarm_request::AlarmAction},
    node::{Command, DamagedMember, Membership, RunningMember, command::Op, membership_report::State},
};
use replica::auto::{Poll, Removal, Step, is_abandoned, is_at, is_removed, next_steps};
use slog::{info, warn};
use tokio::time::{Instant, sleep};

use super::{Automatic, Counted, Repeated, reports::describe};
use crate::{
    limits,
    node::{Node, tasks::blocking},
};

/// Interval at which the list of declared members is read while there is nothing to do.
const IDLE_EVERY: Duration = Duration::from_secs(1);

/// Returns the response to a `GET` of the membership report.
pub fn page(node: &Node, path: &str) -> Option<String> {
    let auto = node.auto.as_ref()?;
    let running = node.report();
    // Only other founders need the timeline, and only until the first entry is committed.
    let record = (running.applied == 0).then(|| auto.dir.record());
    let running = RunningMember {
        restored_from: record.map_or(0, |record| record.restored_from),
        ..running
    };
    auto.page(path, State::Running(running))
}

fn table(node: &Node) -> Arc<Membership> {
    Arc::clone(&node.published.members.borrow())
}

fn is_healthy(node: &Node) -> bool {
    let status = node.published.status.load();
    status.raft.serving && status.has_leader()
}

/// Runs until the runtime shuts down.
pub async fn run(node: Arc<Node>, auto: Arc<Automatic>) {
    let (mut problems, mut forget_repairs_at) = (Repeated::default(), Instant::now() + limits::REPAIRS_FORGOTTEN_AFTER);
    loop {
        let shared = Arc::clone(&auto);
        blocking(move || shared.reload()).await;
        let is_leader = node.published.status.load().is_leader();
        let is_busy = if is_leader {
            !is_settled(&node, &auto)
        } else {
            !is_healthy(&node)
        };
        if is_busy {
            let (table, applied, shared) = (table(&node), node.latest().applied().index, Arc::clone(&auto));
            let (poll, failures) = blocking(move || shared.poll()).await;
            let step = next_steps((&table, applied), &poll, &BTreeSet::new(), |id| is_connected(&node, id))
                .into_iter()
                .next();
            let problem = match step.filter(|_| is_leader) {
                Some(step) => take(&node, &auto, &step).await.err().map(|error| error.to_string()),
                // A member that is merely down is reported by the peer transport.
                None => (!failures.is_empty() && !is_as_declared(&table, &auto)).then(|| describe(&failures)),
            };
            if let Some(problem) = problem.filter(|problem| is_leader && problems.is_due(problem)) {
                warn!(node.logger, "the members are not as declared yet"; "reason" => problem);
            }
            check_own_membership(&node, &auto, &poll);
        }
        if is_leader && let Err(error) = disarm_removed(&node, &auto).await {
            warn!(node.logger, "cannot clear the alarm of a removed member yet"; "error" => %error);
        }
        if Instant::now() >= forget_repairs_at {
            forget_repairs_at += limits::REPAIRS_FORGOTTEN_AFTER;
            let dir = auto.dir.clone();
            if let Err(error) = blocking(move || dir.update(|record| record.repairs = 0)).await {
                warn!(node.logger, "cannot reset the number of repairs"; "error" => %error);
            }
        }
        sleep(if is_busy {
            limits::MEMBERSHIP_POLL_EVERY
        } else {
            IDLE_EVERY
        })
        .await;
    }
}

/// Returns whether the members are as declared, and all are connected.
fn is_settled(node: &Node, auto: &Automatic) -> bool {
    let table = table(node);
    is_as_declared(&table, auto) && table.members.iter().all(|member| is_connected(node, member.id))
}

fn is_connected(node: &Node, id: u64) -> bool {
    id == node.identity.member_id || node.peers.connected_for(id).is_some()
}

/// Returns whether `table` consists of the declared members, and all are voters.
fn is_as_declared(table: &Membership, auto: &Automatic) -> bool {
    let declared = auto.declared();
    let is_declared = |member| declared.iter().any(|declared| is_at(member, declared));
    table.members.len() == declared.len()
        && table
            .members
            .iter()
            .all(|member| !member.is_learner && is_declared(member))
}

async fn take(node: &Node, auto: &Automatic, step: &Step) -> Result<(), Error> {
    let caller = Caller::member(Instant::now() + node.limits.request_timeout);
    let (id, counted, message) = match *step {
        Step::Add(ref member) => (member.id, Counted::Add, "added a declared member as a learner"),
        Step::Move(id, _) => (id, Counted::Move, "changed a member's peer URLs to the declared ones"),
        Step::Promote(id) => (id, Counted::Promote, "promoted a learner that has caught up"),
        Step::Remove(id, Removal::Lost) => (id, Counted::RemoveLost, "removed a member that has lost its data"),
        Step::Remove(id, Removal::Damaged) => (id, Counted::RemoveDamaged, "removed a member whose data is damaged"),
        Step::Remove(id, Removal::Undeclared) => (id, Counted::RemoveUndeclared, "removed an undeclared member"),
    };
    let urls = match step {
        Step::Add(member) => Some(member.peer_urls.join(",")),
        _ => table(node).member(id).map(|member| member.peer_urls.join(",")),
    };
    match step {
        // An undeclared member may still be running, and then drains its clients first.
        Step::Remove(..) => remove(node, id, &caller).await?,
        _ => change(node, step.op(), &caller).await?,
    }
    auto.count(counted);
    info!(node.logger, "{message}"; "member" => %MemberId(id), "peer_urls" => urls.unwrap_or_default());
    Ok(())
}

/// Clears the alarms of removed members, which can no longer do that themselves.
async fn disarm_removed(node: &Node, auto: &Automatic) -> Result<(), Error> {
    let (alarms, table) = (node.latest().alarms(), table(node));
    for alarm in alarms.iter().filter(|alarm| table.removed.contains(&alarm.member_id)) {
        let request = AlarmRequest {
            action: AlarmAction::Deactivate as i32,
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        node.propose_own(Command::from(Op::Alarm(request))).await?;
        auto.count(Counted::Disarm);
        info!(node.logger, "cleared the alarm of a removed member"; "member" => %MemberId(alarm.member_id),
            "alarm" => alarm.alarm().as_str_name());
    }
    Ok(())
}

/// Handles what the peer transport cannot tell a member whose table is empty or out of date.
fn check_own_membership(node: &Node, auto: &Automatic, poll: &Poll) {
    let (cluster_id, id) = (node.identity.cluster_id, node.identity.member_id);
    let is_idle_founder = || {
        let (record, status) = (auto.dir.record(), node.published.status.load());
        record.is_founder && record.id.0 == id && status.raft.term == 0 && status.raft.last_index == 0
    };
    let reason = if is_removed(&auto.name, DamagedMember { cluster_id, id }, poll) {
        Some("a declared member has applied its removal")
    } else {
        (is_abandoned(cluster_id, poll) && is_idle_founder()).then_some("the other founders started another cluster")
    };
    if let Some(reason) = reason {
        node.published.removed.send_replace(Some(reason.to_owned()));
    }
    let peers = poll.running().filter(|peer| peer.cluster_id == cluster_id);
    if let Some(latest) = peers
        .max_by_key(|peer| peer.applied)
        .and_then(|peer| peer.table.as_ref())
        && !latest.members.is_empty()
        && table(node).members.is_empty()
    {
        let others = latest
            .members
            .iter()
            .map(|member| (member.id, member.peer_urls.clone()));
        node.peers.set_peers(others.collect(), Arc::default());
    }
}
