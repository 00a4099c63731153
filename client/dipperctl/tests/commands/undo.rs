//! `dipperctl undo`, reading the archive with `history` and `get --at`, and the commands of docs/operate/undo.md.

mod named_archive;
mod namespace;
mod wrong_clock;

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    process::{Command, Stdio},
    thread::sleep,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use dipper_client::Client;
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::{Cluster, Kind, http::ask, manual, proxy::Proxy, text::assert_contains};

use super::{archive::await_revision, members::DIPPERCTL};

/// One member, with a directory for its archive and for the commands' temporary files.
struct Fixture {
    cluster: Cluster,
    client: Client,
    directory: TempDir,
}

impl Fixture {
    fn start(kind: Kind, flags: &[&str]) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), kind, flags)
    }

    fn with_archive() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let flag = format!("--backup-to={}/archive", directory.path().display());
        let fixture = Self::start_in(directory, Kind::Dipper, &[&flag]);
        await_revision(&fixture.archive(), 1);
        fixture
    }

    fn start_in(directory: TempDir, kind: Kind, flags: &[&str]) -> Self {
        let cluster = Cluster::start(kind, 1, flags);
        let client = Client::builder().endpoints([cluster.client_url(0)]).lazy().unwrap();
        Self {
            cluster,
            client: client.with_deadline(Duration::from_mins(1)),
            directory,
        }
    }

    fn archive(&self) -> String {
        format!("{}/archive", self.directory.path().display())
    }

    /// Prepares `program` to run with this member as the default endpoint.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("timeout");
        command.args(["--kill-after=5", "120", program]);
        command.env("ETCDCTL_ENDPOINTS", self.cluster.client_url(0));
        command.env("TMPDIR", self.directory.path());
        command
    }

    /// Runs a shell command without a terminal, checks its exit code, and returns its stdout and stderr.
    fn run(&self, code: i32, line: &str) -> (String, String) {
        let script = format!("dipperctl() {{ '{DIPPERCTL}' \"$@\"; }}; {line}");
        let output = self.command("sh").args(["-c", &script]).output().unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert_eq!(output.status.code(), Some(code), "{line}: {stdout}{stderr}");
        (stdout, stderr)
    }

    /// Runs `dipperctl` on a terminal. At its prompt, runs the shell command `meanwhile` and then types `answer`.
    fn run_on_terminal(&self, code: i32, args: &str, meanwhile: &str, answer: &str) -> String {
        let mut command = self.command("script");
        command.args(["-qefc", &format!("'{DIPPERCTL}' {args}"), "/dev/null"]);
        command
            .env("SHELL", "/bin/sh")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let (mut stdin, mut stdout) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let (mut output, mut buffer) = (String::new(), [0; 4096]);
        while !output.contains("[y/N]") {
            let length = stdout.read(&mut buffer).unwrap();
            assert!(length > 0, "no prompt: {output}");
            output.push_str(&String::from_utf8_lossy(&buffer[..length]));
        }
        self.run(0, meanwhile);
        writeln!(stdin, "{answer}").unwrap();
        stdout.read_to_string(&mut output).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(code), "{output}");
        output
    }

    /// Writes `key=value` pairs and deletes the other words. Returns the revision afterwards.
    async fn write(&self, changes: &str) -> i64 {
        for change in changes.split_whitespace() {
            match change.split_once('=') {
                Some((key, value)) => drop(self.client.put(key.to_owned(), value.to_owned()).await.unwrap()),
                None => drop(self.client.delete(change.to_owned()).await.unwrap()),
            }
        }
        self.client.get("any").await.unwrap().header.unwrap().revision
    }

    /// Returns all keys as `key=value` pairs.
    async fn state(&self) -> String {
        let all = self.client.get("").from_key().await.unwrap().kvs;
        let pairs = all
            .iter()
            .map(|kv| format!("{}={}", kv.key.escape_ascii(), kv.value.escape_ascii()));
        pairs.collect::<Vec<_>>().join(" ")
    }

    /// Compacts all changes so far, once they are archived.
    async fn archive_and_compact(&self) {
        let revision = self.write("z=compacted").await;
        await_revision(&self.archive(), revision);
        self.client.compact(revision).await.unwrap();
    }

    /// Runs an undo that fails at its first put because the cluster is full. Returns the command that resumes it.
    fn interrupted(&self, line: &str) -> String {
        let alarm = |action: &str| {
            let body = json!({"action": action, "memberID": "5", "alarm": "NOSPACE"}).to_string();
            let response = ask(
                self.cluster.client_url(0),
                "POST",
                "/v3/maintenance/alarm",
                "",
                &body,
                1,
            );
            assert_eq!(response.status, 200);
        };
        alarm("ACTIVATE");
        let (_, stderr) = self.run(1, line);
        alarm("DEACTIVATE");
        assert_contains(&stderr, "database space exceeded. The undo stopped");
        stderr.lines().last().unwrap().trim().to_owned()
    }
}

