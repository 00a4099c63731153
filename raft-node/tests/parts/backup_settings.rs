//! Settings whose mistaken forms would lose backups, write them in plaintext, or leave the member unprotected.

use std::time::Duration;

use archive::{KeyKind, KeyPair};
use raft_node::config::{Config, FLAGS, LogNote, Parsed};

/// Parses settings separated by `; `. Each is a variable, a flag, or a line of a configuration file. `KEY` is a public
/// key, and `DIR` a directory.
fn parse(settings: &str) -> Result<Config, String> {
    let directory = tempfile::tempdir().unwrap();
    let settings = settings.replace("KEY", KeyPair::generate(KeyKind::X25519).public_key());
    let settings = settings.replace("=DIR", &format!("={}", directory.path().display()));
    let settings = settings.replace(": DIR", &format!(": {}", directory.path().display()));
    let (mut args, mut env, mut lines) = (Vec::new(), Vec::new(), Vec::new());
    for setting in settings.split("; ") {
        match setting.split_once('=') {
            _ if setting.starts_with('-') => args.push(setting.to_owned()),
            Some((name, value)) => env.push((name.to_owned(), value.to_owned())),
            None => lines.push(setting),
        }
    }
    if !lines.is_empty() {
        let file = directory.path().join("config.yml");
        std::fs::write(&file, lines.join("\n")).unwrap();
        args.push(format!("--config-file={}", file.display()));
    }
    match Config::parse(args.into_iter().map(Into::into), env.into_iter()) {
        Ok(Parsed::Run { config, .. }) => Ok(*config),
        Ok(other) => panic!("not a run: {other:?}"),
        Err(error) => Err(error.to_string()),
    }
}

#[test]
fn mistaken_backup_settings_are_refused() {
    let flags = "--backup-to=DIR; --backup-interval=1h; --backup-dir=DIR";
    let file = "backup-to: DIR; backup-interval: 1h; backup-dir: DIR";
    for (base, mistake, message) in [
        (flags, "--backup-retention=30", "such as 30d"),
        (flags, "--backup-retention=30ms", "would keep 30ms"),
        (flags, "--backup-retention=1d5", "such as 30d"),
        (file, "backup-retention: 30", "would keep 30ns"),
        (file, "backup-retention: 2592000000", "would keep 2.592s"),
        (file, "backup-interval: 3600", "the minimum is 10s"),
        (flags, "--backup-recipients=", "it is empty"),
        (flags, "--backup-recipients-file=", "it is empty"),
        (flags, "ETCD_BACKUP_RECIPIENTS=", "it is empty"),
        (file, "backup-recipients:", "it is empty"),
        (file, "backup-recipients: []", "it is empty"),
        (file, "backup-recipients-file: ''", "it is empty"),
        (flags, "--backup-dir; --backup-recipients=KEY", "its value is missing"),
        (
            flags,
            "ETCD_BACKUP_RECIPIENT=KEY",
            "Rename it to ETCD_BACKUP_RECIPIENTS",
        ),
        (flags, "DIPPER_BACKUP_RECIPIENTS=KEY", "Rename it"),
        (file, "backup_recepients: KEY", "would not be encrypted"),
        (file, "socket-options:;   backup-recipients: KEY", "at the top level"),
        (file, "--backup-recipients=KEY", "is ignored because"),
        (file, "ETCD_BACKUP_RECIPIENTS=KEY", "is ignored because"),
        (flags, "ETCD_BACKUP_KEEP=", "a whole number"),
        (flags, "ETCD_BACKUPS_KEEP=28", "all but 7 backups"),
        (flags, "ETCD_BACKUP_KEPT=28", "all but 7 backups"),
        (flags, "ETCD_KEEP_BACKUPS=28", "all but 7 backups"),
        (flags, "etcd_backup_keep=28", "all but 7 backups"),
        (flags, "etcd_backup_recipients=KEY", "Rename it"),
        (file, "etcd_backup_recipients=KEY", "is ignored because"),
        ("--backup-interval=1h", "--backup-dir=s3://bucket/a", "takes a URL"),
        ("--backup-interval=1h", "--backup-dir=~/backups", "not expanded"),
        (file, "backup-keep:", "a whole number"),
        (file, "backup_keep: 28", "all but 7 backups"),
        (file, "--backup-keep=28", "is ignored because"),
    ] {
        let error = parse(&format!("{base}; {mistake}")).expect_err(mistake);
        assert!(error.contains(message), "{mistake}: {error}");
    }
}

