//! Tests of systemd integration (`Type=notify` and `WatchdogSec=`). A test socket receives the notifications instead of
//! systemd.

use std::{
    io::{BufRead as _, BufReader, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use testkit::{Cluster, Kind, programs, proxy::Proxy, rpc::Rpc, values::noise};

/// Timeout that is long enough for a start on a busy machine.
const SOON: Duration = Duration::from_secs(30);
/// The value of `WatchdogSec=`.
const WATCHDOG: Duration = Duration::from_secs(1);

/// The socket that receives notifications in place of systemd.
struct NotifySocket(UnixDatagram);

impl NotifySocket {
    /// Returns the next message that contains `wanted`, skipping others, or `None` on timeout.
    fn wait_for(&self, wanted: &str, within: Duration) -> Option<String> {
        let until = Instant::now() + within;
        let mut bytes = [0; 4096];
        loop {
            let left = until.saturating_duration_since(Instant::now());
            self.0
                .set_read_timeout(Some(left.max(Duration::from_millis(1))))
                .unwrap();
            let Ok(length) = self.0.recv(&mut bytes) else {
                return None;
            };
            let message = String::from_utf8(bytes[..length].to_vec()).unwrap();
            if message.contains(wanted) {
                return Some(message);
            }
        }
    }
}

/// Prepares a cluster whose first member sends notifications to `socket` and has the extra environment variables
/// `more`.
fn cluster(members: usize, socket: &str, more: &[(&str, String)]) -> Cluster {
    let mut cluster = Cluster::prepare_dipper(members, &[]);
    let variables = more.iter().map(|(name, value)| ((*name).to_owned(), value.clone()));
    cluster.member_mut(0).variables = [("NOTIFY_SOCKET".to_owned(), socket.to_owned())]
        .into_iter()
        .chain(variables)
        .collect();
    cluster
}

/// Returns the lines of the first member's log that contain `text`. Waits for at least one, because the log is written
/// asynchronously.
fn log_lines(cluster: &Cluster, text: &str) -> Vec<String> {
    let until = Instant::now() + SOON;
    while Instant::now() < until {
        let log = cluster.member(0).log_text();
        let lines: Vec<String> = log
            .lines()
            .filter(|line| line.contains(text))
            .map(str::to_owned)
            .collect();
        if !lines.is_empty() {
            return lines;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    panic!("no line with {text:?} in\n{}", cluster.member(0).log_tail());
}

#[test]
fn member_notifies_systemd_when_ready_and_when_stopping() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let name = format!("dipper-test-{}", std::process::id());
    for (systemd, socket) in [
        (UnixDatagram::bind(&path).unwrap(), path.to_str().unwrap().to_owned()),
        (
            UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap(),
            format!("@{name}"),
        ),
    ] {
        let systemd = NotifySocket(systemd);
        let mut cluster = cluster(2, &socket, &[]);
        // With only one of the two members running there is no quorum, so the member must not report that it is ready.
        cluster.restart(0);
        assert_eq!(systemd.wait_for("", Duration::from_secs(1)), None);
        cluster.restart(1);
        assert!(
            systemd.wait_for("READY=1\nSTATUS=Serving clients, ", SOON).is_some(),
            "{}",
            cluster.member(0).log_tail()
        );
        log_lines(&cluster, "ready to serve client requests");
        assert!(cluster.stop(0, raft_node::limits::STOP_MAX).success());
        assert!(systemd.wait_for("STOPPING=1", SOON).is_some());
        // Without `WATCHDOG_USEC`, no watchdog notifications are sent.
        assert_eq!(systemd.wait_for("WATCHDOG=1", Duration::from_millis(1)), None);
    }
}

#[test]
fn systemd_stop_timeout_is_extended_by_the_drain_delay() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let systemd = NotifySocket(UnixDatagram::bind(&path).unwrap());
    let mut cluster = cluster(1, path.to_str().unwrap(), &[("ETCD_DRAIN_DELAY", "1s".to_owned())]);
    cluster.restart(0);
    systemd.wait_for("READY=1", SOON).unwrap();
    assert!(cluster.stop(0, SOON).success());
    assert!(systemd.wait_for("EXTEND_TIMEOUT_USEC=11000000\n", SOON).is_some());
    assert!(systemd.wait_for("STOPPING=1", SOON).is_some());
}

/// Scripts list or promote a new member as soon as its log or systemd says that it is ready.
#[test]
fn member_publishes_its_client_urls_before_it_reports_ready() {
    for signal in ["log", "systemd"] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let systemd = NotifySocket(UnixDatagram::bind(&path).unwrap());
        let mut cluster = cluster(2, path.to_str().unwrap(), &[]);
        // Publishing takes a round trip, which is much longer than the request below.
        let _links = [0, 1].map(|i| Proxy::for_member(&mut cluster, i, Duration::from_millis(100)));
        (0..2).for_each(|i| cluster.restart(i));
        if signal == "log" {
            log_lines(&cluster, "ready to serve client requests");
        } else {
            systemd.wait_for("READY=1", SOON).unwrap();
        }
        let url = cluster.client_url(0);
        let list = Rpc::connect(url).local_member_list().unwrap();
        assert!(
            list.members.iter().any(|member| member.client_ur_ls == [url]),
            "{signal}: {list:?}"
        );
    }
}

/// Starts a proxy that forwards to `to` at no more than 1 MB/s, and returns its URL. Responses are not throttled.
fn throttling_proxy(to: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    // The thread runs until the test process exits. Its connections close when the members exit.
    thread::spawn(move || {
        for stream in listener.incoming() {
            let (from, Ok(to)) = (stream.unwrap(), TcpStream::connect(&to)) else {
                continue;
            };
            let (back_from, back_to) = (to.try_clone().unwrap(), from.try_clone().unwrap());
            thread::spawn(move || pass(from, to, Duration::from_millis(16)));
            thread::spawn(move || pass(back_from, back_to, Duration::ZERO));
        }
    });
    url
}

fn pass(mut from: TcpStream, mut to: TcpStream, pause: Duration) {
    let mut bytes = vec![0; 16 << 10];
    while let Ok(length @ 1..) = from.read(&mut bytes) {
        if to.write_all(&bytes[..length]).is_err() {
            break;
        }
        thread::sleep(pause);
    }
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}

#[test]
#[ignore = "make test-faults, alone: needs a snapshot transfer to start within 2 s"]
fn systemd_start_timeout_is_extended_only_while_receiving_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let systemd = NotifySocket(UnixDatagram::bind(&path).unwrap());
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let rpc = cluster.rpc(0);
    for i in 0..8 {
        let value = noise(i, 1 << 20);
        rpc.put(format!("k{i}").as_bytes(), &value).unwrap();
    }
    let new = cluster.lay_out_newcomer();
    let real = cluster.member(new).peer_url.clone();
    let slow = throttling_proxy(real.trim_start_matches("http://").to_owned());
    rpc.member_add(&slow, true).unwrap();
    let member = cluster.member_mut(new);
    member.variables = vec![("NOTIFY_SOCKET".to_owned(), path.to_str().unwrap().to_owned())];
    for argument in &mut member.arguments {
        if !argument.starts_with("--listen") {
            *argument = argument.replace(&real, &slow);
        }
    }
    member.spawn();
    for _ in 0..2 {
        let reported = systemd.wait_for("", SOON).unwrap();
        assert!(
            reported.starts_with("EXTEND_TIMEOUT_USEC=90000000\nSTATUS=Receiving a snapshot, "),
            "{reported}"
        );
    }
    assert!(
        systemd.wait_for("READY=1", SOON).is_some(),
        "{}",
        cluster.member(new).log_tail()
    );

    // Restart the learner with the leader down. It makes no progress, so it must not extend the start timeout.
    cluster.stop(new, raft_node::limits::STOP_MAX);
    cluster.kill(0);
    cluster.restart(new);
    assert!(systemd.wait_for("STATUS=Waiting for a quorum", SOON).is_some());
    assert_eq!(systemd.wait_for("EXTEND_TIMEOUT_USEC", Duration::from_secs(5)), None);
}

