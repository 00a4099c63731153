//! Runs `transcript/script.txt` with Debian's etcdctl against a real etcd and against Dipper. After cluster-specific
//! values are masked, the outputs must be identical.
//!
//! No expected output is stored, so a new case takes only one line in the script.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Read, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::mpsc,
    time::{Duration, Instant},
};

use proto::etcdserverpb::Member;
use testkit::{Cluster, Kind, process::KillOnDrop, programs};

const SCRIPT: &str = include_str!("transcript/script.txt");
/// Time after which a command is killed. The output that it has printed by then is still compared.
const COMMAND_WITHIN: Duration = Duration::from_secs(10);
/// Strings in etcdctl's output that precede a cluster-specific value. The value after each of them is masked.
const MASKED_AFTER: &[&str] = &[
    "\"raft_term\":",
    "\"raftTerm\":",
    "\"raftIndex\":",
    "\"raftAppliedIndex\":",
    "\"dbSize\":",
    "\"dbSizeInUse\":",
    "\"version\":\"",
    "\"hash\":",
    "\"RaftTerm\" : ",
    "\"RaftIndex\" : ",
    "\"RaftAppliedIndex\" : ",
    "\"DBSize\" : ",
    "\"DBSizeInUse\" : ",
    "\"Version\" : \"3",
    "\"Hash\" : ",
    "took = ",
    "\"took\":\"",
    "remaining(",
    "\"ttl\":",
    "\"TTL\" : ",
];

#[test]
#[ignore = "make test-compat: needs Debian's etcd and etcdctl"]
fn etcdctl_output_is_the_same_for_dipper_and_etcd() {
    let (etcd, etcdctl) = (programs::etcd(), programs::etcdctl());
    assert_same(&etcdctl, Kind::Etcd { binary: etcd }, Kind::Dipper);
}

/// Compares two etcd clusters, to check that the masks cover everything that differs between any two clusters.
#[test]
#[ignore = "make test-compat: needs Debian's etcd and etcdctl"]
fn etcdctl_output_is_the_same_for_two_etcd_clusters_after_normalization() {
    let (etcd, etcdctl) = (programs::etcd(), programs::etcdctl());
    assert_same(
        &etcdctl,
        Kind::Etcd { binary: etcd.clone() },
        Kind::Etcd { binary: etcd },
    );
}

fn assert_same(etcdctl: &Path, theirs: Kind, ours: Kind) {
    let (theirs, ours) = std::thread::scope(|scope| {
        let theirs = scope.spawn(|| ScriptRunner::new(etcdctl, theirs).transcript());
        let ours = ScriptRunner::new(etcdctl, ours).transcript();
        (theirs.join().expect("its panic is printed above"), ours)
    });
    assert_eq!(theirs.len(), ours.len());
    let different: Vec<String> = theirs
        .iter()
        .zip(&ours)
        .filter(|((_, a), (_, b))| a != b)
        .map(|((line, a), (_, b))| format!("$ etcdctl {line}\n--- etcd:\n{a}\n--- dipper:\n{b}"))
        .collect();
    println!(
        "{} commands, {} lines of output",
        theirs.len(),
        theirs.iter().map(|(_, a)| a.lines().count()).sum::<usize>()
    );
    if std::env::var_os("DIPPER_TRANSCRIPT").is_some() {
        for (line, output) in &theirs {
            println!("$ etcdctl {line}\n{output}");
        }
    }
    assert!(
        different.is_empty(),
        "{} commands differ:\n\n{}",
        different.len(),
        different.join("\n\n")
    );
}

/// Runs the script on one cluster, replacing its IDs and addresses with stable names.
struct ScriptRunner {
    etcdctl: PathBuf,
    cluster: Cluster,
    /// Values of the script's `{placeholders}`.
    words: BTreeMap<String, String>,
    /// Replacements to apply to the output, as `(text, stable name)`, with the longest text first.
    names: Vec<(String, String)>,
    /// Commands that were started and not yet finished.
    running: BTreeMap<String, Running>,
}

