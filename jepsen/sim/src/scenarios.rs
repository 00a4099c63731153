//! Named scenarios: configurations that random seeds rarely produce, each for one row of CATALOGUE.md.
//!
//! | scenario | what must happen |
//! |---|---|
//! | calm | no faults, and the checkers report no false positives |
//! | unguarded-lock | the checkers detect lost updates under a lock without fencing |
//! | guarded-lock | the same lock with fencing loses nothing |
//! | moving-leader | leadership moves all the time, and no request fails |
//! | single-member | one member, power lost again and again (etcd #14370) |
//! | snapshot-and-watch | followers that are cut off until they need a snapshot, watchers on them (etcd #15271) |
//! | compaction-and-watch | watches that begin where a compaction ends (etcd #18089, #19179) |
//! | paused-leader | leaders that are paused while others write (etcd #20418) |
//! | compacted-range | ranges at old revisions in transactions while they are compacted (etcd #18667) |
//! | ring | 5 members, each connected only to its neighbours |
//! | rot | logs are corrupted while their members are down |
//! | renewals | leases renewed over changes of leaders and full disks (etcd #15247) |
//! | small-queues | every Raft queue is full after a few writes, as with large values and a small memory budget |

use crate::{
    Plan,
    campaign::{Verdict, run_and_check},
    mutant::Mutant,
    swarm::{Harm, MS, Swarm, US},
};
use checkers::workload::Kind;
use clap::Args;
use std::{process::ExitCode, time::Duration};

/// Arguments of `jepsen scenarios`.
#[derive(Args)]
pub struct Scenarios {
    /// Number of seeds per scenario.
    #[arg(long, default_value_t = 20)]
    seeds: u64,
    /// Run only the scenario with this name.
    #[arg(long)]
    only: Option<String>,
}

/// The expected result of a scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// No seed violates an invariant.
    Sound,
    /// Like `Sound`, and no request fails or has an unknown outcome.
    Flawless,
    /// At least one seed must report the anomaly named by the first field, which proves that the checkers can detect
    /// it. The second field names a tolerated anomaly: the same flaw, but without data loss. Any other anomaly fails
    /// the scenario.
    Anomaly(&'static str, &'static str),
}

/// A named simulator configuration and its expected result.
pub struct Scenario {
    pub name: &'static str,
    pub shows: Expected,
    pub world: fn(&mut Swarm),
}

/// Duration of a scenario's fault phase.
pub const FAULTY: Duration = Duration::from_secs(20);

/// All named scenarios.
pub const ALL: &[Scenario] = &[
    Scenario {
        name: "calm",
        shows: Expected::Flawless,
        world: |swarm| {
            calm(swarm);
            swarm.workloads.retain(|kind| *kind != Kind::Admin);
            swarm.workloads.push(Kind::KvMix);
        },
    },
    Scenario {
        name: "unguarded-lock",
        shows: Expected::Anomaly("a lock lost what it guards", "write without the lock"),
        world: |swarm| {
            calm(swarm);
            swarm.workloads = vec![Kind::UnguardedLock];
        },
    },
    Scenario {
        name: "guarded-lock",
        shows: Expected::Sound,
        world: |swarm| {
            calm(swarm);
            swarm.workloads = vec![Kind::GuardedLock];
        },
    },
    Scenario {
        name: "moving-leader",
        shows: Expected::Flawless,
        world: |swarm| {
            calm(swarm);
            swarm.members = 3;
            swarm.harms = vec![Harm::MoveLeader];
            swarm.fault_every = 400 * MS;
            swarm.workloads = vec![Kind::Register, Kind::KvMix, Kind::Bank];
        },
    },
    Scenario {
        name: "single-member",
        shows: Expected::Sound,
        world: |swarm| {
            swarm.members = 1;
            swarm.harms = vec![Harm::PowerLoss, Harm::SyncFails, Harm::DiskFull];
        },
    },
    Scenario {
        name: "snapshot-and-watch",
        shows: Expected::Sound,
        world: |swarm| {
            swarm.members = 3;
            swarm.harms = vec![Harm::CutOff, Harm::Pause];
            (swarm.catch_up, swarm.flush_every) = (3, 5);
            swarm.workloads = vec![Kind::Watch, Kind::Kubernetes];
        },
    },
    Scenario {
        name: "compaction-and-watch",
        shows: Expected::Sound,
        world: |swarm| {
            swarm.harms = vec![Harm::Kill, Harm::PowerLossOfAll];
            swarm.workloads = vec![Kind::Watch, Kind::Admin];
        },
    },
    Scenario {
        name: "paused-leader",
        shows: Expected::Sound,
        world: |swarm| {
            swarm.members = 3;
            swarm.harms = vec![Harm::Pause];
            swarm.fault_every = 800 * MS;
            swarm.workloads = vec![Kind::Register, Kind::Set];
        },
    },
    Scenario {
        name: "compacted-range",
        shows: Expected::Sound,
        world: |swarm| {
            swarm.harms = vec![Harm::Kill, Harm::MoveLeader];
            swarm.workloads = vec![Kind::KvMix, Kind::Admin];
        },
    },
    Scenario {
        name: "ring",
        shows: Expected::Sound,
        world: |swarm| {
            swarm.members = 5;
            swarm.harms = vec![Harm::Ring, Harm::Halves, Harm::OneLink];
        },
    },
    Scenario {
        name: "rot",
        shows: Expected::Sound,
        world: |swarm| {
            // Keep the cluster at 5 members, because the number of members that may be corrupted is computed from the
            // initial cluster size.
            (swarm.members, swarm.newcomers) = (5, 0);
            swarm.harms = vec![Harm::Rot, Harm::PowerLoss, Harm::SyncFails];
        },
    },
    Scenario {
        name: "renewals",
        shows: Expected::Sound,
        world: |swarm| {
            swarm.members = 3;
            swarm.harms = vec![
                Harm::SlowDisk,
                Harm::Pause,
                Harm::MoveLeader,
                Harm::DiskFull,
                Harm::ClockJump,
            ];
            swarm.workloads = vec![Kind::Lease];
        },
    },
    Scenario {
        name: "small-queues",
        shows: Expected::Sound,
        world: |swarm| {
            swarm.queue_bytes = replica::QueueBytes::for_requests(1 << 10);
            swarm.harms.push(Harm::SlowApply);
        },
    },
];

