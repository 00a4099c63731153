//! Test harness: starts `dipper` clusters and runs `dipperctl`.

pub use testkit::http;

use std::{
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use dipper_client::{Client, TestServer};
use http::{Answer, ask};

pub const DIPPERCTL: &str = env!("CARGO_BIN_EXE_dipperctl");

/// Returns the path of the server binary, which is built next to `dipperctl`.
pub fn dipper() -> PathBuf {
    Path::new(DIPPERCTL).with_file_name("dipper")
}

/// Runs `dipperctl`, asserts that it succeeds, and returns its stdout followed by its stderr.
pub fn dipperctl(args: &[&str]) -> String {
    output_of(args, true)
}

/// Like [`dipperctl`], but asserts that the command fails.
pub fn refusal(args: &[&str]) -> String {
    output_of(args, false)
}

fn output_of(args: &[&str], succeeds: bool) -> String {
    let output = Command::new("timeout")
        .args(["--kill-after=5", "240", DIPPERCTL])
        .args(args)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.success(), succeeds, "{args:?}: {text}");
    text
}

/// A three-member cluster that is killed on drop.
pub struct Members {
    /// The members' client URLs.
    pub urls: Vec<String>,
    children: Vec<Child>,
    _directory: tempfile::TempDir,
}

impl Members {
    pub fn start() -> Self {
        Self::start_with(|_| "--log-level=error")
    }

    /// Starts a cluster, passing the extra flag `flag(i)` to member `i`.
    pub fn start_with(flag: impl Fn(usize) -> &'static str) -> Self {
        Self::start_in(flag, &[])
    }

    /// Like [`Self::start_with`], with extra environment variables.
    pub fn start_in(flag: impl Fn(usize) -> &'static str, variables: &[(&str, String)]) -> Self {
        Self::launch(&dipper(), &[], flag, variables)
    }

    /// Starts a cluster of any server that accepts etcd's flags. If `restore` is not empty, it is the command that
    /// creates each data directory.
    pub fn of(server: &Path, restore: &[&str]) -> Self {
        Self::launch(server, restore, |_| "--quota-backend-bytes=8589934592", &[])
    }

    fn launch(
        server: &Path,
        restore: &[&str],
        flag: impl Fn(usize) -> &'static str,
        variables: &[(&str, String)],
    ) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let reserved: Vec<_> = (0..6)
            .map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap())
            .collect();
        let urls: Vec<_> = reserved
            .iter()
            .map(|port| format!("http://{}", port.local_addr().unwrap()))
            .collect();
        let (clients, peers) = urls.split_at(3);
        let cluster: Vec<_> = peers
            .iter()
            .enumerate()
            .map(|(at, url)| format!("m{at}={url}"))
            .collect();
        let identity = |at: usize| {
            [
                format!("--name=m{at}"),
                format!("--data-dir={}/m{at}", directory.path().display()),
                format!("--initial-advertise-peer-urls={}", peers[at]),
                format!("--initial-cluster={}", cluster.join(",")),
            ]
        };
        if let [program, args @ ..] = restore {
            for at in 0..3 {
                let restored = Command::new(program).args(args).args(identity(at)).output().unwrap();
                assert!(restored.status.success(), "{restored:?}");
            }
        }
        drop(reserved);
        let member = |at: usize| {
            Command::new(server)
                .args(identity(at))
                .args([
                    "--listen-client-urls",
                    &clients[at],
                    "--advertise-client-urls",
                    &clients[at],
                ])
                .args(["--listen-peer-urls", &peers[at], "--metrics=extensive"])
                .arg(flag(at))
                .envs(variables.iter().cloned())
                .stderr(Stdio::null())
                .spawn()
                .unwrap()
        };
        let children = (0..3).map(member).collect();
        let members = Self {
            urls: clients.to_vec(),
            children,
            _directory: directory,
        };
        let deadline = Instant::now() + Duration::from_mins(1);
        // Earlier versions of etcd have no /readyz.
        let page = if server == dipper() { "/readyz" } else { "/health" };
        for url in &members.urls {
            let is_ready = || http::connects(url) && ask(url, "GET", page, "", "", 1).status == 200;
            while !is_ready() {
                assert!(Instant::now() < deadline, "{url} is not ready");
                std::thread::sleep(Duration::from_millis(50));
            }
        }
        members
    }

    pub fn endpoints(&self) -> String {
        self.urls.join(",")
    }

    pub fn client(&self) -> Client {
        Client::builder().endpoints(&self.urls).lazy().unwrap()
    }

    pub fn kill(&mut self, at: usize) {
        self.children[at].kill().unwrap();
        self.children[at].wait().unwrap();
    }

    pub fn post(&self, path: &str, body: &str) -> Answer {
        ask(&self.urls[0], "POST", &format!("/v3/{path}"), "", body, 1)
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        for child in &mut self.children {
            drop(child.kill());
            drop(child.wait());
        }
    }
}

/// Starts a single-member server and connects a client to it.
pub async fn one() -> (TestServer, Client) {
    let server = TestServer::of(&dipper()).await.unwrap();
    let client = Client::builder().endpoints([server.endpoint()]).connect().await;
    (server, client.unwrap())
}
