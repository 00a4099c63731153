//! One run: starts a cluster and its load, injects a fault repeatedly, heals, and returns the history.
//!
//! ```text
//!   |- calm -|- fault -|- calm -|- fault -|- calm -|- drain, heal, last requests, hashes
//! ```
//! The run also fails if it has too few operations, a fault has no effect, a member exits unexpectedly, or the cluster
//! does not recover. `checkers` validates the history.

use std::{
    thread,
    time::{Duration, Instant},
};

use super::feature::{Exercise, Feature};
use crate::{
    clients::load::{Counts, Load},
    cluster::{Cluster, member::System},
    faultfs::FaultFs,
    faults::fault::Fault,
    os::command::{Result, failed},
};
use checkers::{
    Anomaly, check_all,
    expectations::Expectations,
    history::Record,
    rng::Rng,
    workload::{Kind, promises_of},
};

/// Minimum throughput of a run. etcd's robustness tests consider a run with lower throughput unreliable.
const OPERATIONS_PER_SECOND_MIN: u64 = 100;
/// Clients per member, limited by what a small machine can run. With 3 members, there are 12 clients for at most 6
/// workloads.
const CLIENTS_PER_MEMBER: usize = 4;
const CALL_DEADLINE: Duration = Duration::from_secs(2);
/// Minimum and maximum duration of a fault.
const FAULT_TIME: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(2500));
/// Minimum and maximum duration of a fault for etcd, whose elections take longer.
const FAULT_TIME_ETCD: (Duration, Duration) = (Duration::from_millis(2500), Duration::from_millis(4500));
const CALM_TIME: (Duration, Duration) = (Duration::from_millis(500), Duration::from_millis(1500));
const SERVING_WITHIN: Duration = Duration::from_secs(20);
/// Maximum number of faults in an extended run. A run is extended while its feature has not been exercised enough.
const EXTENDED_FAULTS_MAX: usize = 10;

#[derive(Clone, Debug)]
pub struct Scenario {
    pub name: &'static str,
    pub workloads: &'static [Kind],
    pub fault: Fault,
    pub feature: Feature,
    pub members: usize,
    pub seconds: u64,
    /// Whether the workload is broken by design, to test that the checkers detect it.
    pub must_fail: bool,
}

/// The results of a run.
pub struct Run {
    pub history: Vec<Record>,
    pub anomalies: Vec<Anomaly>,
    pub counts: Counts,
    pub faults: usize,
    /// A summary of what the scenario's feature did, if it has one.
    pub feature: Option<String>,
}

impl Scenario {
    pub fn clients(&self) -> usize {
        self.members * CLIENTS_PER_MEMBER
    }

    /// Runs the scenario in its own network namespaces.
    pub fn run(&self, system: &System, seed: u64) -> Result<Run> {
        let scenario = self.clone();
        Cluster::run(system.clone(), self.members, move |cluster| {
            scenario.play(cluster, seed)
        })
    }

    fn play(&self, mut cluster: Cluster, seed: u64) -> Result<Run> {
        let mut rng = Rng::new(seed);
        self.fault.arrange(&mut cluster)?;
        let plan = |cluster: &Cluster| cluster.plan(self.clients(), Duration::from_millis(2), CALL_DEADLINE);
        let mut exercise = self.feature.start(&mut cluster, plan, &mut rng)?;
        if cluster.system.is_etcd {
            // etcd never syncs the directory entries of `member` and `snap/db`. Under strict POSIX semantics the first
            // power loss would destroy everything and hide all other findings. See CATALOGUE.md.
            cluster.disks.iter().try_for_each(FaultFs::sync_names)?;
        }
        let load = Load::start(plan(&cluster)?, self.workloads.to_vec(), rng.fork());
        let outcome = self.disturb(&mut cluster, &mut rng, &load, &mut exercise);
        load.drain();
        outcome?;
        cluster.start()?;
        cluster.await_ready(SERVING_WITHIN)?;
        let (mut anomalies, feature) = exercise.finish(&cluster)?;
        let counts = load.tally.counts();
        let mut history = load.finish(cluster.running())?;
        if counts.acknowledged < OPERATIONS_PER_SECOND_MIN * self.seconds {
            return failed(format!(
                "only {} operations in {} s prove nothing",
                counts.acknowledged, self.seconds
            ));
        }
        let faults = cluster.faults.len();
        history.extend(cluster.faults.drain(..).map(Record::Fault));
        let expectations = self.expectations();
        anomalies.extend(check_all(&history, &expectations));
        history.insert(0, Record::Expectations(expectations));
        Ok(Run {
            history,
            anomalies,
            counts,
            faults,
            feature,
        })
    }

    fn expectations(&self) -> Expectations {
        Expectations {
            members: self.members as u32,
            drained: true,
            closed: self.feature.records_all_writes(),
            promises: self.workloads.iter().copied().flat_map(promises_of).collect(),
            ..Expectations::default()
        }
    }

    fn disturb(&self, cluster: &mut Cluster, rng: &mut Rng, load: &Load, exercise: &mut Exercise) -> Result<()> {
        let ends = Instant::now() + Duration::from_secs(self.seconds);
        thread::sleep(Duration::from_secs(2));
        if load.tally.counts().acknowledged == 0 {
            return failed("nothing was acknowledged before the first fault");
        }
        while Instant::now() < ends || !exercise.is_conclusive(cluster) {
            if cluster.faults.len() >= EXTENDED_FAULTS_MAX && !exercise.is_conclusive(cluster) {
                let feature = self.feature;
                return failed(format!(
                    "{EXTENDED_FAULTS_MAX} faults did not exercise {feature:?} enough"
                ));
            }
            if self.fault.is_once() && !cluster.faults.is_empty() {
                thread::sleep(Duration::from_millis(100));
                continue;
            }
            exercise.before_fault(cluster)?;
            let begun = self.fault.begin(cluster, rng)?;
            exercise.during_fault(cluster)?;
            let (least, most) = if cluster.system.is_etcd {
                FAULT_TIME_ETCD
            } else {
                FAULT_TIME
            };
            thread::sleep(rng.between(least, most));
            let proof = begun.prove(cluster);
            begun.heal(cluster, rng)?;
            proof?;
            Self::recover(cluster, load)?;
            exercise.after_recovery(cluster)?;
            thread::sleep(rng.between(CALM_TIME.0, CALM_TIME.1));
        }
        Ok(())
    }

    /// Waits until the cluster serves again and at least 99% of requests succeed.
    fn recover(cluster: &mut Cluster, load: &Load) -> Result<()> {
        cluster.await_ready(SERVING_WITHIN)?;
        let began = Instant::now();
        loop {
            // Let the requests that were sent during the fault finish before measuring the success rate.
            thread::sleep(Duration::from_millis(200));
            let before = load.tally.counts();
            thread::sleep(Duration::from_millis(500));
            let after = load.tally.counts();
            let good = after.acknowledged - before.acknowledged;
            let bad = after.down - before.down;
            if good > 0 && bad * 100 <= good + bad {
                return Ok(());
            }
            if began.elapsed() > SERVING_WITHIN {
                return failed(format!(
                    "{SERVING_WITHIN:?} after healing {good} requests succeed and {bad} do not"
                ));
            }
        }
    }
}
