//! Swarm testing: each seed draws its own mix of faults, workloads and settings, so that rare combinations occur. If
//! every fault were always enabled, the cluster would make too little progress to expose bugs that need a long sequence
//! of events.

use super::zones::{Topology, ZoneHarm};
use checkers::{rng::Rng, workload::Kind};
use kv::StoreOptions;
use replica::QueueBytes;
use std::time::Duration;

pub const US: Duration = Duration::from_micros(1);
pub const MS: Duration = Duration::from_millis(1);
pub const S: Duration = Duration::from_secs(1);

/// The default of `--election-timeout`.
const ELECTION_DEFAULT: Duration = Duration::from_millis(500);
/// Non-default (heartbeat interval, election timeout) pairs in ms. In order: etcd's defaults, Kubespray's defaults, the
/// smallest allowed ratio, a longer election timeout with the default heartbeat, and a setting for a wide-area network.
const SLOW_TIMING_FLAGS: [(u32, u32); 5] = [(100, 1_000), (250, 5_000), (400, 2_000), (30, 2_000), (300, 3_000)];

/// A kind of fault that the nemesis can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    Kill,
    PowerLoss,
    PowerLossOfAll,
    /// Drops a member's incoming traffic, outgoing traffic, or both.
    CutOff,
    OneLink,
    /// Partitions the members into two groups.
    Halves,
    /// Arranges the members in a ring, where each member can reach only its neighbours.
    Ring,
    /// Cuts the links of some members one by one, and restores them in a different order.
    Swizzle,
    Pause,
    PauseOfAll,
    SlowDisk,
    SyncFails,
    DiskFull,
    /// A bit flip or misdirected write in synced data. A quorum keeps an intact copy.
    Rot,
    ClockJump,
    MoveLeader,
    /// Members are added, promoted and removed.
    ChangeMembers,
    /// A member stays down for a long time, while the membership changes and leadership moves to a newly added member.
    Sleep,
    /// One entry takes seconds to apply, as a large delete does.
    SlowApply,
    /// A machine's disk is replaced with an empty one.
    Wipe,
    /// A running member finds damage in its data.
    Corrupt,
    /// A member's disk is replaced with an old copy.
    RollBack,
    /// The same for a quorum, while another voter still has every write.
    RollBackQuorum,
    /// The operator declares another number of members.
    Resize,
    Zone(ZoneHarm),
}

const HARMS: &[Harm] = &[
    Harm::Kill,
    Harm::Kill,
    Harm::PowerLoss,
    Harm::PowerLoss,
    Harm::PowerLossOfAll,
    Harm::CutOff,
    Harm::CutOff,
    Harm::OneLink,
    Harm::Halves,
    Harm::Ring,
    Harm::Swizzle,
    Harm::Pause,
    Harm::Pause,
    Harm::PauseOfAll,
    Harm::SlowDisk,
    Harm::SyncFails,
    Harm::DiskFull,
    Harm::Rot,
    Harm::ClockJump,
    Harm::MoveLeader,
];

#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools)] // The settings are independent.
pub struct Swarm {
    pub members: usize,
    /// Whether the members run with `--initial-cluster-state auto`.
    pub is_auto: bool,
    /// Whether so many disks may be wiped that the cluster needs an operator.
    pub may_lose_quorum: bool,
    /// Number of times that any members are restored from copies, or forced to continue alone, whatever that loses.
    pub restores: usize,
    /// Number of spare machines that can be added to the cluster during the run.
    pub newcomers: usize,
    /// `--heartbeat-interval` and `--election-timeout`.
    pub heartbeat: Duration,
    pub election: Duration,
    /// One-way network latency. Unlike `delay`, this latency is not a fault and remains after healing.
    pub latency: Duration,
    /// If set, `latency` applies only to this member's links. Otherwise it applies to all links.
    pub far_member: Option<usize>,
    /// If set, the members are in zones and run without timing flags, and `latency` is the longest delay.
    pub topology: Option<Topology>,
    /// Maximum time to apply one batch of committed entries after the faults are healed.
    pub healthy_apply: Duration,
    pub loss: u64,
    pub duplicates: u64,
    pub delay: Duration,
    pub spike: u64,
    pub sync: Duration,
    pub apply: Duration,
    /// Additional time to apply a checkpoint that starts long leases.
    pub checkpoint_apply: Duration,
    pub fault_every: Duration,
    pub harms: Vec<Harm>,
    pub clients: u32,
    /// Mean pause between a response and the client's next request.
    pub think: Duration,
    pub workloads: Vec<Kind>,
    pub flush_every: u64,
    pub catch_up: u64,
    /// Whether frames of one connection class arrive in order, as on a TCP connection.
    pub ordered: bool,
    /// Maximum clock drift of a member, in parts per million.
    pub skew_ppm: u64,
    /// Average number of storage engine writes per spontaneous flush. A value of 0 disables spontaneous flushes.
    pub engine_flush_every: u64,
    pub store: StoreOptions,
    pub queue_bytes: QueueBytes,
    /// Whether clients always use long timeouts. If false, some requests have very short timeouts.
    pub has_long_timeouts: bool,
    /// Whether authentication gets enabled, and a guest attempts forbidden writes.
    pub has_guest: bool,
}

