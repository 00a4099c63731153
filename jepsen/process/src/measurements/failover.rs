//! Measures the longest gap between acknowledged writes when the leader fails, for the cluster and the worst client.
//!
//! ```text
//!   client 0   --x--x--x------------------------x--x--
//!   client 1   -x--x--x---x--------x--x--x--x--x--x---
//!                      ^  |<-gap ->|                       cluster: no client gets an ack
//!                    fault|<----- client 0's gap --->|     worst client: this client gets no ack
//! ```
//! Clients are configured as in applications: each client knows all endpoints, starts with a different endpoint, and
//! prefers the leader once the leader is known. The gap includes detecting an unresponsive member and reconnecting.
//! Correctness of the data is checked in `scenario`.

use std::{collections::BTreeMap, thread, time::Duration};

use crate::{
    clients::writers::{MEMBERS, Pacing, Write, Writers},
    cluster::{Cluster, member::System},
    faults::fault::{Fault, Victims},
    os::command::{Result, failed},
};
use checkers::rng::Rng;

const CLIENTS: usize = 12;
const PAUSE: Duration = Duration::from_millis(2);
/// Duration of the measurement after a fault. It is longer than any allowed write gap.
const HOLD: Duration = Duration::from_millis(2500);
const BETWEEN: Duration = Duration::from_millis(700);
/// Maximum allowed write gap for an unplanned failover. `PLANNED_MAX` is the limit for a planned failover.
const UNPLANNED_MAX: Duration = Duration::from_secs(1);
const PLANNED_MAX: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Case {
    /// kill -9
    Kill,
    /// Drop all traffic in both directions
    Blackhole,
    /// Drop incoming peer traffic only
    DeafLeader,
    /// SIGSTOP
    Pause,
    /// Every sync takes 2 s
    SlowDisk,
    /// SIGTERM
    Stop,
}

impl Case {
    fn fault(self) -> Fault {
        match self {
            Self::Kill => Fault::Kill(Victims::Leader),
            Self::Blackhole => Fault::Blackhole(Victims::Leader),
            Self::DeafLeader => Fault::Deaf(Victims::Leader),
            Self::Pause => Fault::Pause(Victims::Leader),
            Self::SlowDisk => Fault::SlowDisk(Victims::Leader, 2000),
            Self::Stop => Fault::Stop(Victims::Leader),
        }
    }

    /// A leader that still responds holds the writes in flight until it knows their outcome. The gap then shows when a
    /// client's further writes succeed.
    fn pacing(self) -> Pacing {
        match self {
            Self::DeafLeader | Self::SlowDisk => Pacing {
                pause: PAUSE,
                patience: Duration::from_millis(100),
            },
            _ => PAUSE.into(),
        }
    }

    pub fn gap_max(self) -> Duration {
        if self == Self::Stop { PLANNED_MAX } else { UNPLANNED_MAX }
    }
}

/// The write gaps of one failover case in milliseconds, with one entry per round.
#[derive(Debug, Default, serde::Serialize)]
pub struct Gaps {
    pub cluster_ms: Vec<f64>,
    pub worst_client_ms: Vec<f64>,
    /// For each round, the number of writes that were not acknowledged between the fault and its healing.
    pub not_acknowledged: Vec<usize>,
    /// Number of failed writes by error message.
    pub errors: BTreeMap<String, usize>,
}

pub fn measure(case: Case, system: &System, rounds: usize) -> Result<Gaps> {
    let mut system = system.clone();
    // Use the production value of `--snapshot-count`. The low value of the other scenarios would flush the key-value
    // store several times per second.
    system.flags.push("--snapshot-count=10000".to_owned());
    Cluster::run(system, MEMBERS, move |cluster| play(case, cluster, rounds))
}

fn play(case: Case, mut cluster: Cluster, rounds: usize) -> Result<Gaps> {
    let mut rng = Rng::new(1);
    case.fault().arrange(&mut cluster)?;
    cluster.start()?;
    let writers = Writers::start(cluster.clock, cluster.system.is_etcd, CLIENTS, case.pacing());
    let mut windows = Vec::new();
    for _ in 0..rounds {
        thread::sleep(BETWEEN);
        let from = cluster.clock.now();
        let begun = case.fault().begin(&mut cluster, &mut rng)?;
        thread::sleep(HOLD);
        let until = cluster.clock.now();
        let proof = begun.prove(&cluster);
        begun.heal(&mut cluster, &mut rng)?;
        proof?;
        windows.push((from, until));
        cluster.await_ready(Duration::from_secs(20))?;
    }
    let writes = writers.stop()?;
    Ok(gaps(&writes, CLIENTS, &windows))
}