/// A running etcdctl process.
struct Running {
    child: KillOnDrop,
    lines: mpsc::Receiver<String>,
}

impl ScriptRunner {
    fn new(etcdctl: &Path, kind: Kind) -> ScriptRunner {
        let cluster = Cluster::start(kind, 3, &[]);
        make_first_member_leader(&cluster);
        let rpc = cluster.rpc(0);
        let list = rpc.member_list().expect("the member list");
        let cluster_id = list.header.expect("a header").cluster_id;
        let mut runner = ScriptRunner {
            etcdctl: etcdctl.to_owned(),
            cluster,
            words: BTreeMap::new(),
            names: vec![
                (format!("{cluster_id:x}"), "<cluster>".into()),
                (cluster_id.to_string(), "<cluster>".into()),
            ],
            running: BTreeMap::new(),
        };
        list.members.iter().for_each(|member| runner.learn_member(member));
        runner
    }

    fn learn_member(&mut self, member: &Member) {
        let number = member.name.trim_start_matches('m').to_owned();
        self.words
            .insert(format!("{{member{number}}}"), format!("{:x}", member.id));
        self.name(&format!("{:x}", member.id), &format!("<member{number}>"));
        self.name(&member.id.to_string(), &format!("<member{number}>"));
        for (url, what) in [(&member.client_ur_ls[0], "client"), (&member.peer_ur_ls[0], "peer")] {
            self.words.insert(format!("{{{what}{number}}}"), url.clone());
            self.name(url.trim_start_matches("http://"), &format!("<{what}{number}>"));
        }
    }

    /// Registers `name` as the replacement for `text` in the output. Longer texts are replaced first, because one text
    /// may contain another.
    fn name(&mut self, text: &str, name: &str) {
        self.names.push((text.to_owned(), name.to_owned()));
        self.names.sort_by_key(|(text, _)| std::cmp::Reverse(text.len()));
    }

    fn transcript(mut self) -> Vec<(String, String)> {
        let mut transcript = Vec::new();
        for line in SCRIPT
            .lines()
            .filter(|line| !line.trim().is_empty() && !line.starts_with('#'))
        {
            let started = Instant::now();
            transcript.push((line.to_owned(), self.run(line)));
            if started.elapsed() > Duration::from_secs(3) {
                println!("slow: {line} took {:?}", started.elapsed());
            }
        }
        transcript
    }

    /// Runs one line of the script and returns its masked output and exit code.
    fn run(&mut self, line: &str) -> String {
        let mut command = self
            .words
            .iter()
            .fold(line.to_owned(), |line, (word, text)| line.replace(word, text));
        if command.contains("{next}") {
            let found = self.cluster.rpc(0).get(b"\0").expect("a linearizable read");
            let next = found.header.expect("a header").revision + 1;
            command = command.replace("{next}", &next.to_string());
        }
        let Some((directive, rest)) = command.strip_prefix('@').and_then(|rest| rest.split_once(' ')) else {
            return self.finished(&command, self.spawn(&command, self.endpoint()), None);
        };
        if directive == "all" || directive == "url" {
            let endpoints = self.cluster.endpoints();
            let endpoints = if directive == "url" {
                endpoints
            } else {
                endpoints.replace("http://", "")
            };
            return self.finished(rest, self.spawn(rest, &endpoints), None);
        }
        let (argument, rest) = rest.split_once(' ').expect("an argument of the directive");
        let number = |text: &str| Some(text.parse::<usize>().expect("a number of lines"));
        if directive == "finish" {
            let running = self.running.remove(argument).expect("a command that was started");
            return self.finished("watch", running, number(rest));
        }
        let running = self.spawn(rest, self.endpoint());
        match directive {
            "lines" => self.finished(rest, running, number(argument)),
            "save" => {
                let (output, code) = running.finish(None);
                self.save(argument, &output);
                format!("{}exit {code}", self.masked(rest, &output))
            }
            "start" => {
                self.running.insert(argument.to_owned(), running);
                String::new()
            }
            other => panic!("unknown directive @{other}"),
        }
    }

