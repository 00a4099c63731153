//! Mounts over, moves or restores the volumes of a running member, which must not touch what takes their place.

use std::{fs, path::PathBuf, time::Duration};

use rustix::process::Signal;

use super::{
    host::{contents, copy},
    plan::{Intrusion, Volumes},
    site::Site,
};
use crate::os::{
    command::{Result, failed},
    tasks::{SIGNAL_POLL, poll},
};

/// Time for the member to write its small files again.
const DURATION: Duration = Duration::from_millis(1500);
const NOTICE_TIMEOUT: Duration = Duration::from_secs(30);

impl Site {
    pub fn intrude(&mut self, index: usize, intrusion: Intrusion) -> Result<()> {
        let host = &self.hosts[index];
        let Some(snapshot) = host.snapshots.last().filter(|_| host.is_running()) else {
            return Ok(());
        };
        let paths = host.volumes.clone();
        let mut copies: Vec<PathBuf> = snapshot.directories.values().cloned().collect();
        self.totals.add(format!("under a running member: {intrusion:?}"), 1);
        self.observe()?;
        if intrusion == Intrusion::Restore {
            for (path, from) in paths.iter().zip(&copies) {
                testkit::files::empty(path);
                copy(from, path)?;
            }
            let host = &mut self.hosts[index];
            let is_unready = || (!host.gateway.is_ready()).then_some(());
            if poll(NOTICE_TIMEOUT, SIGNAL_POLL, is_unready).is_none() {
                return failed(format!("m{index} is still ready without its files"));
            }
            host.stop(Signal::TERM)?;
            check_untouched(&paths, &copies)?;
            return self.restore(index, Volumes::All, 0);
        }
        if intrusion == Intrusion::Move {
            copies.clear();
        }
        // The ledger follows the member's own directories.
        let hidden: Vec<PathBuf> = paths.iter().map(|_| self.new_path("hidden")).collect();
        paths
            .iter()
            .zip(&hidden)
            .try_for_each(|(path, to)| fs::rename(path, to))?;
        self.hosts[index].volumes.clone_from(&hidden);
        copies
            .iter()
            .zip(&paths)
            .try_for_each(|(from, path)| copy(from, path))?;
        self.wait(DURATION)?;
        self.stop(index, Signal::TERM)?;
        check_untouched(&paths, &copies)?;
        paths[..copies.len()].iter().try_for_each(fs::remove_dir_all)?;
        hidden
            .iter()
            .zip(&paths)
            .try_for_each(|(from, path)| fs::rename(from, path))?;
        self.hosts[index].volumes = paths;
        Ok(())
    }
}

/// Checks that each of `paths` still equals its copy, or does not exist if it has none.
fn check_untouched(paths: &[PathBuf], copies: &[PathBuf]) -> Result<()> {
    for (at, path) in paths.iter().enumerate() {
        let is_untouched = match copies.get(at) {
            Some(copy) => contents(path)? == contents(copy)?,
            None => !path.exists(),
        };
        if !is_untouched {
            return failed(format!(
                "a member has changed {}, which it did not open",
                path.display()
            ));
        }
    }
    Ok(())
}
