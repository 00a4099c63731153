//! Performs the steps of a plan, and tells the ledger what each one destroys.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{
    host::{Host, Shelved, contents, copy},
    ledger::Disk,
    plan::{Event, File, Step, Typo, Volumes},
    site::{Site, list_of},
};
use crate::os::command::{Result, failed};
use testkit::ports::Port;

/// Maximum time that [`Step::KillAt`] waits for its event. A removal waits until members have been connected for 5 s.
const EVENT_TIMEOUT: Duration = Duration::from_secs(8);
const REHEARSAL: Duration = Duration::from_secs(4);
/// Number of broken peer connections that a busy machine can explain during a rehearsal.
const DISCONNECTS_MAX: usize = 4;
/// The name and contents of a file that the operator keeps on every volume.
pub const NOTES: (&str, &str) = ("notes.txt", "not a file of the member");

impl Site {
    pub fn perform(&mut self, step: &Step) -> Result<()> {
        self.note(format!("{step:?}"));
        self.totals.add("steps", 1);
        match *step {
            Step::Start(host) if self.hosts[host].is_given_up => Ok(()),
            Step::Start(host) => self.hosts[host].start(),
            Step::Kill(host) => self.stop(host, Signal::KILL),
            Step::Stop(host) => self.stop(host, Signal::TERM),
            Step::Wait(ms) => self.wait(Duration::from_millis(ms)),
            Step::Wipe(host, volumes) => self.wipe(host, volumes),
            Step::Unmount(host, volumes) => self.unmount(host, volumes),
            Step::Remount(host) => self.remount(host),
            Step::Snapshot(host) => self.snapshot(host),
            Step::Restore(host, volumes, age) => self.restore(host, volumes, age),
            Step::Damage(host, file) => self.damage(host, file),
            Step::Intrude(host, intrusion) => self.intrude(host, intrusion),
            Step::RestoreBackup => self.restore_backup(),
            Step::Settle => self.settle(),
            Step::MountForeign(host) => self.mount_foreign(host),
            Step::Force(host) => self.force(host),
            Step::GiveUp(host) => self.give_up(host),
            Step::Mistype(host, typo) => self.mistype(host, typo),
            Step::Declare(host) => self.hosts[host].write_list(&self.correct_list()),
            Step::Resize(size) => {
                self.size = size;
                self.allow_voters(size);
                self.note_declared(0..size);
                Ok(())
            }
            Step::Move(host) => {
                self.stop(host, Signal::TERM)?;
                let old = std::mem::replace(&mut self.hosts[host].peer, Port::reserve());
                self.retired_ports.push(old);
                Ok(())
            }
            Step::KillAt(host, event, delay_ms) => self.kill_at(host, event, Duration::from_millis(delay_ms)),
            Step::Rehearse { has_own_secret } => self.rehearse(has_own_secret),
        }
    }

    pub fn stop(&mut self, host: usize, signal: Signal) -> Result<()> {
        if self.hosts[host].is_running() {
            self.observe()?;
        }
        self.hosts[host].stop(signal)?;
        self.read_log(host).map(drop)
    }

    fn allow_voters(&mut self, count: usize) {
        let incident = &mut self.ledger.incident;
        incident.voters_min = incident.voters_min.min(count);
    }

    /// Kills a member whose volumes are about to be replaced.
    fn prepare(&mut self, host: usize) -> Result<()> {
        self.stop(host, Signal::KILL)?;
        self.check_foreign_files()?;
        if self.foreign.remove(&host).is_some() {
            self.hosts[host].volumes.iter().try_for_each(|volume| empty(volume))?;
        }
        Ok(())
    }

