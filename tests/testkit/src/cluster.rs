//! Test clusters of real processes. Starts, signals and restarts members, and cleans up even after a panic. Supports
//! both Dipper and etcd, so that a test can compare them.
//!
//! Methods block until they are done, and may also be called from an async test.
#![allow(clippy::needless_pass_by_value)] // `Cluster::start(Kind::Dipper, 3, &[])` reads better than with a reference.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use proto::CLUSTER_VERSION;

use crate::{files, http::http_get, member::Member, ports::Port, programs, rpc::Rpc};

/// Startup timeout. A loaded CI machine needs several seconds to start three members.
const READY_WITHIN: Duration = Duration::from_mins(1);

/// Which program the members run.
#[derive(Clone, Debug)]
pub enum Kind {
    /// The `dipper` binary from the current build.
    Dipper,
    /// The current build with the named bug injected.
    Mutant(&'static str),
    /// Another `dipper` executable: an earlier release, or a wrapper script for this build.
    Other { binary: PathBuf },
    /// A real etcd.
    Etcd { binary: PathBuf },
}

impl Kind {
    /// Returns the etcd on `PATH`.
    pub fn etcd() -> Self {
        Self::Etcd {
            binary: programs::etcd(),
        }
    }

    /// Returns etcd 3.7, the reference for compatibility.
    pub fn etcd_37() -> Self {
        Self::Etcd {
            binary: programs::etcd_37(),
        }
    }

    pub fn binary(&self) -> PathBuf {
        match self {
            Self::Dipper => programs::dipper(),
            Self::Mutant(_) => programs::built("dipper-mutant"),
            Self::Other { binary } | Self::Etcd { binary } => binary.clone(),
        }
    }

    pub fn variables(&self) -> Vec<(String, String)> {
        match self {
            Self::Mutant(bug) => vec![("DIPPER_MUTANT".to_owned(), (*bug).to_owned())],
            Self::Dipper | Self::Other { .. } | Self::Etcd { .. } => Vec::new(),
        }
    }

    /// Returns the extra flags that this program needs. For etcd, they reduce logging.
    fn flags(&self) -> &'static [&'static str] {
        match self {
            Self::Etcd { .. } => &["--logger=zap", "--log-level=warn"],
            Self::Dipper | Self::Mutant(_) | Self::Other { .. } => &[],
        }
    }
}

/// A cluster on loopback. Dropping it kills its processes and removes its directory.
pub struct Cluster {
    members: Vec<Member>,
    ports: Vec<Port>,
    // The directory for data and logs. It is declared last, so that it is removed after the processes have exited.
    directory: tempfile::TempDir,
}

impl Cluster {
    /// Starts `members` members with `flags` added to each command line, and waits until all of them serve requests. If
    /// a member fails to start, panics with the end of its log.
    pub fn start(kind: Kind, members: usize, flags: &[&str]) -> Cluster {
        Self::start_in(&std::env::temp_dir(), kind, members, flags)
    }

    /// Like [`Cluster::start`], but puts the data directories under `parent`.
    pub fn start_in(parent: &Path, kind: Kind, members: usize, flags: &[&str]) -> Cluster {
        let mut cluster = Self::prepare(parent, &kind, members, flags);
        cluster.start_all();
        cluster
    }

    /// Starts every member of a prepared cluster and waits until all of them serve. A new cluster of this build is also
    /// at its final version on return.
    pub fn start_all(&mut self) {
        self.start_all_until(|cluster, i| outside_runtime(|| cluster.rpc(i).serves()));
    }

    /// Like [`Cluster::start_all`], but waits until `path` returns HTTP 200 on every member. Unlike `start_all`, this
    /// also works when authentication is enabled.
    pub fn start_all_and_probe(&mut self, path: &str) {
        self.start_all_until(|cluster, i| matches!(cluster.http(i, path), Ok((200, _))));
    }

    fn start_all_until(&mut self, is_ready: impl Fn(&Self, usize) -> bool) {
        let is_new = |member: &Member| member.binary == programs::dipper() && !member.data_dir.exists();
        let are_all_new = self.members.iter().all(is_new);
        self.members.iter_mut().for_each(Member::spawn);
        let deadline = Instant::now() + READY_WITHIN;
        for i in 0..self.len() {
            if let Err(why) = self.await_condition(i, deadline, |cluster| is_ready(cluster, i)) {
                panic!("{} did not start: {why}", self.members[i].binary.display());
            }
        }
        if are_all_new {
            self.await_version();
        }
    }