/// Returns a time that lies strictly between the writes before and after the call.
fn now() -> String {
    sleep(Duration::from_millis(20));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    sleep(Duration::from_millis(20));
    format!("@{}.{:03}", now.as_secs(), now.subsec_millis())
}

fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test]
async fn undo_prints_its_plan_and_writes_only_after_confirmation() {
    let member = Fixture::start(Kind::Dipper, &[]);
    let revision = member.write("a/changed=1 a/deleted=1 a/same=1 b=1").await;
    let time = now();
    let latest = member.write("a/changed=2 a/deleted a/new=2 b=2").await;
    let undo = format!("undo --prefix a/ --to {time}");

    let (plan, understood) = member.run(0, &format!("dipperctl {undo} --dry-run --yes"));
    let keys = "change \"a/changed\"\ncreate \"a/deleted\"\ndelete \"a/new\"\n";
    assert_eq!(
        plan,
        format!("{keys}Back to revision {revision}: 1 to create, 1 to change, 1 to delete\n")
    );
    assert_contains(
        &understood,
        &format!("Z is revision {revision} in the cluster's history"),
    );
    assert_contains(&member.run(1, &format!("echo y | dipperctl {undo}")).1, "Add --yes");
    assert_contains(&member.run_on_terminal(1, &undo, "true", ""), "nothing was written");
    assert_contains(
        &member.run(128, "dipperctl undo b --to '10 minutes' --yes").1,
        "in the future",
    );
    assert_contains(
        &member.run(1, "dipperctl undo b --revision 999 --yes").1,
        "future revision",
    );
    assert_contains(&member.run(1, "dipperctl undo b --to -1h --yes").1, "no history before");
    assert_eq!(member.write("").await, latest);

    let (output, _) = member.run(0, &format!("dipperctl -w json {undo} --deleted-only --yes"));
    let expected = [
        json!({"action": "create", "key": "YS9kZWxldGVk"}),
        json!({"plan": {"revision": revision, "create": 1, "change": 0, "delete": 0, "skip": 0}}),
        json!({"result": {"restored": 1, "not_restored": 0}}),
    ];
    assert_eq!(json_lines(&output), expected);
    assert_eq!(member.state().await, "a/changed=2 a/deleted=1 a/new=2 a/same=1 b=2");
    member.run(0, &format!("dipperctl undo a/changed --revision {revision} --yes"));
    assert_eq!(member.state().await, "a/changed=1 a/deleted=1 a/new=2 a/same=1 b=2");
    member.run(0, &format!("dipperctl undo a/ b --revision {revision} --yes"));
    assert_eq!(member.state().await, "a/changed=1 a/deleted=1 a/same=1 b=2");
    assert_eq!(
        fs::read_dir(member.directory.path()).unwrap().count(),
        0,
        "no plan is left"
    );
}

#[tokio::test]
async fn undo_does_not_overwrite_keys_changed_after_it_printed_its_plan() {
    let member = Fixture::start(Kind::Dipper, &[]);
    let revision = member.write("a=1 b=1 c=1 d=1 e=1").await;
    member.write("a=2 b=2 c d e f=2").await;
    let meanwhile = "for key in a c d f; do dipperctl put $key 3; done; dipperctl del b; dipperctl del d";
    let output = member.run_on_terminal(1, &format!("undo --prefix '' --revision {revision}"), meanwhile, "y");
    for key in ["a", "b", "c", "d", "f"] {
        assert_contains(&output, &format!("not restored \"{key}\": another client changed it"));
    }
    assert_eq!(member.state().await, "a=3 c=3 e=1 f=3");
}