    /// Records that the harness has changed the volumes of `host`. `earlier` describes them if they hold an older state.
    fn replaced(&mut self, index: usize, earlier: Option<Disk>) {
        let host = &mut self.hosts[index];
        // The record of a used flag is in the data directory, and only an older directory can lack it.
        let may_be_forced = host.disk.may_be_forced && host.volumes[0].join("FORMAT").exists();
        let is_rollback = earlier.is_some();
        host.disk = earlier.unwrap_or(Disk {
            may_be_forced,
            ..Disk::default()
        });
        self.harm(index, is_rollback);
        let (voters, incident) = (&self.hosts[index].disk.voters, &mut self.ledger.incident);
        if !voters.is_empty() {
            let is_replaced = self.memberships.iter().any(|seen| seen != voters);
            incident.has_replaced_quorum |= is_replaced && 2 * incident.rolled_back.len() > voters.len();
            incident.voters_min = incident.voters_min.min(voters.len());
        }
    }

    fn harm(&mut self, index: usize, is_rollback: bool) {
        let harmed = &self.ledger.incident.harmed;
        let is_in_use =
            |(at, host): &(usize, &Host)| *at < self.size || *at == index || host.is_started() || harmed.contains(at);
        let held = |host: &Host| {
            if host.is_given_up {
                BTreeSet::new()
            } else {
                host.disk.writes.clone()
            }
        };
        let hosts = self.hosts.iter().enumerate().filter(is_in_use);
        let held = hosts.map(|(index, host)| (index, held(host))).collect();
        self.ledger.harm(index, is_rollback, &held);
    }

    pub fn wipe(&mut self, host: usize, volumes: Volumes) -> Result<()> {
        self.prepare(host)?;
        for volume in self.hosts[host].select(volumes) {
            empty(&self.hosts[host].volumes[volume])?;
        }
        self.replaced(host, None);
        Ok(())
    }

    fn unmount(&mut self, host: usize, volumes: Volumes) -> Result<()> {
        self.prepare(host)?;
        let mut directories = BTreeMap::new();
        for volume in self.hosts[host].select(volumes) {
            let (hidden, mounted) = (self.new_path("unmounted"), &self.hosts[host].volumes[volume]);
            fs::rename(mounted, &hidden)?;
            empty(mounted)?;
            directories.insert(volume, hidden);
        }
        let disk = self.hosts[host].disk.clone();
        self.hosts[host].unmounted = Some(Shelved { directories, disk });
        self.replaced(host, None);
        Ok(())
    }

    pub fn remount(&mut self, index: usize) -> Result<()> {
        let Some(Shelved { directories, mut disk }) = self.hosts[index].unmounted.take() else {
            return Ok(());
        };
        self.prepare(index)?;
        let host = &self.hosts[index];
        for (volume, hidden) in directories {
            fs::remove_dir_all(&host.volumes[volume])?;
            fs::rename(hidden, &host.volumes[volume])?;
        }
        // The member may have replaced the data on the volume that stayed mounted.
        if host.identity() != disk.identity {
            disk = forget_writes(disk);
        }
        self.replaced(index, Some(disk));
        Ok(())
    }

    pub fn snapshot(&mut self, index: usize) -> Result<()> {
        if self.foreign.contains_key(&index) {
            return Ok(());
        }
        self.observe()?;
        let directories: Vec<PathBuf> = (0..self.hosts[index].volumes.len())
            .map(|_| self.new_path("snapshot"))
            .collect();
        let host = &mut self.hosts[index];
        let mut disk = host.disk.clone();
        disk.crash();
        host.copy_volumes(&directories)?;
        let directories = directories.into_iter().enumerate().collect();
        host.snapshots.push(Shelved { directories, disk });
        Ok(())
    }

    pub fn restore(&mut self, index: usize, volumes: Volumes, age: usize) -> Result<()> {
        let snapshots = &self.hosts[index].snapshots;
        let Some(snapshot) = snapshots.get(snapshots.len().saturating_sub(age + 1)).cloned() else {
            return Ok(());
        };
        self.prepare(index)?;
        let host = &self.hosts[index];
        let selected = host.select(volumes);
        for volume in &selected {
            empty(&host.volumes[*volume])?;
            copy(&snapshot.directories[volume], &host.volumes[*volume])?;
        }
        let mut disk = snapshot.disk;
        if selected.len() < host.volumes.len() {
            disk = forget_writes(disk);
            disk.may_be_forced |= host.disk.may_be_forced;
        }
        self.replaced(index, Some(disk));
        Ok(())
    }

