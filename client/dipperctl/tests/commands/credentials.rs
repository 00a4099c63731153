//! Credentials stay inside TLS when a command contacts the URLs that members advertise, and a rejected certificate
//! ends a command.

use std::time::Duration;

use testkit::{
    Cluster, Kind,
    ca::Authority,
    http::connects,
    proxy::Proxy,
    text::{assert_contains, assert_lacks},
};

use crate::members::{dipperctl, refusal, wait_for};

/// The first byte of a TLS connection.
const HANDSHAKE: u8 = 0x16;

#[test]
fn password_is_never_sent_to_an_advertised_url_in_plaintext() {
    let mut cluster = Cluster::prepare_dipper(2, &["--auto-tls", "--bcrypt-cost=4"]);
    let proxies = [0, 1].map(|i| Proxy::start(cluster.address(i), Duration::ZERO));
    let take_first_bytes = || proxies.each_ref().map(Proxy::take_first_bytes).concat();
    for (i, proxy) in proxies.iter().enumerate() {
        let (address, advertised) = (cluster.address(i).to_owned(), proxy.address());
        cluster.member_mut(i).arguments.extend([
            format!("--listen-client-urls=http://{address},https://{address}"),
            format!("--advertise-client-urls=http://{advertised}"),
            format!("--zone=z{i}"),
        ]);
    }
    cluster.start_all();
    let endpoint = format!("--endpoints=https://{}", cluster.address(0));
    let flags = [
        &endpoint,
        "--insecure-skip-tls-verify",
        "--command-timeout=60s",
        "--dial-timeout=60s",
        "--user=root:secret",
    ];
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        dipperctl(&[&flags[..4], &line.split(' ').collect::<Vec<_>>()].concat());
    }
    for line in [
        "endpoint health --cluster",
        "defrag --cluster",
        "doctor --watch=100ms",
        "top --reports=1 --interval=100ms",
        "zone drain z0 --timeout=1s",
    ] {
        take_first_bytes();
        let mut command = std::process::Command::new(crate::members::DIPPERCTL);
        let output = command.args(flags).args(line.split(' ')).output().unwrap();
        let mut seen = take_first_bytes();
        seen.dedup();
        assert_eq!(seen, [HANDSHAKE], "{line}: {output:?}");
        assert!(output.status.success() || !line.ends_with("--cluster"), "{output:?}");
    }
}

#[test]
fn follow_ends_at_a_rejected_certificate() {
    let source = Cluster::start(Kind::Dipper, 1, &[]);
    let mut destination = Cluster::prepare_dipper(1, &[]);
    let [own, foreign] = ["own", "foreign"].map(|name| Authority::new(destination.directory(), name));
    let (server, stranger) = (own.certify("server", 1), foreign.certify("client", 2));
    let url = format!("https://{}", destination.address(0));
    destination.member_mut(0).arguments.extend([
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
        format!("--cert-file={}", server.certificate.display()),
        format!("--key-file={}", server.key.display()),
        format!("--trusted-ca-file={}", own.file().display()),
        "--client-cert-auth".to_owned(),
    ]);
    destination.restart(0);
    wait_for("the client port", || connects(destination.client_url(0)));
    let trusts = |authority: &Authority| format!("--dest-cacert={}", authority.file().display());
    let as_stranger = vec![
        trusts(&own),
        format!("--dest-cert={}", stranger.certificate.display()),
        format!("--dest-key={}", stranger.key.display()),
    ];
    for flags in [vec![trusts(&foreign)], as_stranger] {
        let mut arguments = vec![
            "--endpoints",
            source.client_url(0),
            "--command-timeout=2s",
            "follow",
            &url,
        ];
        arguments.extend(flags.iter().map(String::as_str));
        let text = refusal(&arguments);
        assert_contains(&text, "Error: TLS handshake failed");
        assert_lacks(&text, "retrying: TLS handshake failed");
    }
    let plaintext = format!("https://{}", source.address(0));
    let text = refusal(&[
        "--endpoints",
        source.client_url(0),
        "--command-timeout=2s",
        "follow",
        &plaintext,
    ]);
    assert_contains(&text, "use http://");
}
