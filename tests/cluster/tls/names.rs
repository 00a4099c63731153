//! Peer certificates that have only a wildcard DNS name, as is common on Kubernetes. A member matches a peer's IP
//! address against the certificate by reverse DNS lookup.

use std::time::Duration;

use super::{flag, openssl::Openssl};
use testkit::Cluster;

/// Starts three members whose host names exist only in a private `/etc/hosts`. `dialling` is the DNS name in the client
/// certificate that they present to their peers.
fn start(openssl: &Openssl, dialling: &str) -> Cluster {
    openssl.sign_itself("ca", "");
    openssl.sign("member", "ca", "subjectAltName=DNS:*.x.test");
    openssl.sign("dialling", "ca", &format!("subjectAltName=DNS:{dialling}"));
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    for i in 0..3 {
        let member = cluster.member_mut(i);
        for argument in &mut member.arguments {
            if argument.starts_with("--listen-peer-urls=") {
                *argument = argument.replace("http:", "https:");
            } else if argument.starts_with("--initial-advertise-peer-urls=") {
                *argument = argument.replace("http://127.0.0.1", &format!("https://m{i}.x.test"));
            } else if argument.starts_with("--initial-cluster=") {
                for name in ["m0", "m1", "m2"] {
                    *argument = argument.replace(
                        &format!("{name}=http://127.0.0.1"),
                        &format!("{name}=https://{name}.x.test"),
                    );
                }
            }
        }
        for (name, file) in [
            ("peer-cert-file", "member.crt"),
            ("peer-key-file", "member.key"),
            ("peer-client-cert-file", "dialling.crt"),
            ("peer-client-key-file", "dialling.key"),
            ("peer-trusted-ca-file", "ca.crt"),
        ] {
            member.arguments.push(flag(name, &openssl.file(file)));
        }
        member.use_private_hosts(&openssl.file(""), "m0.x.test m1.x.test m2.x.test");
    }
    (0..3).for_each(|i| cluster.restart(i));
    cluster
}

#[test]
#[ignore = "make test-faults: needs openssl, and root for a private /etc/hosts"]
fn peers_connect_when_certificate_has_only_a_wildcard_dns_name() {
    let openssl = Openssl::new();
    let cluster = start(&openssl, "*.x.test");
    cluster.await_leader(Duration::from_secs(30));
}

#[test]
#[ignore = "make test-faults: needs openssl, and root for a private /etc/hosts"]
fn peer_whose_address_matches_no_certificate_name_is_rejected() {
    let openssl = Openssl::new();
    let cluster = start(&openssl, "*.y.test");
    let refusal = r#"127.0.0.1 does not match any name in its certificate: [] ["*.y.test"]"#;
    let began = std::time::Instant::now();
    while !(0..3).all(|i| cluster.member(i).log_text().replace('\\', "").contains(refusal)) {
        assert!(
            began.elapsed() < Duration::from_secs(30),
            "{}",
            cluster.member(0).log_text()
        );
        std::thread::sleep(Duration::from_millis(50));
    }
    assert_eq!(cluster.leader(), None);
}
