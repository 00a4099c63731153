//! Differential tests of dipperctl and Debian's etcdctl against etcd. Given the same arguments and state, both must
//! print the same output and exit with the same code.
//!
//! Two known differences from etcdctl 3.4 are masked: the JSON names of a transaction's results, and the columns that
//! etcdctl 3.6 added to `endpoint status` and `hashkv`.

use std::time::Duration;

use testkit::{Cluster, Kind, ports::Port};

use super::members::{DIPPERCTL, run, start};

const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// One command of the script: its arguments and its standard input.
struct Step(&'static [&'static str], &'static str);

/// The commands that each program runs against its own fresh single-member etcd.
const SCRIPT: &[Step] = &[
    Step(&["put", "a", "1"], ""),
    Step(&["put", "a", "2", "--prev-kv"], ""),
    Step(&["put", "a", "2", "--prev-kv", "-w", "json"], ""),
    Step(&["put", "b"], "from standard input\n"),
    Step(&["put", "b"], ""),
    Step(&["put", "negative", "--", "-5"], ""),
    Step(&["put", "html", "<&>\"\\", "-w", "json"], ""),
    Step(&["put", "a", "--ignore-value"], ""),
    Step(&["put", "a", "3", "--ignore-lease"], ""),
    Step(&["put", "none", "--ignore-value"], ""),
    Step(&["put", "a", "b", "--lease", "zz"], ""),
    Step(&["put", "a", "b", "--lease", "123"], ""),
    Step(&["put"], ""),
    Step(&["get", "a"], ""),
    Step(&["get", "a", "-w", "json"], ""),
    Step(&["get", "a", "-w", "fields"], ""),
    Step(&["get", "html", "-w", "fields"], ""),
    Step(&["get", "a", "--hex"], ""),
    Step(&["get", "a", "c"], ""),
    Step(&["get", "", "--prefix", "--keys-only"], ""),
    Step(&["get", "", "--prefix", "--limit", "2", "-w", "json"], ""),
    Step(
        &["get", "", "--from-key", "--order", "DESCEND", "--sort-by", "modify"],
        "",
    ),
    Step(&["get", "", "--from-key", "--order", "ascend", "--sort-by", "KEY"], ""),
    Step(&["get", "b", "--from-key"], ""),
    Step(&["get", "a", "--print-value-only"], ""),
    Step(&["get", "a", "--consistency", "s", "--rev", "2"], ""),
    Step(&["get", "missing"], ""),
    Step(&["get", "missing", "-w", "json"], ""),
    Step(&["get", "a", "--consistency", "z"], ""),
    Step(&["get", "a", "--order", "FOO"], ""),
    Step(&["get", "a", "--sort-by", "FOO"], ""),
    Step(&["get", "a", "b", "--prefix"], ""),
    Step(&["get", "a", "--prefix", "--from-key"], ""),
    Step(&["get", "a", "--rev", "1000"], ""),
    Step(&["get", "a", "--write-out", "foo"], ""),
    Step(&["get", "a", "--print-value-only", "-w", "json"], ""),
    Step(&["get"], ""),
    Step(&["get", "--frob"], ""),
    Step(&["frob"], ""),
    Step(
        &["txn"],
        "mod(\"a\") > \"0\"\n\nput a 5 --prev-kv\nget a\ndel b --prev-kv\n\nget k\n\n",
    ),
    Step(
        &["txn"],
        "value(\"a\") = \"5\"\n\nput \"a b\" plain\nget \"a b\"\nput x \"q\\\"x\"\n\n\n",
    ),
    Step(&["txn"], "ver(\"a\") = \"0\"\n\nput a 9\n\nget a\nget k\n\n"),
    Step(
        &["txn", "-w", "json"],
        "create(\"a\") < \"100\"\nc(\"a\") != \"7\"\n\nput a 6 --prev-kv\nget a\ndel x\n\n\n",
    ),
    Step(&["txn", "-w", "json"], "\n\n\n"),
    Step(&["txn"], "mod(\"report (1)\") = \"0\"\n\n\n\n"),
    Step(&["txn", "-i"], "\n\n\n"),
    Step(&["txn"], "\nput a 1\nput a 2\n\n\n"),
    Step(&["txn"], "bogus\n\n\n\n"),
    Step(&["txn"], "mod(\"a\") > \"x\"\n\n"),
    Step(&["txn"], "\nput\n\n"),
    Step(&["txn"], "\nfrob x\n\n"),
    Step(&["txn"], "\nput a 1\n"),
    Step(&["txn", "x"], ""),
    Step(&["del", "a", "--prev-kv"], ""),
    Step(&["del", "missing"], ""),
    Step(&["del", "x", "--prev-kv", "-w", "json"], ""),
    Step(&["del", "missing", "-w", "json"], ""),
    Step(&["del", "n", "--prefix"], ""),
    Step(&["del"], ""),
    Step(&["lease", "list"], ""),
    Step(&["lease", "list", "-w", "json"], ""),
    Step(&["lease", "grant", "100"], ""),
    Step(&["lease", "grant", "100", "-w", "json"], ""),
    Step(&["lease", "grant", "x"], ""),
    Step(&["lease", "grant"], ""),
    Step(&["lease", "list"], ""),
    Step(&["lease", "list", "-w", "json"], ""),
    Step(&["put", "leased", "v", "--lease=LEASE"], ""),
    Step(&["lease", "timetolive", "LEASE"], ""),
    Step(&["lease", "timetolive", "LEASE", "--keys"], ""),
    Step(&["lease", "timetolive", "LEASE", "--keys", "-w", "json"], ""),
    Step(&["lease", "timetolive", "LEASE", "-w", "json"], ""),
    Step(&["lease", "keep-alive", "--once", "LEASE"], ""),
    Step(&["lease", "keep-alive", "--once", "LEASE", "-w", "json"], ""),
    Step(&["lease", "revoke", "LEASE"], ""),
    Step(&["lease", "revoke", "LEASE"], ""),
    Step(&["lease", "revoke", "xx"], ""),
    Step(&["lease", "keep-alive", "--once", "LEASE"], ""),
    Step(&["lease", "keep-alive", "LEASE"], ""),
    Step(&["lease", "keep-alive", "LEASE", "-w", "json"], ""),
    Step(&["lease", "timetolive", "LEASE"], ""),
    Step(&["lease", "timetolive", "LEASE", "-w", "json"], ""),
    Step(&["compaction", "3"], ""),
    Step(&["compaction", "3"], ""),
    Step(&["compaction", "1000"], ""),
    Step(&["compaction", "4", "-w", "json"], ""),
    Step(&["compaction", "5", "--physical"], ""),
    Step(&["compaction", "x"], ""),
    Step(&["compaction"], ""),
    Step(&["get", "a", "--rev", "2"], ""),
    Step(&["watch", "a", "--rev", "1"], ""),
    Step(&["watch", "a", "--rev", "1", "-w", "json"], ""),
    Step(&["watch"], ""),
    Step(&["member", "list"], ""),
    Step(&["member", "list", "-w", "json"], ""),
    Step(&["member", "list", "-w", "table"], ""),
    Step(&["endpoint", "health"], ""),
    Step(&["endpoint", "health", "--cluster"], ""),
    Step(&["endpoint", "health", "-w", "json"], ""),
    Step(&["endpoint", "status", "-w", "json"], ""),
    Step(&["endpoint", "hashkv", "-w", "json"], ""),
    Step(&["alarm", "list"], ""),
    Step(&["alarm", "disarm"], ""),
    Step(&["alarm", "list", "-w", "json"], ""),
    Step(&["move-leader"], ""),
    Step(&["move-leader", "zz"], ""),
    Step(&["move-leader", "123"], ""),
    Step(&["user", "add"], ""),
    Step(&["user", "add", ":x"], ""),
    Step(&["user", "add", "root:pw"], ""),
    Step(&["user", "add", "root:pw"], ""),
    Step(&["user", "add", "ann", "--interactive=false"], "secret\n"),
    Step(&["user", "add", "bob", "--no-password", "-w", "json"], ""),
    Step(&["user", "add", "cid", "--new-user-password", "a:b"], ""),
    Step(&["user", "list"], ""),
    Step(&["user", "list", "-w", "json"], ""),
    Step(&["user", "get", "ann"], ""),
    Step(&["user", "get", "nobody"], ""),
    Step(&["user", "get"], ""),
    Step(&["role", "add", "reader"], ""),
    Step(&["role", "add", "reader"], ""),
    Step(&["role", "add"], ""),
    Step(&["role", "grant-permission", "reader", "read", "a"], ""),
    Step(
        &["role", "grant-permission", "reader", "READWRITE", "p", "--prefix"],
        "",
    ),
    Step(&["role", "grant-permission", "reader", "write", "a", "c"], ""),
    Step(&["role", "grant-permission", "reader", "read", "x", "--from-key"], ""),
    Step(&["role", "grant-permission", "reader", "frob", "a"], ""),
    Step(&["role", "grant-permission", "reader", "read"], ""),
    Step(
        &["role", "grant-permission", "reader", "read", "a", "b", "--prefix"],
        "",
    ),
    Step(&["role", "grant-permission", "reader", "read", "", "--prefix"], ""),
    Step(&["role", "grant-permission", "nobody", "read", "a"], ""),
    Step(&["role", "get", "reader"], ""),
    Step(&["role", "get", "reader", "-w", "json"], ""),
    Step(&["role", "get", "nobody"], ""),
    Step(&["role", "list"], ""),
    Step(&["role", "list", "-w", "json"], ""),
    Step(&["role", "revoke-permission", "reader", "", "--prefix"], ""),
    Step(&["role", "revoke-permission", "reader", "a"], ""),
    Step(&["role", "revoke-permission", "reader", "a", "c"], ""),
    Step(&["role", "revoke-permission", "reader", "x", "--from-key"], ""),
    Step(&["role", "revoke-permission", "reader", "zzz"], ""),
    Step(&["role", "revoke-permission", "reader"], ""),
    Step(&["user", "grant-role", "ann", "reader"], ""),
    Step(&["user", "grant-role", "ann", "nobody"], ""),
    Step(&["user", "grant-role", "ann"], ""),
    Step(&["user", "get", "ann", "-w", "json"], ""),
    Step(&["user", "get", "ann", "--detail"], ""),
    Step(&["auth", "enable"], ""),
    Step(&["get", "p"], ""),
    Step(&["auth", "enable", "--user", "root:pw"], ""),
    Step(&["put", "p1", "v", "--user", "ann:secret"], ""),
    Step(&["get", "p1", "--user", "ann", "--password", "secret"], ""),
    Step(&["put", "q", "v", "--user", "ann:secret"], ""),
    Step(&["get", "p1", "--user", "ann:wrong"], ""),
    Step(&["get", "p1", "--user", "nobody:x"], ""),
    Step(&["user", "get", "root", "--user", "root:pw"], ""),
    Step(
        &["user", "passwd", "ann", "--interactive=false", "--user", "root:pw"],
        "other\n",
    ),
    Step(&["get", "p1", "--user", "ann:secret"], ""),
    Step(&["get", "p1", "--user", "ann:other"], ""),
    Step(&["user", "revoke-role", "ann", "reader", "--user", "root:pw"], ""),
    Step(&["user", "revoke-role", "ann", "reader", "--user", "root:pw"], ""),
    Step(&["get", "p1", "--user", "ann:other"], ""),
    Step(&["user", "delete", "ann", "--user", "root:pw"], ""),
    Step(&["user", "delete", "ann", "--user", "root:pw"], ""),
    Step(&["user", "delete", "root", "--user", "root:pw"], ""),
    Step(&["user", "delete", "--user", "root:pw"], ""),
    Step(&["role", "delete", "reader", "--user", "root:pw"], ""),
    Step(&["role", "delete", "reader", "--user", "root:pw"], ""),
    Step(&["role", "delete", "--user", "root:pw"], ""),
    Step(&["auth", "disable"], ""),
    Step(&["auth", "disable", "--user", "root:pw"], ""),
    Step(&["get", "p1"], ""),
];

