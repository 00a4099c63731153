//! Temporary Dipper servers and clusters for applications' tests.

use std::{
    env,
    ffi::OsString,
    fs,
    io::{self, ErrorKind, Write},
    net::Ipv4Addr,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{self, Child, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use tokio::{
    net::TcpSocket,
    time::{Instant, sleep},
};

use crate::Client;

/// Startup timeout, generous enough for a machine that is also compiling.
const START_TIMEOUT: Duration = Duration::from_mins(1);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A shell script that cleans up if the test's process ends without dropping the cluster, because it was killed or kept
/// the cluster in a static. Each line of its input lists the running members, and the input ends with that process.
const WATCHDOG: &str = r#"while read -r line; do pids=$line; done; kill -9 $pids; sleep 1; rm -rf -- "$1""#;

/// A single-member Dipper server for tests, on a free port with a temporary data directory.
///
/// The server is killed and its directory deleted when this is dropped or the process ends. For flags, restarts or
/// more members, use [`TestCluster`].
#[derive(Debug)]
pub struct TestServer(TestCluster);

impl TestServer {
    /// Starts the binary named by the `DIPPER` environment variable, or else `dipper` from `PATH`, and waits until it
    /// is ready.
    pub async fn start() -> io::Result<Self> {
        TestCluster::builder().members(1).start().await.map(Self)
    }

    /// Like [`TestServer::start`], but runs the `dipper` binary at `program`.
    pub async fn of(program: &Path) -> io::Result<Self> {
        let builder = TestCluster::builder().members(1).program(program);
        builder.start().await.map(Self)
    }

    /// Returns the client URL, `http://127.0.0.1:PORT`.
    pub fn endpoint(&self) -> &str {
        &self.0.members[0].client.url
    }
}

/// A builder for a [`TestCluster`].
#[derive(Clone, Debug)]
#[must_use = "nothing runs before start()"]
pub struct TestClusterBuilder {
    program: PathBuf,
    members: usize,
    flags: Vec<OsString>,
}

impl TestClusterBuilder {
    /// Sets the number of members. Default 3.
    pub fn members(mut self, count: usize) -> Self {
        self.members = count;
        self
    }

    /// Sets the server's binary. The default is the `DIPPER` environment variable, or else `dipper` from `PATH`.
    pub fn program(mut self, path: impl Into<PathBuf>) -> Self {
        self.program = path.into();
        self
    }

    /// Adds a flag for every member, such as `--max-txn-ops=16`. The cluster sets names, URLs and directories itself.
    pub fn flag(mut self, flag: impl Into<OsString>) -> Self {
        self.flags.push(flag.into());
        self
    }

    /// Starts the members, and waits until all are ready.
    pub async fn start(self) -> io::Result<TestCluster> {
        let members = (0..self.members).map(|_| Member::new()).collect::<io::Result<_>>()?;
        let directory = new_directory()?;
        let watchdog = spawn_watchdog(&directory).inspect_err(|_| drop(fs::remove_dir(&directory)))?;
        // From here on, `Drop` cleans up the processes and the directory on any failure.
        let mut cluster = TestCluster {
            settings: self,
            members,
            directory,
            watchdog,
        };
        for index in 0..cluster.members.len() {
            cluster.restart(index)?;
        }
        cluster.ready().await?;
        Ok(cluster)
    }
}

/// A Dipper cluster for tests, on free loopback ports with a temporary directory. Members are numbered from 0.
///
/// The members are killed and the directory deleted when this is dropped or the process ends, even by `SIGKILL`. The
/// cluster belongs to no tokio runtime, so tests can share it in a static.
#[derive(Debug)]
pub struct TestCluster {
    settings: TestClusterBuilder,
    members: Vec<Member>,
    directory: PathBuf,
    watchdog: Child,
}

impl TestCluster {
    /// Returns a builder.
    pub fn builder() -> TestClusterBuilder {
        TestClusterBuilder {
            program: env::var_os("DIPPER").unwrap_or_else(|| "dipper".into()).into(),
            members: 3,
            flags: Vec::new(),
        }
    }

    /// Returns the client URL of each member. A restart does not change it.
    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| member.client.url.clone()).collect()
    }

    /// Kills a member with `SIGKILL`, if it is running. Its data stays.
    pub fn kill(&mut self, index: usize) -> io::Result<()> {
        let unknown = || io::Error::new(ErrorKind::InvalidInput, format!("the cluster has no member {index}"));
        if let Some(mut child) = self.members.get_mut(index).ok_or_else(unknown)?.child.take() {
            child.kill()?;
            child.wait()?;
        }
        self.update_watchdog()
    }

    /// Starts a member again, after killing it if necessary. Call [`TestCluster::ready`] to wait for it.
    pub fn restart(&mut self, index: usize) -> io::Result<()> {
        self.kill(index)?;
        let log = fs::File::options().create(true).append(true).open(self.log(index))?;
        let child = self.command(index).stderr(log).spawn().map_err(|error| {
            let program = self.settings.program.display();
            let text = format!("cannot start {program}: {error}. Add dipper to PATH, or set DIPPER to its path");
            io::Error::new(error.kind(), text)
        })?;
        self.members[index].child = Some(child);
        self.update_watchdog()
    }

    /// Waits until all running members serve requests, and returns the leader's number.
    ///
    /// Fails if a member exits, if no quorum is running, or after one minute.
    pub async fn ready(&mut self) -> io::Result<usize> {
        let mut running: Vec<usize> = (0..self.members.len()).collect();
        running.retain(|index| self.members[*index].child.is_some());
        if running.len() <= self.members.len() / 2 {
            return Err(io::Error::other("too few members are running for a quorum"));
        }
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let (mut leader, mut unready) = (None, None);
            for &index in &running {
                self.check_running(index)?;
                match self.members[index].is_leader().await {
                    Some(true) => leader = Some(index),
                    Some(false) => {}
                    None => unready = Some(index),
                }
            }
            if let (Some(leader), None) = (leader, unready) {
                return Ok(leader);
            }
            if Instant::now() > deadline {
                let last = self.last_log_line(unready.unwrap_or(running[0]))?;
                let text = format!("dipper is not ready after {} s: {last}", START_TIMEOUT.as_secs());
                return Err(io::Error::new(ErrorKind::TimedOut, text));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the path of a member's log.
    pub fn log(&self, index: usize) -> PathBuf {
        self.directory.join(format!("m{index}.log"))
    }

    fn last_log_line(&self, index: usize) -> io::Result<String> {
        let log = fs::read_to_string(self.log(index))?;
        Ok(log.lines().next_back().unwrap_or_default().to_owned())
    }

    fn check_running(&mut self, index: usize) -> io::Result<()> {
        if let Some(child) = &mut self.members[index].child
            && let Some(status) = child.try_wait()?
        {
            // The watchdog must forget the process ID, which can now be reused.
            self.kill(index)?;
            let last = self.last_log_line(index)?;
            return Err(io::Error::other(format!("dipper exited with {status}: {last}")));
        }
        Ok(())
    }

    fn command(&self, index: usize) -> Command {
        let Member { client, peer, .. } = &self.members[index];
        let peers = self.members.iter().enumerate();
        let peers: Vec<_> = peers.map(|(at, each)| format!("m{at}={}", each.peer.url)).collect();
        let mut command = Command::new(&self.settings.program);
        // Do not inherit configuration meant for another server on this machine.
        for (name, _) in env::vars_os() {
            if name.to_string_lossy().starts_with("ETCD_") {
                command.env_remove(name);
            }
        }
        command
            .env("ETCD_PREALLOCATE", "false")
            .args(["--name", &format!("m{index}")])
            .args(["--listen-client-urls", &client.url])
            .args(["--advertise-client-urls", &client.url])
            .args(["--listen-peer-urls", &peer.url])
            .args(["--initial-advertise-peer-urls", &peer.url])
            .args(["--initial-cluster", &peers.join(",")])
            .arg("--data-dir")
            .arg(self.directory.join(format!("m{index}")))
            .args(&self.settings.flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        command
    }

    fn update_watchdog(&mut self) -> io::Result<()> {
        let children = self.members.iter().filter_map(|member| member.child.as_ref());
        let pids: Vec<_> = children.map(|child| child.id().to_string()).collect();
        let input = self.watchdog.stdin.as_mut().expect("the watchdog's input is a pipe");
        writeln!(input, "{}", pids.join(" "))
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        for index in 0..self.members.len() {
            drop(self.kill(index));
        }
        drop(fs::remove_dir_all(&self.directory));
        drop(self.watchdog.kill());
        drop(self.watchdog.wait());
    }
}

#[derive(Debug)]
struct Member {
    client: Port,
    peer: Port,
    child: Option<Child>,
}

impl Member {
    fn new() -> io::Result<Self> {
        Ok(Self {
            client: Port::reserve()?,
            peer: Port::reserve()?,
            child: None,
        })
    }

    /// Returns whether the member leads, or `None` if it is not ready. Neither page needs credentials.
    async fn is_leader(&self) -> Option<bool> {
        let client = Client::builder().endpoints([&self.client.url]).lazy().ok()?;
        client.with_deadline(PROBE_TIMEOUT).page("/readyz").await.ok()?;
        let metrics = client.page("/metrics").await.ok()?;
        Some(String::from_utf8_lossy(&metrics).contains("\netcd_server_is_leader 1"))
    }
}

/// A port that stays reserved while its member is down. Linux gives a bound port to no other socket that asks for a
/// free one, but `SO_REUSEADDR` lets the member listen on it.
#[derive(Debug)]
struct Port {
    url: String,
    _socket: TcpSocket,
}

impl Port {
    fn reserve() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let url = format!("http://{}", socket.local_addr()?);
        Ok(Self { url, _socket: socket })
    }
}

fn spawn_watchdog(directory: &Path) -> io::Result<Child> {
    Command::new("/bin/sh")
        .args(["-c", WATCHDOG, "dipper-test-watchdog"])
        .arg(directory)
        // Ctrl-C and test runners signal the test's whole process group.
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|error| io::Error::new(error.kind(), format!("cannot start /bin/sh: {error}")))
}

fn new_directory() -> io::Result<PathBuf> {
    static STARTED: AtomicU32 = AtomicU32::new(0);
    loop {
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let directory = env::temp_dir().join(format!("dipper-test-{}-{number}", process::id()));
        match fs::create_dir(&directory) {
            // Skip a directory that a killed test left behind.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            created => return created.map(|()| directory),
        }
    }
}
