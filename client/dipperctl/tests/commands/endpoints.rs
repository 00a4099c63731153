//! Connecting through Unix sockets and DNS SRV records, in both dipperctl and the client library. Also covers protobuf
//! output, message size limits, and the warning about unknown `ETCDCTL_*` variables.

use std::{
    fs,
    net::UdpSocket,
    process::{Command, Output, Stdio},
    thread,
    time::Duration,
};

use simple_dns::{
    CLASS, Name, Packet, RCODE, ResourceRecord,
    rdata::{RData, SRV},
};
use testkit::{Cluster, ca::Authority, wait::Wait};

const DIPPERCTL: &str = env!("CARGO_BIN_EXE_dipperctl");
/// Environment variable that is set when this test binary re-executes itself in a private network namespace.
const INSIDE: &str = "DIPPER_TEST_INSIDE";

/// A single-member cluster.
struct Member(Cluster);

impl Member {
    /// Starts a member that serves clients at `urls`, with `DIR` replaced by its temporary directory.
    fn start(urls: &str, more: &[&str]) -> Self {
        let mut cluster = Cluster::prepare_dipper(1, more);
        let urls = urls.replace("DIR", cluster.directory().to_str().unwrap());
        let process = cluster.member_mut(0);
        process.arguments.retain(|flag| !flag.contains("-client-urls="));
        process.arguments.extend([
            format!("--listen-client-urls={urls}"),
            format!("--advertise-client-urls={urls}"),
        ]);
        process.spawn();
        let member = Self(cluster);
        let first = urls.split(',').next().unwrap();
        let is_healthy = || member.run(first, &["endpoint", "health"]).status.success();
        Wait::up_to(Duration::from_mins(1)).until(&format!("{first} is healthy"), is_healthy);
        member
    }

    fn run(&self, endpoint: &str, args: &[&str]) -> Output {
        let endpoint = endpoint.replace("DIR", self.0.directory().to_str().unwrap());
        dipperctl(&[("ETCDCTL_ENDPOINTS", &endpoint)], args)
    }
}

fn dipperctl(variables: &[(&str, &str)], args: &[&str]) -> Output {
    let mut command = Command::new(DIPPERCTL);
    command.envs(variables.iter().copied()).args(args).stdin(Stdio::null());
    command.output().unwrap()
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap().trim_end()
}

#[test]
fn dipperctl_connects_over_unix_sockets() {
    let member = Member::start("unix:DIR/s,unixs://DIR/s", &["--auto-tls"]);
    let put = member.run("unix://DIR/s", &["put", "a", "1"]);
    assert_eq!(text(&put.stdout), "OK", "{put:?}");
    let got = member.run(
        "unixs://DIR/s",
        &["--insecure-skip-tls-verify", "get", "a", "--print-value-only"],
    );
    assert_eq!(text(&got.stdout), "1", "{got:?}");
    // The advertised client URLs must work too.
    let all = ["--insecure-skip-tls-verify", "endpoint", "health", "--cluster"];
    let healthy = member.run("unix:DIR/s", &all);
    assert_eq!(text(&healthy.stdout).matches("is healthy").count(), 2, "{healthy:?}");
}

#[test]
fn certificate_must_match_the_file_name_of_a_socket_without_its_port() {
    let directory = tempfile::tempdir().unwrap();
    let ca = Authority::new(directory.path(), "ca");
    let own = ca.certify("member", 1);
    let certificate = format!("--cert-file={}", own.certificate.display());
    let key = format!("--key-file={}", own.key.display());
    let urls = "unix://DIR/s,unixs://DIR/localhost:2379,unixs://DIR/other:2379";
    let member = Member::start(urls, &[&certificate, &key]);
    let put = [&format!("--cacert={}", ca.file().display()), "put", "a", "1"];
    let served = member.run("unixs://DIR/localhost:2379", &put);
    assert_eq!(text(&served.stdout), "OK", "{served:?}");
    let refused = member.run("unixs://DIR/other:2379", &put);
    assert!(
        text(&refused.stderr).contains("not valid for name \"other\""),
        "{refused:?}"
    );
}

#[test]
fn dipperctl_prints_protobuf_output_and_enforces_message_size_limits() {
    let member = Member::start("unix://DIR/s", &[]);
    member.run("unix://DIR/s", &["put", "key", "value"]);
    for args in [&["get", "key"][..], &["get", "key", "--stream"]] {
        let got = member.run("unix://DIR/s", &[args, &["-w", "protobuf"]].concat());
        // In the protobuf encoding, a `KeyValue` has the key in field 1 and the value in field 5. The response ends
        // with `count`.
        let pair = [&b"\x0a\x03key"[..], &b"\x2a\x05value"[..]];
        assert!(
            pair.iter()
                .all(|part| got.stdout.windows(part.len()).any(|bytes| bytes == *part)),
            "{got:?}"
        );
        assert!(got.stdout.ends_with(b"\x20\x01"), "{got:?}");
        let got = member.run("unix://DIR/s", args);
        assert_eq!(text(&got.stdout), "key\nvalue", "{got:?}");
    }
    for (args, why) in [
        (
            ["--max-recv-bytes=10", "get", "key", "--hex"],
            "received message larger than max (",
        ),
        (
            ["--max-request-bytes=10", "put", "key", "value"],
            "trying to send message larger than max (12 vs. 10)",
        ),
    ] {
        let refused = member.run("unix://DIR/s", &args);
        assert!(
            !refused.status.success() && text(&refused.stderr).contains(why),
            "{refused:?}"
        );
    }
}

