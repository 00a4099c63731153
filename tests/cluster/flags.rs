//! Observable effects of flags on a member's connections, ports and files.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    os::unix::net::UnixStream,
    process::{Command, Output},
    time::{Duration, Instant},
};

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};
use testkit::{Cluster, Kind};

const SETTINGS: u8 = 4;
const PING: u8 = 6;

/// Reads an HTTP/2 frame and returns its type and payload, or `None` when the connection closes.
fn frame(stream: &mut TcpStream) -> Option<(u8, Vec<u8>)> {
    let mut head = [0; 9];
    stream.read_exact(&mut head).ok()?;
    let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
    let mut content = vec![0; length as usize];
    stream.read_exact(&mut content).ok()?;
    Some((head[3], content))
}

#[test]
fn keepalive_and_stream_limit_flags_apply_to_connections() {
    let flags = [
        "--max-concurrent-streams=7",
        "--grpc-keepalive-interval=200ms",
        "--grpc-keepalive-timeout=300ms",
    ];
    let cluster = Cluster::start(Kind::Dipper, 1, &flags);
    let address = cluster.client_url(0).trim_start_matches("http://");
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    // Send the preface and an empty SETTINGS frame, then never respond.
    stream
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .unwrap();
    let (began, mut pinged) = (Instant::now(), false);
    let mut streams_max = None;
    while let Some((kind, content)) = frame(&mut stream) {
        pinged |= kind == PING;
        if kind == SETTINGS {
            let settings = content.chunks(6).map(|setting| (setting[1], setting[5]));
            streams_max = streams_max.or(settings.clone().find(|(id, _)| *id == 3).map(|(_, max)| max));
        }
    }
    assert_eq!((pinged, streams_max), (true, Some(7)));
    assert!(
        began.elapsed() < Duration::from_secs(15),
        "closed after {:?}",
        began.elapsed()
    );
}

#[test]
fn client_port_can_be_shared_only_with_socket_reuse_port_flag() {
    for (flag, is_shared) in [("--socket-reuse-port", true), ("--socket-reuse-port=false", false)] {
        let cluster = Cluster::start(Kind::Dipper, 1, &[flag]);
        let address: SocketAddr = cluster.client_url(0).trim_start_matches("http://").parse().unwrap();
        let other = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None).unwrap();
        // `SO_REUSEADDR` lets this socket bind despite the harness's port reservation. Binding a port on which the
        // member listens still requires `SO_REUSEPORT` on both sockets.
        sockopt::set_socket_reuseaddr(&other, true).unwrap();
        sockopt::set_socket_reuseport(&other, true).unwrap();
        assert_eq!(bind(&other, &address).is_ok(), is_shared, "{flag}");
    }
}

