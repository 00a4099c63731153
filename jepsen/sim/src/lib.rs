//! A deterministic single-threaded cluster: the real `Replica` and `Store` with simulated disks, network and clocks.
//! Faults are injected throughout, and invariants are checked after every event.
//!
//! ```text
//!   seed -> swarm (faults and settings) -> events ordered by time, then by creation
//!     member      starts, crashes, and the Raft event loop            }
//!     threads     the log thread and the apply thread                 } as in node/ and driver/
//!     disk        a log in sectors, MARK, the state                   }
//!     network     delays, loss, duplication, reordering, partitions
//!     clients     closed-loop workloads, whose responses form the history
//!     watching    watchers that resume on any running member
//!     faults      the nemesis
//!     members     membership changes
//!     auto        automatic membership, for seeds from `AUTO_SEEDS`
//!     repairs     its faults: wiped and damaged disks, and changes of size
//!     restores    rolled-back disks and quorums, and the operator who recovers a lost quorum
//!     zones       data centres and leader placement, for seeds from `ZONE_SEEDS`; slow members, from `SLOW_SEEDS`;
//!                 disks that fill up, from `DISK_SEEDS`
//!     long_leases leases that outlast elections and restarts, for seeds from `LEASE_SEEDS`
//!     stalls      recurring stalls of all members and slow apply threads, for seeds from `STALL_SEEDS`
//!     judge       the 21 invariants, after every event
//!     renewals    a renewal that reaches the leader in time keeps its lease alive
//!     liveness    a healed quorum must make progress; then the final states are compared
//! ```
//! A seed determines the whole run: `jepsen sim --seed 7` replays it and prints a hash of all events. Threads, gRPC,
//! RocksDB and the kernel are covered by the real-process backend instead.

// Subtracting times cannot underflow, because simulated time is monotonic.
#![allow(clippy::unchecked_time_subtraction)]

mod auto;
mod branch;
pub mod campaign;
mod clients;
mod digests;
mod disk;
mod durable;
mod engine;
mod entries;
mod faults;
mod judge;
mod leaving;
mod liveness;
mod long_leases;
mod member;
mod members;
pub mod mutant;
mod network;
mod renewals;
mod repairs;
mod replies;
mod restores;
pub mod scenarios;
pub mod sectors;
mod stalls;
pub mod swarm;
mod threads;
mod users;
mod watching;
mod world;
mod zones;

use checkers::{
    expectations::{Expectations, SearchLimits},
    history::Record,
    rng::{Rng, mix},
    workload::{Kind, promises_of},
};
use mutant::Mutant;
pub use restores::RestoreCounts;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, time::Duration};
use swarm::Swarm;
use world::World;
pub use zones::ZoneCounts;

/// Uses mimalloc, because the C library's allocator takes 20% of a simulation's CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Maximum fault phase duration for which the linearizability search runs. The search can take exponential time on an
/// invalid history, so longer runs use only the other checkers.
const SEARCHED_MAX: Duration = Duration::from_mins(1);

/// Salts for separate random number generators. Choices drawn from these do not advance the main generator, so existing
/// regression seeds keep their behaviour.
const MEMBERS: u64 = 0x6d65_6d62;
const DISKS: u64 = 0x6675_6c6c;
const USERS: u64 = 0x7573_6572;
const TIMING: u64 = 0x7469_6d65;
const RESTORES: u64 = 0x7265_7374;

/// The regression seeds that failed with the store's default thresholds, and keep them.
const UNSHRUNK_SEEDS: &[u64] = &[
    16, 270, 291, 603, 938, 1_419, 2_225, 2_866, 4_089, 6_405, 6_944, 7_073, 1_000_046, 1_000_047, 1_000_083,
    1_001_662, 2_000_594, 2_000_959,
];

