//! Renders the metrics page and parses it as Prometheus would.

use super::*;
use replica::{MemberId, RaftStatus, Role};
use testkit::manual::{assert_parts, prose, table};

use crate::status::{Queue, SlowHistogram};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Metrics used by the alert rules and dashboard of etcd's mixin, and by other dashboards.
const USED_BY_ALERTS_AND_DASHBOARDS: &[&str] = &[
    "etcd_network_peer_sent_failures_total",
    "etcd_server_has_leader",
    "etcd_server_leader_changes_seen_total",
    "grpc_server_handled_total",
    "etcd_network_peer_round_trip_time_seconds",
    "etcd_server_proposals_failed_total",
    "etcd_disk_wal_fsync_duration_seconds",
    "etcd_disk_backend_commit_duration_seconds",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_server_quota_backend_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "grpc_server_started_total",
    "process_resident_memory_bytes",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_network_peer_received_bytes_total",
    "etcd_network_peer_sent_bytes_total",
    "etcd_server_proposals_pending",
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_applied_total",
    "grpc_server_handling_seconds",
    "grpc_server_msg_received_total",
    "grpc_server_msg_sent_total",
    "etcd_mvcc_put_total",
    "etcd_mvcc_delete_total",
    "etcd_mvcc_range_total",
    "etcd_mvcc_txn_total",
    "etcd_server_apply_duration_seconds",
    "etcd_server_range_duration_seconds",
    "etcd_server_request_duration_seconds",
    "etcd_disk_wal_write_bytes_total",
    "etcd_disk_wal_write_duration_seconds",
    "etcd_snap_fsync_duration_seconds",
    "etcd_snap_db_fsync_duration_seconds",
    "etcd_snap_db_save_total_duration_seconds",
];

fn busy_member() -> MetricsSnapshot {
    let mut status = Status {
        member_id: 0xabc,
        raft: RaftStatus {
            leader: Some(MemberId(0xabc)),
            role: Role::Leader,
            serving: true,
            voters: [1, 2, 0xabc].map(MemberId).into(),
            ..RaftStatus::default()
        },
        queues: vec![
            Queue {
                name: "raft",
                depth: 3,
                capacity: 10,
                dropped: 1,
            },
            Queue {
                name: "apply",
                depth: 0,
                capacity: 0,
                dropped: 0,
            },
        ],
        snapshots_installed: 4,
        ..Status::default()
    };
    for us in [0, 90, 100, 1_500, 70_000_000] {
        let duration = Duration::from_micros(us);
        status.timings.log_sync.observe(duration);
        status.timings.apply.observe(duration);
    }
    let mut work = Work::default();
    work.applied[proto::Counted::Put as usize][1].observe(Duration::from_millis(2));
    let mut round_trips = RoundTrips::new();
    round_trips.observe(Duration::from_micros(300));
    let peer = |id| PeerMetrics {
        id,
        connected: true,
        round_trips: Some(round_trips.clone()),
        snapshots_sent: id - 1,
        ..PeerMetrics::default()
    };
    MetricsSnapshot {
        status: Arc::new(status),
        store: StoreMetrics {
            live_bytes: 1 << 30,
            disk_bytes: 3 << 30,
            alarms: vec![(0, "NOSPACE")],
            ..StoreMetrics::default()
        },
        limits: vec![(crate::client_limits::Limit::WATCHES, 1, 2)],
        peers: vec![peer(1), peer(2)],
        rpcs: vec![RpcMetrics {
            kind: "unary",
            service: "etcdserverpb.KV",
            method: "Put",
            started: 7,
            handled: vec![("OK", 5), ("Unavailable", 1)],
            took: [
                SlowHistogram::from_counts([1; 14], 2, Duration::from_secs(3)),
                SlowHistogram::new(),
            ],
            handling: Some(Handling {
                counts: [1; 11],
                sum_seconds: 1.5,
                count: 13,
            }),
            ..RpcMetrics::default()
        }],
        requests: RequestMetrics {
            versions: vec![("unary", "3.7".to_owned(), 4)],
            read_only_txns: [
                SlowHistogram::new(),
                SlowHistogram::from_counts([1; 14], 0, Duration::from_secs(1)),
            ],
            ..RequestMetrics::default()
        },
        work,
        client_bytes: Some(ClientBytes::default()),
        watches: Some(WatchMetrics::default()),
        audit: Some(host::audit::Report {
            head: host::audit::Head::EMPTY,
            problem: None,
            losses: host::audit::Losses::default(),
        }),
        disk_headroom: Some(host::resources::disks::Headroom {
            bytes: 1 << 30,
            disk_bytes: 8 << 30,
            lacks_inodes: false,
        }),
        quota_bytes: Some(2 << 30),
        memory_budget_bytes: 1 << 30,
        certificates: vec![("client", 7)],
        zone: ZoneMetrics {
            label: "east".to_owned(),
            is_drained: true,
            is_leader_in_best_zone: Some(false),
        },
        membership: Some(MembershipMetrics {
            declared: 3,
            steps: vec![("add", 1)],
            problems: vec![("stuck", "m2 is stuck".to_owned())],
        }),
        archive: Some(ArchiveMetrics {
            restorable_revision: 3,
            restorable_seconds: 4,
            lost_writes_in: None,
            age_seconds: 2,
            failures: 1,
        }),
        archive_shared_with: Some(0xab),
        verifications: vec![VerificationMetrics {
            of: "archive",
            has_failed: false,
            age_seconds: 6,
        }],
        standby_lag_seconds: Some(2),
        backups: Some(BackupMetrics {
            age_seconds: 5,
            failures: 1,
            ..BackupMetrics::default()
        }),
        ..MetricsSnapshot::default()
    }
}

