//! The scenario sets: combinations of workloads and faults.
//!
//! The short set has one fault of each kind and is part of every test run. The full set has 40 scenarios.

use super::{feature::Feature, scenario::Scenario};
use crate::{
    faultfs::journal::Loss,
    faults::fault::{Fault, Victims},
};
use checkers::workload::Kind;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Set {
    /// 8 scenarios, for every test run
    Short,
    /// All 40 scenarios
    Full,
    /// The lock service, authentication and mixed versions; also for every test run
    Features,
    /// A lock without fencing, which the checkers must report
    Unguarded,
}

const SHORT_SECONDS: u64 = 15;
const FEATURE_SECONDS: u64 = 8;
const FULL_SECONDS: u64 = 25;

const REGISTERS: &[Kind] = &[Kind::Register, Kind::Set];
const TXNS: &[Kind] = &[Kind::ListAppend, Kind::RwTxn];
const STORE: &[Kind] = &[Kind::KvMix, Kind::Kubernetes];
const WATCHES: &[Kind] = &[Kind::Watch, Kind::Kubernetes];
const LEASES: &[Kind] = &[Kind::Lease, Kind::GuardedLock];
const MONEY: &[Kind] = &[Kind::Bank, Kind::Payments];
const ADMIN: &[Kind] = &[Kind::Admin, Kind::KvMix];
const ALL: &[Kind] = &[
    Kind::Register,
    Kind::Bank,
    Kind::ListAppend,
    Kind::Watch,
    Kind::Payments,
    Kind::Lease,
];

/// A scenario definition: name, workloads, fault and number of members.
type Row = (&'static str, &'static [Kind], Fault, usize);

/// All scenarios. The short set runs the first 8.
const ROWS: [Row; 40] = [
    ("kill-leader-all", ALL, Fault::Kill(Victims::Leader), 3),
    ("pause-leader-money", MONEY, Fault::Pause(Victims::Leader), 3),
    ("split-leader-store", STORE, Fault::Split(Victims::Leader), 3),
    ("deaf-leader-registers", REGISTERS, Fault::Deaf(Victims::Leader), 3),
    (
        "power-loss-everybody-money",
        MONEY,
        Fault::PowerLoss(Victims::All, Loss::Torn),
        3,
    ),
    ("sync-error-store", STORE, Fault::SyncError(Victims::Any), 3),
    ("slow-disk-leader-txns", TXNS, Fault::SlowDisk(Victims::Leader, 1000), 3),
    (
        "clock-leader-leases",
        LEASES,
        Fault::ClockJump(Victims::Leader, 3600),
        3,
    ),
    ("calm-all", ALL, Fault::None, 3),
    ("calm-registers", REGISTERS, Fault::None, 3),
    ("calm-txns", TXNS, Fault::None, 3),
    ("calm-leases", LEASES, Fault::None, 3),
    ("calm-admin", ADMIN, Fault::None, 5),
    ("kill-any-registers", REGISTERS, Fault::Kill(Victims::Any), 3),
    ("kill-minority-store", STORE, Fault::Kill(Victims::Minority), 5),
    ("kill-everybody-txns", TXNS, Fault::Kill(Victims::All), 3),
    ("kill-leader-leases", LEASES, Fault::Kill(Victims::Leader), 3),
    ("kill-everybody-watches", WATCHES, Fault::Kill(Victims::All), 3),
    ("kill-leader-admin", ADMIN, Fault::Kill(Victims::Leader), 3),
    ("stop-leader-all", ALL, Fault::Stop(Victims::Leader), 3),
    ("pause-minority-watches", WATCHES, Fault::Pause(Victims::Minority), 5),
    ("pause-majority-store", STORE, Fault::Pause(Victims::Majority), 3),
    ("pause-everybody-leases", LEASES, Fault::Pause(Victims::All), 3),
    ("pause-leader-registers", REGISTERS, Fault::Pause(Victims::Leader), 3),
    ("blackhole-leader-txns", TXNS, Fault::Blackhole(Victims::Leader), 3),
    ("blackhole-any-watches", WATCHES, Fault::Blackhole(Victims::Any), 3),
    ("split-majority-money", MONEY, Fault::Split(Victims::Minority), 5),
    ("mute-leader-store", STORE, Fault::Mute(Victims::Leader), 3),
    ("one-link-registers", REGISTERS, Fault::OneLink, 3),
    ("ring-store", STORE, Fault::Ring, 5),
    ("loss-all", ALL, Fault::Loss(20), 3),
    ("latency-store", STORE, Fault::Latency(5), 3),
    (
        "clock-back-minority-leases",
        LEASES,
        Fault::ClockJump(Victims::Minority, -3600),
        3,
    ),
    (
        "slow-disk-follower-money",
        MONEY,
        Fault::SlowDisk(Victims::Follower, 1000),
        3,
    ),
    (
        "power-loss-any-store",
        STORE,
        Fault::PowerLoss(Victims::Any, Loss::All),
        3,
    ),
    (
        "power-loss-leader-txns",
        TXNS,
        Fault::PowerLoss(Victims::Leader, Loss::Torn),
        3,
    ),
    ("sync-error-leader-money", MONEY, Fault::SyncError(Victims::Leader), 3),
    ("disk-full-any-store", STORE, Fault::DiskFull(Victims::Any), 3),
    ("rot-follower-money", MONEY, Fault::Rot(Victims::Follower), 3),
    ("memory-any-registers", REGISTERS, Fault::NoMemory(Victims::Any), 3),
];

