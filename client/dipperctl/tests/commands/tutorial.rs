//! Runs every command of docs/start/tutorial.md as written, in three shells, and checks the output that the page shows.
//!
//! The ports, the leader and its process ID are substituted, as the page tells its reader to do. `make run` runs only
//! its last step, with the binaries under test.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::Write as _,
    os::unix::{fs::symlink, process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, getpgid, kill_process_group};
use testkit::{http_get, manual, ports::Port, programs};

use super::members::wait_for;

const MAKEFILE: &str = include_str!("../../../../Makefile");
const CLUSTER_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/cluster");

/// The client addresses on the page.
const ADDRESSES: [&str; 3] = ["127.0.0.1:2379", "127.0.0.1:22379", "127.0.0.1:32379"];
/// The line that a terminal prints after each command, followed by the exit code.
const PROMPT: &str = "exit code: ";

#[test]
fn tutorial_works_as_written() {
    let mut tutorial = Tutorial::new();
    tutorial.start_cluster();
    tutorial.watch();
    tutorial.kill_leader();
    tutorial.undo();
    tutorial.restore();
    assert!(tutorial.steps.is_empty(), "not run: {:?}", tutorial.steps);
}

/// A command on the page and the output shown for it. A block of plain text has no command.
#[derive(Debug)]
struct Step {
    command: String,
    output: String,
}

/// Returns the steps in the page's code blocks.
fn steps(page: &str) -> VecDeque<Step> {
    let step = |command: &str, output: &str| Step {
        command: command.to_owned(),
        output: output.to_owned(),
    };
    let mut steps = VecDeque::new();
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n').unwrap() {
            ("sh", script) => steps.push_back(step(script, "")),
            ("text", output) => steps.push_back(step("", output)),
            ("console", session) => {
                for text in session.strip_prefix("$ ").unwrap().split("\n$ ") {
                    let (command, output) = text.split_once('\n').unwrap_or((text, ""));
                    steps.push_back(step(command, output));
                }
            }
            (language, _) => panic!("unknown kind of code block: {language:?}"),
        }
    }
    steps
}

struct Tutorial {
    steps: VecDeque<Step>,
    // The terminals come before the directory, so that their processes are killed before it is removed.
    cluster: Terminal,
    shell: Terminal,
    watch: Terminal,
    /// The members' client addresses.
    addresses: [String; 3],
    /// The events that the page has shown so far.
    events: String,
    _ports: [Port; 6],
    _directory: tempfile::TempDir,
}

