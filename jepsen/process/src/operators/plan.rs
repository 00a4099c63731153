//! The sequence that a seed draws. Every step is valid in every state, so accidents can be combined freely.

mod step;

use std::fmt;

use checkers::rng::Rng;

pub use self::step::{Event, File, Intrusion, Step, Typo, Volumes};

/// Number of hosts, including those that are not declared at first.
pub const HOSTS: usize = 5;

/// A cluster's configuration, and what happens to it.
pub struct Plan {
    pub seed: u64,
    pub size: usize,
    pub has_wal_dir: bool,
    pub has_auth: bool,
    /// The releases that each host has at first.
    pub installed: [Installed; HOSTS],
    /// The accidents of one incident follow each other without a wait for the cluster to heal.
    pub incidents: Vec<Vec<Accident>>,
}

/// The release of a program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Release {
    #[default]
    This,
    Last,
}

/// The releases of a host's programs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Installed {
    pub dipper: Release,
    pub dipperctl: Release,
}

/// A few steps that belong together.
pub struct Accident {
    pub name: &'static str,
    pub steps: Vec<Step>,
}

/// The name, weight and generator of each kind of accident.
const ACCIDENTS: [(&str, u64, fn(&mut Author)); 17] = [
    ("change the volumes of running members", 9, Author::intrude),
    ("chain recoveries and restores", 2, Author::chain),
    ("wipe", 3, Author::wipe),
    ("unmount", 4, Author::unmount),
    ("restore snapshots", 5, Author::restore),
    ("restore an earlier snapshot", 2, Author::restore_earlier),
    ("force a member", 3, Author::force),
    ("restart all members", 2, Author::restart),
    ("give up a quorum", 3, Author::give_up),
    ("mistype the list", 3, Author::mistype),
    ("move an address", 3, Author::relocate),
    ("kill during a repair", 2, Author::interrupt_repair),
    ("resize", 3, Author::resize),
    ("damage a file", 2, Author::damage),
    ("mount a foreign volume", 1, Author::mount_foreign),
    ("stop a member", 1, Author::stop),
    ("start a copy", 1, Author::rehearse),
];

impl Plan {
    pub fn draw(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let size = if rng.permille(200) { 5 } else { 3 };
        let (has_wal_dir, has_auth) = (rng.permille(350), rng.permille(250));
        let mut author = Author {
            rng,
            size,
            has_wal_dir,
            is_whole: true,
            flagged: None,
            repairs: [0; HOSTS],
            steps: Vec::new(),
        };
        let count = 2 + author.rng.below(2);
        Self {
            seed,
            size,
            has_wal_dir,
            has_auth,
            installed: Default::default(),
            incidents: (0..count).map(|_| author.incident()).collect(),
        }
    }

    /// Draws the releases of each host. The steps stay the same, so a failure can be compared with an unmixed run.
    pub fn with_mixed_releases(mut self) -> Self {
        let mut rng = Rng::new(!self.seed);
        for installed in &mut self.installed {
            installed.dipper = rng.pick(&[Release::This, Release::Last]);
            installed.dipperctl = rng.pick(&[Release::This, Release::Last]);
        }
        self
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (size, wal_dir, auth) = (self.size, self.has_wal_dir, self.has_auth);
        write!(f, "{size} members, --wal-dir {wal_dir}, authentication {auth}")?;
        let dipper = self.installed.map(|installed| installed.dipper);
        let dipperctl = self.installed.map(|installed| installed.dipperctl);
        if dipper.contains(&Release::Last) || dipperctl.contains(&Release::Last) {
            write!(f, "\n  releases: dipper {dipper:?}, dipperctl {dipperctl:?}")?;
        }
        for (number, incident) in (1..).zip(&self.incidents) {
            for Accident { name, steps } in incident {
                write!(f, "\n  incident {number}, {name}: {steps:?}")?;
            }
        }
        Ok(())
    }
}