#[test]
fn log_file_uses_the_configured_format() {
    let mut cluster = Cluster::prepare_dipper(1, &["--log-format=console"]);
    let path = cluster.directory().join("dipper.log");
    cluster
        .member_mut(0)
        .arguments
        .push(format!("--log-outputs=stderr,{}", path.display()));
    cluster.restart_ready(0);
    cluster.stop(0, Duration::from_secs(30));
    let file = fs::read_to_string(&path).unwrap();
    let starting = file.lines().next().unwrap().split('\t').collect::<Vec<_>>();
    assert_eq!((starting[1], starting[3]), ("info", "starting"), "{file}");
    assert!(starting[4].contains(r#""name":"m0""#), "{file}");
    assert_eq!(cluster.member(0).log_text(), file);
}

/// Returns the number of snapshots that a member installs after missing 500 entries.
fn snapshots_needed(catchup: &str) -> u64 {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &["--snapshot-count=50", catchup]);
    let lagging = (cluster.await_leader(Duration::from_secs(20)) + 1) % 3;
    cluster.kill(lagging);
    let rpc = cluster.rpc((lagging + 1) % 3);
    for number in 0..500_u32 {
        rpc.put(&number.to_be_bytes(), b"x").unwrap();
    }
    cluster.restart_ready(lagging);
    cluster.metric(lagging, "dipper_snapshots_installed_total") as u64
}

#[test]
fn lagging_member_needs_no_snapshot_with_enough_catchup_entries() {
    assert_eq!(snapshots_needed("--snapshot-catchup-entries=10"), 1);
    assert_eq!(snapshots_needed("--snapshot-catchup-entries=1000"), 0);
}

fn check(cluster: &Cluster, flags: &[&str]) -> Output {
    let member = cluster.member(0);
    let mut command = Command::new(&member.binary);
    command.args(&member.arguments).args(flags).arg("--check");
    command.current_dir(cluster.directory()).output().unwrap()
}

fn assert_check_fails(cluster: &Cluster, flags: &[&str], refusal: &str) {
    let found = check(cluster, flags);
    assert!(
        found.status.code() == Some(1) && text(&found.stderr).contains(refusal),
        "{flags:?}: {found:?}"
    );
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[test]
fn check_flag_reports_startup_errors_without_side_effects() {
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let found = check(&cluster, &[]);
    let lines = text(&found.stdout);
    assert!(found.status.success() && found.stderr.is_empty(), "{found:?}");
    let parts = [
        "configuration",
        "open files",
        "data directory",
        "initial cluster",
        "certificates",
        "ports",
    ];
    for (line, part) in lines.lines().zip(parts) {
        assert!(line.starts_with(&format!("ok: {part}: ")), "{lines}");
    }
    assert_eq!(lines.lines().count(), parts.len());
    assert!(!cluster.member(0).data_dir.exists());

    // The running member's own lock and ports are no error, but they are for another member.
    cluster.restart_ready(0);
    let found = check(&cluster, &[]);
    assert!(
        found.status.success() && text(&found.stdout).contains("the member is running"),
        "{found:?}"
    );
    let other_ports = [
        "--listen-client-urls=http://127.0.0.1:0",
        "--listen-peer-urls=http://127.0.0.1:0",
    ];
    assert_check_fails(&cluster, &other_ports, "is in use by another process");
    assert_check_fails(&cluster, &["--data-dir=other"], "cannot listen on");
    let no_key = ["--auto-tls", "--auth-token=jwt,sign-method=RS256,pub-key=/nowhere"];
    assert_check_fails(&cluster, &no_key, "/nowhere");
    assert!(cluster.member_mut(0).exited().is_none());
    cluster.rpc(0).put(b"a", b"b").unwrap();

    cluster.stop(0, Duration::from_secs(30));
    let found = check(&cluster, &[]);
    assert!(found.status.success(), "{found:?}");
    assert!(text(&found.stdout).contains("belongs to member"), "{found:?}");
    cluster.restart_ready(0);
}

#[test]
#[ignore = "make test-faults: needs root for a network namespace"]
fn check_flag_names_a_port_that_only_the_service_can_bind() {
    let cluster = Cluster::prepare_dipper(1, &[]);
    let mut command = Command::new("unshare");
    command.args(["--net", "setpriv", "--bounding-set=-net_bind_service"]);
    command.arg(&cluster.member(0).binary).args([
        "--check",
        "--listen-client-urls=http://0.0.0.0:81",
        "--advertise-client-urls=http://127.0.0.1:81",
        "--listen-peer-urls=http://0.0.0.0:0",
    ]);
    let found = command.current_dir(cluster.directory()).output().unwrap();
    let expected = "Not checked: http://0.0.0.0:81, for which the member needs CAP_NET_BIND_SERVICE";
    assert!(
        found.status.success() && text(&found.stdout).contains(expected),
        "{found:?}"
    );
}

#[test]
fn check_flag_exits_with_the_same_code_as_a_failed_startup() {
    let cluster = Cluster::prepare_dipper(1, &[]);
    for (flag, code) in [
        ("--no-such-flag", 2),
        ("--log-level=loud", 1),
        ("--wal-dir=/dev/null/x", 1),
    ] {
        let found = check(&cluster, &[flag]);
        assert_eq!(found.status.code(), Some(code), "{found:?}");
        assert!(text(&found.stderr).starts_with("dipper: "), "{found:?}");
    }
}

#[test]
fn clients_can_connect_over_a_unix_socket() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("dipper.sock");
    let flag = format!("--listen-client-http-urls=unix://{}", path.display());
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[&flag]);
    let put = |cluster: &mut Cluster| {
        // Kill and restart the member first, to check that it replaces the stale socket file.
        cluster.kill(0);
        cluster.restart_ready(0);
        let mut stream = UnixStream::connect(&path).unwrap();
        let body = r#"{"key":"YQ=="}"#;
        let request = format!(
            "POST /v3/kv/put HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.contains(" 200 OK") && answer.contains("revision"), "{answer}");
    };
    put(&mut cluster);
    put(&mut cluster);
}

#[test]
#[ignore = "make test-compat: needs Debian's etcdctl"]
fn etcdctl_connects_over_a_unix_socket() {
    let directory = tempfile::tempdir().unwrap();
    let socket = format!("unix://{}", directory.path().join("dipper.sock").display());
    let cluster = Cluster::start(Kind::Dipper, 1, &[&format!("--listen-client-http-urls={socket}")]);
    cluster.rpc(0).put(b"a", b"").unwrap();
    let got = Command::new(testkit::programs::etcdctl())
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", &socket, "get", "a", "--keys-only"])
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&got.stdout).trim(), "a", "{got:?}");
}

