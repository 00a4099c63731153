//! Automatic membership on a running member. The leader brings the member table in line with the declared members, and
//! a member without a leader finds out whether it was removed. A healthy cluster polls slowly.

use std::{sync::Arc, time::Duration};

use api::{
    member::Admin,
    rpc::Caller,
    services::membership::{change, remove},
};
use host::{ClusterId, MemberId};
use proto::{
    Error,
    etcdserverpb::{AlarmRequest, alarm_request::AlarmAction},
    node::{Command, DeclaredMember, Membership, RunningMember, command::Op, membership_report::State},
};
use replica::auto::{Fate, Poll, Removal, RepairClock, Step, fate, is_abandoned, is_at, next_steps};
use slog::{info, warn};
use tokio::time::{Instant, sleep};

use super::{Automatic, Counted, Problem, Repeated, reports::describe};
use crate::{
    ending::End,
    limits,
    node::{Node, blocking::blocking},
};

/// Interval at which the list of declared members is read while there is nothing to do.
const IDLE_EVERY: Duration = Duration::from_secs(1);

/// Returns the response to a `GET` of the membership report.
pub fn page(node: &Node, auto: &Automatic, path: &str) -> Option<String> {
    let running = node.report();
    // Only other founders need the timeline, and only until the first entry is committed.
    let record = (running.applied == 0).then(|| auto.dir.record());
    let running = RunningMember {
        restored_from: record.map_or(0, |record| record.restored_from),
        ..running
    };
    auto.page(path, Some(State::Running(running)))
}

fn table(node: &Node) -> Arc<Membership> {
    Arc::clone(&node.published.members.borrow())
}

fn is_healthy(node: &Node) -> bool {
    let status = node.published.status.load();
    status.raft.serving && status.has_leader()
}

