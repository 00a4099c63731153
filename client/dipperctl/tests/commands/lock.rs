//! Tests `dipperctl lock` and `dipperctl elect`, including mutual exclusion between dipperctl and etcdctl.

use std::{
    io::{BufRead, BufReader, Read},
    process::{ChildStdout, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use testkit::{Kind, ports::Port, process::KillOnDrop};

use super::members::{DIPPERCTL, run, start};

/// A child process that runs until it is interrupted.
struct Running {
    child: KillOnDrop,
    stdout: BufReader<ChildStdout>,
}

impl Running {
    fn start(program: &str, endpoint: &str, args: &[&str]) -> Self {
        let mut child = Command::new(program)
            .env("ETCDCTL_API", "3")
            .env("ETCDCTL_ENDPOINTS", endpoint)
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let child = KillOnDrop(child);
        Self { child, stdout }
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.stdout.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    /// Sends SIGINT, and returns the exit code and standard error.
    fn interrupt(mut self) -> (Option<i32>, String) {
        kill_process(Pid::from_child(&self.child), Signal::INT).unwrap();
        self.end()
    }

    fn end(&mut self) -> (Option<i32>, String) {
        let mut stderr = String::new();
        self.child.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
        (self.child.wait().unwrap().code(), stderr)
    }
}

/// Waits until the queue `name` has `length` keys.
fn await_queue(endpoint: &str, name: &str, length: usize) {
    for _ in 0..1000 {
        let found = run(
            DIPPERCTL,
            endpoint,
            &["get", "--prefix", &format!("{name}/"), "--keys-only"],
            "",
        );
        if String::from_utf8(found.stdout)
            .unwrap()
            .matches(&format!("{name}/"))
            .count()
            == length
        {
            return;
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    panic!("{name} never had a queue of {length}");
}

#[test]
#[ignore = "make test-compat: needs etcd and etcdctl"]
fn dipperctl_and_etcdctl_locks_exclude_each_other() {
    let cluster = start(&Kind::etcd(), 1);
    let endpoint = cluster.address(0).to_owned();
    let command = ["lock", "l", "--", "sh", "-c", "env | grep ^ETCD_LOCK | sort; exit 7"];
    for (holder, waiter) in [("etcdctl", DIPPERCTL), (DIPPERCTL, "etcdctl"), (DIPPERCTL, DIPPERCTL)] {
        let mut held = Running::start(holder, &endpoint, &["lock", "l"]);
        assert!(held.line().starts_with("l/"));
        let mut waits = Running::start(waiter, &endpoint, &command);
        await_queue(&endpoint, "l", 2);
        let gives_up = Running::start(DIPPERCTL, &endpoint, &["lock", "l"]);
        await_queue(&endpoint, "l", 3);
        assert_eq!(gives_up.interrupt(), (Some(1), "Error: context canceled\n".to_owned()));
        await_queue(&endpoint, "l", 2);
        assert!(waits.child.try_wait().unwrap().is_none(), "the lock is taken");
        assert_eq!(held.interrupt().0, Some(0));
        let lines = [waits.line(), waits.line()];
        assert!(lines[0].starts_with("ETCD_LOCK_KEY=l/"), "{lines:?}");
        assert!(lines[1].starts_with("ETCD_LOCK_REV="), "{lines:?}");
        let (code, stderr) = waits.end();
        // etcdctl 3.4 does not pass on the exit code of a failed command.
        assert!(code == Some(7) || waiter == "etcdctl", "{code:?} {stderr}");
        await_queue(&endpoint, "l", 0);
    }
}

#[test]
fn elect_prints_leader_and_lost_session_is_reported() {
    check_election_and_lost_session(&Kind::Dipper);
}

#[test]
#[ignore = "make test-compat: needs etcd"]
fn elect_prints_leader_and_lost_session_is_reported_on_etcd() {
    check_election_and_lost_session(&Kind::etcd());
}

fn check_election_and_lost_session(kind: &Kind) {
    let cluster = start(kind, 1);
    let endpoint = cluster.address(0).to_owned();
    let mut listens = Running::start(DIPPERCTL, &endpoint, &["elect", "-l", "e"]);
    let mut leads = Running::start(DIPPERCTL, &endpoint, &["elect", "e", "first"]);
    let shown = [leads.line(), leads.line()];
    assert_eq!(shown[1], "first");
    assert_eq!([listens.line(), listens.line()], shown);
    let mut next = Running::start(DIPPERCTL, &endpoint, &["elect", "e", "second"]);
    await_queue(&endpoint, "e", 2);
    assert_eq!(leads.interrupt(), (Some(0), String::new()));
    let shown = [next.line(), next.line()];
    assert_eq!(shown[1], "second");
    assert_eq!([listens.line(), listens.line()], shown);
    assert_eq!(listens.interrupt(), (Some(0), String::new()));

    let mut held = Running::start(DIPPERCTL, &endpoint, &["lock", "l", "--ttl", "1"]);
    let lease = held.line().trim_start_matches("l/").to_owned();
    assert!(
        run(DIPPERCTL, &endpoint, &["lease", "revoke", &lease], "")
            .status
            .success()
    );
    assert_eq!(held.end(), (Some(1), "Error: session expired\n".to_owned()));
}

/// Each command would print `finished` and close its standard output only after a minute.
#[test]
fn command_is_terminated_when_its_lock_is_lost() {
    let cluster = start(&Kind::Dipper, 1);
    let endpoint = cluster.address(0).to_owned();
    let hold = |name, script| {
        Running::start(
            DIPPERCTL,
            &endpoint,
            &["lock", name, "--ttl=2", "--", "sh", "-c", script],
        )
    };

    let mut nested = hold(
        "a",
        "sh -c 'echo $ETCD_LOCK_KEY; sleep 60; echo finished'; echo finished",
    );
    let lease = nested.line().trim_start_matches("a/").to_owned();
    assert!(
        run(DIPPERCTL, &endpoint, &["lease", "revoke", &lease], "")
            .status
            .success()
    );
    assert_eq!(nested.line(), "");
    let (code, stderr) = nested.end();
    assert_eq!(code, Some(1));
    assert!(stderr.contains("session expired: terminating"), "{stderr}");

    let mut orphaned = hold(
        "b",
        "echo started; for i in $(seq 600); do sleep 0.1; done; echo finished",
    );
    assert_eq!(orphaned.line(), "started");
    orphaned.child.kill().unwrap();
    assert_eq!(orphaned.line(), "");
}

#[test]
fn invalid_arguments_are_rejected_like_etcdctl() {
    let dead = Port::reserve();
    for (args, refusal) in [
        (
            &["lock"][..],
            "lock takes a lock name argument and an optional command to execute",
        ),
        (
            &["elect"],
            "elect takes one election name argument and an optional proposal argument",
        ),
        (
            &["elect", "a", "b", "c"],
            "elect takes one election name argument and an optional proposal argument",
        ),
        (&["elect", "a"], "no proposal argument but -l not set"),
        (&["elect", "-l", "a", "b"], "proposal given but -l is set"),
    ] {
        let refused = run(DIPPERCTL, &dead.address(), args, "");
        assert_eq!(refused.status.code(), Some(128), "{args:?}");
        assert_eq!(String::from_utf8_lossy(&refused.stderr), format!("Error: {refusal}\n"));
    }
}
