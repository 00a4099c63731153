//! The contents of the audit log: which requests get a line, and what a line says. `chain` tests its integrity, and
//! `failures` a log that cannot be written.

mod chain;
mod failures;
mod harness;
mod neighbours;

use std::{fs, io::Write as _, net::TcpStream, process::Command, time::Duration};

use api::rpc::Rpc;
use serde_json::{Value, json};
use testkit::{
    Cluster,
    ca::Authority,
    ctl::{dipperctl, dipperctl_path, refusal, run},
    http::ask,
    ports::Port,
    programs,
    rpc::block_on,
    wait::wait_for,
};

use self::harness::{
    SECRET, SECRET_BASE64, add_users, authorization, client, lines, lines_of, log_of, operations, post, prepare, start,
    token, verify,
};

/// The RPCs that are recorded for an exempt user too, in the order of the table.
const ALWAYS: &str = "MemberAdd MemberRemove MemberUpdate MemberPromote Alarm Defragment Snapshot MoveLeader Downgrade \
    AuthEnable Authenticate UserAdd UserDelete UserChangePassword UserGrantRole UserRevokeRole RoleAdd RoleDelete \
    RoleGrantPermission RoleRevokePermission MemberReplace ZonePrefer ZoneDrain ZoneUndrain Follow MoveStep \
    RaiseRevision Recover RestoreStep AuthDisable";
const NEVER: [Rpc; 7] = [
    Rpc::MemberList,
    Rpc::Status,
    Rpc::AuthStatus,
    Rpc::ZoneList,
    Rpc::Look,
    Rpc::ListMoved,
    Rpc::ListRestores,
];

/// Returns all RPCs, with the one that disables authentication last.
fn all_rpcs() -> impl Iterator<Item = Rpc> {
    let others = Rpc::ALL.iter().copied().filter(|rpc| *rpc != Rpc::AuthDisable);
    others.chain([Rpc::AuthDisable])
}

/// Calls every RPC through the console, with a secret in each field that can hold one.
fn call_every_rpc(cluster: &Cluster, token: &str) {
    for rpc in all_rpcs() {
        let put = json!({"key": "aw==", "value": SECRET_BASE64});
        let mut body = json!({
            "key": "aw==", "value": SECRET_BASE64, "password": SECRET, "hashedPassword": SECRET, "action": 2,
            "name": if rpc == Rpc::Lock { "bG9jaw==" } else { "bmFtZQ==" },
            "compare": [{"key": "aw==", "target": "VALUE", "value": SECRET_BASE64}], "success": [{"request_put": put}],
            "create_request": {"key": "aw=="}, "operations": [{"id": 1, "put": put}], "interval_ms": 100,
        });
        if rpc == Rpc::Downgrade {
            body = json!({});
        }
        let path = format!("/console/rpc/{}/{}", rpc.service(), rpc.method());
        let headers = authorization(token) + "Host: localhost\r\nx-dipper-console: 1\r\n";
        ask(cluster.client_url(0), "POST", &path, &headers, &body.to_string(), 0);
    }
}

#[test]
fn every_rpc_is_recorded_unless_it_only_reports_status() {
    let cluster = start(1, &[]);
    add_users(&cluster);
    let root = token(&cluster, "root");

    let denied = lines_of(&cluster, || call_every_rpc(&cluster, ""));
    let expected = all_rpcs().filter(|rpc| *rpc != Rpc::AuthStatus);
    assert_eq!(operations(&denied), expected.map(Rpc::method).collect::<Vec<_>>());
    assert!(
        denied
            .iter()
            .all(|line| line["result"] == "denied" && line["user"] == ""),
        "{denied:#?}"
    );

    let served = lines_of(&cluster, || call_every_rpc(&cluster, &root));
    let expected = all_rpcs().filter(|rpc| !NEVER.contains(rpc));
    let expected = expected.map(|rpc| if rpc == Rpc::Stream { "Put" } else { rpc.method() });
    assert_eq!(operations(&served), expected.collect::<Vec<_>>());
    for line in served.iter().filter(|line| line["operation"] != "Authenticate") {
        assert!(line["user"] == "root" && line["via"] == "console", "{line}");
        assert!(
            line["revision"].is_i64() && (line["result"] == "ok" || line["result"] == "failed"),
            "{line}"
        );
    }

    let text = fs::read_to_string(log_of(&cluster, 0)).unwrap();
    for secret in [SECRET, SECRET_BASE64, &root] {
        assert!(!text.contains(secret), "{secret}");
    }
}

