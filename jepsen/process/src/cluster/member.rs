//! A member in its network namespace. The testkit runs its process, and this module verifies each signal's effect.
//!
//! Dipper and etcd take the same flags, so a `System` is little more than a binary and its timings. `fault` chooses the
//! victims, and `cluster` sends requests to members.

use std::{
    fs,
    os::unix::process::{CommandExt, ExitStatusExt},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use rustix::process::Signal;
use testkit::member::Member as Process;

use crate::os::{
    command::{Error, Result, failed},
    footprint::{Footprint, Resource, creating, state},
    network::{CLIENT_PORT, PEER_PORT, client_address, peer_address},
    tasks::{SIGNAL_POLL, poll},
};

const STATE_CHANGES_WITHIN: Duration = Duration::from_secs(5);

/// The system under test: its binary and flags.
#[derive(Clone, Debug)]
pub struct System {
    pub binary: PathBuf,
    /// The binary of the previous release, for scenarios with mixed versions.
    pub previous: Option<PathBuf>,
    pub is_etcd: bool,
    /// Additional command-line flags. If a flag is repeated, the last occurrence wins.
    pub flags: Vec<String>,
}

impl System {
    /// Configures Dipper with small limits, so that snapshots and flushes happen within a short run.
    pub fn dipper(binary: PathBuf) -> Self {
        let flags = [
            "--snapshot-count=500",
            "--log-level=info",
            "--watch-progress-notify-interval=1s",
        ];
        Self {
            binary,
            previous: None,
            is_etcd: false,
            flags: flags.map(str::to_owned).to_vec(),
        }
    }

    /// Configures etcd with its default timings and frequent snapshots.
    pub fn etcd(binary: PathBuf) -> Self {
        let flags = ["--snapshot-count=500", "--logger=zap", "--log-outputs=stderr"];
        Self {
            binary,
            previous: None,
            is_etcd: true,
            flags: flags.map(str::to_owned).to_vec(),
        }
    }

    /// Returns the maximum time that an election may take.
    pub fn election_time_max(&self) -> Duration {
        if self.is_etcd {
            Duration::from_secs(10)
        } else {
            Duration::from_secs(5)
        }
    }
}

/// A member, whose process may be running or stopped.
pub struct Member {
    pub index: usize,
    pub namespace: String,
    /// The data directory. A fault file system or a small disk may be mounted there.
    pub data: PathBuf,
    /// Environment variables, as `NAME=value`.
    pub environment: Vec<String>,
    /// Command-line flags of this member, in addition to `System::flags`.
    pub flags: Vec<String>,
    /// The cgroup that the process joins before it starts.
    pub cgroup: Option<PathBuf>,
    /// Whether the member joins an existing cluster.
    pub joins: bool,
    /// The binary that this member runs instead of `System::binary`, if any.
    pub binary: Option<PathBuf>,
    process: Process,
    starts: Arc<AtomicU32>,
}

impl Member {
    pub fn new(index: usize, namespace: &str, directory: &Path) -> Result<Self> {
        let data = directory.join(format!("m{index}"));
        fs::create_dir(&data)?;
        let process = Process::new(
            data.join("data"),
            directory.join(format!("m{index}.log")),
            format!("http://{}:{CLIENT_PORT}", client_address(index)),
            format!("http://{}:{PEER_PORT}", peer_address(index)),
        );
        Ok(Self {
            index,
            namespace: namespace.to_owned(),
            data,
            environment: Vec::new(),
            flags: Vec::new(),
            cgroup: None,
            joins: false,
            binary: None,
            process,
            starts: Arc::default(),
        })
    }

    /// Returns a shared counter of how often the member has been started. Clients record its value as an operation's
    /// `incarnation`.
    pub fn starts(&self) -> Arc<AtomicU32> {
        Arc::clone(&self.starts)
    }

    /// Starts the process. `cluster` lists the indexes of all members, including this one.
    pub fn start(&mut self, system: &System, cluster: &[usize], footprint: &Footprint) -> Result<()> {
        let cluster: Vec<String> = cluster
            .iter()
            .map(|i| format!("m{i}=http://{}:{PEER_PORT}", peer_address(*i)))
            .collect();
        let cluster_state = if self.joins { "existing" } else { "new" };
        let mut arguments = self.process.identity_flags(&format!("m{}", self.index));
        arguments.push(format!("--initial-cluster={}", cluster.join(",")));
        arguments.push(format!("--initial-cluster-state={cluster_state}"));
        arguments.extend(system.flags.iter().chain(&self.flags).cloned());
        self.process.arguments = arguments;
        self.process
            .binary
            .clone_from(self.binary.as_ref().unwrap_or(&system.binary));

        let _creating = creating();
        self.process.spawn_with(self.confined_command());
        footprint.note(&Resource::Process(self.process.pid()))?;
        self.starts.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    /// Returns a command that joins the member's cgroup and namespace, and then execs the binary under the same pid.
    fn confined_command(&self) -> Command {
        let join = self
            .cgroup
            .as_ref()
            .map_or(PathBuf::from("/dev/null"), |group| group.join("cgroup.procs"));
        let mut command = Command::new("sh");
        command
            .args(["-c", r#"echo $$ > "$1"; shift; exec "$@""#, "sh"])
            .arg(join)
            .args(["ip", "netns", "exec", &self.namespace, "env"])
            .args(&self.environment)
            .arg(&self.process.binary)
            // Ctrl-C must reach only the harness, which stops the members itself.
            .process_group(0);
        command
    }

    pub fn pid(&self) -> Option<u32> {
        self.process.child.as_ref().map(Child::id)
    }

    /// Returns the exit status if the process has exited since the last call.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.process.exited()
    }

    pub fn is_running(&self) -> bool {
        self.process.child.is_some()
    }

    /// Sends SIGKILL and verifies the exit status.
    pub fn kill(&mut self) -> Result<()> {
        self.signal(Signal::KILL)?;
        let mut child = self.process.child.take().expect("the process was just signalled");
        let status = child.wait()?;
        if status.signal() == Some(Signal::KILL.as_raw()) {
            return Ok(());
        }
        failed(format!("member {} was killed but exited with {status}", self.index))
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn stop(&mut self, within: Duration) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        let late = || {
            Error::Failed(format!(
                "member {} did not exit within {within:?} of SIGTERM",
                self.index
            ))
        };
        poll(within, SIGNAL_POLL, || self.process.exited()).ok_or_else(late)
    }

    /// Sends SIGSTOP and verifies the process state.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        self.await_state(|state| state == 'T')
    }

    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)?;
        self.await_state(|state| state != 'T')
    }

    fn await_state(&self, wanted: impl Fn(char) -> bool) -> Result<()> {
        let pid = self.process.pid();
        if poll(STATE_CHANGES_WITHIN, SIGNAL_POLL, || {
            state(pid).filter(|state| wanted(*state))
        })
        .is_some()
        {
            return Ok(());
        }
        failed(format!(
            "member {} is in state {:?} after a signal",
            self.index,
            state(pid)
        ))
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        if !self.is_running() {
            return failed(format!("cannot send {signal:?}: member {} is not running", self.index));
        }
        self.process.signal(signal);
        Ok(())
    }

    /// Returns the last lines of the member's log, for error messages.
    pub fn log_tail(&self) -> String {
        let text = self.process.log_text();
        let last: Vec<&str> = text.lines().rev().take(3).collect();
        last.into_iter().rev().collect::<Vec<_>>().join("\n    ")
    }

    pub fn log(&self) -> &Path {
        &self.process.log
    }
}
