//! `dipperctl guard`. It closes sockets, so each test runs in network and mount namespaces of its own.

use std::{
    fs::{self, File},
    io::{ErrorKind, Write as _},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use testkit::{
    Cluster,
    ca::Authority,
    http_get,
    ports::Port,
    process::{KillOnDrop, all_text},
};

use super::members::{DIPPERCTL, dipperctl, wait_for};

/// Set inside the namespaces.
const INSIDE: &str = "DIPPER_TEST_GUARD_INSIDE";
/// Longer than the default, so that a busy machine does not make a running member look silent.
const TIMEOUT: Duration = Duration::from_secs(2);

#[test]
#[ignore = "make test-faults: needs mount and network namespaces"]
fn guard_closes_only_the_connections_to_a_silent_member() {
    if run_in_namespaces("guard_closes_only_the_connections_to_a_silent_member") {
        return;
    }
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    let port = port_of(&cluster, 0);
    let member = cluster.member_mut(0);
    member.set_flag(
        "listen-client-urls",
        &format!("http://127.0.0.1:{port},http://[::1]:{port}"),
    );
    member.set_flag("advertise-client-urls", &format!("http://m0.test:{port}"));
    fs::write("/etc/hosts", "127.0.0.1 m0.test\n").unwrap();
    cluster.start_all();
    let metrics_port = Port::reserve();
    let metrics = metrics_port.address();
    let guard = Guard::start(
        &cluster,
        &["--endpoints", cluster.client_url(0), "--listen-metrics", &metrics],
    );
    guard.await_log(&format!("guarding member m0 at 127.0.0.1:{port}"));
    fs::write("/etc/hosts", "127.0.0.1 m0.test\n::1 m0.test\n").unwrap();
    guard.await_log(&format!("guarding member m0 at [::1]:{port}"));

    let _same_port = TcpListener::bind(format!("127.0.0.2:{port}")).unwrap();
    let same_host = TcpListener::bind("127.0.0.1:0").unwrap();
    let bystanders = [
        connect(cluster.address(1)),
        connect(&format!("127.0.0.2:{port}")),
        connect(&same_host.local_addr().unwrap().to_string()),
    ];
    let clients = ["127.0.0.1", "[::ffff:127.0.0.1]", "[::1]"].map(|host| connect(&format!("{host}:{port}")));

    (0..3).for_each(|i| cluster.pause(i));
    guard.await_log("no quorum responds");
    assert!(!clients.iter().any(is_cut), "{}", guard.log());

    (1..3).for_each(|i| cluster.resume(i));
    for client in &clients {
        wait_for("the cut", || is_cut(client));
    }
    let reconnected = connect(cluster.address(0));
    wait_for("the next cut", || is_cut(&reconnected));
    cluster.resume(0);
    guard.await_log(&format!("member m0 at 127.0.0.1:{port} responds again"));
    assert!(!bystanders.iter().any(is_cut), "{}", guard.log());

    let (_, page) = http_get(&metrics, "/metrics").unwrap();
    for line in ["cuts_total 3", "closed_connections_total 4", "has_quorum 1", "gaps 0"] {
        assert!(
            page.contains(&format!("\ndipper_guard_{line}\n")),
            "{page}{}",
            guard.log()
        );
    }
    assert_eq!(guard.log().matches(" cut member m0 at ").count(), 3);
}

#[test]
#[ignore = "make test-faults: needs mount and network namespaces"]
fn guard_follows_the_member_list_with_tls_and_a_login() {
    if run_in_namespaces("guard_follows_the_member_list_with_tls_and_a_login") {
        return;
    }
    let mut cluster = Cluster::prepare_dipper(3, &["--bcrypt-cost=4"]);
    let authority = Authority::new(cluster.directory(), "ca");
    let (server, client) = (authority.certify("server", 1), authority.certify("", 2));
    let ports: [Port; 4] = std::array::from_fn(|_| Port::reserve());
    // The harness keeps its plaintext port, which the member does not advertise.
    let secure = |cluster: &mut Cluster, i: usize| {
        let plain = cluster.client_url(i).to_owned();
        let url = format!("https://{}", ports[i].address());
        let member = cluster.member_mut(i);
        member.set_flag("listen-client-urls", &format!("{plain},{url}"));
        member.set_flag("advertise-client-urls", &url);
        member.set_flag("cert-file", text(&server.certificate));
        member.set_flag("key-file", text(&server.key));
        member.set_flag("trusted-ca-file", text(&authority.file()));
        member.set_flag("client-cert-auth", "true");
        url
    };
    let urls: Vec<String> = (0..3).map(|i| secure(&mut cluster, i)).collect();
    cluster.start_all();
    let endpoints = cluster.endpoints();
    let as_root = |args: &[&str]| {
        dipperctl(
            &[
                &["--endpoints", &endpoints, "--command-timeout=1m", "--user=root:a"],
                args,
            ]
            .concat(),
        )
    };
    let learner = cluster.add_newcomer(true);
    as_root(&["user", "add", "root:a"]);
    as_root(&["user", "add", "guard:b"]);
    as_root(&["auth", "enable"]);

    let guard = Guard::start(
        &cluster,
        &[
            &format!("--endpoints={}", urls[0]),
            &format!("--cacert={}", authority.file().display()),
            &format!("--cert={}", client.certificate.display()),
            &format!("--key={}", client.key.display()),
            "--user=guard:b",
        ],
    );
    let address = secure(&mut cluster, learner).replace("https://", "");
    cluster.member_mut(learner).spawn();
    guard.await_log(&format!("guarding member m3 at {address}"));
    cluster.pause(learner);
    let connection = connect(&address);
    wait_for("the cut", || is_cut(&connection));

    let members = as_root(&["member", "list"]);
    let id = members.lines().find(|line| line.contains(&address)).unwrap();
    as_root(&["member", "remove", id.split(',').next().unwrap()]);
    guard.await_log(&format!("no longer guarding member m3 at {address}"));
}

#[test]
#[ignore = "make test-faults: needs mount and network namespaces"]
fn guard_spares_an_address_that_sends_data_to_a_client() {
    if run_in_namespaces("guard_spares_an_address_that_sends_data_to_a_client") {
        return;
    }
    // This address of m0 responds to no probe.
    let busy = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = busy.local_addr().unwrap().to_string();
    let client = connect(&address);
    let (mut served, _) = busy.accept().unwrap();
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    let urls = format!("{},http://{address}", cluster.client_url(0));
    cluster.member_mut(0).set_flag("advertise-client-urls", &urls);
    cluster.start_all();

    served.write_all(b".").unwrap();
    let guard = Guard::start(&cluster, &["--endpoints", &cluster.endpoints()]);
    for _ in 0..20 {
        served.write_all(b".").unwrap();
        thread::sleep(TIMEOUT / 10);
    }
    assert!(!is_cut(&client), "{}", guard.log());
    wait_for("the cut", || is_cut(&client));
}

#[test]
#[ignore = "make test-faults: needs mount and network namespaces"]
fn guard_without_the_capability_does_not_start() {
    if run_in_namespaces("guard_without_the_capability_does_not_start") {
        return;
    }
    let unprivileged = ["60", "setpriv", "--bounding-set=-net_admin", "--inh-caps=-net_admin"];
    let output = Command::new("timeout")
        .args(unprivileged)
        .args([DIPPERCTL, "guard"])
        .output();
    let output = output.unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(all_text(&output).contains("CAP_NET_ADMIN"), "{output:?}");
}

#[test]
#[ignore = "make test-faults: needs mount and network namespaces"]
fn guard_of_a_single_member_exports_its_gap_on_any_form_of_address() {
    if run_in_namespaces("guard_of_a_single_member_exports_its_gap_on_any_form_of_address") {
        return;
    }
    fs::write("/etc/hosts", "::1 localhost\n127.0.0.1 localhost\n").unwrap();
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    cluster.start_all();
    for host in ["", "localhost"] {
        let port = Port::reserve();
        let listen = port.address().replace("127.0.0.1", host);
        let _guard = Guard::start(
            &cluster,
            &["--endpoints", cluster.client_url(0), "--listen-metrics", &listen],
        );
        let (_, page) = http_get(&port.address(), "/metrics").unwrap();
        assert!(page.contains("\ndipper_guard_gaps 1\n"), "{listen}: {page}");
    }
}

#[test]
fn unit_restarts_a_guard_whose_certificate_is_missing() {
    let directory = tempfile::tempdir().unwrap();
    let (port, missing) = (Port::reserve(), directory.path().join("ca.crt"));
    let endpoint = format!("--endpoints=https://{}", port.address());
    let output = Command::new(DIPPERCTL)
        .args(["guard", &endpoint, "--cacert", text(&missing)])
        .output();
    let code = output.unwrap().status.code().unwrap();
    let unit = include_str!("../../../../deploy/dipper-guard.service");
    assert!(code != 0 && unit.contains("\nRestart=on-failure\n"), "{code}");
    let last_codes = unit
        .lines()
        .filter_map(|line| line.strip_prefix("RestartPreventExitStatus="));
    assert!(
        !last_codes
            .flat_map(str::split_whitespace)
            .any(|last| last == code.to_string())
    );
}

#[test]
fn pod_mounts_only_the_files_that_its_flags_name() {
    let pod = include_str!("../../../../deploy/kubernetes/dipper-guard.yaml");
    let values = |prefix| pod.lines().filter_map(move |line| line.trim().strip_prefix(prefix));
    let files = ["- --cacert=", "- --cert=", "- --key="].map(|flag| values(flag).next().unwrap());
    for field in ["mountPath: ", "path: "] {
        assert_eq!(values(field).collect::<Vec<_>>(), files, "{field}");
    }
}

struct Guard {
    log: PathBuf,
    _process: KillOnDrop,
}

impl Guard {
    fn start(cluster: &Cluster, flags: &[&str]) -> Self {
        let log = cluster.directory().join("guard.log");
        let process = Command::new(DIPPERCTL)
            .args(["guard", &format!("--timeout={TIMEOUT:?}")])
            .args(flags)
            .stderr(File::create(&log).unwrap())
            .spawn();
        let guard = Self {
            log,
            _process: KillOnDrop(process.unwrap()),
        };
        guard.await_log("the guard is active");
        guard
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    fn await_log(&self, text: &str) {
        wait_for(text, || {
            let log = self.log();
            assert!(!log.contains("Error: "), "{log}");
            log.contains(text)
        });
    }
}

/// Runs the test `name` again in new namespaces, with a private `/etc/hosts`. Returns `false` inside them.
fn run_in_namespaces(name: &str) -> bool {
    if std::env::var_os(INSIDE).is_some() {
        return false;
    }
    let hosts = tempfile::NamedTempFile::new().unwrap();
    let is_root = rustix::process::getuid().is_root();
    let output = Command::new("unshare")
        .args([if is_root { "-mn" } else { "-rmn" }, "sh", "-c"])
        .arg("ip link set lo up && mount --bind \"$0\" /etc/hosts && exec \"$@\"")
        .arg(hosts.path())
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", &format!("guard::{name}"), "--ignored", "--nocapture"])
        .env(INSIDE, "1")
        .output();
    let text = all_text(&output.unwrap());
    assert!(text.contains("ok. 1 passed"), "{text}");
    true
}

fn connect(address: &str) -> TcpStream {
    TcpStream::connect(address).unwrap()
}

/// Returns whether the connection has been aborted since the last call.
fn is_cut(connection: &TcpStream) -> bool {
    let error = connection.take_error().unwrap();
    error.is_some_and(|error| error.kind() == ErrorKind::ConnectionAborted)
}

fn port_of(cluster: &Cluster, i: usize) -> u16 {
    cluster.address(i).rsplit(':').next().unwrap().parse().unwrap()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}