#[test]
fn unknown_etcdctl_variables_cause_a_warning() {
    let output = dipperctl(
        &[
            ("ETCDCTL_PEERS", "x"),
            ("ETCDCTL_API", "3"),
            ("ETCDCTL_ENDPOINTS", "x:1"),
        ],
        &["version"],
    );
    assert_eq!(
        text(&output.stderr),
        "Warning: ignoring ETCDCTL_PEERS: it matches no dipperctl flag"
    );
    assert!(output.status.success());
}

/// Starts a DNS server with a single SRV record. It runs until this process exits.
fn serve_dns(known: &'static str, port: u16) {
    let socket = UdpSocket::bind("127.0.0.1:53").unwrap();
    thread::spawn(move || {
        let mut question = [0; 512];
        loop {
            let (length, client) = socket.recv_from(&mut question).unwrap();
            let mut packet = Packet::parse(&question[..length]).unwrap().into_reply();
            let name = packet.questions[0].qname.to_string();
            if name.trim_end_matches('.') == known {
                let target = Name::new("127.0.0.1").unwrap();
                let (priority, weight) = (0, 0);
                let srv = SRV {
                    priority,
                    weight,
                    port,
                    target,
                };
                let name = Name::new(known).unwrap();
                packet
                    .answers
                    .push(ResourceRecord::new(name, CLASS::IN, 60, RData::SRV(srv)));
            } else {
                *packet.rcode_mut() = RCODE::NameError;
            }
            socket.send_to(&packet.build_bytes_vec().unwrap(), client).unwrap();
        }
    });
}

/// The test re-executes its binary in new network and mount namespaces, to get a private port 53 and
/// `/etc/resolv.conf`.
#[test]
#[ignore = "make test-faults: needs mount and network namespaces"]
fn discovers_endpoints_from_srv_records() {
    if std::env::var_os(INSIDE).is_none() {
        let directory = tempfile::tempdir().unwrap();
        let resolvers = directory.path().join("resolv.conf");
        fs::write(&resolvers, "nameserver 127.0.0.1\n").unwrap();
        let is_root = rustix::process::getuid().is_root();
        let inside = Command::new("unshare")
            .args([if is_root { "-mn" } else { "-rmn" }, "sh", "-c"])
            .arg("ip link set lo up && mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"")
            .arg(&resolvers)
            .arg(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "endpoints::discovers_endpoints_from_srv_records",
                "--ignored",
                "--nocapture",
            ])
            .env(INSIDE, "1")
            .output()
            .unwrap();
        assert!(
            inside.status.success() && text(&inside.stdout).contains("1 passed"),
            "{}{}",
            text(&inside.stdout),
            text(&inside.stderr)
        );
        return;
    }
    serve_dns("_etcd-client-a._tcp.dipper.test", 2390);
    // The second member is at dipperctl's default endpoint and must receive no writes.
    let _member = Member::start("http://127.0.0.1:2390", &[]);
    let _other = Member::start("http://127.0.0.1:2379", &[]);
    let found = [
        ("ETCDCTL_DISCOVERY_SRV", "dipper.test"),
        ("ETCDCTL_DISCOVERY_SRV_NAME", "a"),
    ];
    let put = dipperctl(&found, &["put", "a", "1"]);
    assert_eq!(text(&put.stdout), "OK", "{put:?}");
    let got = dipperctl(
        &[],
        &[
            "-d",
            "dipper.test",
            "--discovery-srv-name=a",
            "get",
            "a",
            "--print-value-only",
        ],
    );
    assert_eq!(text(&got.stdout), "1", "{got:?}");
    let got = dipperctl(&[], &["get", "a", "--print-value-only"]);
    assert_eq!(text(&got.stdout), "", "{got:?}");
    for (args, why) in [
        (
            ["--insecure-discovery=false", "put", "b", "1"],
            "the SRV records contain no secure endpoint",
        ),
        (
            ["--discovery-srv=x.test", "put", "b", "1"],
            "_etcd-client-ssl-a._tcp.x.test",
        ),
    ] {
        let refused = dipperctl(&found, &args);
        assert!(
            !refused.status.success() && text(&refused.stderr).contains(why),
            "{refused:?}"
        );
    }
}
