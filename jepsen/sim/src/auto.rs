//! Automatic membership in the simulator: a model of `node/auto` around the real decisions in `replica::auto`.
//!
//! A *machine* is a declared name with an address. A `Node` is one disk with one member ID, so a machine gets a new node
//! whenever it loses its disk or sets its data aside. The reports of one poll are taken at different times, and are old
//! by the time that the poller acts on them.
//!
//! This module checks that all leaders belong to one cluster. `leaving.rs` models the members that leave it.

use std::sync::Arc;

use proto::node::{
    DamagedMember, DeclaredMember, Lineage, Member, Membership, MembershipReport, RemovedMember, RunningMember,
    membership_report::State,
};
use replica::{
    Time,
    auto::{EmptyPlan, Fate, Poll, Removal, RepairClock, Step, is_removed, next_steps, plan_empty, repair_delay},
    initial_membership, mix,
};

use super::{
    disk::CrashKind,
    entries::Position,
    members::{MachineRole, Tables, voters},
    restores::DiskCopy,
    swarm::{MS, S, US},
    users::by_root,
    world::{Event, Index, Node, World, id_of, index_of, trace_event},
};

/// Interval at which a healthy follower polls.
const IDLE_POLL_EVERY: Time = S.saturating_mul(5);
/// Number of machines. Between 3 and all of them are declared.
pub const MACHINES: usize = 5;

/// What a node's disk holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    #[default]
    Empty,
    Data,
    Damaged {
        is_id_readable: bool,
    },
    /// Removed from the cluster. The member sets its data aside no earlier than `until`.
    Removed {
        until: Time,
    },
}

/// A node's part in automatic membership.
#[derive(Default)]
pub struct AutoNode {
    pub machine: usize,
    pub phase: Phase,
    /// Whether the process runs, but waits to start.
    pub is_waiting: bool,
    pub cluster_id: u64,
    /// The initial member table, if this node founded its cluster.
    pub founded: Option<Arc<Membership>>,
    /// The voters in the last table that the member adopted.
    pub voters: Vec<u64>,
    pub copies: Vec<DiskCopy>,
    /// After a rollback: the term and index that the member must exceed to be whole again.
    pub behind: Option<(u64, u64)>,
    /// The lineage that the member recorded when it left, its last committed entry, and its last entry.
    pub held: Option<(Lineage, Position, Position)>,
    /// Whether the operator has chosen this member to continue alone at its next start.
    pub is_chosen: bool,
}

#[derive(Default)]
pub struct Machine {
    pub node: Index,
    pub is_on: bool,
    /// Number of members that this machine's configuration declares.
    pub declares: usize,
    repairs: u32,
    polled_at: Time,
    clock: RepairClock,
    /// The steps that this leader has proposed in vain.
    tried: Vec<Step>,
    pub round: Option<Round>,
    /// The previous poll of the same process.
    earlier: Option<Round>,
}

/// A poll in progress.
pub struct Round {
    /// The polling process: its node and `Node::life`.
    process: (Index, u64),
    poll: Poll,
    /// A leader's member table and applied index when the poll began.
    led: Option<(Arc<Membership>, u64)>,
}

#[derive(Default)]
pub struct Auto {
    pub machines: Vec<Machine>,
    /// The number of members that the operator wants.
    pub size: usize,
    /// The ID of the cluster, once it has had a leader.
    pub cluster_id: Option<u64>,
    /// Whether a founder has lost its disk before the first election.
    pub has_lost_founder: bool,
    /// Whether the nemesis has wiped more disks than the cluster can survive.
    pub is_overwhelmed: bool,
    /// The last undeclared member that a leader tried to remove. The removal may commit after the list has grown again.
    pub removing: Option<u64>,
}

pub enum AutoEvent {
    Poll(usize),
    /// The second machine writes its report for the first.
    Sample(usize, usize),
    Decide(usize),
    /// The operator's list reaches a machine.
    Reload(usize),
    CopyAll,
    Restore,
    /// The operator runs the recovery through this machine, while the faults go on.
    Recover(usize),
}

