//! The hosts of one sequence, with their supervisor, the write load, and the checks that run all the time.
//!
//! One thread does all of this, so the ledger knows exactly which writes precede a step.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    thread,
    time::{Duration, Instant},
};

use super::{
    finding::Finding,
    gateway::{PASSWORD, State, Writes},
    host::Host,
    ledger::Ledger,
    plan::{HOSTS, Installed, Plan, Release},
    releases::Programs,
};
use crate::os::command::{Result, failed};
use checkers::rng::Rng;
use testkit::ports::Port;

/// The subdirectory that holds all data, as opposed to logs.
pub const VOLUMES: &str = "volumes";
const WRITE_EVERY: Duration = Duration::from_millis(100);
/// Number of writes between two comparisons of the members.
const OBSERVE_EVERY: u32 = 10;
const DIPPERCTL_TIMEOUT: Duration = Duration::from_mins(2);

/// How often each kind of event has happened.
#[derive(Default)]
pub struct Totals(pub BTreeMap<String, usize>);

impl Totals {
    pub fn add(&mut self, event: impl Into<String>, count: usize) {
        *self.0.entry(event.into()).or_default() += count;
    }
}

/// The hosts of one sequence, and all that the harness knows about them.
pub struct Site {
    pub hosts: Vec<Host>,
    /// The cluster should consist of this many of the first hosts.
    pub size: usize,
    pub ledger: Ledger,
    /// The voters of the last whole cluster, and all that were seen since.
    pub memberships: BTreeSet<Vec<u64>>,
    /// The files of each foreign volume that is mounted, by host.
    pub foreign: BTreeMap<usize, BTreeMap<PathBuf, Vec<u8>>>,
    /// Ports that members may still dial. They stay reserved, so that no other program gets that traffic.
    pub retired_ports: Vec<Port>,
    /// The snapshot file of the new cluster, and the writes that it has at least.
    pub backup: (PathBuf, Writes),
    pub journal: Vec<String>,
    /// The findings of doctor's last run.
    pub findings: Vec<Finding>,
    pub totals: Totals,
    pub has_auth: bool,
    pub programs: Programs,
    pub installed: [Installed; HOSTS],
    /// Whether a list has ever declared only hosts of this release, which allows the cluster version to rise.
    pub may_refuse_last_release: bool,
    has_wal_dir: bool,
    directory: PathBuf,
    rng: Rng,
    began: Instant,
    ticks_unobserved: u32,
    last_write: u32,
    paths_made: u32,
}

impl Site {
    pub fn new(programs: Programs, plan: &Plan, directory: &Path) -> Result<Self> {
        fs::create_dir_all(directory.join(VOLUMES))?;
        let mut site = Self {
            hosts: Vec::new(),
            size: plan.size,
            ledger: Ledger::default(),
            memberships: BTreeSet::new(),
            foreign: BTreeMap::new(),
            retired_ports: Vec::new(),
            backup: Default::default(),
            journal: Vec::new(),
            findings: Vec::new(),
            totals: Totals::default(),
            has_auth: plan.has_auth,
            programs,
            installed: plan.installed,
            may_refuse_last_release: false,
            has_wal_dir: plan.has_wal_dir,
            directory: fs::canonicalize(directory)?,
            rng: Rng::new(plan.seed),
            began: Instant::now(),
            ticks_unobserved: 0,
            last_write: 0,
            paths_made: 0,
        };
        for (index, installed) in plan.installed.iter().enumerate() {
            let host = site.new_host(&format!("m{index}"), "", "original", installed.dipper)?;
            site.hosts.push(host);
        }
        site.note_declared(0..plan.size);
        Ok(site)
    }

    /// Creates a host whose files are named after `name` and `suffix`. Hosts of one `realm` share token and secret.
    pub fn new_host(&mut self, name: &str, suffix: &str, realm: &str, release: Release) -> Result<Host> {
        let label = format!("{name}{suffix}");
        let kinds = &["data", "wal"][..=usize::from(self.has_wal_dir)];
        let volumes = kinds
            .iter()
            .map(|kind| self.new_path(&format!("{label}-{kind}")))
            .collect();
        let dipper = self.programs.dipper.of(release);
        let mut host = Host::new(name, &self.directory.join(label), volumes, dipper, self.has_auth)?;
        let (secret, password) = (self.directory.join(realm), self.directory.join("password"));
        fs::write(&secret, format!("the join secret of the {realm}"))?;
        host.flags = vec![
            "--initial-cluster-state=auto".to_owned(),
            format!("--initial-cluster-token={realm}"),
            format!("--initial-cluster-file={}", host.list.display()),
            format!("--join-secret-file={}", secret.display()),
        ];
        if self.has_auth {
            fs::write(&password, PASSWORD)?;
            host.flags
                .push(format!("--initial-root-password-file={}", password.display()));
        }
        Ok(host)
    }

