//! Parsing of flags and environment variables, which must be compatible with etcd: defaults, `-flag` and `--flag`
//! syntax, precedence, and the notes that are logged at startup.

use std::{path::PathBuf, time::Duration};

use host::{Cause, Url, initial_member_id};
use raft_node::config::{ClusterState, Config, Effect, FLAGS, LogNote, LogOutput, Parsed, Retention};
use testkit::text::assert_contains;

fn parse(args: &[&str], env: &[(&str, &str)]) -> (Config, Vec<LogNote>) {
    let env = env
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    match Config::parse(args.iter().map(Into::into), env).unwrap() {
        Parsed::Run { config, notes } => (*config, notes),
        other => panic!("not a run: {other:?}"),
    }
}

fn texts(urls: &[Url]) -> Vec<&str> {
    urls.iter().map(Url::as_str).collect()
}

#[test]
fn default_flags_configure_single_member_cluster() {
    let (config, notes) = parse(&[], &[]);
    assert_eq!(
        (config.name.as_str(), config.data_dir, config.wal_dir),
        ("default", PathBuf::from("default.dipper"), None)
    );
    assert_eq!(config.listen_client_urls[0].addr.to_string(), "127.0.0.1:2379");
    assert_eq!(config.listen_peer_urls[0].addr.to_string(), "127.0.0.1:2380");
    assert!(config.listen_metrics_urls.is_empty() && notes.is_empty());
    assert_eq!(texts(&config.advertise_client_urls), ["http://localhost:2379"]);
    assert_eq!(texts(&config.initial_cluster[0].peer_urls), ["http://localhost:2380"]);
    assert_eq!(
        (config.initial_cluster_state, config.initial_cluster_token.as_str()),
        (ClusterState::New, "etcd-cluster")
    );
    assert_eq!(
        (
            config.heartbeat_interval.as_millis(),
            config.election_timeout.as_millis()
        ),
        (30, 500)
    );
    assert_eq!(
        (config.snapshot_count, config.max_txn_ops, config.max_request_bytes),
        (10_000, 128, 1_572_864)
    );
    assert_eq!(config.quota_backend_bytes, Some(2 << 30));
    assert_eq!(config.auto_compaction, Some(Retention::WhileSpaceLasts));
    assert_eq!(config.watch_progress_notify_interval, Duration::from_mins(10));
    assert_eq!(
        (config.log.level, config.log.outputs),
        (slog::Level::Info, vec![LogOutput::Stderr])
    );
}

#[test]
fn member_and_cluster_ids_match_etcd_for_same_flags() {
    let (config, _) = parse(&[], &[]);
    assert_eq!(config.member_id().to_string(), "8e9e05c52164694d");
    assert_eq!(config.cluster_id().to_string(), "cdf818194e3a8c32");
    let (config, _) = parse(
        &[
            "--name=m1",
            "--initial-advertise-peer-urls=http://127.0.0.1:42380",
            "--initial-cluster=m1=http://127.0.0.1:42380,m2=http://127.0.0.1:42390,m3=http://127.0.0.1:42400",
            "--initial-cluster-token=tok-1",
        ],
        &[],
    );
    assert_eq!(config.member_id().to_string(), "832985029aad8ffd");
    assert_eq!(config.cluster_id().to_string(), "5aaa61337a89a12e");
    let names: Vec<&str> = config
        .initial_cluster
        .iter()
        .map(|member| member.name.as_str())
        .collect();
    assert_eq!(names, ["m1", "m3", "m2"], "sorted by id");
}

#[test]
fn flags_accept_one_or_two_dashes_and_value_after_space_or_equals_sign() {
    for args in [
        &["-name", "a"][..],
        &["--name", "a"],
        &["-name=a"],
        &["--name=a"],
        &["--name=b", "-name", "a"],
    ] {
        assert_eq!(parse(args, &[]).0.name, "a", "{args:?}");
    }
    // A value that starts with a dash is not mistaken for a flag.
    assert_eq!(parse(&["--name", "-data-dir"], &[]).0.name, "-data-dir");
    let (config, _) = parse(&["-quota-backend-bytes", "-1", "--wal-dir="], &[]);
    assert_eq!((config.quota_backend_bytes, config.wal_dir), (None, None));
}

