//! The state of the model: the hosts with their disks and processes, the network, and the operator.

use std::{collections::BTreeMap, fmt, sync::Arc};

use proto::node::Watermark;
use replica::{MemberId, joined_later, member_ids, quorum_loss::ForceRecord};

use crate::{
    force::{Flag, Forcing, Recovery},
    ledger::{Ledger, Loss},
    log::{Entry, HOSTS_MAX, Id, Op, Table, host_of},
    reports::Observation,
    rules::Findings,
    set::Set,
};

#[derive(Clone, PartialEq, Hash)]
pub struct World {
    /// Shared between states until a step changes them.
    pub hosts: Vec<Arc<Host>>,
    /// The links that are cut. See [`link`].
    pub cut: Set,
    /// The list that the operator means every host to have.
    pub declared: List,
    pub recovery: Option<Recovery>,
    /// The wall clock, in units of `FORCE_PENDING_MAX`.
    pub clock: u8,
    pub ledger: Arc<Ledger>,
    /// The findings of the step that led to this state.
    pub findings: Findings,
    pub faults_used: u8,
    pub reorderings_used: u8,
    /// In a random walk, the number of steps since the last fault, remedy or change of a log.
    pub idle_steps: u8,
}

#[derive(Clone, Default, PartialEq, Hash)]
pub struct Host {
    pub disk: Disk,
    /// The latest volume snapshot.
    pub copy: Arc<Disk>,
    pub process: Process,
    pub memory: Memory,
    pub list: List,
    /// Whether the host is at its second address.
    pub is_moved: bool,
    pub flag: Flag,
    /// The last member ID that this host has taken.
    pub last_id: Id,
}

/// A list of declared members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct List {
    pub hosts: Set,
    /// The hosts that are declared at their second address.
    pub moved: Set,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Process {
    #[default]
    Stopped,
    Forcing(Forcing),
    /// The process serves only its report.
    Waiting,
    Running,
}

/// Everything that survives a crash.
#[derive(Clone, PartialEq, Hash)]
pub struct Disk {
    /// 0 until the member has chosen an ID.
    pub id: Id,
    pub phase: Phase,
    pub force_record: ForceRecord,
    /// The cluster's founders, which serve as its ID. Empty if the disk has no data.
    pub cluster: Set,
    pub term: u8,
    pub log: Vec<Entry>,
    /// The stored commit index. A table takes effect only once that is durable, so it is also the applied index.
    pub applied: usize,
    pub table: Table,
    pub forced_ms: u8,
    pub watermarks: BTreeMap<Id, Watermark>,
    /// The member that an unfinished `dipperctl recover` has chosen, or 0. A leader erases it.
    pub chosen: Id,
    /// The commit index when the member left the cluster, and whether it had diverged.
    pub held: (usize, bool),
    /// For the ledger only: the loss that the next term may cause, because this disk was forced.
    pub forced_as: Option<Loss>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    Normal,
    /// The member asks for its removal, because it has diverged.
    Damaged,
    Removed,
}