pub fn declared(count: usize) -> Vec<DeclaredMember> {
    let member = |machine| DeclaredMember {
        name: name(machine),
        peer_urls: peer_urls(machine),
    };
    (0..count).map(member).collect()
}

pub fn peer_urls(machine: usize) -> Vec<String> {
    vec![format!("http://m{machine}")]
}

pub fn name(machine: usize) -> String {
    format!("m{machine}")
}

impl World {
    pub fn auto(&mut self) -> &mut Auto {
        self.auto.as_mut().expect("membership is automatic")
    }

    /// Creates the machines with empty disks, and starts the declared ones in any order.
    pub fn lay_out_machines(&mut self) {
        let size = self.swarm.members;
        let machine = |machine| Machine {
            is_on: machine < size,
            declares: size,
            ..Machine::default()
        };
        self.auto = Some(Auto {
            machines: (0..MACHINES).map(machine).collect(),
            size,
            ..Auto::default()
        });
        for machine in 0..MACHINES {
            let (index, late) = (self.new_disk(machine), self.rng.pick(&[10, 300, 4_000]));
            let delay = self.rng.between(US, late * MS);
            self.after(delay, Event::Start(index));
            self.after(delay + US, Event::Auto(AutoEvent::Poll(machine)));
        }
    }

    /// Gives `machine` an empty disk, and returns the new node.
    pub fn new_disk(&mut self, machine: usize) -> Index {
        let (index, mut node) = (
            self.nodes.len(),
            Node::new(MachineRole::Spare, self.mutant, &self.swarm, &mut self.rng),
        );
        node.auto.machine = machine;
        self.nodes.push(node);
        self.auto().machines[machine].node = index;
        index
    }

    /// Stops a node for good, and gives its machine an empty disk. Returns the new node.
    pub fn replace_disk(&mut self, index: Index) -> Index {
        self.go_down(index, CrashKind::Killed);
        let node = &mut self.nodes[index];
        node.is_halted = true;
        if self.swarm.restores == 0 {
            node.auto.copies.clear();
        }
        self.new_disk(self.machine_of(index))
    }

    /// Restarts a node's process in `phase`.
    pub fn restart_as(&mut self, index: Index, phase: Phase) {
        trace_event!(self, "{index} restarts as {phase:?}");
        self.go_down(index, CrashKind::Killed);
        self.nodes[index].auto.phase = phase;
        self.start(index);
    }

    /// Handles the start of a process. Returns whether it goes on to open its data.
    pub fn passes_waiting(&mut self, index: Index) -> bool {
        let Some(auto) = &self.auto else { return true };
        let node = &mut self.nodes[index].auto;
        let is_on = auto.machines[node.machine].is_on;
        node.is_waiting = is_on && node.phase != Phase::Data;
        is_on && node.phase == Phase::Data
    }

    pub fn auto_event(&mut self, event: &AutoEvent) {
        match *event {
            AutoEvent::Poll(machine) => self.begin_poll(machine),
            AutoEvent::Sample(machine, peer) => self.sample(machine, peer),
            AutoEvent::Decide(machine) => {
                self.decide(machine);
                self.after(250 * MS, Event::Auto(AutoEvent::Poll(machine)));
            }
            AutoEvent::Reload(machine) => self.reload(machine),
            AutoEvent::CopyAll => self.copy_all_disks(),
            AutoEvent::Recover(machine) => self.recover_through(machine),
            AutoEvent::Restore => self.restore(),
        }
    }