#[tokio::test]
async fn undo_skips_keys_whose_lease_is_gone_unless_told_to_restore_them_without_a_lease() {
    let member = Fixture::start(Kind::Dipper, &[]);
    let mut leases = Vec::new();
    for key in ["alive", "expiring", "gone"] {
        leases.push(member.client.lease_grant(1000).await.unwrap().id);
        member
            .client
            .put(key, "1")
            .lease(*leases.last().unwrap())
            .await
            .unwrap();
    }
    let undo = format!("undo --prefix '' --revision {}", member.write("").await);
    member.write("alive expiring").await;
    member.client.lease_revoke(leases[2]).await.unwrap();
    let revoke = format!("dipperctl lease revoke {:x}", leases[1]);
    let output = member.run_on_terminal(1, &undo, &revoke, "yes");
    assert_contains(&output, &format!("skip \"gone\" (lease {:016x} is gone)", leases[2]));
    assert_contains(&output, "not restored \"expiring\": its lease expired");
    assert_eq!(member.state().await, "alive=1");

    member.run(0, &format!("dipperctl {undo} --drop-expired-leases --yes"));
    let all = member.client.get("").from_key().await.unwrap().kvs;
    assert_eq!(all.iter().map(|kv| kv.lease).collect::<Vec<_>>(), [leases[0], 0, 0]);
}

#[tokio::test]
async fn undo_gives_each_key_its_own_revision() {
    let member = Fixture::start(Kind::Dipper, &[]);
    let puts: Vec<String> = (0..600).map(|index| format!("a/{index}=1")).collect();
    let revision = member.write(&puts.join(" ")).await;
    let before = member.state().await;
    member.client.delete("a/").prefix().await.unwrap();
    let start = member.write("a/0=2 a/new=2 a/newer=2").await;
    member.run(0, &format!("dipperctl undo --prefix a/ --revision {revision} --yes"));
    assert!(member.state().await == before);
    assert_eq!(member.write("").await, start + 602);
}

#[tokio::test]
async fn undo_leaves_locks_and_the_keys_of_short_leases_alone() {
    let member = Fixture::start(Kind::Dipper, &[]);
    let grant = async |ttl| member.client.lease_grant(ttl).await.unwrap().id;
    let put = async |key: &str, value: &'static str, lease| {
        member.client.put(key.to_owned(), value).lease(lease).await.unwrap();
    };
    let (short, long, former, holder) = (grant(300).await, grant(301).await, grant(1000).await, grant(1000).await);
    let (released, held) = (format!("lock/{former:x}"), format!("lock/{holder:x}"));
    for (key, lease) in [
        ("leader", short),
        ("registered", short),
        ("event", long),
        (&released, former),
    ] {
        put(key, "old", lease).await;
    }
    let revision = member.write("taken=old").await;
    member.write(&format!("registered {released}")).await;
    let later = [
        ("leader", short),
        ("joined", short),
        ("taken", short),
        ("event", long),
        (&held, holder),
    ];
    for (key, lease) in later {
        put(key, "new", lease).await;
    }
    let undo = format!("dipperctl undo --prefix '' --revision {revision} --drop-expired-leases --yes");
    let (output, _) = member.run(0, &undo);
    assert_contains(&output, "belong to a short lease, a lock or an election: 5.");
    let expected = format!("event=old joined=new leader=new {held}=new registered=old taken=new");
    assert_eq!(member.state().await, expected);

    member.client.lease_revoke(former).await.unwrap();
    assert_contains(&member.run(0, &undo).0, &format!("skip \"{released}\" (a lock"));
    assert_eq!(member.state().await, expected);
}