#[test]
fn exempt_user_is_recorded_only_for_logins_administration_and_denials() {
    let cluster = start(1, &["--audit-exempt-users=root"]);
    add_users(&cluster);
    for streams in [false, true] {
        let k8s = client(&cluster, "k8s", streams);
        let lines = lines_of(&cluster, || {
            block_on(async {
                k8s.put("app/a", SECRET).await.unwrap();
                k8s.get("app/a").await.unwrap();
                k8s.watch("app/a").open().await.unwrap();
                k8s.get("other").await.unwrap_err();
            });
        });
        let denial = json!({"operation": "Range", "user": "k8s", "via": "grpc", "key": "other", "result": "denied",
            "error": "etcdserver: permission denied", "revision": 2 + u8::from(streams)});
        assert_eq!(lines, [denial]);
    }
    let root = token(&cluster, "root");
    let lines = lines_of(&cluster, || call_every_rpc(&cluster, &root));
    assert_eq!(operations(&lines), ALWAYS.split(' ').collect::<Vec<_>>());
}

/// Returns a line of `ann` that has succeeded, unless `fields` say otherwise.
fn of_ann(operation: &str, fields: &Value) -> Value {
    let mut line = json!({"operation": operation, "user": "ann", "via": "grpc", "result": "ok"});
    line.as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    line
}

#[test]
fn line_has_the_keys_result_and_revision_of_its_request() {
    for streams in [false, true] {
        let cluster = start(1, &[]);
        add_users(&cluster);
        let ann = client(&cluster, "ann", streams);
        let forged = b"app/\"}\n{\"seq\":1,\\\xff".as_slice();
        let lines = lines_of(&cluster, || {
            block_on(async {
                ann.put("app/a", SECRET).await.unwrap();
                ann.put(forged, vec![7; 1 << 20]).await.unwrap();
                ann.get("app/").prefix().await.unwrap();
                ann.get("app/a").revision(9).await.unwrap_err();
                ann.watch("app/").prefix().start_revision(2).open().await.unwrap();
                ann.delete("app/a").prev_kv().await.unwrap();
                ann.put("other", SECRET).await.unwrap_err();
                ann.user_delete("root").await.unwrap_err();
            });
        });
        let (future, denied) = (proto::Error::FutureRev.text(), proto::Error::PermissionDenied.text());
        let expected = [
            ("Put", json!({"key": "app/a", "revision": 2})),
            ("Put", json!({"key": "app/\"}\n{\"seq\":1,\\\\\\xff", "revision": 3})),
            ("Range", json!({"key": "app/", "range_end": "app0", "revision": 3})),
            (
                "Range",
                json!({"key": "app/a", "at_revision": 9, "result": "failed", "error": future, "revision": 3}),
            ),
            (
                "Watch",
                json!({"key": "app/", "range_end": "app0", "at_revision": 2, "revision": 3}),
            ),
            (
                "DeleteRange",
                json!({"key": "app/a", "prev_kv": true, "deleted": 1, "revision": 4}),
            ),
            (
                "Put",
                json!({"key": "other", "result": "denied", "error": denied, "revision": 4}),
            ),
            (
                "UserDelete",
                json!({"target_user": "root", "result": "denied", "error": denied, "revision": 4}),
            ),
        ];
        assert_eq!(
            lines,
            expected.map(|(operation, fields)| of_ann(operation, &fields)),
            "{streams}"
        );
    }
}

#[test]
fn transaction_lists_every_key_and_its_branch() {
    let cluster = start(1, &[]);
    add_users(&cluster);
    let ann = token(&cluster, "ann");
    let (a, b, c) = ("YXBwL2E=", "YXBwL2I=", "YXBwL2M=");
    let nested = json!({"success": [{"request_delete_range": {"key": b, "range_end": c}}]});
    let txn = json!({
        "compare": [{"key": a, "target": "VALUE", "value": SECRET_BASE64}],
        "success": [{"request_range": {"key": c}}],
        "failure": [{"request_put": {"key": a, "value": SECRET_BASE64}}, {"request_txn": nested}],
    });
    let lines = lines_of(&cluster, || assert_eq!(post(&cluster, &ann, "kv/txn", &txn).0, 200));
    let delete = json!({"operation": "DeleteRange", "key": "app/b", "range_end": "app/c"});
    let expected = json!({
        "via": "gateway", "succeeded": false, "nested_succeeded": [true], "revision": 2,
        "compare": [{"key": "app/a"}],
        "success": [{"operation": "Range", "key": "app/c"}],
        "failure": [
            {"operation": "Put", "key": "app/a"},
            {"operation": "Txn", "compare": [], "success": [delete], "failure": []},
        ],
    });
    assert_eq!(lines, [of_ann("Txn", &expected)]);
}