#[test]
fn misspelled_protective_settings_are_refused() {
    for (mistake, message) in [
        ("ETCD_BACKUP_TOO=DIR", "Rename it to ETCD_BACKUP_TO"),
        ("ETCD_BACKUPTO=DIR", "no archive"),
        ("ETCD_BAKUP_TOO=DIR", "no archive"),
        ("DIPPER_BACKUP_TO=DIR", "no archive"),
        ("backup_to: DIR", "Set backup-to at the top level"),
        ("name: a; ETCD_BACKUP_TO=DIR", "is ignored because"),
        ("ETCD_BACKUP_INTERVALL=1h", "no scheduled backup"),
        ("ETCD_AUDIT_LOGS=stdout", "audited"),
        ("ETCD_AUDIT_LOG_PATH=/a", "audited"),
        ("DIPPER_AUDIT_LOG=stdout", "audited"),
        ("ETCD_INITAL_ROOT_PASSWORD_FILE=/a", "no authentication"),
        ("ETCD_INITIAL_ROOT_PASSWORD=hunter2", "no authentication"),
        ("ETCD_JOIN_SECRET=hunter2", "no secret"),
        ("ETCD_TRUSTED_CA_FIEL=/a", "clients would need no"),
        ("etcd_peer_trusted_ca_file=/a", "peers would need no"),
        ("peer-transport-security:;   trusted_ca_file: /a", "peers would need no"),
        ("client-transport-security:;   trusted-ca: /a", "clients would need no"),
        ("ETCD_PEER_CERT_ALLOWED_CNS=a", "every certificate"),
        ("peer-transport-security:;   alowed-cn: a", "every certificate"),
        ("ETCD_HOLD_CLUSTER_VERSON=true", "could not be rolled back"),
        ("name: a; --hold-cluster-version", "is ignored because"),
        ("ETCD_AWAIT_RESTOR=true", "an empty store"),
        ("ETCD_CLIENT_CLR_FILE=/a", "revoked certificates"),
        ("ETCD_PEER_CRL=/a", "revoked certificates"),
        (
            "client-transport-security:;   crl-file: /a",
            "Set client-crl-file at the top",
        ),
        ("ETCD_CLIENT_CERT_AUHT=true", "name no user"),
        ("ETCD_HOST_WHITE_LIST=a", "every host name"),
        ("DIPPER_ZONE=a", "--zone would keep its default"),
    ] {
        let error = parse(mistake).expect_err(mistake);
        assert!(error.contains(message), "{mistake}: {error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn every_own_flag_is_refused_with_a_doubled_letter_and_no_flag_of_etcd_is_taken_for_one() {
    let variable = |flag: &str| format!("ETCD_{}", flag.to_uppercase().replace('-', "_"));
    for flag in FLAGS.iter().filter(|flag| flag.name != "config-file") {
        let name = variable(flag.name);
        if !flag.is_own() {
            parse(&format!("name: a; {name}=1")).expect(&name);
            continue;
        }
        let base = match flag.name {
            "backup-retention" | "backup-recipients" | "backup-recipients-file" => "--backup-to=DIR",
            "backup-keep" => "--backup-interval=1h; --backup-dir=DIR",
            // Its absence is an error of its own.
            "backup-dir" => continue,
            _ => "--name=a",
        };
        let misspelled = format!("{name}{}", &name[name.len() - 1..]);
        let error = parse(&format!("{base}; {misspelled}=1")).expect_err(&misspelled);
        assert!(
            error.contains(&format!("{misspelled}: the variable is unknown")),
            "{error}"
        );
    }
}

#[test]
fn variables_of_kubernetes_and_other_programs_are_accepted() {
    let links = [
        "SERVICE_HOST",
        "SERVICE_PORT",
        "SERVICE_PORT_KEEP",
        "PORT",
        "PORT_2379_TCP",
        "PORT_2379_TCP_ADDR",
    ];
    let services = [
        "ETCD",
        "ETCD_BACKUP",
        "ETCD_AUDIT",
        "DIPPER",
        "DIPPER_BACKUP",
        "DIPPER_HEADLESS",
        "DIPPER_CONSOLE",
        "ETCD_ZONE",
    ];
    let injected = services
        .map(|service| links.map(|link| format!("{service}_{link}")))
        .concat();
    let others = [
        "ETCD_ROOT_PASSWORD",
        "ETCD_BACKUP_ID",
        "ETCD_BACKUP_TO_S3",
        "ETCD_CA_FILE",
        "ETCD_CONF_FILE",
        "ETCD_CERT",
        "ETCD_PEER_CA_FILE",
        "ETCD_PEER_CERT",
        "ETCD_PEER_CRT_FILE",
        "ETCD_PEER_URL",
        "ETCD_CLIENT_URL",
        "ETCD_CLIENT_URLS",
        "ETCD_CLIENT_CA_FILE",
        "ETCD_CLIENT_CERT_PATH",
        "ETCD_CLIENT_SSL_FILE",
        "ETCD_INITIAL_CLUSTER_SIZE",
        "ETCD_HOME",
        "ETCD_NODE",
        "ETCD_DONE",
        "ETCD_CONSUL",
    ];
    for name in injected.iter().map(String::as_str).chain(others) {
        for base in ["--name=a", "name: a", "--backup-interval=1h; --backup-dir=DIR"] {
            parse(&format!("{base}; {name}=1")).expect(name);
        }
    }
    // The flag is set, so the misspelled name does no harm.
    parse("--backup-to=DIR; ETCD_BACKUP_TOO=DIR").unwrap();
    parse("name: a; ETCD_BACKUP_DIR=/a; ETCD_BACKUP_RETENTION=7").unwrap();
    // As in etcd, the configuration file overrides etcd's own variables.
    parse("name: a; ETCD_TRUSTED_CA_FILE=/a").unwrap();
}

#[test]
fn passwords_in_variables_are_not_logged() {
    let variables = ["ETCD_ROOT_PASSWORD", "ETCD_DISCOVERY_PASSWORD", "ETCD_DISCOVERY_USER"];
    let env = variables.map(|name| (name.to_owned(), "hunter2".to_owned()));
    let Ok(Parsed::Run { notes, .. }) = Config::parse(std::iter::empty(), env.into_iter()) else {
        panic!("the variables are refused");
    };
    let notes = format!("{notes:?}");
    assert!(variables.iter().all(|name| notes.contains(name)), "{notes}");
    assert!(!notes.contains("hunter2"), "{notes}");
}

#[test]
fn backup_settings_that_do_no_harm_are_accepted() {
    for (settings, hours) in [
        ("--backup-to=DIR; --backup-retention=30d", Some(720)),
        ("backup-to: DIR; backup-retention: 1d12h", Some(36)),
        ("backup-to: DIR; backup-retention: 7200000000000", Some(2)),
        ("--backup-to=DIR; --backup-retention=60m", Some(1)),
        ("backup-to: DIR; backup-retention: 0", None),
        ("--backup-to=DIR; ETCD_BACKUP_RETENTION=", None),
    ] {
        let (_, retention) = parse(settings).unwrap().archive.unwrap();
        assert_eq!(retention, hours.map(Duration::from_hours), "{settings}");
    }
    for (settings, is_encrypted) in [
        ("ETCD_BACKUP_RECIPIENTS=; ETCD_BACKUP_KEEP=", false),
        // Kubernetes sets such variables for a Service called etcd-backup.
        ("--backup-interval=1d; --backup-dir=DIR; ETCD_BACKUP_PORT=1", false),
        ("--backup-interval=1d; --backup-dir=./a:b; ETCD_BACKUP_KEY=1", false),
        (
            "--backup-to=DIR; --backup-recipients=KEY; ETCD_BACKUP_RECIPIENTS_FILE=",
            true,
        ),
    ] {
        let config = parse(settings).unwrap();
        assert_eq!(config.backup_recipients.is_some(), is_encrypted, "{settings}");
    }
}

#[test]
fn retention_below_an_hour_is_accepted_with_a_warning() {
    let directory = tempfile::tempdir().unwrap();
    for (retention, warns) in [("6m", true), ("60m", false), ("0", false)] {
        let to = format!("--backup-to={}", directory.path().display());
        let args = [to, format!("--backup-retention={retention}"), "--check".to_owned()];
        let Ok(Parsed::Check { notes, .. }) = Config::parse(args.into_iter().map(Into::into), std::iter::empty())
        else {
            panic!("{retention} is refused");
        };
        let given = retention.to_owned();
        assert_eq!(notes.contains(&LogNote::ShortRetention { given }), warns, "{retention}");
    }
}
