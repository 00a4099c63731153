//! The simulator's core: the clock, the event queue and event dispatch.

use super::{
    auto::{Auto, AutoEvent, AutoNode, MACHINES},
    clients::Clients,
    disk::Disk,
    durable::Durable,
    engine::SimEngine,
    judge::Judge,
    member::Process,
    members::MachineRole,
    mutant::Mutant,
    restores::Epoch,
    swarm::{MS, S, Swarm, US},
    watching::Watcher,
    zones::{Slowness, ZoneEvent, Zones},
};
use bytes::Bytes;
use checkers::rng::{Rng, mix};
use proto::node::PeerFrame;
use replica::{Input, Time, log::EntryId};
use std::{
    cmp::{Ordering, Reverse},
    collections::BinaryHeap,
};

/// The number of a pending client request or probe.
pub type OpId = u64;
/// A member's position in `World::nodes`.
pub type Index = usize;

/// Maximum number of machines.
pub const MEMBERS_MAX: usize = 8;
const ID_STEP: u64 = 0x51;

/// A simulated machine: its disk and, while the member is running, its process.
#[allow(clippy::struct_excessive_bools)] // The flags are independent.
pub struct Node {
    pub role: MachineRole,
    /// Whether the member was removed and its shutdown is scheduled.
    pub is_retiring: bool,
    pub disk: Disk,
    /// An independent record of the member's durable writes, used to check recovery.
    pub durable: Durable,
    /// What was durable before each rollback of the disk.
    pub forgotten: Vec<Durable>,
    pub auto: AutoNode,
    pub process: Option<Process>,
    /// A counter that is incremented at each crash. Events that were scheduled under an older value are dropped.
    pub life: u64,
    /// Number of times that the member has been started.
    pub incarnation: u32,
    pub paused_until: Time,
    /// Events that arrived while the process was paused.
    pub parked: Vec<Event>,
    pub slow_until: Time,
    pub slowness: Option<Slowness>,
    pub full_until: Time,
    /// The time until which the apply thread is stalled on one slow entry.
    pub apply_stalls_until: Time,
    /// The time before which the member is not restarted.
    pub asleep_until: Time,
    /// Whether the next fsync fails.
    pub sync_fails: bool,
    /// Whether the member's disk was corrupted. Such a member is allowed to refuse to start.
    pub is_damaged: bool,
    /// Whether the member is permanently down, for example because it correctly refused to start.
    pub is_halted: bool,
    /// Drift of the member's clock, in parts per million.
    pub skew_ppm: i64,
    /// Amount by which the member's wall clock was set forward.
    pub wall_jump: Time,
    /// The newest revision at which the member has served a read.
    pub served: i64,
}

pub enum Event {
    Turn(Index),
    Log(Index),
    Synced(Index, u64),
    Mark(Index),
    Apply(Index),
    Installed(Index),
    Input(Index, Box<Input<OpId>>),
    Resume(Index),
    Frame {
        from: Index,
        to: Index,
        frame: Box<PeerFrame>,
    },
    Snapshot {
        from: Index,
        to: Index,
        at: EntryId,
        image: SimEngine,
        message: Bytes,
    },
    Client(u32),
    Watch(usize),
    Guest,
    Auto(AutoEvent),
    Zone(ZoneEvent),
    Fault,
    Start(Index),
    Retire(Index),
    Cut(Index, Index, bool),
}

struct Scheduled {
    at: Time,
    made: u64,
    life: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.made == other.made
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.at, self.made).cmp(&(other.at, other.made))
    }
}

pub struct World {
    pub rng: Rng,
    pub swarm: Swarm,
    pub mutant: Mutant,
    pub now: Time,
    queue: BinaryHeap<Reverse<Scheduled>>,
    made: u64,
    pub nodes: Vec<Node>,
    /// The machines, if membership is automatic. Otherwise each node is a machine.
    pub auto: Option<Auto>,
    pub epoch: Epoch,
    pub zones: Zones,
    /// Number of active cuts on each link, indexed by the sender's and the receiver's machine.
    pub cut: [[u32; MEMBERS_MAX]; MEMBERS_MAX],
    /// Arrival time of the last frame, indexed by sender, receiver and connection class.
    pub delivered: [[[Time; 2]; MEMBERS_MAX]; MEMBERS_MAX],
    pub is_faulty: bool,
    pub clients: Clients,
    pub watchers: Vec<Watcher>,
    /// Number of auth setup steps that have been applied.
    pub auth_steps_applied: usize,
    pub judge: Judge,
    trace: u64,
    pub prints_trace: bool,
}