#[test]
fn failed_login_names_its_user_only_if_that_user_exists() {
    let cluster = start(1, &[]);
    add_users(&cluster);
    let lines = lines_of(&cluster, || {
        for (name, password) in [("k8s", SECRET), ("ann", "wrong"), (SECRET, "ann")] {
            post(
                &cluster,
                "",
                "auth/authenticate",
                &json!({"name": name, "password": password}),
            );
        }
    });
    let found: Vec<_> = lines.iter().map(|line| json!([line["user"], line["result"]])).collect();
    assert_eq!(json!(found), json!([["k8s", "ok"], ["ann", "denied"], ["", "denied"]]));
}

#[test]
fn lease_lines_share_the_id_and_a_denied_stream_is_never_shown_as_granted() {
    let cluster = start(1, &[]);
    add_users(&cluster);
    let (ann, root) = (token(&cluster, "ann"), token(&cluster, "root"));
    let mut id = Value::Null;
    let lines = lines_of(&cluster, || {
        id = post(&cluster, &ann, "lease/grant", &json!({"TTL": 600, "ID": 0xabc})).1["ID"].take();
        post(&cluster, &ann, "lease/keepalive", &json!({"ID": id}));
        post(&cluster, &root, "kv/put", &json!({"key": "aw==", "lease": id}));
        post(&cluster, &ann, "lease/keepalive", &json!({"ID": id}));
        post(&cluster, &ann, "election/observe", &json!({"name": "aw=="}));
        post(
            &cluster,
            &root,
            "auth/user/get",
            &json!({"name": format!("ann:{SECRET}")}),
        );
    });
    let id = format!("{:016x}", id.as_str().unwrap().parse::<i64>().unwrap());
    let found = lines
        .iter()
        .map(|line| json!([line["operation"], line["lease"], line["result"]]));
    let expected = json!([
        ["LeaseGrant", id, "ok"],
        ["LeaseKeepAlive", id, "ok"],
        ["Put", id, "ok"],
        ["LeaseKeepAlive", id, "denied"],
        ["Observe", null, "denied"],
        ["UserGet", null, "failed"],
    ]);
    assert_eq!(found.collect::<Value>(), expected);
    assert_eq!(lines[5]["target_user"], "ann:...");
}

#[test]
fn watch_of_a_compacted_revision_ends_with_a_failure() {
    let cluster = start(1, &[]);
    for _ in 0..2 {
        post(&cluster, "", "kv/put", &json!({"key": "aw=="}));
    }
    post(&cluster, "", "kv/compaction", &json!({"revision": 3}));
    let request = json!({"create_request": {"key": "aw==", "start_revision": 2}}).to_string();
    let lines = lines_of(&cluster, || {
        ask(cluster.client_url(0), "POST", "/v3/watch", "", &request, 2);
    });
    let found = lines
        .iter()
        .map(|line| json!([line["key"], line["result"], line["error"]]));
    let expected = json!([["k", "ok", null], ["k", "failed", proto::Error::Compacted.text()]]);
    assert_eq!(found.collect::<Value>(), expected);
}

#[test]
fn observer_without_permission_is_not_shown_as_granted_without_a_quorum() {
    let mut cluster = start(2, &[]);
    add_users(&cluster);
    let ann = token(&cluster, "ann");
    cluster.kill(1);
    assert_ne!(
        post(&cluster, &ann, "election/observe", &json!({"name": "aw=="})).0,
        200
    );
    let observed = || {
        lines(&log_of(&cluster, 0))
            .into_iter()
            .find(|line| line["operation"] == "Observe")
    };
    wait_for("the line", || observed().is_some());
    assert_eq!(observed().unwrap()["result"], "failed");
}