/// Configures a reliable network, a fast disk and no faults.
fn calm(swarm: &mut Swarm) {
    swarm.harms = Vec::new();
    (swarm.loss, swarm.duplicates, swarm.spike) = (0, 0, 0);
    (swarm.delay, swarm.sync, swarm.apply) = (US * 1000, MS * 2, MS);
    swarm.ordered = true;
    swarm.has_long_timeouts = true;
}

impl Scenario {
    /// Runs the scenario with one seed.
    pub fn run(&self, seed: u64) -> Verdict {
        run_and_check(&Plan {
            seed,
            faulty: FAULTY,
            mutant: Mutant::None,
            world: Some(self.world),
            prints_trace: false,
        })
    }

    /// Runs `seeds` seeds and checks them against the expected result.
    pub fn check(&self, seeds: u64) -> Result<String, String> {
        let verdicts: Vec<(u64, Verdict)> = (0..seeds).map(|seed| (seed, self.run(seed))).collect();
        if let Expected::Anomaly(name, harmless) = self.shows {
            let found = verdicts
                .iter()
                .filter_map(|(seed, verdict)| Some((seed, verdict.as_ref().err()?)));
            let seen = found.clone().filter(|(_, why)| why.contains(name)).count();
            let mut others = found.filter(|(_, why)| !why.contains(name) && !why.contains(harmless));
            let others = others.next();
            return match others {
                Some((seed, why)) => Err(format!("seed {seed}: {why}")),
                _ if seen == 0 => Err(format!("the expected anomaly is in none of {seeds} seeds")),
                _ => Ok(format!("seen in {seen} of {seeds} seeds")),
            };
        }
        let (mut operations, mut elections) = (0, 0);
        for (seed, verdict) in verdicts {
            let ran = verdict.map_err(|why| format!("seed {seed}: {why}"))?;
            operations += ran.counts.operations;
            elections += ran.counts.elections;
            let doubts = ran.counts.unknown + ran.counts.failed;
            if self.shows == Expected::Flawless && doubts > 0 {
                return Err(format!("seed {seed}: {doubts} requests failed"));
            }
        }
        Ok(format!("{operations} operations, {elections} elections"))
    }
}

impl Scenarios {
    /// Runs the selected scenarios and prints one line for each.
    pub fn run(&self) -> ExitCode {
        let mut all_well = true;
        for scenario in ALL {
            if self.only.as_deref().is_some_and(|only| only != scenario.name) {
                continue;
            }
            match scenario.check(self.seeds) {
                Ok(what) => println!("{}: ok, {what}", scenario.name),
                Err(why) => {
                    all_well = false;
                    println!("{}: FAILED, {why}", scenario.name);
                }
            }
        }
        if all_well { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}
