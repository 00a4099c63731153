//! Tests of the checks on constructed reports. `dipperctl`'s tests run the suggested commands on real clusters.

mod backups;
mod limits;
mod moves;
mod recovery;
mod restore;
mod upgrade;
mod zones;

use std::time::Duration;

use proto::etcdserverpb::{AlarmMember, AlarmType};

use super::*;
use crate::{Command, Connection, MemberConfig, MemberReport, Metrics, NoReport, Status};

const DIPPER: &str = "dipper_ready 1\ndipper_cluster_version 9\netcd_server_has_leader 1\n";
const ETCD: &str = "etcd_server_has_leader 1\n";

/// Returns a cluster whose leader is `m1`. Each element is a member's metrics, or `None` if it sent no report.
fn cluster(metrics: &[Option<&str>]) -> Cluster {
    let member = |(id, metrics): (u64, Option<&str>)| Member {
        id,
        name: format!("m{id}"),
        has_started: true,
        is_learner: false,
        zone: String::new(),
        endpoint: format!("http://m{id}:2379"),
        peer_url: format!("http://m{id}:2380"),
        is_relayed: false,
        report: metrics.map(report).ok_or_else(|| NoReport {
            url: format!("http://m{id}:2379"),
            cause: "timed out".to_owned(),
        }),
    };
    Cluster {
        members: (1..).zip(metrics.iter().copied()).map(member).collect(),
        ..Cluster::default()
    }
}

fn report(metrics: &str) -> MemberReport {
    MemberReport {
        status: Status {
            leader: 1,
            ..Status::default()
        },
        now: Metrics::parse(metrics.as_bytes()),
        ..MemberReport::default()
    }
}

fn report_of(cluster: &mut Cluster, index: usize) -> &mut MemberReport {
    cluster.members[index].report.as_mut().unwrap()
}

fn problems(cluster: &Cluster) -> Vec<String> {
    let problems = all(cluster)
        .into_iter()
        .filter(|finding| finding.verdict == Verdict::Bad);
    problems.map(|finding| finding.text).collect()
}

/// Returns the verdict and the script of the only finding whose text contains `text`.
fn find(cluster: &Cluster, text: &str) -> (Verdict, String) {
    let mut findings = all(cluster);
    findings.retain(|finding| finding.text.contains(text));
    assert_eq!(findings.len(), 1, "{text}: {:#?}", all(cluster));
    let connection = Connection {
        words: vec!["dipperctl".to_owned()],
        hints: Vec::new(),
    };
    (findings[0].verdict, connection.script(&findings[0].fixes).join("\n"))
}

fn config_of(cluster: &mut Cluster, index: usize) -> &mut MemberConfig {
    report_of(cluster, index).config.get_or_insert_default()
}

fn commands(cluster: &Cluster) -> Vec<Command> {
    let command = |fix| {
        if let Fix::Run(command) = fix {
            Some(command)
        } else {
            None
        }
    };
    let fixes = all(cluster).into_iter().flat_map(|finding| finding.fixes);
    fixes.filter_map(command).collect()
}

#[test]
fn broken_link_between_running_members_is_named() {
    let peers = |to: u64| format!("{DIPPER}etcd_network_active_peers{{Local=\"9\",Remote=\"{to}\"}} 0\n");
    let is_named = |cluster: &Cluster| problems(cluster).into_iter().find(|text| text.contains("peer link"));
    // Member 4 is down, and member 1 has only just lost member 2.
    let mut cluster = cluster(&[Some(&peers(2)), Some(DIPPER), Some(&peers(4)), None]);
    report_of(&mut cluster, 2).before = report_of(&mut cluster, 2).now.clone();
    assert_eq!(is_named(&cluster), None);
    report_of(&mut cluster, 0).before = report_of(&mut cluster, 0).now.clone();
    assert!(is_named(&cluster).unwrap().ends_with(": m1 and m2"));
}

fn alarm(member_id: u64, alarm: AlarmType) -> AlarmMember {
    AlarmMember {
        member_id,
        alarm: alarm.into(),
    }
}