#[tokio::test]
async fn key_that_the_user_may_not_write_does_not_stop_the_others() {
    let member = Fixture::start(Kind::Dipper, &["--bcrypt-cost=4"]);
    let lease = member.client.lease_grant(1000).await.unwrap().id;
    for key in ["a/shared", "outside"] {
        member.client.put(key, "1").lease(lease).await.unwrap();
    }
    let revision = member.write("a/first=1 a/read-only=1 a/z=1").await;
    member.client.delete("a/").prefix().await.unwrap();
    let script = "user add root:pw; user grant-role root root; user add app:pw; role add app; user grant-role app app; \
                  role grant-permission app --prefix read a/; role grant-permission app write a/first; \
                  role grant-permission app write a/shared a0; auth enable";
    member.run(
        0,
        &format!("set -e; dipperctl {}", script.replace("; ", "; dipperctl ")),
    );
    let (output, _) = member.run(
        1,
        &format!("dipperctl --user app:pw undo --prefix a/ --rev {revision} -y"),
    );
    for key in ["a/read-only", "a/shared"] {
        assert_contains(&output, &format!("not restored \"{key}\": you may not write it"));
    }
    member.run(0, "dipperctl --user root:pw auth disable");
    assert_eq!(member.state().await, "a/first=1 a/z=1 outside=1");
}