    /// Returns the first member's address, without a scheme.
    fn endpoint(&self) -> &str {
        self.cluster.client_url(0).trim_start_matches("http://")
    }

    fn finished(&self, command: &str, running: Running, lines_max: Option<usize>) -> String {
        let (output, code) = running.finish(lines_max);
        format!("{}exit {code}", self.masked(command, &output))
    }

    fn spawn(&self, command: &str, endpoints: &str) -> Running {
        let (arguments, stdin) = command.split_once(" | ").unwrap_or((command, ""));
        let mut etcdctl = Command::new(&self.etcdctl);
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("ETCDCTL_")) {
            etcdctl.env_remove(name);
        }
        let mut child = etcdctl
            .env("ETCDCTL_API", "3")
            .arg(format!("--endpoints={endpoints}"))
            .args(words(arguments))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("etcdctl starts");
        // Ignore write errors: a command that does not read stdin may have closed it.
        let _ = child
            .stdin
            .take()
            .expect("piped")
            .write_all(stdin.replace("\\n", "\n").as_bytes());
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        let (sender, lines) = mpsc::sync_channel(1024);
        // The thread exits at the end of the output, or when the receiver is dropped.
        std::thread::spawn(move || {
            for line in stdout.split(b'\n').map_while(Result::ok) {
                if sender.send(String::from_utf8_lossy(&line).into_owned()).is_err() {
                    return;
                }
            }
        });
        let child = KillOnDrop(child);
        Running { child, lines }
    }

    /// Extracts the lease ID from the output of `lease grant` (plain or JSON), and saves it as the placeholder
    /// `{name}`.
    fn save(&mut self, name: &str, output: &str) {
        let hex = output
            .split_whitespace()
            .nth(1)
            .filter(|_| output.starts_with("lease "));
        let decimal = output
            .split("\"ID\":")
            .nth(1)
            .and_then(|rest| rest.split([',', '}']).next());
        let id = hex
            .and_then(|hex| u64::from_str_radix(hex, 16).ok())
            .or_else(|| decimal.and_then(|decimal| decimal.parse().ok()))
            .unwrap_or_else(|| panic!("no lease id in {output:?}"));
        self.words.insert(format!("{{{name}}}"), format!("{id:x}"));
        for text in [format!("{id:016x}"), format!("{id:x}"), id.to_string()] {
            self.name(&text, &format!("<lease {name}>"));
        }
    }

    fn masked(&self, command: &str, output: &str) -> String {
        let named = self
            .names
            .iter()
            .fold(output.to_owned(), |output, (text, name)| output.replace(text, name));
        let mut lines: Vec<String> = named.lines().map(|line| masked_line(command, line)).collect();
        // These outputs are ordered by ID or by response time, so sort them.
        if ["member list", "endpoint health", "lease list"]
            .iter()
            .any(|listed| command.starts_with(listed))
        {
            lines.sort();
        }
        if command.contains("member list -w json") {
            let members = lines
                .concat()
                .replace("]}]}", "]}\n]}")
                .replace("},{", "}\n{")
                .replace(":[{", ":[\n{");
            lines = members.lines().map(str::to_owned).collect();
            lines.sort();
        }
        lines.join("\n") + "\n"
    }
}

/// Makes the first member the leader, because list order and leader flags in the output depend on it.
fn make_first_member_leader(cluster: &Cluster) {
    let deadline = Instant::now() + Duration::from_secs(20);
    let target = cluster.member_id(0);
    while cluster.await_leader(Duration::from_secs(10)) != 0 {
        assert!(
            Instant::now() < deadline,
            "leadership does not move to the first member"
        );
        let leader = cluster.await_leader(Duration::from_secs(10));
        // This fails if the leader has just changed. The loop retries.
        let _ = cluster.rpc(leader).move_leader(target);
    }
}

