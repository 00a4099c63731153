//! Faults that hit a whole zone.

use proto::node::change_zones::Change;
use replica::Time;

use super::{Zone, zone_name};
use crate::{
    disk::CrashKind,
    swarm::{MS, S},
    world::{Event, Index, MEMBERS_MAX, World, trace_event},
};

/// A way in which a zone is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// The processes exit, and their peers notice.
    Crash,
    /// The machines lose power, and their peers only notice silence.
    PowerLoss,
    Partition,
    /// One-way partitions: the zone receives nothing, or sends nothing.
    NoInbound,
    NoOutbound,
}

impl Outage {
    pub const ALL: [Self; 5] = [
        Self::Crash,
        Self::PowerLoss,
        Self::Partition,
        Self::NoInbound,
        Self::NoOutbound,
    ];

    fn crash_kind(self) -> Option<CrashKind> {
        match self {
            Self::Crash => Some(CrashKind::Killed),
            Self::PowerLoss => Some(CrashKind::PowerLost),
            _ => None,
        }
    }
}

/// A fault or an operator's action that concerns a whole zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZoneHarm {
    Lose(Outage),
    /// Partitions the zone from one other zone.
    OneLink,
    /// Partitions the zone from all others, several times in a row.
    Flap,
    /// Slows down the disks in the most preferred zone.
    SlowDisks,
    /// Replaces the preferred zones.
    Prefer,
    /// Drains the zone, or undrains a drained zone.
    Drain,
}

impl ZoneHarm {
    pub fn all() -> Vec<Self> {
        let others = [Self::OneLink, Self::Flap, Self::SlowDisks, Self::Prefer, Self::Drain];
        Outage::ALL.map(Self::Lose).into_iter().chain(others).collect()
    }
}

impl World {
    /// Injects a fault into the zone of member `index`.
    pub fn harm_zone(&mut self, harm: ZoneHarm, index: Index, long: Time) {
        let zone = self.zone_of(index);
        self.zones.counts.faults += u64::from(!matches!(harm, ZoneHarm::Prefer | ZoneHarm::Drain));
        match harm {
            ZoneHarm::Lose(outage) => {
                if let Some(how) = outage.crash_kind() {
                    for index in self.members_in(zone) {
                        self.go_down(index, how);
                        let late = self.rng.between(Time::ZERO, 500 * MS);
                        self.after(long + late, Event::Start(index));
                    }
                }
                for (from, to) in self.links_cut_by(outage, zone) {
                    self.cut_link(from, to, Time::ZERO, long);
                }
            }
            ZoneHarm::OneLink => {
                let other = self.random_zone();
                for (from, to) in self.links_cut_by(Outage::Partition, zone) {
                    if self.zone_of(from) == other || self.zone_of(to) == other {
                        self.cut_link(from, to, Time::ZERO, long);
                    }
                }
            }
            ZoneHarm::Flap => {
                let mut begin = Time::ZERO;
                while begin < long {
                    let down = self.rng.between(100 * MS, 2 * S);
                    for (from, to) in self.links_cut_by(Outage::Partition, zone) {
                        self.cut_link(from, to, begin, down);
                    }
                    begin += down + self.rng.between(100 * MS, 2 * S);
                }
            }
            ZoneHarm::SlowDisks => {
                let best = (0..self.members()).min_by_key(|index| self.rank(*index));
                self.slow_down_disks(self.zone_of(best.unwrap_or(index)), long);
            }
            ZoneHarm::Prefer => {
                let preferred = self.random_preference();
                self.change_zones(index, preferred);
            }
            ZoneHarm::Drain => {
                let change = match self.judge.tables().last().drained_zones.first() {
                    Some(drained) if self.rng.permille(700) => Change::Undrain(drained.clone()),
                    _ => Change::Drain(zone_name(zone)),
                };
                self.change_zones(index, change);
            }
        }
    }

    pub(super) fn slow_down_disks(&mut self, zone: Zone, long: Time) {
        for index in self.members_in(zone) {
            self.nodes[index].slow_until = self.now + long;
        }
    }

    /// Loses a zone until `restore_zone` is called.
    pub(super) fn lose_zone(&mut self, zone: Zone, outage: Outage) {
        trace_event!(self, "zone {zone} is lost: {outage:?}");
        self.zones.lost = Some(zone);
        if let Some(how) = outage.crash_kind() {
            for index in self.members_in(zone) {
                self.go_down(index, how);
                self.nodes[index].is_halted = true;
            }
        }
        for (from, to) in self.links_cut_by(outage, zone) {
            self.cut[from][to] = 1;
        }
    }

    pub(super) fn restore_zone(&mut self) {
        let Some(zone) = self.zones.lost.take() else { return };
        trace_event!(self, "zone {zone} is back");
        self.cut = [[0; MEMBERS_MAX]; MEMBERS_MAX];
        for index in self.members_in(zone) {
            self.nodes[index].is_halted = false;
            self.start(index);
        }
    }

    /// Returns the sender and the receiver of each link that the outage cuts.
    fn links_cut_by(&self, outage: Outage, zone: Zone) -> Vec<(Index, Index)> {
        let mut links = Vec::new();
        for inside in self.members_in(zone) {
            for outside in (0..self.members()).filter(|index| self.zone_of(*index) != zone) {
                if matches!(outage, Outage::Partition | Outage::NoInbound) {
                    links.push((outside, inside));
                }
                if matches!(outage, Outage::Partition | Outage::NoOutbound) {
                    links.push((inside, outside));
                }
            }
        }
        links
    }
}