/// A lease-based lock without fencing is unsafe on any server, so the checkers must find an anomaly here.
const UNGUARDED: [Row; 1] = [("unguarded-lock", &[Kind::UnguardedLock], Fault::None, 3)];

const FEATURES: [(Row, Feature); 5] = [
    (
        ("locks-pause-any", REGISTERS, Fault::Pause(Victims::Any), 3),
        Feature::Locks,
    ),
    (
        ("locks-kill-leader", REGISTERS, Fault::Kill(Victims::Leader), 3),
        Feature::Locks,
    ),
    (
        ("locks-split-leader", REGISTERS, Fault::Split(Victims::Leader), 3),
        Feature::Locks,
    ),
    (("auth-kill-any", STORE, Fault::Kill(Victims::Any), 3), Feature::Auth),
    (
        ("mixed-kill-leader", ALL, Fault::Kill(Victims::Leader), 3),
        Feature::MixedVersions,
    ),
];

impl Set {
    pub fn scenarios(self) -> impl Iterator<Item = Scenario> {
        let plain = |rows: &[Row]| rows.iter().map(|row| (*row, Feature::None)).collect();
        let (rows, seconds): (Vec<(Row, Feature)>, u64) = match self {
            Self::Short => (plain(&ROWS[..8]), SHORT_SECONDS),
            Self::Full => (plain(&ROWS), FULL_SECONDS),
            Self::Features => (FEATURES.to_vec(), FEATURE_SECONDS),
            Self::Unguarded => (plain(&UNGUARDED), FULL_SECONDS),
        };
        rows.into_iter()
            .map(move |((name, workloads, fault, members), feature)| Scenario {
                name,
                workloads,
                fault,
                feature,
                members,
                seconds,
                must_fail: self == Self::Unguarded,
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn short_set_has_8_scenarios_and_full_set_has_40_that_cover_every_workload_expected_to_pass() {
        assert_eq!(Set::Short.scenarios().count(), 8);
        assert_eq!(
            Set::Full
                .scenarios()
                .map(|scenario| scenario.name)
                .collect::<BTreeSet<_>>()
                .len(),
            40
        );
        let asked: BTreeSet<Kind> = Set::Full
            .scenarios()
            .flat_map(|scenario| scenario.workloads)
            .copied()
            .collect();
        assert_eq!(asked, BTreeSet::from(Kind::SOUND));
    }
}
