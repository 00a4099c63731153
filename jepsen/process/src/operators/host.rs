//! One machine: a member's process, its volumes and its configuration.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{BufRead, BufReader},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Child,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use testkit::{member::Member as Process, ports::Port};

use super::{gateway::Gateway, ledger::Disk, plan::Volumes};
use crate::os::{
    command::{Result, failed},
    tasks::{SIGNAL_POLL, poll},
};

/// Time after which the supervisor restarts a member that has exited.
const RESTART_AFTER: Duration = Duration::from_secs(1);
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Volumes that are not mounted: a snapshot, or the originals behind empty mount points.
#[derive(Clone)]
pub struct Shelved {
    /// The directory of each volume, by its index in [`Host::volumes`].
    pub directories: BTreeMap<usize, PathBuf>,
    pub disk: Disk,
}

/// A machine that runs one member.
pub struct Host {
    pub name: String,
    pub client: Port,
    pub peer: Port,
    pub gateway: Gateway,
    /// The data directory, and the WAL directory if there is one.
    pub volumes: Vec<PathBuf>,
    pub disk: Disk,
    pub snapshots: Vec<Shelved>,
    pub unmounted: Option<Shelved>,
    pub list: PathBuf,
    pub flags: Vec<String>,
    pub has_force_flag: bool,
    /// Whether the operator cannot start the member yet.
    pub is_given_up: bool,
    /// Whether the member has been started since the cluster was last whole without it.
    pub is_in_service: bool,
    /// The error with which the process last exited, until it has stayed up for a while.
    pub last_words: Option<String>,
    /// When the supervisor may start the member. `None` if it has been stopped.
    start_at: Option<Instant>,
    process: Process,
    log: BufReader<File>,
    last_line: String,
}

impl Host {
    /// Creates a stopped host. Its log and its list are named after `stem`.
    pub fn new(name: &str, stem: &Path, volumes: Vec<PathBuf>, dipper: &Path, has_auth: bool) -> Result<Self> {
        volumes.iter().try_for_each(fs::create_dir_all)?;
        let client = Port::reserve();
        let peer = Port::reserve();
        let log_path = stem.with_extension("log");
        let mut process = Process::new(volumes[0].clone(), log_path.clone(), client.url(), peer.url());
        dipper.clone_into(&mut process.binary);
        File::create(&log_path)?;
        Ok(Self {
            name: name.to_owned(),
            gateway: Gateway::new((Ipv4Addr::LOCALHOST, client.number()).into(), has_auth),
            client,
            peer,
            volumes,
            disk: Disk::default(),
            snapshots: Vec::new(),
            unmounted: None,
            list: stem.with_extension("list"),
            flags: Vec::new(),
            has_force_flag: false,
            is_given_up: false,
            is_in_service: false,
            last_words: None,
            start_at: None,
            process,
            log: BufReader::new(File::open(&log_path)?),
            last_line: String::new(),
        })
    }

    /// Replaces the binary for the next start.
    pub fn install(&mut self, dipper: &Path) {
        dipper.clone_into(&mut self.process.binary);
    }

    /// Starts the member, and restarts it whenever it exits.
    pub fn start(&mut self) -> Result<()> {
        self.start_at = Some(Instant::now());
        self.is_in_service = true;
        self.supervise()
    }

    pub fn is_started(&self) -> bool {
        self.start_at.is_some()
    }

    pub fn is_running(&self) -> bool {
        self.process.child.is_some()
    }

    pub fn supervise(&mut self) -> Result<()> {
        let Some(start_at) = self.start_at else { return Ok(()) };
        match self.process.child.as_mut().map(Child::try_wait).transpose()? {
            Some(Some(_)) => {
                self.process.child = None;
                self.start_at = Some(Instant::now() + RESTART_AFTER);
                self.last_words = fs::read_to_string(&self.process.log)?.lines().last().map(str::to_owned);
            }
            Some(None) if start_at.elapsed() > 5 * RESTART_AFTER => self.last_words = None,
            None if Instant::now() >= start_at => self.spawn(),
            _ => {}
        }
        Ok(())
    }

    fn spawn(&mut self) {
        // An operator may have changed these since the last start.
        self.process.peer_url = self.peer.url();
        self.process.data_dir.clone_from(&self.volumes[0]);
        let mut arguments = self.process.identity_flags(&self.name);
        arguments.extend(self.volumes.get(1).map(|wal| format!("--wal-dir={}", wal.display())));
        arguments.extend(["--memory-budget=64MiB", "--bcrypt-cost=4"].map(String::from));
        // Fewer heartbeats save CPU time, and a busy machine causes fewer elections.
        arguments.extend(["--heartbeat-interval=100", "--election-timeout=800"].map(String::from));
        arguments.extend_from_slice(&self.flags);
        arguments.extend(self.has_force_flag.then(|| "--force-new-cluster".to_owned()));
        self.process.arguments = arguments;
        self.process.spawn();
    }

