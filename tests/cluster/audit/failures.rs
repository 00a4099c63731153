//! An audit log that cannot be written: a full disk, a blocked pipe, a deleted file, and mistaken settings.

use std::{
    fs::{self, File},
    io::Read as _,
    os::unix::fs::symlink,
    process::Command,
    thread,
    time::Duration,
};

use dipper_client::Client;
use serde_json::{Value, json};
use testkit::{
    Cluster,
    ctl::{dipperctl_path, refusal, run},
    programs,
    rpc::block_on,
    small_disk::SmallDisk,
    text::{assert_contains, assert_lacks},
    wait::wait_for,
};

use super::harness::{
    SECRET, add_users, client, head, lines, log_of, operations, options, parse, post, prepare, start, token, verify,
};

const FAILING: &str = "dipper_audit_failing";
const REFUSED: &str = "cannot write its audit log, so it did not execute this request";
/// The key `app/a`.
const KEY: &str = "YXBwL2E=";

/// The connections and tokens that exist before a failure.
struct Users {
    ann: String,
    root: String,
    streams: Client,
}

impl Users {
    fn add(cluster: &Cluster) -> Self {
        add_users(cluster);
        Self {
            ann: token(cluster, "ann"),
            root: token(cluster, "root"),
            streams: client(cluster, "ann", true).with_deadline(Duration::from_secs(1)),
        }
    }

    /// Checks member 0 while its log fails with `cause`.
    fn assert_only_audited_requests_fail(&self, cluster: &Cluster, cause: &str) {
        wait_for("the failure", || cluster.metric(0, FAILING) > 0.0);
        let k8s = client(cluster, "k8s", false);
        let revision = || {
            block_on(async { k8s.get("app/a").await })
                .unwrap()
                .header
                .unwrap()
                .revision
        };
        let before = revision();
        for (token, path, body) in [
            (&*self.ann, "kv/put", json!({"key": KEY})),
            (&self.ann, "kv/range", json!({"key": KEY})),
            (&self.ann, "lease/keepalive", json!({"ID": 1})),
            (&self.ann, "watch", json!({"create_request": {"key": KEY}})),
            (&self.root, "maintenance/snapshot", json!({})),
            (&self.root, "auth/disable", json!({})),
            ("", "auth/authenticate", json!({"name": "ann", "password": SECRET})),
        ] {
            let (status, response) = post(cluster, token, path, &body);
            assert!(
                status == 503 && response.to_string().contains(REFUSED),
                "{path}: {response}"
            );
        }
        let streamed = block_on(async { self.streams.put("app/a", "v").await });
        assert!(streamed.is_err(), "{streamed:?}");
        assert_eq!(revision(), before);

        block_on(async {
            let mut watch = k8s.watch("app/a").open().await.unwrap();
            k8s.put("app/a", "v").await.unwrap();
            watch.next().await.unwrap().unwrap();
            assert_eq!(
                k8s.get("other").await.unwrap_err().row(),
                Some(&proto::Error::PermissionDenied)
            );
        });
        for probe in ["/livez", "/readyz", "/health"] {
            assert_eq!(cluster.http(0, probe).unwrap().0, 200, "{probe}");
        }
        let report = doctor(cluster);
        assert_contains(&report, "BAD   m0 cannot write its audit log");
        assert_contains(&report, cause);
    }

    fn await_recovery(&self, cluster: &Cluster) {
        wait_for("the recovery", || cluster.metric(0, FAILING) == 0.0);
        assert_eq!(post(cluster, &self.ann, "kv/put", &json!({"key": KEY})).0, 200);
        let report = doctor(cluster);
        assert_contains(&report, "ok    The audit log is being written. Exempt users: k8s");
    }
}

fn doctor(cluster: &Cluster) -> String {
    let arguments = ["--user", &format!("root:{SECRET}"), "doctor", "--watch=0s"];
    String::from_utf8(run(dipperctl_path(), cluster.client_url(0), &arguments, "").stdout).unwrap()
}