    /// Returns an unused path for data.
    pub fn new_path(&mut self, label: &str) -> PathBuf {
        self.paths_made += 1;
        self.directory
            .join(VOLUMES)
            .join(format!("{}-{label}", self.paths_made))
    }

    pub fn note(&mut self, text: impl AsRef<str>) {
        let seconds = self.began.elapsed().as_secs_f64();
        let text = text.as_ref().replace(&format!("{}/", self.directory.display()), "");
        self.journal.push(format!("{seconds:7.2} {text}"));
    }

    /// Keeps the members and the load running for `duration`. Slow responses do not count, so it scales with the machine.
    pub fn wait(&mut self, duration: Duration) -> Result<()> {
        (0..duration.as_millis().div_ceil(WRITE_EVERY.as_millis())).try_for_each(|_| self.tick())
    }

    fn tick(&mut self) -> Result<()> {
        self.hosts.iter_mut().try_for_each(Host::supervise)?;
        self.write()?;
        self.ticks_unobserved += 1;
        if self.ticks_unobserved >= OBSERVE_EVERY {
            self.observe()?;
        }
        thread::sleep(WRITE_EVERY);
        Ok(())
    }

    fn write(&mut self) -> Result<()> {
        let running: Vec<usize> = (0..HOSTS).filter(|index| self.hosts[*index].is_running()).collect();
        if !running.is_empty() {
            let index = self.rng.pick(&running);
            self.last_write += 1;
            let identity = self.hosts[index].identity();
            if let Some((cluster, revision)) = self.hosts[index].gateway.put(self.last_write) {
                self.ledger.acknowledge(self.last_write, cluster, revision);
                self.totals.add("writes acknowledged", 1);
                self.saw(index, &identity, [self.last_write])?;
            }
        }
        (0..HOSTS).try_for_each(|index| self.read_log(index).map(drop))
    }

    /// Reads the state of every member that serves, and checks that members under one leader agree.
    pub fn observe(&mut self) -> Result<Vec<Option<State>>> {
        let mut states: Vec<Option<State>> = Vec::new();
        for index in 0..HOSTS {
            let host = &mut self.hosts[index];
            let identity = host.identity();
            let state = host.is_running().then(|| host.gateway.state()).flatten();
            self.saw(
                index,
                &identity,
                state.iter().flat_map(|state| state.writes().into_keys()),
            )?;
            if let Some(state) = &state {
                self.hosts[index].disk.voters = state.voters();
                self.memberships.insert(state.voters());
                self.compare(&states, index, state)?;
            }
            states.push(state);
        }
        self.ticks_unobserved = 0;
        Ok(states)
    }

    /// Compares the state of host `index` with an `earlier` read under the same leader.
    fn compare(&mut self, earlier: &[Option<State>], index: usize, state: &State) -> Result<()> {
        let mut earlier = earlier
            .iter()
            .enumerate()
            .filter_map(|(index, state)| Some((index, state.as_ref()?)));
        let Some((other, before)) = earlier.find(|(_, before)| before.leadership == state.leadership) else {
            return Ok(());
        };
        self.totals.add("states compared", 1);
        let is_same = |a: &State, b: &State| (a.leadership, a.revision, &a.keys) == (b.leadership, b.revision, &b.keys);
        // A write that has timed out may be applied between the two reads. A third read shows that.
        if is_same(before, state)
            || !self.hosts[other]
                .gateway
                .state()
                .is_some_and(|after| is_same(before, &after))
        {
            return Ok(());
        }
        let summary = |state: &State| format!("{} keys at revision {}", state.keys.len(), state.revision);
        failed(format!(
            "two histories pass for one: under one leader, m{other} has {}, and m{index} has {} that differ",
            summary(before),
            summary(state)
        ))
    }