    /// Waits until every running member has applied this build's cluster version.
    ///
    /// A new cluster serves for about 100 ms before it raises its version.
    pub fn await_version(&mut self) {
        let deadline = Instant::now() + READY_WITHIN;
        for i in 0..self.len() {
            if self.members[i].child.is_none() {
                continue;
            }
            let is_raised = |cluster: &Self| cluster.metric(i, "dipper_cluster_version") >= CLUSTER_VERSION.into();
            if let Err(why) = self.await_condition(i, deadline, is_raised) {
                panic!("the cluster did not raise its version: {why}");
            }
        }
    }

    /// Creates the data directories of a prepared cluster by restoring a snapshot. Runs `program`, such as `etcdutl`,
    /// once for each member, with `arguments` followed by the flags that identify the member.
    pub fn restore_all(&self, program: &Path, arguments: &[&str]) {
        (0..self.len()).for_each(|i| self.restore_member(i, program, arguments));
    }

    /// Like [`Cluster::restore_all`], for member `i` only.
    pub fn restore_member(&self, i: usize, program: &Path, arguments: &[&str]) {
        const IDENTITY: [&str; 5] = [
            "--name=",
            "--data-dir=",
            "--initial-advertise-peer-urls=",
            "--initial-cluster=",
            "--initial-cluster-token=",
        ];
        let flags = self.members[i].arguments.iter();
        let identity = flags.filter(|flag| IDENTITY.iter().any(|name| flag.starts_with(name)));
        let restored = Command::new(program).args(arguments).args(identity).output();
        let restored = restored.unwrap_or_else(|error| panic!("{} does not start: {error}", program.display()));
        assert!(restored.status.success(), "{restored:?}");
    }

    /// Like [`Cluster::prepare`], for this build and the system's temporary directory.
    pub fn prepare_dipper(members: usize, flags: &[&str]) -> Cluster {
        Self::prepare(&std::env::temp_dir(), &Kind::Dipper, members, flags)
    }

    /// Prepares directories, ports and command lines without starting any member.
    pub fn prepare(parent: &Path, kind: &Kind, members: usize, flags: &[&str]) -> Cluster {
        let directory = tempfile::Builder::new()
            .prefix("dipper-test-")
            .tempdir_in(parent)
            .expect("a temporary directory");
        let ports = reserve(members * 2);
        let initial_cluster: Vec<String> = (0..members)
            .map(|i| format!("m{i}={}", ports[members + i].url()))
            .collect();
        let initial_cluster = initial_cluster.join(",");
        let members = (0..members)
            .map(|i| {
                let mut member = lay_out(directory.path(), i, &ports[i], &ports[members + i]);
                member.binary = kind.binary();
                member.variables = kind.variables();
                member.arguments.extend([
                    format!("--initial-cluster={initial_cluster}"),
                    "--initial-cluster-token=dipper-test".to_owned(),
                    "--initial-cluster-state=new".to_owned(),
                ]);
                member
                    .arguments
                    .extend(kind.flags().iter().chain(flags).map(|&flag| flag.to_owned()));
                member
            })
            .collect();
        Cluster {
            members,
            ports,
            directory,
        }
    }

    /// Replaces `old` by `new` in the peer URLs that the members of a prepared cluster advertise.
    pub fn advertise(&mut self, old: &str, new: &str) {
        let arguments = self.members.iter_mut().flat_map(|member| &mut member.arguments);
        for argument in arguments.filter(|argument| argument.starts_with("--initial-")) {
            *argument = argument.replace(old, new);
        }
    }

    /// Prepares an additional member and returns its index. Add its peer URL to the cluster before starting it.
    pub fn lay_out_newcomer(&mut self) -> usize {
        let i = self.members.len();
        let ports = reserve(2);
        let mut member = lay_out(self.directory.path(), i, &ports[0], &ports[1]);
        member.binary.clone_from(&self.members[0].binary);
        member.variables.clone_from(&self.members[0].variables);
        let all = self.members.iter().chain([&member]).enumerate();
        let cluster: Vec<String> = all.map(|(i, member)| format!("m{i}={}", member.peer_url)).collect();
        member.arguments.extend([
            format!("--initial-cluster={}", cluster.join(",")),
            "--initial-cluster-state=existing".to_owned(),
        ]);
        self.members.push(member);
        self.ports.extend(ports);
        i
    }

