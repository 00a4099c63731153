//! Restores of the whole cluster from one snapshot file. Neither they nor recoveries may use a revision again.

use std::fs;

use serde_json::Value;

use super::{
    host::Host,
    plan::{HOSTS, Release, Volumes},
    site::Site,
    steps::NOTES,
};
use crate::os::command::{Result, failed};

/// Number of revisions that a restore or a recovery skips.
const STEP: u64 = 1_000_000_000;

impl Site {
    pub fn save_backup(&mut self) -> Result<()> {
        self.backup = (self.new_path("backup.db"), self.await_whole()?.writes());
        let release = self.any_dipperctl();
        self.succeed(release, &["snapshot", "save", &self.backup.0.display().to_string()])
            .map(drop)
    }

    /// Follows the manual's steps on every declared host.
    pub fn restore_backup(&mut self) -> Result<()> {
        (0..HOSTS).try_for_each(|host| self.wipe(host, Volumes::All))?;
        // No member is left to show the later history, so the operator names its last revision.
        let seen = self.ledger.revision_max;
        let (releases, bump) = self.bump_above(seen);
        for (index, release) in releases.into_iter().enumerate() {
            self.hosts[index].has_force_flag = false;
            let host = &self.hosts[index];
            let mut flags = vec![
                self.backup.0.display().to_string(),
                format!("--name={}", host.name),
                format!("--initial-cluster={}", self.correct_list().trim().replace('\n', ",")),
                format!("--initial-advertise-peer-urls={}", host.peer.url()),
            ];
            flags.extend_from_slice(&bump);
            for (flag, volume) in ["--data-dir", "--wal-dir"].iter().zip(&host.volumes) {
                fs::remove_file(volume.join(NOTES.0))?;
                flags.push(format!("{flag}={}", volume.display()));
            }
            let arguments = ["snapshot", "restore"]
                .into_iter()
                .chain(flags.iter().map(String::as_str));
            let said = self.succeed(release, &arguments.collect::<Vec<_>>())?;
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

    /// Returns each declared host's release of `dipperctl`, and the flags with which all of them restore above `seen`.
    fn bump_above(&self, seen: u64) -> (Vec<Release>, Vec<String>) {
        let releases: Vec<Release> = self.installed[..self.size].iter().map(|host| host.dipperctl).collect();
        (releases, vec![format!("--bump-above={seen}")])
    }

    /// Reads the plan of a recovery. Returns the flag that the manual asks for if no listed member has reached the
    /// latest restore or recovery.
    pub fn flag_for_unseen_history(&mut self, more: &[&str]) -> Result<Option<String>> {
        let seen = self.ledger.revision_max;
        if seen < STEP {
            return Ok(None);
        }
        let output = self.dipperctl(Release::This, &[&["recover", "--write-out=json"], more].concat())?;
        let plan: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let members = plan["members"].as_array().into_iter().flatten();
        let shown = members.filter_map(|member| member["revision"].as_u64()).max();
        let is_shown = plan["refusal"].is_null() && shown.is_some_and(|shown| shown / STEP >= seen / STEP);
        Ok((!is_shown).then(|| format!("--bump-above={seen}")))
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

    fn succeed(&mut self, release: Release, arguments: &[&str]) -> Result<String> {
        let output = self.dipperctl(release, arguments)?;
        if !output.status.success() {
            return failed(format!(
                "dipperctl {arguments:?}: {}",
                String::from_utf8_lossy(&output.stderr)
            ));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