fn page(snapshot: &MetricsSnapshot) -> String {
    let mut page = Page::default();
    render(&mut page, snapshot, &Process::this());
    page.into_text()
}

/// A parsed page: the type of each family and the value of each series. Parsing panics on malformed input.
#[derive(Default)]
struct Parsed {
    kinds: BTreeMap<String, String>,
    series: BTreeMap<String, f64>,
}

fn parse(text: &str) -> Parsed {
    let mut parsed = Parsed::default();
    let (mut helped, mut current) = (BTreeSet::new(), String::new());
    assert!(text.ends_with('\n'), "the page must end with a newline");
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let (name, help) = rest.split_once(' ').expect("a help text");
            assert!(
                !help.is_empty() && helped.insert(name.to_owned()),
                "empty or duplicate HELP for {name}"
            );
            name.clone_into(&mut current);
        } else if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').expect("a type");
            assert_eq!(name, current, "TYPE must follow its HELP");
            assert!(
                parsed.kinds.insert(name.to_owned(), kind.to_owned()).is_none(),
                "duplicate TYPE for {name}"
            );
        } else {
            sample(&mut parsed, &current, line);
        }
    }
    parsed
}

fn sample(parsed: &mut Parsed, family: &str, line: &str) {
    let (series, value) = line.rsplit_once(' ').expect("a value");
    let name = series.split('{').next().expect("a name");
    assert!(
        name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'),
        "{name}"
    );
    let suffix = name
        .strip_prefix(family)
        .unwrap_or_else(|| panic!("{name} does not belong to family {family}"));
    let allowed: &[&str] = if parsed.kinds[family] == "histogram" {
        &["_bucket", "_sum", "_count"]
    } else {
        &[""]
    };
    assert!(allowed.contains(&suffix), "{name} in a {}", parsed.kinds[family]);
    assert_eq!(series.contains('{'), series.ends_with('}'), "{series}");
    let value: f64 = value.parse().expect("a number");
    assert!(value.is_finite());
    assert!(
        parsed.series.insert(series.to_owned(), value).is_none(),
        "duplicate series {series}"
    );
}

#[test]
fn metrics_page_is_valid_prometheus_text() {
    for snapshot in [MetricsSnapshot::default(), busy_member()] {
        let text = page(&snapshot);
        let parsed = parse(&text);
        for (name, kind) in &parsed.kinds {
            assert!(
                ["gauge", "counter", "histogram"].contains(&kind.as_str()),
                "{name} is a {kind}"
            );
            let named = |series: &String| series.starts_with(name.as_str());
            assert!(parsed.series.keys().any(named), "{name} has no series");
        }
    }
}

