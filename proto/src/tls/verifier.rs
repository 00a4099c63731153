//! Certificate verification for both the client and the server side of a connection.
//!
//! etcd accepts whatever Go's `crypto/x509` accepts. That includes certificates that openssl generates and rustls
//! rejects: v1 client certificates, and a self-signed CA certificate that doubles as a leaf. Like rustls, this verifier
//! has `webpki` check the signatures, validity, usage, names and constraints of every certificate, and never overrides
//! an error. Only the input to webpki differs:
//!
//! | Presented certificate | Input to webpki |
//! |---|---|
//! | v1, or with CA:TRUE | a v3 [`Leaf`], whose signature is checked over the original bytes |
//! | directly trusted | a v3 [`Leaf`], whose presence in the trust file replaces the signature check |
//! | any other | the certificate, unchanged |
//!
//! Issuers must meet webpki's normal rules, and a trusted certificate can issue others only if it is a CA. Otherwise,
//! trusting one client would mean trusting every certificate that it signs. Rewriting the input avoids a second
//! verifier, which would need its own rules for names and constraints.
//!
//! Revocation lists and allowed peer names are checked in the member's `tls` module.

use std::{slice, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{
        AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName, SignatureVerificationAlgorithm, TrustAnchor,
        UnixTime,
    },
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use webpki::{
    EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, KeyUsage, RequiredEkuNotFoundContext,
    anchor_from_trusted_cert,
};

use super::leaf::{Leaf, NO_SIGNATURE, may_sign};

/// Verifies certificates as Go's `crypto/x509` does.
#[derive(Debug)]
pub struct Verifier {
    /// The trust store. If `None`, any certificate is accepted, provided that the peer holds its private key.
    trusted: Option<Trusted>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// The trust store.
#[derive(Debug, Default)]
pub(super) struct Trusted {
    certificates: Vec<CertificateDer<'static>>,
    /// The trusted certificates that may issue other certificates.
    authorities: Vec<TrustAnchor<'static>>,
    /// Subject names sent to clients as acceptable issuers.
    names: Vec<DistinguishedName>,
}

impl Trusted {
    /// Adds a trusted certificate.
    pub fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), String> {
        let anchor = anchor_from_trusted_cert(&certificate).map_err(|error| error.to_string())?;
        let anchor = anchor.to_owned();
        let may_sign = may_sign(&certificate).map_err(|error| error.to_string())?;
        self.names.push(DistinguishedName::in_sequence(&anchor.subject));
        self.authorities.extend(may_sign.then_some(anchor));
        self.certificates.push(certificate);
        Ok(())
    }

    /// Returns whether the store has no certificates.
    pub fn is_empty(&self) -> bool {
        self.certificates.is_empty()
    }
}

impl Verifier {
    /// Creates a verifier for the trust store `trusted`. If `trusted` is `None`, the verifier accepts any certificate.
    pub(super) fn new(trusted: Option<Trusted>, algorithms: WebPkiSupportedAlgorithms) -> Self {
        Self { trusted, algorithms }
    }

    /// Verifies a presented certificate, given the intermediates that came with it.
    fn verify(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
        host: Option<&ServerName<'_>>,
    ) -> Result<(), webpki::Error> {
        let Some(trusted) = &self.trusted else { return Ok(()) };
        let (leaf, direct_anchor) = if trusted.certificates.contains(presented) {
            let (leaf, anchor) = Leaf::trusted(presented).map_err(|_| webpki::Error::BadDer)?;
            (leaf, Some(anchor))
        } else {
            (Leaf::new(presented), None)
        };
        let der = leaf.der();
        let read = EndEntityCert::try_from(&der)?;
        let signed = |by| OriginalSignature { by, leaf: &leaf };
        let signed: Vec<_> = self.algorithms.all.iter().copied().map(signed).collect();
        let direct_trust = DirectTrust { leaf: &leaf };
        let (algorithms, anchors, intermediates): (Vec<&dyn SignatureVerificationAlgorithm>, _, _) =
            match &direct_anchor {
                Some(anchor) => (vec![&direct_trust], slice::from_ref(anchor), &[][..]),
                None => (
                    signed.iter().map(|by| by as _).collect(),
                    &trusted.authorities[..],
                    intermediates,
                ),
            };
        read.verify_for_usage(&algorithms, anchors, intermediates, now, Usage(usage), None, None)?;
        host.map_or(Ok(()), |host| read.verify_is_valid_for_subject_name(host))
    }
}

/// A signature algorithm wrapper that verifies a rewritten leaf against its original bytes.
#[derive(Debug)]
struct OriginalSignature<'a> {
    by: &'static dyn SignatureVerificationAlgorithm,
    leaf: &'a Leaf<'a>,
}

