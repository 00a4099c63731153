//! Runs `dipperctl doctor`, and does what it says. The harness knows no remedy except through a phrase of the advice.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use rustix::process::Signal;

use super::{
    finding::Finding,
    plan::{HOSTS, Volumes},
    releases::OUTDATED,
    site::Site,
};
use crate::os::command::{Result, failed};

/// An action that advice asks for. The order is that of increasing risk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Remedy {
    CorrectLists,
    StartMembers,
    /// Install this release on the hosts that the cluster refuses.
    Upgrade,
    RemoveFlag(usize),
    /// Mount the host's own volumes, or empty ones if those are lost.
    FixMount(usize),
    /// Start the members with their data.
    Remount,
    /// Declare one more member.
    ShrinkLess,
    /// Empty the members of all clusters but one.
    KeepOneCluster,
    Recover,
    /// Force a member that does not start because it was removed.
    Revive(usize),
    /// Empty all members.
    StartOver,
}

/// The phrases of findings and logs that ask for each remedy.
const PHRASES: [(&str, Remedy); 22] = [
    (OUTDATED, Remedy::Upgrade),
    ("A shrink must keep at least half", Remedy::ShrinkLess),
    ("empty the directories of all members", Remedy::StartOver),
    ("Correct --initial-cluster-file", Remedy::CorrectLists),
    ("the same list", Remedy::CorrectLists),
    ("the same, correct list", Remedy::CorrectLists),
    ("declares a different list", Remedy::CorrectLists),
    ("not among the declared members", Remedy::CorrectLists),
    ("--initial-cluster-file", Remedy::CorrectLists),
    ("Start the members that are down", Remedy::StartMembers),
    ("tart the missing members", Remedy::StartMembers),
    ("Start all configured members", Remedy::StartMembers),
    ("If the member is stopped, start it", Remedy::StartMembers),
    ("systemctl restart", Remedy::StartMembers),
    ("Start it with an empty data directory", Remedy::StartMembers),
    ("with its data", Remedy::StartMembers),
    ("with its data", Remedy::Remount),
    ("with their data", Remedy::Remount),
    ("Choose the cluster that has your data", Remedy::KeepOneCluster),
    ("move its --data-dir and --wal-dir away", Remedy::KeepOneCluster),
    ("run dipperctl recover", Remedy::Recover),
    ("run `dipperctl recover`", Remedy::Recover),
];

/// The phrases of a member's log that ask for a remedy on its own host.
const HOST_PHRASES: [(&str, fn(usize) -> Remedy); 5] = [
    ("--force-new-cluster revives it", Remedy::Revive),
    ("replace the member", Remedy::FixMount),
    ("Start without the flag", Remedy::RemoveFlag),
    ("may not be its own", Remedy::FixMount),
    ("Use an empty or new directory", Remedy::FixMount),
];

/// The phrases with which a finding refers to the members' logs, or quotes them.
const LOG_PHRASES: [&str; 5] = ["journalctl", "its log", "Its log", "Their logs", "is waiting to start"];

