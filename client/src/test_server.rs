//! A temporary Dipper server for applications' tests.

use std::{
    env, fs,
    io::{
        ErrorKind, {self},
    },
    path::{Path, PathBuf},
    process::{
        Child, Command, Stdio, {self},
    },
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use tokio::time::{Instant, sleep};

/// Startup timeout, generous enough for a machine that is also compiling.
const START_TIMEOUT: Duration = Duration::from_mins(1);
const READY: &str = "\"ready to serve client requests\"";
const LISTENING: &str = "\"listening\":\"";

/// A single-member Dipper server for tests, on a free port with a temporary data directory.
///
/// Dropping it kills the server and deletes the directory.
#[derive(Debug)]
pub struct TestServer {
    child: Child,
    directory: PathBuf,
    endpoint: String,
}

impl TestServer {
    /// Starts the binary named by the `DIPPER` environment variable, or else `dipper` from `PATH`, and waits until it
    /// is ready.
    pub async fn start() -> io::Result<Self> {
        let program = env::var_os("DIPPER").unwrap_or_else(|| "dipper".into());
        Self::of(Path::new(&program)).await
    }

    /// Like [`TestServer::start`], but runs the `dipper` binary at `program`.
    pub async fn of(program: &Path) -> io::Result<Self> {
        let directory = new_directory()?;
        let child = spawn(program, &directory).inspect_err(|_| drop(fs::remove_dir_all(&directory)))?;
        // From here on, `Drop` cleans up the process and the directory on any failure.
        let mut server = Self {
            child,
            directory,
            endpoint: String::new(),
        };
        server.endpoint = server.ready().await?;
        Ok(server)
    }

    /// Returns the client URL, `http://127.0.0.1:PORT`.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Waits for the log line that reports readiness, and returns the client URL from it.
    async fn ready(&mut self) -> io::Result<String> {
        let began = Instant::now();
        loop {
            let log = fs::read_to_string(log(&self.directory))?;
            let ready = log.lines().find(|line| line.contains(READY));
            if let Some((_, rest)) = ready.and_then(|line| line.split_once(LISTENING)) {
                return Ok(format!("http://{}", rest.split(['"', ',']).next().unwrap_or_default()));
            }
            let last = log.lines().next_back().unwrap_or_default();
            if let Some(status) = self.child.try_wait()? {
                return Err(io::Error::other(format!("dipper exited with {status}: {last}")));
            }
            if began.elapsed() > START_TIMEOUT {
                let text = format!("dipper is not ready after {} s: {last}", START_TIMEOUT.as_secs());
                return Err(io::Error::new(ErrorKind::TimedOut, text));
            }
            sleep(Duration::from_millis(10)).await;
        }
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        // The process may have exited already.
        drop(self.child.kill());
        drop(self.child.wait());
        drop(fs::remove_dir_all(&self.directory));
    }
}

fn log(directory: &Path) -> PathBuf {
    directory.join("log")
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

fn spawn(program: &Path, directory: &Path) -> io::Result<Child> {
    let any_port = "http://127.0.0.1:0";
    let mut command = Command::new(program);
    for flag in ["listen-client-urls", "advertise-client-urls", "listen-peer-urls"] {
        command.arg(format!("--{flag}={any_port}"));
    }
    // Do not inherit configuration meant for another server on this machine.
    for (name, _) in env::vars_os() {
        if name.to_string_lossy().starts_with("ETCD_") {
            command.env_remove(name);
        }
    }
    command
        .arg("--data-dir")
        .arg(directory.join("data"))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(fs::File::create(log(directory))?)
        .spawn()
        .map_err(|error| {
            let text = format!(
                "cannot start {}: {error}. Add dipper to PATH, or set DIPPER to its path",
                program.display()
            );
            io::Error::new(error.kind(), text)
        })
}
