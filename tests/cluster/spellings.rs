//! Dipper accepts the spellings of flags, variables and configuration files that etcd accepts, with the same meaning.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    process::Command,
    thread::sleep,
    time::{Duration, Instant},
};

use raft_node::config::{Config, FLAGS, LogNote, Parsed};
use testkit::{member::Member, ports::Port, programs};

/// A flag, a spelling that etcd accepts on the command line, and the usual one. `None` stands for the unset flag.
const VALUES: &[(&str, &str, Option<&str>)] = &[
    ("log-level", "INFO", Some("info")),
    ("log-level", "Warning", Some("warn")),
    ("log-level", "dpanic", Some("panic")),
    ("log-level", "", None),
    ("log-format", "", None),
    ("metrics", "", None),
    ("metrics", "Extensive", Some("basic")),
    ("auth-token", "", None),
    ("auto-compaction-retention", "", None),
    ("snapshot-count", "100_000", Some("100000")),
    ("snapshot-count", "0X1f", Some("31")),
    ("max-txn-ops", "0o17", Some("15")),
    ("bcrypt-cost", "0b101", Some("5")),
    ("quota-backend-bytes", "-0x1", Some("-1")),
    ("max-concurrent-streams", "0", None),
    ("grpc-keepalive-interval", "-1s", Some("0")),
    ("watch-progress-notify-interval", "-1s", None),
    (
        "listen-metrics-urls",
        " HTTP://127.0.0.1:0 ",
        Some("http://127.0.0.1:0"),
    ),
];

/// A configuration file that etcd accepts, and a plain one with the same meaning.
const FILES: &[(&str, &str)] = &[
    ("log-level: WARNING", "log-level: warn"),
    ("log-level: ~\nmax-txn-ops:\nmetrics: ''", ""),
    ("log-outputs: [\n  stdout,\n]", "log-outputs: stdout"),
    ("snapshot-count: 0X10", "snapshot-count: 16"),
    ("grpc-keepalive-timeout: -1", "grpc-keepalive-timeout: 0"),
    ("strict-reconfig-check:\tOff\t# why", "strict-reconfig-check: false"),
    (
        "x: &x {max-txn-ops: 5, max-learners: 2}\n<<: *x\nmax-learners: 3",
        "max-txn-ops: 5\nmax-learners: 3",
    ),
    ("<<: [{max-txn-ops: 5}, {max-txn-ops: 6}]", "max-txn-ops: 5"),
    ("<<: {max-txn-ops: 5}\nmax-txn-ops: null", ""),
    (
        "<<: {socket-options: {reuse-port: true}}\nsocket-options: {reuse-address: true}",
        "",
    ),
    (
        "x: &x\n  reuse-port: true\nsocket-options:\n  <<: *x",
        "socket-reuse-port: true",
    ),
];

/// The settings of one start.
#[derive(Debug, Default)]
struct Settings {
    flags: Vec<String>,
    variables: Vec<(String, String)>,
    file: Option<Vec<u8>>,
}

impl Settings {
    fn flag(name: &str, value: Option<&str>) -> Self {
        Self {
            flags: value.map(|value| format!("--{name}={value}")).into_iter().collect(),
            ..Self::default()
        }
    }

    fn variable(name: &str, value: &str) -> Self {
        Self {
            variables: vec![(
                format!("ETCD_{}", name.to_uppercase().replace('-', "_")),
                value.to_owned(),
            )],
            ..Self::default()
        }
    }

    fn file(content: impl Into<Vec<u8>>) -> Self {
        Self {
            file: Some(content.into()),
            ..Self::default()
        }
    }