/// The state from which accidents are drawn.
struct Author {
    rng: Rng,
    size: usize,
    has_wal_dir: bool,
    /// Whether nothing has happened yet in this incident.
    is_whole: bool,
    /// The host that has a leftover `--force-new-cluster`.
    flagged: Option<usize>,
    /// How often each host may have been repaired.
    repairs: [u32; HOSTS],
    steps: Vec<Step>,
}

impl Author {
    fn incident(&mut self) -> Vec<Accident> {
        let count = self.rng.pick(&[1, 1, 2, 2, 3]);
        let table = ACCIDENTS
            .iter()
            .flat_map(|kind| std::iter::repeat_n(kind, kind.1 as usize));
        let table: Vec<_> = table.collect();
        let mut accidents = Vec::new();
        while accidents.len() < count {
            let (name, _, generate) = *self.rng.pick(&table);
            self.is_whole = accidents.is_empty();
            generate(self);
            let steps = std::mem::take(&mut self.steps);
            accidents.extend((!steps.is_empty()).then_some(Accident { name, steps }));
        }
        accidents
    }

    fn intrude(&mut self) {
        // A member that is being repaired restarts, and may then use whatever is at its paths.
        if self.is_whole {
            let hosts = self.some();
            let intrusion = self
                .rng
                .pick(&[Intrusion::MountOver, Intrusion::Move, Intrusion::Restore]);
            self.each(&hosts, |host| Step::Intrude(host, intrusion));
            self.start(&hosts);
        }
    }

    fn chain(&mut self) {
        for _ in 0..3 {
            self.steps.push(Step::Settle);
            if self.rng.permille(400) {
                self.give_up();
            } else {
                self.steps.push(Step::RestoreBackup);
            }
        }
        self.steps.push(Step::Settle);
    }

    fn wipe(&mut self) {
        let hosts = self.some();
        for &host in &hosts {
            let volumes = self.volumes(host);
            self.steps.push(Step::Wipe(host, volumes));
        }
        self.start(&hosts);
    }

    fn unmount(&mut self) {
        let hosts = self.some();
        for &host in &hosts {
            let volumes = self.volumes(host);
            self.steps.push(Step::Unmount(host, volumes));
        }
        self.start(&hosts);
        self.wait(&[300, 1500, 4000]);
        let remounted: Vec<usize> = hosts.into_iter().filter(|_| self.rng.permille(850)).collect();
        self.each(&remounted, Step::Remount);
        self.start(&remounted);
    }

    fn restore(&mut self) {
        let hosts = if self.rng.permille(500) {
            self.all()
        } else {
            self.some()
        };
        for &host in &hosts {
            self.steps.push(Step::Snapshot(host));
            self.wait(&[0, 0, 300, 2000]);
        }
        self.wait(&[0, 500, 2000]);
        self.restore_hosts(&hosts, 0);
    }

    /// Restores snapshots that may predate repairs, resizes and recoveries.
    fn restore_earlier(&mut self) {
        let (hosts, age) = (self.some(), self.rng.below(3) as usize);
        self.restore_hosts(&hosts, age);
    }

    fn restore_hosts(&mut self, hosts: &[usize], age: usize) {
        for &host in hosts {
            let volumes = if self.rng.permille(300) {
                self.volumes(host)
            } else {
                Volumes::All
            };
            self.steps.push(Step::Restore(host, volumes, age));
        }
        // The hosts are in the order of their snapshots, so the newest copy starts last.
        if let Some((last, first)) = hosts.split_last().filter(|_| self.rng.permille(500)) {
            self.each(first, Step::Start);
            self.wait(&[1000, 3000]);
            self.steps.push(Step::Start(*last));
        } else {
            self.start(hosts);
        }
    }

