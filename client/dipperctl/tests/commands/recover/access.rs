//! How a recovery reaches its members: credentials without a quorum, TLS, and load balancers.

use std::{fs, time::Duration};

use dipper_client::etcdserverpb::{AuthenticateRequest, auth_client::AuthClient};
use proto::recovery::RecoverRequest;
use testkit::{
    ca::Authority,
    files,
    ports::Port,
    proxy::Proxy,
    rpc::block_on,
    site::{PASSWORD, Site},
    text::assert_contains,
};

use crate::members::{DIPPERCTL, dipperctl, refusal, run, wait_for};

#[test]
fn member_without_a_quorum_shows_its_status_but_no_keys_to_a_new_login() {
    let mut site = Site::new(2, &[]).with_auth();
    let audit_log = site.cluster.directory().join("audit.log");
    site.add_flag(0, &format!("--audit-log={}", audit_log.display()));
    let mut site = site.start();
    site.run(0, "put key value");
    site.run(0, "user add app:secret");
    let url = site.cluster.client_url(0).to_owned();
    let token = block_on(async {
        let channel = tonic::transport::Endpoint::new(url.clone()).unwrap().connect_lazy();
        let (name, password) = ("root".to_owned(), PASSWORD.to_owned());
        let mut auth = AuthClient::new(channel);
        let response = auth.authenticate(AuthenticateRequest { name, password }).await;
        response.unwrap().into_inner().token
    });
    site.lose(&[1], &[0]);

    for login in [format!("--user=root:{PASSWORD}"), format!("--auth-jwt-token={token}")] {
        let succeeds = |line: &[&str]| dipperctl(&[&["--endpoints", &url, &login], line].concat());
        let fails = |line: &[&str]| refusal(&[&["--endpoints", &url, &login], line].concat());
        assert!(succeeds(&["endpoint", "status", "-w", "json"]).contains("raftAppliedIndex"));
        assert!(succeeds(&["member", "list", "--consistency=s"]).contains("m1"));
        assert!(fails(&["doctor"]).contains("1 of 2 voting members"));
        assert!(fails(&["recover"]).contains("Plan: m0"));
    }
    let read = block_on(site.client(0).get("key").serializable().into_future());
    assert_eq!(read.unwrap_err().row(), Some(&proto::Error::InvalidAuthToken));
    for (login, reason) in [
        ("--user=app:secret", "permission denied"),
        ("--user=root:wrong", "invalid user ID or password"),
        ("--user=", "user name is empty"),
    ] {
        let text = refusal(&["--endpoints", &url, login, "--command-timeout=3s", "recover", "--yes"]);
        assert!(text.contains(reason), "{login}: {text}");
    }
    assert_eq!(site.times_forced(0), 0);
    wait_for("the audit log to name the user who was denied", || {
        let fields = [r#""operation":"Recover""#, r#""user":"app""#, r#""result":"denied""#];
        let text = fs::read_to_string(&audit_log).unwrap();
        text.lines().any(|line| fields.iter().all(|field| line.contains(field)))
    });
    let rejected_logins = || {
        fs::read_to_string(&audit_log)
            .unwrap()
            .matches("invalid user ID")
            .count()
    };
    wait_for("the audit log to have the rejected login", || rejected_logins() > 0);
    assert_eq!(rejected_logins(), 1);
}

#[test]
fn failed_login_reports_the_running_member_and_not_the_one_that_is_down() {
    let mut site = Site::new(2, &[]).with_auth().start();
    site.lose(&[1], &[0]);
    let endpoints = [0, 1].map(|member| site.cluster.client_url(member)).join(",");
    for (password, command, reason) in [
        (PASSWORD, "get key", "may lack a quorum"),
        (PASSWORD, "put key 1", "may lack a quorum"),
        (PASSWORD, "watch key", "may lack a quorum"),
        (PASSWORD, "lease keep-alive 1", "may lack a quorum"),
        ("wrong", "member list --consistency=s", "invalid user ID or password"),
        ("wrong", "doctor", "invalid user ID or password"),
    ] {
        let line = format!("--endpoints={endpoints} --user=root:{password} --command-timeout=3s {command}");
        let text = refusal(&line.split(' ').collect::<Vec<_>>());
        assert!(text.contains(reason), "{command}: {text}");
        let blames_the_network = text.contains("deadline exceeded") || text.contains("no member is reachable");
        assert!(password == PASSWORD || !blames_the_network, "{command}: {text}");
    }
}

#[test]
fn keep_alive_with_a_wrong_password_fails_after_one_login() {
    let mut site = Site::new(1, &[]).with_auth();
    let audit_log = site.cluster.directory().join("audit.log");
    site.add_flag(0, &format!("--audit-log={}", audit_log.display()));
    let site = site.start();
    let arguments = ["--user=root:wrong", "lease", "keep-alive", "1"];
    let output = run(DIPPERCTL, site.cluster.client_url(0), &arguments, "");
    assert_eq!(
        (output.status.code(), &output.stdout[..]),
        (Some(2), &b""[..]),
        "{output:?}"
    );
    let denials = || {
        fs::read_to_string(&audit_log)
            .unwrap()
            .matches("invalid user ID")
            .count()
    };
    wait_for("the audit log to have the rejected login", || denials() > 0);
    assert_eq!(denials(), 1);
}

#[test]
fn learner_accepts_a_login_only_without_a_leader_and_can_be_recovered() {
    let mut site = Site::new(2, &[]).start();
    let learner = site.cluster.add_newcomer(true);
    site.cluster.restart(learner);
    site.enable_auth();
    site.fill(0, "before");
    let (revision, state) = site.state(0);
    wait_for("the learner to catch up", || {
        let (_, page) = site.cluster.http(learner, "/metrics").unwrap_or_default();
        files::metric(&page, "etcd_debugging_mvcc_current_revision") == Some(revision as f64)
    });
    let client = site.client(learner).with_deadline(Duration::from_secs(2));
    let refused = block_on(client.recover(&RecoverRequest::default())).unwrap_err();
    assert!(refused.to_string().contains("not supported for learner"), "{refused}");
    let (url, login) = (site.cluster.client_url(learner), format!("--user=root:{PASSWORD}"));
    let text = refusal(&["--endpoints", url, &login, "--command-timeout=2s", "doctor"]);
    assert!(text.contains("Add a voting member to --endpoints"), "{text}");
    site.lose(&[0, 1], &[learner]);

    let read = block_on(site.client(learner).get("key/1").serializable().into_future());
    assert_eq!(read.unwrap_err().row(), Some(&proto::Error::InvalidAuthToken));
    let text = site.run(learner, "recover --yes");
    assert!(text.contains("Recovered: m2"), "{text}");
    site.assert_raised(learner, revision, &state);
}

#[test]
fn root_certificate_recovers_over_tls_and_never_falls_back_to_plaintext() {
    let mut site = Site::new(4, &[]).with_auth();
    let ca = Authority::new(site.cluster.directory(), "ca");
    let (server, root, ca) = (ca.certify("server", 1), ca.certify("root", 2), ca.file());
    let ports = [(); 4].map(|()| Port::reserve());
    let urls = ports.each_ref().map(|port| format!("https://{}", port.address()));
    for (i, url) in urls.iter().enumerate() {
        // The members advertise only their plaintext client URLs.
        site.add_flag(i, &format!("--listen-client-urls={url},{}", site.cluster.client_url(i)));
        let peer_url = site.cluster.member(i).peer_url.clone();
        let secure = peer_url.replace("http:", "https:");
        site.cluster.advertise(&peer_url, &secure);
        site.add_flag(i, &format!("--listen-peer-urls={secure}"));
    }
    for side in ["", "peer-"] {
        site.add_to_all(&format!("--{side}cert-file={}", server.certificate.display()));
        site.add_to_all(&format!("--{side}key-file={}", server.key.display()));
        site.add_to_all(&format!("--{side}trusted-ca-file={}", ca.display()));
        site.add_to_all(&format!("--{side}client-cert-auth"));
    }
    let mut site = site.start();
    site.fill(1, "before");
    let (revision, state) = site.state(1);
    site.lose(&[2, 3], &[0, 1]);

    let flags = [("cacert", &ca), ("cert", &root.certificate), ("key", &root.key)];
    let flags = flags.map(|(name, file)| format!("--{name}={}", file.display()));
    let line = [&flags[0], &flags[1], &flags[2], "recover", "--yes", "--member=m1"];
    let text = refusal(&[&["--endpoints", &urls[0]], &line[..]].concat());
    assert_contains(&text, "it has no TLS");
    assert_contains(&text, "on the host of m1");
    assert_eq!(site.report(0).chosen, 0);
    let output = run(DIPPERCTL, &urls[..2].join(","), &line, "");
    assert!(output.status.success(), "{output:?}");
    site.assert_raised(1, revision, &state);
}

#[test]
fn chosen_member_is_found_behind_a_load_balancer() {
    let mut site = Site::new(4, &[]);
    // Like `localhost:2379` on separate hosts, every advertised URL leads to the local member.
    site.add_to_all(&format!("--advertise-client-urls={}", site.cluster.client_url(0)));
    let mut site = site.start();
    site.fill(1, "before");
    let (revision, state) = site.state(1);
    site.lose(&[2, 3], &[0, 1]);
    site.assert_fails(0, "recover --yes --member m1", "Run this command on the host of m1");

    let balancer = Proxy::listen(Port::reserve(), &[0, 0, 1].map(|i| site.cluster.address(i)));
    let address = balancer.address();
    let text = dipperctl(&["--endpoints", &address, "recover", "--yes", "--member=m1"]);
    assert!(text.contains("Recovered: m1"), "{text}");
    site.assert_raised(1, revision, &state);
    assert_eq!(site.times_forced(0), 0);
}
