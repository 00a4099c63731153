//! A command says on standard error why its result is partial or empty.

use std::{
    fs::{self, File},
    os::unix::process::CommandExt,
    process::{Command, Stdio},
};

use testkit::{Kind, ports::Port, process::KillOnDrop};

use super::members::{DIPPERCTL, one, run, start, wait_for};

/// Runs a command line, and returns its exit code and standard error.
fn ctl(endpoint: &str, line: &str, input: &str) -> (i32, String) {
    let args: Vec<_> = ["--command-timeout=1m"].into_iter().chain(line.split(' ')).collect();
    let output = run(DIPPERCTL, endpoint, &args, input);
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

/// Runs a command that never ends until its `output`, which is both streams, contains each of `wanted`.
fn await_output(endpoint: &str, line: &str, wanted: &[&str], meanwhile: impl FnOnce(&dyn Fn() -> String)) {
    let log = tempfile::NamedTempFile::new().unwrap();
    let file = || File::options().append(true).open(&log).unwrap();
    let mut command = Command::new(DIPPERCTL);
    command
        .args(["--endpoints", endpoint, "--command-timeout=1m"])
        .args(line.split(' '));
    command.stdin(Stdio::null()).stdout(file()).stderr(file());
    let _running = KillOnDrop(command.spawn().unwrap());
    let output = || fs::read_to_string(&log).unwrap();
    meanwhile(&output);
    for text in wanted {
        wait_for(text, || output().contains(text));
    }
}

#[tokio::test]
async fn partial_and_empty_results_are_explained() {
    let (cluster, client) = one().await;
    let lease = client.lease_grant(3600).await.unwrap().id;
    for number in 0..7 {
        client.put(format!("app/{number}"), "v").lease(lease).await.unwrap();
    }
    let (empty, peer) = (tempfile::tempdir().unwrap(), Port::reserve());
    let expand = |line: &str| {
        line.replace("LEASE", &format!("{lease:x}"))
            .replace("DIR", empty.path().to_str().unwrap())
            .replace("PEER", &peer.url())
            .replace("SELF", cluster.address(0))
    };
    // An empty note means that standard error is empty.
    for (line, code, note) in [
        (
            "undo app/ --rev 1 --dry-run",
            0,
            "No key matches, now or at revision 1. To restore all keys that start",
        ),
        ("undo --prefix ap/ --rev 1 --dry-run", 0, "No key matches"),
        ("undo --prefix app/ --rev 8 --dry-run", 0, "Reading revision 8"),
        (
            "watch app/0 app/9 x --rev 2 -- false",
            1,
            "watching only the first argument",
        ),
        ("watch app/0 --rev 2 -- sh -c kill${IFS}$$", 1, "killed by signal 15"),
        ("watch -i --prefix app/", 0, "belong on each `watch` line"),
        ("lease revoke LEASE", 0, ""),
        ("lease keep-alive LEASE -w json", 0, "Stopped renewing lease"),
        (
            "top --reports 1 --interval 100ms --method put -w json",
            0,
            "No request matched: --method is an RPC's name",
        ),
        ("top --reports 1 --method Putt", 1, "unknown method"),
        ("top --reports 1 --rows 0", 1, "invalid value '0'"),
        ("defrag -w json", 0, "has no json output"),
        ("snapshot list --from DIR -w fields", 0, "has no fields output"),
        ("bench put --total 1 --clients 1 -w table", 0, "has no table output"),
        ("bench put --total 1 --clients 1 --reads 90", 0, "ignores --reads"),
        (
            "bench range --total 3 --clients 1 none",
            0,
            "3 of the reads found no key",
        ),
        ("bench range --total 3 --clients 1 ! ~ --limit 1 -w json", 0, ""),
        ("member list --consistency serializable", 4, "unknown consistency flag"),
        ("zone prefer ,", 128, "use --none"),
        (
            "user add ann:secret --no-password",
            0,
            "the whole argument is the user's name",
        ),
        ("role add r", 0, ""),
        ("role grant-permission r read a b c", 0, "further arguments are ignored"),
        ("move-leader 123", 1, "Member 123 is not a voter"),
        ("move-leader 123 --endpoints PEER,SELF", 1, "Member 123 is not a voter"),
        (
            "endpoint status --cluster --user ann:a --password b",
            0,
            "all of --user is the name",
        ),
        ("endpoint status --cluster", 0, ""),
        ("member add m1 --learner --peer-urls PEER,", 0, ""),
        ("endpoint status --cluster", 0, "Warning: skipping member"),
        // The empty argument is also the name of that unstarted member.
        ("member remove ", 128, "bad member ID"),
        (
            "snapshot restore DIR --data-dir DIR/new",
            1,
            "If it is an archive, use --from",
        ),
        ("snapshot verify backup.db", 1, "snapshot status backup.db"),
    ] {
        let (found, stderr) = ctl(cluster.address(0), &expand(line), "");
        assert_eq!((found, stderr.is_empty()), (code, note.is_empty()), "{line}: {stderr}");
        assert!(stderr.contains(note), "{line}: {stderr}");
        assert_eq!(stderr.contains("No key matches"), note.starts_with("No key"), "{line}");
    }
    let txn = ctl(cluster.address(0), "txn", "\nget k --prefix=true\n\n\n");
    assert_eq!(txn, (0, String::new()));
    let mut as_etcdctl = Command::new(DIPPERCTL);
    as_etcdctl
        .arg0("etcdctl")
        .args(["--endpoints", cluster.address(0), "--command-timeout=1m"]);
    let output = as_etcdctl.args(["defrag", "--cluster", "-w", "json"]).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
}

#[test]
fn commands_that_wait_explain_why_nothing_happens() {
    let cluster = start(&Kind::Dipper, 1);
    let endpoint = cluster.address(0);
    assert_eq!(ctl(endpoint, "put copy/k v", "").0, 0);
    await_output(endpoint, "watch k --rev 100", &["the cluster is at revision 2"], |_| ());
    let mirror = format!("make-mirror --prefix none/ --dest-prefix copy/ {endpoint}");
    let notes = [
        "has keys with the prefix \"copy/\" (1 in all)",
        "\"none/\" copied at revision 2: 0.",
    ];
    await_output(endpoint, &mirror, &notes, |_| ());
}

#[test]
fn top_without_statistics_prints_no_numbers() {
    let mut cluster = start(&Kind::Dipper, 1);
    let endpoint = cluster.address(0).to_owned();
    for line in ["user add root:pw", "user add ann:pw", "auth enable"] {
        assert_eq!(ctl(&endpoint, line, "").0, 0, "{line}");
    }
    let (code, stderr) = ctl(&endpoint, "top --reports 1 --user ann:pw", "");
    assert!(code == 1 && stderr.contains("permission denied"), "{stderr}");
    await_output(&endpoint, "top --interval 100ms --user root:pw", &[], |output| {
        wait_for("a report", || output().contains("OPS/S"));
        cluster.kill(0);
        wait_for("two failures", || {
            output().matches("no statistics from m0").count() >= 2
        });
        let output = output();
        assert!(
            !output.split_once("no statistics").unwrap().1.contains("OPS/S"),
            "{output}"
        );
    });
}
