//! Restores of the whole cluster from one snapshot file. Neither they nor recoveries may use a revision again.

use std::{fs, time::UNIX_EPOCH};

use super::{
    host::Host,
    plan::{HOSTS, Volumes},
    site::Site,
    steps::NOTES,
};
use crate::command::{Result, failed};

impl Site {
    pub fn save_backup(&mut self) -> Result<()> {
        self.backup = (self.new_path("backup.db"), self.await_whole()?.writes());
        self.succeed(&["snapshot", "save", &self.backup.0.display().to_string()])
            .map(drop)
    }

    /// Follows the manual's steps on every declared host.
    pub fn restore_backup(&mut self) -> Result<()> {
        (0..HOSTS).try_for_each(|host| self.wipe(host, Volumes::All))?;
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        for index in 0..self.size {
            self.hosts[index].has_force_flag = false;
            let (host, seen) = (&self.hosts[index], self.ledger.revision_max);
            let mut flags = vec![
                self.backup.0.display().to_string(),
                format!("--bump-to={now}"),
                format!("--name={}", host.name),
                format!("--initial-cluster={}", self.correct_list().trim().replace('\n', ",")),
                format!("--initial-advertise-peer-urls={}", host.peer.url()),
            ];
            for (flag, volume) in ["--data-dir", "--wal-dir"].iter().zip(&host.volumes) {
                fs::remove_file(volume.join(NOTES.0))?;
                flags.push(format!("{flag}={}", volume.display()));
            }
            let arguments = ["snapshot", "restore"]
                .into_iter()
                .chain(flags.iter().map(String::as_str));
            let said = self.succeed(&arguments.collect::<Vec<_>>())?;
            self.check_raised(&said, "keys at revision ", seen)?;
            for volume in &self.hosts[index].volumes {
                fs::write(volume.join(NOTES.0), NOTES.1)?;
            }
        }
        self.hosts[..self.size].iter_mut().try_for_each(Host::start)?;
        let restored = self.await_whole()?.writes();
        match self
            .backup
            .1
            .iter()
            .find(|(number, revision)| restored.get(number) != Some(revision))
        {
            Some((number, _)) => failed(format!("the restored cluster lacks the write {number}")),
            None => Ok(()),
        }
    }

    /// Checks that the revision after `label` in a command's output is above `seen`.
    pub fn check_raised(&mut self, said: &str, label: &str, seen: u64) -> Result<()> {
        self.totals.add("raised revisions checked", 1);
        let revision = said
            .split_once(label)
            .and_then(|(_, rest)| rest.split([' ', '.']).next()?.parse().ok());
        if revision > Some(seen) {
            return Ok(());
        }
        failed(format!("a client has seen revision {seen}, but: {said}"))
    }

    fn succeed(&mut self, arguments: &[&str]) -> Result<String> {
        let output = self.dipperctl(arguments)?;
        if !output.status.success() {
            return failed(format!(
                "dipperctl {arguments:?}: {}",
                String::from_utf8_lossy(&output.stderr)
            ));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
