//! A member's own part of automatic membership: when to found or join a cluster, and how long to delay a repair.

use std::{fmt, time::Duration};

use proto::{
    Backoff,
    node::{DeclaredMember, Member, RunningMember, membership_report::State},
};

use super::poll::Poll;
use crate::limits;

/// The next action of a member without data.
#[derive(Clone, Debug, PartialEq)]
pub enum EmptyPlan {
    /// Found a cluster of these members, which are sorted by ID.
    Found(Vec<Member>),
    /// This peer has just founded a cluster that lists this member: start from the same initial state.
    Adopt(RunningMember),
    /// This peer's cluster lists this member: start, and receive a snapshot.
    Join(RunningMember),
    /// The cluster has removed this member's ID before the member joined: choose another ID.
    ChangeId,
    Wait(Wait),
}

/// The reason why a member without data does not start yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The member's own list does not contain its name.
    Undeclared,
    /// A cluster with a leader exists.
    ToBeAdded,
    /// This member has data, but no leader.
    NoQuorum(String),
    /// No member runs, and this one is damaged or was removed.
    UnusableData(String),
    Silent(String),
    /// This member declares other members.
    OtherList(String),
    /// All members are empty, and this member is the one that founds the cluster.
    Founder(String),
}

/// The advice of a waiting member that finds no running one. `dipperctl recover` needs a running member.
pub const NO_USABLE_DATA: &str = "If no member has usable data, restore a backup, or empty the directories of all members \
                                  to found a new cluster";

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Undeclared => write!(f, "its --name is not among the declared members"),
            Self::ToBeAdded => write!(f, "a cluster is running, and its leader has not added this member yet"),
            Self::NoQuorum(name) => write!(
                f,
                "{name} has data but no leader. If a quorum is lost for good, run `dipperctl recover`"
            ),
            Self::UnusableData(name) => write!(f, "{name} has data that it cannot start with. {NO_USABLE_DATA}"),
            Self::Silent(name) => write!(f, "{name} does not respond, and may have data"),
            Self::OtherList(name) => write!(f, "{name} declares a different list of members"),
            Self::Founder(name) => write!(f, "all members are empty, and {name} is about to found the cluster"),
        }
    }
}

/// Decides what the empty member `name`, which will take the ID `id`, does after `poll`. `earlier` is its previous poll.
pub fn plan_empty(name: &str, id: u64, poll: &Poll, earlier: &Poll) -> EmptyPlan {
    let tables = || poll.running().filter_map(|peer| Some((peer, peer.table.as_ref()?)));
    if tables().any(|(_, table)| table.removed.contains(&id)) {
        return EmptyPlan::ChangeId;
    }
    let listing = tables().filter(|(_, table)| table.member(id).is_some());
    match listing.map(|(peer, _)| peer).max_by_key(|peer| peer.applied) {
        // There is no snapshot before the first entry is committed, and that may need this member.
        Some(peer) if peer.applied == 0 => return EmptyPlan::Adopt(peer.clone()),
        Some(peer) => return EmptyPlan::Join(peer.clone()),
        None => {}
    }
    if !poll.declared.iter().any(|member| member.name == name) {
        return EmptyPlan::Wait(Wait::Undeclared);
    }
    let members = match all_empty(poll) {
        Ok(members) => members,
        Err(wait) => return EmptyPlan::Wait(wait),
    };
    // A single member decides. The reports of one poll are taken at different times, but if two polls in a row show the
    // same IDs, all members were empty at the same moment between them.
    let founder = &poll.declared[0].name;
    let is_own_report = members.iter().any(|member| member.id == id);
    if founder == name && is_own_report && all_empty(earlier).is_ok_and(|earlier| earlier == members) {
        EmptyPlan::Found(members)
    } else {
        EmptyPlan::Wait(Wait::Founder(founder.clone()))
    }
}

/// Returns the members of a new cluster if all declared members are empty and agree on the list.
fn all_empty(poll: &Poll) -> Result<Vec<Member>, Wait> {
    let is_careless = kv::mutants::is("silence-means-empty");
    if has_leader(poll) {
        return Err(Wait::ToBeAdded);
    }
    let first = |is_wanted: fn(&State) -> bool| {
        let found = poll.states().find(|(_, state)| state.is_some_and(is_wanted));
        found.map(|(member, _)| member.name.clone())
    };
    if let Some(name) = first(|state| matches!(state, State::Running(_))) {
        return Err(Wait::NoQuorum(name));
    }
    if let Some(name) = first(|state| !matches!(state, State::Empty(_))) {
        return Err(Wait::UnusableData(name));
    }
    let mut members = Vec::new();
    for (DeclaredMember { name, peer_urls }, state) in poll.states() {
        match state {
            Some(State::Empty(_)) if poll.reports[name].declared != poll.declared => {
                return Err(Wait::OtherList(name.clone()));
            }
            Some(State::Empty(id)) => members.push(Member {
                id: *id,
                peer_urls: peer_urls.clone(),
                ..Member::default()
            }),
            _ if is_careless => {}
            _ => return Err(Wait::Silent(name.clone())),
        }
    }
    members.sort_by_key(|member| member.id);
    Ok(members)
}

/// Returns whether a declared member is part of a cluster that has a leader.
pub fn has_leader(poll: &Poll) -> bool {
    poll.running().any(|peer| peer.is_healthy)
}

/// Returns whether a founder of `cluster_id` that has never had a Raft term should give that cluster up. This happens
/// if the deciding member lost its disk before all founders had started, and then founded another cluster.
pub fn is_abandoned(cluster_id: u64, poll: &Poll) -> bool {
    poll.running()
        .any(|peer| peer.is_healthy && peer.cluster_id != cluster_id)
}

/// Returns how long a damaged member waits before it sets its data aside, if it has had `repairs` recent repairs.
pub fn repair_delay(repairs: u32) -> Duration {
    let backoff = Backoff {
        min: limits::REPAIR_DELAY_MIN,
        max: limits::REPAIR_DELAY_MAX,
    };
    let retries = repairs.checked_sub(1);
    retries.map_or(Duration::ZERO, |retries| backoff.delay(retries))
}
