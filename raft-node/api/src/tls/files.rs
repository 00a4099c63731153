//! Loads the TLS files of one side (client or peer) into rustls configurations.

use std::{collections::BTreeSet, fs, os::unix::fs::MetadataExt as _, path::Path, sync::Arc};

use host::data_dir::CertificateFiles;
use proto::tls::{Identity, Trust, Verifier, certificates, client_config, key, provider, shown, verifier};
use rustls::{ClientConfig, ServerConfig, crypto::CryptoProvider, server::NoServerSessionStorage};
use slog::Logger;
use x509_parser::{parse_x509_crl, pem::parse_x509_pem};

use super::{
    OwnCertificate, Side, TlsSettings,
    certificate::{Certificate, strip_leading_zeros},
    expiry::{self, Expiry},
    self_signed,
};

/// The loaded certificates, keys and CAs of one side.
pub struct Files {
    pub server: Arc<ServerConfig>,
    pub client: Arc<ClientConfig>,
    /// Checks chains against the trusted CA file, if there is one.
    pub verifier: Option<Arc<Verifier>>,
    /// Whether that applies to outgoing connections too.
    pub verifies_servers: bool,
    /// Serial numbers of revoked certificates.
    pub revoked: BTreeSet<Vec<u8>>,
    /// Expiry time of the certificate that the member presents to incoming connections, in Unix seconds.
    pub own_expires_at: i64,
    /// The first expiry among the member's certificates and the CAs that it depends on.
    pub expiry: Expiry,
}

/// Size, inode and modification time (seconds, nanoseconds) of a file, used to detect changes.
pub type Stamp = Option<(u64, u64, i64, i64)>;

/// Returns the size, inode and modification time of each file named in `settings`.
pub fn stamps(settings: &TlsSettings) -> Vec<Stamp> {
    let own = match &settings.certificate {
        OwnCertificate::Files { certificate, key } => vec![certificate, key],
        OwnCertificate::SelfSigned { .. } => Vec::new(),
    };
    let outgoing = settings
        .outgoing_certificate
        .iter()
        .flat_map(|(certificate, key)| [certificate, key]);
    let others = settings.trusted_ca_file.iter().chain(&settings.revoked);
    let files = own.into_iter().chain(outgoing).chain(others);
    let stamp = |file| {
        let metadata = fs::metadata(file).ok()?;
        Some((metadata.size(), metadata.ino(), metadata.mtime(), metadata.mtime_nsec()))
    };
    files.map(stamp).collect()
}

impl Files {
    /// Loads all files in `settings`. The error names the file that could not be loaded. A self-signed
    /// certificate is kept in `stored`, if that is given.
    pub fn read(settings: &TlsSettings, stored: Option<&CertificateFiles>, logger: &Logger) -> Result<Self, String> {
        let provider = Arc::new(provider_with_suites(&settings.suites));
        let own = match &settings.certificate {
            OwnCertificate::Files { certificate, key } => identity_of(certificate, key)?,
            OwnCertificate::SelfSigned { hosts, years } => self_signed::identity(hosts, *years, stored, logger)?,
        };
        let outgoing = match &settings.outgoing_certificate {
            Some((certificate, key)) => Some(identity_of(certificate, key)?),
            None => None,
        };
        let trusted_cas = match &settings.trusted_ca_file {
            Some(file) => Some(read(file, certificates)?),
            None => None,
        };
        let own_expires_at = Certificate::read(&own.0[0])?.expires_at;
        let chains = [Some(&own), outgoing.as_ref()].into_iter().flatten();
        let chains = chains.map(|(chain, _)| chain.as_slice());
        let expiry = expiry::first(chains, trusted_cas.as_deref().unwrap_or_default(), &provider);
        let expiry = expiry.expect("the member's certificate has been parsed");
        let trust = match (&settings.certificate, &trusted_cas) {
            (OwnCertificate::SelfSigned { .. }, _) => Trust::Anyone,
            (_, Some(trusted_cas)) => Trust::Signed(trusted_cas.clone()),
            (_, None) => Trust::System,
        };
        let outgoing = outgoing.unwrap_or_else(|| clone(&own));
        let client = match settings.side {
            // Members never connect to clients, so this configuration is unused.
            Side::Clients => client_config(Arc::clone(&provider), &settings.versions, &Trust::Anyone, None)?,
            Side::Peers => client_config(Arc::clone(&provider), &settings.versions, &trust, Some(outgoing))?,
        };
        let verifier = trusted_cas
            .map(|cas| verifier(&Trust::Signed(cas), &provider))
            .transpose()?;
        Ok(Self {
            server: Arc::new(server_config(settings, &provider, own, verifier.clone())?),
            client: Arc::new(client),
            verifier,
            verifies_servers: matches!(trust, Trust::Signed(_)),
            revoked: match &settings.revoked {
                Some(file) => read(file, revoked)?,
                None => BTreeSet::new(),
            },
            own_expires_at,
            expiry,
        })
    }
}

fn server_config(
    settings: &TlsSettings,
    provider: &Arc<CryptoProvider>,
    identity: Identity,
    verifier: Option<Arc<Verifier>>,
) -> Result<ServerConfig, String> {
    let builder = ServerConfig::builder_with_provider(Arc::clone(provider));
    let builder = builder
        .with_protocol_versions(&settings.versions)
        .map_err(|error| error.to_string())?;
    let builder = match verifier {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(shown(identity, provider)?);
    if settings.side == Side::Clients {
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    }
    // Disable session resumption. Connections are long-lived, and a resumed session would skip client authentication.
    (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
    Ok(config)
}

/// Returns whether the cipher suite `name` is supported. Also accepts Go's names for TLS 1.3 suites, which start with
/// `TLS_` instead of `TLS13_`. As in Go, TLS 1.3 suites are always enabled.
pub fn is_supported_suite(name: &str) -> bool {
    let supported = provider().cipher_suites;
    let mut supported = supported.iter().filter_map(|suite| suite.suite().as_str());
    supported.any(|supported| supported == name || supported.replacen("TLS13_", "TLS_", 1) == name)
}

/// Returns a provider with all TLS 1.3 suites and the named TLS 1.2 suites, or with all suites if `names` is empty.
fn provider_with_suites(names: &[String]) -> CryptoProvider {
    let mut provider = provider();
    if !names.is_empty() {
        provider.cipher_suites.retain(|suite| {
            let name = suite.suite().as_str().unwrap_or_default();
            name.starts_with("TLS13") || names.iter().any(|wanted| wanted == name)
        });
    }
    provider
}

fn identity_of(certificate: &Path, key_file: &Path) -> Result<Identity, String> {
    Ok((read(certificate, certificates)?, read(key_file, key)?))
}

fn clone((certificates, key): &Identity) -> Identity {
    (certificates.clone(), key.clone_key())
}

fn read<T>(file: &Path, how: impl Fn(&[u8]) -> Result<T, String>) -> Result<T, String> {
    let content = fs::read(file).map_err(|error| error.to_string());
    let content = content.and_then(|content| how(&content));
    content.map_err(|why| format!("{}: {why}", file.display()))
}

fn revoked(content: &[u8]) -> Result<BTreeSet<Vec<u8>>, String> {
    let pem = parse_x509_pem(content).map(|(_, pem)| pem.contents).ok();
    let der = pem.as_deref().unwrap_or(content);
    let (_, list) = parse_x509_crl(der).map_err(|error| format!("not a certificate revocation list: {error}"))?;
    Ok(list
        .iter_revoked_certificates()
        .map(|revoked| strip_leading_zeros(revoked.raw_serial()))
        .collect())
}
