//! TLS setup shared by clients and members: trust roots and own certificates. Error messages are written for the
//! operator who supplied the files.

mod leaf;
mod verifier;

use std::sync::Arc;

use rustls::{
    ClientConfig, InconsistentKeys, SupportedProtocolVersion,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};

pub use self::verifier::Verifier;
use self::{leaf::Leaf, verifier::Trusted};

/// Supported TLS versions, in order of preference.
pub const VERSIONS: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13, &rustls::version::TLS12];

/// The set of certificates to trust.
#[derive(Clone, Debug)]
pub enum Trust {
    /// The system's root CAs.
    System,
    /// The listed certificates, and any certificate issued by a listed CA.
    Signed(Vec<CertificateDer<'static>>),
    /// Any certificate. A man in the middle can read and modify all traffic.
    Anyone,
}

/// A certificate chain, leaf first, and the leaf's private key.
pub type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// Reads the certificates of a PEM file.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match certificates {
        Ok(certificates) if certificates.is_empty() => Err("no CERTIFICATE block found".to_owned()),
        Ok(certificates) => Ok(certificates),
        Err(error) => Err(format!("invalid PEM: {error}")),
    }
}

/// Reads the private key of a PEM file.
pub fn key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|error| format!("no valid PRIVATE KEY block found: {error}"))
}

/// Creates a verifier that checks peer certificates against `trust`.
pub fn verifier(trust: &Trust, provider: &CryptoProvider) -> Result<Arc<Verifier>, String> {
    let trusted = match trust {
        Trust::System => Some(system_roots()?),
        Trust::Signed(certificates) => {
            let mut trusted = Trusted::default();
            for certificate in certificates {
                let added = trusted.add(certificate.clone());
                added.map_err(|error| format!("invalid trusted certificate: {error}"))?;
            }
            Some(trusted)
        }
        Trust::Anyone => None,
    };
    let verifier = Verifier::new(trusted, provider.signature_verification_algorithms);
    Ok(Arc::new(verifier))
}

/// Builds the rustls resolver that presents a certificate chain to peers. Fails if the private key does not match the
/// first certificate.
pub fn shown((certificates, key): Identity, provider: &CryptoProvider) -> Result<Arc<SingleCertAndKey>, String> {
    let key = provider
        .key_provider
        .load_private_key(key)
        .map_err(|error| error.to_string())?;
    let first = certificates.first().ok_or("the certificate chain is empty")?;
    // rustls cannot check the key against a v1 certificate, so give it the rewritten leaf.
    let read = Leaf::new(first).der().into_owned();
    match CertifiedKey::new(vec![read], Arc::clone(&key)).keys_match() {
        Ok(()) | Err(rustls::Error::InconsistentKeys(InconsistentKeys::Unknown)) => {}
        Err(rustls::Error::InconsistentKeys(_)) => return Err("tls: private key does not match public key".to_owned()),
        Err(other) => return Err(other.to_string()),
    }
    Ok(Arc::new(CertifiedKey::new(certificates, key).into()))
}

/// Converts a host name or IP address to the name that its certificate must match.
pub fn server_name(host: &str) -> Result<ServerName<'static>, String> {
    let host = host.trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).map_err(|_| format!("{host:?} is not a valid TLS server name"))
}

/// Builds the TLS configuration for outgoing connections.
pub fn client_config(
    provider: Arc<CryptoProvider>,
    versions: &[&'static SupportedProtocolVersion],
    trust: &Trust,
    identity: Option<Identity>,
) -> Result<ClientConfig, String> {
    let verifier = verifier(trust, &provider)?;
    let shown = identity.map(|identity| shown(identity, &provider)).transpose()?;
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .map_err(|error| error.to_string())?;
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    Ok(match shown {
        Some(shown) => builder.with_client_cert_resolver(shown),
        None => builder.with_no_client_auth(),
    })
}

/// Returns the crypto provider for all TLS connections of a member.
#[cfg(feature = "server")]
pub fn provider() -> CryptoProvider {
    rustls::crypto::aws_lc_rs::default_provider()
}

/// Loads the system's root CAs. Invalid certificates are skipped without an error, because the operator did not supply
/// them.
fn system_roots() -> Result<Trusted, String> {
    let mut trusted = Trusted::default();
    for certificate in rustls_native_certs::load_native_certs().certs {
        let _ = trusted.add(certificate);
    }
    if trusted.is_empty() {
        return Err("no system root CAs found: specify a CA file".to_owned());
    }
    Ok(trusted)
}
