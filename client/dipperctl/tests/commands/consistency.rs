//! Tests the verdicts of `check consistency` on healthy and faulty clusters, and the scripts that kill their leader.

mod faulty_proxy;

use std::{
    fs::{self, File},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use dipper_client::Client;
use futures_util::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use testkit::{
    Cluster, Kind,
    member::signal_child,
    ports::Port,
    process::{KillOnDrop, all_text, stdout},
    programs,
    proxy::Proxy,
};

use self::faulty_proxy::{Bug, MARKUP};
use crate::members::{DIPPERCTL, dipperctl, wait_for_async};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const PASS: i32 = 0;
const FAIL: i32 = 7;
const INCONCLUSIVE: i32 = 8;
const TIMEOUT: Duration = Duration::from_mins(1);
/// Versions of one key after which every workload has done several times the minimum for a pass.
const ENOUGH: i64 = 100;

const LIST_ENDPOINTS: &str = "echo $CLUSTER_ENDPOINTS $ETCDCTL_ENDPOINTS >endpoints";

/// A running check in a directory of its own.
struct Check {
    process: KillOnDrop,
    directory: TempDir,
    prefix: String,
}

impl Check {
    fn start(endpoints: &str, prefix: &str, flags: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("hold"), "").unwrap();
        let output = File::create(directory.path().join("output")).unwrap();
        let mut command = Command::new("env");
        // The fault command must get the endpoints that the check uses.
        command.env("ETCDCTL_ENDPOINTS", "outdated");
        command.args(["--default-signal", DIPPERCTL]);
        command.args(["check", "consistency", "--endpoints", endpoints, "--prefix", prefix]);
        command.args([
            "--output-dir=.",
            "--duration=2ms",
            "--recovery-timeout=3m",
            "--command-timeout=20s",
        ]);
        command
            .args(flags)
            .current_dir(&directory)
            .stdout(output.try_clone().unwrap())
            .stderr(output);
        Self {
            process: KillOnDrop(command.spawn().unwrap()),
            directory,
            prefix: prefix.to_owned(),
        }
    }

    /// Starts a check whose fault command keeps the workloads running until [`Self::expect`], however slow they are.
    fn held(endpoints: &str, prefix: &str, flags: &[&str]) -> Self {
        let hold =
            format!("--fault-command={LIST_ENDPOINTS}; while [ -e hold ]; do sleep 0.1; done; touch undone # {MARKUP}");
        Self::start(endpoints, prefix, &[&[&hold, "--fault-interval=1ms"], flags].concat())
    }

    /// Waits until one of the check's keys has reached `version`. Meanwhile writes another key, and compacts all but
    /// `retained` revisions.
    async fn await_version(&self, client: &Client, version: i64, retained: Option<i64>) {
        wait_for_async("the workloads make progress", async || {
            if let (Ok(put), Some(retained)) = (client.put("foreign", "kept").await, retained) {
                drop(client.compact((put.header.unwrap().revision - retained).max(1)).await);
            }
            let kvs = client.get(self.prefix.clone()).prefix().await.unwrap().kvs;
            kvs.iter().any(|kv| kv.key.ends_with(b"/rw/0") && kv.version >= version)
        })
        .await;
    }

    /// Lets the check finish, and asserts its exit code and parts of its output.
    async fn expect(&mut self, code: i32, texts: &[&str]) {
        fs::remove_file(self.directory.path().join("hold")).unwrap();
        wait_for_async("the check exits", async || self.process.0.try_wait().unwrap().is_some()).await;
        let output = self.read("output");
        assert_eq!(self.process.0.wait().unwrap().code(), Some(code), "{output}");
        for text in texts {
            assert!(output.contains(text), "{text:?} is not in {output}");
        }
    }

    async fn await_file(&self, name: &str) {
        wait_for_async(name, async || self.directory.path().join(name).exists()).await;
    }

    async fn interrupt(&self, signal: Signal) {
        signal_child(Pid::from_child(&self.process.0), signal);
        wait_for_async("the check notices the signal", async || {
            self.read("output").contains("Finishing early")
        })
        .await;
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.directory.path().join(name)).unwrap()
    }
}

