//! Doctor, the console, metrics, health checks and error messages.

use std::time::Duration;

use testkit::{ctl::refusal, http::ask, proxy::Proxy};

use super::*;

const HINT: &str = "A restore has closed the cluster, and has not finished";

/// Returns the output of a command that fails for `user`, without waiting long for a leader.
fn fails_for(site: &Site, user: &str, line: &str) -> String {
    let login = format!("--user={user}:{PASSWORD}");
    let flags = [
        "--endpoints",
        site.cluster.client_url(0),
        "--command-timeout=3s",
        &login,
    ];
    refusal(&flags.into_iter().chain(line.split(' ')).collect::<Vec<_>>())
}

/// Sends a request through the JSON gateway as `user`, and returns the response's body.
fn post(site: &Site, user: &str, path: &str, body: &str) -> String {
    let url = site.cluster.client_url(0);
    let token = site.cluster.rpc(0).authenticate(user, PASSWORD).unwrap().token;
    let headers = format!("Authorization: {token}\r\nHost: localhost\r\nX-Dipper-Console: 1\r\n");
    ask(url, "POST", path, &headers, body, 1).lines.concat()
}

#[test]
fn closed_cluster_explains_itself_and_shows_the_backups_only_to_root() {
    let site = Site::new(3, &[]).with_auth().start();
    site.run(0, &format!("user add app:{PASSWORD}"));
    fill(&site, 0, "saved");
    let backup = save(&site);
    let stalled = Stalled::close(&site);
    assert_contains(&fails_for(&site, "root", "put key closed"), HINT);
    let report = site.assert_fails(0, "doctor --watch=1s", "No key has changed yet");
    assert_contains(&report, SOURCE);
    assert_eq!(site.cluster.metric(0, "dipper_restore_cleared"), 0.0);

    stalled.clear();
    for i in 0..3 {
        await_metric(&site, i, "dipper_restore_cleared", |value| value == 1.0);
        assert_eq!(site.cluster.metric(i, "dipper_restore_unfinished"), 1.0);
        for path in ["/livez", "/readyz", "/health"] {
            assert_eq!(site.cluster.http(i, path).unwrap().0, 200, "{path}");
        }
    }
    let save = format!("snapshot save {}", site.path("partial.db"));
    for line in [
        "get key",
        "history key",
        "lease list",
        "endpoint health",
        "endpoint hashkv",
        &save,
    ] {
        assert_contains(&fails_for(&site, "root", line), HINT);
    }
    assert_contains(&fails_for(&site, "app", "lease list"), HINT);
    assert_contains(&post(&site, "root", "/v3/kv/range", r#"{"key":"a2V5"}"#), NO_LEADER);

    let by_doctor = site.assert_fails(0, "doctor --watch=1s", "is the leader");
    let by_console = post(&site, "root", "/console/rpc/dipper.overview.Overview/Look", "{}");
    for report in [by_doctor, by_console] {
        assert_contains(&report, "the cluster cannot reopen as it was");
        assert_contains(&report, &format!("restore {SOURCE}"));
        assert_contains(&report, &format!("restore {WAY_BACK}"));
        assert!(!report.contains("has no leader"), "{report}");
    }
    let by_doctor = fails_for(&site, "app", "doctor --watch=1s");
    assert_contains(&by_doctor, "run dipperctl doctor as root");
    let by_console = post(&site, "app", "/console/rpc/dipper.overview.Overview/Look", "{}");
    assert_contains(&by_console, "A restore has closed the cluster");
    let pages = ["/metrics", "/debug/vars"].map(|path| site.cluster.http(0, path).unwrap().1);
    for text in pages.into_iter().chain([by_doctor, by_console]) {
        assert!(!text.contains("/backups/"), "{text}");
    }

    restore(&site, &backup);
    assert_eq!(site.cluster.metric(0, "dipper_restore_unfinished"), 0.0);
}

#[test]
fn write_whose_deadline_passes_during_an_attempt_names_the_restore() {
    let site = Site::new(1, &[]).start();
    Stalled::close(&site);
    // The client pauses for at most 100 ms between attempts, so its deadline would nearly always end one.
    let link = Proxy::start(site.cluster.address(0), Duration::from_millis(400));
    let text = refusal(&[
        "--endpoints",
        &link.url(),
        "--command-timeout=3s",
        "put",
        "key",
        "closed",
    ]);
    assert_contains(&text, HINT);
}

#[test]
fn lost_leader_is_not_blamed_on_a_restore() {
    let mut site = Site::new(2, &[]).start();
    site.lose(&[1], &[0]);
    let flags = ["--endpoints", site.cluster.client_url(0), "--command-timeout=1s"];
    let text = refusal(&[&flags[..], &["endpoint", "health"]].concat());
    assert!(!text.contains("restore"), "{text}");
}