impl Gaps {
    /// Fails unless every round stayed within the allowed gap.
    pub fn check(&self, case: Case) -> Result<()> {
        let max = case.gap_max().as_secs_f64() * 1000.0;
        let longest = |gaps: &[f64]| gaps.iter().copied().fold(0.0, f64::max);
        let cluster = longest(&self.cluster_ms);
        let client = longest(&self.worst_client_ms);
        if cluster > max {
            return failed(format!(
                "{case:?}: no client was served for {cluster:.0} ms (limit {max:.0} ms)"
            ));
        }
        if client > max {
            return failed(format!(
                "{case:?}: a client was not served for {client:.0} ms (limit {max:.0} ms)"
            ));
        }
        let refused: usize = self.not_acknowledged.iter().sum();
        if case == Case::Stop && refused > 0 {
            return failed(format!("{case:?}: {refused} writes failed: {:?}", self.errors));
        }
        Ok(())
    }

    pub fn line(&self, case: impl std::fmt::Debug) -> String {
        let refused: usize = self.not_acknowledged.iter().sum();
        format!(
            "{:12} cluster {}   worst client {}   not acknowledged {refused}",
            format!("{case:?}"),
            distribution(&self.cluster_ms),
            distribution(&self.worst_client_ms),
        )
    }
}

fn distribution(gaps_ms: &[f64]) -> String {
    let mut sorted = gaps_ms.to_vec();
    sorted.sort_by(f64::total_cmp);
    let at = |share: f64| sorted[((sorted.len() - 1) as f64 * share).round() as usize];
    format!(
        "min {:.0} p50 {:.0} p90 {:.0} max {:.0} ms",
        at(0.0),
        at(0.5),
        at(0.9),
        at(1.0)
    )
}

/// Returns the longest gaps between acknowledgements within each window.
pub fn gaps(writes: &[Write], clients: usize, windows: &[(u64, u64)]) -> Gaps {
    let mut gaps = Gaps::default();
    for (from, until) in windows {
        let acks = |client: Option<usize>| -> Vec<u64> {
            let wanted = writes
                .iter()
                .filter(|write| write.is_acknowledged() && client.is_none_or(|c| c == write.client));
            wanted.map(|write| write.ended).collect()
        };
        gaps.cluster_ms.push(longest_gap_ms(acks(None), *from, *until));
        let of_clients = (0..clients).map(|client| longest_gap_ms(acks(Some(client)), *from, *until));
        gaps.worst_client_ms.push(of_clients.fold(0.0, f64::max));
        let refused = |write: &&Write| !write.is_acknowledged() && (*from..*until).contains(&write.ended);
        gaps.not_acknowledged.push(writes.iter().filter(refused).count());
        for error in writes.iter().filter(refused).filter_map(|write| write.error.clone()) {
            *gaps.errors.entry(error).or_default() += 1;
        }
    }
    gaps
}

/// Returns the longest gap between acknowledgements in the window `from..=until`. The first gap is measured from the
/// last acknowledgement before the window, so that a gap that starts with the fault counts in full.
pub fn longest_gap_ms(mut acks: Vec<u64>, from: u64, until: u64) -> f64 {
    acks.sort_unstable();
    let mut last = acks.iter().copied().rev().find(|at| *at <= from).unwrap_or(from);
    let mut longest = 0;
    for at in acks.into_iter().filter(|at| *at > from && *at <= until).chain([until]) {
        longest = longest.max(at - last);
        last = at;
    }
    longest as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_gap_is_measured_from_the_last_ack_before_the_fault() {
        let ms = 1_000_000;
        let acks = vec![5 * ms, 95 * ms, 300 * ms, 310 * ms];
        assert!((longest_gap_ms(acks.clone(), 100 * ms, 320 * ms) - 205.0).abs() < 1e-9);
        // Without a further ack, the gap lasts until the end of the window.
        assert!((longest_gap_ms(acks, 100 * ms, 900 * ms) - 590.0).abs() < 1e-9);
        assert!((longest_gap_ms(Vec::new(), 100 * ms, 900 * ms) - 800.0).abs() < 1e-9);
    }

    #[test]
    fn failover_check_fails_when_write_gap_exceeds_limit() {
        let gaps = |worst: f64, refused: usize| Gaps {
            cluster_ms: vec![worst / 2.0],
            worst_client_ms: vec![worst],
            not_acknowledged: vec![refused],
            errors: BTreeMap::new(),
        };
        assert!(gaps(999.0, 3).check(Case::Kill).is_ok());
        assert!(gaps(1001.0, 0).check(Case::Kill).is_err());
        assert!(gaps(1001.0, 0).check(Case::SlowDisk).is_err());
        assert!(gaps(99.0, 0).check(Case::Stop).is_ok());
        assert!(gaps(101.0, 0).check(Case::Stop).is_err());
        assert!(gaps(50.0, 1).check(Case::Stop).is_err());
    }
}