#[test]
fn check_flag_tells_broken_from_unusual_settings_and_creates_nothing() {
    let cluster = Cluster::prepare_dipper(1, &["--backup-interval=7d", "--backup-dir=."]);
    std::fs::write(cluster.directory().join("file"), "0123456789abcdef").unwrap();
    std::os::unix::fs::symlink("missing/target", cluster.directory().join("link")).unwrap();
    let files = || cluster.directory().read_dir().unwrap().count();
    let (before, peer_url) = (files(), cluster.member(0).peer_url.as_str());
    let (own, elsewhere) = (format!("m0={peer_url},m1=http://127.0.0.1:1"), "m0=http://127.0.0.1:1");
    for (flag, healthy, broken, refusal) in [
        ("--data-dir", "new/a b", "file/data", "file/data"),
        ("--data-dir", "new", "link", "link"),
        ("--audit-log", "new.log", "./link", "--audit-log"),
        ("--backup-dir", "new/backups", "file/backups", "--backup-dir"),
        ("--backup-to", "new/archive", "file/archive", "file/archive"),
        ("--backup-to", "file://new", "file://file", "not a directory"),
        ("--log-outputs", "stderr,new.log", "new/member.log", "logging"),
        ("--log-outputs", "/dev/null", "file/member.log", "logging"),
        ("--audit-log", "new.log", "new/audit.log", "--audit-log"),
        (
            "--listen-client-urls",
            "unix://new:1",
            "unix:///dev/null/socket",
            "listening",
        ),
        ("--initial-cluster", &own, elsewhere, "127.0.0.1:1"),
    ] {
        let found = check(&cluster, &[flag, healthy]);
        assert!(found.status.success(), "{flag}: {found:?}");
        assert_check_fails(&cluster, &[flag, broken], refusal);
    }
    // The harness's reservation lets sockets share the port at 127.0.0.1.
    let url = peer_url.replace("127.0.0.1", "127.0.0.2");
    assert_check_fails(
        &cluster,
        &["--listen-client-urls", &url, "--listen-metrics-urls", &url],
        "cannot listen",
    );
    let auto = "--initial-cluster-state=auto";
    assert!(check(&cluster, &[auto, "--join-secret-file=file"]).status.success());
    assert_check_fails(&cluster, &[auto, "--join-secret-file=missing"], "missing");
    assert_eq!(files(), before);
}

#[test]
fn check_flag_applies_the_limit_on_open_files() {
    let cluster = Cluster::prepare_dipper(1, &[]);
    for (limit, passes) in [("1024", true), ("100", false)] {
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"ulimit -n "$0" && exec "$@" --check"#, limit]);
        let found = shell
            .arg(&cluster.member(0).binary)
            .args(&cluster.member(0).arguments)
            .output()
            .unwrap();
        assert_eq!(found.status.success(), passes, "{found:?}");
    }
}

#[test]
fn check_with_an_env_file_sees_only_what_the_service_gets() {
    let cluster = Cluster::prepare_dipper(1, &[]);
    let member = cluster.member(0);
    let file = cluster.directory().join("variables");
    let run = |variables: &str, flags: &[&str]| {
        fs::write(&file, variables).unwrap();
        let mut command = Command::new(&member.binary);
        command.args(&member.arguments).args(flags).arg("--env-file").arg(&file);
        command.env("ETCD_MAX_TXN_OPS", "the caller's").output().unwrap()
    };
    let assert_fails = |variables, flags, code, refusal| {
        let found = run(variables, flags);
        assert!(
            found.status.code() == Some(code) && text(&found.stderr).contains(refusal),
            "{variables:?}: {found:?}"
        );
    };

    // The service runs in the root directory.
    let log = cluster.directory().join("a log");
    let log = log.strip_prefix("/").unwrap().display();
    let found = run(&format!("# Logs\r\nETCD_LOG_OUTPUTS = {log}\r\n"), &["--check"]);
    assert!(found.status.success() && found.stderr.is_empty(), "{found:?}");
    assert!(text(&found.stdout).contains(&format!("ok: log file: {log}\n")));

    assert_fails(
        "ETCD_MAX_TXN_OPS=0\n",
        &["--check"],
        1,
        "ETCD_MAX_TXN_OPS[0] is out of bounds",
    );
    assert_fails(
        "ETCD_ZONE=a # west\n",
        &["--check"],
        1,
        "line 1: ETCD_ZONE: systemd keeps a trailing comment",
    );
    assert_fails(
        "\nexport ETCD_ZONE=a\n",
        &["--check"],
        1,
        "line 2: systemd ignores this line",
    );
    assert_fails("", &[], 2, "without --check");
    assert!(!member.data_dir.exists());
}

#[test]
fn check_and_help_succeed_if_their_reader_has_exited() {
    let cluster = Cluster::prepare_dipper(1, &[]);
    for flag in ["--check", "--help"] {
        let (_, writer) = std::io::pipe().unwrap();
        let mut dipper = Command::new(&cluster.member(0).binary);
        dipper.args(&cluster.member(0).arguments).arg(flag).stdout(writer);
        assert!(dipper.status().unwrap().success(), "{flag}");
    }
}

#[test]
fn check_flag_tells_a_nested_wal_directory_from_a_sibling() {
    let cluster = Cluster::prepare_dipper(1, &[]);
    let data = cluster.directory().join("data");
    fs::create_dir(&data).unwrap();
    let data_dir = format!("--data-dir={}", data.display());
    assert_check_fails(&cluster, &[&data_dir, "--wal-dir=data/wal"], "must be separate");
    let found = check(&cluster, &[&data_dir, "--wal-dir=data/../wal"]);
    assert!(found.status.success(), "{found:?}");
}
