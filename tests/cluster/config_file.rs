//! `--config-file`: keys, file encodings and error messages.

use std::{fs, path::PathBuf, time::Duration};

use api::tls::{Allowed, OwnCertificate};
use host::{Cause, StartError};
use raft_node::config::{Config, LogNote, Parsed};
use tempfile::TempDir;
use testkit::Cluster;

fn saved(content: impl AsRef<[u8]>) -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("dipper.yaml");
    fs::write(&path, content).unwrap();
    (directory, path)
}

fn parse(
    content: impl AsRef<[u8]>,
    others: &[&str],
    env: &[(&str, &str)],
) -> Result<(Config, Vec<LogNote>), StartError> {
    let (_directory, path) = saved(content);
    let file = format!("--config-file={}", path.display());
    let arguments = others.iter().copied().chain([file.as_str()]);
    let env = env
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    match Config::parse(arguments.map(Into::into), env)? {
        Parsed::Run { config, notes } => Ok((*config, notes)),
        other => panic!("not a run: {other:?}"),
    }
}

fn read(content: &str) -> Config {
    parse(content, &[], &[]).unwrap().0
}

/// Parses `content` as a config file, which must fail. Returns the error's cause and message, with the file's path
/// replaced by `FILE`.
fn refused(content: impl AsRef<[u8]>) -> (Cause, String) {
    let refusal = parse(content, &[], &[]).unwrap_err();
    let text = refusal.to_string();
    let path = text
        .split([' ', '(', ':', ','])
        .find(|word| word.ends_with("dipper.yaml"));
    (refusal.cause(), text.replace(path.unwrap_or("no path"), "FILE"))
}

#[test]
fn config_file_accepts_values_in_etcds_yaml_syntax_and_in_command_line_syntax() {
    let config = read(
        "name: a\n\
         data-dir: /d\n\
         heartbeat-interval: 100\n\
         election-timeout: 1000\n\
         watch-progress-notify-interval: 5000000000\n\
         experimental-corrupt-check-time: 10m\n\
         auto-compaction-retention: 5\n\
         strict-reconfig-check: no\n\
         quota-backend-bytes: -1\n\
         listen-client-urls: [\"http://127.0.0.1:1\", 'http://127.0.0.1:2']\n\
         advertise-client-urls: http://a:1,http://b:2\n\
         initial-cluster:\n\
         wal-dir: ''\n\
         log-outputs: [stdout]\n",
    );
    assert_eq!((config.name.as_str(), config.data_dir.to_str()), ("a", Some("/d")));
    assert_eq!(config.heartbeat_interval, Duration::from_millis(100));
    assert_eq!(config.watch_progress_notify_interval, Duration::from_secs(5));
    assert_eq!(config.corrupt_check_time, Some(Duration::from_mins(10)));
    let hours = raft_node::config::Retention::Time(Duration::from_hours(5));
    assert_eq!(config.auto_compaction, Some(hours));
    assert!(!config.strict_reconfig_check && config.quota_backend_bytes.is_none() && config.wal_dir.is_none());
    assert_eq!(
        (config.listen_client_urls.len(), config.advertise_client_urls.len()),
        (2, 2)
    );
    assert_eq!(config.initial_cluster[0].name, "a");
}

#[test]
fn tls_settings_are_read_from_client_and_peer_transport_security_sections() {
    let config = read(
        "client-transport-security: {cert-file: c, key-file: k, trusted-ca-file: t, client-cert-auth: true, allowed-cn: [x, y]}\n\
         peer-transport-security:\n\
         \x20 auto-tls: true\n\
         \x20 allowed-hostname: h\n\
         \x20 skip-client-san-verification: true\n\
         tls-min-version: TLS1.3\n",
    );
    let (clients, peers) = (config.client_tls.unwrap(), config.peer_tls.unwrap());
    let shown = OwnCertificate::Files {
        certificate: "c".into(),
        key: "k".into(),
    };
    assert_eq!((clients.certificate, clients.common_name_is_user), (shown, true));
    assert_eq!(clients.allowed, Allowed::Names(vec!["x".to_owned(), "y".to_owned()]));
    assert!(matches!(peers.certificate, OwnCertificate::SelfSigned { .. }) && !peers.checks_address);
    assert_eq!(peers.allowed, Allowed::Hosts(vec!["h".to_owned()]));
    assert_eq!((clients.versions.len(), peers.versions.len()), (1, 1));
}