    /// Prepares an additional member, adds it to the cluster through member 0 and returns its index. Does not start it.
    pub fn add_newcomer(&mut self, is_learner: bool) -> usize {
        let newcomer = self.lay_out_newcomer();
        let peer_url = self.members[newcomer].peer_url.clone();
        // A cluster refuses membership changes during its first seconds.
        let is_added = |cluster: &Self| cluster.rpc(0).member_add(&peer_url, is_learner).is_ok();
        self.await_condition(0, Instant::now() + READY_WITHIN, is_added)
            .unwrap();
        newcomer
    }

    /// Keeps the cluster at its current version, so that its members can be upgraded and rolled back.
    ///
    /// Adds a learner, runs it once and leaves it down, which blocks every raise. The learner is not one of
    /// [`Cluster::len`].
    pub fn pin_version(&mut self) {
        let learner = self.add_newcomer(true);
        self.restart(learner);
        let has_served = |cluster: &Self| {
            let list = cluster.rpc(0).local_member_list();
            list.is_ok_and(|list| {
                list.members
                    .iter()
                    .any(|one| one.is_learner && !one.client_ur_ls.is_empty())
            })
        };
        self.await_condition(learner, Instant::now() + READY_WITHIN, has_served)
            .unwrap();
        self.kill(learner);
        self.members.truncate(learner);
    }

    /// Waits until every running member has a leader and serves a linearizable read.
    pub fn await_ready(&mut self, within: Duration) -> Result<(), String> {
        let deadline = Instant::now() + within;
        for i in 0..self.members.len() {
            if self.members[i].child.is_some() {
                self.await_member(i, deadline)?;
            }
        }
        Ok(())
    }

    /// Waits until member `i` serves requests. If the member exits or `deadline` passes, returns an error that includes
    /// the end of the member's log.
    pub fn await_member(&mut self, i: usize, deadline: Instant) -> Result<(), String> {
        self.await_condition(i, deadline, |cluster| outside_runtime(|| cluster.rpc(i).serves()))
    }