/// The first seed that runs with automatic membership.
pub const AUTO_SEEDS: u64 = 1_000_000;
/// The first seed that runs with zones instead.
pub const ZONE_SEEDS: u64 = 2_000_000;
/// The first seed that runs with slow members instead.
pub const SLOW_SEEDS: u64 = 3_000_000;
/// The first seed that runs with disks that fill up instead.
pub const DISK_SEEDS: u64 = 4_000_000;
/// The first seed that runs with long leases instead.
pub const LEASE_SEEDS: u64 = 5_000_000;
/// The first seed that runs with recurring stalls instead. All higher seeds do too.
pub const STALL_SEEDS: u64 = 6_000_000;

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    /// Duration of the fault phase. The liveness phase follows it.
    pub faulty: Duration,
    pub mutant: Mutant,
    /// Overrides the seed's configuration, for a named scenario.
    pub world: Option<fn(&mut Swarm)>,
    /// Whether to print a trace of events.
    pub prints_trace: bool,
}

impl Plan {
    /// Creates a plan with the seed's own configuration and no injected bug.
    pub fn new(seed: u64, faulty: Duration) -> Self {
        Self {
            seed,
            faulty,
            mutant: Mutant::None,
            world: None,
            prints_trace: false,
        }
    }
}

/// The result of a run.
#[derive(Debug, Default)]
pub struct RunResult {
    pub trace: u64,
    pub simulated: Duration,
    pub history: Vec<Record>,
    /// The history before each restore or forced recovery. Those may lose writes, which `history` then omits.
    pub earlier: Vec<Vec<Record>>,
    pub counts: Counts,
}

/// Statistics of one or more runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub operations: u64,
    pub unknown: u64,
    /// Requests that failed because of a missing leader, a full queue or a timeout.
    pub failed: u64,
    pub reads: u64,
    pub faults: u64,
    pub crashes: u64,
    pub elections: u64,
    pub snapshots: u64,
    pub refusals: u64,
    pub renewals: u64,
    pub expiries: u64,
    /// Number of membership changes.
    #[serde(default)]
    pub changes: u64,
    /// Number of disks that were wiped, that were rolled back, and whose data a member set aside.
    #[serde(default)]
    pub wipes: u64,
    #[serde(default)]
    pub rollbacks: u64,
    #[serde(default)]
    pub repairs: u64,
    #[serde(default)]
    pub restores: RestoreCounts,
    #[serde(default)]
    pub zones: ZoneCounts,
}

impl Counts {
    pub fn add(&mut self, other: &Self) {
        self.operations += other.operations;
        self.unknown += other.unknown;
        self.failed += other.failed;
        self.reads += other.reads;
        self.faults += other.faults;
        self.crashes += other.crashes;
        self.elections += other.elections;
        self.snapshots += other.snapshots;
        self.refusals += other.refusals;
        self.renewals += other.renewals;
        self.expiries += other.expiries;
        self.changes += other.changes;
        self.wipes += other.wipes;
        self.rollbacks += other.rollbacks;
        self.repairs += other.repairs;
        self.restores.add(&other.restores);
        self.zones.add(&other.zones);
    }
}