macro_rules! trace_event {
    ($world:expr, $($text:tt)*) => {
        if $world.prints_trace { println!("{:>12.6} {}", $world.now.as_secs_f64(), format!($($text)*)); }
    };
}
pub(super) use trace_event;

pub fn id_of(index: Index) -> u64 {
    // The IDs differ from the indexes, so that code that confuses the two fails.
    ID_STEP * (index as u64 + 1)
}

pub fn index_of(id: u64) -> Index {
    assert!(id.is_multiple_of(ID_STEP), "{id:x} is not a member's id");
    (id / ID_STEP - 1) as Index
}

impl World {
    pub fn new(seed: u64, swarm: Swarm, mut rng: Rng, mutant: Mutant, prints_trace: bool) -> Self {
        let founders = std::iter::repeat_n(MachineRole::Founder, if swarm.is_auto { 0 } else { swarm.members });
        let nodes = founders
            .chain(std::iter::repeat_n(MachineRole::Spare, swarm.newcomers))
            .map(|role| Node::new(role, mutant, &swarm, &mut rng))
            .collect();
        let clients = Clients::new(&swarm, &mut rng);
        let members = swarm.members;
        let mut world = Self {
            rng,
            swarm,
            mutant,
            now: Time::ZERO,
            queue: BinaryHeap::new(),
            made: 0,
            nodes,
            auto: None,
            epoch: Epoch::default(),
            zones: Zones::default(),
            cut: Default::default(),
            delivered: Default::default(),
            is_faulty: true,
            clients,
            watchers: Vec::new(),
            auth_steps_applied: 0,
            judge: Judge::new(members),
            trace: seed,
            prints_trace,
        };
        trace_event!(world, "{:?}", world.swarm);
        for index in 0..world.members() {
            world.start(index);
        }
        if world.swarm.is_auto {
            world.lay_out_machines();
        }
        if world.swarm.topology.is_some() {
            world.after(S, Event::Zone(ZoneEvent::SetUp));
        }
        for client in 0..world.swarm.clients {
            let delay = world.rng.between(S / 4, S);
            world.after(delay, Event::Client(client));
        }
        world.after(S, Event::Fault);
        if world.swarm.has_guest {
            world.after(S, Event::Guest);
        }
        world
    }

    pub fn members(&self) -> usize {
        self.nodes.len()
    }

    pub fn machines(&self) -> usize {
        if self.auto.is_some() {
            MACHINES
        } else {
            self.nodes.len()
        }
    }

    /// Returns the node that is on `machine` now.
    pub fn node_at(&self, machine: usize) -> Index {
        self.auto.as_ref().map_or(machine, |auto| auto.machines[machine].node)
    }

    pub fn machine_of(&self, index: Index) -> usize {
        if self.auto.is_some() {
            self.nodes[index].auto.machine
        } else {
            index
        }
    }

    pub fn random_node(&mut self) -> Index {
        let machine = self.rng.below(self.machines() as u64) as usize;
        self.node_at(machine)
    }

    /// Returns whether the network drops the traffic from one node to another.
    pub fn is_cut(&self, from: Index, to: Index) -> bool {
        self.cut[self.machine_of(from)][self.machine_of(to)] > 0
    }

    /// Returns the hash of all events so far.
    pub fn trace(&self) -> u64 {
        self.trace
    }

    pub fn after(&mut self, delay: Time, event: Event) {
        self.schedule(delay, u64::MAX, event);
    }

    /// Schedules an event for a member's current process. The event is dropped if that process crashes first.
    pub fn for_node(&mut self, index: Index, delay: Time, event: Event) {
        let life = self.nodes[index].life;
        self.schedule(delay, life, event);
    }

    fn schedule(&mut self, delay: Time, life: u64, event: Event) {
        self.made += 1;
        self.queue.push(Reverse(Scheduled {
            at: self.now + delay,
            made: self.made,
            life,
            event,
        }));
    }

    pub fn run_until(&mut self, end: Time) {
        while self.queue.peek().is_some_and(|Reverse(next)| next.at <= end) {
            let Some(Reverse(Scheduled { at, made, life, event })) = self.queue.pop() else {
                break;
            };
            self.now = at;
            self.note(at.as_micros() as u64 ^ made.rotate_left(40));
            self.dispatch(life, event);
        }
        self.now = end;
    }

    pub fn note(&mut self, value: u64) {
        self.trace = mix(self.trace ^ value);
    }