fn client_of(cluster: &Cluster) -> Client {
    let builder = Client::builder()
        .endpoints(cluster.client_urls())
        .user("root", "secret");
    builder.lazy().unwrap().with_deadline(TIMEOUT)
}

async fn assert_only_foreign_key_remains(client: &Client) {
    let kvs = client.get("").prefix().await.unwrap().kvs;
    assert_eq!(kvs.iter().map(|kv| &kv.key).collect::<Vec<_>>(), ["foreign"]);
}

/// Kills the leader through a PID file, and then its successor through `--command`.
async fn passes_under_leader_kills(kind: Kind, etcdctl: &Path) {
    let is_dipper = matches!(kind, Kind::Dipper);
    let version = if is_dipper {
        concat!("Dipper ", env!("CARGO_PKG_VERSION"))
    } else {
        "etcd API 3.7"
    };
    let mut cluster = Cluster::start(kind, 3, &[]);
    let (client, endpoints) = (client_of(&cluster), cluster.endpoints());
    let mut check = Check::held(&endpoints, "check/", &["--command-timeout=5s"]);
    let pids = format!("--pids={}", cluster.addresses().join(","));
    let command = "--command=kill -KILL $(cat $LEADER_HOST:${LEADER_ENDPOINT##*:})";
    for (version, flag) in [(20, pids.as_str()), (60, command)] {
        check.await_version(&client, version, None).await;
        for i in 0..3 {
            fs::write(cluster.directory().join(cluster.address(i)), cluster.pid(i).to_string()).unwrap();
        }
        let mut script = Command::new(format!("{REPOSITORY}/jepsen/scripts/kill-leader.sh"));
        script.env("ETCDCTL", etcdctl).current_dir(cluster.directory());
        stdout(script.args(["--endpoints", &endpoints]).args(flag.splitn(2, '=')));
        let mut killed = None;
        wait_for_async("the leader has exited", async || {
            killed = (0..3).find(|i| cluster.member_mut(*i).exited().is_some());
            killed.is_some()
        })
        .await;
        cluster.kill(killed.unwrap());
        cluster.restart_ready(killed.unwrap());
    }
    check.await_version(&client, ENOUGH + 20, None).await;
    check
        .expect(PASS, &["Lost writes: 0", " elections", "were consistent\n"])
        .await;
    for i in 0..3 {
        let id = format!("{:x}", cluster.member_id(i));
        assert!(
            check
                .read("output")
                .contains(&format!("Member m{i} ({id}): voter, {version}"))
        );
        assert!(check.read("report.html").contains(&id));
    }
    assert_only_foreign_key_remains(&client).await;
    client.get("foreign").revision(1).await.expect("nothing was compacted");
}

