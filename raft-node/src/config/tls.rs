//! Parses the TLS flags. The client flags and the peer flags differ only in their names.

use std::path::PathBuf;

use api::tls::{Allowed, OwnCertificate, Side, TlsSettings, is_supported_suite};
use host::{Cause, StartError};
use proto::tls::VERSIONS;
use rustls::{CipherSuite, SupportedProtocolVersion};

use super::{
    flag_values::Values,
    values::{list, switch},
};

/// Returns the TLS settings for clients or for peers, or `None` if no certificate is configured for `side`.
pub fn settings(values: &Values, side: Side) -> Result<Option<TlsSettings>, StartError> {
    let flag = |client: &'static str, peer: &'static str| match side {
        Side::Clients => client,
        Side::Peers => peer,
    };
    let file = |name: &str| {
        Some(values.text(name))
            .filter(|text| !text.is_empty())
            .map(PathBuf::from)
    };
    let pair = |certificate: &str, key: &str| match (file(certificate), file(key)) {
        (None, None) => Ok(None),
        (Some(certificate), Some(key)) => Ok(Some((certificate, key))),
        (found, _) => {
            let (missing, given) = if found.is_none() {
                (certificate, key)
            } else {
                (key, certificate)
            };
            Err(bad(&format!("--{given} needs --{missing}: both must be present")))
        }
    };
    let (listen, auto) = (
        flag("listen-client-urls", "listen-peer-urls"),
        flag("auto-tls", "peer-auto-tls"),
    );
    let given = pair(flag("cert-file", "peer-cert-file"), flag("key-file", "peer-key-file"))?;
    let is_given = given.is_some();
    let (auth, ca) = (
        flag("client-cert-auth", "peer-client-cert-auth"),
        flag("trusted-ca-file", "peer-trusted-ca-file"),
    );
    let (needs_certificate, authorities) = (values.read(auth, switch)?, file(ca));
    let shown = match given {
        Some((certificate, key)) => OwnCertificate::Files { certificate, key },
        None if values.read(auto, switch)? => OwnCertificate::SelfSigned {
            hosts: hosts(values, listen)?,
            years: values.bounded("self-signed-cert-validity", 1, 100)? as u32,
        },
        None if needs_certificate => {
            let own = flag("cert-file", "peer-cert-file");
            return Err(bad(&format!(
                "--{auth} needs --{own}: certificates are only sent over TLS"
            )));
        }
        None => return no_certificate(values, side),
    };
    if needs_certificate && authorities.is_none() {
        return Err(bad(&format!("--{auth} needs --{ca}: a CA must verify them")));
    }
    if side == Side::Peers && !is_given && authorities.is_some() {
        let why = "the certificates that --peer-auto-tls generates are self-signed";
        return Err(bad(&format!("--{ca} needs --peer-cert-file: {why}")));
    }
    Ok(Some(TlsSettings {
        side,
        certificate: shown,
        outgoing_certificate: match side {
            Side::Clients => None,
            Side::Peers => pair("peer-client-cert-file", "peer-client-key-file")?,
        },
        trusted_ca_file: authorities,
        common_name_is_user: needs_certificate && side == Side::Clients,
        revoked: file(flag("client-crl-file", "peer-crl-file")),
        allowed: allowed(values, side)?,
        checks_address: side == Side::Peers && !values.read("peer-skip-client-san-verification", switch)?,
        versions: versions(values)?,
        suites: suites(values)?,
    }))
}

fn bad(why: &str) -> StartError {
    StartError::new(Cause::Certificate, format!("TLS: {why}"))
}