/// The member must send `READY=1` first, because systemd treats an earlier exit as a failure and restarts the service.
#[test]
fn removed_member_sends_ready_to_systemd_before_exiting() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let systemd = NotifySocket(UnixDatagram::bind(&path).unwrap());
    let mut cluster = cluster(3, path.to_str().unwrap(), &[]);
    for i in 0..3 {
        cluster.restart(i);
    }
    cluster.await_ready(SOON).unwrap();
    let id = cluster.member_id(0);
    cluster.kill(0);
    while systemd.wait_for("", Duration::from_millis(1)).is_some() {}
    cluster.rpc(1).member_remove(id).unwrap();
    cluster.restart(0);
    assert!(cluster.member_mut(0).await_exit(SOON).success());
    assert!(
        systemd.wait_for("READY=1", SOON).is_some(),
        "{}",
        cluster.member(0).log_tail()
    );
    assert_eq!(
        systemd.wait_for("", SOON).as_deref(),
        Some("STOPPING=1\nSTATUS=Removed from the cluster")
    );
}

#[test]
fn invalid_notify_socket_is_logged() {
    for (socket, why) in [
        ("/not/there", "No such file or directory"),
        ("notify", "neither an absolute path nor an abstract @name"),
    ] {
        let mut cluster = cluster(1, socket, &[]);
        cluster.restart_ready(0);
        let reported = log_lines(&cluster, "cannot notify the service manager");
        assert!(reported.len() == 1 && reported[0].contains(why), "{reported:?}");
    }
}

