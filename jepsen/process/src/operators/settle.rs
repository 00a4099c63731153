//! The end of an incident: doctor's advice must lead to a whole cluster, which must account for every acknowledged write.

use std::{
    collections::BTreeSet,
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{
    advice::Remedy,
    finding::Finding,
    gateway::{State, Writes},
    host::Host,
    plan::{HOSTS, Release},
    site::Site,
    steps::empty,
};
use crate::os::command::{Result, failed};

/// Time that the cluster gets to heal before each run of doctor.
const PATIENCE: Duration = Duration::from_secs(3);
/// Time until the cluster must be whole. It covers a repair's backoff of 30 s, and a stuck one's turn of 60 s.
const DEADLINE: Duration = Duration::from_secs(150);
/// Number of runs of doctor before the deadline applies, for a machine that is very busy.
const ROUNDS_MIN: u32 = 12;
const POLL_EVERY: Duration = Duration::from_millis(400);

impl Site {
    /// Starts the cluster, and takes a first snapshot of each member.
    pub fn found(&mut self) -> Result<()> {
        for host in &self.hosts {
            host.volumes.iter().try_for_each(|volume| empty(volume))?;
            host.write_list(&self.correct_list())?;
        }
        self.hosts[..self.size].iter_mut().try_for_each(Host::start)?;
        let state = self.await_whole()?;
        self.begin_incident(&state)?;
        self.wait(Duration::from_millis(500))?;
        self.save_backup()?;
        (0..self.size).try_for_each(|host| self.snapshot(host))
    }

    /// Follows doctor until the cluster is whole and doctor is satisfied.
    pub fn settle(&mut self) -> Result<()> {
        let (began, mut earlier, mut was_content) = (Instant::now(), BTreeSet::new(), false);
        let (mut patience, mut rounds) = (PATIENCE, 0);
        while began.elapsed() < DEADLINE || rounds < ROUNDS_MIN {
            rounds += 1;
            let before = self.poll_whole(patience)?;
            let findings = self.doctor()?;
            let is_content = findings
                .iter()
                .all(|finding| !finding.is_bad() || finding.is_kept_copy());
            if before.is_some() && is_content && !self.has_wrong_list() {
                if let Some(state) = self.whole()? {
                    self.audit(&state, &findings)?;
                    if !findings.iter().any(Finding::is_bad) {
                        return self.begin_incident(&state);
                    }
                    self.delete_kept_copies(&findings)?;
                }
                continue;
            }
            let asked = self.remedies(&findings);
            let has_acted = self.follow(&asked, &earlier)?;
            if !has_acted && is_content && was_content {
                self.correct_unreported()?;
            }
            (earlier, was_content) = if has_acted {
                Default::default()
            } else {
                (asked, is_content)
            };
            patience = PATIENCE.max(began.elapsed() / 8);
            if before.is_some() {
                self.wait(PATIENCE / 3)?;
            }
        }
        let hosts = self.hosts.iter().filter(|host| host.is_started());
        let advice = self
            .findings
            .iter()
            .map(|finding| format!("\n  {}", finding.whole_text()));
        let advice: String = advice.collect();
        let lines: String = hosts
            .map(|host| format!("\n  {}: {}", host.name, host.last_line()))
            .collect();
        failed(format!(
            "doctor's advice has not led to a whole cluster in {DEADLINE:?}:{advice}{lines}"
        ))
    }

    /// Applies the safe remedies among `asked`. If they change nothing, applies the next one that was asked for `earlier`
    /// too, so that a passing state causes no drastic action. Returns whether anything has changed.
    fn follow(&mut self, asked: &BTreeSet<Remedy>, earlier: &BTreeSet<Remedy>) -> Result<bool> {
        let mut has_acted = false;
        for &remedy in asked {
            if remedy < Remedy::Remount || (!has_acted && earlier.contains(&remedy)) {
                has_acted |= self.apply(remedy)?;
            }
        }
        Ok(has_acted)
    }

    fn has_wrong_list(&self) -> bool {
        let is_wrong = |host: &Host| fs::read_to_string(&host.list).ok() != Some(self.correct_list());
        self.hosts[..self.size].iter().any(is_wrong)
    }

    /// Corrects valid lists that doctor has no objection to. It cannot know which members the operator wants.
    fn correct_unreported(&mut self) -> Result<()> {
        let is_invalid = |host: &Host| fs::read_to_string(&host.list).is_ok_and(|list| list.contains(' '));
        if self.has_wrong_list() && !self.hosts[..self.size].iter().any(is_invalid) {
            self.note("correcting lists that doctor accepts");
            self.totals.add("valid lists corrected without advice", 1);
            self.correct_lists()?;
        }
        Ok(())
    }

    /// Writes the correct list on all hosts. Returns whether that has changed one.
    pub fn correct_lists(&mut self) -> Result<bool> {
        let (list, mut has_changed) = (self.correct_list(), false);
        for host in &self.hosts {
            has_changed |= fs::read_to_string(&host.list)? != list;
            host.write_list(&list)?;
        }
        Ok(has_changed)
    }

    /// Waits for a cluster that needs no help to be whole.
    pub fn await_whole(&mut self) -> Result<State> {
        let state = self.poll_whole(DEADLINE)?;
        state.map_or_else(|| failed(format!("the cluster is not whole after {DEADLINE:?}")), Ok)
    }

    fn poll_whole(&mut self, within: Duration) -> Result<Option<State>> {
        let began = Instant::now();
        loop {
            let state = self.whole()?;
            if state.is_some() || began.elapsed() >= within {
                return Ok(state);
            }
            self.wait(POLL_EVERY)?;
        }
    }

    /// Returns the state if exactly the declared members are the voters, and all are ready and agree.
    fn whole(&mut self) -> Result<Option<State>> {
        let states = self.observe()?;
        // The lost machines are replaced or found once the cluster serves, or if no other one has any data.
        let has_data = |host: &Host| !host.is_given_up && !host.disk.writes.is_empty();
        if states.iter().any(Option::is_some) || !self.hosts[..self.size].iter().any(has_data) {
            for index in 0..HOSTS {
                if std::mem::take(&mut self.hosts[index].is_given_up) {
                    self.note(format!("m{index} returns"));
                    self.hosts[index].start()?;
                }
            }
        }
        let (hosts, Some(first)) = (&self.hosts[..self.size], &states[0]) else {
            return Ok(None);
        };
        let is_listed = |host: &Host| {
            let mut members = first.members.iter();
            members.any(|member| member["name"] == *host.name && member["peerURLs"][0] == *host.peer.url())
        };
        let is_whole = states[..self.size].iter().all(|state| state.as_ref() == Some(first))
            && (first.members.len(), first.voters().len()) == (self.size, self.size)
            && hosts.iter().all(|host| is_listed(host) && host.gateway.is_ready());
        Ok(is_whole.then(|| first.clone()))
    }

    /// Checks every acknowledged write that the whole cluster lacks, and that doctor reports every kept copy.
    fn audit(&mut self, state: &State, findings: &[Finding]) -> Result<()> {
        let copies: Vec<Vec<PathBuf>> = self.hosts[..self.size].iter().flat_map(Host::kept_copies).collect();
        if let Some(copy) = copies
            .iter()
            .find(|copy| !findings.iter().any(|finding| finding.names(copy)))
        {
            return failed(format!("doctor does not report the kept copy {}", copy[0].display()));
        }
        let missing = self.ledger.take_missing(state.leadership.cluster, &state.writes());
        let unexcused: Vec<&u32> = missing
            .iter()
            .filter(|(_, excuse)| excuse.is_none())
            .map(|(n, _)| n)
            .collect();
        if !unexcused.is_empty() {
            return failed(format!("acknowledged writes are lost: {unexcused:?}"));
        }
        // The load continues while the copies are read, so the disks are evaluated first.
        let disks: Vec<_> = self.hosts[..self.size].iter().map(|host| host.disk.clone()).collect();
        let mut kept = BTreeSet::new();
        for copy in copies.iter().filter(|_| !missing.is_empty()) {
            kept.extend(self.read_copy(copy)?.into_keys());
        }
        let (mut discarded, mut used) = (Vec::new(), BTreeSet::new());
        for (number, excuse) in missing
            .into_iter()
            .filter_map(|(number, excuse)| Some((number, excuse?)))
        {
            let holders = || (0..).zip(&disks).filter(|(_, disk)| disk.ever.contains(&number));
            let fate = if kept.contains(&number) {
                "in a kept copy"
            } else if holders().next().is_none() {
                "on no disk"
            } else if holders().all(|(_, disk)| disk.tails.contains(&number)) {
                "in an uncommitted tail"
            } else {
                discarded.extend(holders().map(|(host, _)| format!("{number} by m{host}")));
                continue;
            };
            self.totals
                .add(format!("missing writes: {}; {fate}", excuse.describe()), 1);
            used.insert(excuse.describe());
        }
        for excuse in used {
            self.note(format!("writes are missing: {excuse}"));
            self.totals.add(format!("excuses: {excuse}"), 1);
        }
        if discarded.is_empty() {
            return Ok(());
        }
        failed(format!(
            "writes that the cluster lacks were discarded: {}",
            discarded.join(", ")
        ))
    }

    /// Reads a kept copy as the manual describes. One that has lost a volume is unreadable, and holds nothing.
    fn read_copy(&mut self, copy: &[PathBuf]) -> Result<Writes> {
        let file = self.new_path("kept.db").display().to_string();
        let flags = ["--data-dir", "--wal-dir"].iter().zip(copy);
        let flags: Vec<String> = flags.map(|(flag, path)| format!("{flag}={}", path.display())).collect();
        let flags = flags.iter().map(String::as_str);
        let arguments: Vec<&str> = ["snapshot", "save", &file].into_iter().chain(flags).collect();
        // The copy may have this release's format.
        let saved = self.dipperctl(Release::This, &arguments)?;
        if !saved.status.success() {
            self.note(format!("unreadable: {}", String::from_utf8_lossy(&saved.stderr).trim()));
            self.totals.add("kept copies that are unreadable", 1);
            return Ok(Writes::new());
        }
        let mut reader = self.new_host("reader", "", "reader", Release::This)?;
        reader.volumes.truncate(1);
        reader.flags.clear();
        let (data_dir, url) = (reader.volumes[0].display().to_string(), reader.peer.url());
        let restored = self.dipperctl(
            Release::This,
            &[
                "snapshot",
                "restore",
                &file,
                "--name=reader",
                &format!("--data-dir={data_dir}"),
                &format!("--initial-cluster=reader={url}"),
                &format!("--initial-advertise-peer-urls={url}"),
            ],
        )?;
        if !restored.status.success() {
            return failed(format!(
                "a kept copy cannot be restored: {}",
                String::from_utf8_lossy(&restored.stderr)
            ));
        }
        let state = self.start_beside(&mut reader)?;
        self.retire(reader)?;
        Ok(state.writes())
    }

    /// Starts the only member of another cluster, and returns its state.
    pub fn start_beside(&mut self, host: &mut Host) -> Result<State> {
        let began = Instant::now();
        host.start()?;
        while began.elapsed() < DEADLINE && host.last_words.is_none() {
            if let Some(state) = host.gateway.state() {
                return Ok(state);
            }
            self.wait(POLL_EVERY)?;
            host.supervise()?;
        }
        failed(format!("{} does not serve: {:?}", host.name, host.last_words))
    }

    /// Shuts down the members that have left, and makes the whole cluster the starting point.
    fn begin_incident(&mut self, state: &State) -> Result<()> {
        self.check_foreign_files()?;
        (self.size..HOSTS).try_for_each(|host| self.stop(host, Signal::TERM))?;
        self.correct_lists()?;
        for host in &mut self.hosts {
            (host.unmounted, host.is_in_service) = (None, host.is_started());
        }
        self.ledger.begin_incident(state.leadership.cluster, self.size);
        self.memberships = [state.voters()].into();
        self.note(format!("whole, with {} keys", state.keys.len()));
        Ok(())
    }
}