    fn dispatch(&mut self, life: u64, event: Event) {
        if let Some(index) = event.process() {
            let node = &mut self.nodes[index];
            if node.life != life || node.process.is_none() {
                return;
            }
            if node.paused_until > self.now {
                node.parked.push(event);
                return;
            }
        }
        match event {
            Event::Turn(index) => self.turn(index),
            Event::Log(index) => self.log(index),
            Event::Synced(index, number) => self.synced(index, number),
            Event::Mark(index) => self.mark(index),
            Event::Apply(index) => self.apply(index),
            Event::Installed(index) => self.installed(index),
            Event::Input(index, input) => self.push(index, *input),
            Event::Resume(index) => self.resume(index),
            Event::Frame { from, to, frame } => self.frame_arrives(from, to, *frame),
            Event::Snapshot {
                from,
                to,
                at,
                image,
                message,
            } => self.snapshot_arrives((from, to), at, image, message),
            Event::Client(client) => self.client(client),
            Event::Watch(watcher) => self.watch(watcher),
            Event::Guest => self.guest(),
            Event::Auto(event) => self.auto_event(&event),
            Event::Zone(event) => self.zone_event(&event),
            Event::Fault => self.fault(),
            Event::Start(index) => self.start(index),
            Event::Retire(index) => self.retire(index),
            Event::Cut(..) if !self.is_faulty => {}
            Event::Cut(from, to, is_cut) => {
                let cuts = &mut self.cut[from][to];
                *cuts = if is_cut { *cuts + 1 } else { cuts.saturating_sub(1) };
            }
        }
    }

    /// If the member's pause is over, replays the events that arrived during the pause, in order.
    pub fn resume(&mut self, index: Index) {
        if self.nodes[index].paused_until > self.now {
            return;
        }
        for event in std::mem::take(&mut self.nodes[index].parked) {
            self.for_node(index, Time::ZERO, event);
        }
    }

    pub fn process(&mut self, index: Index) -> &mut Process {
        self.nodes[index].process.as_mut().expect("the member is running")
    }

    /// Adds an input to the Raft thread's inbox.
    pub fn push(&mut self, index: Index, input: Input<OpId>) {
        let delay = if self.rng.permille(100) {
            self.rng.between(US, 3 * MS)
        } else {
            self.rng.between(US, 60 * US)
        };
        let process = self.process(index);
        process.inbox.push(input);
        if !process.turn_is_due {
            process.turn_is_due = true;
            self.for_node(index, delay, Event::Turn(index));
        }
    }

    /// Returns the time on a member's own clock.
    pub fn local(&self, index: Index) -> Time {
        let node = &self.nodes[index];
        let born = node.process.as_ref().map_or(self.now, |process| process.born);
        let jump = match self.mutant {
            Mutant::LeaseByWallClock => node.wall_jump,
            _ => Time::ZERO,
        };
        let since = (self.now - born).as_nanos() as i64;
        Time::from_nanos((since + since / 1_000_000 * node.skew_ppm) as u64) + jump
    }

    /// Returns whether the member is running and not paused.
    pub fn is_up(&self, index: Index) -> bool {
        let node = &self.nodes[index];
        node.process.is_some() && node.paused_until <= self.now
    }
}

impl Event {
    /// Returns the member in whose process the event happens.
    fn process(&self) -> Option<Index> {
        match self {
            Self::Turn(index)
            | Self::Log(index)
            | Self::Synced(index, _)
            | Self::Mark(index)
            | Self::Apply(index)
            | Self::Installed(index)
            | Self::Zone(ZoneEvent::PingTimer(index))
            | Self::Input(index, _) => Some(*index),
            _ => None,
        }
    }
}

impl Node {
    pub fn new(role: MachineRole, mutant: Mutant, swarm: &Swarm, rng: &mut Rng) -> Self {
        Self {
            role,
            is_retiring: false,
            disk: Disk::new(mutant, SimEngine::new(swarm.engine_flush_every, rng.number())),
            durable: Durable::default(),
            forgotten: Vec::new(),
            auto: AutoNode::default(),
            process: None,
            life: 0,
            incarnation: 0,
            paused_until: Time::ZERO,
            parked: Vec::new(),
            slow_until: Time::ZERO,
            slowness: None,
            full_until: Time::ZERO,
            apply_stalls_until: Time::ZERO,
            asleep_until: Time::ZERO,
            sync_fails: false,
            is_damaged: false,
            is_halted: false,
            skew_ppm: rng.below(2 * swarm.skew_ppm + 1) as i64 - swarm.skew_ppm as i64,
            wall_jump: Time::ZERO,
            served: 0,
        }
    }
}