impl Running {
    /// Reads until EOF, `lines_max` lines or the timeout. Returns the output and a description of how the command
    /// ended.
    fn finish(mut self, lines_max: Option<usize>) -> (String, String) {
        let deadline = Instant::now() + COMMAND_WITHIN;
        let mut lines = Vec::new();
        while lines_max.is_none_or(|max| lines.len() < max) {
            match self
                .lines
                .recv_timeout(deadline.saturating_duration_since(Instant::now()))
            {
                Ok(line) => lines.push(line),
                Err(_) => break,
            }
        }
        let enough = lines_max.is_some_and(|max| lines.len() >= max);
        let ended = enough || !await_end(&mut self.child, deadline);
        if ended {
            // Kill the command, because a watch never exits on its own. The output to compare has already been read.
            let _ = self.child.kill();
        }
        let status = self.child.wait().expect("our own child");
        let mut errors = String::new();
        self.child
            .stderr
            .take()
            .expect("piped")
            .read_to_string(&mut errors)
            .expect("text on stderr");
        // Skip the client's log lines, which describe retries and timing rather than the response.
        lines.extend(
            errors
                .lines()
                .filter(|line| !line.starts_with("{\"level\":"))
                .map(str::to_owned),
        );
        let code = match (enough, ended) {
            (true, _) => "with more to come".to_owned(),
            (false, true) => format!("not within {COMMAND_WITHIN:?}"),
            (false, false) => format!("{:?}", status.code()),
        };
        (lines.join("\n") + "\n", code)
    }
}

/// Waits for a process that has closed its stdout to exit. Returns false on timeout.
fn await_end(child: &mut Child, deadline: Instant) -> bool {
    while Instant::now() < deadline {
        if child.try_wait().expect("our own child").is_some() {
            return true;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    false
}

fn masked_line(command: &str, line: &str) -> String {
    let mut line = line.to_owned();
    for word in MASKED_AFTER {
        // Grants and keep-alives return the granted TTL, which must match exactly.
        let exact = word.to_lowercase().contains("ttl") && !command.contains("timetolive");
        let version = word.to_lowercase().contains("version") && !command.starts_with("endpoint status");
        if !exact && !version {
            line = mask_after(&line, word);
        }
    }
    if command.starts_with("endpoint status") {
        line = mask_columns(&line, &[2, 3, 6, 7, 8]);
    } else if command.starts_with("endpoint hashkv") {
        line = mask_columns(&line, &[1]);
    } else if line.starts_with("| ") || line.starts_with("+-") {
        line = mask_columns(&line, &[]);
    }
    line
}

/// Replaces the number, duration or version after each `word` with `#`.
fn mask_after(line: &str, word: &str) -> String {
    let mut parts = line.split(word);
    let mut masked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let value = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | 'µ' | '-' | '+');
        masked = format!("{masked}{word}#{}", part.trim_start_matches(value));
    }
    masked
}

/// Masks the given `columns` in a line of comma-separated or table output. Also trims the cells, because their padding
/// depends on the masked values.
fn mask_columns(line: &str, columns: &[usize]) -> String {
    if line.starts_with("+-") {
        return "+-".to_owned();
    }
    let (separator, first) = if line.starts_with("| ") { ("|", 1) } else { (", ", 0) };
    let cells: Vec<&str> = line.split(separator).map(str::trim).collect();
    // Mask only cells that start with a digit, which leaves headings unchanged.
    let digits = |cell: &str| cell.starts_with(|c: char| c.is_ascii_digit());
    let cell = |(i, cell): (usize, &&str)| {
        let hidden = i >= first && columns.contains(&(i - first)) && digits(cell);
        if hidden { "#".to_owned() } else { (*cell).to_owned() }
    };
    cells.iter().enumerate().map(cell).collect::<Vec<_>>().join(separator)
}

/// Splits `command` at spaces. Single quotes group words, and `''` is an empty word.
fn words(command: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quoted = false;
    for c in command.chars() {
        match c {
            '\'' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            ' ' if !quoted => words.extend(word.take()),
            c => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}