#[test]
fn environment_variables_set_flags_and_are_logged() {
    let (config, notes) = parse(
        &["--name=a"],
        &[
            ("HOME", "/"),
            ("ETCD_DATA_DIR", "/d"),
            ("ETCD_UNHEARD_OF", "1"),
            ("ETCD_WAL_DIR", ""),
        ],
    );
    assert_eq!(config.data_dir, PathBuf::from("/d"));
    let used = LogNote::UsedVariable {
        name: "ETCD_DATA_DIR".to_owned(),
        value: "/d".to_owned(),
    };
    let unknown = LogNote::UnknownVariable {
        name: "ETCD_UNHEARD_OF".to_owned(),
    };
    assert_eq!(notes, [used, unknown]);
}

#[test]
fn advertised_client_url_with_port_0_is_accepted_and_logged() {
    let url = "http://127.0.0.1:0";
    let (config, notes) = parse(&["--listen-client-urls", url, "--advertise-client-urls", url], &[]);
    assert_eq!(config.advertise_client_urls[0].as_str(), url);
    assert_eq!(notes, [LogNote::NoPort { url: url.to_owned() }]);
}

/// Returns the flags that `notes` report as having no effect.
fn without_effect(notes: &[LogNote]) -> Vec<&str> {
    let mut origins = Vec::new();
    for note in notes {
        if let LogNote::NoEffect { origin, .. } = note {
            origins.push(origin.as_str());
        }
    }
    origins
}

#[test]
fn unused_etcd_flags_are_accepted_at_their_default_and_logged_as_having_no_effect() {
    for flag in FLAGS.iter().filter(|flag| flag.effect != Effect::Read) {
        for name in flag.names() {
            let (_, notes) = parse(&[&format!("--{name}={}", flag.default)], &[]);
            assert_eq!(without_effect(&notes), [format!("--{}", flag.name)], "{name}");
        }
        let variable = format!("ETCD_{}", flag.name.to_uppercase().replace('-', "_"));
        let (_, notes) = parse(&[], &[(&variable, flag.default)]);
        let is_given = !flag.default.is_empty();
        assert_eq!(without_effect(&notes).len(), usize::from(is_given), "{variable}");
    }
}

#[test]
fn boolean_flags_work_bare_or_with_value_after_equals_sign() {
    for args in [
        &["--pre-vote", "--name=a"][..],
        &["-pre-vote", "--name", "a"],
        &["--pre-vote=true", "--name=a"],
        &["-pre-vote=1", "--name=a"],
        &["--pre-vote=F", "--name=a"],
    ] {
        let (config, notes) = parse(args, &[]);
        assert_eq!(
            (config.name.as_str(), without_effect(&notes)),
            ("a", vec!["--pre-vote"]),
            "{args:?}"
        );
    }
}

