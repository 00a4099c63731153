//! Checks that full load without faults causes no election. Throughput is measured by `make bench`.

use std::{
    thread,
    time::{Duration, Instant},
};

use crate::{
    clients::writers::{MEMBERS, Writers},
    cluster::{Cluster, member::System},
    os::command::{Result, failed},
};

/// Number of clients, chosen to saturate the machine.
const CLIENTS: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a run without faults.
#[derive(Debug)]
pub struct Steady {
    pub term: u64,
    pub acknowledged: usize,
    pub refused: usize,
}

/// Runs a cluster at full load for `time`, and fails if the Raft term changes.
pub fn watch(system: &System, time: Duration) -> Result<Steady> {
    Cluster::run(system.clone(), MEMBERS, move |mut cluster| {
        cluster.start()?;
        let writers = Writers::start(cluster.clock, cluster.system.is_etcd, CLIENTS, Duration::ZERO);
        let terms = watch_term(&mut cluster, time);
        let writes = writers.stop()?;
        let acknowledged = writes.iter().filter(|write| write.is_acknowledged()).count();
        Ok(Steady {
            term: terms?,
            acknowledged,
            refused: writes.len() - acknowledged,
        })
    })
}

fn watch_term(cluster: &mut Cluster, time: Duration) -> Result<u64> {
    let began = Instant::now();
    let mut first = None;
    while began.elapsed() < time {
        cluster.fail_on_unexpected_exit()?;
        for member in 0..cluster.size() {
            // A Status request that times out says nothing about the term.
            let Some(status) = cluster.status(member) else { continue };
            let first = *first.get_or_insert(status.term);
            if status.term != first {
                let after = began.elapsed();
                return failed(format!(
                    "an election without a fault after {after:?}: term {first} became {}",
                    status.term
                ));
            }
        }
        thread::sleep(POLL_INTERVAL);
    }
    first.map_or_else(|| failed("no member ever answered"), Ok)
}
