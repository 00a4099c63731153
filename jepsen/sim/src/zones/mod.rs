//! Zones in the simulator: members in several data centres, timing derived from round trips, and leader placement.
//!
//! ```text
//!   links       the layout, the delays between zones, and the pings that measure them
//!   operator    labels, preferred zones and drains
//!   faults      faults that hit a whole zone
//!   checks      after the faults: placement, quiet periods, the loss of the leader's zone, and drains
//!   unreliable  after the faults: a preferred zone that keeps failing
//!   slow        instead of the faults: members that are slow but alive
//! ```

mod checks;
mod faults;
mod full_disks;
mod links;
mod operator;
mod slow;
mod unreliable;

use proto::node::Membership;
use replica::Time;
use serde::{Deserialize, Serialize};

pub use faults::{Outage, ZoneHarm};
pub use links::Topology;
pub use slow::Slowness;

use super::world::{Index, MEMBERS_MAX, World};

/// A zone's position in the `Topology`.
pub type Zone = usize;

/// The state of a run with zones.
#[derive(Default)]
pub struct Zones {
    pub counts: ZoneCounts,
    /// The zone that the checks keep lost, if any.
    lost: Option<Zone>,
    /// Whether the operator has labelled all members and set the first preferred zones.
    is_set_up: bool,
    /// The time until which each narrow link is busy, by sender and receiver.
    busy_until: [[Time; MEMBERS_MAX]; MEMBERS_MAX],
}

/// The placement counters of one process, as of its last step.
#[derive(Default)]
pub struct Placements {
    transfers: u64,
    failures: u64,
    /// The failures since the preferred or drained zones last changed, which determine the backoff.
    recent_failures: u64,
}

pub enum ZoneEvent {
    /// The operator takes the next step in setting up the zones.
    SetUp,
    /// A member pings its peers.
    PingTimer(Index),
    Ping(Ping),
    Pong(Ping),
}

#[derive(Clone, Copy)]
pub struct Ping {
    /// The sending process: its node and `Node::life`.
    from: (Index, u64),
    to: Index,
    sent: Time,
}

/// How often each situation occurred in runs with zones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneCounts {
    /// Faults that hit a whole zone during the fault phase.
    pub faults: u64,
    /// Applied changes of the preferred or drained zones.
    pub changes: u64,
    /// Leadership transfers that placement started, and the failures that the members observed.
    pub transfers: u64,
    pub failures: u64,
    /// Number of times that a check had to wait for leadership to move to a better zone.
    pub moves: u64,
    /// Number of times that leadership settled while a zone was lost.
    pub settled_without_zone: u64,
    /// Quiet periods with a delay of at least 100 ms one way.
    pub far_quiet_periods: u64,
    /// Losses of the leader's zone, and the terms that they took in total.
    pub failovers: u64,
    pub failover_terms: u64,
    /// Drains of the leader's zone.
    pub drains: u64,
    /// Periods in which the preferred zone kept failing, or had slow disks.
    pub flapping_periods: u64,
    pub slow_disk_periods: u64,
    /// Number of times that a check found a member paused for lack of disk space.
    #[serde(default)]
    pub pauses: u64,
    /// Number of states that paused members have discarded, and of membership changes beside a paused member.
    #[serde(default)]
    pub discards: u64,
    #[serde(default)]
    pub changes_while_paused: u64,
}

impl ZoneCounts {
    pub fn add(&mut self, other: &Self) {
        self.faults += other.faults;
        self.changes += other.changes;
        self.transfers += other.transfers;
        self.failures += other.failures;
        self.moves += other.moves;
        self.settled_without_zone += other.settled_without_zone;
        self.far_quiet_periods += other.far_quiet_periods;
        self.failovers += other.failovers;
        self.failover_terms += other.failover_terms;
        self.drains += other.drains;
        self.flapping_periods += other.flapping_periods;
        self.slow_disk_periods += other.slow_disk_periods;
        self.pauses += other.pauses;
        self.discards += other.discards;
        self.changes_while_paused += other.changes_while_paused;
    }
}

impl World {
    pub fn zone_event(&mut self, event: &ZoneEvent) {
        match *event {
            ZoneEvent::SetUp => self.set_up_zones(),
            ZoneEvent::PingTimer(index) => self.ping_peers(index),
            ZoneEvent::Ping(ping) => self.ping_arrives(ping),
            ZoneEvent::Pong(ping) => self.pong_arrives(ping),
        }
    }

    /// Adds the placement transfers and failures of a member's last step to the counts. `adopted` is the member table
    /// that the member adopted in that step.
    pub fn count_placements(&mut self, index: Index, adopted: Option<&Membership>) {
        let process = self.process(index);
        let (status, own) = (process.replica.status(), &mut process.placements);
        if adopted.is_some_and(|table| zones_differ(table, &process.table)) {
            own.recent_failures = 0;
        }
        let transfers = status.placement_transfers - own.transfers;
        let failures = status.placement_failures - own.failures;
        own.transfers += transfers;
        own.failures += failures;
        own.recent_failures += failures;
        self.zones.counts.transfers += transfers;
        self.zones.counts.failures += failures;
    }

    fn topology(&self) -> &Topology {
        self.swarm.topology.as_ref().expect("the run has zones")
    }

    fn zone_of(&self, index: Index) -> Zone {
        self.topology().zone_of[index]
    }

    fn members_in(&self, zone: Zone) -> Vec<Index> {
        let all = 0..self.members();
        all.filter(|index| self.zone_of(*index) == zone).collect()
    }

    fn random_zone(&mut self) -> Zone {
        let zones = self.topology().zones();
        self.rng.below(zones as u64) as Zone
    }

    /// Returns whether the members outside `zone` are a quorum.
    fn survives_loss_of(&self, zone: Zone) -> bool {
        2 * self.members_in(zone).len() < self.members()
    }
}

fn zones_differ(a: &Membership, b: &Membership) -> bool {
    a.preferred_zones != b.preferred_zones || a.drained_zones != b.drained_zones
}

fn zone_name(zone: Zone) -> String {
    format!("z{zone}")
}