#[tokio::test]
async fn dipper_passes_under_leader_kills_and_foreign_writes() {
    passes_under_leader_kills(Kind::Dipper, Path::new(DIPPERCTL)).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.7"]
async fn etcd_passes_under_leader_kills_and_foreign_writes() {
    passes_under_leader_kills(Kind::etcd_37(), &programs::etcd_37().with_file_name("etcdctl")).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.7"]
async fn check_passes_through_etcds_caching_proxy() {
    let (cluster, port) = (Cluster::start(Kind::Dipper, 1, &[]), Port::reserve());
    let mut proxy = Command::new(programs::etcd_37());
    proxy.args([
        "grpc-proxy",
        "start",
        "--endpoints",
        cluster.address(0),
        "--listen-addr",
        &port.address(),
    ]);
    proxy.args(["--advertise-client-url", &port.address()]);
    let _proxy = KillOnDrop(
        proxy
            .current_dir(cluster.directory())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    let mut check = Check::held(&port.address(), "check/", &[]);
    // The proxy delays keep-alives, which slows the lease workload.
    check.await_version(&client_of(&cluster), 3 * ENOUGH, None).await;
    check.expect(PASS, &["a proxy hides the member list"]).await;
    let diagnosis = crate::members::refusal(&["--endpoints", &port.address(), "doctor"]);
    assert!(
        diagnosis.contains("is a proxy") && !diagnosis.contains("quorum"),
        "{diagnosis}"
    );
}

#[tokio::test]
async fn limited_role_passes_over_tls_through_a_load_balancer_despite_compactions() {
    let mut cluster = Cluster::prepare_dipper(3, &["--auto-tls", "--bcrypt-cost=4"]);
    for (i, address) in cluster.addresses().iter().enumerate() {
        cluster
            .member_mut(i)
            .arguments
            .push(format!("--listen-client-urls=http://{address},https://{address}"));
    }
    cluster.start_all();
    for line in [
        "user add root:secret",
        "user grant-role root root",
        "user add ann:canary",
        "role add check",
        "role grant-permission check --prefix readwrite check/",
        "user grant-role ann check",
        "auth enable",
    ] {
        let line = format!("--command-timeout=60s --endpoints={} {line}", cluster.endpoints());
        dipperctl(&line.split(' ').collect::<Vec<_>>());
    }
    let balancer = Proxy::listen(Port::reserve(), &[0, 1, 2].map(|i| cluster.address(i)));
    let (client, endpoint) = (client_of(&cluster), format!("https://{}", balancer.address()));
    let flags = ["--insecure-skip-tls-verify", "--user=ann:canary"];
    Check::start(&endpoint, "other/", &flags)
        .expect(1, &["cannot read and write", "permission denied"])
        .await;

    let mut check = Check::held(&endpoint, "check/", &flags);
    check.await_version(&client, ENOUGH, Some(300)).await;
    check.expect(PASS, &[]).await;
    assert_only_foreign_key_remains(&client).await;
    assert!(
        client.get("foreign").revision(2).await.is_err(),
        "nothing was compacted"
    );
    for file in ["output", "report.html", "history.jsonl"] {
        assert!(!check.read(file).contains("canary"), "{file} has the password");
    }
}

#[tokio::test]
async fn each_injected_bug_gets_its_verdict_and_text_stays_text() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let client = client_of(&cluster);
    // The flag adds an endpoint without the bug.
    let cases = [
        (Bug::StaleRead, false, FAIL, "stale read (1)", "none proven"),
        (Bug::LostWrite, false, FAIL, "lost write (1)", "at least 1\n"),
        (Bug::WrongValue, false, FAIL, "wrong read (1)", "none proven"),
        (
            Bug::SkippedEvent,
            false,
            FAIL,
            "write and watches disagree",
            "none proven",
        ),
        (Bug::RepeatedEvent, false, FAIL, "event twice", "none proven"),
        (Bug::SkippedEvent, true, FAIL, "missed event", "none proven"),
        (
            Bug::Compaction,
            false,
            INCONCLUSIVE,
            "no watch passed revision",
            "none proven",
        ),
        (Bug::Compaction, true, PASS, "PASS", "0"),
    ];
    let runs = cases.map(async |(bug, has_correct_endpoint, code, finding, lost)| {
        let mut endpoints = vec![faulty_proxy::start(cluster.address(0), bug).await];
        endpoints.extend(has_correct_endpoint.then(|| cluster.endpoints()));
        let prefix = format!("{MARKUP}{bug:?}-{has_correct_endpoint}/");
        let mut check = Check::held(&endpoints.join(","), &prefix, &[]);
        check
            .await_version(&client, if code == PASS { ENOUGH } else { ENOUGH / 2 }, None)
            .await;
        check.expect(code, &[finding, &format!("Lost writes: {lost}")]).await;
        let page = check.read("report.html");
        assert!(page.contains(finding) && page.contains("&lt;script&gt;"), "{page}");
        assert!(
            !page.contains("<script") && !check.read("output").contains('\x1b'),
            "{bug:?}"
        );
        assert_eq!(page.contains("In this example, "), code == FAIL, "{page}");
        assert_eq!(page.contains("<th>Response</th>"), code == FAIL, "{page}");
        assert!(!page.contains("-&gt;") && !page.contains("KeyValue"), "{page}");
    });
    join_all(runs).await;
}

#[tokio::test]
async fn short_interrupted_or_faultless_runs_are_inconclusive_and_clean_up() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let (client, endpoints) = (client_of(&cluster), cluster.endpoints());
    Check::start(&endpoints, "short/", &[])
        .expect(INCONCLUSIVE, &["a pass needs 25"])
        .await;
    let failing = ["--fault-command=exit 3", "--fault-interval=1ms"];
    Check::start(&endpoints, "failing/", &failing)
        .expect(INCONCLUSIVE, &["fault command failed: exit status: 3"])
        .await;

    for signal in [Signal::INT, Signal::HUP] {
        let mut check = Check::held(&endpoints, "interrupted/", &[]);
        check.await_version(&client, 10, None).await;
        check.interrupt(signal).await;
        check.expect(INCONCLUSIVE, &["the run was interrupted"]).await;
        assert_eq!(check.read("undone"), "", "a command without a trap finishes");
    }
    assert_only_foreign_key_remains(&client).await;
}

#[tokio::test]
async fn fault_command_outlives_the_check_to_undo_its_fault() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    // The outer shell exits at SIGTERM. The inner one undoes its fault only after the check has exited.
    let command = "--fault-command=sh -c \"trap 'while [ -e began ]; do sleep 0.1; done; touch undone; exit' TERM; \
                   touch began; while [ -e began ]; do sleep 0.1; done\"; true";
    for (timeout, code, text) in [("3s", INCONCLUSIVE, "is still running"), ("3m", 5, "sent SIGTERM")] {
        let timeout = format!("--recovery-timeout={timeout}");
        let mut check = Check::start(
            &cluster.endpoints(),
            "check/",
            &[command, "--fault-interval=1ms", &timeout],
        );
        check.await_file("began").await;
        if code != INCONCLUSIVE {
            check.interrupt(Signal::INT).await;
            check.interrupt(Signal::INT).await;
        }
        check.expect(code, &[text]).await;
        fs::remove_file(check.directory.path().join("began")).unwrap();
        check.await_file("undone").await;
    }
}