/// Returns `Ok(None)` for a `side` that has no certificate, or an error if one of its listeners needs TLS.
fn no_certificate(values: &Values, side: Side) -> Result<Option<TlsSettings>, StartError> {
    let (flags, what, wanted): (&[&str], _, _) = match side {
        Side::Clients => (
            &["listen-client-urls", "listen-client-http-urls", "listen-metrics-urls"],
            "client",
            "--cert-file, --key-file",
        ),
        Side::Peers => (&["listen-peer-urls"], "peer", "--peer-cert-file, --peer-key-file"),
    };
    let mut urls = Vec::new();
    for flag in flags {
        urls.extend(values.listen(flag)?.into_iter().map(|listen| (*flag, listen.url)));
    }
    if side == Side::Clients {
        urls.extend(
            values
                .sockets()
                .into_iter()
                .map(|socket| ("listen-client-urls", socket.url)),
        );
    }
    match urls.iter().find(|(_, url)| url.is_tls()) {
        None => Ok(None),
        Some((flag, url)) => {
            let text = match *flag {
                "listen-metrics-urls" => {
                    format!("client TLS key/cert ({wanted}) must be provided for metrics secure url {url}")
                }
                _ => format!("TLS key/cert ({wanted}) must be provided for {what} url {url} with HTTPS scheme"),
            };
            Err(StartError::new(Cause::NoCertificate, text))
        }
    }
}

fn hosts(values: &Values, listen: &str) -> Result<Vec<String>, StartError> {
    let urls = values.listen(listen)?;
    Ok(urls.iter().map(|listen| listen.url.host().to_owned()).collect())
}

fn allowed(values: &Values, side: Side) -> Result<Allowed, StartError> {
    let (names_flag, hosts_flag) = match side {
        Side::Clients => ("client-cert-allowed-cn", "client-cert-allowed-hostname"),
        Side::Peers => ("peer-cert-allowed-cn", "peer-cert-allowed-hostname"),
    };
    let (names, hosts) = (list(values.text(names_flag)), list(values.text(hosts_flag)));
    match (names.is_empty(), hosts.is_empty()) {
        (true, true) => Ok(Allowed::Any),
        (false, true) => Ok(Allowed::Names(names)),
        (true, false) => Ok(Allowed::Hosts(hosts)),
        (false, false) => Err(bad(&format!(
            "--{names_flag} and --{hosts_flag} are mutually exclusive"
        ))),
    }
}

fn versions(values: &Values) -> Result<Vec<&'static SupportedProtocolVersion>, StartError> {
    // Indexes into `VERSIONS`, which starts with the newest.
    let oldest = values.choose("tls-min-version", &[("TLS1.2", 1), ("TLS1.3", 0), ("", 1)])?;
    let newest = values.choose("tls-max-version", &[("TLS1.2", 1), ("TLS1.3", 0), ("", 0)])?;
    if newest > oldest {
        return Err(bad("min version (TLS1.3) is greater than max version (TLS1.2)"));
    }
    if oldest == 0 && !values.text("cipher-suites").is_empty() {
        return Err(bad("cipher suites cannot be configured when only TLS1.3 is enabled"));
    }
    Ok(VERSIONS[newest..=oldest].to_vec())
}

/// Parses `--cipher-suites`, using etcd's suite names. etcd also accepts Go's insecure suites, which Dipper does not
/// support. Those suites stay in the result, so that `Tls` can report them.
fn suites(values: &Values) -> Result<Vec<String>, StartError> {
    let read = |text: &str| {
        let of_etcd = |name: String| match name.as_str() {
            // Go accepts these two suites with or without the `_SHA256` suffix.
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305" | "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305" => name + "_SHA256",
            _ => name,
        };
        let names: Vec<String> = list(text).into_iter().map(of_etcd).collect();
        let exists = |name: &&String| (0..=u16::MAX).any(|id| CipherSuite::from(id).as_str() == Some(name));
        let refused = match names.iter().find(|name| !is_supported_suite(name) && !exists(name)) {
            Some(name) => format!("unexpected TLS cipher suite {name:?}"),
            None if names.is_empty() || names.iter().any(|name| is_supported_suite(name)) => return Ok(names),
            None => "none of these TLS cipher suites is safe".to_owned(),
        };
        let served = proto::tls::provider().cipher_suites;
        let served = served.iter().filter_map(|suite| suite.suite().as_str());
        let served: Vec<_> = served.filter(|name| !name.starts_with("TLS13")).collect();
        Err(format!("{refused}; the supported suites are {}", served.join(", ")))
    };
    values.read("cipher-suites", read)
}