impl Swarm {
    pub fn of(rng: &mut Rng) -> Self {
        let members = rng.pick(&[1, 2, 3, 3, 3, 3, 3, 3, 4, 5, 5]);
        let mut harms: Vec<Harm> = HARMS.iter().copied().filter(|_| rng.permille(600)).collect();
        harms.push(rng.pick(HARMS));
        let mut workloads: Vec<Kind> = Kind::SOUND.iter().copied().filter(|_| rng.permille(250)).collect();
        workloads.push(rng.pick(&Kind::SOUND));
        Self {
            members,
            is_auto: false,
            may_lose_quorum: false,
            restores: 0,
            newcomers: 0,
            heartbeat: 30 * MS,
            election: ELECTION_DEFAULT,
            latency: Duration::ZERO,
            far_member: None,
            topology: None,
            healthy_apply: 50 * US,
            loss: rng.pick(&[0, 0, 5, 30, 150]),
            duplicates: rng.pick(&[0, 5, 30, 300]),
            delay: US * rng.pick(&[200, 1_000, 5_000, 20_000]),
            spike: rng.pick(&[0, 5, 20]),
            sync: US * rng.pick(&[100, 2_000, 10_000]),
            apply: US * rng.pick(&[50, 1_000, 20_000]),
            checkpoint_apply: Duration::ZERO,
            fault_every: MS * rng.pick(&[200, 500, 1_500, 5_000]),
            harms,
            clients: 4 + rng.below(5) as u32,
            think: MS * rng.pick(&[5, 20, 60]),
            workloads,
            flush_every: rng.pick(&[5, 20, 100]),
            catch_up: rng.pick(&[3, 10, 50]),
            ordered: rng.permille(700),
            skew_ppm: rng.pick(&[0, 0, 100, 500]),
            engine_flush_every: rng.pick(&[0, 7, 50]),
            // Tiny sizes make rare code paths common, such as reading events from disk and splitting a write into
            // several batches.
            store: StoreOptions {
                event_cache_bytes: rng.pick(&[0, 1 << 10, 64 << 10, 64 << 20]),
                reference_window_bytes: rng.pick(&[0, 1 << 10, 64 << 20]),
                cached_keys: rng.pick(&[2, 16, 1 << 10]),
                growth_max: 2,
                read_buffer_bytes: 1 << 20,
                response_bytes_max: usize::MAX,
                write_bytes_max: rng.pick(&[100, 1 << 10, 64 << 20]),
                out_of_line_bytes_min: rng.pick(&[1, 1 << 20]),
                ..StoreOptions::default()
            },
            queue_bytes: QueueBytes::MAX,
            has_long_timeouts: false,
            has_guest: false,
        }
    }

    /// Enables membership changes and disables corruption faults. Corruption can stop a member permanently while the
    /// cluster still counts that member as a voter.
    pub fn change_members(&mut self) {
        self.newcomers = 3;
        self.harms.retain(|harm| *harm != Harm::Rot);
        self.harms.extend([Harm::ChangeMembers; 3]);
    }

    /// Enables automatic membership and its faults.
    pub fn automate_membership(&mut self, rng: &mut Rng) {
        (self.is_auto, self.may_lose_quorum) = (true, rng.permille(100));
        self.members = rng.pick(&[3, 3, 4, 5, 5]);
        // Keep fewer of the other faults, because adding a member needs a quorum that has been stable for 5 s.
        let kept = rng.pick(&[1, 3, 20]);
        while self.harms.len() > kept {
            self.harms.swap_remove(rng.below(self.harms.len() as u64) as usize);
        }
        for harm in [Harm::Wipe, Harm::Corrupt, Harm::RollBack, Harm::Resize] {
            self.harms.extend(std::iter::repeat_n(harm, rng.pick(&[0, 1, 1, 3])));
        }
    }

