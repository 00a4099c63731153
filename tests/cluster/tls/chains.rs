//! Certificate chain validation, with certificates made by openssl. Dipper must accept the same chains as etcd, which
//! follows Go's rules.

use std::{
    path::Path,
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use proptest::{
    prelude::any,
    test_runner::{Config, RngSeed, TestRunner},
};
use proto::tls::{Trust, VERSIONS, Verifier, client_config, key, provider, server_name, verifier};
use rustls::{
    ClientConfig,
    client::danger::ServerCertVerifier as _,
    pki_types::{CertificateDer, UnixTime},
    server::danger::ClientCertVerifier as _,
    sign::{CertifiedKey, SingleCertAndKey},
};

use super::{await_answer, client, flag, https, knock_with, openssl::Openssl};
use testkit::{Cluster, Kind, programs, rpc::block_on, wait::Wait};

const HOST: &str = "subjectAltName=IP:127.0.0.1\n";
const AUTHORITY: &str = "basicConstraints=CA:TRUE\n";
const NO_AUTHORITY: &str = "basicConstraints=CA:FALSE\n";

/// Certificates to create, as `(name, issuer, extensions)`.
const SIGNED: &[(&str, &str, &[&str])] = &[
    ("plain", "ca", &[HOST]),
    ("version-1", "ca", &[]),
    ("authority", "ca", &[AUTHORITY, HOST]),
    // Certificates that the tests put directly into the trust store.
    ("old", "old", &[]),
    ("alone", "alone", &[NO_AUTHORITY, HOST]),
    ("pinned", "other", &[NO_AUTHORITY, HOST]),
    // Certificates issued by other test certificates.
    ("of-old", "old", &[]),
    ("of-alone", "alone", &[HOST]),
    ("of-version-1", "version-1", &[]),
    ("of-plain", "plain", &[HOST]),
    ("of-one", "one", &[AUTHORITY, HOST]),
    ("of-other", "other", &[]),
    ("authority-of-other", "other", &[AUTHORITY, HOST]),
    // Intermediate CAs, including one with name constraints.
    ("between", "ca", &[AUTHORITY]),
    ("of-between", "between", &[]),
    ("authority-of-between", "between", &[AUTHORITY, HOST]),
    ("below-version-1", "of-version-1", &[]),
    (
        "elsewhere",
        "ca",
        &[AUTHORITY, "nameConstraints=critical,permitted;IP:10.0.0.0/255.0.0.0\n"],
    ),
    ("of-elsewhere", "elsewhere", &[AUTHORITY, HOST]),
    ("inside", "elsewhere", &[AUTHORITY, "subjectAltName=IP:10.0.0.1\n"]),
    // Certificates with an extended key usage.
    ("client", "ca", &[AUTHORITY, HOST, "extendedKeyUsage=clientAuth\n"]),
    ("server", "ca", &[AUTHORITY, HOST, "extendedKeyUsage=serverAuth\n"]),
    ("any", "ca", &[HOST, "extendedKeyUsage=anyExtendedKeyUsage\n"]),
    (
        "alone-server",
        "alone-server",
        &[NO_AUTHORITY, HOST, "extendedKeyUsage=serverAuth\n"],
    ),
];

/// Test cases for client certificates, as `(trusted CA file, client's chain, whether the chain is accepted)`.
const CLIENTS: &[(&str, &[&str], bool)] = &[
    ("ca", &["plain"], true),
    ("ca", &["version-1"], true),
    ("ca", &["authority"], true),
    ("ca", &["of-between", "between"], true),
    ("ca", &["authority-of-between", "between"], true),
    ("ca", &["inside", "elsewhere"], true),
    ("ca", &["client"], true),
    ("ca", &["any"], true),
    ("ca", &["server"], false),
    ("ca", &["one"], false),
    ("ca", &["of-other"], false),
    ("ca", &["of-other", "other"], false),
    ("ca", &["authority-of-other", "other"], false),
    ("ca", &["of-between"], false),
    ("ca", &["of-version-1", "version-1"], false),
    ("ca", &["below-version-1", "of-version-1", "version-1"], false),
    ("ca", &["of-plain", "plain"], false),
    ("ca", &["of-elsewhere", "elsewhere"], false),
    ("one", &["one"], true),
    ("one", &["of-one"], true),
    ("one", &["version-1"], false),
    // A trusted X.509 v1 certificate may issue certificates, although v1 has no extension that marks it as a CA.
    ("old", &["old"], true),
    ("old", &["of-old"], true),
    ("old", &["plain"], false),
    ("pins", &["alone"], true),
    ("pins", &["pinned"], true),
    ("pins", &["alone-server"], false),
    ("pins", &["of-alone"], false),
    ("pins", &["of-alone", "alone"], false),
    ("pins", &["of-other"], false),
    ("pins", &["plain"], false),
];

/// Test cases for the certificate of a server at 127.0.0.1, in the same form as `CLIENTS`.
const SERVERS: &[(&str, &[&str], bool)] = &[
    ("ca", &["plain"], true),
    ("ca", &["authority"], true),
    ("ca", &["authority-of-between", "between"], true),
    ("ca", &["server"], true),
    ("ca", &["any"], true),
    // This certificate does not name the host.
    ("ca", &["version-1"], false),
    ("ca", &["inside", "elsewhere"], false),
    ("ca", &["of-elsewhere", "elsewhere"], false),
    ("ca", &["client"], false),
    ("ca", &["authority-of-other", "other"], false),
    ("ca", &["of-plain", "plain"], false),
    ("one", &["one"], true),
    ("one", &["authority"], false),
    ("pins", &["alone"], true),
    ("pins", &["alone-server"], true),
    ("pins", &["of-alone", "alone"], false),
];

fn make() -> Openssl {
    let openssl = Openssl::new();
    openssl.sign_itself("ca", "");
    openssl.sign_itself("other", "");
    openssl.sign_itself("one", "-addext subjectAltName=IP:127.0.0.1");
    for (name, by, extensions) in SIGNED {
        openssl.sign(name, by, &extensions.concat());
    }
    openssl.join("pins", &["alone", "pinned", "alone-server"]);
    openssl
}

fn trusting(openssl: &Openssl, trusted: &str) -> Arc<Verifier> {
    verifier(&Trust::Signed(openssl.chain(&[trusted])), &provider()).unwrap()
}

fn after(days: i64) -> UnixTime {
    let now = UnixTime::now().as_secs().cast_signed() + days * 24 * 3600;
    UnixTime::since_unix_epoch(Duration::from_secs(now.cast_unsigned()))
}

fn verify_client(verifier: &Verifier, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<(), rustls::Error> {
    verifier.verify_client_cert(&chain[0], &chain[1..], now).map(|_| ())
}

fn verify_server(verifier: &Verifier, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<(), rustls::Error> {
    let host = server_name("127.0.0.1").unwrap();
    let judged = verifier.verify_server_cert(&chain[0], &chain[1..], &host, &[], now);
    judged.map(|_| ())
}

#[test]
#[ignore = "make test-compat: needs openssl"]
fn valid_chains_are_accepted_only_within_their_validity_period() {
    let openssl = make();
    for (side, cases, takes) in [
        ("client", CLIENTS, verify_client as fn(&_, &[_], _) -> _),
        ("server", SERVERS, verify_server),
    ] {
        for (trusted, shown, is_taken) in cases {
            let (verifier, chain) = (trusting(&openssl, trusted), openssl.chain(shown));
            let judged = takes(&verifier, &chain, after(0));
            assert_eq!(judged.is_ok(), *is_taken, "{side} {shown:?} of {trusted}: {judged:?}");
            println!("{side} {shown:?} of {trusted}: {judged:?}");
            for days in [-1, 3] {
                let judged = takes(&verifier, &chain, after(days));
                assert!(judged.is_err(), "{side} {shown:?} of {trusted} after {days} days");
            }
        }
    }
}

#[test]
#[ignore = "make test-compat: needs openssl"]
fn tampered_certificates_are_rejected() {
    let openssl = make();
    for (trusted, shown) in [
        ("ca", "version-1"),
        ("ca", "authority"),
        ("one", "one"),
        ("pins", "pinned"),
    ] {
        let (verifier, chain) = (trusting(&openssl, trusted), openssl.chain(&[shown]));
        let seeded = Config {
            cases: 2_000,
            rng_seed: RngSeed::Fixed(509),
            failure_persistence: None,
            ..Config::default()
        };
        let changes = (any::<proptest::sample::Index>(), 1..=u8::MAX);
        let refuses = |(at, change): (proptest::sample::Index, u8)| {
            let mut changed = chain[0].to_vec();
            let at = at.index(changed.len());
            changed[at] ^= change;
            let judged = verify_client(&verifier, &[changed.into()], after(0));
            assert!(judged.is_err(), "{shown}: byte {at} was changed by {change:x}");
            Ok(())
        };
        TestRunner::new(seeded).run(&changes, refuses).unwrap();
    }
}

/// Returns a client configuration that presents the chain `shown`, signs with the private key named `whose_key`, and
/// trusts any server.
fn showing(openssl: &Openssl, shown: &[&str], whose_key: &str) -> ClientConfig {
    let provider = provider();
    let own = key(&std::fs::read(openssl.file(&format!("{whose_key}.key"))).unwrap()).unwrap();
    let own = provider.key_provider.load_private_key(own).unwrap();
    let mut config = client_config(Arc::new(provider), VERSIONS, &Trust::Anyone, None).unwrap();
    let shown = CertifiedKey::new(openssl.chain(shown), own);
    config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(shown));
    config
}

/// Starts one member that accepts client certificates issued by `trusted`.
fn member(kind: &Kind, openssl: &Openssl, trusted: &str) -> (Cluster, String) {
    let mut cluster = Cluster::prepare(&std::env::temp_dir(), kind, 1, &[]);
    let member = cluster.member_mut(0);
    for argument in &mut member.arguments {
        if argument.contains("client-urls=") {
            *argument = https(argument);
        }
    }
    for (name, file) in [
        ("cert-file", "plain.crt"),
        ("key-file", "plain.key"),
        ("trusted-ca-file", &format!("{trusted}.crt")),
    ] {
        member.arguments.push(flag(name, &openssl.file(file)));
    }
    member.spawn();
    let url = https(&member.client_url);
    (cluster, url)
}

#[test]
#[ignore = "make test-compat: needs openssl and etcd 3.7"]
fn dipper_and_etcd_accept_the_same_client_certificates() {
    let binary = programs::etcd_37();
    let openssl = make();
    for kind in [Kind::Dipper, Kind::Etcd { binary }] {
        for trusted in ["ca", "one", "old", "pins"] {
            let (cluster, url) = member(&kind, &openssl, trusted);
            let cases = CLIENTS.iter().filter(|(by, ..)| *by == trusted);
            for (number, (_, shown, is_taken)) in cases.enumerate() {
                let began = Instant::now();
                let mut answer = knock_with(&url, Some(showing(&openssl, shown, shown[0])));
                // The first case is valid, so retry it until the member has started.
                while number == 0 && answer.is_err() && began.elapsed() < Duration::from_secs(30) {
                    std::thread::sleep(Duration::from_millis(50));
                    answer = knock_with(&url, Some(showing(&openssl, shown, shown[0])));
                }
                assert_eq!(answer.is_ok(), *is_taken, "{kind:?} {shown:?} of {trusted}: {answer:?}");
                let stolen = knock_with(&url, Some(showing(&openssl, shown, "of-other")));
                assert!(stolen.is_err(), "{kind:?}: {shown:?} with another key");
            }
            drop(cluster);
        }
    }
}

/// Names of the certificates for one cluster setup. `dialling` is the client certificate that members present to their
/// peers, and `trusted` is the CA.
struct Files {
    member: &'static str,
    dialling: &'static str,
    client: &'static str,
    trusted: &'static str,
}

const ONE_FOR_EVERYTHING: Files = Files {
    member: "one",
    dialling: "one",
    client: "one",
    trusted: "one",
};

const OF_VERSION_1: Files = Files {
    member: "plain",
    dialling: "version-1",
    client: "version-1",
    trusted: "ca",
};

/// Runs `put` with a command-line client.
fn put(program: &Path, openssl: &Openssl, urls: &[String], trusted: &str, shown: &str) -> Result<String, String> {
    let mut command = Command::new(program);
    command.env("ETCDCTL_API", "3").env_remove("ETCDCTL_ENDPOINTS");
    command.args([
        "--command-timeout=5s",
        "--dial-timeout=5s",
        "--endpoints",
        &urls.join(","),
    ]);
    for (name, file) in [
        ("--cacert", format!("{trusted}.crt")),
        ("--cert", format!("{shown}.crt")),
        ("--key", format!("{shown}.key")),
    ] {
        command.arg(name).arg(openssl.file(&file));
    }
    let output = command.args(["put", "a", "1"]).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(text(&output.stderr))
    }
}

#[test]
#[ignore = "make test-compat: needs openssl and etcdctl"]
fn cluster_and_clients_work_with_openssl_certificates() {
    let openssl = make();
    let dipperctl = programs::built("dipperctl");
    assert!(
        dipperctl.is_file(),
        "dipperctl is built with the tests of the workspace"
    );
    let programs = [
        dipperctl,
        programs::etcdctl(),
        programs::etcd_37().with_file_name("etcdctl"),
    ];
    for files in [ONE_FOR_EVERYTHING, OF_VERSION_1] {
        let mut cluster = Cluster::prepare_dipper(3, &[]);
        for i in 0..3 {
            let member = cluster.member_mut(i);
            for argument in &mut member.arguments {
                *argument = https(argument);
            }
            for (name, file) in [
                ("cert-file", format!("{}.crt", files.member)),
                ("key-file", format!("{}.key", files.member)),
                ("trusted-ca-file", format!("{}.crt", files.trusted)),
                ("peer-cert-file", format!("{}.crt", files.member)),
                ("peer-key-file", format!("{}.key", files.member)),
                ("peer-client-cert-file", format!("{}.crt", files.dialling)),
                ("peer-client-key-file", format!("{}.key", files.dialling)),
                ("peer-trusted-ca-file", format!("{}.crt", files.trusted)),
            ] {
                member.arguments.push(flag(name, &openssl.file(&file)));
            }
            member.spawn();
        }
        let urls: Vec<String> = (0..3).map(|i| https(cluster.client_url(i))).collect();
        let read = |file: String| std::fs::read(openssl.file(&file)).unwrap();
        let terms = dipper_client::Tls::signed_by(&read(format!("{}.crt", files.trusted))).unwrap();
        let (certificate, key) = (
            read(format!("{}.crt", files.client)),
            read(format!("{}.key", files.client)),
        );
        let terms = terms.with_certificate(&certificate, &key).unwrap();
        // A linearizable read needs a quorum, so it shows that the members are connected.
        for url in &urls {
            await_answer(url, &terms);
        }
        let library = client(&urls, Some(terms));
        block_on(async { library.put("a", "1").await }).unwrap();
        for program in &programs {
            let put = |shown| put(program, &openssl, &urls, files.trusted, shown);
            assert_eq!(put(files.client), Ok("OK\n".to_owned()), "{}", program.display());
            assert!(
                put("of-other").is_err(),
                "{} with an untrusted certificate",
                program.display()
            );
        }
    }
}

#[test]
#[ignore = "make test-compat: needs openssl"]
fn x509_v1_certificate_can_be_revoked() {
    let openssl = make();
    let settings = "[ca]\ndefault_ca = own\n[own]\ndatabase = index\ndefault_md = sha256\ndefault_crl_days = 1\n";
    std::fs::write(openssl.file("ca.cnf"), settings).unwrap();
    std::fs::write(openssl.file("index"), "").unwrap();
    let ca = "ca -config ca.cnf -cert ca.crt -keyfile ca.key";
    openssl.run(&format!("{ca} -revoke version-1.crt"));
    openssl.run(&format!("{ca} -gencrl -out revoked.pem"));
    let (mut cluster, url) = member(&Kind::Dipper, &openssl, "ca");
    let knock = |shown| knock_with(&url, Some(showing(&openssl, &[shown], shown)));
    let began = Instant::now();
    Wait::up_to(Duration::from_secs(30)).until_ok(|| knock("version-1"));
    assert!(cluster.stop(0, Duration::from_secs(10)).success());
    let list = flag("client-crl-file", &openssl.file("revoked.pem"));
    cluster.member_mut(0).arguments.push(list);
    cluster.restart(0);
    while let Err(error) = knock("authority") {
        assert!(began.elapsed() < Duration::from_mins(1), "{error}");
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(knock("version-1").is_err());
}
