//! The reports of the declared members, on which every decision of automatic membership is based.

use std::collections::BTreeMap;

use proto::node::{DeclaredMember, Member, MembershipReport, RunningMember, membership_report::State};

/// The result of polling the declared members.
#[derive(Clone, Debug, Default)]
pub struct Poll {
    /// The members that the polling member declares, sorted by name.
    pub declared: Vec<DeclaredMember>,
    /// The reports of the declared members that responded, by name.
    pub reports: BTreeMap<String, MembershipReport>,
}

impl Poll {
    /// Returns each declared member with its state, which is `None` if the member did not respond.
    pub(super) fn states(&self) -> impl Iterator<Item = (&DeclaredMember, Option<&State>)> {
        let state = |name| self.reports.get(name).and_then(|report| report.state.as_ref());
        self.declared.iter().map(move |member| (member, state(&member.name)))
    }

    /// Returns the running members, of any cluster.
    pub fn running(&self) -> impl Iterator<Item = &RunningMember> {
        self.states().filter_map(|(_, state)| match state {
            Some(State::Running(running)) => Some(running),
            _ => None,
        })
    }
}

/// Returns whether `member` has one of the peer URLs of `declared`.
pub fn is_at(member: &Member, declared: &DeclaredMember) -> bool {
    member.peer_urls.iter().any(|url| declared.peer_urls.contains(url))
}