#[test]
#[ignore = "make test-faults: needs strace"]
fn watchdog_pings_continue_without_a_leader_and_stop_when_a_thread_hangs() {
    let strace = programs::strace();
    let dir = tempfile::tempdir().unwrap();
    for thread in ["raft", "apply"] {
        let path = dir.path().join(thread);
        let systemd = NotifySocket(UnixDatagram::bind(&path).unwrap());
        let interval = ("WATCHDOG_USEC", WATCHDOG.as_micros().to_string());
        let mut cluster = cluster(2, path.to_str().unwrap(), &[interval]);
        cluster.restart(0);
        cluster.restart(1);
        assert!(systemd.wait_for("READY=1", SOON).is_some());
        cluster.kill(1);
        assert!(systemd.wait_for("no leader", SOON).is_some());
        for _ in 0..4 {
            assert!(systemd.wait_for("WATCHDOG=1", SOON).is_some(), "without a leader");
        }
        // strace holds the thread at its next system call.
        let mut holder = Command::new(&strace)
            .args(["--inject=all:delay_enter=1000s", "-o", "/dev/null", "-p"])
            .arg(task(cluster.pid(0), thread))
            .stdin(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(holder.stderr.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        assert!(line.contains("attached"), "{line}");
        let reported = log_lines(&cluster, "a thread is hung: not pinging the systemd watchdog");
        while systemd.wait_for("WATCHDOG=1", Duration::from_millis(1)).is_some() {}
        assert_eq!(systemd.wait_for("WATCHDOG=1", WATCHDOG), None);
        holder.kill().unwrap();
        holder.wait().unwrap();
        let name = format!("\"thread\":\"{thread}\"");
        assert!(reported.iter().all(|line| line.contains(&name)), "{reported:?}");
    }
}

/// Returns the ID of the thread called `name` in process `pid`.
fn task(pid: u32, name: &str) -> String {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let tasks = tasks.map(|task| task.unwrap());
    let found = tasks
        .into_iter()
        .find(|task| std::fs::read_to_string(task.path().join("comm")).unwrap().trim_end() == name);
    found.unwrap().file_name().into_string().unwrap()
}
