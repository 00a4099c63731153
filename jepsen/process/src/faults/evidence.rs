//! An active fault: the evidence that it took effect, and the steps that undo it. The `fault` module injects faults.

use std::time::Duration;

use super::{delay::Delay, memory, small_disk, wall_clock};
use crate::{
    cluster::Cluster,
    faultfs::journal::Loss,
    os::{
        command::{Result, failed},
        network::Node,
    },
};
use checkers::rng::Rng;

/// An active fault.
#[derive(Debug, Default)]
pub struct ActiveFault {
    pub what: String,
    pub proofs: Vec<Proof>,
    pub undo: Vec<Undo>,
}

/// An observation that proves that a fault took effect.
#[derive(Debug)]
pub enum Proof {
    PacketsDropped,
    Unreachable(Node, usize),
    RoundTrip(Duration),
    ClockOff(usize, i64),
    SlowSync(usize, Duration),
    FailedSync(usize),
    DiskIsFull(usize),
    MemoryRefused(usize, u64),
}

#[derive(Debug)]
pub enum Undo {
    Start(usize),
    Resume(usize),
    HealNetwork,
    /// Ends the packet delays by dropping the `Delay` values.
    EndDelays(Vec<Delay>),
    SetClock(usize),
    FastSyncs(usize),
    /// Waits for the member to exit, discards its unsynced data and restarts it.
    ReplaceDisk(usize),
    FreeSpace(usize),
    ReleaseMemory(usize),
}

impl ActiveFault {
    /// Checks that the fault took effect. Must be called before healing.
    pub fn prove(&self, cluster: &Cluster) -> Result<()> {
        for proof in &self.proofs {
            if let Some(why) = proof.missing(cluster)? {
                return failed(format!("no effect: {}: {why}", self.what));
            }
        }
        Ok(())
    }

    pub fn heal(self, cluster: &mut Cluster, rng: &mut Rng) -> Result<()> {
        for undo in self.undo {
            undo.act(cluster, rng)?;
        }
        cluster.note_healed();
        Ok(())
    }
}

impl Proof {
    /// Returns a description of the missing evidence, if any.
    fn missing(&self, cluster: &Cluster) -> Result<Option<String>> {
        let unless = |holds: bool, why: String| Ok((!holds).then_some(why));
        match self {
            Self::PacketsDropped => unless(
                cluster.network.dropped()? > 0,
                "not a single packet was dropped".to_owned(),
            ),
            Self::Unreachable(from, to) => unless(
                !cluster.network.ping(*from, *to),
                format!("a ping from {from:?} to member {to} comes back"),
            ),
            Self::RoundTrip(least) => {
                let took = cluster.network.round_trip_ms(Node::Member(0), 1).unwrap_or_default();
                unless(took >= least.as_secs_f64() * 1000.0, format!("a ping took {took} ms"))
            }
            Self::ClockOff(member, seconds) => wall_clock::prove(&cluster.members[*member], *seconds).map(|()| None),
            Self::SlowSync(member, least) => {
                let seen = cluster.disks[*member].seen();
                unless(seen.slow_syncs > 0 && seen.longest_sync >= *least, format!("{seen:?}"))
            }
            Self::FailedSync(member) => {
                let seen = cluster.disks[*member].seen();
                unless(!seen.failed_syncs.is_empty(), format!("no sync failed: {seen:?}"))
            }
            Self::DiskIsFull(member) => small_disk::prove(&cluster.members[*member]).map(|()| None),
            Self::MemoryRefused(member, before) => {
                let refusals = memory::refusals(&cluster.members[*member])?;
                unless(refusals > *before, "the member never hit its memory limit".to_owned())
            }
        }
    }
}

impl Undo {
    fn act(self, cluster: &mut Cluster, rng: &mut Rng) -> Result<()> {
        match self {
            Self::Start(member) => cluster.start_member(member),
            Self::Resume(member) => cluster.members[member].resume(),
            Self::HealNetwork => cluster.network.heal(),
            Self::EndDelays(delays) => {
                drop(delays);
                Ok(())
            }
            Self::SetClock(member) => wall_clock::jump(&cluster.members[member], 0),
            Self::FastSyncs(member) => {
                cluster.disks[member].slow_syncs(Duration::ZERO);
                Ok(())
            }
            Self::ReplaceDisk(member) => {
                if let Err(error) = cluster.await_exit(member) {
                    let files = cluster.disks[member].seen().failed_syncs;
                    return failed(format!("{error}; these fsyncs failed: {files:?}"));
                }
                cluster.disks[member].fail_syncs(0);
                cluster.disks[member].lose_unsynced(Loss::All, rng)?;
                cluster.start_member(member)
            }
            Self::FreeSpace(member) => {
                small_disk::empty(&cluster.members[member])?;
                cluster.restart_if_exited(member)
            }
            Self::ReleaseMemory(member) => {
                memory::release(&cluster.members[member])?;
                cluster.restart_if_exited(member)
            }
        }
    }
}