#[test]
fn member_without_a_report_is_down_only_if_no_peer_is_connected_to_it() {
    let peers = "etcd_network_active_peers{Local=\"1\",Remote=\"2\"} 1\n\
                 etcd_network_active_peers{Local=\"1\",Remote=\"3\"} 0\n";
    for (server, command) in [(DIPPER, Command::Replace(3)), (ETCD, Command::Remove(3))] {
        let cluster = cluster(&[Some(&format!("{server}{peers}")), None, None]);
        let down = "m3 is unreachable at http://m3:2379: timed out. No other member is connected to it";
        assert_eq!(problems(&cluster), [down]);
        assert_eq!(commands(&cluster), [command]);
    }
}

#[test]
fn without_metrics_only_the_lack_of_a_leader_shows_a_lost_quorum() {
    let mut cluster = cluster(&[Some(""), None, None]);
    assert_eq!((problems(&cluster), commands(&cluster)), (vec![], vec![]));
    report_of(&mut cluster, 0).status.leader = 0;
    assert!(problems(&cluster)[0].starts_with("No quorum: 1 of 3"));
}

#[test]
fn no_command_is_suggested_without_a_quorum_or_a_leader() {
    // The survivor has not noticed yet that it lost its quorum.
    let mut no_quorum = cluster(&[Some(DIPPER), Some(DIPPER), None, None]);
    no_quorum.members[3].has_started = false;
    let mut no_leader = cluster(&[Some(DIPPER), Some(DIPPER), None]);
    (0..2).for_each(|index| report_of(&mut no_leader, index).status.leader = 0);
    for mut cluster in [no_quorum, no_leader] {
        for alarms in [
            vec![],
            vec![alarm(3, AlarmType::Corrupt)],
            vec![alarm(9, AlarmType::Nospace)],
        ] {
            cluster.alarms = alarms;
            assert_eq!(commands(&cluster), []);
        }
    }
}

#[test]
fn replacement_is_suggested_only_if_another_learner_is_allowed() {
    let mut cluster = cluster(&[Some(DIPPER), Some(DIPPER), None, Some(DIPPER)]);
    cluster.members[3].is_learner = true;
    assert_eq!(commands(&cluster), []);
    report_of(&mut cluster, 0).config = Some(MemberConfig {
        flags: [("max-learners".to_owned(), "2".to_owned())].into(),
        ..MemberConfig::default()
    });
    assert_eq!(commands(&cluster), [Command::Replace(3)]);
}

#[test]
fn nospace_alarm_has_a_finding_for_each_cause() {
    const DISK: (&str, &str) = ("a disk of m1 is full", "Free space on the disk of m1");
    const INODES: (&str, &str) = (DISK.0, "too few inodes");
    const QUOTA: (&str, &str) = ("m1 is out of quota, with", "To get below the quota");
    const UNKNOWN: (&str, &str) = ("does not report which", "If a disk is full");
    let disk = |headroom: u64| Some(format!("{DIPPER}dipper_disk_headroom_bytes {headroom}\n"));
    let without_inodes = disk(0).map(|metrics| metrics + "dipper_disk_lacks_inodes 1\n");
    for (metrics, used_bytes, quota_bytes, expected) in [
        (disk(0), 10, 1000, &[DISK][..]),
        (disk(5), 10, 0, &[DISK]),
        (without_inodes, 10, 1000, &[INODES]),
        (disk(9000), 990, 1000, &[QUOTA]),
        (disk(9000), 500, 1000, &[QUOTA]),
        (disk(0), 1010, 1000, &[DISK, QUOTA]),
        (Some(ETCD.to_owned()), 500, 1000, &[QUOTA]),
        (None, 990, 1000, &[QUOTA]),
        (None, 10, 1000, &[UNKNOWN]),
    ] {
        let mut cluster = cluster(&[metrics.as_deref(), Some(DIPPER), Some(DIPPER)]);
        cluster.alarms = vec![alarm(1, AlarmType::Nospace)];
        for report in cluster.members.iter_mut().flat_map(|member| &mut member.report) {
            report.status.used_bytes = used_bytes;
            report.status.quota_bytes = quota_bytes;
        }
        let found = alarms::alarms(&cluster);
        assert_eq!(found.len(), expected.len(), "{found:#?}");
        for (text, first_step) in expected {
            let (_, script) = find(&cluster, text);
            assert!(script.lines().next().unwrap().contains(first_step), "{script}");
        }
    }
}