/// Runs until the runtime shuts down.
pub async fn run(node: Arc<Node>, service: Arc<impl Admin>, auto: Arc<Automatic>) {
    let mut forget_repairs_at = Instant::now() + limits::REPAIRS_FORGOTTEN_AFTER;
    let (mut poller, mut poll_at, mut is_claimed) = (Poller::default(), Instant::now(), false);
    loop {
        is_claimed = is_claimed || claim(&node, &auto).await;
        let shared = Arc::clone(&auto);
        blocking(move || shared.reload()).await;
        auto.fall_back_to(&table(&node));
        let is_leader = node.published.status.load().is_leader();
        let is_busy = if is_leader {
            !is_settled(&node, &auto)
        } else {
            !is_healthy(&node)
        };
        // A problem is reported as solved as soon as it is.
        let has_news = mismatch(&table(&node), &auto.declared()).is_some() || !auto.problems().is_empty();
        if is_busy || has_news || Instant::now() >= poll_at {
            poll_at = Instant::now() + limits::MEMBERSHIP_IDLE_POLL_EVERY;
            poller.poll(&node, &*service, &auto).await;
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

/// Records this member as the owner of its directories, and returns whether it has. Those of another member become its
/// own only once the cluster accepts it with them.
async fn claim(node: &Node, auto: &Arc<Automatic>) -> bool {
    let (auto, is_accepted) = (Arc::clone(auto), is_healthy(node));
    blocking(move || {
        let is_due = is_accepted || auto.dir.volumes().foreign(&auto.name).is_none();
        is_due && auto.dir.claim(&auto.name).is_ok()
    })
    .await
}

/// The state that lasts from one poll to the next.
#[derive(Default)]
struct Poller {
    repairs: RepairClock,
    logged: Repeated,
}

impl Poller {
    /// Polls the declared members, and acts on their reports.
    async fn poll(&mut self, node: &Node, service: &impl Admin, auto: &Arc<Automatic>) {
        let (before, applied, shared) = (table(node), node.latest().applied().index, Arc::clone(auto));
        let (poll, failures) = blocking(move || shared.poll()).await;
        check_own_membership(node, auto, &poll);
        suggest_urls(node, &poll);
        let is_leader = node.published.status.load().is_leader();
        let (mut refusal, mut stuck_reason) = (None, None);
        if is_leader {
            let stuck = self.repairs.stuck(&before, &poll, node.time(Instant::now()));
            let steps = next_steps((&before, applied), &poll, &stuck, |id| is_connected(node, id));
            refusal = take_first(node, service, auto, (&before, untangle(steps, &before)))
                .await
                .err();
            stuck_reason = (!stuck.is_empty()).then(|| {
                let (names, limit) = (Vec::from_iter(stuck).join(", "), replica::limits::REPAIR_TURN_MAX);
                format!(
                    "the join or repair of {names} has taken more than {} s",
                    limit.as_secs()
                )
            });
        } else {
            self.repairs = RepairClock::default();
        }
        auto.set_problem(Problem::Stuck, stuck_reason);
        // A member that is merely down is reported by the peer transport.
        let cause = outdated(node, &poll)
            .or(refusal)
            .or_else(|| (!failures.is_empty()).then(|| describe(&failures)));
        let reason = match (mismatch(&table(node), &poll.declared), &cause) {
            (Some(mismatch), Some(cause)) => Some(format!("{mismatch}: {cause}")),
            (mismatch, _) => mismatch.or_else(|| outsider(node, &poll)),
        };
        if let Some(reason) = &reason
            && is_leader
            && cause.is_some()
            && self.logged.is_due(reason)
        {
            warn!(node.logger, "the members are not as declared yet"; "reason" => reason);
        }
        auto.set_problem(Problem::NotAsDeclared, reason);
    }
}

/// Returns whether the members are as declared, and all are connected.
fn is_settled(node: &Node, auto: &Automatic) -> bool {
    let table = table(node);
    mismatch(&table, &auto.declared()).is_none() && table.members.iter().all(|member| is_connected(node, member.id))
}

fn is_connected(node: &Node, id: u64) -> bool {
    id == node.identity.member_id || node.is_peer_up(id)
}

/// Returns a difference between `table` and the declared members, all of which should be voters.
fn mismatch(table: &Membership, declared: &[DeclaredMember]) -> Option<String> {
    for DeclaredMember { name, peer_urls } in declared {
        let mut members = table.members.iter();
        match members.find(|member| peer_urls.iter().all(|url| member.peer_urls.contains(url))) {
            None => return Some(format!("{name} is not a member at {}", peer_urls.join(","))),
            Some(member) if member.is_learner => return Some(format!("{name} is not a voter yet")),
            Some(_) => {}
        }
    }
    let mut members = table.members.iter();
    let undeclared = members.find(|member| !declared.iter().any(|declared| is_at(member, declared)));
    let undeclared = undeclared.or_else(|| table.members.iter().find(|member| member.replaces != 0))?;
    let (id, urls) = (MemberId(undeclared.id), undeclared.peer_urls.join(","));
    Some(format!("member {id} at {urls} is not declared"))
}

/// Describes a member that cannot join, because its release is too old. The doctor of that release cannot tell, but it
/// prints this reason.
fn outdated(node: &Node, poll: &Poll) -> Option<String> {
    let table = table(node);
    let needed = table.version.max(proto::OLDEST_PEER_VERSION);
    // A member that cannot prove the join secret never gets as far as a handshake, but it serves its report.
    let reports_less = |declared: &&DeclaredMember| {
        let report = poll.reports.get(&declared.name);
        report.is_some_and(|report| report.version < needed)
    };
    let mut members = table.members.iter();
    let member = members.find(|member| {
        let mut older = poll.declared.iter().filter(reports_less);
        (1..needed).contains(&node.peers.last_version_of(member.id)) || older.any(|older| is_at(member, older))
    })?;
    let (id, urls) = (MemberId(member.id), member.peer_urls.join(","));
    Some(format!(
        "member {id} ({urls}) runs an older release, which cannot read this cluster's data. Upgrade it"
    ))
}

/// Describes a declared member that runs, but not as the member that this cluster has at its address.
fn outsider(node: &Node, poll: &Poll) -> Option<String> {
    let table = table(node);
    poll.declared.iter().find_map(|declared| {
        let name = &declared.name;
        let Some(State::Running(peer)) = &poll.reports.get(name)?.state else {
            return None;
        };
        if peer.cluster_id != node.identity.cluster_id {
            return Some(format!(
                "{name} runs in another cluster, {}",
                ClusterId(peer.cluster_id)
            ));
        }
        let is_listed = table.member(peer.id).is_some_and(|member| is_at(member, declared));
        (!is_listed).then(|| {
            format!(
                "{name} runs as member {}, which is not at its address",
                MemberId(peer.id)
            )
        })
    })
}

/// Adds a step if members have swapped their addresses, because two members cannot have the same URL. One of them first
/// moves to another spelling of its new URLs, with a leading zero in the port, and that frees its old ones.
fn untangle(mut steps: Vec<Step>, table: &Membership) -> Vec<Step> {
    let moves = steps.iter().filter_map(|step| match step {
        Step::Move(id, urls) => Some((*id, urls)),
        _ => None,
    });
    let is_moving = |id: u64| moves.clone().any(|(moving, _)| moving == id);
    let is_blocked = |(id, urls): (u64, &Vec<String>)| {
        let mut others = table
            .members
            .iter()
            .filter(|other| other.id != id && is_moving(other.id));
        others.any(|other| other.peer_urls.iter().any(|url| urls.contains(url)))
    };
    if let Some((id, urls)) = moves.clone().next().filter(|_| moves.clone().all(is_blocked)) {
        let parts = urls.iter().filter_map(|url| url.rsplit_once(':'));
        let step = Step::Move(id, parts.map(|(host, port)| format!("{host}:0{port}")).collect());
        steps.insert(0, step);
    }
    steps
}

/// Tries `steps`, which were chosen for the table `before`, until one succeeds. Returns why the first one failed.
async fn take_first(
    node: &Node,
    service: &impl Admin,
    auto: &Automatic,
    (before, steps): (&Membership, Vec<Step>),
) -> Result<(), String> {
    let mut result = Ok(());
    for (i, step) in steps.iter().enumerate() {
        // A step that has timed out may have been committed since.
        if *table(node) != *before || !node.published.status.load().is_leader() {
            break;
        }
        // Raft holds a change back until it is safe, which must not delay the other steps for long.
        let timeout = if i + 1 < steps.len() {
            node.limits.request_timeout / 3
        } else {
            node.limits.request_timeout
        };
        match take(node, service, auto, step, &Caller::member(Instant::now() + timeout)).await {
            Ok(()) => return Ok(()),
            Err(error) => result = result.and(Err(error.to_string())),
        }
    }
    result
}

async fn take(node: &Node, service: &impl Admin, auto: &Automatic, step: &Step, caller: &Caller) -> Result<(), Error> {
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
        Step::Move(_, urls) => Some(urls.join(",")),
        _ => table(node).member(id).map(|member| member.peer_urls.join(",")),
    };
    match step {
        // An undeclared member may still be running, and then drains its clients first.
        Step::Remove(..) => remove(service, id, caller).await?,
        _ => change(service, step.op(), caller).await?,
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

/// Handles what the peer transport cannot tell a member whose table is empty, out of date, or of another history.
fn check_own_membership(node: &Node, auto: &Automatic, poll: &Poll) {
    let (cluster_id, id) = (node.identity.cluster_id, node.identity.member_id);
    let is_idle_founder = || {
        let (record, status) = (auto.dir.record(), node.published.status.load());
        record.is_founder && record.id.0 == id && status.raft.term == 0 && status.raft.last_index == 0
    };
    let end = match fate(&node.report(), poll) {
        Some(Fate::Removed) => Some(End::Removed("a declared member has applied its removal".to_owned())),
        Some(Fate::Diverged) => Some(End::Diverged("a declared member leads another history".to_owned())),
        None => (is_abandoned(cluster_id, poll) && is_idle_founder())
            .then(|| End::Removed("the other founders started another cluster".to_owned())),
    };
    if let Some(end) = end {
        node.published.ending.raise(end);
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

/// Tells the peer transport where the members of this cluster run. If several have moved, no leader can update the table
/// until they have found each other.
fn suggest_urls(node: &Node, poll: &Poll) {
    for declared in &poll.declared {
        if let Some(State::Running(peer)) = poll.reports.get(&declared.name).and_then(|report| report.state.as_ref())
            && peer.cluster_id == node.identity.cluster_id
            // The same disk may be running under another name too, as a copy.
            && poll.running().filter(|other| other.id == peer.id).count() == 1
        {
            node.peers.suggest_urls(peer.id, declared.peer_urls.clone());
        }
    }
}