impl Site {
    /// Returns doctor's findings about membership. Those about a busy machine or a leftover flag are ignored.
    pub fn doctor(&mut self) -> Result<Vec<Finding>> {
        let release = self.any_dipperctl();
        let output = self.dipperctl(release, &["doctor", "--watch=300ms", "-w", "json"])?;
        let mut findings: Vec<Finding> = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
            vec![Finding {
                about: "members".to_owned(),
                verdict: "BAD".to_owned(),
                text: format!("no diagnosis: {}", String::from_utf8_lossy(&output.stderr).trim()),
                mend: Vec::new(),
            }]
        });
        findings.retain(|finding| match finding.about.as_str() {
            "members" | "membership" | "alarm" => finding.verdict != "ok",
            // The harness itself causes frequent elections.
            "leader" => finding.is_bad() && finding.text.contains("no leader"),
            _ => false,
        });
        self.totals.add("runs of doctor", 1);
        for finding in findings
            .iter()
            .filter(|finding| !self.findings.contains(finding))
            .collect::<Vec<_>>()
        {
            self.note(format!("doctor: {} {}", finding.verdict, finding.text));
        }
        self.findings.clone_from(&findings);
        Ok(findings)
    }

    /// Returns the remedies that `findings` ask for, directly or through a log that they refer to.
    pub fn remedies(&self, findings: &[Finding]) -> BTreeSet<Remedy> {
        let mut texts: Vec<String> = findings.iter().map(Finding::whole_text).collect();
        let mut remedies = BTreeSet::new();
        if texts
            .iter()
            .any(|text| LOG_PHRASES.iter().any(|phrase| text.contains(phrase)))
        {
            for (index, host) in self.hosts.iter().enumerate() {
                let Some(complaint) = host.complaint() else { continue };
                let asked = HOST_PHRASES.iter().filter(|(phrase, _)| complaint.contains(phrase));
                remedies.extend(asked.map(|(_, remedy)| remedy(index)));
                texts.push(complaint.to_owned());
            }
        }
        let asked = PHRASES
            .iter()
            .filter(|(phrase, _)| texts.iter().any(|text| text.contains(phrase)));
        remedies.extend(asked.map(|(_, remedy)| *remedy));
        remedies
    }

    /// Applies `remedy`. Returns whether that has changed anything.
    pub fn apply(&mut self, remedy: Remedy) -> Result<bool> {
        let has_changed = match remedy {
            Remedy::CorrectLists => self.correct_lists()?,
            Remedy::StartMembers => self.start_members()?,
            Remedy::Upgrade => self.upgrade_outdated()?,
            Remedy::RemoveFlag(host) => std::mem::take(&mut self.hosts[host].has_force_flag),
            Remedy::FixMount(host) => self.fix_mount(host).map(|()| true)?,
            Remedy::Remount => self.remount_missing_data()?,
            Remedy::ShrinkLess => {
                self.size = HOSTS.min(self.size + 1);
                self.correct_lists()? | self.start_members()?
            }
            Remedy::KeepOneCluster => self.keep_one_cluster()?,
            Remedy::Recover => self.recover()?,
            Remedy::Revive(host) => self.revive(host)?,
            Remedy::StartOver => self.start_over()?,
        };
        if has_changed {
            let name = format!("{remedy:?}");
            self.note(format!("followed the advice {name}"));
            let kind = name.split('(').next().unwrap_or_default();
            self.totals.add(format!("advice followed: {kind}"), 1);
        }
        Ok(has_changed)
    }

    fn start_members(&mut self) -> Result<bool> {
        let mut has_started = false;
        for (index, host) in self.hosts.iter_mut().enumerate() {
            // A member that is no longer declared may still be needed for its own removal.
            if (index < self.size || host.is_in_service) && !host.is_started() && !host.is_given_up {
                host.start()?;
                has_started = true;
            }
        }
        Ok(has_started)
    }

    fn fix_mount(&mut self, host: usize) -> Result<()> {
        if self.hosts[host].unmounted.is_some() {
            self.remount(host)?;
        } else {
            self.wipe(host, Volumes::All)?;
        }
        self.hosts[host].start()
    }

    fn remount_missing_data(&mut self) -> Result<bool> {
        let is_missing = |index: &usize| {
            let host = &self.hosts[*index];
            host.unmounted.is_some() && host.disk.writes.is_empty() && !host.is_given_up
        };
        let hosts: Vec<usize> = (0..HOSTS).filter(is_missing).collect();
        hosts.iter().try_for_each(|host| self.fix_mount(*host))?;
        Ok(!hosts.is_empty())
    }

    /// Keeps the cluster of the last whole state if a member has it, and otherwise the largest.
    fn keep_one_cluster(&mut self) -> Result<bool> {
        let mut clusters = BTreeMap::<u64, Vec<usize>>::new();
        for (index, host) in self.hosts.iter().enumerate() {
            if let Some(cluster) = host.is_running().then(|| host.cluster()).flatten() {
                clusters.entry(cluster).or_default().push(index);
            }
        }
        let rank = |(cluster, hosts): &(&u64, &Vec<usize>)| (**cluster == self.ledger.incident.cluster, hosts.len());
        let Some((&chosen, _)) = clusters.iter().max_by_key(rank).filter(|_| clusters.len() > 1) else {
            return Ok(false);
        };
        clusters.remove(&chosen);
        for host in clusters.into_values().flatten() {
            self.wipe(host, Volumes::All)?;
            self.hosts[host].start()?;
        }
        self.correct_lists().map(|_| true)
    }

    /// Runs `dipperctl recover`. If it asks for a choice, names the member that has the most writes.
    fn recover(&mut self) -> Result<bool> {
        self.observe()?;
        let (was_needed, before) = (self.ledger.may_need_recovery(), self.ledger.incident.recoveries.len());
        let survivors = self
            .hosts
            .iter()
            .filter(|host| host.is_running() && host.last_words.is_none());
        let survivors: Vec<_> = survivors
            .map(|host| (host.name.clone(), host.disk.writes.clone()))
            .collect();
        let mut said = self.run_recover(&[])?;
        if let Some(host) = (0..HOSTS).find(|host| said.contains(&format!("m{host} is not declared, so"))) {
            self.size = self.size.max(host + 1);
            return Ok(self.correct_lists()? | self.start_members()?);
        }
        let is_named = self.ledger.incident.recoveries.len() == before && said.contains("--member");
        if is_named && let Some((name, _)) = survivors.iter().max_by_key(|(_, writes)| writes.len()) {
            said = self.run_recover(&["--member", name])?;
        }
        let Some((_, held)) = self.ledger.incident.recoveries.get_mut(before) else {
            self.totals.add("recoveries refused", 1);
            return Ok(false);
        };
        if !was_needed {
            return failed(format!("a recovery was needed although a quorum was intact: {said}"));
        }
        if !is_named {
            // The command must choose a member that has all that the other survivors have.
            held.extend(survivors.into_iter().flat_map(|(_, writes)| writes));
        }
        Ok(true)
    }

    /// Returns whether every member is given up, or complains that it cannot start.
    fn is_every_member_stuck(&self) -> bool {
        self.hosts[..self.size]
            .iter()
            .all(|host| host.is_given_up || host.complaint().is_some())
    }

    fn revive(&mut self, host: usize) -> Result<bool> {
        // A leftover flag is armed again only by a start without it, which the next round follows up.
        let is_due = self.is_every_member_stuck();
        if is_due {
            self.stop(host, Signal::KILL)?;
            if !std::mem::take(&mut self.hosts[host].has_force_flag) {
                self.force(host)?;
                self.ledger.incident.forced_after_removal = Some(host);
            }
            self.hosts[host].start()?;
        }
        Ok(is_due)
    }

    fn start_over(&mut self) -> Result<bool> {
        let is_due = self.is_every_member_stuck();
        if is_due {
            if let Some(host) = self.hosts[..self.size].iter().find(|host| !host.disk.writes.is_empty()) {
                return failed(format!(
                    "the only advice is to start over, although {} has intact data",
                    host.name
                ));
            }
            (0..self.size).try_for_each(|host| self.wipe(host, Volumes::All))?;
            self.start_members()?;
        }
        Ok(is_due)
    }

    fn run_recover(&mut self, more: &[&str]) -> Result<String> {
        let seen = self.ledger.revision_max;
        let flag = self.flag_for_unseen_history(more)?;
        let more: Vec<&str> = more.iter().copied().chain(flag.as_deref()).collect();
        let release = self.any_dipperctl();
        let output = self.dipperctl(release, &[&["recover", "--yes"], &more[..]].concat())?;
        (0..HOSTS).try_for_each(|host| self.read_log(host).map(drop))?;
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        self.note(format!(
            "recover {more:?} with the dipperctl of {release:?}: {}",
            said.trim().replace('\n', "\n          ")
        ));
        if output.status.success() {
            self.check_raised(&said, "serves at revision ", seen)?;
        }
        Ok(said)
    }

    pub fn delete_kept_copies(&mut self, findings: &[Finding]) -> Result<()> {
        let on_disk: Vec<PathBuf> = self.hosts.iter().flat_map(|host| host.kept_copies().concat()).collect();
        let mut count = 0;
        for path in findings.iter().flat_map(Finding::paths_to_delete) {
            // Members sample their status, so a copy that was just deleted may be reported once more. If that lasts, the
            // incident does not end.
            if !path.exists() {
                continue;
            }
            count += usize::from(
                findings
                    .iter()
                    .any(|finding| finding.paths_to_delete().into_iter().next().as_ref() == Some(&path)),
            );
            if !on_disk.contains(&path) {
                return failed(format!(
                    "doctor asks to delete {}, which is no kept copy",
                    path.display()
                ));
            }
            fs::remove_dir_all(path)?;
        }
        self.totals.add("kept copies", count);
        Ok(())
    }
}
