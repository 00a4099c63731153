//! Converts the model's compact state to the arguments of the real decision functions.

use std::sync::Arc;

use proto::node::{
    DamagedMember, DeclaredMember, Lineage, Member, Membership, MembershipReport, RemovedMember, RunningMember,
    TermStart, membership_report::State,
};
use replica::auto::Poll;

use crate::{
    log::{HOSTS_MAX, host_of},
    world::{Disk, Host, List, Phase, Process, World, link},
};

pub const NAMES: [&str; HOSTS_MAX] = ["m0", "m1", "m2", "m3", "m4"];
const SECOND_ADDRESSES: [&str; HOSTS_MAX] = ["n0", "n1", "n2", "n3", "n4"];

fn urls(host: usize, is_moved: bool) -> Vec<String> {
    vec![if is_moved { SECOND_ADDRESSES } else { NAMES }[host].to_owned()]
}

pub fn is_second_address(urls: &[String]) -> bool {
    SECOND_ADDRESSES.contains(&urls[0].as_str())
}

/// The state of a polling member before its poll, and that of each host that responded.
#[derive(Clone, PartialEq, Hash)]
pub struct Observation {
    pub own: Arc<Host>,
    pub responses: Vec<Option<Arc<Host>>>,
}

impl World {
    /// Polls the members that `host` declares.
    pub fn observe(&self, host: usize) -> Observation {
        let own = Arc::clone(&self.hosts[host]);
        let response = |(number, peer): (usize, &Arc<Host>)| {
            let is_addressed = own.list.hosts.has(number) && own.list.moved.has(number) == peer.is_moved;
            let is_listening = matches!(peer.process, Process::Waiting | Process::Running);
            (is_addressed && is_listening && !self.cut.has(link(host, number))).then(|| Arc::clone(peer))
        };
        let responses = self.hosts.iter().enumerate().map(response).collect();
        Observation { own, responses }
    }
}

impl Observation {
    pub fn poll(&self) -> Poll {
        let responses = NAMES.iter().zip(&self.responses);
        let reports = responses.filter_map(|(name, host)| Some(((*name).to_owned(), host.as_ref()?.report())));
        Poll {
            declared: self.own.list.declared(),
            reports: reports.collect(),
        }
    }
}

impl List {
    fn declared(self) -> Vec<DeclaredMember> {
        let member = |host: usize| DeclaredMember {
            name: NAMES[host].to_owned(),
            peer_urls: urls(host, self.moved.has(host)),
        };
        self.hosts.iter().map(member).collect()
    }
}

impl Host {
    fn report(&self) -> MembershipReport {
        let state = match self.disk.phase {
            _ if self.is_running() => State::Running(self.running_member()),
            Phase::Normal => State::Empty(self.disk.id as u64),
            Phase::Damaged => State::Damaged(self.disk.identity()),
            Phase::Removed => State::Removed(RemovedMember::default()),
        };
        MembershipReport {
            declared: self.list.declared(),
            state: Some(state),
            ..MembershipReport::default()
        }
    }

    pub fn running_member(&self) -> RunningMember {
        RunningMember {
            cluster_id: self.disk.cluster.0,
            id: self.disk.id as u64,
            table: Some(self.disk.membership()),
            applied: self.disk.applied as u64,
            is_healthy: self.is_healthy(),
            lineage: Some(self.lineage()),
            is_fenced: self.memory.fence.is_some(),
            chosen: self.disk.chosen as u64,
            ..RunningMember::default()
        }
    }

    pub fn lineage(&self) -> Lineage {
        let mut lineage = Lineage::ending_at(0, 0);
        for (index, entry) in (1..).zip(&self.disk.log) {
            let (term, id) = (entry.term.into(), entry.term_id.into());
            if term != lineage.last_term().term {
                lineage.begin_term(TermStart { term, index, id });
            }
        }
        Lineage {
            last_index: self.disk.log.len() as u64,
            committed: self.memory.commit as u64,
            forced_ms: self.disk.forced_ms.into(),
            ..lineage
        }
    }
}

impl Disk {
    pub fn identity(&self) -> DamagedMember {
        DamagedMember {
            cluster_id: self.cluster.0,
            id: self.id as u64,
        }
    }

    pub fn membership(&self) -> Membership {
        let table = &self.table;
        let member = |id: usize| Member {
            id: id as u64,
            peer_urls: urls(host_of(id), table.moved.has(id)),
            is_learner: table.learners.has(id),
            is_dismissed: table.dismissed.has(id),
            ..Member::default()
        };
        Membership {
            cluster_id: self.cluster.0,
            members: table.members().iter().map(member).collect(),
            removed: table.removed.iter().map(|id| id as u64).collect(),
            ..Membership::default()
        }
    }
}