/// Checks that the log has the login and the denial that were served during the failure, and then its end.
fn assert_failure_is_recorded(lines: &[Value]) {
    let end = lines
        .iter()
        .position(|line| line["operation"] == "AuditResumed")
        .unwrap();
    assert!(lines[end]["refused_requests"].as_u64() >= Some(8), "{}", lines[end]);
    let of_k8s: Vec<_> = lines[..end]
        .iter()
        .filter(|line| line["user"] == "k8s")
        .cloned()
        .collect();
    assert_eq!(operations(&of_k8s), ["Authenticate", "Range"]);
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn full_audit_disk_refuses_only_audited_requests() {
    let mut cluster = prepare(1, &[]);
    let disk = SmallDisk::mount(log_of(&cluster, 0).parent().unwrap(), 4);
    disk.serve(cluster.member_mut(0));
    cluster.start_all_and_probe("/readyz");
    let (users, log) = (Users::add(&cluster), disk.path().join("audit.log"));
    disk.fill(0);
    users.assert_only_audited_requests_fail(&cluster, "audit.log: ");
    // These denials overrun the file's last block.
    for _ in 0..20 {
        assert_eq!(post(&cluster, "bad", "kv/range", &json!({"key": KEY})).0, 401);
    }
    wait_for("a failed write", || {
        doctor(&cluster).contains("No space left on device")
    });
    disk.empty();
    users.await_recovery(&cluster);
    assert_failure_is_recorded(&lines(&log));
    assert_eq!(
        lines(&log)
            .iter()
            .filter(|line| line["error"] == "etcdserver: invalid auth token")
            .count(),
        20
    );

    // The member also starts on a full disk.
    disk.fill(0);
    cluster.kill(0);
    let member = cluster.member(0);
    let checked = Command::new(&member.binary)
        .args(&member.arguments)
        .arg("--check")
        .output()
        .unwrap();
    let problems = String::from_utf8_lossy(&checked.stderr);
    assert!(problems.contains("its disk has less than 1 MiB free"), "{checked:?}");
    cluster.start_all_and_probe("/readyz");
    wait_for("the failure", || cluster.metric(0, FAILING) > 0.0);
    disk.empty();
    users.await_recovery(&cluster);
    assert!(verify(&[&log]).starts_with("Seq 1 to "));
}

/// Sends `request` until the pipe is full, and returns the error that it gets then.
fn until_blocked(mut request: impl FnMut() -> Option<String>) -> String {
    (0..1000)
        .find_map(|_| request())
        .expect("1,000 lines do not fit into a pipe")
}

#[test]
fn blocked_pipe_withholds_responses_and_then_refuses_only_audited_requests() {
    let mut cluster = prepare(1, &[]);
    let pipe = log_of(&cluster, 0);
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    cluster.start_all_and_probe("/readyz");
    wait_for("the failure", || {
        doctor(&cluster).contains("no process reads this pipe")
    });
    let mut reader = File::open(&pipe).unwrap();
    wait_for("the reader", || cluster.metric(0, FAILING) == 0.0);
    let users = Users::add(&cluster);

    let mut acknowledged = 0;
    let withheld = until_blocked(|| {
        let (status, response) = post(&cluster, &users.ann, "kv/range", &json!({"key": KEY}));
        acknowledged += usize::from(status == 200);
        (status != 200).then(|| response.to_string())
    });
    assert!(withheld.contains("withholds the result"), "{withheld}");
    users.assert_only_audited_requests_fail(&cluster, "a write is blocked");

    let reading = thread::spawn(move || {
        let mut text = String::new();
        reader.read_to_string(&mut text).map(|_| text)
    });
    users.await_recovery(&cluster);
    assert!(cluster.stop(0, Duration::from_mins(1)).success());
    let text = reading.join().unwrap().unwrap();
    let mut lines = parse(&text);
    let reads = lines
        .iter()
        .filter(|line| line["user"] == "ann" && line["operation"] == "Range");
    assert_eq!(reads.count(), acknowledged + 1);
    let resumed = lines
        .iter()
        .position(|line| line["operation"] == "AuditResumed")
        .unwrap();
    assert_failure_is_recorded(&lines.split_off(resumed + 1));
    assert!(
        run(dipperctl_path(), "", &["audit", "verify", "-"], &text)
            .status
            .success()
    );
}

#[test]
fn streams_withhold_responses_on_a_blocked_stdout_and_the_member_still_stops() {
    let key = vec![b'k'; 1000];
    for is_watch in [false, true] {
        let mut cluster = prepare(1, &[]);
        let pipe = log_of(&cluster, 0);
        assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let mut unread = File::options().read(true).write(true).open(&pipe).unwrap();
        let member = cluster.member_mut(0);
        let shell = ["-c", r#"exec "$@" --audit-log=stdout >"$0""#].map(str::to_owned);
        let paths = [pipe, std::mem::replace(&mut member.binary, "sh".into())].map(|path| path.display().to_string());
        member.arguments.splice(0..0, shell.into_iter().chain(paths));
        cluster.start_all_and_probe("/readyz");

        let options = options(true);
        let client = Client::lazy([cluster.client_url(0)], options).unwrap();
        let mut acknowledged = 0;
        until_blocked(|| {
            let result = block_on(async {
                if is_watch {
                    client.watch(key.clone()).open().await.map(drop)
                } else {
                    client.put(key.clone(), "v").await.map(drop)
                }
            });
            acknowledged += usize::from(result.is_ok());
            result.err().map(|error| error.to_string())
        });
        assert!(cluster.stop(0, Duration::from_mins(1)).success());
        assert_contains(
            &cluster.member(0).log_text(),
            "exiting without the last lines of the audit log",
        );
        let mut text = vec![0; 1 << 20];
        let bytes = unread.read(&mut text).unwrap();
        let lines = parse(str::from_utf8(&text[..bytes]).unwrap());
        assert_eq!(
            lines.iter().filter(|line| line["key"].is_string()).count(),
            acknowledged
        );
    }
}

#[test]
fn idle_member_notices_that_its_pipe_has_lost_the_reader() {
    let mut cluster = prepare(1, &[]);
    let pipe = log_of(&cluster, 0);
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let reader = File::options().read(true).write(true).open(&pipe).unwrap();
    cluster.start_all_and_probe("/readyz");
    assert_eq!(post(&cluster, "", "kv/put", &json!({"key": KEY})).0, 200);
    drop(reader);
    wait_for("the failure", || cluster.metric(0, FAILING) > 0.0);
}

#[test]
fn deleted_file_is_created_again_and_a_deleted_directory_refuses_audited_requests() {
    let cluster = start(1, &[]);
    let (users, log) = (Users::add(&cluster), log_of(&cluster, 0));
    let heads = cluster.directory().join("heads");
    fs::write(&heads, head(&cluster)).unwrap();
    fs::remove_file(&log).unwrap();
    assert_eq!(post(&cluster, &users.ann, "kv/put", &json!({"key": KEY})).0, 200);
    assert!(operations(&lines(&log)).contains(&"Put"));
    let output = refusal(&[
        "audit",
        "verify",
        "--heads",
        heads.to_str().unwrap(),
        log.to_str().unwrap(),
    ]);
    assert!(output.contains("the files start at seq"), "{output}");

    let (directory, moved) = (log.parent().unwrap(), cluster.directory().join("moved"));
    fs::rename(directory, &moved).unwrap();
    users.assert_only_audited_requests_fail(&cluster, "its directory: No such file or directory");
    fs::create_dir(directory).unwrap();
    users.await_recovery(&cluster);
    assert_failure_is_recorded(&lines(&log));
    verify(&[&log, &moved.join("audit.log")]);
}

#[test]
fn refused_snapshot_and_recovery_name_the_audit_log() {
    let cluster = start(1, &[]);
    fs::rename(log_of(&cluster, 0).parent().unwrap(), cluster.directory().join("moved")).unwrap();
    wait_for("the failure", || cluster.metric(0, FAILING) > 0.0);
    let flags = ["--endpoints", cluster.client_url(0), "--command-timeout=4s"];
    let file = cluster.directory().join("snapshot.db");
    let output = refusal(&[&flags[..], &["snapshot", "save", file.to_str().unwrap()]].concat());
    assert!(output.contains(REFUSED), "{output}");
    let output = refusal(&[&flags[..], &["recover", "--yes"]].concat());
    assert_contains(&output, "Repair that first");
    assert_lacks(&output, "credentials");
}

#[test]
fn dipper_client_avoids_a_leader_whose_audit_log_fails() {
    let cluster = start(3, &[]);
    let leader = cluster.await_leader(Duration::from_mins(1));
    let clients = [false, true].map(|streams| {
        let options = options(streams);
        let client = Client::lazy((0..3).map(|i| cluster.client_url((leader + i) % 3)), options).unwrap();
        block_on(async { client.put("a", "before").await }).unwrap();
        client
    });
    let log = log_of(&cluster, leader);
    fs::rename(log.parent().unwrap(), cluster.directory().join("moved")).unwrap();
    wait_for("the failure", || cluster.metric(leader, FAILING) > 0.0);
    for client in &clients {
        block_on(async {
            let mut watch = client.watch("a").open().await.unwrap();
            client.put("a", "after").await.unwrap();
            assert_eq!(client.get("a").await.unwrap().kvs[0].value, "after");
            watch.next().await.unwrap().unwrap();
        });
    }
    assert!(cluster.metric(leader, "dipper_audit_refused_requests_total") > 0.0);
}

#[test]
fn mistaken_destination_fails_the_check_and_the_start() {
    let running = start(1, &[]);
    let mut cluster = prepare(1, &[]);
    let path = |name: &str| running.directory().join(name).display().to_string();
    fs::write(path("notes.txt"), "not a log").unwrap();
    symlink("/dev/null", path("null")).unwrap();
    cluster
        .member_mut(0)
        .arguments
        .push(format!("--log-outputs=stderr,{}", path("member.log")));
    let cases = [
        ("stdot".to_owned(), "did you mean stdout?"),
        ("true".to_owned(), "stdout or the path of a file"),
        (path("missing/audit.log"), "its directory: No such file or directory"),
        (path("audit-0"), "it is a directory"),
        (path("notes.txt"), "it holds other data"),
        (path("null"), "it leads to /dev/null"),
        (path("member.log"), "--log-outputs writes to this file"),
        (path("audit-0/audit.log"), "another process writes to it"),
    ];
    for (value, expected) in cases {
        let member = cluster.member_mut(0);
        member.arguments.push(format!("--audit-log={value}"));
        // The check must pass beside the running member that it is meant for.
        if !expected.contains("another process") {
            let checked = Command::new(programs::dipper())
                .args(&member.arguments)
                .arg("--check")
                .output()
                .unwrap();
            assert!(
                String::from_utf8_lossy(&checked.stderr).contains(expected),
                "{checked:?}"
            );
        }
        member.spawn();
        assert!(!member.await_exit(Duration::from_mins(1)).success());
        assert!(member.log_text().contains(expected), "{}", member.log_tail());
    }
    assert_eq!(fs::read_to_string(path("notes.txt")).unwrap(), "not a log");
    verify(&[&log_of(&running, 0)]);
}