    fn parse(&self) -> Result<(Config, Vec<LogNote>), String> {
        let (file, mut flags) = (tempfile::NamedTempFile::new().unwrap(), self.flags.clone());
        if let Some(content) = &self.file {
            fs::write(&file, content).unwrap();
            flags.push(format!("--config-file={}", file.path().display()));
        }
        match Config::parse(flags.into_iter().map(Into::into), self.variables.iter().cloned()) {
            Ok(Parsed::Run { config, notes }) => Ok((*config, notes)),
            Ok(other) => panic!("not a run: {other:?}"),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Describes the resulting configuration, without the text of its flags.
    fn meaning(&self) -> String {
        let (mut config, _) = self.parse().unwrap_or_else(|error| panic!("{self:?}: {error}"));
        config.flags.clear();
        format!("{config:?}")
    }

    /// Returns whether etcd serves clients with these settings, on ports and a directory of its own.
    fn starts_etcd(&self) -> bool {
        let (directory, client, peer) = (tempfile::tempdir().unwrap(), Port::reserve(), Port::reserve());
        let [data_dir, file, log] = ["data", "etcd.yaml", "log"].map(|name| directory.path().join(name));
        let base = [
            ("data-dir", data_dir.display().to_string()),
            ("listen-client-urls", client.url()),
            ("advertise-client-urls", client.url()),
            ("listen-peer-urls", peer.url()),
            ("initial-advertise-peer-urls", peer.url()),
            ("initial-cluster", format!("default={}", peer.url())),
        ];
        let mut arguments = self.flags.clone();
        if let Some(content) = &self.file {
            let lines = base.map(|(name, value)| format!("{name}: {value}\n")).concat();
            fs::write(&file, [lines.as_bytes(), content].concat()).unwrap();
            arguments.push(format!("--config-file={}", file.display()));
        } else {
            arguments.extend(base.map(|(name, value)| format!("--{name}={value}")));
        }
        let mut etcd = Member {
            binary: programs::etcd_37(),
            arguments,
            variables: self.variables.clone(),
            data_dir,
            log,
            client_url: client.url(),
            peer_url: peer.url(),
            child: None,
        };
        etcd.spawn();
        let deadline = Instant::now() + Duration::from_mins(1);
        while etcd.exited().is_none() {
            let is_serving = is_serving(&client).is_ok();
            if is_serving || Instant::now() > deadline {
                etcd.kill();
                assert!(is_serving, "etcd hangs with {self:?}: {}", etcd.log_tail());
                return true;
            }
            sleep(Duration::from_millis(20));
        }
        false
    }
}

fn is_serving(port: &Port) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(port.address())?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
    stream.read_exact(&mut [0])
}

#[test]
fn spellings_of_etcd_mean_the_same_as_the_usual_ones() {
    for (name, spelled, usual) in VALUES {
        let wanted = Settings::flag(name, *usual).meaning();
        for settings in [Settings::flag(name, Some(spelled)), Settings::variable(name, spelled)] {
            assert_eq!(settings.meaning(), wanted, "{settings:?}");
        }
    }
    let without_entries = [("---\n# nothing\n...", ""), ("null", "")];
    for (spelled, usual) in FILES.iter().chain(&without_entries) {
        for content in [
            format!("{spelled}\n"),
            format!("\u{feff}{spelled}\n").replace('\n', "\r\n"),
        ] {
            assert_eq!(
                Settings::file(content).meaning(),
                Settings::file(*usual).meaning(),
                "{spelled:?}"
            );
        }
    }
}

#[test]
fn drain_delay_is_auto_unless_a_duration_is_given() {
    for (settings, expected) in [
        (Settings::default(), "Auto(10s)"),
        (Settings::flag("drain-delay", Some("auto")), "Auto(10s)"),
        (Settings::variable("drain-delay", "auto"), "Auto(10s)"),
        (Settings::file("drain-delay: auto"), "Auto(10s)"),
        (Settings::flag("drain-delay", Some("10s")), "Given(10s)"),
        (Settings::file("drain-delay: 0"), "Given(0ns)"),
    ] {
        let (config, _) = settings.parse().unwrap();
        assert_eq!(format!("{:?}", config.drain_delay), expected, "{settings:?}");
    }
    let refusal = Settings::flag("drain-delay", Some("automatic")).parse().unwrap_err();
    assert!(refusal.contains("a duration such as"), "{refusal}");
}

#[test]
fn forgotten_unit_in_a_file_is_refused_or_for_keys_of_etcd_logged() {
    let refusal = Settings::file("drain-delay: 10").parse().unwrap_err();
    assert!(refusal.contains("Use a unit, as in 10s"), "{refusal}");
    Settings::file("drain-delay: 0").parse().unwrap();
    for (number, warns) in [("20", true), ("20000000000", false), ("0", false)] {
        let (_, notes) = Settings::file(format!("grpc-keepalive-timeout: {number}"))
            .parse()
            .unwrap();
        let is_warning = |note: &LogNote| matches!(note, LogNote::Nanoseconds { .. });
        assert_eq!(notes.iter().any(is_warning), warns, "{number}");
    }
}

#[test]
#[ignore = "make test-compat: needs etcd 3.7"]
fn etcd_starts_with_the_listed_spellings() {
    let flags = VALUES
        .iter()
        .map(|(name, spelled, _)| Settings::flag(name, Some(spelled)));
    for settings in flags.chain(FILES.iter().map(|(spelled, _)| Settings::file(*spelled))) {
        assert!(settings.starts_etcd(), "{settings:?}");
    }
}

#[test]
#[ignore = "make test-compat: needs etcd 3.7"]
fn etcd_refuses_every_generated_spelling_that_dipper_refuses() {
    let seeds: [(&str, &[&str]); 8] = [
        ("log-level", &["warning", "dpanic", "trace"]),
        ("log-format", &["console"]),
        ("auto-compaction-mode", &["revision"]),
        ("tls-min-version", &["TLS1.3"]),
        ("strict-reconfig-check", &["true", "f", "yes"]),
        ("snapshot-count", &["0xa_0", "+5", "1e3", "5.0"]),
        ("grpc-keepalive-interval", &["1h.5m", "-5s", "1d", "5"]),
        (
            "listen-metrics-urls",
            &["http://127.0.0.1:0", "http://127.0.0.1:0/", "http://127.0.0.1:0,"],
        ),
    ];
    let mut generated = Vec::new();
    for (name, values) in seeds {
        for value in values
            .iter()
            .flat_map(|value| [(*value).to_owned(), value.to_uppercase(), format!(" {value}\r")])
        {
            generated.extend([
                Settings::flag(name, Some(&value)),
                Settings::variable(name, &value),
                Settings::file(format!("{name}: {value}\n")),
                Settings::file(format!("{name}: {value:?}\n")),
            ]);
        }
    }
    let refused = generated.iter().filter(|settings| settings.parse().is_err());
    let only_etcd: Vec<_> = refused
        .filter(|settings| settings.starts_etcd())
        .map(|settings| settings.parse().err())
        .collect();
    assert!(only_etcd.is_empty(), "etcd accepts: {only_etcd:#?}");
}

#[test]
#[ignore = "make test-compat: needs etcd 3.7"]
fn every_flag_of_etcd_is_in_the_table_and_not_marked_as_dippers_own() {
    let help = Command::new(programs::etcd_37()).arg("--help").output().unwrap();
    let help = String::from_utf8([help.stdout, help.stderr].concat()).unwrap();
    let lines = help.lines().filter_map(|line| line.trim_start().strip_prefix("--"));
    let names: Vec<_> = lines
        .filter_map(|line| line.split([' ', '=', '\t', ')']).next())
        .collect();
    assert!(names.len() > 100, "{help}");
    for name in names {
        let mut flags = FLAGS.iter().filter(|flag| !flag.is_own());
        assert!(flags.any(|flag| flag.names().any(|known| known == name)), "--{name}");
    }
}