/// One side of the comparison: a program, its etcd, and the lease ID that replaces `LEASE` in the script.
struct Side {
    program: &'static str,
    endpoint: String,
    cluster: Cluster,
    lease: String,
}

impl Side {
    fn start(program: &'static str) -> Self {
        let cluster = start(&Kind::etcd(), 1);
        let endpoint = cluster.address(0).to_owned();
        Self {
            program,
            endpoint,
            cluster,
            lease: String::new(),
        }
    }

    /// Runs a step and returns its masked output and exit code.
    fn step(&mut self, Step(args, input): &Step) -> String {
        let args: Vec<_> = args.iter().map(|arg| arg.replace("LEASE", &self.lease)).collect();
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        let output = run(self.program, &self.endpoint, &args, input);
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        if let (["lease", "grant", "100"], Some(id)) = (args.as_slice(), stdout.split_whitespace().nth(1)) {
            id.clone_into(&mut self.lease);
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        // etcdctl 3.4 prints the health line to standard error; later versions print it to standard output.
        let healthy = stderr
            .lines()
            .filter(|line| line.contains(" is healthy: "))
            .map(|line| format!("{line}\n"));
        let errors = stderr
            .lines()
            .filter(|line| line.starts_with("Error: ") && !line.contains("unknown"));
        let errors = errors.fold(String::new(), |errors, line| errors + line + "\n");
        // etcdctl 3.4 prints its usage for an unknown flag, so only the exit code is compared in that case.
        let stdout = if stdout.starts_with("NAME:") {
            String::new()
        } else {
            stdout
        };
        let text = format!("{stdout}{}{errors}", healthy.collect::<String>());
        format!("{}exit {}\n", self.mask(&text), output.status.code().unwrap_or(-1))
    }

    fn mask(&self, text: &str) -> String {
        let mut text = text.replace(&format!("{:?}", self.endpoint), "\"ENDPOINT\"");
        if !self.lease.is_empty() {
            let decimal = i64::from_str_radix(&self.lease, 16).unwrap().to_string();
            text = text.replace(&self.lease, "LEASE").replace(&decimal, "LEASE");
        }
        for (old, new) in [
            ("ResponseRange", "response_range"),
            ("ResponsePut", "response_put"),
            ("ResponseDeleteRange", "response_delete_range"),
        ] {
            text = text.replace(old, new);
        }
        text.split_inclusive('\n').map(mask_line).collect()
    }
}

/// Masks values that differ between any two clusters: IDs, ports and durations.
fn mask_line(line: &str) -> String {
    let mut out = String::new();
    let mut rest = line;
    while let Some(at) = rest.find(|char: char| char.is_ascii_alphanumeric()) {
        let (before, word) = rest.split_at(at);
        let end = word
            .find(|char: char| !char.is_ascii_alphanumeric() && !matches!(char, '.' | 'µ'))
            .unwrap_or(word.len());
        let (word, tail) = word.split_at(end);
        out.push_str(before);
        out.push_str(if is_masked(word, before) { "X" } else { word });
        rest = tail;
    }
    out.push_str(rest);
    out
}

fn is_masked(word: &str, before: &str) -> bool {
    let digits = word.chars().filter(char::is_ascii_digit).count();
    let long_id = word.len() >= 13 && digits >= 3 && word.chars().all(|char| char.is_ascii_hexdigit());
    let port = before.ends_with(':') && word.len() >= 4 && digits == word.len();
    let time = digits > 0 && word.ends_with("ms");
    long_id || port || time || (digits > 0 && word.ends_with("µs"))
}

/// Masks numbers that vary between runs: remaining TTLs, sizes, Raft indexes and hashes.
fn mask_volatile_numbers(args: &[&str], text: &str) -> String {
    let fields: &[&str] = match args {
        ["lease", "timetolive", ..] => &["remaining(", "\"ttl\":"],
        ["endpoint", ..] => &[
            "\"dbSize\":",
            "\"dbSizeInUse\":",
            "\"raftIndex\":",
            "\"raftAppliedIndex\":",
            "\"hash\":",
        ],
        _ => &[],
    };
    let mut text = text.to_owned();
    for name in fields {
        if let Some(at) = text.find(name) {
            let start = at + name.len();
            let end = text[start..]
                .find(|char: char| !char.is_ascii_digit())
                .map_or(text.len(), |end| start + end);
            text.replace_range(start..end, "N");
        }
    }
    // Table widths depend on the number of digits in the ports.
    text.replace('-', "").replace("  ", " ")
}

#[test]
#[ignore = "make test-compat: needs etcd and etcdctl"]
fn output_and_exit_codes_match_etcdctl() {
    let (mut theirs, mut ours) = (Side::start("etcdctl"), Side::start(DIPPERCTL));
    let mut different = Vec::new();
    for step in SCRIPT {
        let (expected, found) = (
            mask_volatile_numbers(step.0, &theirs.step(step)),
            mask_volatile_numbers(step.0, &ours.step(step)),
        );
        if expected != found {
            different.push(format!("{:?}\n--- etcdctl\n{expected}--- dipperctl\n{found}", step.0));
        }
    }
    drop((theirs.cluster, ours.cluster));
    assert!(
        different.is_empty(),
        "{} of {} steps differ:\n{}",
        different.len(),
        SCRIPT.len(),
        different.join("\n")
    );
}

/// Masks the sizes and indexes that etcd's background commits can change between two requests.
fn mask_sizes_and_indexes(json: &str) -> String {
    ["dbSize", "dbSizeInUse", "raftIndex", "raftAppliedIndex"]
        .iter()
        .fold(json.to_owned(), |json, name| {
            let name = format!("\"{name}\":");
            match json.split_once(&name) {
                Some((before, after)) => {
                    format!(
                        "{before}{name}X{}",
                        after.trim_start_matches(|char: char| char.is_ascii_digit())
                    )
                }
                None => json,
            }
        })
}

#[test]
#[ignore = "make test-compat: needs etcd and etcdctl"]
fn read_commands_match_etcdctl_on_the_same_cluster() {
    let cluster = start(&Kind::etcd(), 1);
    let endpoint = cluster.address(0).to_owned();
    for value in ["1", "2", "three"] {
        assert!(run(DIPPERCTL, &endpoint, &["put", "key", value], "").status.success());
    }
    assert!(run(DIPPERCTL, &endpoint, &["del", "key"], "").status.success());
    // Both programs query the same cluster, so IDs, hashes and revisions must match. Only database sizes and Raft
    // indexes can change between the two queries.
    for args in [
        &["get", "key", "--rev", "4", "-w", "json"][..],
        &["member", "list"],
        &["member", "list", "-w", "json"],
        &["member", "list", "-w", "table"],
        &["endpoint", "status", "-w", "json"],
        &["endpoint", "hashkv", "-w", "json"],
    ] {
        let theirs = run("etcdctl", &endpoint, args, "").stdout;
        let ours = run(DIPPERCTL, &endpoint, args, "").stdout;
        let masked = |output: &[u8]| mask_sizes_and_indexes(&String::from_utf8_lossy(output));
        assert_eq!(masked(&theirs), masked(&ours), "{args:?}");
    }
    // etcdctl 3.4 prints fewer columns. Each of them must appear in dipperctl's output.
    let theirs = run("etcdctl", &endpoint, &["endpoint", "status"], "").stdout;
    let ours = run(DIPPERCTL, &endpoint, &["endpoint", "status"], "").stdout;
    let (theirs, ours) = (String::from_utf8(theirs).unwrap(), String::from_utf8(ours).unwrap());
    let ours: Vec<_> = ours.trim_end_matches('\n').split(", ").collect();
    for column in theirs.trim_end_matches('\n').split(", ") {
        let is_volatile = column.ends_with("kB") || column.parse::<u64>().is_ok();
        assert!(is_volatile || ours.contains(&column), "{column:?} in {ours:?}");
    }
}

/// The `watch` command never exits, so the test reads the expected number of lines and then kills the process.
#[test]
#[ignore = "make test-compat: needs etcd and etcdctl"]
fn watch_output_matches_etcdctl() {
    use std::{
        io::{BufRead, BufReader},
        process::{Command, Stdio},
    };
    let cluster = start(&Kind::etcd(), 1);
    let endpoint = cluster.address(0).to_owned();
    for value in ["1", "2"] {
        assert!(run(DIPPERCTL, &endpoint, &["put", "key", value], "").status.success());
    }
    assert!(run(DIPPERCTL, &endpoint, &["del", "key"], "").status.success());
    let script = "env | grep ^ETCD_WATCH | sort";
    for (args, lines) in [
        (&["watch", "key", "--rev", "2"][..], 9),
        (&["watch", "key", "--rev", "2", "-w", "json"], 1),
        (&["watch", "k", "--prefix", "--rev", "2", "--prev-kv"], 13),
        (&["watch", "key", "--rev", "2", "--prev-kv", "-w", "json"], 1),
        (&["watch", "key", "--rev", "2", "--", "sh", "-c", script], 21),
    ] {
        let printed: Vec<Vec<String>> = ["etcdctl", DIPPERCTL]
            .iter()
            .map(|program| {
                let mut child = Command::new(program)
                    .env("ETCDCTL_API", "3")
                    .env("ETCDCTL_ENDPOINTS", &endpoint)
                    .args(args)
                    .stdin(Stdio::null())
                    .stdout(Stdio::piped())
                    .spawn()
                    .unwrap();
                let stdout = BufReader::new(child.stdout.take().unwrap());
                let printed = stdout.lines().take(lines).map(Result::unwrap).collect();
                child.kill().unwrap();
                child.wait().unwrap();
                printed
            })
            .collect();
        assert_eq!(printed[0], printed[1], "{args:?}");
    }
}

#[test]
fn bench_reports_counts_and_latency() {
    check_bench(&Kind::Dipper);
}

#[test]
#[ignore = "make test-compat: needs etcd"]
fn bench_reports_counts_and_latency_on_etcd() {
    check_bench(&Kind::etcd());
}

fn check_bench(kind: &Kind) {
    let cluster = start(kind, 1);
    let endpoint = cluster.address(0).to_owned();
    let pid = std::process::id().to_string();
    let args = [
        "bench",
        "put",
        "--total",
        "500",
        "--clients",
        "8",
        "--key-space-size",
        "100",
        "--sequential-keys",
    ];
    let put = run(
        DIPPERCTL,
        &endpoint,
        &[&args[..], &["-w", "json", "--server-pids", &pid]].concat(),
        "",
    );
    let put: serde_json::Value = serde_json::from_slice(&put.stdout).unwrap();
    assert_eq!(put["operations"], 500);
    assert!(put["p99_us"].as_u64().unwrap() >= put["p50_us"].as_u64().unwrap());
    assert!(put["server_cpu_us_per_op"].is_number());
    let count = run(
        DIPPERCTL,
        &endpoint,
        &["get", "", "--prefix", "-w", "json", "--limit", "1"],
        "",
    );
    let count: serde_json::Value = serde_json::from_slice(&count.stdout).unwrap();
    assert_eq!(count["count"], 100);
    let range = run(
        DIPPERCTL,
        &endpoint,
        &["bench", "range", "--seconds", "1", "--rate", "200", "--threads", "2"],
        "",
    );
    let text = String::from_utf8(range.stdout).unwrap();
    assert!(text.contains("op/s") && text.contains("errors        0"), "{text}");
}

#[test]
#[ignore = "make test-compat: needs etcd"]
fn move_leader_requires_the_leaders_endpoint() {
    let cluster = start(&Kind::etcd(), 3);
    let leader = cluster.await_leader(LEADER_TIMEOUT);
    let other = (leader + 1) % 3;
    let endpoints = cluster.addresses();
    let list = run(DIPPERCTL, &endpoints[0], &["member", "list", "-w", "json"], "").stdout;
    let list: serde_json::Value = serde_json::from_slice(&list).unwrap();
    let id = |at: usize| {
        let name = format!("m{at}");
        let member = list["members"]
            .as_array()
            .unwrap()
            .iter()
            .find(|member| member["name"] == name.as_str());
        format!("{:x}", member.unwrap()["ID"].as_u64().unwrap())
    };
    let refused = run(DIPPERCTL, &endpoints[other], &["move-leader", &id(other)], "");
    assert_eq!(refused.status.code(), Some(128));
    let moved = run(DIPPERCTL, &endpoints.join(","), &["move-leader", &id(other)], "");
    let expected = format!("Leadership transferred from {} to {}\n", id(leader), id(other));
    assert_eq!(String::from_utf8_lossy(&moved.stdout), expected);
    assert_eq!(cluster.await_leader(LEADER_TIMEOUT), other);
    let healthy = run(DIPPERCTL, &endpoints[0], &["endpoint", "health", "--cluster"], "");
    assert_eq!(
        String::from_utf8_lossy(&healthy.stdout)
            .matches(" is healthy: ")
            .count(),
        3
    );
}

#[test]
fn unreachable_endpoint_times_out() {
    let dead = Port::reserve();
    let output = run(
        DIPPERCTL,
        &dead.address(),
        &["get", "a", "--command-timeout", "200ms"],
        "",
    );
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.starts_with("Error: context deadline exceeded: "), "{stderr}");
    assert!(
        stderr.ends_with(&format!(" (endpoint {})\n", dead.address())),
        "{stderr}"
    );
    let output = run(
        DIPPERCTL,
        &dead.address(),
        &["endpoint", "health", "--command-timeout", "200ms"],
        "",
    );
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains(&format!("{} is unhealthy", dead.address())));
}