    /// Ends the process with `signal`, and keeps the supervisor from restarting it.
    pub fn stop(&mut self, signal: Signal) -> Result<()> {
        self.start_at = None;
        self.last_words = None;
        self.signal(signal);
        if signal == Signal::KILL && self.is_running() {
            self.disk.crash();
        }
        if self.is_running() && poll(SIGNAL_TIMEOUT, SIGNAL_POLL, || self.process.exited()).is_none() {
            return failed(format!(
                "{} has not exited {SIGNAL_TIMEOUT:?} after {signal:?}",
                self.name
            ));
        }
        Ok(())
    }

    fn signal(&self, signal: Signal) {
        if self.is_running() {
            self.process.signal(signal);
        }
    }

    /// Copies the volumes as they are at one instant.
    pub fn copy_volumes(&self, to: &[PathBuf]) -> Result<()> {
        self.signal(Signal::STOP);
        let paused = || (!self.has_running_thread()).then_some(());
        if poll(SIGNAL_TIMEOUT, SIGNAL_POLL, paused).is_none() {
            return failed(format!("{} has not paused after {SIGNAL_TIMEOUT:?}", self.name));
        }
        self.volumes.iter().zip(to).try_for_each(|(from, to)| copy(from, to))?;
        self.signal(Signal::CONT);
        Ok(())
    }

    fn has_running_thread(&self) -> bool {
        let threads = self
            .process
            .child
            .iter()
            .flat_map(|child| fs::read_dir(format!("/proc/{}/task", child.id())));
        let mut states = threads
            .flatten()
            .flatten()
            .flat_map(|thread| fs::read_to_string(thread.path().join("stat")));
        states.any(|stat| !stat.contains(") T ") && !stat.contains(") Z "))
    }

    /// Returns the complete lines that the member has logged since the last call.
    pub fn new_lines(&mut self) -> Result<Vec<String>> {
        let mut lines = Vec::new();
        loop {
            let mut line = String::new();
            let length = self.log.read_line(&mut line)?;
            if !line.ends_with('\n') {
                self.log.seek_relative(-(length as i64))?;
                return Ok(lines);
            }
            self.last_line.clone_from(&line);
            lines.push(line);
        }
    }

    pub fn last_line(&self) -> &str {
        self.last_line.trim_end()
    }

    /// Returns the line of the log that tells why a started member does not run.
    pub fn complaint(&self) -> Option<&str> {
        let is_waiting = self.is_running() && self.last_line.contains("waiting to start");
        self.last_words.as_deref().or(is_waiting.then(|| self.last_line()))
    }

    /// Returns the ID of the cluster that the data directory belongs to.
    pub fn cluster(&self) -> Option<u64> {
        let format = fs::read_to_string(self.volumes[0].join("FORMAT")).ok()?;
        let id = format.lines().find_map(|line| line.strip_prefix("cluster: "))?;
        u64::from_str_radix(id, 16).ok()
    }

    /// Returns how many peer connections have broken, other than by a timeout.
    pub fn disconnects(&self) -> Result<usize> {
        let is_broken = |line: &&str| line.contains("peer is unreachable") && !line.contains("no answer");
        Ok(fs::read_to_string(&self.process.log)?.lines().filter(is_broken).count())
    }

    pub fn write_list(&self, text: &str) -> Result<()> {
        let temporary = self.list.with_extension("new");
        fs::write(&temporary, text)?;
        Ok(fs::rename(temporary, &self.list)?)
    }

    /// Returns the indexes of the selected volumes.
    pub fn select(&self, volumes: Volumes) -> Vec<usize> {
        match volumes {
            Volumes::All => (0..self.volumes.len()).collect(),
            Volumes::Data => vec![0],
            Volumes::Wal => vec![self.volumes.len() - 1],
        }
    }

    /// Returns the FORMAT files, which change when the member replaces its data.
    pub fn identity(&self) -> Vec<Vec<u8>> {
        let read = |volume: &PathBuf| fs::read(volume.join("FORMAT")).unwrap_or_default();
        self.volumes.iter().map(read).collect()
    }

    /// Returns each copy in `diverged/`, as its directory on each volume.
    pub fn kept_copies(&self) -> Vec<Vec<PathBuf>> {
        let entries = self
            .volumes
            .iter()
            .flat_map(|volume| fs::read_dir(volume.join("diverged")));
        let mut copies = BTreeMap::<_, Vec<PathBuf>>::new();
        for entry in entries.flatten().flatten() {
            copies.entry(entry.file_name()).or_default().push(entry.path());
        }
        copies.into_values().collect()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        drop(self.stop(Signal::KILL));
    }
}

/// Copies a directory, except for the large file in which a member reserves disk space.
pub fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &to.join(entry.file_name()))?;
        } else if entry.file_name() != "RESERVE" {
            fs::copy(entry.path(), to.join(entry.file_name()))?;
        }
    }
    Ok(())
}

/// Returns the contents of all files below `directory`, by their path within it.
pub fn contents(directory: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let (path, name) = entry.map(|entry| (entry.path(), PathBuf::from(entry.file_name())))?;
        if path.is_dir() {
            files.extend(
                contents(&path)?
                    .into_iter()
                    .map(|(below, bytes)| (name.join(below), bytes)),
            );
        } else {
            files.insert(name, fs::read(path)?);
        }
    }
    Ok(files)
}