#[tokio::test]
async fn voter_that_is_never_reached_or_does_not_come_back_is_inconclusive() {
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    let shared = cluster.client_url(0).to_owned();
    for i in 0..3 {
        cluster.member_mut(i).set_flag("advertise-client-urls", &shared);
    }
    cluster.start_all();
    let client = client_of(&cluster);
    let [m1, m2] = [1, 2].map(|i| format!("member m{i} ({:x})", cluster.member_id(i)));
    let mut check = Check::held(cluster.address(0), "one/", &["--cluster"]);
    check.await_version(&client, ENOUGH, None).await;
    let [warning, doubt] = [
        format!("no connection leads to {m1}"),
        format!("Incomplete: {m2} was never reached"),
    ];
    check.expect(INCONCLUSIVE, &[&warning, &doubt]).await;

    let flags = ["--cluster", "--recovery-timeout=15s", "--command-timeout=5s"];
    let mut check = Check::held(&cluster.endpoints(), "all/", &flags);
    check.await_version(&client, 10, None).await;
    cluster.kill(2);
    check
        .expect(
            INCONCLUSIVE,
            &[&format!("Incomplete: {m2} did not serve the final read")],
        )
        .await;
    assert!(!check.read("output").contains("never reached"));
}

#[tokio::test]
async fn cluster_flag_skips_learners_and_gives_the_voters_to_the_fault_command() {
    let mut cluster = Cluster::start(Kind::Dipper, 2, &[]);
    let client = client_of(&cluster);
    // The harness blocks on a runtime of its own.
    let learner = thread::scope(|scope| scope.spawn(|| cluster.add_newcomer(true)).join().unwrap());
    cluster.member_mut(learner).spawn();
    wait_for_async("the learner has started", async || {
        let members = client.member_list().await.unwrap().members;
        members.iter().all(|member| !member.client_ur_ls.is_empty())
    })
    .await;
    let mut check = Check::held(cluster.address(1), "check/", &["--cluster"]);
    check.await_version(&client, ENOUGH, None).await;
    check.expect(PASS, &["): learner, "]).await;
    let voters = format!("{},{}", cluster.client_url(1), cluster.client_url(0));
    assert_eq!(check.read("endpoints"), format!("{voters} {voters}\n"));
}

