//! Tests the fault injection scripts as their help describes them: each fault must be observable and then undone.
//!
//! These tests start no cluster. The scenarios test how a cluster reacts to faults, and dipperctl's `consistency`
//! tests run `kill-leader.sh`.

use std::{
    fs,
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
    let jumped = script("clock")
        .arg("--file")
        .arg(&file)
        .args(["--offset", "+3600"])
        .output()
        .unwrap();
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
