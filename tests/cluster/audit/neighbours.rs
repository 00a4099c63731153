//! The audit log beside other parts: probes, etcd's client, the member's own log, repairs and historical reads.

use std::{
    fs::{self, File},
    io::Read as _,
    process::Command,
    thread,
    time::Duration,
};

use serde_json::json;
use testkit::{
    Cluster,
    ctl::{dipperctl, dipperctl_path, run},
    files::files_below,
    programs,
    text::assert_contains,
    wait::wait_for,
};

use super::harness::{SECRET, add_users, lines, lines_of, log_of, operations, post, prepare, start, verify};

fn break_log(cluster: &Cluster) {
    fs::rename(log_of(cluster, 0).parent().unwrap(), cluster.directory().join("moved")).unwrap();
    wait_for("the failure", || cluster.metric(0, "dipper_audit_failing") > 0.0);
}

#[test]
fn failing_log_makes_a_member_unready_unless_it_has_exempt_users() {
    for (users, ready) in [("", 503), ("k8s", 200)] {
        let mut cluster = prepare(1, &[]);
        let arguments = &mut cluster.member_mut(0).arguments;
        arguments.retain(|flag| !flag.starts_with("--audit-exempt-users"));
        arguments.push(format!("--audit-exempt-users={users}"));
        cluster.start_all_and_probe("/readyz");
        let probes = || ["/livez", "/readyz", "/readyz/audit_log"].map(|path| cluster.http(0, path).unwrap().0);
        break_log(&cluster);
        assert_eq!(probes(), [200, ready, 503]);
        fs::create_dir(log_of(&cluster, 0).parent().unwrap()).unwrap();
        wait_for("the recovery", || probes() == [200; 3]);
    }
}

#[test]
#[ignore = "make test-compat: needs etcdctl"]
fn etcdctl_logs_in_and_writes_elsewhere_while_one_audit_log_fails() {
    let cluster = start(2, &[]);
    add_users(&cluster);
    break_log(&cluster);
    let (etcdctl, login) = (programs::etcdctl(), format!("--user=ann:{SECRET}"));
    let put = |endpoints: &str| run(etcdctl.to_str().unwrap(), endpoints, &[&login, "put", "app/a", "v"], "");
    for _ in 0..10 {
        let output = put(&cluster.endpoints());
        assert!(output.status.success(), "{output:?}");
    }
    let alone = put(cluster.client_url(0));
    assert_contains(&String::from_utf8_lossy(&alone.stderr), "cannot write its audit log");
}

#[test]
fn own_log_in_the_same_pipe_does_not_split_long_lines() {
    let mut cluster = prepare(1, &["--warning-apply-duration=1us"]);
    let pipe = log_of(&cluster, 0);
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let member = cluster.member_mut(0);
    let shell = ["-c", r#"exec "$@" --audit-log=stdout >"$0" 2>&1"#].map(str::to_owned);
    let paths = [&pipe, &std::mem::replace(&mut member.binary, "sh".into())].map(|path| path.display().to_string());
    member.arguments.splice(0..0, shell.into_iter().chain(paths));
    let slow_reader = thread::spawn(move || {
        let (pipe, mut text) = (File::open(pipe).unwrap(), Vec::new());
        while (&pipe).take(4096).read_to_end(&mut text).unwrap() > 0 {
            thread::sleep(Duration::from_millis(2));
        }
        String::from_utf8(text).unwrap()
    });
    cluster.start_all_and_probe("/readyz");
    let compare = vec![json!({"key": "a2tr".repeat(300)}); 100];
    let txn = json!({"compare": compare, "success": [{"request_put": {"key": "aw=="}}]});
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| (0..12).for_each(|_| drop(post(&cluster, "", "kv/txn", &txn))));
        }
    });
    cluster.stop(0, Duration::from_mins(1));
    let text = slow_reader.join().unwrap();
    assert!(text.contains(r#""operation":"Txn""#) && text.contains("took long"));
    let audit: String = text
        .split_inclusive('\n')
        .filter(|line| line.starts_with(r#"{"seq":"#))
        .collect();
    let output = run(dipperctl_path(), "", &["audit", "verify", "-"], &audit);
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn repair_of_damage_that_a_start_finds_is_recorded() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    fs::write(&secret, "0123456789abcdef").unwrap();
    let secret_flag = format!("--join-secret-file={}", secret.path().display());
    let mut cluster = start(3, &["--initial-cluster-state=auto", &secret_flag]);
    cluster.stop(2, Duration::from_mins(1));
    let state = cluster.member(2).data_dir.join("kv");
    for file in files_below(&state) {
        if file.to_string_lossy().contains("MANIFEST") {
            fs::write(state.join(file), "junk".repeat(30)).unwrap();
        }
    }
    cluster.restart(2);
    let log = log_of(&cluster, 2);
    wait_for("the line", || operations(&lines(&log)).contains(&"Repair"));
    verify(&[&log]);
}

#[test]
fn permitted_read_of_a_past_time_records_no_denial() {
    let cluster = start(1, &[]);
    add_users(&cluster);
    let login = ["--endpoints", cluster.client_url(0), "--user", &format!("ann:{SECRET}")];
    dipperctl(&[&login[..], &["put", "app/a", "v"]].concat());
    let now = jiff::Timestamp::now().to_string();
    let lines = lines_of(&cluster, || {
        drop(dipperctl(&[&login[..], &["get", "app/a", "--at", &now]].concat()));
    });
    assert!(operations(&lines).contains(&"RangeHistory"), "{lines:#?}");
    assert!(lines.iter().all(|line| line["result"] == "ok"), "{lines:#?}");
}