#[tokio::test]
async fn mistakes_are_rejected_before_the_run() {
    let clusters = [(); 2].map(|()| Cluster::start(Kind::Dipper, 1, &[]));
    let other = format!("--endpoints={}", clusters[1].endpoints());
    for (flag, code, text) in [
        (other.as_str(), 128, "different clusters"),
        ("--duration=24h", 128, "limited to 200000 requests"),
        ("--fault-command=true", 128, "shorter than --duration"),
        ("--output-dir=output/below", 6, "Choose another --output-dir"),
    ] {
        Check::start(&clusters[0].endpoints(), "check/", &[flag])
            .expect(code, &[text])
            .await;
    }
}

#[test]
fn chaos_demonstration_kills_a_leader_and_leaves_only_its_report() {
    let directory = tempfile::tempdir().unwrap();
    let mut command = Command::new(format!("{REPOSITORY}/scripts/chaos"));
    command
        .arg(programs::dipper())
        .args(["--duration=2ms", "--fault-interval=1ms"]);
    let text = all_text(
        &command
            .current_dir(&directory)
            .env("TMPDIR", directory.path())
            .output()
            .unwrap(),
    );
    assert!(
        text.contains("SIGKILL to the leader") && text.contains("Report: "),
        "{text}"
    );
    assert!(!text.contains("command failed") && !text.contains("FAIL"), "{text}");
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
}

#[tokio::test]
async fn local_cluster_restarts_a_killed_member_every_time() {
    let directory = tempfile::tempdir().unwrap();
    let ports = [(); 6].map(|()| Port::reserve());
    let mut command = Command::new(format!("{REPOSITORY}/scripts/cluster"));
    command.arg(programs::dipper()).env("DATA", directory.path());
    command.env(
        "PORTS",
        ports.each_ref().map(|port| port.number().to_string()).join(" "),
    );
    let output = directory.path().join("output");
    command
        .env("ETCD_PREALLOCATE", "false")
        .stdout(File::create(&output).unwrap());
    let supervisor = Supervisor(command.spawn().unwrap());
    wait_for_async("the members run", async || {
        fs::read_to_string(&output).unwrap().contains("are running")
    })
    .await;
    let pid = || {
        fs::read_to_string(directory.path().join("m1.pid"))
            .ok()?
            .trim()
            .parse()
            .ok()
    };
    for _ in 0..6 {
        let old = pid().unwrap();
        kill_process(Pid::from_raw(old).unwrap(), Signal::KILL).unwrap();
        wait_for_async("the member is restarted", async || pid().is_some_and(|new| new != old)).await;
    }
    drop(supervisor);
}

/// `scripts/cluster`, which stops its members after SIGTERM.
struct Supervisor(Child);

impl Drop for Supervisor {
    fn drop(&mut self) {
        signal_child(Pid::from_child(&self.0), Signal::TERM);
        drop(self.0.wait());
    }
}