#[test]
fn alarms_are_disarmed_only_if_all_of_them_are_stale() {
    let mut cluster = cluster(&[Some(DIPPER); 3]);
    cluster.alarms.push(alarm(9, AlarmType::Corrupt));
    assert_eq!(commands(&cluster), [Command::DisarmAlarms]);
    for active in [0, 2] {
        cluster.alarms = vec![alarm(9, AlarmType::Corrupt), alarm(active, AlarmType::Corrupt)];
        assert!(!commands(&cluster).contains(&Command::DisarmAlarms));
    }
}

#[test]
fn corrupt_member_is_replaced_only_from_an_intact_quorum() {
    let mut cluster = cluster(&[Some(DIPPER); 3]);
    cluster.alarms.push(alarm(2, AlarmType::Corrupt));
    assert_eq!(commands(&cluster), [Command::Replace(2)]);
    cluster.alarms.push(alarm(3, AlarmType::Corrupt));
    assert_eq!(commands(&cluster), []);
}

#[test]
fn thresholds() {
    let histogram = |name: &str, bound: &str, slow: u32| {
        format!(
            "{name}_bucket{{le=\"{bound}\"}} {}\n{name}_bucket{{le=\"+Inf\"}} 100\n",
            100 - slow
        )
    };
    let fsync = |slow| histogram("etcd_disk_wal_fsync_duration_seconds", "0.064", slow);
    let queue = |slow| histogram("dipper_queue_wait_seconds", "0.1024", slow);
    let round_trip =
        |slow| histogram("etcd_network_peer_round_trip_time_seconds", "0.1024", slow).replace("{le", "{To=\"1\",le");
    let changes =
        |transfers| format!("etcd_server_leader_changes_seen_total 9\ndipper_leader_transfers_seen_total {transfers}");
    let step_downs = |count| format!("dipper_slow_disk_step_downs_total {count}");
    let files = |open| format!("process_open_fds {open}\nprocess_max_fds 100");
    let backup = |hours: u32| {
        format!(
            "dipper_backup_interval_seconds 86400\ndipper_backup_age_seconds {}",
            hours * 3600
        )
    };
    let certificate = |days: i64| {
        let expiry = jiff::Timestamp::now().as_second() + days * 86_400;
        format!("dipper_certificate_ends_seconds{{side=\"peer\"}} {expiry}")
    };
    for (healthy, unhealthy, text) in [
        (fsync(1), fsync(2), "WAL fsync p99 is above 64 ms on m2"),
        (queue(1), queue(2), "Commit-to-apply delay p99 is above 102 ms on m2"),
        (
            round_trip(1),
            round_trip(2),
            "Peer round-trip time p99 is above 102 ms between m1 and m2",
        ),
        (changes(5), changes(4), "m2 has seen 4 unplanned leader elections"),
        (step_downs(3), step_downs(4), "m2 has stepped down as leader 4 times"),
        (files(79), files(80), "m2 uses 80 of 100 file descriptors"),
        (backup(26), backup(27), "No scheduled backup has succeeded for 27 h"),
        (
            certificate(15),
            certificate(13),
            "The TLS certificate of m2 for its peer port, or its CA, expires in 13 days",
        ),
    ] {
        let problems = |metrics| problems(&cluster(&[Some(DIPPER), Some(metrics), Some(DIPPER)]));
        assert_eq!(problems(&healthy), [""; 0]);
        let found = problems(&unhealthy);
        assert!(found.len() == 1 && found[0].starts_with(text), "{found:?}");
    }
}