    fn begin_poll(&mut self, machine: usize) {
        let index = self.node_at(machine);
        self.maybe_copy_disk(index);
        if self.is_up(index) && self.process(index).replica.status().is_diverged {
            self.leave(index, Fate::Diverged);
        }
        if self.epoch.may_fork {
            self.leave_if_removed(index);
        }
        let now = self.now;
        let is_due = now >= self.auto().machines[machine].polled_at + IDLE_POLL_EVERY;
        let is_needed = match &self.nodes[index].process {
            Some(_) => self.is_up(index) && (is_due || self.leads(index) || !self.is_healthy(index)),
            None => self.nodes[index].auto.is_waiting,
        };
        let is_slow = self.is_faulty && self.rng.permille(100);
        let span = 2 * self.swarm.latency + if is_slow { 1_500 * MS } else { 3 * MS };
        self.after(span, Event::Auto(AutoEvent::Decide(machine)));
        if !is_needed {
            return;
        }
        let process = self.running(index).filter(|_| self.leads(index));
        let led = process.map(|process| (Arc::clone(&process.table), process.store().applied().index));
        let (process, declares) = ((index, self.nodes[index].life), self.auto().machines[machine].declares);
        let poll = Poll {
            declared: declared(declares),
            ..Poll::default()
        };
        self.auto().machines[machine].polled_at = now;
        self.auto().machines[machine].round = Some(Round { process, poll, led });
        for peer in 0..declares {
            let delay = self.rng.between(US, span - US);
            self.after(delay, Event::Auto(AutoEvent::Sample(machine, peer)));
        }
    }

    fn sample(&mut self, machine: usize, peer: usize) {
        let is_lost = self.is_faulty && self.rng.permille(self.swarm.loss);
        let is_cut = self.cut[machine][peer] > 0 || self.cut[peer][machine] > 0;
        let Some(state) = self.state_of(self.node_at(peer)).filter(|_| !is_lost && !is_cut) else {
            return;
        };
        let report = MembershipReport {
            declared: declared(self.auto().machines[peer].declares),
            state: Some(state),
            ..MembershipReport::default()
        };
        if let Some(round) = &mut self.auto().machines[machine].round {
            round.poll.reports.insert(name(peer), report);
        }
    }

    pub fn is_healthy(&self, index: Index) -> bool {
        let status = self.nodes[index]
            .process
            .as_ref()
            .map(|process| process.replica.status());
        status.is_some_and(|status| status.serving && status.leader.is_some())
    }

    fn identity(&self, index: Index) -> DamagedMember {
        let node = &self.nodes[index].auto;
        match node.phase {
            Phase::Damaged { is_id_readable: false } => DamagedMember::default(),
            _ => DamagedMember {
                cluster_id: node.cluster_id,
                id: id_of(index),
            },
        }
    }

    /// Returns what a member holds, if it is up.
    pub fn report(&self, index: Index) -> Option<RunningMember> {
        let process = self.running(index).filter(|_| self.is_up(index))?;
        let status = process.replica.status();
        Some(RunningMember {
            cluster_id: self.nodes[index].auto.cluster_id,
            id: id_of(index),
            table: Some((*process.table).clone()),
            applied: process.store().applied().index,
            is_healthy: self.is_healthy(index),
            lineage: Some(status.lineage()).filter(|lineage| !lineage.terms.is_empty()),
            is_fenced: status.is_fenced,
            ..RunningMember::default()
        })
    }

    fn state_of(&self, index: Index) -> Option<State> {
        let node = &self.nodes[index];
        match node.auto.phase {
            Phase::Data => self.report(index).map(State::Running),
            _ if !node.auto.is_waiting => None,
            Phase::Empty => Some(State::Empty(id_of(index))),
            Phase::Damaged { .. } => Some(State::Damaged(self.identity(index))),
            Phase::Removed { until } => Some(State::Removed(RemovedMember {
                is_backing_off: self.now < until,
            })),
        }
    }

    fn decide(&mut self, machine: usize) {
        let (index, now) = (self.node_at(machine), self.now);
        let process = (index, self.nodes[index].life);
        let own = &mut self.auto().machines[machine];
        let is_own = |round: &Round| round.process == process;
        let (round, earlier) = (own.round.take().filter(is_own), own.earlier.take().filter(is_own));
        let Some(round) = round else { return };
        let (name, poll, repairs) = (name(machine), &round.poll, own.repairs);
        match self.nodes[index].auto.phase {
            Phase::Empty => {
                let earlier = earlier.map_or_default(|round| round.poll);
                self.act_as_empty(index, plan_empty(&name, id_of(index), poll, &earlier));
            }
            Phase::Damaged { .. } if is_removed(&name, self.identity(index), poll) => {
                let until = now + repair_delay(repairs);
                self.nodes[index].auto.phase = Phase::Removed { until };
                self.auto().machines[machine].repairs += 1;
            }
            Phase::Removed { until } if now >= until => self.dispose_of_data(index, poll),
            Phase::Data if self.is_up(index) => self.act_as_running(index, &round),
            _ => {}
        }
        self.auto().machines[machine].earlier = Some(round);
    }

