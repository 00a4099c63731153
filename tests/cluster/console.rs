//! Web console tests that need no browser. The browser tests are in `tests/clients/browser`.

use std::{fs, path::Path, time::Duration};

use serde_json::Value;

use testkit::{Cluster, Kind, files::files_below, http::ask, programs};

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
fn console_serves_all_of_its_files_under_a_strict_policy() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let get = |name: &str| {
        let path = format!("/console/{name}");
        ask(cluster.client_url(0), "GET", &path, HOST, "", usize::MAX)
    };
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../raft-node/console");
    let shipped_from_vendor = ["vendor/codemirror.min.js", "vendor/LICENSES"];
    for file in files_below(&directory) {
        let name = file.to_str().unwrap();
        let response = get(name);
        if name.starts_with("vendor/") && !shipped_from_vendor.contains(&name) {
            assert_eq!(response.status, 404, "{name} is only an input of the editor's build");
            continue;
        }
        assert_eq!(response.status, 200, "add {name} to FILES in api/src/web/console.rs");
        let content = fs::read_to_string(directory.join(&file)).unwrap();
        assert!(content.lines().eq(&response.lines), "{name} differs from its file");
    }
    let schema = include_str!("../../proto/kubernetes/schema.js");
    assert!(schema.lines().eq(&get("values/kubernetes-schema.js").lines));

    for (name, content_type) in [
        ("", "text/html"),
        ("main.js", "text/javascript"),
        ("styles/base.css", "text/css"),
        ("icon.svg", "image/svg+xml"),
        ("vendor/LICENSES", "text/plain"),
    ] {
        let response = get(name);
        assert!(
            response.header("content-type").unwrap().starts_with(content_type),
            "{name}"
        );
        let policy = response.header("content-security-policy").unwrap();
        assert!(
            policy.starts_with("default-src 'none'") && !policy.contains("unsafe"),
            "{policy}"
        );
    }
}

#[test]
fn root_path_leads_only_browsers_to_the_console() {
    let get = |cluster: &Cluster, accept: &str| {
        let headers = format!("{HOST}Accept: {accept}\r\n");
        let response = ask(cluster.client_url(0), "GET", "/", &headers, "", 1);
        (response.status, response.header("location").map(str::to_owned))
    };
    let browser = "text/html,application/xhtml+xml,*/*;q=0.8";
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    assert_eq!(get(&cluster, browser), (307, Some("console/".to_owned())));
    assert_eq!(get(&cluster, "*/*"), (404, None));
    let without_console = Cluster::start(Kind::Dipper, 1, &["--console=false"]);
    assert_eq!(get(&without_console, browser), (404, None));
}

#[test]
fn console_overview_counts_the_archive_as_a_backup() {
    let archive = tempfile::tempdir().unwrap();
    let flag = format!("--backup-to={}", archive.path().display());
    let age = |cluster: &Cluster| members(cluster.client_url(0))[0].1["backup_age_seconds"].as_f64();
    assert_eq!(age(&Cluster::start(Kind::Dipper, 1, &[])), None);
    let (cluster, began) = (Cluster::start(Kind::Dipper, 1, &[&flag]), std::time::Instant::now());
    while age(&cluster) != Some(1.0) {
        assert!(began.elapsed() < Duration::from_mins(1), "{:?}", age(&cluster));
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
#[ignore = "make test-compat: needs the last release"]
fn console_overview_has_the_status_of_every_member_during_an_upgrade() {
    let binary = programs::last_release();
    let mut cluster = Cluster::start(Kind::Other { binary }, 3, &[]);
    let new = Cluster::prepare_dipper(1, &[]);
    for member in [0, 1] {
        assert!(cluster.stop(member, STOPS_WITHIN).success());
        cluster.member_mut(member).binary.clone_from(&new.member(0).binary);
        if member == 1 {
            cluster.member_mut(member).arguments.push("--console=false".to_owned());
        }
        cluster.restart_ready(member);
    }
    let page = |member| ask(cluster.client_url(member), "GET", "/console/", HOST, "", 1);
    assert_eq!((page(0).status, page(1).status, page(2).status), (200, 404, 200));
    let policy = page(0).header("content-security-policy").unwrap_or_default().to_owned();
    assert!(policy.contains("frame-ancestors 'none'"), "{policy}");

    let members = members(cluster.client_url(0));
    let silent: Vec<_> = members
        .iter()
        .map(|(name, member)| (name.as_str(), member["silent"].as_str().unwrap_or_default()))
        .collect();
    assert_eq!(silent, [("m0", ""), ("m1", ""), ("m2", "")]);
    assert!(
        members.iter().all(|(_, member)| member["memory_bytes"].is_string()),
        "{members:?}"
    );
}