    fn damage(&mut self, index: usize, file: File) -> Result<()> {
        self.prepare(index)?;
        let volumes = &self.hosts[index].volumes;
        let (volume, directory, prefix) = match file {
            File::StateManifest => (&volumes[0], "kv", "MANIFEST-"),
            File::LogManifest => (&volumes[volumes.len() - 1], "raft", "MANIFEST-"),
            File::Format => (&volumes[0], "", "FORMAT"),
        };
        for path in find(&volume.join(directory), prefix, !directory.is_empty()) {
            fs::OpenOptions::new()
                .write(true)
                .open(path)?
                .write_all_at(&[b'?'; 64], 0)?;
        }
        self.replaced(index, None);
        Ok(())
    }

    /// Mounts the WAL volume of another cluster's member or, without `--wal-dir`, the data of another program.
    fn mount_foreign(&mut self, index: usize) -> Result<()> {
        self.wipe(index, Volumes::All)?;
        let volumes = self.hosts[index].volumes.clone();
        if let Some(wal_dir) = volumes.get(1) {
            let mut other = self.new_host("other", "", "other-cluster", self.installed[index].dipper)?;
            other.write_list(&list_of([&other]))?;
            self.start_beside(&mut other)?;
            other.stop(Signal::KILL)?;
            copy(&other.volumes[1], wal_dir)?;
        } else {
            fs::create_dir(volumes[0].join("kv"))?;
            fs::write(volumes[0].join("kv/table"), "the data of another program")?;
        }
        self.foreign.insert(index, contents(&volumes[volumes.len() - 1])?);
        Ok(())
    }

    /// Checks that no member has changed a file of another owner.
    pub fn check_foreign_files(&self) -> Result<()> {
        for (index, host) in self.hosts.iter().enumerate() {
            let last = &host.volumes[host.volumes.len() - 1];
            let files = self.foreign.get(&index).into_iter().flatten();
            let files = files.map(|(path, bytes)| (last.join(path), &bytes[..]));
            let notes = host
                .volumes
                .iter()
                .map(|volume| (volume.join(NOTES.0), NOTES.1.as_bytes()));
            let is_changed = |(path, bytes): &(PathBuf, &[u8])| fs::read(path).ok().as_deref() != Some(bytes);
            if let Some((path, _)) = files.chain(notes).find(is_changed) {
                return failed(format!(
                    "m{index} has changed or moved the foreign file {}",
                    path.display()
                ));
            }
        }
        Ok(())
    }

    pub fn force(&mut self, index: usize) -> Result<()> {
        self.stop(index, Signal::KILL)?;
        let host = &mut self.hosts[index];
        if !std::mem::replace(&mut host.has_force_flag, true) {
            // Restoring a disk from before the flag is the same as setting the flag for that disk.
            let shelved = host.snapshots.iter_mut().chain(&mut host.unmounted);
            shelved.for_each(|shelved| shelved.disk.may_be_forced = true);
            host.disk.may_be_forced = host.volumes[0].join("FORMAT").exists();
        }
        Ok(())
    }

    fn give_up(&mut self, index: usize) -> Result<()> {
        self.stop(index, Signal::KILL)?;
        self.hosts[index].is_given_up = true;
        self.harm(index, false);
        Ok(())
    }

    fn mistype(&mut self, index: usize, typo: Typo) -> Result<()> {
        let (correct, unused) = (self.correct_list(), Port::reserve());
        let item = |host: usize| list_of([&self.hosts[host]]);
        let list = match typo {
            Typo::Syntax(host) => correct.replace(&item(host), &item(host).replace('=', " ")),
            Typo::Port(host) => correct.replace(&item(host), &format!("m{host}={}\n", unused.url())),
            Typo::Omit(host) => correct.replace(&item(host), ""),
            Typo::Only(host) => item(host),
        };
        self.retired_ports.push(unused);
        match typo {
            Typo::Omit(host) => self.note_declared((0..self.size).filter(|other| *other != host)),
            Typo::Only(host) => self.note_declared([host]),
            Typo::Syntax(_) | Typo::Port(_) => {}
        }
        self.allow_voters(list.lines().count().max(1));
        self.hosts[index].write_list(&list)
    }