/// Runs a plan. Panics at the first violated invariant.
pub fn run(plan: &Plan) -> RunResult {
    let mut rng = Rng::new(plan.seed);
    let mut swarm = Swarm::of(&mut rng);
    let slow_case = plan.seed.checked_sub(SLOW_SEEDS).filter(|_| plan.world.is_none());
    let has_stalls = plan.seed >= STALL_SEEDS && plan.world.is_none();
    let has_long_leases = (LEASE_SEEDS..STALL_SEEDS).contains(&plan.seed) && plan.world.is_none();
    let has_full_disks = (DISK_SEEDS..LEASE_SEEDS).contains(&plan.seed) && plan.world.is_none();
    if has_stalls {
        swarm.prepare_for_stalls(&mut rng);
    } else if has_long_leases {
        swarm.prepare_for_long_leases(&mut rng);
    } else if has_full_disks {
        swarm.prepare_for_slow_members(&mut rng);
        // With the shorter log, a paused member needs a snapshot.
        swarm.catch_up = rng.pick(&[5, 1_000]);
        // The other runs keep their members, and a cluster version in which none discards its state.
        if !mix(plan.seed ^ DISKS).is_multiple_of(4) {
            swarm.add_spare_zones(2);
        }
    } else if slow_case.is_some() {
        swarm.prepare_for_slow_members(&mut rng);
    } else if plan.seed >= ZONE_SEEDS && plan.world.is_none() {
        swarm.spread_over_zones(&mut rng);
    } else if plan.seed >= AUTO_SEEDS && plan.world.is_none() {
        swarm.automate_membership(&mut rng);
    } else if mix(plan.seed ^ MEMBERS).is_multiple_of(3) {
        swarm.change_members();
    }
    swarm.has_guest = mix(plan.seed ^ USERS).is_multiple_of(2);
    if swarm.is_auto {
        swarm.draw_restores(&mut Rng::new(plan.seed ^ RESTORES));
    }
    match plan.world {
        Some(world) => world(&mut swarm),
        None if swarm.topology.is_some() || has_long_leases || has_stalls => {}
        None => swarm.draw_timing(&mut Rng::new(plan.seed ^ TIMING)),
    }
    // Thresholds move the engine's flushes and the pages of watches, on which a pinned seed may depend.
    if plan.world.is_none() && plan.mutant == Mutant::None && !UNSHRUNK_SEEDS.contains(&plan.seed) {
        swarm.store = swarm.store.shrunk(plan.seed);
    }
    if let Mutant::Core(name) = plan.mutant {
        kv::mutants::choose(name);
    }
    let expectations = expectations(&swarm, plan.faulty);
    let mut world = World::new(plan.seed, swarm, rng, plan.mutant, plan.prints_trace);
    world.begin_history(expectations);
    world.schedule_restores(plan.faulty);
    if has_stalls {
        world.check_stalls();
    } else if has_long_leases {
        world.check_long_leases();
    } else if has_full_disks {
        world.check_full_disks();
    } else if let Some(case) = slow_case {
        world.check_slow_members(case);
    } else {
        world.run_until(plan.faulty);
        if world.swarm.topology.is_some() {
            world.check_zones();
        }
    }
    world.live();
    ran(world)
}

/// Returns the assumptions that the checkers may make about the history.
fn expectations(swarm: &Swarm, faulty: Duration) -> Expectations {
    let mut search = SearchLimits::default();
    if faulty > SEARCHED_MAX {
        search.steps_max = 0;
    }
    let kinds: BTreeSet<Kind> = swarm.workloads.iter().copied().collect();
    Expectations {
        // The history has only one all-keys watch. The simulator itself checks that every member's events match that
        // watch.
        members: 1,
        drained: true,
        closed: true,
        shared: false,
        // Allows for two clocks that each drift by 0.05%.
        lease_early_ms: 10,
        lease_late_ms: None,
        search,
        promises: kinds.into_iter().flat_map(promises_of).collect(),
    }
}

fn ran(world: World) -> RunResult {
    let judge = &world.judge;
    let counts = Counts {
        operations: judge.operations,
        unknown: judge.unknown,
        failed: judge.failed,
        reads: judge.reads,
        faults: judge.faults,
        crashes: judge.crashes,
        elections: judge.elections,
        snapshots: judge.snapshots,
        refusals: judge.refusals,
        renewals: judge.renewals,
        expiries: judge.expiries,
        changes: judge.changes,
        wipes: judge.wipes,
        rollbacks: judge.rollbacks,
        repairs: judge.repairs,
        restores: judge.restores,
        zones: world.zones.counts,
    };
    RunResult {
        trace: world.trace(),
        simulated: world.now,
        counts,
        history: world.judge.history,
        earlier: world.epoch.earlier,
    }
}