    fn force(&mut self) {
        let hosts = self.all();
        let (forced, others) = (hosts[0], &hosts[1..]);
        self.flagged = Some(forced);
        // Otherwise the flag is refused, because a quorum responds.
        if self.rng.permille(850) {
            self.steps.push(Step::Kill(forced));
            self.wait(&[0, 0, 1500]);
            self.each(others, Step::Kill);
        }
        self.steps
            .extend([Step::Force(forced), Step::Start(forced), Step::Wait(2000)]);
        match self.rng.below(3) {
            0 => self.each(others, |host| Step::Wipe(host, Volumes::All)),
            1 => {
                self.steps.push(Step::Stop(forced));
                self.each(others, Step::Start);
                self.steps.push(Step::Wait(3000));
            }
            _ => {}
        }
        self.start(&hosts);
    }

    /// Restarts all members. One with a leftover flag starts first, sometimes after it has been rebuilt.
    fn restart(&mut self) {
        let (hosts, first) = (self.all(), self.one());
        let first = self.flagged.filter(|host| *host < self.size).unwrap_or(first);
        if self.flagged == Some(first) && self.rng.permille(700) {
            self.steps
                .extend([Step::Wipe(first, Volumes::All), Step::Start(first), Step::Wait(4000)]);
        }
        self.each(&hosts, Step::Kill);
        self.steps.extend([Step::Start(first), Step::Wait(1500)]);
        self.start(&hosts);
    }

    fn give_up(&mut self) {
        let mut hosts = self.all();
        hosts.truncate((self.size / 2 + 1).min(self.size - 1));
        // A survivor that was down lacks the last writes.
        if let Some(survivor) = (0..self.size).find(|host| !hosts.contains(host) && self.rng.permille(500)) {
            self.steps.extend([Step::Kill(survivor), Step::Wait(2000)]);
        }
        for host in hosts {
            self.steps.push(Step::GiveUp(host));
            self.steps
                .extend(self.rng.permille(400).then_some(Step::Wipe(host, Volumes::All)));
        }
    }

    fn mistype(&mut self) {
        let (hosts, item) = (self.some(), self.one());
        let typos: [fn(usize) -> Typo; 5] = [Typo::Syntax, Typo::Syntax, Typo::Port, Typo::Omit, Typo::Only];
        let typo = self.rng.pick(&typos)(item);
        self.each(&hosts, |host| Step::Mistype(host, typo));
        self.steps.push(Step::Wait(1500));
        match self.rng.below(3) {
            0 => self.each(&hosts, Step::Stop),
            1 => self.steps.push(Step::Wipe(hosts[0], Volumes::All)),
            _ => {}
        }
        self.start(&hosts);
        self.wait(&[0, 2000]);
    }

    fn relocate(&mut self) {
        let hosts = self.some();
        for &host in &hosts {
            self.steps.push(Step::Move(host));
            self.steps
                .extend(self.rng.permille(400).then_some(Step::Wipe(host, Volumes::All)));
        }
        self.declare(self.size);
        self.start(&hosts);
    }

    fn interrupt_repair(&mut self) {
        let host = self.one();
        let event = self.rng.pick(&[Event::FoundDamage, Event::SetAside, Event::Joining]);
        if matches!(event, Event::Joining) {
            self.steps.push(Step::Wipe(host, Volumes::All));
        } else if self.may_repair(host) {
            self.steps.push(Step::Damage(host, File::StateManifest));
        } else {
            return;
        }
        let delay_ms = self.rng.pick(&[0, 20, 100, 400]);
        self.steps
            .extend([Step::Start(host), Step::KillAt(host, event, delay_ms)]);
        let hosts = if self.rng.permille(400) { self.all() } else { vec![host] };
        self.each(&hosts, Step::Kill);
        self.start(&hosts);
    }

    fn resize(&mut self) {
        let sizes: &[usize] = match self.size {
            5 => &[3, 4],
            3 => &[1, 1, 2, 4, 5],
            2 => &[1, 3],
            _ => &[3],
        };
        let target = self.rng.pick(sizes);
        // At least half of the voters must remain.
        if 2 * target < self.size {
            if !self.is_whole {
                return;
            }
            self.resize_to(2);
            self.steps.push(Step::Wait(6000));
        }
        self.resize_to(target);
    }

