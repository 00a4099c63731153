//! A member process: its command line, log file and signals.

use std::{
    fmt::Display,
    fs::{self, File},
    io::{Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

/// Number of log bytes shown on failure.
const TAIL_BYTES: u64 = 4096;

/// A member that can be started, signalled and restarted on the same data directory.
pub struct Member {
    pub binary: PathBuf,
    pub arguments: Vec<String>,
    pub variables: Vec<(String, String)>,
    pub data_dir: PathBuf,
    /// File that collects stdout and stderr across restarts.
    pub log: PathBuf,
    pub client_url: String,
    pub peer_url: String,
    pub child: Option<Child>,
}

impl Member {
    /// Returns a stopped member. Its binary and arguments must be set before it starts.
    pub fn new(data_dir: PathBuf, log: PathBuf, client_url: String, peer_url: String) -> Self {
        Self {
            binary: PathBuf::new(),
            arguments: Vec::new(),
            variables: Vec::new(),
            data_dir,
            log,
            client_url,
            peer_url,
            child: None,
        }
    }

    /// Returns the flags for the member's `name`, data directory and addresses.
    pub fn identity_flags(&self, name: &str) -> Vec<String> {
        vec![
            format!("--name={name}"),
            format!("--data-dir={}", self.data_dir.display()),
            format!("--listen-client-urls={}", self.client_url),
            format!("--advertise-client-urls={}", self.client_url),
            format!("--listen-peer-urls={}", self.peer_url),
            format!("--initial-advertise-peer-urls={}", self.peer_url),
        ]
    }

    /// Starts the member's process. Panics if it is already running.
    pub fn spawn(&mut self) {
        self.spawn_with(Command::new(&self.binary));
    }

    /// Does the same with `command`, which must `exec` the binary with the arguments that are appended to its own.
    pub fn spawn_with(&mut self, mut command: Command) {
        assert!(self.child.is_none(), "{} is already running", self.data_dir.display());
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .expect("the member's log file");
        // Dipper and etcd both read `ETCD_*` variables, so do not pass on those set in the test's environment.
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("ETCD_")) {
            command.env_remove(name);
        }
        let child = command
            .args(&self.arguments)
            .envs(self.variables.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle of the log"))
            .stderr(log)
            .spawn()
            .unwrap_or_else(|error| panic!("{} does not start: {error}", self.binary.display()));
        self.child = Some(child);
    }

    /// Sets `--name=value` for later starts, in place of any earlier value.
    pub fn set_flag(&mut self, name: &str, value: &str) {
        let prefix = format!("--{name}=");
        self.arguments.retain(|flag| !flag.starts_with(&prefix));
        self.arguments.push(prefix + value);
    }

    /// Replaces the member's variables with ones that shift its wall clock in later starts.
    pub fn skew_clock(&mut self, skew_s: i64) {
        let variables = [
            ("LD_PRELOAD", crate::programs::libfaketime().display().to_string()),
            ("FAKETIME", format!("{skew_s:+}")),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
            ("NO_FAKE_STAT", "1".to_owned()),
        ];
        self.variables = variables.map(|(name, value)| (name.to_owned(), value)).into();
    }

    /// Gives later starts their own `/etc/hosts` and `resolv.conf`, which are kept in `directory`. Only `names` resolve,
    /// all to 127.0.0.1. Needs root.
    pub fn use_private_hosts(&mut self, directory: &Path, names: &str) {
        const SCRIPT: &str =
            r#"mount --bind "$0/hosts" /etc/hosts && mount --bind "$0/resolv.conf" /etc/resolv.conf && exec "$@""#;
        fs::write(directory.join("hosts"), format!("127.0.0.1 localhost {names}\n")).expect("the hosts file");
        fs::write(directory.join("resolv.conf"), "nameserver 127.0.0.1\n").expect("the resolver's file");
        let binary = std::mem::replace(&mut self.binary, "unshare".into());
        let [directory, binary] = [directory, &binary].map(|path| path.display().to_string());
        let before = ["--mount", "sh", "-c", SCRIPT, &directory, &binary];
        self.arguments.splice(0..0, before.map(str::to_owned));
    }

    /// Waits until the log contains `text`. Panics if the member exits first.
    pub fn await_log(&mut self, text: &str, within: Duration) {
        let deadline = Instant::now() + within;
        while !self.log_text().contains(text) {
            let may_follow = self.exited().is_none() && Instant::now() < deadline;
            assert!(may_follow, "no {text:?} in the log:\n{}", self.log_tail());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Returns the exit status if the process has exited.
    pub fn exited(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().expect("the status of our own child");
        if status.is_some() {
            self.child = None;
        }
        status
    }

    /// Returns the process ID. The member must be running.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the member runs").id()
    }

    /// Sends `signal` to the member's process, not to its process group.
    pub fn signal(&self, signal: Signal) {
        // The child is not reaped while `child` is `Some`, so its PID cannot have been reused.
        let pid = Pid::from_raw(self.pid().cast_signed()).expect("a pid is not 0");
        signal_child(pid, signal);
    }

    /// Sends SIGKILL and reaps the process. Does nothing if it is not running.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // `kill` fails only if the process has already exited. `wait` reaps it either way.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn stop(&mut self, within: Duration) -> ExitStatus {
        self.signal(Signal::TERM);
        self.await_exit(within)
    }

    /// Waits for the process to exit.
    pub fn await_exit(&mut self, within: Duration) -> ExitStatus {
        let deadline = Instant::now() + within;
        loop {
            if let Some(status) = self.exited() {
                return status;
            }
            assert!(
                Instant::now() < deadline,
                "still running after {within:?}:\n{}",
                self.log_tail()
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the whole log so far.
    pub fn log_text(&self) -> String {
        std::fs::read(&self.log).map_or_default(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns the last `TAIL_BYTES` of the log, for a failure's message. It cannot be searched, because timing decides
    /// which lines it holds: search [`Self::log_text`].
    pub fn log_tail(&self) -> impl Display + use<> {
        let tail = || -> std::io::Result<Vec<u8>> {
            let mut file = File::open(&self.log)?;
            let length = file.metadata()?.len();
            file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            Ok(bytes)
        };
        tail().map_or_else(
            |error| error.to_string(),
            |bytes| String::from_utf8_lossy(&bytes).into_owned(),
        )
    }
}

/// Sends `signal` to a child process. After SIGSTOP, waits until the child has stopped: the signal goes to one thread,
/// and the others keep serving until that one is scheduled.
pub fn signal_child(pid: Pid, signal: Signal) {
    kill_process(pid, signal).expect("a signal to our own child");
    if signal == Signal::STOP {
        let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(pid), stopped).expect("the child is not reaped");
    }
}