    fn kill_at(&mut self, index: usize, event: Event, delay: Duration) -> Result<()> {
        let text = match event {
            Event::FoundDamage => "this member's data is damaged",
            Event::SetAside => "set this member's data aside",
            Event::Joining => "joining a cluster",
            Event::Dismissed => "this member was dismissed",
        };
        let (began, _watch) = (Instant::now(), self.hosts[index].gateway.watch());
        while began.elapsed() < EVENT_TIMEOUT && self.hosts[index].is_running() {
            if self.read_log(index)?.iter().any(|line| line.contains(text)) {
                self.totals.add(format!("kills at {event:?}"), 1);
                thread::sleep(delay);
                break;
            }
            thread::sleep(Duration::from_millis(5));
        }
        self.hosts[index].stop(Signal::KILL)
    }

    /// Runs a copy of the cluster with its own list, and checks that the original does not notice.
    fn rehearse(&mut self, has_own_secret: bool) -> Result<()> {
        let realm = if has_own_secret { "rehearsal" } else { "original" };
        let mut copies = Vec::new();
        for index in 0..self.size {
            let copy = self.new_host(&format!("m{index}"), "-copy", realm, self.installed[index].dipper)?;
            self.hosts[index].copy_volumes(&copy.volumes)?;
            copies.push(copy);
        }
        // The pauses for the copies may break connections too.
        self.wait(Duration::from_millis(500))?;
        let disconnects = |site: &Self| -> Result<usize> { site.hosts.iter().map(Host::disconnects).sum() };
        let members_before = self.await_whole()?.members;
        let (before, list) = (disconnects(self)?, list_of(&copies));
        for copy in &mut copies {
            copy.write_list(&list)?;
            copy.start()?;
        }
        self.wait(REHEARSAL)?;
        let broken = disconnects(self)? - before;
        // No write of the load has the number 0.
        for copy in &mut copies {
            copy.gateway.put(0);
        }
        let after = self.await_whole()?;
        if broken > DISCONNECTS_MAX || after.members != members_before || after.writes().contains_key(&0) {
            let members = &after.members;
            return failed(format!(
                "a copy disturbed the original: {broken} connections broke; members: {members:?}"
            ));
        }
        copies.into_iter().try_for_each(|copy| self.retire(copy))
    }

    /// Kills a host that was started beside the cluster, and deletes its data.
    pub fn retire(&mut self, mut host: Host) -> Result<()> {
        host.stop(Signal::KILL)?;
        self.retired_ports
            .push(std::mem::replace(&mut host.peer, Port::reserve()));
        Ok(host.volumes.iter().try_for_each(fs::remove_dir_all)?)
    }
}

/// Makes `volume` an empty volume, apart from the operator's notes.
pub fn empty(volume: &Path) -> Result<()> {
    if volume.exists() {
        fs::remove_dir_all(volume)?;
    }
    fs::create_dir(volume)?;
    Ok(fs::write(volume.join(NOTES.0), NOTES.1)?)
}

/// Returns the description of a disk whose two volumes may not belong together.
fn forget_writes(disk: Disk) -> Disk {
    Disk {
        voters: disk.voters,
        may_be_forced: disk.may_be_forced,
        ..Disk::default()
    }
}

/// Returns the files in `directory` whose name starts with `prefix`.
fn find(directory: &Path, prefix: &str, is_recursive: bool) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.path().is_dir() && is_recursive {
            found.extend(find(&entry.path(), prefix, true));
        } else if entry.file_name().to_string_lossy().starts_with(prefix) {
            found.push(entry.path());
        }
    }
    found
}
