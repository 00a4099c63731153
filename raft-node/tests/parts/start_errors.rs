//! Checks the exact text of every startup error.
//!
//! The last test fails if a `Cause` variant has no test case in this file.

use std::{fs, io, os::unix::fs::PermissionsExt, path::Path};

use host::{
    Cause, ClusterId, Discovery, MemberId, StartError, Url,
    data_dir::{DataDir, NewIdentity},
    resources::open_files::check_open_files,
};
use raft_node::{
    config::{Config, Parsed},
    node::joining,
};

/// Invalid command lines and their expected error messages. A line may start with `ETCD_*` environment variables.
const COMMAND_LINES: &[(&str, &str)] = &[
    ("--bogus", "--bogus is not a dipper flag. See 'dipper --help'."),
    (
        "-listen-client-url=x",
        "--listen-client-url is not a dipper flag; did you mean --listen-client-urls?",
    ),
    ("member", "unexpected argument 'member'. See 'dipper --help'."),
    // As with Go's flag package, a boolean flag does not consume the next argument.
    ("--pre-vote true", "unexpected argument 'true'. See 'dipper --help'."),
    (
        "--name=a --data-dir",
        "flag needs an argument: --data-dir. See 'dipper --help'.",
    ),
    (
        "--config-file=/dev/null/x",
        "configuration file /dev/null/x: Not a directory (os error 20)",
    ),
    (
        "--heartbeat-interval=zz",
        r#"invalid value "zz" for --heartbeat-interval: a whole number is needed"#,
    ),
    (
        "ETCD_HEARTBEAT_INTERVAL=zz",
        r#"invalid value "zz" for ETCD_HEARTBEAT_INTERVAL: a whole number is needed"#,
    ),
    (
        "--max-txn-ops=99999999999999999999",
        r#"invalid value "99999999999999999999" for --max-txn-ops: value out of range"#,
    ),
    (
        "--quota-backend-bytes=2gigs",
        r#"invalid value "2gigs" for --quota-backend-bytes: a size such as 8589934592 or 8GiB is needed, or -1 for no quota"#,
    ),
    (
        "--initial-cluster-state=exist",
        r#"invalid value "exist" for --initial-cluster-state: new, existing or auto is needed; did you mean existing?"#,
    ),
    (
        "ETCD_ZONE=east/1",
        "invalid value \"east/1\" for ETCD_ZONE: \"east/1\" is not a zone name: use at most 63 ASCII letters, digits, \
         '-', '_' and '.', and begin and end with a letter or digit",
    ),
    (
        "--name=m2 --zone=m0=a,m1=b",
        "invalid value \"m0=a,m1=b\" for --zone: the list has no entry for this member, \"m2\". Add m2=ZONE, or \
         correct --name",
    ),
    (
        "--log-level=loud",
        r#"invalid value "loud" for --log-level: debug, info, warn, error, panic or fatal is needed"#,
    ),
    (
        "--logger=capnslog",
        r#"invalid value "capnslog" for --logger: zap is needed"#,
    ),
    (
        "--log-outputs=stdot",
        r#"invalid value "stdot" for --log-outputs: default, stderr, stdout or the path of a file, with a / or a . in it, is needed; did you mean stdout?"#,
    ),
    (
        "--enable-log-rotation",
        r#"invalid value "true" for --enable-log-rotation: --log-outputs requires a single file path when log files are rotated"#,
    ),
    (
        "--feature-gates=LeaseCheckpoints=true",
        r#"invalid value "LeaseCheckpoints=true" for --feature-gates: unrecognized feature gate: LeaseCheckpoints; did you mean LeaseCheckpoint?"#,
    ),
    (
        "--pre-vote=yes",
        r#"invalid value "yes" for --pre-vote: true or false is needed"#,
    ),
    (
        "--enable-v2",
        r#"invalid value "true" for --enable-v2: etcd's v2 API is not served"#,
    ),
    (
        "--cert-file=server.crt",
        "TLS: --cert-file needs --key-file: both must be present",
    ),
    (
        "--peer-cert-file=p.crt --peer-key-file=p.key --peer-client-cert-auth",
        "TLS: --peer-client-cert-auth needs --peer-trusted-ca-file: a CA must verify them",
    ),
    (
        "ETCD_CLIENT_CERT_AUTH=1",
        "TLS: --client-cert-auth needs --cert-file: certificates are only sent over TLS",
    ),
    (
        "--peer-auto-tls --peer-trusted-ca-file=ca.crt",
        "TLS: --peer-trusted-ca-file needs --peer-cert-file: the certificates that --peer-auto-tls generates are \
         self-signed",
    ),
    (
        "--auto-tls --tls-min-version=TLS1.3 --tls-max-version=TLS1.2",
        "TLS: min version (TLS1.3) is greater than max version (TLS1.2)",
    ),
    (
        "--auto-tls --tls-min-version=TLS1.3 --cipher-suites=TLS_AES_128_GCM_SHA256",
        "TLS: cipher suites cannot be configured when only TLS1.3 is enabled",
    ),
    (
        "--auto-tls --cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_RSA_WITH_AES_128_GCM",
        "invalid value \"TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_RSA_WITH_AES_128_GCM\" for --cipher-suites: \
         unexpected TLS cipher suite \"TLS_RSA_WITH_AES_128_GCM\"; the supported suites are \
         TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, \
         TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, \
         TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    ),
    (
        "--auto-tls --cipher-suites=TLS_RSA_WITH_AES_128_GCM_SHA256",
        "invalid value \"TLS_RSA_WITH_AES_128_GCM_SHA256\" for --cipher-suites: none of these TLS cipher suites is \
         safe; the supported suites are TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, \
         TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, \
         TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, \
         TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    ),
    (
        "--peer-auto-tls --peer-cert-allowed-cn=a --peer-cert-allowed-hostname=b",
        "TLS: --peer-cert-allowed-cn and --peer-cert-allowed-hostname are mutually exclusive",
    ),
    (
        "--listen-metrics-urls=https://127.0.0.1:1",
        "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url https://127.0.0.1:1",
    ),
    (
        "--discovery-srv=example.com --initial-cluster=default=http://localhost:2380",
        "multiple discovery or bootstrap flags are set. Choose one of --initial-cluster or --discovery-srv",
    ),
    (
        "--listen-peer-urls=",
        r#"invalid value "" for --listen-peer-urls: at least one URL is needed"#,
    ),
    (
        "--initial-cluster=default",
        r#"invalid value "default" for --initial-cluster: "default" is not of the form name=url"#,
    ),
    (
        "--auto-compaction-retention=soon",
        r#"invalid value "soon" for --auto-compaction-retention: a duration such as 10m, 1h30m or 500ms is needed"#,
    ),
    (
        "ETCD_NAME=a --name=a",
        "conflicting environment variable \"ETCD_NAME\" is shadowed by corresponding command-line flag (either unset \
         environment variable or disable flag): ETCD_NAME and --name are both given",
    ),
    (
        "--listen-peer-urls=127.0.0.1:1",
        r#"invalid URL in --listen-peer-urls: "127.0.0.1:1": http://host:port is needed"#,
    ),
    (
        "--listen-peer-urls=ftp://h:1",
        r#"invalid URL in --listen-peer-urls: "ftp://h:1": URL scheme must be http or https"#,
    ),
    (
        "ETCD_LISTEN_PEER_URLS=http://127.0.0.1",
        r#"invalid URL in ETCD_LISTEN_PEER_URLS: "http://127.0.0.1": URL address does not have the form "host:port""#,
    ),
    (
        "--listen-peer-urls=http://127.0.0.1:1/x",
        r#"invalid URL in --listen-peer-urls: "http://127.0.0.1:1/x": URL must not contain a path"#,
    ),
    (
        "--listen-peer-urls=http://u@127.0.0.1:1",
        r#"invalid URL in --listen-peer-urls: "http://u@127.0.0.1:1": only host and port are allowed"#,
    ),
    (
        "--listen-peer-urls=http://127.0.0.1:x",
        r#"invalid URL in --listen-peer-urls: "http://127.0.0.1:x": the port is not a number"#,
    ),
    (
        "--listen-peer-urls=http://127.0.0.1:65536",
        r#"invalid URL in --listen-peer-urls: "http://127.0.0.1:65536": the port is above 65535"#,
    ),
    (
        "--listen-peer-urls=http://::1:7",
        r#"invalid URL in --listen-peer-urls: "http://::1:7": an IPv6 address needs brackets, as in http://[::1]:2379"#,
    ),
    (
        "--advertise-client-urls=http://:7",
        r#"invalid URL in --advertise-client-urls: "http://:7": unexpected empty host"#,
    ),
    (
        "--listen-peer-urls=https://127.0.0.1:1",
        "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url https://127.0.0.1:1 with HTTPS \
         scheme",
    ),
    (
        "--listen-peer-urls=unix://a:1",
        "unix sockets are for clients: unix:///path in --listen-client-urls. Use http:// for unix://a:1 in --listen-peer-urls",
    ),
    (
        "--listen-peer-urls=http://foo.bar:1",
        "expected IP in URL for binding (http://foo.bar:1) in --listen-peer-urls",
    ),
    (
        "--initial-advertise-peer-urls=http://a:0",
        "port 0 cannot be advertised: http://a:0 in --initial-advertise-peer-urls; peers need the real port",
    ),
    (
        "--listen-client-urls=http://127.0.0.1:1",
        "--advertise-client-urls is required when --listen-client-urls is set explicitly: these URLs are advertised \
         to clients, and dipper cannot guess which of its addresses they can reach",
    ),
    (
        "--name=a=b",
        r#""a=b" cannot be a member's name (--name): it must not be empty or contain ',', '=' or a control character"#,
    ),
    (
        "--name=zz --initial-cluster=a=http://localhost:2380,b=http://localhost:2381",
        "couldn't find local name \"zz\" in the initial cluster configuration (--name, --initial-cluster has: a, b)",
    ),
    (
        "--initial-cluster=default=http://localhost:2380,b=http://localhost:2380",
        "--initial-cluster has duplicate url http://localhost:2380: each member needs its own",
    ),
    (
        "--election-timeout=149",
        "--election-timeout[149ms] should be at least as 5 times as --heartbeat-interval[30ms]",
    ),
    (
        "--election-timeout=50001",
        "--election-timeout[50001ms] is too long, and should be set less than 50000ms",
    ),
    (
        "--heartbeat-interval=0",
        "--heartbeat-interval[0ms] is shorter than one tick (10ms)",
    ),
    (
        "--snapshot-count=100000001",
        "--snapshot-count[100000001] is out of bounds: from 1 to 100000000 is allowed",
    ),
    (
        "--max-txn-ops=0",
        "--max-txn-ops[0] is out of bounds: from 1 to 1048576 is allowed",
    ),
    (
        "--max-request-bytes=536870913",
        "--max-request-bytes[536870913] is out of bounds: from 1 to 536870912 is allowed",
    ),
    (
        "--backup-interval=9s --backup-dir=/b",
        "--backup-interval[9s] is out of bounds: the minimum is 10s",
    ),
    (
        "--auto-compaction-mode=revision --auto-compaction-retention=5m",
        r#"invalid value "5m" for --auto-compaction-retention: a number of revisions is needed"#,
    ),
    (
        "--auto-compaction-mode=sometimes",
        r#"invalid value "sometimes" for --auto-compaction-mode: periodic or revision is needed"#,
    ),
    (
        "--data-dir=/d --wal-dir=/d/wal",
        "--wal-dir /d/wal must be separate from --data-dir /d; neither may contain the other",
    ),
];

fn parse(line: &str) -> Result<Parsed, StartError> {
    let (env, args): (Vec<&str>, Vec<&str>) = line.split(' ').partition(|word| word.starts_with("ETCD_"));
    let env = env.into_iter().map(|pair| {
        let (name, value) = pair.split_once('=').unwrap();
        (name.to_owned(), value.to_owned())
    });
    Config::parse(args.into_iter().map(Into::into), env)
}

#[allow(clippy::unnecessary_wraps)] // Matches the callback's signature.
fn newcomer() -> Result<NewIdentity, StartError> {
    Ok(NewIdentity {
        cluster: ClusterId(0xc1),
        member: MemberId(0xa1),
    })
}

fn open(data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), StartError> {
    DataDir::open(data_dir, wal_dir, newcomer).map(drop)
}

// Creates the data directory of a member whose first start has completed.
fn made(data_dir: &Path, wal_dir: Option<&Path>) {
    let (mut dir, _lock) = DataDir::open(data_dir, wal_dir, newcomer).unwrap();
    dir.begin().unwrap();
}

type DirectoryCase = (&'static str, fn(&Path) -> StartError, &'static str);

/// Test cases for data directory errors, as `(name, function, expected message)`. The function triggers the error in an
/// empty temporary directory, which the message abbreviates as `D`.
const DIRECTORIES: &[DirectoryCase] = &[
    (
        "in use",
        |d| {
            let _first = DataDir::open(&d.join("a"), None, newcomer).unwrap();
            open(&d.join("a"), None).unwrap_err()
        },
        "data directory D/a is in use by another process: its LOCK is held",
    ),
    (
        "foreign",
        |d| {
            fs::create_dir_all(d.join("a/member")).unwrap();
            fs::set_permissions(d.join("a"), fs::Permissions::from_mode(0o700)).unwrap();
            open(&d.join("a"), None).unwrap_err()
        },
        "D/a is not a dipper data directory: it has no FORMAT file, but contains \"member\". Use an empty or new \
         directory (--data-dir, --wal-dir)",
    ),
    (
        "FORMAT gone",
        |d| {
            made(&d.join("a"), None);
            fs::write(d.join("a/raft/MARK"), "x").unwrap();
            fs::remove_file(d.join("a/FORMAT")).unwrap();
            open(&d.join("a"), None).unwrap_err()
        },
        "D/a is not a dipper data directory: it has no FORMAT file, but contains \"raft\". Use an empty or new \
         directory (--data-dir, --wal-dir)",
    ),
    (
        "newer",
        |d| {
            made(&d.join("a"), None);
            fs::write(d.join("a/FORMAT"), "dipper data directory\nformat: 99\nwho: knows\n").unwrap();
            open(&d.join("a"), None).unwrap_err()
        },
        "D/a/FORMAT: written by a newer dipper (format 99); this build reads up to 12. Start the newer version again",
    ),
    (
        "another member's log",
        |d| {
            made(&d.join("a"), Some(&d.join("w")));
            made(&d.join("b"), Some(&d.join("v")));
            let incarnation = |dir: &str| {
                let text = fs::read_to_string(d.join(dir).join("FORMAT")).unwrap();
                let line = text.lines().find_map(|line| line.strip_prefix("incarnation: "));
                line.unwrap().to_owned()
            };
            let refusal = open(&d.join("a"), Some(&d.join("v"))).unwrap_err();
            let text = refusal
                .to_string()
                .replace(&incarnation("v"), "V")
                .replace(&incarnation("a"), "A");
            StartError::new(refusal.cause(), text)
        },
        "--wal-dir D/v belongs to another member: its incarnation is V, that of --data-dir D/a is A",
    ),
    (
        "log moved away",
        |d| {
            made(&d.join("a"), Some(&d.join("w")));
            open(&d.join("a"), None).unwrap_err()
        },
        "data directory D/a keeps its log elsewhere: it was created with --wal-dir, which is not set now",
    ),
    (
        "log moved in",
        |d| {
            made(&d.join("a"), None);
            open(&d.join("a"), Some(&d.join("w"))).unwrap_err()
        },
        "data directory D/a keeps its log elsewhere: it was created without --wal-dir, which is set now",
    ),
    (
        "orphaned log",
        |d| {
            made(&d.join("a"), Some(&d.join("w")));
            fs::write(d.join("w/raft/MARK"), "x").unwrap();
            open(&d.join("b"), Some(&d.join("w"))).unwrap_err()
        },
        "--wal-dir D/w holds the log of a member whose data directory is gone: --data-dir D/b is new. Use the \
         original data directory, or another --wal-dir",
    ),
    (
        "links that overlap",
        |d| {
            fs::create_dir(d.join("a")).unwrap();
            fs::set_permissions(d.join("a"), fs::Permissions::from_mode(0o700)).unwrap();
            std::os::unix::fs::symlink(d.join("a"), d.join("w")).unwrap();
            open(&d.join("a"), Some(&d.join("w"))).unwrap_err()
        },
        "--wal-dir D/a must be separate from --data-dir D/a; neither may contain the other",
    ),
    (
        "damaged FORMAT",
        |d| {
            made(&d.join("a"), None);
            let text = fs::read_to_string(d.join("a/FORMAT"))
                .unwrap()
                .replace("member: a1", "member: a3");
            fs::write(d.join("a/FORMAT"), text).unwrap();
            open(&d.join("a"), None).unwrap_err()
        },
        "D/a/FORMAT is damaged: its checksum is wrong. This member cannot verify its identity; restore the file from \
         a copy, or replace the member",
    ),
    (
        "empty FORMAT",
        |d| {
            made(&d.join("a"), None);
            fs::write(d.join("a/FORMAT"), "").unwrap();
            open(&d.join("a"), None).unwrap_err()
        },
        "D/a/FORMAT is damaged: its first two lines are not a FORMAT header. This member cannot verify its identity; \
         restore the file from a copy, or replace the member",
    ),
    (
        "PEERS gone",
        |d| {
            made(&d.join("a"), None);
            fs::remove_file(d.join("a/PEERS")).unwrap();
            open(&d.join("a"), None).unwrap_err()
        },
        "data directory D/a has lost PEERS; restore it from a copy, or replace the member",
    ),
    (
        "log gone",
        |d| {
            made(&d.join("a"), None);
            fs::remove_dir_all(d.join("a/raft")).unwrap();
            open(&d.join("a"), None).unwrap_err()
        },
        "data directory D/a has lost D/a/raft: it held the writes that this member acknowledged. Restore it, or \
         replace the member",
    ),
    (
        "a file in the way",
        |d| {
            fs::write(d.join("f"), "").unwrap();
            open(&d.join("f/a"), None).unwrap_err()
        },
        "cannot use D/f/a: reading its metadata: Not a directory (os error 20)",
    ),
];

/// Returns the errors that occur later in startup, with their expected messages.
fn others() -> Vec<(StartError, &'static str)> {
    let in_use = io::Error::from_raw_os_error(98);
    let Ok(Parsed::Run { config, .. }) = parse("--initial-advertise-peer-urls=http://127.0.0.1:7") else {
        panic!("a different peer URL must parse");
    };
    let mut in_dns = Config {
        discovery: Some(Discovery {
            domain: "example.com".to_owned(),
            suffix: None,
        }),
        ..(*config).clone()
    };
    let resolve = |_: &str| Ok(vec![[127, 0, 0, 1].into()]);
    let elsewhere = Config {
        initial_advertise_peer_urls: vec![Url::parse("http://127.0.0.1:8", "--x").unwrap()],
        ..(*config).clone()
    };
    vec![
        (
            in_dns.discover(|_| Ok(Vec::new()), resolve).unwrap_err(),
            "no cluster in the SRV records of example.com (--discovery-srv): _etcd-server-ssl._tcp.example.com has no \
             SRV records; _etcd-server._tcp.example.com has no SRV records",
        ),
        (
            elsewhere
                .check_advertised_urls(|host| panic!("{host} is resolved"))
                .unwrap_err(),
            "--initial-cluster has default=http://127.0.0.1:7 but missing from \
             --initial-advertise-peer-urls=http://127.0.0.1:8",
        ),
        (
            check_open_files(256).unwrap_err(),
            "too few file descriptors: the limit is 256, a member needs 1024. Raise it (ulimit -n 1024, or LimitNOFILE= \
             of the service)",
        ),
        (
            StartError::damaged_log(Path::new("D/raft/MARK"), "entry 7 is not there"),
            "the log is damaged: D/raft/MARK: entry 7 is not there. Acknowledged writes may be missing on this \
             member; keep a copy of the directory, then replace the member",
        ),
        (
            StartError::other_member(Path::new("D"), MemberId(0xa1), MemberId(0xa2)),
            "data directory D belongs to another member: it holds member a1, but the flags identify member a2 of the \
             same cluster. Check --data-dir, --name and --initial-cluster",
        ),
        (
            StartError::removed(MemberId(0xa1), "its own state says so"),
            "member a1 was removed from the cluster (its own state says so). Its data directory can be deleted, unless a \
             forced recovery removed it: then save its data first. A replacement member needs an empty one",
        ),
        (
            StartError::quorum_reachable(&["http://a:2380".to_owned(), "http://b:2380".to_owned()]),
            "--force-new-cluster is only for permanent quorum loss, but a quorum is still reachable: this member and \
             http://a:2380, http://b:2380. Start without the flag, and replace lost members with 'dipperctl member \
             replace'",
        ),
        (
            StartError::archive_holds_cluster("s3://bucket", "Restore it"),
            "all members are empty, but the archive holds a cluster (s3://bucket). Restore it",
        ),
        (
            joining::find(
                &config,
                &raft_node::peer::Credentials::default(),
                &slog::Logger::root(slog::Discard, slog::o!()),
            )
            .unwrap_err(),
            "cannot join the cluster: --initial-cluster lists only this member. List all members, as printed by \
             'dipperctl member add' or 'member replace'",
        ),
        (
            StartError::amnesia(MemberId(0xa1), "http://127.0.0.1:2380"),
            "member a1 was in this cluster before with another data directory (reported by http://127.0.0.1:2380); it \
             may have voted and acknowledged writes that it no longer has. Restore the original directory \
             (--data-dir, --wal-dir), or replace the member under a new identity",
        ),
        (
            StartError::cannot_listen("listen-client-urls", "http://127.0.0.1:2379", &in_use),
            "cannot listen on http://127.0.0.1:2379 (--listen-client-urls): Address already in use (os error 98)",
        ),
    ]
}

// Returns the name, error and expected message of every case.
fn all_cases() -> Vec<(String, StartError, String)> {
    let mut cases = Vec::new();
    for (line, text) in COMMAND_LINES {
        let refusal = parse(line).err().unwrap_or_else(|| panic!("not refused: {line}"));
        cases.push(((*line).to_owned(), refusal, (*text).to_owned()));
    }
    for (name, refused, text) in DIRECTORIES {
        let dir = tempfile::tempdir().unwrap();
        let refusal = refused(dir.path());
        let text = text.replace("D/", &format!("{}/", dir.path().display()));
        cases.push(((*name).to_owned(), refusal, text));
    }
    cases.extend(
        others()
            .into_iter()
            .map(|(refusal, text)| (text.to_owned(), refusal, text.to_owned())),
    );
    cases
}

#[test]
fn every_startup_error_has_the_expected_text() {
    let mut wrong = Vec::new();
    for (name, refusal, text) in all_cases() {
        if refusal.to_string() != text {
            wrong.push(format!("{name}\n  prints: {refusal}\n  not:    {text}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn startup_error_exit_code_matches_its_cause() {
    for (name, refusal, _) in all_cases() {
        let expected = match refusal.cause() {
            Cause::UnknownArgument | Cause::UnknownFlag | Cause::MissingValue => 2,
            Cause::Removed => 0,
            _ => 1,
        };
        assert_eq!(refusal.exit_code(), expected, "{name}");
    }
}

#[test]
fn every_startup_error_cause_is_tested() {
    let cases = all_cases();
    for cause in Cause::ALL {
        let case = cases.iter().find(|(_, refusal, _)| refusal.cause() == *cause);
        let (_, refusal, _) = case.unwrap_or_else(|| panic!("no case provokes {cause:?}"));
        assert!(refusal.to_string().contains(cause.phrase()), "{cause:?}: {refusal}");
    }
}
