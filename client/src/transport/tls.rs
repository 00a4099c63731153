//! Client TLS configuration: server verification and client certificates.

use std::{fmt, io, sync::Arc};

use proto::{
    stream::{Stream, Tcp},
    tls::{Trust, VERSIONS, certificates, client_config, key, server_name, shown},
};
use rustls::{ClientConfig, client::Resumption, crypto::CryptoProvider};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// TLS configuration for [`ClientBuilder::tls`](crate::ClientBuilder::tls).
///
/// This example trusts a private CA and presents a client certificate (mutual TLS):
///
/// ```no_run
/// # fn tls() -> Result<dipper_client::Tls, Box<dyn std::error::Error>> {
/// let ca = std::fs::read("ca.pem")?;
/// let (certificate, key) = (std::fs::read("client.pem")?, std::fs::read("client-key.pem")?);
/// Ok(dipper_client::Tls::signed_by(&ca)?.with_certificate(&certificate, &key)?)
/// # }
/// ```
#[derive(Clone)]
pub struct Tls {
    config: Arc<ClientConfig>,
    /// The name that server certificates must match. Defaults to the endpoint's host.
    name: Option<String>,
}

/// An error for an invalid certificate, private key or server name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadCertificate(String);

impl fmt::Display for BadCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for BadCertificate {}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").finish_non_exhaustive()
    }
}

impl Tls {
    /// Verifies servers against the system's root CAs.
    pub fn of_this_machine() -> Result<Self, BadCertificate> {
        Self::new(&Trust::System)
    }

    /// Verifies servers against the CA certificates in `authorities`, the contents of a PEM file.
    pub fn signed_by(authorities: &[u8]) -> Result<Self, BadCertificate> {
        let authorities = certificates(authorities).map_err(BadCertificate)?;
        Self::new(&Trust::Signed(authorities))
    }

    /// Skips verification of server certificates.
    ///
    /// This is insecure: a man in the middle can read and modify all traffic. Use it only in tests, or with members
    /// that generate self-signed certificates.
    pub fn trusting_anyone() -> Result<Self, BadCertificate> {
        Self::new(&Trust::Anyone)
    }

    /// Uses the caller's own rustls configuration, with ALPN set to HTTP/2.
    ///
    /// Each new connection consults its verifier and certificate resolver, so they can reload certificates.
    pub fn from_rustls(mut config: ClientConfig) -> Self {
        config.alpn_protocols = vec![b"h2".to_vec()];
        Self {
            config: Arc::new(config),
            name: None,
        }
    }

    /// Returns a copy of the rustls configuration, for other connections to the same members.
    pub fn to_rustls(&self) -> ClientConfig {
        ClientConfig::clone(&self.config)
    }

    /// Presents a client certificate for mutual TLS.
    ///
    /// Both arguments are the contents of PEM files. `certificate` holds the client's certificate followed by any
    /// intermediates.
    pub fn with_certificate(mut self, certificate: &[u8], private_key: &[u8]) -> Result<Self, BadCertificate> {
        let certificates = certificates(certificate).map_err(BadCertificate)?;
        let key = key(private_key).map_err(BadCertificate)?;
        let config = Arc::make_mut(&mut self.config);
        let resolver = shown((certificates, key), config.crypto_provider());
        config.client_auth_cert_resolver = resolver.map_err(BadCertificate)?;
        // Do not share sessions with clones that have another identity.
        config.resumption = Resumption::default();
        Ok(self)
    }

    /// Verifies server certificates against `name` instead of the endpoint's host.
    pub fn with_server_name(self, name: &str) -> Result<Self, BadCertificate> {
        server_name(name).map_err(BadCertificate)?;
        let name = Some(name.to_owned());
        Ok(Self { name, ..self })
    }

    fn new(trust: &Trust) -> Result<Self, BadCertificate> {
        let config = client_config(provider()?, VERSIONS, trust, None);
        config.map(Self::from_rustls).map_err(BadCertificate)
    }

    /// Performs the TLS handshake with the member at `host`.
    pub(crate) async fn connect(&self, stream: TcpStream, host: &str) -> io::Result<Stream> {
        let name = server_name(self.name.as_deref().unwrap_or(host)).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::clone(&self.config));
        Ok(Stream::tls(connector.connect(name, Tcp::from(stream)).await?))
    }
}

/// Returns the provider of the first enabled feature, or else the one that the program has installed.
#[allow(
    deprecated,
    reason = "rustls discourages ring, which only a program that asks for it gets"
)]
fn provider() -> Result<Arc<CryptoProvider>, BadCertificate> {
    let built_in: &[fn() -> CryptoProvider] = &[
        #[cfg(feature = "aws-lc-rs")]
        rustls::crypto::aws_lc_rs::default_provider,
        #[cfg(feature = "ring")]
        rustls::crypto::ring::default_provider,
    ];
    if let Some(provider) = built_in.first() {
        return Ok(Arc::new(provider()));
    }
    let missing = "TLS needs a crypto provider: enable dipper-client's feature `aws-lc-rs` or `ring`";
    let installed = CryptoProvider::get_default().cloned();
    installed.ok_or_else(|| BadCertificate(missing.to_owned()))
}