    /// Waits until `is_ready` holds. Fails if member `i` exits, or at `deadline`.
    pub fn await_condition(
        &mut self,
        i: usize,
        deadline: Instant,
        is_ready: impl Fn(&Self) -> bool,
    ) -> Result<(), String> {
        loop {
            if let Some(exit) = self.members[i].exited() {
                return Err(format!(
                    "member {i} exited with {exit}:\n{}",
                    self.members[i].log_tail()
                ));
            }
            if is_ready(self) {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!("member {i} does not serve:\n{}", self.members[i].log_tail()));
            }
            // Poll, because there is no startup event to wait for.
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Returns the number of members, running or not.
    #[allow(clippy::len_without_is_empty, reason = "a cluster is never empty")]
    pub fn len(&self) -> usize {
        self.members.len()
    }

    pub fn member(&self, i: usize) -> &Member {
        &self.members[i]
    }

    /// Returns member `i` mutably, for example to change its command line before a restart.
    pub fn member_mut(&mut self, i: usize) -> &mut Member {
        &mut self.members[i]
    }

    pub fn client_url(&self, i: usize) -> &str {
        &self.members[i].client_url
    }

    pub fn client_urls(&self) -> Vec<String> {
        self.members.iter().map(|member| member.client_url.clone()).collect()
    }

    /// Returns a new connection to member `i`.
    pub fn rpc(&self, i: usize) -> Rpc {
        Rpc::connect(self.client_url(i))
    }

    /// Asks member `i` for its ID.
    pub fn member_id(&self, i: usize) -> u64 {
        outside_runtime(|| self.rpc(i).status().unwrap().header.unwrap().member_id)
    }

    /// Returns member `i`'s metrics page.
    pub fn metrics(&self, i: usize) -> String {
        self.http(i, "/metrics").expect("the metrics page").1
    }

    /// Returns the first sample of a metric that member `i` must have.
    pub fn metric(&self, i: usize, name: &str) -> f64 {
        files::metric(&self.metrics(i), name).expect(name)
    }

    /// Returns member `i`'s client address as `HOST:PORT`.
    pub fn address(&self, i: usize) -> &str {
        self.client_url(i).trim_start_matches("http://")
    }

    /// Returns all client addresses as `HOST:PORT`.
    pub fn addresses(&self) -> Vec<String> {
        (0..self.len()).map(|i| self.address(i).to_owned()).collect()
    }

    /// Returns all client URLs, comma-separated, for `etcdctl --endpoints`.
    pub fn endpoints(&self) -> String {
        let urls: Vec<&str> = self.members.iter().map(|member| member.client_url.as_str()).collect();
        urls.join(",")
    }

    /// Returns the process ID of member `i`, which must be running.
    pub fn pid(&self, i: usize) -> u32 {
        self.members[i].pid()
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self, i: usize) {
        self.members[i].kill();
    }

    /// Sends SIGTERM to member `i` and waits for it to exit. Panics if that takes longer than `within`.
    pub fn stop(&mut self, i: usize, within: Duration) -> std::process::ExitStatus {
        self.members[i].stop(within)
    }

    /// Sends SIGSTOP, and waits until the member has stopped.
    pub fn pause(&self, i: usize) {
        self.members[i].signal(rustix::process::Signal::STOP);
    }

    /// Sends SIGCONT.
    pub fn resume(&self, i: usize) {
        self.members[i].signal(rustix::process::Signal::CONT);
    }

    /// Restarts member `i` after `kill` or `stop`, without waiting until it serves.
    pub fn restart(&mut self, i: usize) {
        self.members[i].spawn();
    }

    /// Restarts member `i` and waits until it serves.
    pub fn restart_ready(&mut self, i: usize) {
        self.restart(i);
        if let Err(why) = self.await_member(i, Instant::now() + READY_WITHIN) {
            panic!("after a restart: {why}");
        }
    }

    /// Returns the index of the member that a quorum reports as leader in `Status`.
    pub fn leader(&self) -> Option<usize> {
        let statuses: Vec<_> = (0..self.len())
            .map(|i| {
                self.members[i]
                    .child
                    .as_ref()
                    .and_then(|_| outside_runtime(|| self.rpc(i).status().ok()))
            })
            .collect();
        let leads = |i: usize| {
            let id = statuses[i]
                .as_ref()
                .and_then(|status| status.header.as_ref())
                .map_or(0, |h| h.member_id);
            let votes = statuses
                .iter()
                .flatten()
                .filter(|status| id != 0 && status.leader == id)
                .count();
            votes * 2 > self.len()
        };
        (0..self.len()).find(|&i| leads(i))
    }

    /// Waits until a quorum agrees on a leader.
    pub fn await_leader(&self, within: Duration) -> usize {
        let deadline = Instant::now() + within;
        loop {
            if let Some(leader) = self.leader() {
                return leader;
            }
            assert!(Instant::now() < deadline, "no leader within {within:?}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Sends an HTTP/1.1 GET to member `i`'s client port. Returns the status code and body.
    pub fn http(&self, i: usize, path: &str) -> std::io::Result<(u16, String)> {
        http_get(self.address(i), path)
    }

    /// Returns the directory that holds the data directories and logs.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (i, member) in self.members.iter_mut().enumerate() {
            if std::thread::panicking() && member.child.is_some() {
                println!("--- log of member {i} (tail):\n{}", member.log_tail());
            }
            member.kill();
        }
    }
}

/// Runs a blocking [`Rpc`] call. Blocking on a future panics inside a tokio runtime, so in that case the call runs on a
/// separate thread.
fn outside_runtime<T: Send>(call: impl FnOnce() -> T + Send) -> T {
    if tokio::runtime::Handle::try_current().is_err() {
        return call();
    }
    std::thread::scope(|scope| scope.spawn(call).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Returns the stopped member `i` in `directory`, with the flags that identify it.
fn lay_out(directory: &Path, i: usize, client: &Port, peer: &Port) -> Member {
    let name = format!("m{i}");
    let log = directory.join(format!("{name}.log"));
    let mut member = Member::new(directory.join(&name), log, client.url(), peer.url());
    member.arguments = member.identity_flags(&name);
    member
}

fn reserve(count: usize) -> Vec<Port> {
    (0..count).map(|_| Port::reserve()).collect()
}
