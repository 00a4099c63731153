//! Tests the fault injection scripts as their help describes them: each fault must be observable and then undone.
//!
//! These tests start no cluster. The scenarios test how a cluster reacts to faults, and dipperctl's `consistency`
//! tests run `kill-leader.sh`.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    thread,
    time::Duration,
};

const SCRIPTS: [&str; 6] = ["kill-leader", "partition", "pause", "clock", "disk", "rot"];

fn script(name: &str) -> Command {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("scripts/{name}.sh"));
    let mut command = Command::new(path);
    command.stdin(Stdio::null());
    command
}

fn text(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

/// A child process that is killed on drop.
struct Sleeper(Child);

impl Sleeper {
    fn start() -> Self {
        Self(Command::new("sleep").arg("60").spawn().unwrap())
    }

    fn state(&self) -> char {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.0.id())).unwrap();
        stat.rsplit_once(") ").unwrap().1.chars().next().unwrap()
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        // The test may already have killed the process.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn assert_refused(command: &mut Command, reason: &str) {
    let output = command.output().unwrap();
    let text = text(&output);
    assert!(!output.status.success() && text.contains(reason), "{command:?}: {text}");
}

/// Reads the child's output up to a line that starts with `start`, and leaves the pipe open.
fn await_line(child: &mut Child, start: &str) {
    let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().starts_with(start)), "no {start:?}");
}

/// Returns a command that runs `line` in a shell of its own process group, with the script `name` as `$0`. A timeout
/// kills the group, so that a script that stops its caller fails the test.
fn shell(name: &str, line: &str) -> Command {
    let mut command = Command::new("timeout");
    command
        .args(["-s", "KILL", "30", "sh", "-c", line])
        .arg(script(name).get_program());
    command.process_group(0);
    command
}

