//! Web console tests that need no browser. The browser tests are in `jepsen/clients/browser`.

use std::time::Duration;

use serde_json::Value;

use testkit::{Cluster, Kind, http::ask, programs};

const LOOK: &str = "/console/rpc/dipper.overview.Overview/Look";
/// The `Host` header, which browsers always send and `ask` does not add.
const HOST: &str = "Host: localhost\r\n";
const STOPS_WITHIN: Duration = Duration::from_secs(20);

/// Returns the name and status of every member, as reported by the member at `url`.
fn members(url: &str) -> Vec<(String, Value)> {
    let answer = ask(url, "POST", LOOK, &format!("{HOST}X-Dipper-Console: 1\r\n"), "{}", 1);
    assert_eq!(answer.status, 200, "{:?}", answer.lines);
    let answer: Value = serde_json::from_str(&answer.lines[0]).unwrap();
    let members = answer["members"].as_array().unwrap().clone();
    let named = |member: Value| (member["name"].as_str().unwrap().to_owned(), member);
    members.into_iter().map(named).collect()
}

#[test]
#[ignore = "make test-compat: needs an earlier release"]
fn console_overview_omits_status_only_for_members_on_an_older_release() {
    let binary = programs::second_release();
    let mut cluster = Cluster::start(Kind::Other { binary }, 3, &[]);
    let new = Cluster::prepare(&std::env::temp_dir(), &Kind::Dipper, 1, &[]);
    for member in [0, 1] {
        assert!(cluster.stop(member, STOPS_WITHIN).success());
        cluster.member_mut(member).binary.clone_from(&new.member(0).binary);
        if member == 1 {
            cluster.member_mut(member).arguments.push("--console=false".to_owned());
        }
        cluster.restart_ready(member);
    }
    let page = |member| ask(cluster.client_url(member), "GET", "/console/", HOST, "", 1);
    assert_eq!((page(0).status, page(1).status, page(2).status), (200, 404, 404));
    let policy = page(0).header("content-security-policy").unwrap_or_default().to_owned();
    assert!(policy.contains("frame-ancestors 'none'"), "{policy}");

    let members = members(cluster.client_url(0));
    let silent: Vec<_> = members
        .iter()
        .map(|(name, member)| (name.as_str(), member["silent"].as_str().unwrap_or_default()))
        .collect();
    let earlier = "it runs an earlier release, which does not report its status to peers";
    assert_eq!(silent, [("m0", ""), ("m1", ""), ("m2", earlier)]);
    assert!(
        members[..2]
            .iter()
            .all(|(_, member)| member["memory_bytes"].is_string()),
        "{members:?}"
    );
}