impl SignatureVerificationAlgorithm for OriginalSignature<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let is_leaf = message == self.leaf.read;
        self.by
            .verify_signature(key, if is_leaf { self.leaf.signed } else { message }, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.by.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.by.signature_alg_id()
    }
}

/// A placeholder signature algorithm that accepts only the directly trusted leaf.
#[derive(Debug)]
struct DirectTrust<'a> {
    leaf: &'a Leaf<'a>,
}

impl SignatureVerificationAlgorithm for DirectTrust<'_> {
    fn verify_signature(&self, _: &[u8], message: &[u8], _: &[u8]) -> Result<(), InvalidSignature> {
        if message == self.leaf.read {
            Ok(())
        } else {
            Err(InvalidSignature)
        }
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        NO_SIGNATURE
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        NO_SIGNATURE
    }
}

/// The required extended key usage. As in Go, a certificate also passes if it lists anyExtendedKeyUsage or lists no
/// extended key usage at all.
struct Usage(KeyUsage);

/// OID 2.5.29.37.0, anyExtendedKeyUsage.
const ANY_USAGE: &[u8] = &[0x55, 0x1d, 37, 0];

impl ExtendedKeyUsageValidator for Usage {
    fn validate(&self, named: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let mut present = Vec::new();
        for id in named {
            let id = id?;
            let decoded = id.to_decoded_oid();
            if id == KeyPurposeId::new(ANY_USAGE) || decoded.iter().copied().eq(self.0.oid_values()) {
                return Ok(());
            }
            present.push(decoded);
        }
        if present.is_empty() {
            return Ok(());
        }
        let required = self.0;
        let context = RequiredEkuNotFoundContext { required, present };
        Err(webpki::Error::RequiredEkuNotFoundContext(context))
    }
}

/// Converts a webpki error to the rustls error that the built-in verifier would return. The result determines the TLS
/// alert that the peer receives.
fn to_rustls_error(error: webpki::Error) -> Error {
    use webpki::Error as Why;
    let error = match error {
        Why::BadDer | Why::BadDerTime | Why::TrailingData(_) => CertificateError::BadEncoding,
        Why::CertNotValidYet { time, not_before } => CertificateError::NotValidYetContext { time, not_before },
        Why::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        Why::UnknownIssuer => CertificateError::UnknownIssuer,
        Why::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        Why::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        Why::CertNotValidForName(webpki::InvalidNameContext { expected, presented }) => {
            CertificateError::NotValidForNameContext { expected, presented }
        }
        other => CertificateError::Other(OtherError(Arc::new(other))),
    };
    error.into()
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.verify(presented, intermediates, now, KeyUsage::server_auth(), Some(host));
        verified
            .map(|()| ServerCertVerified::assertion())
            .map_err(to_rustls_error)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, &Leaf::new(presented).der(), signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, &Leaf::new(presented).der(), signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Requires a certificate from every client.
impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trusted.as_ref().map_or(&[], |trusted| &trusted.names)
    }

    fn verify_client_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.verify(presented, intermediates, now, KeyUsage::client_auth(), None);
        verified
            .map(|()| ClientCertVerified::assertion())
            .map_err(to_rustls_error)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls12_signature(self, message, presented, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(self, message, presented, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
