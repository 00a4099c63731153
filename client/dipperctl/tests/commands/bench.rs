//! Tests that the store has applied every operation that the Kubernetes workloads of `dipperctl bench` report.

use serde_json::Value;

use super::members::{Members, dipperctl, refusal};

/// Runs a benchmark, and returns its operation count and its standard error.
fn bench(members: &Members, args: &str) -> (u64, String) {
    let line = format!("--endpoints {} -w json bench {args}", members.endpoints());
    let output = dipperctl(&line.split(' ').collect::<Vec<_>>());
    let (report, rest) = output.split_once('\n').unwrap();
    let report: Value = serde_json::from_str(report).unwrap();
    assert_eq!(report["errors"].to_string(), "{}");
    (report["operations"].as_u64().unwrap(), rest.to_owned())
}

#[tokio::test]
async fn kubernetes_workloads_apply_every_reported_operation() {
    let members = Members::start();
    let client = members.client();
    // With more clients than keys, some compare-and-swaps conflict and are retried.
    let renew = "renew --key-prefix /leases/ --key-space-size 50 --total 150 --clients 64";
    for version in [3, 6] {
        assert_eq!(bench(&members, renew), (150, String::new()));
        let leases = client.get("/leases/").prefix().send().await.unwrap();
        let versions: Vec<_> = leases.kvs.iter().map(|lease| lease.version).collect();
        assert_eq!(versions, [version; 50]);
    }
    let (steps, slow) = bench(&members, "pods --key-prefix /pods/ --total 32 --clients 1 --slow 0s");
    assert_eq!((steps, slow.matches("slow: due ").count()), (32, 32));
    // After 32 steps, 10 pods have been created, bound and deleted, and one more is bound.
    let pods = client.get("/pods/").prefix().send().await.unwrap();
    assert_eq!(pods.header.unwrap().revision, 1 + 300 + 32);
    assert_eq!(pods.kvs.iter().map(|pod| pod.version).collect::<Vec<_>>(), [2]);
    for (prefix, keys) in [("/leases/", 50), ("", 51), ("/nodes/", 0)] {
        assert_eq!(bench(&members, &format!("list {prefix}")).0, keys);
    }
    assert!(refusal(&["bench", "renew", "--key-space-size", "100000001"]).contains("must not exceed 100000000"));
}
