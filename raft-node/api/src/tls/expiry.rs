//! Finds the certificate whose expiry is the first to break a member's TLS: its own, one above it, or its last trusted CA.
//!
//! During a rotation, the trusted file holds an old and a new CA. The old one counts only while it is above the member's own
//! certificate. A member accepts a trusted CA of any age, but Go's clients do not.

use rustls::{crypto::CryptoProvider, pki_types::CertificateDer};
use x509_parser::{certificate::X509Certificate, parse_x509_certificate};

/// The end of a certificate's validity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    /// Unix seconds.
    pub at: i64,
    pub subject: String,
}

/// Returns the earliest expiry that breaks one of the member's `chains`, each leaf first, or that leaves no `trusted` CA.
/// Returns `None` if no certificate can be parsed.
pub(super) fn first<'a>(
    chains: impl Iterator<Item = &'a [CertificateDer<'static>]>,
    trusted: &[CertificateDer<'static>],
    provider: &CryptoProvider,
) -> Option<Expiry> {
    let trusted = parse(trusted);
    let of_chains = chains.filter_map(|chain| {
        let chain = parse(chain);
        let (leaf, intermediates) = chain.split_first()?;
        let issuers: Vec<_> = intermediates.iter().chain(&trusted).collect();
        Some(of_path(leaf, &issuers, provider))
    });
    of_chains.chain(trusted.iter().map(of_certificate).max()).min()
}

/// Returns the first expiry on the longest-lasting path from `certificate` up through `issuers`.
fn of_path(certificate: &X509Certificate<'_>, issuers: &[&X509Certificate<'_>], provider: &CryptoProvider) -> Expiry {
    let own = of_certificate(certificate);
    if has_signed(certificate, certificate, provider) {
        return own;
    }
    // Leaving out the signers ends a cycle of CAs that have signed each other.
    let (signers, others): (Vec<_>, Vec<_>) = issuers
        .iter()
        .copied()
        .partition(|issuer| has_signed(issuer, certificate, provider));
    let paths = signers.into_iter().map(|signer| of_path(signer, &others, provider));
    match paths.max() {
        Some(above) if above.at < own.at => above,
        _ => own,
    }
}

/// Checks the signature too, because a new CA often has the old one's name.
fn has_signed(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>, provider: &CryptoProvider) -> bool {
    let key = &issuer.public_key().subject_public_key.data;
    let (signed, signature) = (certificate.tbs_certificate.as_ref(), &certificate.signature_value.data);
    let mut algorithms = provider.signature_verification_algorithms.all.iter();
    issuer.subject().as_raw() == certificate.issuer().as_raw()
        && algorithms.any(|algorithm| algorithm.verify_signature(key, signed, signature).is_ok())
}

fn of_certificate(certificate: &X509Certificate<'_>) -> Expiry {
    Expiry {
        at: certificate.validity().not_after.timestamp(),
        subject: certificate.subject().to_string(),
    }
}

fn parse<'a>(certificates: &'a [CertificateDer<'static>]) -> Vec<X509Certificate<'a>> {
    let parsed = certificates.iter().filter_map(|der| parse_x509_certificate(der).ok());
    parsed.map(|(_, certificate)| certificate).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rcgen::{CertificateParams, DistinguishedName, DnType, Issuer, KeyPair, date_time_ymd};

    use super::*;

    /// A certificate's label, its key, its issuer's key and its last year. A key's first letter is its owner's name.
    const CERTIFICATES: [(&str, &str, &str, i32); 9] = [
        ("old", "c1", "c1", 2031),
        ("renewed", "c1", "c1", 2039),
        ("new", "c2", "c2", 2040),
        ("between", "b", "c2", 2032),
        ("of-old", "m", "c1", 2035),
        ("of-new", "m", "c2", 2035),
        ("of-between", "m", "b", 2035),
        ("new-by-old", "c2", "c1", 2038),
        ("old-by-new", "c1", "c2", 2037),
    ];

    #[test]
    fn first_expiry_is_that_of_the_path_in_use() {
        let keys = BTreeMap::from(["c1", "c2", "b", "m"].map(|key| (key, KeyPair::generate().unwrap())));
        let named = |key: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name = DistinguishedName::new();
            params.distinguished_name.push(DnType::CommonName, &key[..1]);
            params
        };
        let certificates = BTreeMap::from(CERTIFICATES.map(|(label, key, by, year)| {
            let mut params = named(key);
            params.not_after = date_time_ymd(year, 1, 1);
            let signed = params.signed_by(&keys[key], &Issuer::new(named(by), &keys[by]));
            (label, signed.unwrap().der().clone())
        }));
        let file = |labels: &str| -> Vec<_> {
            let labels = labels.split_whitespace();
            labels.map(|label| certificates[label].clone()).collect()
        };
        for (chain, trusted, subject, year) in [
            ("of-old", "", "CN=m", 2035),
            ("of-old", "old", "CN=c", 2031),
            ("of-old old", "", "CN=c", 2031),
            // The steps of a rotation.
            ("of-old", "old new", "CN=c", 2031),
            ("of-new", "old new", "CN=m", 2035),
            ("of-old", "old renewed", "CN=m", 2035),
            ("of-between between", "new", "CN=b", 2032),
            ("of-between", "between new", "CN=b", 2032),
            // Clients have a CA of their own.
            ("of-new", "old", "CN=c", 2031),
            ("of-new new-by-old old-by-new", "", "CN=m", 2035),
        ] {
            let found = first([&file(chain)[..]].into_iter(), &file(trusted), &proto::tls::provider());
            let expected = Expiry {
                at: date_time_ymd(year, 1, 1).unix_timestamp(),
                subject: subject.to_owned(),
            };
            assert_eq!(found, Some(expected), "{chain}, trusting {trusted}");
        }
    }
}