#[test]
fn config_file_accepts_integers_with_an_exponent_as_helm_writes_them() {
    let config = read("quota-backend-bytes: 8.589934592e+09\n");
    assert_eq!(config.quota_backend_bytes, Some(8 << 30));
    let (_, message) = refused("snapshot-count: 1.5\n");
    assert!(message.contains("a whole number is needed"), "{message}");
}

#[test]
fn sizes_accept_units() {
    for (size, bytes) in [("8G", 8_000_000_000), ("8Gi", 8 << 30), ("1.5 GiB", 3 << 29)] {
        let config = read(&format!("quota-backend-bytes: {size}\nmax-request-bytes: 2MiB\n"));
        assert_eq!(config.quota_backend_bytes, Some(bytes));
        assert_eq!(config.max_request_bytes, 2 << 20);
        // Doctor compares this text between members.
        assert_eq!(config.flags["quota-backend-bytes"], bytes.to_string());
    }
    assert_eq!(refused("quota-backend-bytes: 8.5\n").0, Cause::BadValue);
    assert_eq!(refused("snapshot-count: 8k\n").0, Cause::BadValue);
}

#[test]
fn json_strings_keep_their_escapes_and_slashes() {
    for (content, name) in [
        (r#"{"name":"\ud83d\udc3b\u00e4"}"#, "🐻ä"),
        (r#"{"name": "\\ud83d\\udc3b"}"#, r"\ud83d\udc3b"),
        (r#"{"name": "a\" // b\/"}"#, "a\" // b/"),
        (r"{name: 'it''s // \ud83d\udc3b'}", r"it's // \ud83d\udc3b"),
        ("{name: http://a # not // this\n}", "http://a"),
    ] {
        assert_eq!(read(content).name, name);
    }
}

#[test]
fn text_after_the_first_document_is_reported() {
    for (content, wanted) in [
        (
            "---\nname: a\n---\ndata-dir: b\n---\nwal-dir: c\n",
            Some("4: data-dir wal-dir"),
        ),
        ("---\n# header\n---\nname: a\n", Some("4: name")),
        ("{\"name\": \"a\"}\n{\"zone\": \"b\"}\n", Some("2: ")),
        ("  name: a\nzone: b\n", Some("2: ")),
        ("---\nname: a\n...\n---\n# nothing\n", None),
    ] {
        let (_, notes) = parse(content, &[], &[]).unwrap();
        let reported = notes.iter().find_map(|note| match note {
            LogNote::SecondDocument { place, keys } => {
                Some(format!("{}: {}", place.rsplit(' ').next().unwrap(), keys.join(" ")))
            }
            _ => None,
        });
        assert_eq!(reported.as_deref(), wanted, "{content:?}");
    }
    let (_, refusal) = refused("name: a\n---\nzone: c\n");
    assert!(refusal.contains("Set zone in the first"), "{refusal}");
}

#[test]
fn invisible_character_in_an_accepted_value_is_reported() {
    let (config, notes) = parse("data-dir: a\u{a0}\n", &[], &[]).unwrap();
    assert_eq!(config.data_dir, PathBuf::from("a\u{a0}"));
    let is_reported = |note| matches!(note, &LogNote::Invisible { character, .. } if character.contains("no-break"));
    assert!(notes.iter().any(is_reported), "{notes:?}");
}

#[test]
fn unset_election_timeout_is_at_least_five_heartbeats() {
    for (content, election_ms) in [
        ("heartbeat-interval: 200\n", 1000),
        ("heartbeat-interval: 50\n", 500),
        ("heartbeat-interval: 200\nelection-timeout: 3000\n", 3000),
    ] {
        assert_eq!(read(content).election_timeout.as_millis(), election_ms, "{content}");
    }
    let (cause, _) = refused("heartbeat-interval: 200\nelection-timeout: 500\n");
    assert_eq!(cause, Cause::ElectionTooShort);
}

#[test]
fn flags_and_env_vars_are_ignored_and_logged_when_config_file_is_given() {
    let (config, notes) = parse(
        "data-dir: /d\nnmae: b\nlisten-client-urls: http://127.0.0.1:1\nclient-transport-security: {cert: x}\n",
        &["--name=c", "--max-txn-ops=zz"],
        &[("ETCD_NAME", "d"), ("ETCD_WAL_DIR", "/w"), ("ETCD_DEBUG", "")],
    )
    .unwrap();
    assert_eq!(
        (config.name.as_str(), config.max_txn_ops, config.wal_dir),
        ("default", 128, None)
    );
    assert_eq!(config.advertise_client_urls[0].as_str(), "http://localhost:2379");
    let LogNote::ConfigFile { ignored, .. } = &notes[0] else {
        panic!("{notes:?}");
    };
    assert_eq!(ignored, &["--max-txn-ops", "--name", "ETCD_NAME", "ETCD_WAL_DIR"]);
    let unknown = notes.iter().filter_map(|note| match note {
        LogNote::UnknownKey { key, near, place } => Some((key.as_str(), *near, place.rsplit(' ').next().unwrap())),
        _ => None,
    });
    let wanted = [
        ("nmae", Some("name"), "2"),
        ("client-transport-security.cert", Some("cert-file"), "4"),
    ];
    assert_eq!(unknown.collect::<Vec<_>>(), wanted);
    assert!(notes.iter().any(|note| matches!(note, LogNote::Advertised { .. })));
}

#[test]
fn environment_variable_selects_the_config_file() {
    let (_directory, path) = saved("name: a\n");
    let env = [("ETCD_CONFIG_FILE".to_owned(), path.to_str().unwrap().to_owned())];
    let Parsed::Run { config, .. } = Config::parse(std::iter::empty(), env.into_iter()).unwrap() else {
        panic!("not a run");
    };
    assert_eq!(config.name, "a");
}

#[test]
fn config_file_errors_include_path_line_and_key() {
    let long = "#".repeat((1 << 20) + 1);
    for (content, cause, text) in [
        (
            "name: a\n\tdata-dir: b\n",
            Cause::ConfigFile,
            "configuration file FILE: line 2: the line begins with a tab, where YAML allows spaces only",
        ),
        (
            "name: a\npre-vote: [true]\n",
            Cause::ConfigFile,
            "configuration file FILE: line 2: pre-vote: true or false is needed",
        ),
        (
            "peer-transport-security: x\n",
            Cause::ConfigFile,
            "configuration file FILE: line 1: peer-transport-security: a map of keys and values is needed",
        ),
        (
            "name: a\ndata-dir\u{a0}: b\n",
            Cause::ConfigFile,
            "configuration file FILE: line 2: a no-break space follows the key: replace it with a plain space",
        ),
        (
            "peer-transport-security:\n  cert-file:\u{a0}b\n",
            Cause::ConfigFile,
            "configuration file FILE: line 2: a no-break space follows the key: replace it with a plain space",
        ),
        (
            "{\n  \"name\": \"a\", // the name\n  \"data-dir\": \"b\"\n}\n",
            Cause::ConfigFile,
            "configuration file FILE: line 2: JSON has no comments: remove this one, or begin it with # as in YAML",
        ),
        (
            "{\"name\":\u{a0}\"a\"}",
            Cause::ConfigFile,
            "configuration file FILE: line 1: a no-break space is outside a string: replace it with a plain space",
        ),
        (
            "/* m1 */\n{}\n",
            Cause::ConfigFile,
            "configuration file FILE: line 1: JSON has no comments: remove this one, or begin it with # as in YAML",
        ),
        (
            "name: \"a\\r\"\n",
            Cause::BadName,
            "\"a\\r\" cannot be a member's name (--name): it must not be empty or contain ',', '=' or a control \
             character. There is a carriage return, as from a file with Windows line endings, in name (FILE, line 1)",
        ),
        (
            "backup-to: /backups\n---\nbackup-recipients: age1x\n",
            Cause::BadValue,
            "invalid value for backup-recipients (FILE, line 3): a second document is ignored, so backups would not \
             be encrypted. Set backup-recipients in the first",
        ),
        (
            "just words\n",
            Cause::ConfigFile,
            "configuration file FILE: it contains no 'flag: value' entries",
        ),
        (
            &long,
            Cause::ConfigFile,
            "configuration file FILE: it is longer than 1048576 bytes, too large for a configuration file",
        ),
        (
            "\n\nheartbeat-interval: soon\n",
            Cause::BadValue,
            "invalid value \"soon\" for heartbeat-interval (FILE, line 3): a whole number is needed",
        ),
        (
            "snapshot-count: 100000001\n",
            Cause::OutOfBounds,
            "snapshot-count (FILE, line 1)[100000001] is out of bounds: from 1 to 100000000 is allowed",
        ),
        (
            "discovery-config: {token: x}\n",
            Cause::BadValue,
            "invalid value \"x\" for discovery-config.token (FILE, line 1): a new cluster takes its members from \
             --initial-cluster",
        ),
    ] {
        assert_eq!(refused(content), (cause, text.to_owned()));
    }
    let arguments = ["--config-file=/nowhere/dipper.yaml"];
    let refusal = Config::parse(arguments.iter().map(Into::into), std::iter::empty()).unwrap_err();
    let text = "configuration file /nowhere/dipper.yaml: No such file or directory (os error 2)";
    assert_eq!(refusal.to_string(), text);
}

/// Returns the contents of `deploy/dipper.yaml`, with the test member's data directory and URLs substituted.
fn example(cluster: &Cluster) -> String {
    let text = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/dipper.yaml")).unwrap();
    let member = cluster.member(0);
    let others = ",star-2=http://10.0.0.2:2380,star-3=http://10.0.0.3:2380";
    let places = [
        (others, ""),
        ("  - http://127.0.0.1:2379\n", ""),
        ("listen-metrics-urls: http://127.0.0.1:2381\n", ""),
        ("/var/lib/dipper", member.data_dir.to_str().unwrap()),
        ("http://10.0.0.1:2380", &member.peer_url),
        ("http://10.0.0.1:2379", &member.client_url),
    ];
    places.iter().fold(text, |text, (from, to)| {
        assert!(text.contains(from), "the example has no {from}");
        text.replace(from, to)
    })
}

/// Converts the example to JSON, with all values as strings.
fn as_json(yaml: &str) -> String {
    let mut entries = serde_json::Map::new();
    let mut list: Option<String> = None;
    for line in yaml.lines().filter(|line| !line.starts_with('#') && !line.is_empty()) {
        if let Some(item) = line.strip_prefix("  - ") {
            let value = serde_json::json!([item]);
            entries.insert(list.clone().unwrap(), value);
        } else if let Some((key, value)) = line.split_once(':').filter(|_| !line.starts_with(' ')) {
            list = Some(key.to_owned());
            if !value.is_empty() {
                entries.insert(key.to_owned(), value.trim().into());
            }
        }
    }
    serde_json::to_string_pretty(&entries).unwrap().replace("  ", "\t")
}

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(unit).collect()
}

#[test]
fn example_config_file_yields_same_member_id_in_every_encoding() {
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let yaml = example(&cluster);
    let path = cluster.directory().join("dipper.yaml");
    cluster.member_mut(0).arguments = vec![format!("--config-file={}", path.display())];
    let json = as_json(&yaml);
    assert!(json.contains("\t\"name\": \"star-1\""), "{json}");
    let mut known = None;
    for (how, content) in [
        ("as it is", yaml.clone().into_bytes()),
        ("UTF-8 with BOM", format!("\u{feff}{yaml}").into_bytes()),
        ("CRLF", yaml.replace('\n', "\r\n").into_bytes()),
        ("UTF-16 LE", utf16(&yaml, u16::to_le_bytes)),
        ("UTF-16 BE", utf16(&yaml, u16::to_be_bytes)),
        ("JSON", json.into_bytes()),
    ] {
        fs::write(&path, content).unwrap();
        cluster.restart_ready(0);
        let header = cluster.rpc(0).status().unwrap().header.unwrap();
        let ids = (header.cluster_id, header.member_id);
        assert_eq!(known.get_or_insert(ids), &ids, "{how}");
        cluster.kill(0);
        // Delete the data directory, so that the next start derives its IDs from the config file again.
        fs::remove_dir_all(&cluster.member(0).data_dir).unwrap();
    }
}
