//! Checks that an acknowledged write has been fsynced by two members. strace counts each member's fsyncs while one
//! client puts keys sequentially. A build that skips fsync must fail the same check.

use std::{
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use testkit::{Cluster, Kind, programs};

/// Number of puts. Members also fsync their durable-index file (`MARK`) 10 times per second. With this many puts, those
/// fsyncs alone cannot pass the check.
const PUTS: usize = 400;

#[test]
#[ignore = "make test-faults: needs strace"]
fn quorum_of_members_fsyncs_at_least_once_per_acknowledged_put() {
    let strace = programs::strace();
    let syncs = syncs_of_members(&strace, Kind::Dipper);
    println!("{PUTS} puts by one client, syncs of the members: {syncs:?}");
    if let Err(why) = check(&syncs) {
        panic!("{why}");
    }
}

#[test]
#[ignore = "make test-faults: needs strace, and runs a build with an injected bug"]
fn fsync_count_check_detects_a_build_that_skips_fsync() {
    let strace = programs::strace();
    let syncs = syncs_of_members(&strace, Kind::Mutant("no-sync"));
    println!("{PUTS} puts by one client, syncs of members that do not sync: {syncs:?}");
    let why = check(&syncs).expect_err("a build without syncs passed the check");
    println!("failed as expected: {why}");
}

fn check(syncs: &[usize]) -> Result<(), String> {
    let enough = syncs.iter().filter(|count| **count >= PUTS).count();
    if enough >= 2 {
        return Ok(());
    }
    Err(format!(
        "{enough} of the members synced once for each of {PUTS} acknowledged puts: {syncs:?}"
    ))
}

/// Returns how often each member called fsync or fdatasync during `PUTS` acknowledged puts.
fn syncs_of_members(strace: &Path, kind: Kind) -> Vec<usize> {
    let cluster = Cluster::start(kind, 3, &[]);
    let leader = cluster.await_leader(std::time::Duration::from_secs(10));
    let rpc = cluster.rpc(leader);
    rpc.put(b"before", b"the count begins")
        .expect("a put to a cluster that serves");
    let traces: Vec<Trace> = (0..3)
        .map(|i| {
            Trace::attach(
                strace,
                cluster.pid(i),
                &cluster.directory().join(format!("m{i}.strace")),
            )
        })
        .collect();
    for i in 0..PUTS {
        rpc.put(format!("key-{i}").as_bytes(), b"value")
            .expect("a put to a cluster that serves");
    }
    traces.into_iter().map(Trace::count).collect()
}

/// An strace process attached to one member.
struct Trace {
    child: Child,
    report: PathBuf,
}

impl Trace {
    /// Attaches strace and returns once all of the member's threads are traced.
    fn attach(strace: &Path, pid: u32, report: &Path) -> Trace {
        let mut child = Command::new(strace)
            .args(["-f", "-c", "-e", "trace=fdatasync,fsync", "-p"])
            .arg(pid.to_string())
            .arg("-o")
            .arg(report)
            .stdin(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("strace starts");
        let mut strace_output = BufReader::new(child.stderr.take().expect("its stderr is a pipe"));
        let mut line = String::new();
        while !line.contains("attached") {
            line.clear();
            let length = strace_output.read_line(&mut line).expect("what strace says");
            assert!(
                length > 0,
                "strace ended without attaching to {pid}: may this process trace another one?"
            );
        }
        // strace prints a line for each new thread. Keep draining its stderr, so that a full pipe does not block it.
        std::thread::spawn(move || std::io::copy(&mut strace_output, &mut std::io::sink()));
        Trace {
            child,
            report: report.to_owned(),
        }
    }

    /// Detaches and returns the total number of calls in strace's summary.
    fn count(mut self) -> usize {
        let pid = Pid::from_raw(self.child.id().cast_signed()).expect("a pid is not 0");
        kill_process(pid, Signal::INT).expect("a signal to our own child");
        self.child.wait().expect("strace ends when it is interrupted");
        let report = std::fs::read_to_string(&self.report).expect("the report of strace");
        report.lines().filter_map(calls).sum()
    }
}

/// Parses the call count from a line such as ` 99.12    0.012345          12      1024           fdatasync`.
fn calls(line: &str) -> Option<usize> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let name = words.last()?;
    if !["fsync", "fdatasync"].contains(name) {
        return None;
    }
    words.get(3)?.parse().ok()
}
