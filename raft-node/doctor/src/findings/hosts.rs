//! Checks the members' machines: disk, CPU, network, load, clocks and file descriptors.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, bad, ok, reachable};
use crate::{Cluster, P99Bounds, units::seconds};

/// Threshold for the WAL fsync p99. A healthy disk takes less than 10% of this.
const FSYNC_SECONDS_MAX: f64 = 0.064;
const ROUND_TRIP_SECONDS_MAX: f64 = 0.1;
/// Threshold for the p99 of the time that a committed write waits for a thread.
const QUEUE_WAIT_SECONDS_MAX: f64 = 0.1;
const CLOCK_SKEW_MS_MAX: i64 = 500;
const OPEN_FILES_RATIO_MAX: f64 = 0.8;
/// Start of the name of each per-method request counter. The gRPC method name follows this prefix.
const STARTED: &str = "grpc_server_started_total{grpc_method=\"";

/// Checks each member's p99 of a latency histogram against a threshold.
fn check_latency(
    cluster: &Cluster,
    (check, histogram, max): (&'static str, &str, f64),
    what: &str,
    (why, fix): (&str, &str),
) -> Vec<Finding> {
    let p99s = reachable(cluster)
        .filter_map(|(member, report)| Some((member, report.now.p99(&report.before, histogram, "")?)));
    let p99s: Vec<(_, P99Bounds)> = p99s.collect();
    let slow = p99s.iter().filter(|(_, p99)| p99.lower >= max).map(|(member, p99)| {
        let name = &member.name;
        let text = format!(
            "{name}: one {what} in a hundred takes longer than {}, {why}",
            seconds(p99.lower)
        );
        bad(check, text, [fix.replace("NAME", name)])
    });
    let slow: Vec<_> = slow.collect();
    let longest = p99s.iter().max_by(|(_, a), (_, b)| a.upper.total_cmp(&b.upper));
    match longest {
        Some((member, p99)) if slow.is_empty() => {
            let text = format!(
                "99 of 100 {what}s within {}; {} is the slowest",
                seconds(p99.upper),
                member.name
            );
            vec![ok(check, text)]
        }
        _ => slow,
    }
}

pub fn disks(cluster: &Cluster) -> Vec<Finding> {
    check_latency(
        cluster,
        ("disk", "etcd_disk_wal_fsync_duration_seconds", FSYNC_SECONDS_MAX),
        "sync",
        (
            "and each write waits for two disks",
            "iostat -x 5  # where NAME is: who else writes to the disk of its log?",
        ),
    )
}

pub fn cpu(cluster: &Cluster) -> Vec<Finding> {
    check_latency(
        cluster,
        ("processor", "dipper_queue_wait_seconds", QUEUE_WAIT_SECONDS_MAX),
        "wait",
        (
            "because others have the processor",
            "top  # where NAME is: who else has the processor, or is it paused?",
        ),
    )
}

/// Checks peer round-trip latency. If all slow links involve one member, the finding names that member.
pub fn network(cluster: &Cluster) -> Vec<Finding> {
    let check = "network";
    let (mut slow, mut longest) = (Vec::new(), None::<(P99Bounds, &str, &str)>);
    for (from, report) in reachable(cluster) {
        for (to, _) in reachable(cluster) {
            let labels = format!("To=\"{:x}\",", to.id);
            let name = "etcd_network_peer_round_trip_time_seconds";
            let Some(p99) = report.now.p99(&report.before, name, &labels) else {
                continue;
            };
            if p99.lower >= ROUND_TRIP_SECONDS_MAX {
                slow.push((from.name.as_str(), to.name.as_str()));
            }
            if longest.is_none_or(|(longest, ..)| p99.upper > longest.upper) {
                longest = Some((p99, &from.name, &to.name));
            }
        }
    }
    let Some((p99, from, to)) = longest else {
        return Vec::new();
    };
    if slow.is_empty() {
        let text = format!(
            "99 of 100 round trips within {}; from {from} to {to} is the slowest",
            seconds(p99.upper)
        );
        return vec![ok(check, text)];
    }
    let names: BTreeSet<_> = slow.iter().flat_map(|(from, to)| [*from, *to]).collect();
    let common_member = names
        .iter()
        .find(|name| names.len() > 2 && slow.iter().all(|(from, to)| [from, to].contains(name)));
    let (between, at) = match common_member {
        Some(name) => (format!("between {name} and all others"), *name),
        None => (
            format!("between {}", names.into_iter().collect::<Vec<_>>().join(", ")),
            from,
        ),
    };
    let text = format!(
        "{between}, one round trip in a hundred takes longer than {}",
        seconds(p99.lower)
    );
    vec![bad(
        check,
        text,
        [format!(
            "mtr HOST  # where {at} is, to another member: its line, or is the machine too busy?"
        )],
    )]
}

pub fn load(cluster: &Cluster) -> Vec<Finding> {
    let check = "load";
    let mut requests = BTreeMap::<&str, f64>::new();
    for (_, report) in reachable(cluster) {
        for (labels, _) in report.now.with_prefix(STARTED) {
            let method = labels.split('"').next().unwrap_or_default();
            *requests.entry(method).or_default() += report.increase(&format!("{STARTED}{labels}"));
        }
    }
    let dropped = "dipper_queue_dropped_total{queue=\"raft\"}";
    let overloaded = reachable(cluster).find(|(_, report)| report.increase(dropped) > 0.0);
    let per_second = |count: f64| count / cluster.sample_interval.as_secs_f64().max(0.001);
    let total: f64 = requests.values().sum();
    let Some((busiest_method, count)) = requests.iter().max_by(|(_, a), (_, b)| a.total_cmp(b)) else {
        return Vec::new();
    };
    let text = format!(
        "{:.0} calls a second, most of them {busiest_method}: {:.0}",
        per_second(total),
        per_second(*count)
    );
    match overloaded {
        Some((member, _)) => {
            let text = format!("{} has to refuse requests: {text}", member.name);
            vec![bad(
                check,
                text,
                [format!(
                    "ss -tn sport = :2379  # where {} is: which client has most connections?",
                    member.name
                )],
            )]
        }
        None => vec![ok(check, text)],
    }
}

pub fn clocks(cluster: &Cluster) -> Vec<Finding> {
    let ahead =
        reachable(cluster).filter_map(|(member, report)| Some((member, report.config.as_ref()?.clock_offset_ms?)));
    let ahead: Vec<_> = ahead.collect();
    let first = ahead.iter().min_by_key(|(_, (ahead, _))| *ahead);
    let (Some((slow, (from, slow_error))), Some((fast, (to, fast_error)))) =
        (first, ahead.iter().max_by_key(|(_, (ahead, _))| *ahead))
    else {
        return Vec::new();
    };
    let skew = to - from - slow_error - fast_error;
    if skew <= CLOCK_SKEW_MS_MAX {
        return vec![ok("clocks", "together")];
    }
    let text = format!(
        "{} is {} ahead of {}: certificates and tokens are judged by the clock",
        fast.name,
        seconds(skew as f64 / 1000.0),
        slow.name
    );
    let fixes = [format!(
        "timedatectl set-ntp true  # where {} and {} are",
        fast.name, slow.name
    )];
    vec![bad("clocks", text, fixes)]
}

pub fn open_files(cluster: &Cluster) -> Vec<Finding> {
    let open = reachable(cluster).filter_map(|(member, report)| {
        let (open, max) = (report.now.get("process_open_fds")?, report.now.get("process_max_fds")?);
        Some((member, open, max))
    });
    let Some((member, open, max)) = open.max_by(|(_, a, a_max), (_, b, b_max)| (a / a_max).total_cmp(&(b / b_max)))
    else {
        return Vec::new();
    };
    let text = format!("{open} of {max} are open at {}", member.name);
    if open < max * OPEN_FILES_RATIO_MAX {
        return vec![ok("files", text)];
    }
    let fixes = ["systemctl edit dipper  # a larger LimitNOFILE=, then restart the member".to_owned()];
    vec![bad(
        "files",
        format!("{text}: at the limit no client gets a connection"),
        fixes,
    )]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Member, MemberReport, Metrics, Verdict};

    /// Returns a member on which `slow` percent of fsyncs took longer than 64 ms.
    fn member(name: &str, slow: u32) -> Member {
        let buckets = [("0.064", 100 - slow), ("0.128", 100), ("+Inf", 100)];
        let line = |(bound, count)| format!("etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"{bound}\"}} {count}\n");
        let text: String = buckets.into_iter().map(line).collect();
        Member {
            id: 1,
            name: name.to_owned(),
            has_started: true,
            is_learner: false,
            endpoint: String::new(),
            report: Ok(MemberReport {
                now: Metrics::parse(text.as_bytes()),
                ..MemberReport::default()
            }),
        }
    }

    #[test]
    fn only_the_member_with_the_slow_disk_is_reported() {
        let cluster = |slow| Cluster {
            members: vec![member("a", 0), member("b", slow)],
            ..Cluster::default()
        };
        let found = disks(&cluster(2));
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].verdict, Verdict::Bad);
        assert!(
            found[0]
                .text
                .starts_with("b: one sync in a hundred takes longer than 64 ms"),
            "{}",
            found[0].text
        );
        assert_eq!(disks(&cluster(1))[0].verdict, Verdict::Ok);
    }
}