#[tokio::test]
async fn undo_restores_many_binary_keys_within_dippers_request_limits() {
    assert_undo_respects_request_limits(Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn undo_restores_many_binary_keys_within_etcds_request_limits() {
    assert_undo_respects_request_limits(Kind::etcd()).await;
}

async fn assert_undo_respects_request_limits(kind: Kind) {
    let member = Fixture::start(kind, &["--max-txn-ops=20", "--max-request-bytes=20000"]);
    for chunk in 0..15_u8 {
        let puts = (0..20).fold(member.client.txn(), |txn, index| {
            let value = vec![0xff - index; if index == 0 { 15_000 } else { 100 }];
            txn.then_put(vec![0xfe, chunk, index], value)
        });
        puts.await.unwrap();
    }
    let (before, revision) = (member.state().await, member.write("").await);
    member.client.delete("").from_key().await.unwrap();
    let line = format!("dipperctl undo --prefix \"$(printf '\\376')\" --revision {revision} --yes");
    let (output, _) = member.run(0, &line);
    assert_contains(&output, "--dry-run lists every key");
    assert_contains(&output, "Restored 300 of 300 keys");
    assert!(member.state().await == before);
}

#[tokio::test]
async fn interrupted_undo_resumes_without_overwriting_later_changes() {
    let member = Fixture::start(Kind::Dipper, &[]);
    let revision = member.write("p=1 q=1 r=1 s=1").await;
    // The first batch only deletes, which a full cluster allows.
    for index in 0..512 {
        member.client.put(format!("a{index}"), "2").await.unwrap();
    }
    member.write("p=2 q r s").await;
    let resume = member.interrupted(&format!("dipperctl undo --prefix '' --revision {revision} --yes"));
    assert_eq!(member.state().await, "p=2");
    let path = resume.rsplit(' ').next().unwrap();
    let unfinished = fs::read(path).unwrap();

    let other = Fixture::start(Kind::Dipper, &[]);
    assert_contains(
        &other.run(128, &format!("dipperctl undo --resume {path}")).1,
        "Check --endpoints",
    );
    member.client.compact(member.write("a0=3 p=3").await).await.unwrap();
    assert_contains(&member.run(1, &resume).0, "Restored 515 of 516 keys");
    assert_eq!(member.state().await, "a0=3 p=3 q=1 r=1 s=1");
    assert_contains(&member.run(6, &resume).1, "A finished undo deletes its plan");

    // This is the plan that a lost response leaves: the batch was applied, but not recorded.
    fs::write(path, unfinished).unwrap();
    let latest = member.write("q r=4").await;
    assert_contains(&member.run(1, &resume).0, "Restored 513 of 516 keys");
    assert_eq!(member.state().await, "a0=3 p=3 r=4 s=1");
    assert_eq!(member.write("").await, latest);
}

#[tokio::test]
async fn repeating_an_interrupted_undo_is_refused_until_its_plan_is_finished_or_deleted() {
    let member = Fixture::start(Kind::Dipper, &[]);
    let revision = member.write("a/1=1 a/2=1 b=1").await;
    member.write("a/1=2 a/2=2 b=2").await;
    let undo = |keys: &str| format!("dipperctl undo {keys} --revision {revision} --yes");
    let resume = member.interrupted(&undo("--prefix a/"));
    member.write("a/1=3 a/new=3").await;
    for keys in ["--prefix a/", "a/1", "--from-key a", "a/1 --scratch-dir=$(mktemp -d)"] {
        let (_, stderr) = member.run(1, &undo(keys));
        assert_eq!(stderr.lines().last().unwrap().trim(), resume, "{stderr}");
    }
    member.run(0, &undo("--prefix a/ --dry-run"));
    member.run(0, &undo("b"));
    member.run(1, &resume);
    assert_eq!(member.state().await, "a/1=3 a/2=1 a/new=3 b=1");

    let resume = member.interrupted(&undo("--prefix a/"));
    let other = Fixture::start(Kind::Dipper, &[]);
    other.write(&"a/1=1 a/1=2 ".repeat(10)).await;
    let shared = format!("--prefix a/ --scratch-dir={}", member.directory.path().display());
    other.run(0, &undo(&shared));
    fs::remove_file(resume.rsplit(' ').next().unwrap()).unwrap();
    member.run(0, &undo("--prefix a/"));
    assert_eq!(member.state().await, "a/1=1 a/2=1 b=1");
}

#[tokio::test]
async fn undo_completes_on_a_link_whose_round_trip_exceeds_the_command_timeout() {
    let member = Fixture::start(Kind::Dipper, &[]);
    let revision = member.write("a=1 b=1").await;
    member.write("a=2 b c=2").await;
    let resume = member.interrupted(&format!("dipperctl undo --prefix '' --revision {revision} --yes"));
    let address = member.cluster.client_url(0).trim_start_matches("http://");
    let link = Proxy::start(address, Duration::from_millis(150));
    let resume = resume.replace(address, &link.address());
    let (_, stderr) = member.run(0, &format!("{resume} --command-timeout=250ms"));
    assert_contains(&stderr, "is unavailable, retrying");
    assert_eq!(member.state().await, "a=1 b=1");
}

#[tokio::test]
async fn undo_that_is_interrupted_before_its_first_response_names_its_plan() {
    let member = Fixture::start(Kind::Dipper, &[]);
    let revision = member.write("a=1").await;
    member.write("a=2").await;
    let resume = member.interrupted(&format!("dipperctl undo a --revision {revision} --yes"));
    let address = member.cluster.client_url(0).trim_start_matches("http://");
    let link = Proxy::start(address, Duration::ZERO);
    link.set_cut(true);
    let resume = resume.replace(address, &link.address());
    let mut command = member.command(DIPPERCTL);
    command.args(resume.split(' ').skip(1)).arg("--command-timeout=250ms");
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    let first: Vec<_> = lines.by_ref().take(1).collect();
    assert_eq!(first, ["If this is interrupted, continue with:"]);
    member.run(0, &format!("kill -INT {}", child.id()));
    let stderr: Vec<_> = lines.collect();
    assert_eq!(child.wait().unwrap().code(), Some(5), "{stderr:?}");
    link.set_cut(false);
    member.run(0, stderr.last().unwrap());
    assert_eq!(member.state().await, "a=1");
}

#[tokio::test]
async fn undo_get_and_history_commands_need_the_archive_to_read_compacted_revisions() {
    let mut member = Fixture::with_archive();
    let start = now();
    let revision = member.write("a/1=old a/2=old").await;
    let time = now();
    member.write("a/1=new a/2").await;
    member.archive_and_compact().await;
    member.write("a/1=newest").await;
    let from = format!("--from {}", member.archive());

    for line in [
        format!("undo --prefix a/ --to {time} --yes"),
        format!("undo --prefix a/ --revision {revision} --yes"),
        format!("get a/2 --at {time}"),
        format!("history a/2 --since {time}"),
        format!("history --prefix a/ --since {time}"),
    ] {
        assert_contains(&member.run(1, &format!("dipperctl {line}")).1, "add --from");
    }
    assert_contains(&member.run(0, "dipperctl history a/2").1, "the cluster has compacted");

    let revisions = |args: &str| -> Vec<i64> {
        let changes = json_lines(&member.run(0, &format!("dipperctl -w json history {args} {from}")).0);
        changes
            .iter()
            .map(|change| change["revision"].as_i64().unwrap())
            .collect()
    };
    assert_eq!(revisions(&format!("--prefix a/ --since {start}")), [2, 3, 4, 5, 7]);
    assert_eq!(revisions(&format!("--prefix a/ --since {time}")), [4, 5, 7]);
    assert_eq!(revisions("a/1"), [2, 4, 7]);
    assert_eq!(revisions("a/1 --limit 2"), [4, 7]);
    let (history, _) = member.run(0, &format!("dipperctl history a/2 {from}"));
    assert_contains(&history, "revision 5 deleted from 127.0.0.1:");
    assert_contains(&history, "\n- old\n");

    let get = format!("dipperctl get --prefix a/ --at {time} {from}");
    let (keys, understood) = member.run(0, &get);
    assert_eq!(keys, "a/1\nold\na/2\nold\n");
    assert_contains(&understood, &format!("is revision {revision} in the archive"));
    member.run(0, &format!("dipperctl undo --prefix a/ --to {time} {from} --yes"));
    assert_eq!(member.state().await, "a/1=old a/2=old z=compacted");

    member.cluster.kill(0);
    assert_eq!(member.run(0, &format!("{get} --command-timeout 200ms")).0, keys);
}

#[tokio::test]
async fn documented_undo_commands_work() {
    const GOOD: &str = "/app/config=1 /app/owner=1 /registry/namespaces/shop=1";
    let member = Fixture::with_archive();
    member.write(GOOD).await;
    let time = now();
    let page = manual::read("operate/undo.md");
    let mut commands_run = 0;
    for (heading, mistake) in [
        ("Find the mistake", "/app/owner"),
        ("Undo it", "/app/config=2 /app/stray=2"),
        ("Resume", "/app/owner"),
        ("After a compaction", "/app/config=2 /app/owner /app/stray=2"),
        ("A Kubernetes namespace", "/registry/namespaces/shop"),
    ] {
        member.write(mistake).await;
        let mut plan = String::new();
        if heading == "Resume" {
            let resume = member.interrupted(&format!("dipperctl undo --prefix /app/ --to {time} --yes"));
            resume.rsplit(' ').next().unwrap().clone_into(&mut plan);
        } else if heading == "After a compaction" {
            member.archive_and_compact().await;
        }
        for line in section(&page, heading)
            .lines()
            .filter_map(|line| line.strip_prefix("$ dipperctl "))
        {
            let args = (line.replace("\"10m ago\"", &time))
                .replace("s3://bucket/prefix", &member.archive())
                .replace("/var/tmp/dipperctl-undo-Xq3fA9", &plan);
            commands_run += 1;
            if args.starts_with("undo --") && !args.contains("--resume") && !args.contains("--dry-run") {
                member.run_on_terminal(0, &args, "true", "y");
            } else {
                let (output, _) = member.run(0, &format!("dipperctl {args}"));
                assert_contains(
                    &output,
                    if heading == "Resume" {
                        "Restored 1 of 1"
                    } else {
                        "/app/owner"
                    },
                );
            }
        }
        if heading != "Find the mistake" {
            assert_eq!(member.state().await.trim_end_matches(" z=compacted"), GOOD, "{heading}");
        }
    }
    assert_eq!(commands_run, page.matches("\n$ ").count());

    // A time that parses fails later, at the unsupported consistency flag.
    let reference = manual::read("reference/dipperctl.md");
    let (accepted, refused) = section(&reference, "Times").split_once("| Refused").unwrap();
    for (table, code) in [(accepted, 4), (refused, 128)] {
        let rows = table.lines().filter(|line| line.starts_with("| "));
        for time in rows.flat_map(|row| row.split('`').skip(1).step_by(2)) {
            member.run(code, &format!("dipperctl get a --consistency none --at '{time}'"));
        }
    }
}

fn section<'a>(page: &'a str, heading: &str) -> &'a str {
    let (_, rest) = page.split_once(&format!("## {heading}\n")).unwrap();
    rest.split("\n#").next().unwrap()
}