/// Makes `kill-leader.sh` see a leader whose term never changes.
fn fake_leader(command: &mut Command, directory: &Path) {
    let program = directory.join("etcdctl");
    let status = r#"{"member_id":1,"leader":1,"raftTerm":2}"#;
    let mut create = Command::new("sh");
    // A file that this process had open for writing could be busy in another test's child.
    create.args(["-c", r#"printf '#!/bin/sh\ncat "$0.json"\n' >"$0" && chmod +x "$0""#]);
    assert!(create.arg(&program).status().unwrap().success());
    fs::write(directory.join("etcdctl.json"), status).unwrap();
    command.env("ETCDCTL", program);
}

fn directory(name: &str) -> PathBuf {
    let path = std::env::temp_dir().join(format!("jepsen-scripts-{}-{name}", std::process::id()));
    fs::create_dir_all(&path).unwrap();
    path
}

#[test]
fn scripts_print_help_and_reject_unknown_flags() {
    for name in SCRIPTS {
        let help = script(name).arg("--help").output().unwrap();
        assert!(
            help.status.success() && text(&help).contains("Example"),
            "{name}: {}",
            text(&help)
        );
        assert!(
            !script(name).arg("--nonsense").status().unwrap().success(),
            "{name} accepts an unknown flag"
        );
    }
}

#[test]
fn pause_script_stops_and_resumes_a_process() {
    let sleeper = Sleeper::start();
    let mut pausing = script("pause")
        .args(["--pids", &sleeper.0.id().to_string(), "--seconds", "1"])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let was_stopped = (0..3000).any(|_| {
        thread::sleep(Duration::from_millis(10));
        sleeper.state() == 'T'
    });
    assert!(pausing.wait().unwrap().success());
    assert!(was_stopped, "the process was never stopped");
    assert_ne!(sleeper.state(), 'T', "the process is still stopped");
}

#[test]
fn scripts_signal_neither_themselves_nor_their_callers() {
    let directory = tempfile::tempdir().unwrap();
    for (name, flags) in [("pause", ""), ("kill-leader", "--endpoints unused")] {
        for (line, reason) in [
            (
                format!("exec $0 {flags} --pids $$"),
                "this script or one of its callers",
            ),
            (
                format!("($0 {flags} --pids $$; exit); exit"),
                "this script or one of its callers",
            ),
            (format!("$0 {flags} --pids 0"), "no process ID"),
        ] {
            let mut command = shell(name, &line);
            fake_leader(&mut command, directory.path());
            assert_refused(&mut command, reason);
        }
    }
}

#[test]
fn interrupted_scripts_resume_the_process_that_they_stopped() {
    let directory = tempfile::tempdir().unwrap();
    for (name, flags, report) in [
        ("pause", "--seconds 60", "stopped"),
        ("kill-leader", "--endpoints unused --signal STOP", "SIGSTOP"),
    ] {
        for signal in ["HUP", "INT", "QUIT", "TERM"] {
            let sleeper = Sleeper::start();
            let mut command = Command::new("env");
            command.arg("--default-signal").arg(script(name).get_program());
            command
                .args(flags.split(' '))
                .args(["--pids", &sleeper.0.id().to_string()]);
            fake_leader(&mut command, directory.path());
            let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
            await_line(&mut child, report);
            let kill = format!("kill -{signal} {0}; kill -{signal} {0}", child.id());
            Command::new("sh").args(["-c", &kill]).status().unwrap();
            assert!(!child.wait().unwrap().success());
            assert_ne!(sleeper.state(), 'T', "{name} after SIG{signal}");
        }
    }
}

#[test]
fn scripts_refuse_faults_without_an_effect_and_keep_unrelated_files() {
    let (directory, sleeper) = (tempfile::tempdir().unwrap(), Sleeper::start());
    let path = |name| directory.path().join(name);
    fs::create_dir(path("full")).unwrap();
    for name in ["file", "disk.img", "full/file"] {
        fs::write(path(name), "precious").unwrap();
    }
    for (name, line, reason) in [
        ("pause", "$0 --pids $SLEEPER --seconds 0", "above 0"),
        (
            "pause",
            "kill -STOP $SLEEPER; until grep -q stopped /proc/$SLEEPER/status; do sleep 0.01; done; $0 --pids $SLEEPER",
            "already stopped",
        ),
        (
            "kill-leader",
            "$0 --endpoints unused --command true --times 0",
            "between 1 and",
        ),
        ("rot", "$0 --file file --bits 0", "between 1 and"),
        ("clock", "$0 --file file --env", "would be overwritten"),
        ("disk", "$0 --make disk --size 0", "would be overwritten"),
        ("disk", "$0 --make full --size 0", "not empty"),
        ("disk", "$0 --remove disk", "no disk that this script has mounted"),
    ] {
        let mut command = shell(name, line);
        command
            .current_dir(&directory)
            .env("SLEEPER", sleeper.0.id().to_string());
        assert_refused(&mut command, reason);
    }
    for name in ["file", "disk.img"] {
        assert_eq!(fs::read_to_string(path(name)).unwrap(), "precious");
    }
}

#[test]
fn interrupted_rot_script_leaves_the_file_as_it_was() {
    let directory = tempfile::tempdir().unwrap();
    let (file, original) = (directory.path().join("log"), vec![0; 10_000]);
    fs::write(&file, &original).unwrap();
    let mut command = script("rot");
    command.arg("--file").arg(&file).args(["--bits", "10000"]);
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    await_line(&mut child, "byte");
    // The script's next line of output raises SIGPIPE.
    drop(child.stdout.take());
    assert!(!child.wait().unwrap().success());
    assert!(fs::read(&file).unwrap() == original, "the file is still damaged");
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
}

#[test]
#[ignore = "make test-faults, alone: needs root"]
fn partition_script_spares_the_ssh_connection_of_its_caller() {
    // Runs in a new network namespace. `env -u` removes the variable as sudo does.
    let exchange = r#"
import socket, subprocess, sys
server = socket.create_server(("127.0.0.1", 22))
client = socket.create_connection(("127.0.0.1", 22), 5, ("127.0.0.2", 4000))
session = server.accept()[0]
flags = "--this-host --from 127.0.0.2/31 --both --loss 100 --seconds 20".split()
script = subprocess.Popen(["env", "-u", "SSH_CONNECTION", sys.argv[1], *flags], stdout=subprocess.PIPE)
try:
    assert b"drops" in script.stdout.readline()
    session.send(b"x")
    assert client.recv(1) == b"x"
    other = socket.socket()
    other.bind(("127.0.0.2", 0))
    other.settimeout(0.5)
    assert other.connect_ex(("127.0.0.1", 22)) != 0
finally:
    script.terminate()
    script.wait()
"#;
    let line = r#"unshare --net sh -c 'ip link set lo up && python3 -c "$EXCHANGE" "$0"' "$0""#;
    let mut command = shell("partition", line);
    command.env("SSH_CONNECTION", "127.0.0.2 4000 127.0.0.1 22");
    let output = command.env("EXCHANGE", exchange).output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn rot_script_flips_one_bit_and_restores_the_file() {
    let directory = directory("rot");
    let file = directory.join("log");
    let original: Vec<u8> = (0..=255).cycle().take(10_000).collect();
    fs::write(&file, &original).unwrap();
    let rotten = script("rot").arg("--file").arg(&file).output().unwrap();
    assert!(rotten.status.success(), "{}", text(&rotten));
    let now = fs::read(&file).unwrap();
    let flipped: u32 = original.iter().zip(&now).map(|(a, b)| (a ^ b).count_ones()).sum();
    assert_eq!((now.len(), flipped), (original.len(), 1), "{}", text(&rotten));
    assert!(script("rot").arg("--restore").arg(&file).status().unwrap().success());
    assert_eq!(fs::read(&file).unwrap(), original);

    let open = fs::File::open(&file).unwrap();
    let refused = script("rot").arg("--file").arg(&file).output().unwrap();
    assert!(
        !refused.status.success() && text(&refused).contains("open in a process"),
        "{}",
        text(&refused)
    );
    drop(open);
    fs::remove_dir_all(directory).unwrap();
}

#[test]
#[ignore = "make test-faults, alone: needs root"]
fn partition_script_drops_packets_until_healed() {
    let name = format!("jepsen-scripts-{}", std::process::id());
    let made = Command::new("ip").args(["netns", "add", &name]).status();
    assert!(
        made.unwrap().success(),
        "cannot create a network namespace: this test needs root"
    );
    let inside = |line: &str| {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &name])
            .args(line.split(' '))
            .stdout(Stdio::null());
        command
    };
    assert!(inside("ip link set lo up").status().unwrap().success());
    let (mut from_outside, mut from_inside) = (script("partition"), inside("env"));
    from_outside.args(["--namespace", &name]);
    from_inside.arg(from_outside.get_program()).arg("--this-host");
    let outcomes = [from_outside, from_inside].map(|mut command| {
        command.args(["--from", "127.0.0.1", "--seconds", "2"]);
        let mut cut = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut was_cut = false;
        while !was_cut && cut.try_wait().unwrap().is_none() {
            was_cut = !inside("ping -c 1 -W 0.1 127.0.0.1").status().unwrap().success();
        }
        let result = cut.wait_with_output().unwrap();
        let is_healed = inside("ping -c 1 -W 1 127.0.0.1").status().unwrap().success();
        (result, was_cut, is_healed)
    });
    assert!(
        Command::new("ip")
            .args(["netns", "delete", &name])
            .status()
            .unwrap()
            .success()
    );
    for (result, was_cut, is_healed) in outcomes {
        assert!(
            result.status.success() && text(&result).contains("packets were dropped"),
            "{}",
            text(&result)
        );
        assert!(was_cut && is_healed, "cut: {was_cut}, healed: {is_healed}");
    }
}

#[test]
#[ignore = "make test-faults, alone: needs libfaketime"]
fn clock_script_shifts_only_processes_that_use_its_environment() {
    let directory = directory("clock");
    let file = directory.join("clock");
    let variables = script("clock").arg("--file").arg(&file).arg("--env").output().unwrap();
    assert!(variables.status.success(), "{}", text(&variables));
    let mut jump = script("clock");
    jump.arg("--file").arg(&file).args(["--offset", "+3600"]);
    assert_refused(&mut jump, "no effect");
    let mut user = Command::new("env");
    user.args(text(&variables).split_whitespace());
    let mut user = Sleeper(
        user.arg("cat")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    writeln!(user.0.stdin.as_ref().unwrap(), "started").unwrap();
    await_line(&mut user.0, "started");
    let jumped = jump.output().unwrap();
    assert!(jumped.status.success(), "{}", text(&jumped));
    let seconds = |variables: &str| -> i64 {
        let output = Command::new("env")
            .args(variables.split_whitespace())
            .args(["date", "+%s"])
            .output()
            .unwrap();
        text(&output).trim().parse().unwrap()
    };
    let off = seconds(&text(&variables)) - seconds("");
    assert!((3598..=3602).contains(&off), "{off} s off");
    fs::remove_dir_all(directory).unwrap();
}

#[test]
#[ignore = "make test-faults, alone: needs root"]
fn disk_script_fills_the_disk_and_then_frees_the_space() {
    let directory = directory("disk");
    let disk = directory.join("small");
    let made = script("disk")
        .arg("--make")
        .arg(&disk)
        .args(["--size", "32M"])
        .output()
        .unwrap();
    assert!(made.status.success(), "{}", text(&made));
    let mut filling = script("disk")
        .arg("--directory")
        .arg(&disk)
        .args(["--seconds", "1"])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let one_megabyte = vec![7; 1 << 20];
    let was_full = (0..90).any(|_| {
        thread::sleep(Duration::from_millis(10));
        let full = fs::write(disk.join("file"), &one_megabyte).is_err();
        // Remove the probe file immediately, so that it does not fill the disk itself.
        let _ = fs::remove_file(disk.join("file"));
        full
    });
    assert!(filling.wait().unwrap().success());
    let has_space = fs::write(disk.join("file"), &one_megabyte).is_ok();
    assert!(script("disk").arg("--remove").arg(&disk).status().unwrap().success());
    fs::remove_dir_all(directory).unwrap();
    assert!(was_full && has_space, "full: {was_full}, space freed: {has_space}");
}