    fn act_as_empty(&mut self, index: Index, plan: EmptyPlan) {
        let (cluster_id, founders) = match plan {
            EmptyPlan::Found(members) => {
                self.count_lost_founders(&members);
                (cluster_id(&members), Some(members))
            }
            EmptyPlan::Adopt(peer) => (peer.cluster_id, peer.table.map(|table| table.members)),
            EmptyPlan::Join(peer) => (peer.cluster_id, None),
            EmptyPlan::ChangeId => {
                let renamed = self.replace_disk(index);
                return self.start(renamed);
            }
            EmptyPlan::Wait(_) => return,
        };
        trace_event!(
            self,
            "{index} starts in cluster {cluster_id:x}, founded by {founders:?}"
        );
        let node = &mut self.nodes[index].auto;
        node.cluster_id = cluster_id;
        node.founded = founders.map(|members| {
            Arc::new(Membership {
                version: proto::RESTORED_VERSION,
                ..initial_membership(cluster_id, members)
            })
        });
        node.voters = node.founded.as_deref().map_or_default(voters);
        self.restart_as(index, Phase::Data);
    }

    /// Accounts for founders that have lost their disks since they sent their reports.
    fn count_lost_founders(&mut self, founders: &[Member]) {
        let is_lost = |founder: &&Member| self.nodes[index_of(founder.id)].is_halted;
        let lost = founders.iter().filter(is_lost).count();
        self.auto().has_lost_founder |= lost > 0;
        self.auto().is_overwhelmed |= 2 * lost >= founders.len();
    }

    fn act_as_running(&mut self, index: Index, Round { poll, led, .. }: &Round) {
        let (machine, now) = (self.machine_of(index), self.now);
        let own = &mut self.auto().machines[machine];
        if let Some((table, applied)) = led {
            let stuck = own.clock.stuck(table, poll, now);
            let is_connected = |id| self.is_up(index_of(id)) && !self.is_cut(index, index_of(id));
            self.take_first(index, &next_steps((table, *applied), poll, &stuck, is_connected));
        } else {
            own.clock = RepairClock::default();
        }
        self.check_own_membership(index, poll);
    }

    /// Proposes the first of `steps` that has not failed. A step that is still due at the next poll has failed.
    fn take_first(&mut self, index: Index, steps: &[Step]) {
        let machine = self.machine_of(index);
        let tried = &mut self.auto().machines[machine].tried;
        tried.retain(|step| steps.contains(step));
        if tried.len() == steps.len() {
            tried.clear();
        }
        let Some(step) = steps.iter().find(|step| !tried.contains(step)) else {
            return tried.clear();
        };
        tried.push(step.clone());
        trace_event!(self, "{index} takes the step {step:?}");
        if let Step::Remove(id, Removal::Undeclared) = step {
            self.auto().removing = Some(*id);
        }
        self.submit_operator_command(index, by_root(step.op()));
    }

    /// Checks that a leader belongs to the only cluster that has had one. The first leader determines the founders.
    pub fn check_one_cluster(&mut self, leader: Index) {
        let Some(auto) = &mut self.auto else { return };
        let node = &self.nodes[leader].auto;
        if let Some(known) = auto.cluster_id.replace(node.cluster_id) {
            return assert_eq!(known, node.cluster_id, "member {leader} leads a second cluster");
        }
        let table = node.founded.clone().expect("the first leader is a founder");
        for founder in &table.members {
            self.nodes[index_of(founder.id)].role = MachineRole::Founder;
        }
        self.judge.branches[0].tables = Tables::of(table);
    }
}

fn cluster_id(founders: &[Member]) -> u64 {
    founders.iter().fold(0, |hash, member| mix(hash ^ member.id))
}