    /// Records that a request, sent when the host's data had `identity`, showed `writes`.
    fn saw(&mut self, index: usize, identity: &[Vec<u8>], writes: impl IntoIterator<Item = u32>) -> Result<()> {
        self.read_log(index)?;
        let host = &mut self.hosts[index];
        let mut writes = writes.into_iter().peekable();
        if writes.peek().is_some() && host.disk.identity == identity {
            host.disk.saw(writes);
        }
        for (_, held) in self
            .ledger
            .incident
            .recoveries
            .iter_mut()
            .filter(|(of, _)| *of == index)
        {
            held.extend(&host.disk.writes);
        }
        Ok(())
    }

    /// Reads the new lines of a member's log, and takes note of recoveries and of replaced data.
    pub fn read_log(&mut self, index: usize) -> Result<Vec<String>> {
        let host = &mut self.hosts[index];
        let identity = host.identity();
        if host.disk.identity != identity {
            host.disk.writes.clear();
            host.disk.identity = identity;
        }
        let lines = host.new_lines()?;
        for line in &lines {
            if line.contains("panicked at") {
                return failed(format!("m{index} {}", line.trim_end()));
            }
            self.check_refusal(index, line)?;
            if line.starts_with('{') && line.contains("forcing a one-member cluster") {
                self.record_recovery(index, line.contains("--force-new-cluster"))?;
            }
        }
        Ok(lines)
    }

    fn record_recovery(&mut self, index: usize, is_by_flag: bool) -> Result<()> {
        let disk = &mut self.hosts[index].disk;
        if is_by_flag && !std::mem::take(&mut disk.may_be_forced) {
            return failed(format!("a leftover --force-new-cluster took effect on m{index}"));
        }
        self.ledger.incident.recoveries.push((index, disk.writes.clone()));
        self.ledger.incident.voters_min = 1;
        let means = if is_by_flag {
            "--force-new-cluster"
        } else {
            "dipperctl recover"
        };
        self.totals.add(format!("recoveries by {means}"), 1);
        self.note(format!("m{index} continues alone, by {means}"));
        Ok(())
    }

    /// Returns the release of `dipperctl` on a random declared host.
    pub fn any_dipperctl(&mut self) -> Release {
        self.rng.pick(&self.installed[..self.size]).dipperctl
    }

    /// Runs the `dipperctl` of `release` with the declared members as endpoints, while the load continues.
    pub fn dipperctl(&mut self, release: Release, arguments: &[&str]) -> Result<Output> {
        if release == Release::Last {
            self.totals.add("runs of the last release's dipperctl", 1);
        }
        let (stdout, stderr) = (self.directory.join("stdout"), self.directory.join("stderr"));
        let mut command = Command::new(self.programs.dipperctl.of(release));
        if !arguments.iter().any(|argument| argument.starts_with("--endpoints")) {
            let endpoints: Vec<String> = self.hosts[..self.size].iter().map(|host| host.client.url()).collect();
            command.arg(format!("--endpoints={}", endpoints.join(",")));
        }
        command
            .args(self.has_auth.then(|| format!("--user=root:{PASSWORD}")))
            .args(arguments);
        command
            .stdin(Stdio::null())
            .stdout(fs::File::create(&stdout)?)
            .stderr(fs::File::create(&stderr)?);
        let (mut child, began) = (command.spawn()?, Instant::now());
        let mut ticked = Ok(());
        while ticked.is_ok() && child.try_wait()?.is_none() {
            ticked = self.tick();
            if began.elapsed() > DIPPERCTL_TIMEOUT {
                ticked = failed(format!(
                    "dipperctl {arguments:?} has not exited after {DIPPERCTL_TIMEOUT:?}"
                ));
            }
        }
        child.kill()?;
        let status = child.wait()?;
        ticked?;
        Ok(Output {
            status,
            stdout: fs::read(stdout)?,
            stderr: fs::read(stderr)?,
        })
    }

    /// Returns the list that every member should have.
    pub fn correct_list(&self) -> String {
        list_of(&self.hosts[..self.size])
    }
}

/// Returns the list that declares `hosts`.
pub fn list_of<'a>(hosts: impl IntoIterator<Item = &'a Host>) -> String {
    let item = |host: &Host| format!("{}={}\n", host.name, host.peer.url());
    hosts.into_iter().map(item).collect()
}