    /// Enables rollbacks of a quorum, and restores, in some of the runs that do not lose a quorum to wipes.
    pub fn draw_restores(&mut self, rng: &mut Rng) {
        if self.may_lose_quorum {
            return;
        }
        self.harms
            .extend(std::iter::repeat_n(Harm::RollBackQuorum, rng.pick(&[0, 1, 3])));
        self.restores = rng.pick(&[0, 0, 1, 1, 1, 2]);
        // A restore could lose the users whose permissions the guest tests.
        self.has_guest &= self.restores == 0;
    }

    /// Spreads the members over zones, and enables the faults of whole zones.
    pub fn spread_over_zones(&mut self, rng: &mut Rng) {
        let topology = Topology::of(rng);
        (self.members, self.latency) = (topology.zone_of.len(), topology.delay_max());
        self.topology = Some(topology);
        // Corruption can stop a member permanently, and the checks lose whole zones in addition.
        self.harms.retain(|harm| *harm != Harm::Rot && rng.permille(300));
        let of_zones = ZoneHarm::all();
        self.harms.push(Harm::Zone(rng.pick(&of_zones)));
        self.harms
            .extend(of_zones.into_iter().filter(|_| rng.permille(600)).map(Harm::Zone));
        // Placement waits for a member that has been healthy for 5 s.
        self.fault_every = MS * rng.pick(&[1_500, 5_000, 5_000, 10_000]);
        // The checks need minutes of simulated time, so a light load keeps the run short.
        (self.clients, self.think) = (3, MS * rng.pick(&[60, 200, 500]));
    }

    /// Makes the cluster fast and free of faults, so that the checks of slow members decide what is slow.
    pub fn prepare_for_slow_members(&mut self, rng: &mut Rng) {
        self.members = rng.pick(&[3, 3, 4, 5]);
        self.topology = Some(Topology::near(self.members));
        self.harms.clear();
        (self.loss, self.spike) = (0, 0);
        (self.clients, self.think) = (3, 200 * MS);
        // Snapshots would bypass a narrow link.
        self.catch_up = 1_000;
    }

    /// Adds `count` machines that can join a cluster of near members, each in a zone of its own.
    pub fn add_spare_zones(&mut self, count: usize) {
        self.newcomers = count;
        self.topology = Some(Topology::near(self.members + count));
    }

    /// Makes the cluster free of faults and cheap to run while idle, for the checks of long leases.
    pub fn prepare_for_long_leases(&mut self, rng: &mut Rng) {
        self.members = rng.pick(&[1, 3, 3, 3, 5]);
        self.harms.clear();
        self.clients = 3;
        self.think = 200 * MS;
        self.heartbeat = 200 * MS;
        self.election = S;
        self.catch_up = rng.pick(&[2, 1_000]);
        // Over minutes, a drift would exceed the checkers' tolerance.
        self.skew_ppm = 0;
    }

    /// Randomly chooses the timing flags, the network latency and the apply speed, and enables the related faults.
    pub fn draw_timing(&mut self, rng: &mut Rng) {
        if rng.permille(300) {
            let (heartbeat_ms, election_ms) = rng.pick(&SLOW_TIMING_FLAGS);
            (self.heartbeat, self.election) = (MS * heartbeat_ms, MS * election_ms);
        }
        // Raft needs a round-trip time well below the election timeout. Allow round trips of up to 1/3 of the timeout
        // (1/6 each way), although etcd recommends at most 1/10.
        let latency_max = (self.election / 6).min(300 * MS);
        self.latency = if self.election == ELECTION_DEFAULT {
            latency_max * rng.pick(&[0, 0, 0, 0, 1, 4]) / 4
        } else {
            latency_max * rng.pick(&[0, 1, 4, 4]) / 4
        };
        self.far_member = rng.permille(400).then(|| rng.below(self.members as u64) as usize);
        self.healthy_apply = US * rng.pick(&[50, 50, 20_000, 300_000]);
        if self.newcomers > 0 && self.members >= 3 && rng.permille(300) {
            // Keep only one of the previously chosen faults, because the leader rejects most membership changes unless
            // the cluster has been healthy for 5 s.
            self.harms = vec![rng.pick(&self.harms), Harm::ChangeMembers];
            self.harms.extend([Harm::Sleep; 8]);
            self.fault_every = self.fault_every.min(500 * MS);
        }
        if rng.permille(300) {
            self.harms.extend([Harm::SlowApply; 2]);
            self.workloads.insert(0, Kind::Lease);
        }
    }

    /// Scales `time`, which was chosen for the default election timeout, in proportion to this run's election timeout.
    pub fn stretched(&self, time: Duration) -> Duration {
        time * (self.election.as_millis() / ELECTION_DEFAULT.as_millis()) as u32
    }
}
