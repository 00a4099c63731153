//! Features that a scenario exercises in addition to its workloads: the lock service, authentication, mixed versions.
//!
//! The scenario calls the methods of [`Exercise`] at each stage of a run.

use std::{path::PathBuf, time::Duration};

use super::{
    contenders::Contenders,
    permissions::{self, Permissions},
};
use crate::{
    clients::plan::Plan,
    cluster::Cluster,
    os::command::{Error, Result, failed},
};
use checkers::{Anomaly, promises::mutex, rng::Rng};

const STOPS_WITHIN: Duration = Duration::from_secs(20);
/// Index of the member that switches between the two releases before each fault. Member 0 always runs the previous
/// release.
const SWITCHING_MEMBER: usize = 1;
/// Index of the member that is upgraded before the load starts.
const UPGRADED_MEMBER: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    None,
    /// Lock and Campaign calls with short deadlines and retries. See `contenders`.
    Locks,
    /// Authentication is enabled, and permissions change during faults. See `permissions`.
    Auth,
    /// The previous release creates the cluster. Afterwards, some members run the previous release and some run the
    /// current release.
    MixedVersions,
}

/// The state of a feature during a run.
pub enum Exercise {
    None,
    Locks(Contenders),
    Auth(Permissions),
    MixedVersions { switches: usize },
}

impl Feature {
    /// Starts the cluster in the configuration that the feature needs.
    pub fn start(
        self,
        cluster: &mut Cluster,
        plan: impl Fn(&Cluster) -> Result<Plan>,
        rng: &mut Rng,
    ) -> Result<Exercise> {
        match self {
            Self::None => cluster.start().map(|()| Exercise::None),
            Self::Locks => {
                cluster.start()?;
                Ok(Exercise::Locks(Contenders::start(plan(cluster)?, rng.fork())))
            }
            Self::Auth if cluster.system.is_etcd => Err(Error::Skipped(
                "etcd's simple tokens do not survive a restart".to_owned(),
            )),
            Self::Auth => {
                cluster.system.flags.extend(permissions::FLAGS.map(str::to_owned));
                cluster.start()?;
                Permissions::enable(cluster).map(Exercise::Auth)
            }
            Self::MixedVersions => {
                let previous = previous_release(cluster)?;
                for member in &mut cluster.members {
                    member.binary = Some(previous.clone());
                }
                cluster.start()?;
                switch_release(cluster, UPGRADED_MEMBER)?;
                Ok(Exercise::MixedVersions { switches: 0 })
            }
        }
    }

    /// Returns whether the history contains every write. The history omits lock calls and permission probes.
    pub fn records_all_writes(self) -> bool {
        matches!(self, Self::None | Self::MixedVersions)
    }
}

impl Exercise {
    pub fn before_fault(&mut self, cluster: &mut Cluster) -> Result<()> {
        if let Self::MixedVersions { switches } = self {
            switch_release(cluster, SWITCHING_MEMBER)?;
            *switches += 1;
        }
        Ok(())
    }

    pub fn during_fault(&mut self, cluster: &Cluster) -> Result<()> {
        match self {
            Self::Locks(contenders) => contenders.set_faulty(true),
            Self::Auth(permissions) => permissions.change(cluster)?,
            Self::None | Self::MixedVersions { .. } => {}
        }
        Ok(())
    }

    pub fn after_recovery(&mut self, cluster: &Cluster) -> Result<()> {
        match self {
            Self::Locks(contenders) => contenders.set_faulty(false),
            Self::Auth(permissions) => permissions.probe(cluster)?,
            Self::None | Self::MixedVersions { .. } => {}
        }
        Ok(())
    }

    /// Returns whether the run has exercised the feature enough. If not, the scenario continues with more faults.
    pub fn is_conclusive(&self, cluster: &Cluster) -> bool {
        match self {
            Self::None => true,
            Self::Locks(_) => cluster.faults.len() >= 2,
            Self::Auth(permissions) => permissions.is_conclusive(cluster),
            // Require at least one upgrade and one downgrade under load.
            Self::MixedVersions { switches } => *switches >= 2,
        }
    }

    /// Stops the feature's clients. Returns the anomalies that they saw, and a summary for the report.
    pub fn finish(self, cluster: &Cluster) -> Result<(Vec<Anomaly>, Option<String>)> {
        Ok(match self {
            Self::None => (Vec::new(), None),
            Self::Locks(contenders) => {
                let (holds, retried) = contenders.finish()?;
                let summary = format!("{} locks held, {retried} after a retry", holds.len());
                (mutex::check(&holds), Some(summary))
            }
            Self::Auth(permissions) => {
                let (anomalies, probes) = permissions.finish(cluster)?;
                (anomalies, Some(format!("{probes} permission checks")))
            }
            Self::MixedVersions { switches } => (Vec::new(), Some(format!("{switches} upgrades and downgrades"))),
        })
    }
}

fn previous_release(cluster: &Cluster) -> Result<PathBuf> {
    let missing = || Error::Skipped("pass the binary of the previous release with --previous".to_owned());
    cluster.system.previous.clone().ok_or_else(missing)
}

/// Restarts a member with the other release: the previous release if it runs the current release, and vice versa.
fn switch_release(cluster: &mut Cluster, index: usize) -> Result<()> {
    let previous = previous_release(cluster)?;
    let member = &mut cluster.members[index];
    let status = member.stop(STOPS_WITHIN)?;
    if !status.success() && !cluster.system.is_etcd {
        return failed(format!("member {index} exited with {status} after SIGTERM"));
    }
    member.binary = member.binary.is_none().then_some(previous);
    cluster.start()
}