#[test]
fn experimental_flag_name_is_an_alias_for_the_stable_name() {
    let name = "watch-progress-notify-interval";
    for (args, env) in [
        (vec![format!("--experimental-{name}=5s")], vec![]),
        (vec![], vec![("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "5s")]),
    ] {
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        assert_eq!(
            parse(&args, &env).0.watch_progress_notify_interval,
            Duration::from_secs(5)
        );
    }
}

#[test]
fn only_an_unset_retention_depends_on_space() {
    let hour = Some(Retention::Time(Duration::from_hours(1)));
    for (flag, retention) in [
        ("--auto-compaction-mode=revision", Some(Retention::WhileSpaceLasts)),
        ("--auto-compaction-retention=", Some(Retention::WhileSpaceLasts)),
        ("--auto-compaction-retention=1h", hour),
        ("--auto-compaction-retention=0", None),
    ] {
        assert_eq!(parse(&[flag], &[]).0.auto_compaction, retention, "{flag}");
    }
}

#[test]
fn auto_compaction_in_revision_mode_defaults_to_a_five_minute_interval() {
    let flags = ["--auto-compaction-mode=revision", "--auto-compaction-retention=1000"];
    let (count, interval) = (1000, Duration::from_mins(5));
    let retention = parse(&flags, &[]).0.auto_compaction;
    assert_eq!(retention, Some(Retention::Revisions { count, interval }));
}

#[test]
fn repeated_feature_gates_accumulate() {
    let gates = |flags: &[&str]| parse(flags, &[]).0.initial_corrupt_check;
    let (on, off) = (
        "--feature-gates=InitialCorruptCheck=true",
        "--feature-gates=InitialCorruptCheck=false",
    );
    assert!(gates(&[on, "--feature-gates", "CompactHashCheck=true"]));
    assert!(gates(&[on, "--feature-gates="]));
    assert!(gates(&[off, on]));
    assert!(!gates(&[on, off]));
}

#[test]
fn repeated_list_flag_keeps_only_last_value() {
    let flags = [
        "--advertise-client-urls=http://a:1,http://b:1",
        "--advertise-client-urls=http://c:1",
    ];
    assert_eq!(texts(&parse(&flags, &[]).0.advertise_client_urls), ["http://c:1"]);
}

/// Uses the flags and variables that kubeadm, a Kubernetes operator and the Bitnami chart pass to etcd.
#[test]
fn flags_from_common_etcd_manifests_are_accepted() {
    let kubeadm = "--advertise-client-urls=https://10.0.0.1:2379 --cert-file=/pki/server.crt --client-cert-auth=true \
                   --data-dir=/var/lib/etcd \
                   --experimental-initial-corrupt-check=true --experimental-watch-progress-notify-interval=5s \
                   --feature-gates=InitialCorruptCheck=true --initial-advertise-peer-urls=https://10.0.0.1:2380 \
                   --initial-cluster=node=https://10.0.0.1:2380 --key-file=/pki/server.key \
                   --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379 \
                   --listen-metrics-urls=http://127.0.0.1:2381 --listen-peer-urls=https://10.0.0.1:2380 --name=node \
                   --peer-cert-file=/pki/peer.crt --peer-client-cert-auth=true --peer-key-file=/pki/peer.key \
                   --peer-trusted-ca-file=/pki/ca.crt --snapshot-count=10000 --trusted-ca-file=/pki/ca.crt";
    let operator = "--name=etcd-0 --listen-metrics-urls=http://0.0.0.0:2381 --metrics=extensive --auto-compaction-mode=periodic \
                    --auto-compaction-retention=5m --quota-backend-bytes=8589934592 --max-wals 10 --max-snapshots 10 \
                    --auto-tls=false --peer-auto-tls=false --strict-reconfig-check --pre-vote --enable-v2=false \
                    --election-timeout 1000 --heartbeat-interval 100 --log-outputs=stderr --enable-pprof=false";
    for line in [kubeadm, operator] {
        parse(&line.split(' ').collect::<Vec<_>>(), &[]);
    }
    let bitnami = [
        ("ETCD_NAME", "etcd-0"),
        ("ETCD_DATA_DIR", "/bitnami/etcd/data"),
        (
            "ETCD_AUTH_TOKEN",
            "jwt,priv-key=/opt/bitnami/etcd/certs/token/jwt-token.pem,sign-method=RS256,ttl=10m",
        ),
        (
            "ETCD_ADVERTISE_CLIENT_URLS",
            "http://etcd-0.etcd-headless.default.svc.cluster.local:2379",
        ),
        ("ETCD_LISTEN_CLIENT_URLS", "http://0.0.0.0:2379"),
        ("ETCD_AUTO_TLS", "false"),
        ("ETCD_CLIENT_CERT_AUTH", "false"),
        ("ETCD_CERT_FILE", ""),
        ("ETCD_LOG_LEVEL", "info"),
        ("ETCD_ON_K8S", "yes"),
    ];
    assert_eq!(parse(&[], &bitnami).0.name, "etcd-0");
}

#[test]
fn explicit_flag_overrides_the_default_derived_from_another_flag() {
    let entries = |args: &[&str]| parse(args, &[]).0.snapshot_catchup_entries;
    assert_eq!(entries(&["--snapshot-count=300"]), 150);
    assert_eq!(entries(&["--snapshot-count=300", "--snapshot-catchup-entries=7"]), 7);
    let level = |args: &[&str]| parse(args, &[]).0.log.level;
    assert_eq!(level(&["--debug"]), slog::Level::Debug);
    assert_eq!(level(&["--debug", "--log-level=error"]), slog::Level::Error);
}

#[test]
fn out_of_range_numbers_are_replaced_as_in_etcd_and_logged() {
    let (config, notes) = parse(
        &[
            "--snapshot-count=0",
            "--snapshot-catchup-entries=0",
            "--auth-token-ttl=0",
            "--watch-progress-notify-interval=99ms",
            "--bcrypt-cost=32",
        ],
        &[],
    );
    assert_eq!(
        (config.snapshot_count, config.snapshot_catchup_entries),
        (10_000, 5_000)
    );
    assert_eq!((config.auth_token_ttl.as_secs(), config.bcrypt_cost), (300, 10));
    assert_eq!(config.watch_progress_notify_interval, Duration::from_millis(100));
    let bcrypt = LogNote::Replaced {
        origin: "--bcrypt-cost".to_owned(),
        given: "32".to_owned(),
        used: "10".to_owned(),
    };
    assert!(notes.len() == 5 && notes.contains(&bcrypt), "{notes:?}");
    let (config, _) = parse(
        &["--watch-progress-notify-interval=0"],
        &[
            ("ETCD_BCRYPT_COST", "3"),
            ("ETCD_AUTO_TLS", "true"),
            ("ETCD_SELF_SIGNED_CERT_VALIDITY", "0"),
        ],
    );
    assert_eq!(config.bcrypt_cost, 10);
    assert_eq!(config.watch_progress_notify_interval, Duration::from_mins(10));
}

#[test]
fn unix_sockets_can_be_advertised_to_clients() {
    let urls = "unix:/run/d.sock,unix:///run/e.sock";
    let flags = [
        format!("--listen-client-urls={urls}"),
        format!("--advertise-client-urls=http://a:1,{urls}"),
    ];
    let (config, _) = parse(&[&flags[0], &flags[1]], &[]);
    let paths: Vec<_> = config
        .listen_client_sockets
        .iter()
        .map(|socket| socket.path.clone())
        .collect();
    assert_eq!(paths, [PathBuf::from("/run/d.sock"), PathBuf::from("/run/e.sock")]);
    assert_eq!(
        texts(&config.advertise_client_urls),
        ["http://a:1", "unix:///run/e.sock", "unix:/run/d.sock"]
    );
}

#[test]
fn metrics_and_client_http_listen_urls_are_configured_separately() {
    let (config, _) = parse(
        &[
            "--listen-metrics-urls=http://127.0.0.1:1",
            "--listen-client-http-urls=http://127.0.0.1:2",
        ],
        &[],
    );
    let ports = [config.listen_metrics_urls, config.listen_client_http_urls].map(|urls| urls[0].addr.port());
    assert_eq!(ports, [1, 2]);
}

#[test]
fn listen_urls_accept_port_0() {
    let (config, _) = parse(
        &[
            "--listen-client-urls",
            "http://127.0.0.1:0",
            "--advertise-client-urls",
            "http://127.0.0.1:9",
        ],
        &[],
    );
    assert_eq!(config.listen_client_urls[0].addr.port(), 0);
}

#[test]
fn advertised_localhost_matches_loopback_ip_in_initial_cluster_without_dns_lookup() {
    let (config, _) = parse(&["--initial-cluster=default=http://127.0.0.1:2380"], &[]);
    config
        .check_advertised_urls(|host| panic!("{host} is resolved"))
        .unwrap();
    // As in etcd, IDs are derived from the URLs as spelled in `--initial-cluster`.
    assert_eq!(texts(&config.initial_cluster[0].peer_urls), ["http://127.0.0.1:2380"]);
}

#[test]
fn initial_cluster_host_is_resolved_for_url_check_but_member_id_uses_the_unresolved_url() {
    let (config, _) = parse(&["--initial-cluster=default=http://node-a:2380"], &[]);
    let resolve = |host: &str| match host {
        "node-a" => Ok(vec!["127.0.0.1".parse().unwrap()]),
        _ => Err(std::io::Error::other("no such host")),
    };
    config.check_advertised_urls(resolve).unwrap();
    assert_eq!(
        config.member_id(),
        initial_member_id(&["http://node-a:2380"], "etcd-cluster")
    );
}

#[test]
fn member_with_multiple_peer_urls_gets_the_expected_ids() {
    let (config, _) = parse(
        &[
            "--name=a",
            "--initial-advertise-peer-urls=http://127.0.0.1:42381,http://127.0.0.1:42380",
            "--initial-cluster=a=http://127.0.0.1:42381,a=http://127.0.0.1:42380",
            "--initial-cluster-token=",
        ],
        &[],
    );
    assert_eq!(config.member_id().to_string(), "d30757d1187e17d");
    assert_eq!(config.cluster_id().to_string(), "cf5f8aee5ce457f8");
}

#[test]
fn help_and_version_flags_return_the_text_to_print() {
    let parse_arg = |arg: &str| Config::parse(std::iter::once(arg.into()), std::iter::empty()).unwrap();
    for arg in ["-h", "--help", "-help"] {
        let Parsed::Help(text) = parse_arg(arg) else {
            panic!("{arg}")
        };
        assert_contains(&text, "--initial-cluster-token <VALUE>");
        assert_contains(&text, "ETCD_DATA_DIR");
    }
    for arg in ["--version", "-version"] {
        let Parsed::Version(text) = parse_arg(arg) else {
            panic!("{arg}")
        };
        assert_eq!(
            text,
            format!("dipper Version: {}\netcd API: 3.7.1\n", env!("CARGO_PKG_VERSION"))
        );
    }
}

#[test]
fn member_with_initialized_data_dir_need_not_be_listed_in_initial_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = format!("--data-dir={}", dir.path().display());
    let arguments = ["--name=m4", "--initial-cluster=m1=http://127.0.0.1:1", &data_dir];
    let read = || Config::parse(arguments.iter().map(Into::into), std::iter::empty());
    assert_eq!(read().unwrap_err().cause(), Cause::NotInCluster);
    std::fs::write(dir.path().join("FORMAT"), "").unwrap();
    assert!(read().is_ok());
}

#[test]
fn heartbeat_interval_below_one_tick_is_raised() {
    for (flags, wanted_ms) in [
        ("--heartbeat-interval=1 --election-timeout=5", (10, 50)),
        ("--heartbeat-interval=9 --election-timeout=200", (10, 200)),
        ("--heartbeat-interval=5", (10, 500)),
    ] {
        let parsed = Config::parse(flags.split(' ').map(Into::into), std::iter::empty());
        let Ok(Parsed::Run { config, notes }) = parsed else {
            panic!("{flags}: {parsed:?}")
        };
        let used_ms = (
            config.heartbeat_interval.as_millis(),
            config.election_timeout.as_millis(),
        );
        assert_eq!(used_ms, wanted_ms, "{flags}");
        assert!(!notes.is_empty(), "{flags}");
    }
}
