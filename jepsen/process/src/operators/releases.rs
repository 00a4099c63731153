//! Mixed releases. Each host has `dipper` and `dipperctl` of this release or the last one, until doctor asks for an
//! upgrade. The cluster may refuse the last release only after the operator has declared a cluster without it.

use std::path::{Path, PathBuf};

use rustix::process::Signal;

use super::{
    plan::{HOSTS, Release},
    site::Site,
};
use crate::os::command::{Result, failed};

/// The phrase with which a member's log and doctor report a member that cannot read the cluster's data.
pub const OUTDATED: &str = "runs an older release";

/// One program, in each release.
#[derive(Clone)]
pub struct Program {
    pub this: PathBuf,
    pub last: PathBuf,
}

impl Program {
    pub fn of(&self, release: Release) -> &Path {
        match release {
            Release::This => &self.this,
            Release::Last => &self.last,
        }
    }
}

/// The programs under test.
#[derive(Clone)]
pub struct Programs {
    pub dipper: Program,
    pub dipperctl: Program,
}

impl Site {
    /// Records that a list declares only `hosts`.
    pub fn note_declared(&mut self, hosts: impl IntoIterator<Item = usize>) {
        let mut releases = hosts.into_iter().map(|host| self.installed[host].dipper);
        self.may_refuse_last_release |= releases.all(|release| release == Release::This);
    }

    /// Checks a line of the log of host `index`.
    pub fn check_refusal(&self, index: usize, line: &str) -> Result<()> {
        if line.contains(OUTDATED) && !self.may_refuse_last_release {
            return failed(format!(
                "the cluster version rose although every list has declared a host of the last release: m{index} {}",
                line.trim_end()
            ));
        }
        Ok(())
    }

    /// Upgrades the members that doctor has reported as outdated. Returns whether there were any.
    pub fn upgrade_outdated(&mut self) -> Result<bool> {
        let is_outdated = |index: &usize| {
            let phrase = format!("({}) {OUTDATED}", self.hosts[*index].peer.url());
            self.installed[*index].dipper == Release::Last
                && self.findings.iter().any(|finding| finding.text.contains(&phrase))
        };
        let outdated: Vec<usize> = (0..HOSTS).filter(is_outdated).collect();
        for &index in &outdated {
            self.stop(index, Signal::TERM)?;
            self.installed[index].dipper = Release::This;
            self.hosts[index].install(&self.programs.dipper.this);
            self.hosts[index].start()?;
        }
        Ok(!outdated.is_empty())
    }
}