/// Everything that a crash erases.
#[derive(Clone, Default, PartialEq, Hash)]
pub struct Memory {
    pub commit: usize,
    /// The leader's host, which may be this one.
    pub leader: Option<usize>,
    /// As leader, the progress of the other members.
    pub progress: BTreeMap<Id, Progress>,
    pub has_caught_up: bool,
    pub fence: Option<Fence>,
    pub excused: Watermark,
    pub is_diverged: bool,
    /// A poll that has not been acted on yet.
    pub stalled: Option<Arc<Observation>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Progress {
    pub matched: usize,
    /// The barrier of the member's unfinished recovery from a rollback.
    pub barrier: Option<usize>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Fence {
    pub evidence: Watermark,
    pub witnesses: Set,
    /// The term whose leader has this fence's nonce.
    pub requested_in: u8,
    /// The term of the unanimously elected leader that this member follows.
    pub follows: Option<u8>,
}

impl Default for Disk {
    fn default() -> Self {
        Self {
            id: 0,
            phase: Phase::Normal,
            force_record: ForceRecord::None,
            cluster: Set::default(),
            term: 0,
            log: Vec::new(),
            applied: 0,
            table: Table::default(),
            forced_ms: 0,
            watermarks: BTreeMap::new(),
            chosen: 0,
            held: (0, false),
            forced_as: None,
        }
    }
}

impl Disk {
    pub fn has_data(&self) -> bool {
        !self.cluster.is_empty()
    }

    /// Returns the term of the entry at `index`, which counts from 1.
    pub fn term_at(&self, index: usize) -> Option<u8> {
        index
            .checked_sub(1)
            .map_or(Some(0), |position| Some(self.log.get(position)?.term))
    }

    /// Returns the watermark of the entry at `index`, which must exist.
    pub fn watermark_at(&self, index: usize) -> Watermark {
        Watermark {
            term: self.term.into(),
            entry_term: self.term_at(index).expect("the entry exists").into(),
            index: index as u64,
        }
    }

    /// Returns the term and the index of the last entry.
    pub fn end(&self) -> (u8, usize) {
        (self.log.last().map_or(0, |entry| entry.term), self.log.len())
    }

    /// Returns the index of the first entry of the last entry's term.
    pub fn term_start(&self) -> usize {
        self.log.partition_point(|entry| entry.term < self.end().0) + 1
    }

    /// Stores the commit index `index`, and applies the entries up to it.
    pub fn apply(&mut self, index: usize) {
        let entries = &self.log[self.applied..index];
        self.table = entries.iter().fold(self.table, |table, entry| table.after(entry.op));
        self.applied = index;
    }
}

impl Host {
    pub fn is_running(&self) -> bool {
        self.process == Process::Running
    }

    pub fn is_healthy(&self) -> bool {
        self.memory.has_caught_up && self.memory.leader.is_some()
    }

    /// Replaces the process.
    pub fn exec(&mut self, process: Process) {
        (self.process, self.memory) = (process, Memory::default());
        self.memory.commit = self.disk.applied;
        if process == Process::Running {
            self.disk.held = (0, false);
        }
    }

    pub fn take_new_id(&mut self) {
        self.last_id += HOSTS_MAX;
        self.disk.id = self.last_id;
    }

    pub fn forget_leader(&mut self) {
        self.memory.leader = None;
        self.memory.progress.clear();
    }

    /// Returns whether this member's transport accepts a connection from `peer`.
    fn accepts(&self, peer: &Self) -> bool {
        let (own, theirs) = (&self.disk, &peer.disk);
        let is_newer = || {
            let (own_id, peer_id) = (MemberId(own.id as u64), MemberId(theirs.id as u64));
            joined_later(own_id, &own.membership(), peer_id, &member_ids(&theirs.membership()))
        };
        let members = own.table.members();
        !own.table.removed.has(theirs.id) && (members.has(theirs.id) || members.is_empty() || is_newer())
    }
}

/// Returns the number of the link between two hosts.
pub fn link(a: usize, b: usize) -> usize {
    a.min(b) * HOSTS_MAX + a.max(b)
}

impl World {
    /// Returns a healthy cluster of `voters` members that host 0 leads. Every host has a volume snapshot of this state.
    pub fn new(voters: usize) -> Self {
        let ids: Set = (HOSTS_MAX..HOSTS_MAX + voters).collect();
        let declared = List {
            hosts: (0..voters).collect(),
            moved: Set::default(),
        };
        let mut ledger = Ledger::default();
        let (term, term_id, op) = (1, ledger.begin_term(1, None), Op::Empty);
        let host = |id| {
            let mut host = Host {
                list: declared,
                last_id: id,
                ..Host::default()
            };
            (host.disk.id, host.disk.cluster, host.disk.table.voters) = (id, ids, ids);
            (host.disk.term, host.disk.log, host.disk.applied) = (term, vec![Entry { term, term_id, op }], 1);
            let peers = ids.iter().filter(|peer| *peer != id);
            host.disk.watermarks = peers.map(|peer| (peer, host.disk.watermark_at(1))).collect();
            host.copy = Arc::new(host.disk.clone());
            host.exec(Process::Running);
            (host.memory.leader, host.memory.has_caught_up) = (Some(0), true);
            if host_of(id) == 0 {
                let (matched, barrier) = (1, None);
                let peers = ids.iter().skip(1);
                host.memory.progress = peers.map(|peer| (peer, Progress { matched, barrier })).collect();
            }
            Arc::new(host)
        };
        Self {
            hosts: ids.iter().map(host).collect(),
            cut: Set::default(),
            declared,
            recovery: None,
            clock: 0,
            ledger: Arc::new(ledger),
            findings: Findings::default(),
            faults_used: 0,
            reorderings_used: 0,
            idle_steps: 0,
        }
    }

    pub fn edit(&mut self, host: usize) -> &mut Host {
        Arc::make_mut(&mut self.hosts[host])
    }

    pub fn edit_ledger(&mut self) -> &mut Ledger {
        Arc::make_mut(&mut self.ledger)
    }

    pub fn hosts_where(&self, holds: impl Fn(&Host) -> bool) -> Set {
        (0..self.hosts.len()).filter(|host| holds(&self.hosts[*host])).collect()
    }

    pub fn leads(&self, host: usize) -> bool {
        self.hosts[host].memory.leader == Some(host)
    }

    /// Returns whether `peer` is a running member of the cluster of `host`, and the network connects the two.
    pub fn reaches(&self, host: usize, peer: usize) -> bool {
        let (own, theirs) = (&self.hosts[host], &self.hosts[peer]);
        theirs.is_running() && own.disk.cluster == theirs.disk.cluster && !self.cut.has(link(host, peer))
    }

    /// Returns whether the members on two different hosts exchange Raft frames.
    pub fn are_connected(&self, a: usize, b: usize) -> bool {
        let (own, theirs) = (&self.hosts[a], &self.hosts[b]);
        a != b && own.is_running() && self.reaches(a, b) && own.accepts(theirs) && theirs.accepts(own)
    }

    /// Returns the hosts of those of `members` that are connected to `host`.
    pub fn peers(&self, host: usize, members: Set) -> Set {
        let is_connected = |id: &Id| self.hosts[host_of(*id)].disk.id == *id && self.are_connected(host, host_of(*id));
        members.iter().filter(is_connected).map(host_of).collect()
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (disk, memory) = (&self.disk, &self.memory);
        write!(
            f,
            "{:?} {:?} id {} term {}",
            self.process, disk.phase, disk.id, disk.term
        )?;
        write!(f, " {:?} commit {}/{}", disk.log, memory.commit, disk.applied)?;
        write!(f, " voters {:?} leader {:?}", disk.table.voters, memory.leader)?;
        if let Some(fence) = &memory.fence {
            write!(f, " fenced by {:?}", fence.witnesses)?;
        }
        f.write_str(if memory.is_diverged { " diverged" } else { "" })
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.hosts.fmt(f)
    }
}