#[test]
fn metrics_reference_page_is_up_to_date() {
    // One metric exists only after a refusal.
    crate::client_limits::Limit::WATCHES.record();
    let text = page(&busy_member());
    let parsed = parse(&text);
    let helps = text
        .lines()
        .filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' '));
    let own: BTreeMap<&str, &str> = helps.filter(|(name, _)| name.starts_with("dipper_")).collect();
    for name in own_names_in_source() {
        assert!(own.contains_key(name.as_str()), "busy_member() does not export {name}");
    }
    let rows = own.iter().map(|(name, help)| {
        let labels = label_names(&parsed, name);
        let kind = parsed.kinds[*name].clone();
        [format!("`{name}{labels}`"), kind, prose(help.trim_end_matches('.'))]
    });
    let table = table(["Metric", "Type", "Meaning"], rows);
    assert_parts("metrics.md", &[("raft-node/api/src/metrics", table)]);
}

/// Returns the names of Dipper's metrics in this directory's files, also of those that need a feature to be enabled.
fn own_names_in_source() -> Vec<String> {
    let directory = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/metrics")).unwrap();
    let mut names = Vec::new();
    for path in directory.map(|entry| entry.unwrap().path()) {
        if !path.ends_with("tests.rs") {
            let source = std::fs::read_to_string(path).unwrap();
            let literals = source.split('"').filter(|text| text.starts_with("dipper_"));
            names.extend(literals.map(str::to_owned));
        }
    }
    assert!(names.len() > 50, "too few names were found: {names:?}");
    names
}

/// Returns the labels of a metric, such as `{limit,kind}`, or nothing if it has none.
fn label_names(parsed: &Parsed, metric: &str) -> String {
    let prefixes = [format!("{metric}{{"), format!("{metric}_count{{")];
    let mut series = parsed.series.keys();
    let labels = series.find_map(|series| prefixes.iter().find_map(|prefix| series.strip_prefix(prefix)));
    labels.map_or_else(String::new, |labels| {
        let names = labels.split("\",").filter_map(|label| Some(label.split_once('=')?.0));
        format!("{{{}}}", names.collect::<Vec<_>>().join(","))
    })
}

#[test]
fn histogram_buckets_are_cumulative_and_match_the_count() {
    let text = page(&busy_member());
    let mut previous: Option<(String, f64)> = None;
    let mut ends = 0;
    for line in text.lines().filter(|line| line.contains("_bucket{")) {
        let (series, count) = line.rsplit_once(' ').expect("a value");
        let count: f64 = count.parse().expect("a number");
        let (labels, bound) = series.split_once("le=\"").expect("a bound");
        if let Some((before, smaller)) = &previous
            && before == labels
        {
            assert!(*smaller <= count, "{line}");
        }
        previous = Some((labels.to_owned(), count));
        if bound.starts_with("+Inf") {
            let total = labels
                .replace("_bucket{", "_count{")
                .replace(",{", "")
                .replace("{,", "{");
            let total = total.trim_end_matches([',', '{']).to_owned();
            let total = if total.contains('{') {
                format!("{total}}}")
            } else {
                total
            };
            assert!(
                text.lines().any(|line| line == format!("{total} {count}")),
                "{total} is {count}"
            );
            previous = None;
            ends += 1;
        }
    }
    let family = |line: &str| line.split(['{', ' ']).next().unwrap_or_default().to_owned();
    let totals = text
        .lines()
        .map(family)
        .filter(|family| family.ends_with("_seconds_count"));
    assert_eq!(ends, totals.count());
}

#[test]
fn metrics_used_by_alerts_and_dashboards_exist() {
    let parsed = parse(&page(&busy_member()));
    for name in USED_BY_ALERTS_AND_DASHBOARDS {
        assert!(parsed.kinds.contains_key(*name), "{name} is missing");
    }
    // Types that differ from what the name suggests.
    assert_eq!(parsed.kinds["etcd_server_proposals_committed_total"], "gauge");
    assert_eq!(parsed.kinds["etcd_network_snapshot_send_success"], "counter");
}

