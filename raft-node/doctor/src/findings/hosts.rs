//! Checks the members' machines: disk, CPU, load, clocks and file descriptors.

use std::collections::BTreeMap;

use display::seconds;

use super::{Finding, ROLLING_RESTART, bad, leader::is_frequent, ok, quoted_name};
use crate::{Cluster, Member, MemberReport};

/// Threshold for the WAL fsync p99. A healthy disk takes less than 10% of this.
const FSYNC_SECONDS_MAX: f64 = 0.064;
/// Threshold for the p99 of the time that a committed write waits for a thread.
const QUEUE_WAIT_SECONDS_MAX: f64 = 0.1;
const CLOCK_SKEW_MS_MAX: i64 = 500;
const OPEN_FILES_RATIO_MAX: f64 = 0.8;
/// Start of the name of each per-method request counter. The gRPC method name follows this prefix.
const STARTED: &str = "grpc_server_started_total{grpc_method=\"";

/// A check of each member's p99 in a latency histogram.
struct LatencyCheck {
    check: &'static str,
    histogram: &'static str,
    seconds_max: f64,
    /// The measured operation, as the start of a sentence.
    subject: &'static str,
    /// Returns the fix for a slow member.
    step: fn(&Member) -> String,
}

impl LatencyCheck {
    fn run(&self, cluster: &Cluster) -> Vec<Finding> {
        let Self { check, subject, .. } = *self;
        let p99s: Vec<_> = cluster
            .reports()
            .filter_map(|(member, report)| Some((member, report.now.p99(&report.before, self.histogram, "")?)))
            .collect();
        let slow = p99s.iter().filter(|(_, p99)| p99.lower >= self.seconds_max);
        let slow = slow.map(|(member, p99)| {
            let text = format!("{subject} p99 is above {} on {}", seconds(p99.lower), member.name);
            bad(check, text).step((self.step)(member))
        });
        let slow: Vec<_> = slow.collect();
        match p99s.iter().map(|(_, p99)| p99.upper).reduce(f64::max) {
            Some(p99) if slow.is_empty() => vec![ok(check, format!("{subject} p99 is at most {}", seconds(p99)))],
            _ => slow,
        }
    }
}

pub fn disks(cluster: &Cluster) -> Vec<Finding> {
    let fsync = LatencyCheck {
        check: "disk",
        histogram: "etcd_disk_wal_fsync_duration_seconds",
        seconds_max: FSYNC_SECONDS_MAX,
        subject: "WAL fsync",
        step: |member| {
            let name = quoted_name(member);
            format!("On the host of {name}, look for competing I/O (iostat -x 5), or use a faster disk.")
        },
    };
    let mut findings = fsync.run(cluster);
    // Rare stalls do not show in the p99, and the leader transfers that they cause do not count as elections.
    for (member, report) in cluster.reports() {
        let count = report.now.get("dipper_slow_disk_step_downs_total").unwrap_or_default();
        if is_frequent(count, report) {
            let text = format!(
                "{} has stepped down as leader {count} times because a WAL fsync stalled",
                member.name
            );
            findings.push(bad(fsync.check, text).step((fsync.step)(member)));
        }
    }
    findings
}

pub fn cpu(cluster: &Cluster) -> Vec<Finding> {
    let queue_wait = LatencyCheck {
        check: "processor",
        histogram: "dipper_queue_wait_seconds",
        seconds_max: QUEUE_WAIT_SECONDS_MAX,
        subject: "Commit-to-apply delay",
        step: |member| {
            let name = quoted_name(member);
            format!("Check {name} for CPU contention, CPU throttling, and expensive requests such as large deletes.")
        },
    };
    queue_wait.run(cluster)
}

pub fn load(cluster: &Cluster) -> Vec<Finding> {
    let check = "load";
    let mut rates = BTreeMap::<&str, f64>::new();
    // A rate needs two samples.
    for (_, report) in cluster.reports().filter(|(_, report)| !report.before.is_empty()) {
        for (labels, _) in report.now.with_prefix(STARTED) {
            let method = labels.split('"').next().unwrap_or_default();
            *rates.entry(method).or_default() += report.rate(&format!("{STARTED}{labels}"));
        }
    }
    let Some((method, rate)) = rates.iter().max_by(|(_, a), (_, b)| a.total_cmp(b)) else {
        return Vec::new();
    };
    let total: f64 = rates.values().sum();
    let text = if total < 10.0 {
        "fewer than 10 requests/s".to_owned()
    } else {
        format!("{total:.0} requests/s, of which {rate:.0} are {method}")
    };
    let refuses = |report: &MemberReport| report.rate("dipper_limit_refusals_total{limit=\"raft_queues\"}") > 0.0;
    let Some((member, _)) = cluster.reports().find(|(_, report)| refuses(report)) else {
        return vec![ok(check, format!("The cluster receives {text}"))];
    };
    let text = format!(
        "{} is overloaded and rejects requests. The cluster receives {text}",
        member.name
    );
    vec![bad(check, text).step("Find the busiest clients with dipperctl top, and reduce their request rate.")]
}

pub fn clocks(cluster: &Cluster) -> Vec<Finding> {
    let check = "clocks";
    let offsets: Vec<_> = cluster
        .reports()
        .filter_map(|(member, report)| Some((member, report.clock_offset_ms()?)))
        .collect();
    if offsets.len() < 2 {
        return Vec::new();
    }
    // Compare the ends of the uncertainty intervals, so that a slow response is not mistaken for skew.
    let latest = offsets.iter().map(|(member, (offset, error))| (offset - error, member));
    let earliest = offsets.iter().map(|(member, (offset, error))| (offset + error, member));
    let (Some((fast_ms, fast)), Some((slow_ms, slow))) =
        (latest.max_by_key(|(ms, _)| *ms), earliest.min_by_key(|(ms, _)| *ms))
    else {
        return Vec::new();
    };
    if fast_ms - slow_ms <= CLOCK_SKEW_MS_MAX {
        return vec![ok(check, format!("No clock skew above {CLOCK_SKEW_MS_MAX} ms"))];
    }
    let skew = seconds((fast_ms - slow_ms) as f64 / 1000.0);
    let text = format!(
        "The clock of {} is {skew} ahead of the clock of {}",
        fast.name, slow.name
    );
    let (fast, slow) = (quoted_name(fast), quoted_name(slow));
    vec![bad(check, text).step(format!("Synchronize the hosts of {fast} and {slow} with NTP."))]
}

pub fn open_files(cluster: &Cluster) -> Vec<Finding> {
    let check = "files";
    let usage = cluster.reports().filter_map(|(member, report)| {
        let (open, max) = (report.now.get("process_open_fds")?, report.now.get("process_max_fds")?);
        Some((member, open, max))
    });
    let Some((member, open, max)) = usage.max_by(|(_, a, a_max), (_, b, b_max)| (a / a_max).total_cmp(&(b / b_max)))
    else {
        return Vec::new();
    };
    let text = format!("{} uses {open} of {max} file descriptors", member.name);
    if open < max * OPEN_FILES_RATIO_MAX {
        return vec![ok(check, text)];
    }
    let finding = bad(check, format!("{text}. At the limit, new connections fail"))
        .step("Look for clients that leak connections, or raise the limit (LimitNOFILE in the systemd unit).");
    vec![finding.step(ROLLING_RESTART)]
}
