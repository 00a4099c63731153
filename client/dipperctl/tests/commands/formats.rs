//! Compares every command with etcdctl 3.7 in every output format. The commands and formats are read from `--help`, so
//! a new command fails until it has a case here.
//!
//! For each format, both programs run all cases against a fresh etcd with the same ports, and thus the same IDs.

use std::{
    collections::BTreeSet,
    fmt::{Debug, Write as _},
    fs,
    io::{Read as _, Write as _},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use dipper_client::etcdserverpb::{AlarmResponse, MemberAddResponse, MemberPromoteResponse, RangeResponse};
use prost::Message;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use testkit::{Cluster, Kind, http::ask, ports::Port, programs};

use self::Compare::{Downgrading, Exact, Lease, Numbers, RandomId, WithoutHeader};
use super::members::{DIPPERCTL, dipperctl, wait_for};

/// The lease that exists before the first case. Its leading zero tests the padding.
const LEASE: i64 = 0x0123_4567_89ab_cdef;
/// Exit code for an unsupported output format.
const UNSUPPORTED: Option<i32> = Some(4);

/// How the two programs' output is compared. The exit codes must always be equal.
#[derive(Clone, Copy)]
enum Compare {
    Exact,
    /// Ignores short numbers, because sizes, durations, Raft indexes and remaining TTLs vary.
    Numbers,
    /// Like `Numbers`. In protobuf, etcdctl prints only the header of a lease response, or fails.
    Lease,
    /// Masks the ID that etcd chose, and ignores the order that depends on it. The function decodes protobuf.
    RandomId(fn(&[u8]) -> String),
    /// Ignores the response header, which etcdctl drops.
    WithoutHeader,
    /// Accepts either cluster version, because etcd lowers it in the background.
    Downgrading,
}

/// The command, its arguments and the comparison, in the order of execution. `Etcd::expand` replaces the words in
/// capitals.
const CASES: &[(&str, &str, Compare)] = &[
    ("put", "a 1", Exact),
    ("put", "a 東\u{9b}\u{202e}\"<\u{1b} --prev-kv --lease LEASE", Exact),
    ("get", "a", Exact),
    ("get", "a --count-only", Exact),
    ("get", "missing", Exact),
    ("txn", "", Exact),
    ("del", "b --prev-kv", Exact),
    ("watch", "a --rev 2 --prev-kv -- false", Exact),
    ("compaction", "3 --physical", Exact),
    ("lease list", "", Lease),
    ("lease timetolive", "LEASE --keys", Lease),
    ("lease keep-alive", "--once LEASE", Lease),
    ("check perf", "--prefix a", Exact),
    ("check datascale", "--prefix a", Exact),
    ("make-mirror", "", Exact),
    ("endpoint health", "", Numbers),
    ("endpoint status", "", Numbers),
    ("endpoint hashkv", "", Exact),
    ("lease revoke", "LEASE", Lease),
    ("lease grant", "600", Lease),
    ("role add", "r", Exact),
    ("role grant-permission", "r readwrite a c", Exact),
    ("role get", "r", Exact),
    ("role list", "", Exact),
    ("user add", "root:pw", Exact),
    ("user grant-role", "root r", Exact),
    ("user get", "root", Exact),
    ("user get", "root --detail", Exact),
    ("user list", "", Exact),
    ("user passwd", "root --interactive=false", Exact),
    ("user revoke-role", "root r", Exact),
    ("role revoke-permission", "r a c", Exact),
    ("role delete", "r", Exact),
    ("auth status", "", Exact),
    ("auth enable", "", Exact),
    ("auth disable", "--user root:new", Exact),
    ("user delete", "root", Exact),
    ("defrag", "", Numbers),
    ("snapshot save", "saved.db", Exact),
    ("snapshot status", "fixture.db", Exact),
    ("hashkv", "fixture.db", Exact),
    ("version", "", Numbers),
    ("downgrade validate", "3.6", Exact),
    ("downgrade enable", "3.6", Downgrading),
    ("downgrade cancel", "", Downgrading),
    ("move-leader", "SELF", Exact),
    ("member list", "", Exact),
    ("member update", "SELF --peer-urls SELF_URL", Exact),
    (
        "member add",
        "m1 --learner --peer-urls NEW_URL",
        RandomId(decode::<MemberAddResponse>),
    ),
    ("member remove", "NEW", RandomId(decode::<MemberPromoteResponse>)),
    ("lock", "held", RandomId(decode::<RangeResponse>)),
    ("elect", "held/election proposal", RandomId(decode::<RangeResponse>)),
    ("alarm list", "", Exact),
    ("alarm disarm", "", WithoutHeader),
    ("member promote", "NEW", RandomId(decode::<MemberPromoteResponse>)),
];

/// Commands whose output describes the program itself or its own data directory.
const INCOMPARABLE: &[&str] = &["completion", "options", "migrate", "snapshot restore"];

/// Commands that neither etcdctl nor etcdutl has.
const DIPPER_ONLY: &[&str] = &[
    "check consistency",
    "history",
    "undo",
    "recover",
    "restore",
    "member replace",
    "zone list",
    "zone prefer",
    "zone drain",
    "zone undrain",
    "audit verify",
    "snapshot list",
    "snapshot verify",
    "snapshot keygen",
    "snapshot decrypt",
    "follow",
    "move",
    "doctor",
    "guard",
    "top",
    "bench put",
    "bench range",
    "bench mix",
    "bench txn",
    "bench renew",
    "bench pods",
    "bench list",
    "bench lease",
    "bench keep-alive",
    "bench watch",
];

#[test]
fn every_command_has_a_case() {
    assert_commands_are_covered();
}

#[test]
#[ignore = "make test-compat: needs etcd 3.7"]
fn every_command_matches_etcdctl_in_every_format() {
    assert_commands_are_covered();
    let mut etcd = Etcd::start();
    let mut differences = String::new();
    for format in formats() {
        let theirs = etcd.run_cases(&format, None);
        let ours = etcd.run_cases(&format, Some(&theirs));
        for ((command, arguments, _), (theirs, ours)) in CASES.iter().zip(theirs.iter().zip(&ours)) {
            // etcdctl cannot encode this response, although it has revoked the lease.
            let is_etcdctl_bug = *command == "lease revoke" && format.starts_with("protobuf");
            if theirs != ours && !(is_etcdctl_bug && ours.code == Some(0)) {
                writeln!(
                    differences,
                    "{command} {arguments} -w {format}\n  {theirs:?}\n  {ours:?}"
                )
                .unwrap();
            }
        }
    }
    assert!(
        differences.is_empty(),
        "etcdctl (first) and dipperctl differ:\n{differences}"
    );
}

fn assert_commands_are_covered() {
    let compared = CASES.iter().map(|(command, ..)| command);
    let covered = compared.chain(INCOMPARABLE).chain(DIPPER_ONLY);
    let covered: BTreeSet<_> = covered.map(|&command| command.to_owned()).collect();
    assert_eq!(
        commands(&[]),
        covered,
        "every command needs a row in one of this file's tables"
    );
    for line in include_str!("contract/commands").lines() {
        let words = line.split(' ').skip(1).take_while(|word| !word.starts_with("--"));
        let command = words.collect::<Vec<_>>().join(" ");
        assert!(
            !DIPPER_ONLY.contains(&command.as_str()),
            "etcd has `{command}`: add a case"
        );
    }
}

/// Returns the commands at or below `path` that have no subcommands.
fn commands(path: &[&str]) -> BTreeSet<String> {
    let help = dipperctl(&[path, &["-h"]].concat());
    let Some((_, list)) = help.split_once("\nCommands:\n") else {
        return BTreeSet::from([path.join(" ")]);
    };
    let names = list.lines().map_while(|line| line.split_whitespace().next());
    // A comma separates a command from the flag that also runs it.
    let names = names.map(|name| name.trim_end_matches(','));
    let names = names.filter(|name| *name != "help");
    names.flat_map(|name| commands(&[path, &[name]].concat())).collect()
}

/// Returns each value of `--write-out`, without and with `--hex`.
fn formats() -> Vec<String> {
    let help = dipperctl(&["options"]);
    let (_, rest) = help.split_once("Output format (").unwrap();
    let names = rest.split_once(')').unwrap().0.split(", ");
    names
        .flat_map(|name| [name.to_owned(), format!("{name} --hex")])
        .collect()
}

/// The exit code and the normalized output of a case.
#[derive(Debug, PartialEq)]
struct Outcome {
    code: Option<i32>,
    text: String,
}

/// An etcd of one member, and a second member that the cases add.
struct Etcd {
    cluster: Cluster,
    programs: PathBuf,
    /// The port of a member that is added and removed. etcd derives a member's ID from its URL and the current second,
    /// and rejects the ID of a removed member, so the learner needs another port.
    unused_peer: Port,
    /// The member and lease IDs that etcd has chosen at random.
    random_ids: BTreeSet<u64>,
    /// The keys of locks and elections, in base64.
    random_keys: Vec<String>,
}

impl Etcd {
    fn start() -> Self {
        let binary = programs::etcd_37();
        let programs = binary.parent().unwrap().to_owned();
        let flags = ["--unsafe-no-fsync", "--bcrypt-cost=4", "--strict-reconfig-check=false"];
        let mut cluster = Cluster::start(Kind::Etcd { binary }, 1, &flags);
        cluster.lay_out_newcomer();
        let etcd = Self {
            cluster,
            programs,
            unused_peer: Port::reserve(),
            random_ids: BTreeSet::new(),
            random_keys: Vec::new(),
        };
        etcd.post("kv/put", r#"{"key":"YQ==","value":"MQ=="}"#);
        let fixture = etcd.cluster.directory().join("fixture.db");
        dipperctl(&[
            "--endpoints",
            etcd.cluster.client_url(0),
            "snapshot",
            "save",
            fixture.to_str().unwrap(),
        ]);
        etcd
    }

    /// Runs all cases on an empty cluster: with etcdctl, or with dipperctl if etcdctl's outcomes are given.
    fn run_cases(&mut self, format: &str, theirs: Option<&[Outcome]>) -> Vec<Outcome> {
        self.reset();
        let mut outcomes = Vec::new();
        for (at, &(command, arguments, compare)) in CASES.iter().enumerate() {
            self.prepare(command);
            let line = format!("{command} {}", self.expand(arguments));
            let (live, dead) = (self.cluster.client_url(0).to_owned(), Port::reserve());
            let is_offline = ["snapshot status", "hashkv"].contains(&command);
            let format = if is_offline {
                format.trim_end_matches(" --hex")
            } else {
                format
            };
            let ours = Path::new(DIPPERCTL);
            let output = match theirs {
                None => {
                    let program = self.programs.join(if is_offline { "etcdutl" } else { "etcdctl" });
                    self.run(&program, (!is_offline).then_some(&live), format, &line)
                }
                // etcdctl sends the request and then refuses the format. dipperctl must refuse without a server, and
                // then catches up with etcdctl's change.
                Some(theirs) if theirs[at].text.ends_with("not supported as output format") => {
                    self.run(ours, Some(&live), "simple", &line);
                    self.run(ours, Some(&dead.url()), format, &line)
                }
                Some(_) => self.run(ours, Some(&live), format, &line),
            };
            self.note_random_ids(compare);
            let text = self.normalize(&output, format, compare, theirs.is_some());
            outcomes.push(Outcome {
                code: output.status.code(),
                text,
            });
        }
        outcomes
    }

    fn reset(&mut self) {
        for at in 0..self.cluster.len() {
            self.cluster.kill(at);
            fs::remove_dir_all(&self.cluster.member(at).data_dir).ok();
        }
        self.cluster.member_mut(0).spawn();
        wait_for("etcd", || matches!(self.cluster.http(0, "/health"), Ok((200, _))));
        self.await_storage_version();
        self.post("lease/grant", &format!(r#"{{"ID":"{LEASE}","TTL":3600}}"#));
    }

    /// Waits for etcd to update the versions that it reports, which it does in the background.
    fn await_storage_version(&self) {
        wait_for("etcd's storage version", || {
            self.post("maintenance/status", "{}")["storageVersion"] == "3.7.0"
        });
    }

    /// Creates the state that `command` needs.
    fn prepare(&mut self, command: &str) {
        match command {
            "alarm list" => drop(self.post(
                "maintenance/alarm",
                r#"{"action":"ACTIVATE","memberID":"255","alarm":"NOSPACE"}"#,
            )),
            "member promote" => {
                let url = &self.cluster.member(1).peer_url;
                self.post(
                    "cluster/member/add",
                    &format!(r#"{{"peerURLs":["{url}"],"isLearner":true}}"#),
                );
                self.cluster.member_mut(1).spawn();
                wait_for("the learner", || {
                    let members = self.members();
                    members.iter().all(|member| member["name"].is_string())
                });
            }
            _ => {}
        }
    }

    fn expand(&self, arguments: &str) -> String {
        let id = |is_first: bool| {
            let mut members = self.members().into_iter();
            let member = members.find(|member| (member["name"] == "m0") == is_first);
            format!("{:x}", id_of(&member.unwrap()))
        };
        let word = |word: &str| match word {
            "LEASE" => format!("{LEASE:x}"),
            "SELF" => id(true),
            "NEW" => id(false),
            "SELF_URL" => self.cluster.member(0).peer_url.clone(),
            "NEW_URL" => self.unused_peer.url(),
            other => other.to_owned(),
        };
        arguments.split(' ').map(word).collect::<Vec<_>>().join(" ")
    }

    fn run(&mut self, program: &Path, endpoint: Option<&String>, format: &str, line: &str) -> Output {
        let mut command = Command::new("timeout");
        command.args(["--foreground", "--kill-after=60", "120"]).arg(program);
        if let Some(endpoint) = endpoint {
            command.args(["--endpoints", endpoint, "--command-timeout=60s", "--dial-timeout=60s"]);
        }
        command.args(format!("-w {format} {line}").split_whitespace());
        command.current_dir(self.cluster.directory());
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut output = self.run_once(&mut command, line);
        // etcd promotes a learner only once the leader has seen it catch up.
        wait_for("the learner to catch up", || {
            let is_lagging = String::from_utf8_lossy(&output.stderr).contains("in sync with leader");
            if is_lagging {
                output = self.run_once(&mut command, line);
            }
            !is_lagging
        });
        output
    }

    /// Runs a command to its end. `lock` and `elect` are interrupted once they have printed their key.
    fn run_once(&mut self, command: &mut Command, line: &str) -> Output {
        let mut child = command.spawn().unwrap();
        let name = line.split(' ').next().unwrap();
        let input = if name == "txn" {
            "\nput b 2\nget a\ndel none\n\n\n"
        } else {
            "new\n"
        };
        // The program may exit without reading its input.
        child.stdin.take().unwrap().write_all(input.as_bytes()).ok();
        let mut first = Vec::new();
        if ["lock", "elect"].contains(&name) {
            child.stdout.as_mut().unwrap().take(1).read_to_end(&mut first).unwrap();
        }
        if !first.is_empty() {
            // The range from "held" to "hele".
            let held = self.post("kv/range", r#"{"key":"aGVsZA==","range_end":"aGVsZQ=="}"#);
            for kv in held["kvs"].as_array().unwrap() {
                self.random_keys.push(kv["key"].as_str().unwrap().to_owned());
                self.random_ids.insert(kv["lease"].as_str().unwrap().parse().unwrap());
            }
            kill_process(Pid::from_child(&child), Signal::INT).unwrap();
        }
        let mut output = child.wait_with_output().unwrap();
        output.stdout.splice(..0, first);
        output
    }

    fn note_random_ids(&mut self, compare: Compare) {
        let ids: Vec<_> = match compare {
            RandomId(_) => self
                .members()
                .iter()
                .filter(|member| member["name"] != "m0")
                .map(id_of)
                .collect(),
            Lease => {
                let leases = self.post("lease/leases", "{}");
                let ids = leases["leases"].as_array().into_iter().flatten().map(id_of);
                ids.filter(|id| *id != LEASE as u64).collect()
            }
            _ => Vec::new(),
        };
        self.random_ids.extend(ids);
    }

    fn normalize(&self, output: &Output, format: &str, compare: Compare, is_ours: bool) -> String {
        if output.status.code() == UNSUPPORTED {
            return String::from_utf8_lossy(&output.stderr).trim().to_owned();
        }
        let stdout = &output.stdout[..];
        if let Downgrading = compare {
            return stdout.escape_ascii().to_string().replace("3.6", "3.7");
        }
        if format.starts_with("protobuf") {
            match compare {
                // The header is the first field: a tag, a length and the content.
                Lease if is_ours => return format!("{:?}", stdout.get(2..).map(|rest| &rest[..stdout[1].into()])),
                Lease => return format!("{:?}", Some(stdout)),
                RandomId(decode) => return sorted_words(&self.mask_ids(decode(stdout))),
                WithoutHeader => return format!("{:?}", AlarmResponse::decode(stdout).unwrap().alarms),
                Exact if str::from_utf8(stdout).is_err() => return stdout.escape_ascii().to_string(),
                Exact | Numbers | Downgrading => {}
            }
        }
        let text = without_known_differences(str::from_utf8(stdout).unwrap());
        match compare {
            Exact | Downgrading => text,
            Numbers | Lease => mask_short_numbers(&self.mask_ids(text)),
            RandomId(_) => sorted_words(&self.mask_ids(text)),
            WithoutHeader => match (text.find(r#""alarms""#), text.split_once("\"RaftTerm\"")) {
                (Some(at), _) => text[at..].to_owned(),
                (_, Some((_, rest))) => rest.split_once('\n').unwrap().1.to_owned(),
                _ => text,
            },
        }
    }

    fn mask_ids(&self, mut text: String) -> String {
        for key in &self.random_keys {
            text = text.replace(key, "KEY");
        }
        for id in &self.random_ids {
            let hex = format!("{id:x}");
            let escaped: String = hex.bytes().map(|byte| format!("\\x{byte:02x}")).collect();
            text = text
                .replace(&id.to_string(), "DECIMAL_ID")
                .replace(&escaped, "ESCAPED_ID");
            text = text.replace(&format!("{id:016x}"), "HEX_ID").replace(&hex, "HEX_ID");
        }
        text
    }

    fn members(&self) -> Vec<Value> {
        self.post("cluster/member/list", "{}")["members"]
            .as_array()
            .unwrap()
            .clone()
    }

    fn post(&self, path: &str, body: &str) -> Value {
        let response = ask(self.cluster.client_url(0), "POST", &format!("/v3/{path}"), "", body, 1);
        assert_eq!(response.status, 200, "{path}: {:?}", response.lines);
        serde_json::from_str(&response.lines[0]).unwrap()
    }
}

fn id_of(object: &Value) -> u64 {
    object["ID"].as_str().unwrap().parse().unwrap()
}

fn decode<M: Message + Default + Debug>(bytes: &[u8]) -> String {
    format!("{:?}", M::decode(bytes).unwrap())
}

/// Removes the differences that docs/reference/dipperctl.md lists, and the padding of table cells.
fn without_known_differences(text: &str) -> String {
    let text = text.replace("etcdctl version", "dipperctl version");
    let text = text.replace(r#","CancelReason":"""#, "").replace('│', "|");
    let line = |line: &str| match line.chars().next() {
        Some('+' | '┌' | '├' | '└') => "+\n".to_owned(),
        Some('|') => line.split('|').map(str::trim).collect::<Vec<_>>().join("|") + "\n",
        _ if line.starts_with("memberID:") => line.split_whitespace().collect::<Vec<_>>().join(" ") + "\n",
        _ => line.to_owned(),
    };
    text.split_inclusive('\n').map(line).collect()
}

/// Replaces each number that is shorter than an ID, together with its unit, by `N`.
fn mask_short_numbers(text: &str) -> String {
    let is_separator = |char: char| !char.is_alphanumeric() && char != '.';
    let mask = |piece: &str| {
        let word = piece.trim_end_matches(is_separator);
        if word.len() < 14 && word.starts_with(|char: char| char.is_ascii_digit()) {
            format!("N{}", &piece[word.len()..])
        } else {
            piece.to_owned()
        }
    };
    text.split_inclusive(is_separator).map(mask).collect()
}

fn sorted_words(text: &str) -> String {
    let words = text.split([' ', '\n', ',', '[', ']', '{', '}', '"']);
    let mut words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
    words.sort_unstable();
    words.join(" ")
}
