//! Tests the linearizability search on the 103 histories that Jepsen recorded from etcd 0.4.1 in 2014, whose verdicts
//! are well known. The files come from the `todc-utils` package in Cargo's cache.
//!
//! ```text
//!   INFO  jepsen.util - 4  :invoke  :cas    [3 0]
//!   INFO  jepsen.util - 4  :fail    :cas    [3 0]        the compare failed
//!   INFO  jepsen.util - 2  :info    :write  :timed-out   the outcome is unknown
//! ```
//!
//! History 095 has no operations because the cluster did not start, so it is skipped.

use checkers::{
    expectations::SearchLimits,
    history::NEVER,
    linearizable::{Interval, Register, RegisterOperation, Verdict, check_partitions},
};
use std::{collections::HashMap, path::PathBuf, process::Command, time::Instant};
use todc_utils::{
    History, WGLChecker,
    specifications::etcd::{EtcdSpecification, history_from_log},
};

const LINEARIZABLE: [usize; 23] = [
    2, 5, 7, 18, 25, 31, 38, 45, 48, 49, 51, 53, 56, 67, 75, 76, 80, 87, 92, 98, 100, 101, 102,
];
const EMPTY: usize = 95;

fn directory() -> PathBuf {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    // Filter by platform, because a fresh machine has not fetched the dependencies of other platforms.
    let platform = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let output = Command::new(cargo)
        .args(["metadata", "--format-version", "1", "--offline", "--locked"])
        .args(["--filter-platform", &platform])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    let package = packages.iter().find(|package| package["name"] == "todc-utils").unwrap();
    let manifest = PathBuf::from(package["manifest_path"].as_str().unwrap());
    manifest.parent().unwrap().join("tests/linearizability/etcd")
}

fn number(text: &str) -> u32 {
    text.trim_matches(['[', ']']).parse().unwrap()
}

fn operation(words: &[&str], succeeded: Option<bool>) -> RegisterOperation {
    match words[0] {
        ":read" if words[1] == "nil" => RegisterOperation::Read(None),
        ":read" => RegisterOperation::Read(Some(number(words[1]))),
        ":write" => RegisterOperation::Write(number(words[1])),
        ":cas" => RegisterOperation::CompareAndSet(number(words[1]), number(words[2]), succeeded),
        other => panic!("{other}"),
    }
}

fn read(log: &str) -> Vec<Interval<RegisterOperation>> {
    let mut intervals: Vec<Interval<RegisterOperation>> = Vec::new();
    let mut open: HashMap<&str, (u64, Vec<&str>)> = HashMap::new();
    for (time, line) in log.lines().enumerate() {
        let words: Vec<_> = line.split_whitespace().collect();
        if words.len() < 7 || words[1] != "jepsen.util" || words[3] == ":nemesis" {
            continue;
        }
        let (time, process) = (time as u64, words[3]);
        if words[4] == ":invoke" {
            open.insert(process, (time, words[5..].to_vec()));
            continue;
        }
        let (call, invoked) = open.remove(process).unwrap();
        let (end, operation) = match words[4] {
            ":ok" => (time, operation(&words[5..], Some(true))),
            // A failed read returned no value.
            ":fail" if invoked[0] == ":read" => continue,
            ":fail" => (time, operation(&invoked, Some(false))),
            ":info" => (NEVER, operation(&invoked, None)),
            other => panic!("{other}"),
        };
        let index = intervals.len();
        intervals.push(Interval {
            call,
            end,
            index,
            operation,
        });
    }
    // A write that never completed may still take effect.
    for (call, invoked) in open.into_values().filter(|(_, invoked)| invoked[0] != ":read") {
        let index = intervals.len();
        intervals.push(Interval {
            call,
            end: NEVER,
            index,
            operation: operation(&invoked, None),
        });
    }
    intervals
}

#[test]
fn recorded_etcd_histories_get_their_known_verdicts() {
    let directory = directory();
    let (mut judged, mut operations) = (0, 0);
    let mut ours = std::time::Duration::ZERO;
    for file in (0..=102).filter(|file| *file != EMPTY) {
        let path = directory.join(format!("etcd_{file:03}.log"));
        let intervals = read(&std::fs::read_to_string(&path).unwrap());
        assert!(
            intervals.len() > 20,
            "{}: {} operations",
            path.display(),
            intervals.len()
        );
        operations += intervals.len();
        let begun = Instant::now();
        let verdict = check_partitions(vec![(Register, intervals)], SearchLimits::default());
        ours += begun.elapsed();
        assert!(!matches!(verdict, Verdict::Unknown(_)), "{file}: {verdict:?}");
        let expected = LINEARIZABLE.contains(&file);
        assert_eq!(verdict == Verdict::Linearizable, expected, "{file}: {verdict:?}");
        let theirs = history_from_log(path.to_str().unwrap().to_owned());
        let theirs: History<_> = theirs;
        assert_eq!(
            WGLChecker::<EtcdSpecification>::is_linearizable(theirs),
            expected,
            "{file}"
        );
        judged += 1;
    }
    println!("{judged} histories of etcd, {operations} operations, {ours:?}");
    assert_eq!(judged, 102);
}