impl Tutorial {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let home = directory.path();
        let target = home.join(".cache/dipper-target");
        fs::create_dir_all(&target).unwrap();
        symlink(programs::dipper().parent().unwrap(), target.join("debug")).unwrap();
        let ports: [Port; 6] = std::array::from_fn(|_| Port::reserve());
        let addresses = [0, 2, 4].map(|at| ports[at].address());
        let mut page = manual::read("start/tutorial.md");
        // The kernel's ports could contain the page's, so the addresses are replaced in two passes.
        for (at, address) in ADDRESSES.iter().enumerate() {
            page = page.replace(address, &format!("<{at}>"));
        }
        for (at, address) in addresses.iter().enumerate() {
            page = page.replace(&format!("<{at}>"), address);
        }
        let [mut cluster, shell, watch] = ["1", "2", "3"].map(|name| Terminal::open(home, name));
        assert!(
            MAKEFILE.contains("\t@scripts/cluster $(DEV)/dipper\n"),
            "`make run` has changed"
        );
        let numbers = ports.each_ref().map(|port| port.number().to_string()).join(" ");
        cluster.run(&format!(
            "export PORTS='{numbers}' ETCD_ELECTION_TIMEOUT=5000
            make() {{ [ \"$*\" = run ] && '{CLUSTER_SCRIPT}' ~/.cache/dipper-target/debug/dipper; }}"
        ));
        Self {
            steps: steps(&page),
            cluster,
            shell,
            watch,
            addresses,
            events: String::new(),
            _ports: ports,
            _directory: directory,
        }
    }

    fn start_cluster(&mut self) {
        let start = self.next("make run");
        let banner = self.make_run(&start.command);
        let shown = start.output.strip_suffix("...\n").unwrap();
        assert!(banner.starts_with(shown), "{banner}");
        let export = self.next("export").command;
        let printed = export.replace('~', self.shell.run("echo ~").trim_end());
        assert!(banner.contains(&printed), "{banner}");
        self.shell.run(&export);
        self.watch.run(&export);
        // The first snapshot is archived in less time than a reader needs for the next command.
        self.await_archived("1 to 1");
        self.check("put");
        self.check("get");
    }

    fn watch(&mut self) {
        let watch = self.next("watch");
        self.watch.start(&watch.command);
        let has_watch = |address: &String| {
            let (_, metrics) = http_get(address, "/metrics").unwrap();
            metrics.contains("\netcd_debugging_mvcc_watcher_total 1\n")
        };
        wait_for("the watch to start", || self.addresses.iter().any(has_watch));
        self.check("put");
        self.check("put");
        self.check_events();
    }

    fn kill_leader(&mut self) {
        // A new leader would repeat a snapshot that no change object refers to yet. A reader is slower than that.
        self.await_archived("1 to 4");
        let (shown, old) = self.check_status();
        let lookup = self.next("pgrep");
        assert!(
            lookup.command.contains(&shown.address),
            "{lookup:?} does not name the leader"
        );
        let pid = self.shell.run(&lookup.command.replace(&shown.address, &old.address));
        let group = getpgid(Pid::from_raw(pid.trim().parse().unwrap())).unwrap();
        assert_eq!(group, self.cluster.group(), "process {pid} is not one of the members");
        let kill = self.next(&format!("kill -9 {};", lookup.output.trim()));
        let output = self.shell.run(&kill.command.replace(lookup.output.trim(), pid.trim()));
        assert_shown(&kill, &output);
        self.check_events();

        wait_for("the killed member to rejoin", || {
            matches!(http_get(&old.address, "/health"), Ok((200, _)))
        });
        let (shown_next, new) = self.check_status();
        for (old, new) in [(shown, shown_next), (old, new)] {
            assert!(new.address != old.address && new.term > old.term, "{old:?}, {new:?}");
        }
        assert_eq!(http_get(&self.addresses[0], "/console/").unwrap().0, 200);
    }

    fn undo(&mut self) {
        self.check("del");
        self.check("history");
        self.check("undo");
        let restored = "PUT\n/app/color\nred\nPUT\n/app/size\nlarge\n";
        wait_for("the restored keys", || self.watch.output().ends_with(restored));
        self.watch.interrupt();
    }

    fn restore(&mut self) {
        // The page records the time in whole seconds, and tells the reader to let one pass.
        std::thread::sleep(Duration::from_secs(1));
        self.check("date");
        self.check("put");
        self.await_archived("1 to 9");
        self.check("snapshot list");
        let restore = self.next("restore");
        let output = self.shell.run(&restore.command);
        for shown in restore.output.split("...") {
            assert!(output.contains(shown.trim()), "{shown} is not in {output}");
        }
        self.check("get");
        self.cluster.interrupt();
        let logs = self.shell.run("cat run/m[123].log");
        assert!(!logs.contains("second stop signal"), "{logs}");
    }

    /// Takes the next step, whose command must contain `expected`.
    #[track_caller]
    fn next(&mut self, expected: &str) -> Step {
        let step = self.steps.pop_front().expect("the page has another step");
        let is_expected = step.command.contains(expected) && step.command.is_empty() == expected.is_empty();
        assert!(is_expected, "expected {expected:?}, but the page has {step:?}");
        step
    }

    /// Runs the next step in terminal 2, and compares its output with the page.
    #[track_caller]
    fn check(&mut self, expected: &str) {
        let step = self.next(expected);
        assert_shown(&step, &self.shell.run(&step.command));
    }

    /// Checks that the watch has printed exactly the events on the page, up to and including the next step.
    fn check_events(&mut self) {
        let shown = self.next("").output;
        self.events += &shown;
        wait_for("the events", || self.watch.output().len() >= self.events.len());
        assert_eq!(self.watch.output(), self.events);
    }

    /// Checks the next step's status table. Returns the leader on the page and the actual leader.
    fn check_status(&mut self) -> (Leader, Leader) {
        let step = self.next("endpoint status");
        let output = self.shell.run(&step.command);
        let [(shown_rest, shown), (rest, actual)] = [&step.output, &output].map(|table| split_status(table));
        assert_eq!(rest, shown_rest);
        (shown, actual)
    }

    /// Starts the cluster in terminal 1, and returns the banner.
    fn make_run(&mut self, command: &str) -> String {
        self.cluster.start(command);
        wait_for("the cluster", || {
            let output = self.cluster.output();
            assert!(!output.contains(PROMPT), "{output}");
            output.contains("Ctrl-C")
        });
        self.cluster.output()
    }

    fn await_archived(&mut self, revisions: &str) {
        let list = "dipperctl snapshot list --from run/archive -w table || true";
        wait_for(revisions, || self.shell.run(list).contains(&format!(" {revisions} ")));
    }
}

#[derive(Debug)]
struct Leader {
    address: String,
    term: u64,
}

/// Splits a status table into the cells that are the same in every run, and the only leader.
fn split_status(table: &str) -> (Vec<&str>, Leader) {
    let mut rows = table
        .lines()
        .map(|row| row.split('|').map(str::trim).collect::<Vec<_>>());
    let (mut fixed, mut leaders) = (rows.next().unwrap(), Vec::new());
    for row in rows {
        let [address, is_leader, term] = row[..] else {
            panic!("unexpected row in {table}")
        };
        fixed.push(address);
        if is_leader.parse().unwrap() {
            let (address, term) = (address.to_owned(), term.parse().unwrap());
            leaders.push(Leader { address, term });
        }
    }
    assert_eq!(leaders.len(), 1, "{table}");
    (fixed, leaders.remove(0))
}

#[track_caller]
fn assert_shown(step: &Step, output: &str) {
    assert_eq!(masked(output), masked(&step.output), "{}\n{output}", step.command);
}

/// Returns the words of each line, with placeholders for those that differ between runs.
fn masked(output: &str) -> Vec<Vec<&str>> {
    let mask = |line| {
        let mut previous = "";
        let words = str::split_whitespace(line).map(|word| match std::mem::replace(&mut previous, word) {
            "from" if word.starts_with("127.0.0.1:") => "CLIENT",
            "--resume" if word.contains("/dipperctl-undo-") => "PLAN",
            _ if word.ends_with('Z') && word.parse::<jiff::Timestamp>().is_ok() => "TIME",
            _ if word.len() > 10 && u64::from_str_radix(word, 16).is_ok() => "ID",
            _ if word.starts_with("+--") => "BORDER",
            _ => word,
        });
        words.collect()
    };
    output.lines().map(mask).collect()
}

/// A shell in its own process group. Dropping it kills the group.
struct Terminal {
    bash: Child,
    /// The file that receives stdout and stderr.
    screen: PathBuf,
    /// Length of the screen when the last command started.
    start: usize,
}

impl Terminal {
    fn open(home: &Path, name: &str) -> Self {
        let screen = home.join(format!("terminal-{name}"));
        let file = File::create(&screen).unwrap();
        // A test run that starts in the background ignores SIGINT.
        let bash = Command::new("env")
            .args(["--default-signal=INT", "bash"])
            .current_dir(home)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap())
            .env("HOME", home)
            .env("TMPDIR", home)
            .env("ETCDCTL_COMMAND_TIMEOUT", "60s")
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .spawn()
            .unwrap();
        let mut terminal = Self { bash, screen, start: 0 };
        terminal.run("set -o pipefail; trap : INT");
        terminal
    }

    /// Runs `command`, asserts that it succeeds, and returns its output.
    #[track_caller]
    fn run(&mut self, command: &str) -> String {
        self.start(command);
        let (output, code) = self.finish();
        assert_eq!(code, "0", "{command}\n{output}");
        output
    }

    fn start(&mut self, command: &str) {
        self.start += self.output().len();
        let line = format!("{{ {command}\n}} </dev/null; echo \"{PROMPT}$?\"\n");
        self.bash.stdin.as_mut().unwrap().write_all(line.as_bytes()).unwrap();
    }

    /// Waits for the last command, and returns its output and exit code.
    fn finish(&self) -> (String, String) {
        wait_for("the command to exit", || self.output().contains(PROMPT));
        let screen = self.output();
        let (output, code) = screen.split_once(PROMPT).unwrap();
        (output.to_owned(), code.trim().to_owned())
    }

    /// Stands in for Ctrl-C.
    fn interrupt(&self) {
        kill_process_group(self.group(), Signal::INT).unwrap();
        self.finish();
    }

    /// Returns the output since the last command started.
    fn output(&self) -> String {
        fs::read_to_string(&self.screen).unwrap().split_off(self.start)
    }

    fn group(&self) -> Pid {
        Pid::from_child(&self.bash)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!(
                "--- {}:\n{}",
                self.screen.display(),
                fs::read_to_string(&self.screen).unwrap_or_default()
            );
        }
        let _ = kill_process_group(self.group(), Signal::KILL);
        drop(self.bash.wait());
    }
}