#[test]
fn restore_is_recorded_at_the_first_start_only() {
    let mut cluster = start(1, &[]);
    post(&cluster, "", "kv/put", &json!({"key": "aw=="}));
    let snapshot = cluster.directory().join("snapshot.db").display().to_string();
    dipperctl(&["--endpoints", cluster.client_url(0), "snapshot", "save", &snapshot]);
    cluster.kill(0);
    fs::remove_dir_all(&cluster.member(0).data_dir).unwrap();
    cluster.restore_all(dipperctl_path().as_ref(), &["snapshot", "restore", &snapshot]);
    for _ in 0..2 {
        cluster.start_all_and_probe("/readyz");
        assert!(cluster.stop(0, Duration::from_mins(1)).success());
    }
    let mut lines = lines(&log_of(&cluster, 0));
    lines.retain(|line| line["operation"] != "Membership" && line["operation"] != "Range");
    let expected = ["Start", "Put", "Snapshot", "Start", "Restore", "Stop", "Start", "Stop"];
    assert_eq!(operations(&lines), expected);
    assert_eq!(lines[4]["revision"], 1_000_000_002);
}

#[test]
fn revoked_streams_and_abandoned_requests_are_recorded() {
    let cluster = start(1, &[]);
    add_users(&cluster);
    let (k8s, root) = (client(&cluster, "k8s", false), client(&cluster, "root", false));
    let has_line = |operation: &str, user: &str, result: &str| {
        let expected = json!([operation, user, result]);
        let is_it = |line: &Value| json!([line["operation"], line["user"], line["result"]]) == expected;
        wait_for(&expected.to_string(), || lines(&log_of(&cluster, 0)).iter().any(is_it));
    };
    let (k8s_token, name) = (token(&cluster, "k8s"), json!({"name": "YXBwL2U="}));
    let (_, elected) = post(&cluster, &k8s_token, "election/campaign", &name);

    // The second candidate waits, and its client gives up.
    let request = format!(
        "POST /v3/election/campaign HTTP/1.1\r\nHost: localhost\r\n{}Content-Length: {}\r\n\r\n{name}",
        authorization(&token(&cluster, "ann")),
        name.to_string().len()
    );
    let mut second = TcpStream::connect(cluster.address(0)).unwrap();
    second.write_all(request.as_bytes()).unwrap();
    wait_for("the second candidate", || {
        block_on(async { root.get("app/e").prefix().await }).unwrap().count == 2
    });
    drop(second);
    has_line("Campaign", "ann", "canceled");

    let _watch = block_on(k8s.watch("app/a").open()).unwrap();
    let mut observer = TcpStream::connect(cluster.address(0)).unwrap();
    let request = request.replace("campaign", "observe");
    observer.write_all(request.as_bytes()).unwrap();
    has_line("Observe", "ann", "ok");
    block_on(root.role_delete("app")).unwrap();
    let proclaim = json!({"leader": elected["leader"], "value": SECRET_BASE64});
    assert_eq!(
        post(&cluster, &token(&cluster, "root"), "election/proclaim", &proclaim).0,
        200
    );
    has_line("Observe", "ann", "denied");
    block_on(async { root.put("app/a", SECRET).await }).unwrap();
    has_line("Watch", "k8s", "denied");
}

/// Starts a member like kubeadm's: clients need a certificate, and authentication is disabled. Returns the URL, and the
/// connection flags for each of `names`.
fn start_with_certificates<const N: usize>(names: [&str; N]) -> (Cluster, Port, [[String; 3]; N]) {
    let (mut cluster, port) = (prepare(1, &["--client-cert-auth"]), Port::reserve());
    let ca = Authority::new(cluster.directory(), "ca");
    let (server, member) = (ca.certify("server", 1), cluster.member_mut(0));
    member.arguments.extend([
        format!("--listen-client-urls=https://{},{}", port.address(), member.client_url),
        format!("--cert-file={}", server.certificate.display()),
        format!("--key-file={}", server.key.display()),
        format!("--trusted-ca-file={}", ca.file().display()),
    ]);
    cluster.start_all_and_probe("/readyz");
    let flags = names.map(|name| {
        let client = ca.certify(name, 2);
        [("cacert", ca.file()), ("cert", client.certificate), ("key", client.key)]
            .map(|(flag, path)| format!("--{flag}={}", path.display()))
    });
    (cluster, port, flags)
}

fn put_with(program: &str, port: &Port, flags: &[String]) -> bool {
    let mut arguments: Vec<_> = flags.iter().map(String::as_str).collect();
    arguments.extend(["put", "a", SECRET]);
    run(program, &format!("https://{}", port.address()), &arguments, "")
        .status
        .success()
}

