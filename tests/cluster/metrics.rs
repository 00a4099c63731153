//! Metrics of a running cluster. They are correct from the first scrape, and healthy members trigger none of the
//! Prometheus alerts in etcd's monitoring mixin.

use std::{collections::BTreeMap, time::Duration};

use testkit::{Cluster, Kind, wait::Wait};

/// The result of one scrape: the value of each series, keyed by its name and labels.
type Page = BTreeMap<String, f64>;

fn scrape(cluster: &Cluster, member: usize) -> Page {
    let (code, text) = cluster.http(member, "/metrics").unwrap();
    assert_eq!(code, 200, "{text}");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines
        .map(|line| {
            let (series, value) = line.rsplit_once(' ').unwrap();
            (series.to_owned(), value.parse().unwrap())
        })
        .collect()
}

/// Sums the series of a metric family whose labels contain one of `labels`.
fn sum(page: &Page, family: &str, labels: &[&str]) -> f64 {
    let series = page.iter().filter(|(series, _)| {
        let is_of_family = series.split('{').next() == Some(family);
        is_of_family && labels.iter().any(|label| series.contains(label))
    });
    series.map(|(_, value)| value).sum()
}

#[test]
fn counters_are_exported_before_their_first_increment() {
    let cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let page = scrape(&cluster, 0);
    let put = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
    for series in [
        format!("grpc_server_started_total{{{put}}}"),
        format!("grpc_server_handled_total{{grpc_code=\"Unavailable\",{put}}}"),
        "etcd_server_healthchecks_total{type=\"livez\",name=\"serializable_read\",status=\"error\"}".to_owned(),
    ] {
        assert_eq!(page.get(&series), Some(&0.0), "{series}");
    }
    for family in [
        "etcd_network_peer_sent_failures_total",
        "etcd_network_snapshot_send_failures",
        "etcd_network_disconnected_peers_total",
    ] {
        let peers = page.keys().filter(|series| series.starts_with(&format!("{family}{{")));
        assert_eq!(peers.count(), 2, "{family}");
    }
}

#[test]
fn http_endpoints_do_not_count_as_grpc_traffic() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let sent = || scrape(&cluster, 0)["etcd_network_client_grpc_sent_bytes_total"];
    let before = sent();
    for path in ["/metrics", "/metrics", "/health", "/readyz", "/version"] {
        cluster.http(0, path).unwrap();
    }
    let page = cluster.metrics(0).len() as f64;
    // Allow a small increase: the harness's readiness check may still send a few gRPC bytes as its connection closes.
    assert!(sent() - before < page / 10.0, "{before}, then {}", sent());
}

/// Evaluates the alert rules of etcd's mixin that are based on counts and sizes. Latency rules are skipped because they
/// would measure this machine's disk. Rules on `up` are skipped because Prometheus itself produces that metric.
#[test]
fn no_etcd_mixin_alert_fires_on_a_healthy_member() {
    let cluster = Cluster::start(Kind::Dipper, 3, &["--snapshot-count=50"]);
    let before: Vec<Page> = (0..3).map(|member| scrape(&cluster, member)).collect();
    let rpc = cluster.rpc(0);
    // Overwrite the same keys, so that the disk holds more than the live data.
    let mut noise = 1_u32;
    for number in 0..200 {
        let value = std::iter::repeat_with(|| {
            noise = noise.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (noise >> 24) as u8
        });
        let value: Vec<u8> = value.take(10_000).collect();
        rpc.put(format!("key-{}", number % 10).as_bytes(), &value).unwrap();
    }
    for member in 0..3 {
        let is_flushed = || scrape(&cluster, member)["dipper_store_disk_bytes"] >= 1e6;
        Wait::up_to(Duration::from_secs(30)).until(&format!("member {member} has flushed"), is_flushed);
    }
    let bad = [
        "Unknown",
        "FailedPrecondition",
        "ResourceExhausted",
        "Internal",
        "Unavailable",
        "DataLoss",
        "DeadlineExceeded",
    ];
    let bad = bad.map(|code| format!("grpc_code=\"{code}\""));
    let bad: Vec<&str> = bad.iter().map(String::as_str).collect();
    for (member, before) in before.iter().enumerate() {
        let page = scrape(&cluster, member);
        let grown = |family, labels: &[&str]| sum(&page, family, labels) - sum(before, family, labels);
        let (total, in_use) = (
            page["etcd_mvcc_db_total_size_in_bytes"],
            page["etcd_mvcc_db_total_size_in_use_in_bytes"],
        );
        let firing = [
            (
                "etcdMembersDown",
                grown("etcd_network_peer_sent_failures_total", &[""]) > 0.0,
            ),
            ("etcdNoLeader", page["etcd_server_has_leader"] < 1.0),
            (
                "etcdHighNumberOfLeaderChanges",
                page["etcd_server_leader_changes_seen_total"] >= 4.0,
            ),
            (
                "etcdHighNumberOfFailedGRPCRequests",
                grown("grpc_server_handled_total", &bad) > 0.01 * grown("grpc_server_handled_total", &[""]),
            ),
            (
                "etcdHighNumberOfFailedProposals",
                grown("etcd_server_proposals_failed_total", &[""]) > 0.0,
            ),
            (
                "etcdDatabaseQuotaLowSpace",
                total / page["etcd_server_quota_backend_bytes"] > 0.95,
            ),
            ("etcdDatabaseHighFragmentationRatio", in_use / total < 0.5),
        ];
        let firing: Vec<&str> = firing
            .iter()
            .filter(|(_, fires)| *fires)
            .map(|(name, _)| *name)
            .collect();
        assert!(firing.is_empty(), "member {member}: {firing:?}");
        assert!(
            (100_000.0..150_000.0).contains(&total),
            "expected ten live values of 10,000 bytes: {total}"
        );
    }
}