#[test]
fn round_trips_are_compared_with_the_distance_and_the_election_timeout() {
    // 90 round trips fall into the bucket that ends at `fastest_ms`, and 10 into the one that ends at `slowest_ms`.
    let measured_by_m2 = |fastest_ms: f64, slowest_ms: f64, election_timeout: Option<f64>| {
        let buckets = (0..16).map(|bucket| {
            let bound_ms = 0.1 * f64::from(1 << bucket);
            let count = 90 * u32::from(bound_ms >= fastest_ms) + 10 * u32::from(bound_ms >= slowest_ms);
            let bound = bound_ms / 1000.0;
            format!("etcd_network_peer_round_trip_time_seconds_bucket{{To=\"1\",le=\"{bound}\"}} {count}\n")
        });
        let timeout = election_timeout.map(|seconds| format!("dipper_election_timeout_seconds {seconds}"));
        let metrics: String = buckets.chain(timeout).collect();
        cluster(&[Some(DIPPER), Some(&metrics), Some(DIPPER)])
    };
    let mut far = measured_by_m2(800.0, 800.0, Some(0.5));
    report_of(&mut far, 1).status.leader = 3;
    assert_eq!(problems(&far), [""; 0]);
    report_of(&mut far, 1).status.leader = 2;
    let too_short = "The election timeout of m2 is 500 ms, but every round trip to m1 takes more than 410 ms";
    assert_eq!(problems(&far), [too_short]);
    far.members[0].is_learner = true;
    assert_eq!(problems(&far), [""; 0]);

    let problems = |fastest_ms, slowest_ms, timeout| problems(&measured_by_m2(fastest_ms, slowest_ms, timeout));
    let slow = |ms| [format!("Peer round-trip time p99 is above {ms} ms between m1 and m2")];
    assert_eq!(problems(200.0, 200.0, Some(0.8)), [""; 0]);
    assert_eq!(problems(400.0, 800.0, Some(1.6)), [""; 0]);
    assert_eq!(problems(400.0, 1600.0, Some(1.6)), slow(819));
    assert_eq!(problems(30.0, 200.0, Some(0.5)), slow(102));
    assert_eq!(problems(0.2, 200.0, Some(0.5)), slow(102));
    // etcd does not adapt its timing to the distance.
    assert_eq!(problems(200.0, 200.0, None), slow(102));
}

#[test]
fn leader_changes_that_may_include_transfers_are_a_note() {
    let found = leader::leader(&cluster(&[Some("etcd_server_leader_changes_seen_total 9")]));
    assert_eq!(found[0].verdict, Verdict::Advice);
}

#[test]
fn missing_leader_is_a_problem_only_in_both_samples() {
    let mut cluster = cluster(&[Some(DIPPER); 3]);
    report_of(&mut cluster, 1).status.leader = 0;
    assert!(problems(&cluster)[0].starts_with("m2 has no leader"));
    report_of(&mut cluster, 1).before = Metrics::parse(DIPPER.as_bytes());
    assert_eq!(problems(&cluster), [""; 0]);
}

#[test]
fn lag_is_not_measured_against_a_later_report() {
    let mut cluster = cluster(&[Some(DIPPER); 2]);
    report_of(&mut cluster, 0).status.applied_index = 20_000;
    assert_eq!(problems(&cluster), ["m2 lags by 20000 Raft entries"]);
    report_of(&mut cluster, 0).received_ms = 2_000;
    assert_eq!(problems(&cluster), [""; 0]);
}

#[test]
fn clock_skew_excludes_the_uncertainty() {
    let problems = |error_ms| {
        let mut cluster = cluster(&[Some(DIPPER); 2]);
        for (index, offset) in [(0, 0), (3_000, error_ms)].into_iter().enumerate() {
            report_of(&mut cluster, index).config = Some(MemberConfig {
                clock_offset_ms: Some(offset),
                ..MemberConfig::default()
            });
        }
        problems(&cluster)
    };
    assert_eq!(problems(0), ["The clock of m2 is 3 s ahead of the clock of m1"]);
    assert_eq!(problems(2_600), [""; 0]);
}

#[test]
fn rejected_requests_are_reported_with_the_busiest_method() {
    let metrics =
        "grpc_server_started_total{grpc_method=\"Put\"} 200\ndipper_limit_refusals_total{limit=\"raft_queues\"} 1";
    let mut cluster = cluster(&[Some(metrics)]);
    report_of(&mut cluster, 0).before = Metrics::parse(DIPPER.as_bytes());
    report_of(&mut cluster, 0).interval = Duration::from_secs(2);
    let text = "m1 is overloaded and rejects requests. The cluster receives 100 requests/s, of which 100 are Put";
    assert_eq!(problems(&cluster), [text]);
}

