//! `dipper --check`: reports the errors that a start would hit, without starting.
//!
//! Each startup step gets one line, in startup order. Peers are not contacted, so only a real start shows whether they
//! accept this member. No file or directory is created, and the member may be running.

use std::{fs, io, os::unix::fs::MetadataExt as _, path::Path};

use api::{auth::Tokens, tracing::Settings};
use host::{
    Cause, ListenUrl, StartError, addresses::dns::NameServers, data_dir, resources::open_files::raise_open_files,
};
use rustix::{
    fs::{Access, access},
    process::geteuid,
};
use slog::{Logger, warn};

use super::listen;
use crate::{
    config::{Config, LogOutput, Parsed, resolve},
    node::certificates::Certificates,
};

/// The name of a check, and its summary or error.
pub type Finding = (&'static str, Result<String, StartError>);

/// Runs all checks, even if some fail.
pub fn check(config: &Config, logger: &Logger) -> Vec<Finding> {
    warn_of_other_context(config, logger);
    // A process that holds the lock but none of the ports is another member.
    let taken = taken_ports(config);
    let mut locked = config.directories().filter(|_| taken.is_empty());
    let directories = locked
        .try_for_each(|directory| data_dir::check_lock(directory))
        .and_then(|()| data_dir::check(&config.data_dir, config.wal_dir.as_deref()));
    let is_first_start = matches!(directories, Ok(None));
    let directories = directories.map(|found| match found {
        Some((member, cluster)) => format!(
            "{} belongs to member {member} in cluster {cluster}",
            config.data_dir.display()
        ),
        None if matches!(
            data_dir::pending_import(&config.data_dir, config.wal_dir.as_deref()),
            Ok(Some(_))
        ) =>
        {
            format!("{} holds a restored etcd snapshot to import", config.data_dir.display())
        }
        None => format!("{} is available for a new member", config.data_dir.display()),
    });
    let mut findings = vec![
        ("configuration", Ok(format!("member {}", config.name))),
        ("open files", raise_open_files().map(|limit| format!("up to {limit}"))),
        ("data directory", directories),
    ];
    for output in &config.log.outputs {
        if let LogOutput::File(path) = output {
            findings.push(("log file", creatable(path, "opening it for logging")));
        }
    }
    if let Some(auto) = &config.auto {
        let names = auto.secret().and_then(|_| auto.declared()).map(|declared| {
            let names: Vec<String> = declared.into_iter().map(|member| member.name).collect();
            names.join(", ")
        });
        findings.push(("declared members", names));
    } else if is_first_start {
        findings.push(("initial cluster", initial_cluster(config)));
    }
    if let Some(directory) = config.backups.as_ref().map(|schedule| &schedule.directory) {
        let found = data_dir::check_access(directory).map(|()| format!("{} is writable", directory.display()));
        let named = |error: StartError| StartError::new(error.cause(), format!("--backup-dir: {error}"));
        findings.push(("backup directory", found.map_err(named)));
    }
    if let Some((archive, _)) = &config.archive {
        findings.push(("backup storage", super::archive_storage::check(archive)));
    }
    if let Err(error) = config.check_backups_are_durable() {
        findings.push(("backup volume", Err(error)));
    }
    if let Some(encryption) = config.backup_encryption() {
        findings.push(("backup encryption", Ok(encryption.to_owned())));
    }
    if let Some(audit) = &config.audit {
        let found = audit.destination.check().map(|()| audit.destination.to_string());
        findings.push(("audit log", found));
    }
    if let Some(settings) = &config.tracing {
        findings.push(("tracing", tracing(config).map(|()| settings.address.clone())));
    }
    findings.push(("certificates", certificates(config, logger)));
    findings.push(("ports", ports(config, &taken)));
    findings
}

/// Warns if the check probably lacks the member's settings, user or password file.
fn warn_of_other_context(config: &Config, logger: &Logger) {
    let has_variables = std::env::vars_os().any(|(name, _)| name.as_encoded_bytes().starts_with(b"ETCD_"));
    if std::env::args_os().len() == 2 && !has_variables {
        warn!(
            logger,
            "checking only the defaults: add the member's flags, ETCD_ variables or --env-file"
        );
    }
    if fs::metadata(config.data_dir.join("FORMAT")).is_ok_and(|file| file.uid() != geteuid().as_raw()) {
        warn!(logger, "the data belongs to another user: run --check as that user");
    }
    if config
        .initial_root_password
        .as_ref()
        .is_some_and(|password| password.expose().is_none())
    {
        warn!(
            logger,
            "--initial-root-password-file is missing: unless root exists, the member will reject clients"
        );
    }
}

/// Fails unless the file `path` can be written, or created in an existing directory.
fn creatable(path: &Path, action: &str) -> Result<String, StartError> {
    let found = match fs::metadata(path) {
        Ok(found) if found.is_dir() => Err(io::ErrorKind::IsADirectory.into()),
        Ok(_) => access(path, Access::WRITE_OK).map_err(io::Error::from),
        Err(_) => access(path.with_file_name("."), Access::WRITE_OK).map_err(io::Error::from),
    };
    found.map_err(|error| StartError::unusable(path, action, &error))?;
    Ok(path.display().to_string())
}

fn initial_cluster(config: &Config) -> Result<String, StartError> {
    let mut config = config.clone();
    config.discover(|name| NameServers::of_system().srv(name), resolve)?;
    config.check_advertised_urls(resolve)?;
    let names: Vec<&str> = config
        .initial_cluster
        .iter()
        .map(|member| member.name.trim_end_matches(','))
        .collect();
    Ok(names.join(", "))
}

/// Parses the arguments and the environment of this process.
pub fn read_config() -> Result<Parsed, StartError> {
    let variables =
        std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    Config::parse(std::env::args_os().skip(1), variables)
}

/// Fails if a file that the running member has read at its start is no longer usable, or if a restart would find other
/// directories.
pub(in crate::node) fn check_restart(logger: &Logger) -> Result<(), StartError> {
    let Parsed::Run { config, .. } = read_config()? else {
        return Ok(());
    };
    if let Some(path) = host::data_dir::pinned::displaced_directory() {
        let text = format!(
            "cannot use {}: the directory that the member opened was moved or mounted over",
            path.display()
        );
        return Err(StartError::new(Cause::Unusable, text));
    }
    if let Some(auto) = &config.auto {
        auto.secret()?;
    }
    certificates(&config, logger).map(drop)
}

/// Fails if tracing is enabled with unusable settings.
pub(super) fn tracing(config: &Config) -> Result<(), StartError> {
    let checked = config.tracing.as_ref().map_or(Ok(()), Settings::check);
    checked.map_err(|why| {
        let text = format!("cannot use --distributed-tracing-address: {why}");
        StartError::new(Cause::Unusable, text)
    })
}

fn certificates(config: &Config, logger: &Logger) -> Result<String, StartError> {
    let read = Certificates::read(config, logger)?;
    Tokens::new(&config.auth_token, config.auth_token_ttl)?;
    let sides: Vec<&str> = read.iter().map(|tls| tls.side().name()).collect();
    Ok(if sides.is_empty() {
        "none are needed".to_owned()
    } else {
        format!("valid for {}", sides.join(" and "))
    })
}

fn listen_flags(config: &Config) -> [(&'static str, &Vec<ListenUrl>); 4] {
    [
        ("listen-peer-urls", &config.listen_peer_urls),
        ("listen-client-urls", &config.listen_client_urls),
        ("listen-metrics-urls", &config.listen_metrics_urls),
        ("listen-client-http-urls", &config.listen_client_http_urls),
    ]
}

/// Returns the URLs whose ports are in use, if a member runs on the data directory.
fn taken_ports(config: &Config) -> Vec<&str> {
    let is_locked = data_dir::check_lock(&config.data_dir).is_err();
    let urls = listen_flags(config).into_iter().flat_map(|(_, urls)| urls);
    let taken = urls.filter(|url| is_locked && listen::is_taken(url));
    taken.map(|listen| listen.url.as_str()).collect()
}

fn ports(config: &Config, taken: &[&str]) -> Result<String, StartError> {
    // All ports stay bound until the end, so that two flags with the same port conflict.
    let mut reserved = Vec::new();
    // The service may have a capability that this process lacks.
    let mut privileged = Vec::new();
    for (flag, urls) in listen_flags(config) {
        let mut urls = urls.clone();
        privileged.extend(urls.extract_if(.., |url| listen::is_privileged(url)));
        urls.retain(|listen| !taken.contains(&listen.url.as_str()));
        reserved.push(listen::reserve(flag, &urls, None, config.ports)?);
    }
    for socket in &config.listen_client_sockets {
        creatable(&socket.path, "listening on it")?;
    }
    let summary = match taken {
        [] => "free".to_owned(),
        urls => format!("the member is running, and is assumed to hold {}", urls.join(", ")),
    };
    let privileged: Vec<&str> = privileged.iter().map(|listen| listen.url.as_str()).collect();
    Ok(match &privileged[..] {
        [] => summary,
        urls => format!(
            "{summary}. Not checked: {}, for which the member needs CAP_NET_BIND_SERVICE",
            urls.join(", ")
        ),
    })
}