#[test]
fn rendered_values_and_labels_match_the_metrics_snapshot() {
    let series = parse(&page(&busy_member())).series;
    let expected = [
        ("etcd_server_is_leader", 1.0),
        ("etcd_server_id{server_id=\"abc\"}", 1.0),
        ("dipper_snapshots_installed_total", 4.0),
        ("dipper_zone_info{zone=\"east\"}", 1.0),
        ("dipper_zone_drained", 1.0),
        ("dipper_leader_in_best_zone", 0.0),
        ("etcd_network_snapshot_send_success{To=\"2\"}", 1.0),
        ("dipper_queue_dropped_total{queue=\"raft\"}", 1.0),
        ("etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"}", 3.0),
        ("etcd_disk_wal_fsync_duration_seconds_bucket{le=\"8.192\"}", 4.0),
        ("dipper_apply_duration_seconds_bucket{le=\"0.0001\"}", 3.0),
        ("etcd_network_active_peers{Local=\"abc\",Remote=\"1\"}", 1.0),
        ("etcd_mvcc_db_total_size_in_bytes", (1_u64 << 30) as f64),
        ("dipper_store_disk_bytes", (3_u64 << 30) as f64),
        ("etcd_cluster_version{cluster_version=\"3.7\"}", 1.0),
        (
            "etcd_server_request_duration_seconds_count{type=\"ReadonlyTxn\",success=\"true\"}",
            14.0,
        ),
        ("dipper_certificate_ends_seconds{side=\"client\"}", 7.0),
        (
            "etcd_debugging_server_alarms{server_id=\"abc\",alarm_type=\"NOSPACE\"}",
            1.0,
        ),
    ];
    for (name, value) in expected {
        assert_eq!(series.get(name), Some(&value), "{name}");
    }
    let put = "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}";
    assert_eq!(series.get(put), Some(&5.0));
}

#[test]
fn best_zone_is_the_best_one_that_has_a_voter_and_is_not_drained() {
    let member = |id, zone: &str| proto::node::Member {
        id,
        zone: zone.to_owned(),
        is_learner: id == 3,
        ..Default::default()
    };
    let names = |zones: &str| zones.chars().map(String::from).collect();
    for (leader, preferred, drained, wanted) in [
        (1, "", "", Some(true)),
        (1, "ab", "", Some(true)),
        (1, "ba", "", Some(false)),
        (1, "ba", "b", Some(true)),
        (1, "", "a", Some(false)),
        (1, "ca", "", Some(true)),
        (0, "a", "", None),
    ] {
        let membership = Membership {
            members: vec![member(1, "a"), member(2, "b"), member(3, "c")],
            preferred_zones: names(preferred),
            drained_zones: names(drained),
            ..Membership::default()
        };
        let mut status = Status::default();
        status.raft.leader = MemberId::from_raw(leader);
        let found = ZoneMetrics::of(&membership, &status).is_leader_in_best_zone;
        assert_eq!(found, wanted, "{leader}, {preferred:?}, {drained:?}");
    }
}

/// Evaluates the etcd mixin's `etcdDatabaseQuotaLowSpace` and `etcdDatabaseHighFragmentationRatio` alerts.
fn alerts_on_space(series: &BTreeMap<String, f64>) -> (bool, bool) {
    let total = series["etcd_mvcc_db_total_size_in_bytes"];
    let in_use = series["etcd_mvcc_db_total_size_in_use_in_bytes"];
    let low_space = total / series["etcd_server_quota_backend_bytes"] * 100.0 > 95.0;
    (low_space, in_use / total < 0.5 && in_use > 104_857_600.0)
}

#[test]
fn live_data_near_the_quota_fires_etcd_quota_alert_but_not_fragmentation_alert() {
    let mut snapshot = busy_member();
    assert_eq!(alerts_on_space(&parse(&page(&snapshot)).series), (false, false));
    snapshot.store.live_bytes = (2 << 30) / 100 * 96;
    assert_eq!(alerts_on_space(&parse(&page(&snapshot)).series), (true, false));
}

#[test]
fn queue_capacity_metric_is_exported_only_for_queues_with_their_own_limit() {
    let series = parse(&page(&busy_member())).series;
    let queues = |name: &str| series.keys().filter(|series| series.starts_with(name)).count();
    assert_eq!((queues("dipper_queue_depth"), queues("dipper_queue_capacity")), (2, 1));
    assert_eq!(queues("dipper_queue_dropped_total"), 1);
}

#[test]
fn unavailable_metrics_are_omitted() {
    let kinds = parse(&page(&MetricsSnapshot::default())).kinds;
    for name in [
        "etcd_cluster_version",
        "etcd_server_quota_backend_bytes",
        "etcd_network_peer_sent_bytes_total",
        "go_goroutines",
    ] {
        assert!(!kinds.contains_key(name), "{name}");
    }
}
