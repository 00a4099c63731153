//! `dipper --check`: reports the errors that a start would hit, without starting.
//!
//! Each startup step gets one line, in startup order. Peers are not contacted, so only a real start shows whether they
//! accept this member.

use api::auth::Tokens;
use host::{Cause, StartError, data_dir, dns::NameServers, open_files::raise_open_files};
use slog::Logger;

use super::{Certificates, listen};
use crate::config::{Config, Parsed, resolve};

/// The name of a check, and its summary or error.
pub type Finding = (&'static str, Result<String, StartError>);

/// Runs all checks, even if some fail.
pub fn check(config: &Config, logger: &Logger) -> Vec<Finding> {
    let directories = data_dir::check(&config.data_dir, config.wal_dir.as_deref());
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
    if let Some(auto) = &config.auto {
        let names = auto.secret().and_then(|_| auto.declared()).map(|declared| {
            let names: Vec<String> = declared.into_iter().map(|member| member.name).collect();
            names.join(", ")
        });
        findings.push(("declared members", names));
    } else if is_first_start {
        findings.push(("initial cluster", initial_cluster(config)));
    }
    if let Some((archive, _)) = &config.archive {
        findings.push(("backup storage", super::archive_storage::check(archive)));
    }
    if let Some(encryption) = config.backup_encryption() {
        findings.push(("backup encryption", Ok(encryption.to_owned())));
    }
    if let Some(audit) = &config.audit {
        let found = audit.destination.check().map(|()| audit.destination.to_string());
        findings.push(("audit log", found));
    }
    findings.push(("certificates", certificates(config, logger)));
    findings.push(("ports", ports(config)));
    findings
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
pub(super) fn check_restart(logger: &Logger) -> Result<(), StartError> {
    let Parsed::Run { config, .. } = read_config()? else {
        return Ok(());
    };
    if let Some(path) = host::pinned::displaced_directory() {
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

fn ports(config: &Config) -> Result<String, StartError> {
    let flags = [
        ("listen-peer-urls", &config.listen_peer_urls),
        ("listen-client-urls", &config.listen_client_urls),
        ("listen-metrics-urls", &config.listen_metrics_urls),
        ("listen-client-http-urls", &config.listen_client_http_urls),
    ];
    for (flag, urls) in flags {
        listen::check(flag, urls, config.ports)?;
    }
    Ok("free".to_owned())
}