    fn resize_to(&mut self, size: usize) {
        let before = std::mem::replace(&mut self.size, size);
        self.steps.push(Step::Resize(size));
        self.declare(size.max(before));
        self.steps.extend((before..size).map(Step::Start));
        if size < before && self.rng.permille(800) {
            let delay_ms = self.rng.pick(&[0, 10, 30, 100]);
            self.steps
                .extend([Step::KillAt(size, Event::Dismissed, delay_ms), Step::Start(size)]);
        }
    }

    fn damage(&mut self) {
        let mut hosts = self.some();
        hosts.retain(|host| self.may_repair(*host));
        for &host in &hosts {
            let file = self.rng.pick(&[File::StateManifest, File::LogManifest, File::Format]);
            self.steps.push(Step::Damage(host, file));
        }
        self.start(&hosts);
    }

    fn mount_foreign(&mut self) {
        let host = self.one();
        self.steps
            .extend([Step::MountForeign(host), Step::Start(host), Step::Wait(2000)]);
    }

    fn stop(&mut self) {
        let host = self.one();
        self.steps.extend([Step::Stop(host), Step::Wait(2000)]);
    }

    fn rehearse(&mut self) {
        let has_own_secret = self.rng.permille(500);
        self.steps
            .extend(self.is_whole.then_some(Step::Rehearse { has_own_secret }));
    }

    /// Writes the correct list on the first `count` hosts, in random order.
    fn declare(&mut self, count: usize) {
        for host in self.shuffled(count) {
            self.steps.push(Step::Declare(host));
            self.wait(&[0, 0, 0, 0, 1000]);
        }
    }

    /// Starts `hosts`, some of them late. A few are forgotten until doctor reports them.
    fn start(&mut self, hosts: &[usize]) {
        for index in self.shuffled(hosts.len()) {
            self.steps
                .extend(self.rng.permille(930).then_some(Step::Start(hosts[index])));
            self.wait(&[0, 0, 0, 0, 300, 2000]);
        }
    }

    /// Selects volumes of `host`. The loss of one volume of two causes a repair.
    fn volumes(&mut self, host: usize) -> Volumes {
        let volumes = self.rng.pick(&[Volumes::All, Volumes::Data, Volumes::Wal]);
        let is_partial = self.has_wal_dir && volumes != Volumes::All && self.may_repair(host);
        if is_partial { volumes } else { Volumes::All }
    }

    /// Counts a repair of `host`, unless its backoff would make the sequence slow. The second repair waits 30 s.
    fn may_repair(&mut self, host: usize) -> bool {
        let is_allowed = self.repairs[host] == 0 || (self.repairs[host] == 1 && self.rng.permille(100));
        self.repairs[host] += u32::from(is_allowed);
        is_allowed
    }

    fn each(&mut self, hosts: &[usize], step: impl Fn(usize) -> Step) {
        self.steps.extend(hosts.iter().copied().map(step));
    }

    fn wait(&mut self, choices_ms: &[u64]) {
        let ms = self.rng.pick(choices_ms);
        self.steps.extend((ms > 0).then_some(Step::Wait(ms)));
    }

    fn one(&mut self) -> usize {
        self.rng.below(self.size as u64) as usize
    }

    /// Returns at least one declared host.
    fn some(&mut self) -> Vec<usize> {
        let mut hosts = self.all();
        hosts.truncate(if self.rng.permille(300) { 1 } else { self.one() + 1 });
        hosts
    }

    fn all(&mut self) -> Vec<usize> {
        self.shuffled(self.size)
    }

    fn shuffled(&mut self, count: usize) -> Vec<usize> {
        let mut indexes: Vec<usize> = (0..count).collect();
        indexes.sort_by_cached_key(|_| self.rng.number());
        indexes
    }
}
