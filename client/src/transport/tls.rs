//! Client TLS configuration: server verification and client certificates.

use std::{fmt, io, sync::Arc};

use proto::{
    stream::{Stream, Tcp},
    tls::{Identity, Trust, VERSIONS, certificates, client_config, key, provider, server_name},
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, rustls::ClientConfig};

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
    trust: Trust,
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
        Self::new(Trust::System, None)
    }

    /// Verifies servers against the CA certificates in `authorities`, the contents of a PEM file.
    pub fn signed_by(authorities: &[u8]) -> Result<Self, BadCertificate> {
        let authorities = certificates(authorities).map_err(BadCertificate)?;
        Self::new(Trust::Signed(authorities), None)
    }

    /// Skips verification of server certificates.
    ///
    /// This is insecure: a man in the middle can read and modify all traffic. Use it only in tests, or with members
    /// that generate self-signed certificates.
    pub fn trusting_anyone() -> Result<Self, BadCertificate> {
        Self::new(Trust::Anyone, None)
    }

    /// Presents a client certificate for mutual TLS.
    ///
    /// Both arguments are the contents of PEM files. `certificate` holds the client's certificate followed by any
    /// intermediates.
    pub fn with_certificate(self, certificate: &[u8], private_key: &[u8]) -> Result<Self, BadCertificate> {
        let certificates = certificates(certificate).map_err(BadCertificate)?;
        let key = key(private_key).map_err(BadCertificate)?;
        let name = self.name;
        Ok(Self {
            name,
            ..Self::new(self.trust, Some((certificates, key)))?
        })
    }

    /// Verifies server certificates against `name` instead of the endpoint's host.
    pub fn with_server_name(self, name: &str) -> Result<Self, BadCertificate> {
        server_name(name).map_err(BadCertificate)?;
        let name = Some(name.to_owned());
        Ok(Self { name, ..self })
    }

    fn new(trust: Trust, identity: Option<Identity>) -> Result<Self, BadCertificate> {
        let config = client_config(Arc::new(provider()), VERSIONS, &trust, identity);
        let mut config = config.map_err(BadCertificate)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        let config = Arc::new(config);
        Ok(Self {
            trust,
            config,
            name: None,
        })
    }

    /// Performs the TLS handshake with the member at `host`.
    pub(crate) async fn connect(&self, stream: TcpStream, host: &str) -> io::Result<Stream> {
        let name = server_name(self.name.as_deref().unwrap_or(host)).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::clone(&self.config));
        Ok(Stream::tls(connector.connect(name, Tcp::from(stream)).await?))
    }
}