#[test]
fn member_names_cannot_control_the_terminal() {
    let mut cluster = cluster(&[Some(DIPPER), None]);
    cluster.members[1].name = "a\n\x1b[2J\u{202e}".to_owned();
    assert!(problems(&cluster)[1].starts_with(r"a\n\u{1b}[2J\u{202e} is unreachable"));
}

#[test]
fn automatic_membership_is_reported_and_gets_no_membership_commands() {
    let auto = format!("{DIPPER}dipper_membership_declared 3\n");
    let leader = format!("{auto}dipper_membership_steps_total{{step=\"remove_lost\"}} 2\n");
    let mut pair = cluster(&[Some(&leader), Some(&auto)]);
    assert_eq!(problems(&pair), ["Voting members: 2. Configured members: 3"]);
    let step = "Since it started, m1 has automatically removed a member that had lost its data (2 times)";
    assert!(all(&pair).iter().any(|finding| finding.text == step));
    assert_eq!(commands(&pair), []);
    pair.members[1].is_learner = true;
    assert_eq!(commands(&pair), []);
    let mut one_down = cluster(&[Some(&auto), Some(&auto), None]);
    for has_started in [true, false] {
        one_down.members[2].has_started = has_started;
        assert_eq!((problems(&one_down).len(), commands(&one_down)), (1, vec![]));
    }
}

#[test]
fn shrink_below_half_is_a_problem() {
    for (declared, wanted) in [(1, 1), (2, 0)] {
        let auto = format!("{DIPPER}dipper_membership_declared {declared}\n");
        assert_eq!(
            problems(&cluster(&[Some(&auto), Some(&auto), Some(&auto)])).len(),
            wanted
        );
    }
}

#[test]
fn rolled_back_member_is_a_problem_until_it_has_recovered() {
    for (is_fenced, wanted) in [(1, 1), (0, 0)] {
        let old = format!("{DIPPER}dipper_rolled_back {is_fenced}\ndipper_rollbacks_total 1\n");
        let cluster = cluster(&[Some(DIPPER), Some(DIPPER), Some(&old)]);
        assert_eq!(problems(&cluster).len(), wanted);
        assert!(all(&cluster).iter().any(|finding| finding.text.contains("old copy")));
    }
}

#[test]
fn encryption_is_reported_and_must_be_the_same_on_all_members() {
    for (keys, verdict, text) in [
        (["", ""], Verdict::Advice, "Backups are not encrypted: "),
        (["age1", "age1"], Verdict::Ok, "New backups are encrypted"),
        (["age1", ""], Verdict::Bad, "Backups are not encrypted on m2"),
    ] {
        let mut cluster = cluster(&[Some(DIPPER), Some(DIPPER)]);
        for (index, keys) in keys.into_iter().enumerate() {
            let flags = [("name", "m"), ("backup-to", "/archive"), ("backup-recipients", keys)];
            report_of(&mut cluster, index).config = Some(MemberConfig {
                flags: flags.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
                ..MemberConfig::default()
            });
        }
        let findings = all(&cluster);
        let found = findings.iter().find(|finding| finding.text.starts_with(text));
        assert_eq!(found.map(|finding| finding.verdict), Some(verdict), "{text}");
    }
}

#[test]
fn passed_check_names_the_members_that_it_skipped() {
    let files =
        format!("{DIPPER}process_open_fds 1\nprocess_max_fds 100\ngrpc_server_started_total{{grpc_method=\"Put\"}} 9");
    let mut cluster = cluster(&[Some(&files), Some(""), None]);
    config_of(&mut cluster, 0).clock_offset_ms = Some((0, 0));
    assert_eq!(find(&cluster, "file descriptors (not checked: m2, m3)").0, Verdict::Ok);
    assert_eq!(find(&cluster, "Most checks were skipped for m2:").0, Verdict::Advice);
    // One clock has no skew, one sample has no rate, and a skipped member may write the backups.
    let findings = all(&cluster);
    let is_unfounded = |finding: &&Finding| ["clocks", "load", "backups"].contains(&finding.check);
    assert_eq!(findings.iter().filter(is_unfounded).count(), 0, "{findings:#?}");
}