#[test]
fn certificate_names_the_user_while_authentication_is_disabled() {
    let (cluster, port, [k8s, ann]) = start_with_certificates(["k8s", "ann"]);
    let lines = lines_of(&cluster, || {
        assert!(put_with(dipperctl_path(), &port, &k8s) && put_with(dipperctl_path(), &port, &ann));
        // A load balancer's TCP check is not a denial.
        drop(TcpStream::connect(port.address()).unwrap());
        wait_for("the check", || {
            cluster.member(0).log_text().contains("rejected connection")
        });
    });
    assert_eq!(lines, [of_ann("Put", &json!({"key": "a", "revision": 3}))]);

    let lines = lines_of(&cluster, || {
        assert!(!put_with(
            dipperctl_path(),
            &port,
            &[ann[0].clone(), "--command-timeout=2s".to_owned()]
        ));
    });
    let error = "peer sent no certificates";
    assert_eq!(
        lines[0],
        json!({"operation": "Handshake", "user": "", "result": "denied", "error": error})
    );
}

#[test]
#[ignore = "make test-compat: needs etcdctl and curl"]
fn etcdctl_and_curl_are_audited_under_their_certificates() {
    let (cluster, port, [k8s, ann]) = start_with_certificates(["k8s", "ann"]);
    let etcdctl = programs::etcdctl();
    let lines = lines_of(&cluster, || {
        assert!(put_with(etcdctl.to_str().unwrap(), &port, &k8s));
        assert!(put_with(etcdctl.to_str().unwrap(), &port, &ann));
        // The gateway ignores the certificate's name, so even an exempt one is recorded.
        let url = format!("https://{}/v3/kv/range", port.address());
        let flags = k8s
            .iter()
            .flat_map(|flag| <[_; 2]>::from(flag.split_once('=').unwrap()));
        let curl = Command::new("curl")
            .args(flags)
            .args(["-fsS", "-d", r#"{"key":"YQ=="}"#, &url])
            .output();
        assert!(curl.as_ref().unwrap().status.success(), "{curl:?}");
    });
    let range = json!({"user": "", "certificate": "k8s", "via": "gateway", "key": "a", "revision": 3});
    assert_eq!(
        lines,
        [
            of_ann("Put", &json!({"key": "a", "revision": 3})),
            of_ann("Range", &range)
        ]
    );
}

#[test]
fn member_records_its_own_actions() {
    let mut cluster = prepare(2, &["--zone=east", "--backup-interval=1h"]);
    let password = cluster.directory().join("password");
    fs::write(&password, SECRET).unwrap();
    let backups = format!("--backup-dir={}", cluster.directory().join("backups").display());
    cluster.member_mut(1).arguments.push(backups.clone() + "-1");
    let root = format!("--initial-root-password-file={}", password.display());
    cluster.member_mut(0).arguments.extend([backups, root]);
    cluster.start_all_and_probe("/readyz");
    let log = log_of(&cluster, 0);
    let find = |operation: &str| lines(&log).into_iter().rfind(|line| line["operation"] == operation);
    let zones = || {
        let members = find("Membership")?["members"].as_array()?.clone();
        Some(members.iter().map(|member| member["zone"].clone()).collect::<Value>())
    };
    wait_for("the labels", || zones() == Some(json!(["east", "east"])));
    wait_for("root and a backup", || {
        find("InitialRootUser").and(find("ScheduledBackup")).is_some()
    });
    assert_eq!(lines(&log)[0]["exempt_users"], json!(["k8s"]));

    assert!(cluster.stop(0, Duration::from_mins(1)).success());
    assert_eq!(
        lines(&log).pop().map(|line| json!([line["operation"], line["result"]])),
        Some(json!(["Stop", "ok"]))
    );
    cluster.kill(1);
    cluster.member_mut(0).arguments.push("--force-new-cluster".to_owned());
    cluster.restart(0);
    wait_for("the forced cluster", || {
        zones().is_some_and(|zones| zones.as_array().unwrap().len() == 1)
    });
    assert_eq!(find("ForceNewCluster").unwrap()["removed"].as_array().unwrap().len(), 1);
    verify(&[&log]);
}

#[test]
fn doctor_reports_members_that_differ_in_their_audit_settings() {
    let mut cluster = prepare(3, &[]);
    cluster
        .member_mut(1)
        .arguments
        .push("--audit-exempt-users=ann".to_owned());
    cluster.member_mut(2).arguments.push("--audit-log=".to_owned());
    cluster.start_all_and_probe("/readyz");
    let doctor = ["--endpoints", cluster.client_url(0), "doctor", "--watch=0s"];
    let report = refusal(&doctor);
    assert!(report.contains("are not recorded: --audit-log is not set"), "{report}");
    assert!(report.contains("--audit-exempt-users differs"), "{report}");
    assert!(cluster.member(2).log_text().contains("the audit log is off"));
}