#[test]
fn member_of_an_older_release_is_named_instead_of_the_network() {
    let this = env!("CARGO_PKG_VERSION");
    for (others, release, cluster_version, is_refused) in [
        (this, "0.6.0", 9, true),
        ("0.7.0", "0.6.0", 9, false),
        ("0.7.0", "0.6.0", 10, true),
        (this, "0.7.0", 10, false),
        (this, "0.7.1", 11, true),
        (this, this, proto::CLUSTER_VERSION, false),
    ] {
        let current = format!(
            "{DIPPER}dipper_cluster_version {cluster_version}\ndipper_membership_declared 3\n\
             etcd_network_active_peers{{Remote=\"3\"}} 0"
        );
        let behind = format!("{DIPPER}dipper_cluster_version 8");
        let mut cluster = cluster(&[Some(&current), Some(&current), Some(&behind)]);
        config_of(&mut cluster, 0).version = others.to_owned();
        cluster.members[2].is_learner = true;
        report_of(&mut cluster, 0).before = report_of(&mut cluster, 0).now.clone();
        report_of(&mut cluster, 2).status.leader = 0;
        config_of(&mut cluster, 2).version = release.to_owned();
        let names_cause = |cluster: &Cluster| {
            let cause = "m3 (http://m3:2380) runs an older release";
            problems(cluster).iter().any(|text| text.starts_with(cause))
        };
        assert_eq!(names_cause(&cluster), is_refused);
        let everything = format!("{:?}", all(&cluster));
        for blame in ["peer link is broken", "m3 has no leader", "Start the missing members"] {
            assert_eq!(everything.contains(blame), !is_refused, "{blame}: {everything}");
        }
    }
}

#[test]
fn catching_up_is_a_problem_only_in_both_samples() {
    let mut cluster = cluster(&[Some(DIPPER), Some("dipper_catching_up 1")]);
    assert_eq!(find(&cluster, "m2 is catching up").0, Verdict::Advice);
    report_of(&mut cluster, 1).before = report_of(&mut cluster, 1).now.clone();
    assert_eq!(find(&cluster, "m2 is catching up").0, Verdict::Bad);
}

#[test]
fn paused_member_is_reported_with_the_lost_redundancy() {
    let paused = "dipper_paused 1\ndipper_disk_missing_bytes 5000000";
    let one = cluster(&[Some(DIPPER), Some(DIPPER), Some(paused)]);
    assert_eq!(
        find(
            &one,
            "m3 is paused, because its disk is full. The cluster has lost its redundancy"
        )
        .0,
        Verdict::Bad
    );
    let two = cluster(&[Some(DIPPER), Some(paused), Some(paused)]);
    assert_eq!(
        find(&two, "m2 is paused, because its disk is full. No quorum").0,
        Verdict::Bad
    );
}

#[test]
fn lack_of_inodes_is_named() {
    for metrics in [
        "dipper_paused 1\ndipper_disk_lacks_inodes 1",
        "dipper_disk_headroom_bytes 0\ndipper_disk_size_bytes 1000000000\ndipper_disk_lacks_inodes 1",
    ] {
        let findings = super::maintenance::disk_space(&cluster(&[Some(DIPPER), Some(DIPPER), Some(metrics)]));
        assert!(format!("{findings:?}").contains("too few inodes"), "{findings:?}");
    }
}

#[test]
fn disk_space_is_judged_by_its_share_and_its_size() {
    for (headroom, size, postponed, verdict) in [
        (2e8, 1e9, 0, None),
        (5e10, 1e12, 0, Some(Verdict::Advice)),
        (9e8, 1e10, 0, Some(Verdict::Bad)),
        (2e8, 1e9, 1, Some(Verdict::Bad)),
    ] {
        let metrics = format!(
            "dipper_disk_headroom_bytes {headroom}\ndipper_disk_size_bytes {size}\ndipper_leases_postponed {postponed}"
        );
        let found = all(&cluster(&[Some(&metrics)]))
            .into_iter()
            .find(|found| found.check == "space");
        assert_eq!(found.map(|found| found.verdict), verdict, "{metrics}");
    }
}
