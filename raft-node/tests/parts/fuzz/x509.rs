//! The rewriting and verification of certificates. The input is tried as a whole certificate, and as the content of a
//! TBSCertificate that a trusted CA has signed.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use api::tls::Certificate;
use proto::tls::{Trust, Verifier, provider, verifier};
use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, KeyPair, PKCS_ED25519, SigningKey};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, UnixTime},
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
};

use super::memory::Limit;

const LIMIT: Limit = Limit {
    fixed_bytes: 16 << 10,
    factor: 128,
};

const NOW_S: u64 = 1_800_000_000;
const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;
const ED25519: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";

/// A CA with the common name `ca`, and two verifiers that trust it.
struct Ca {
    key: KeyPair,
    dipper: Arc<Verifier>,
    rustls: Arc<dyn ClientCertVerifier>,
}

static CA: LazyLock<Ca> = LazyLock::new(|| {
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "ca");
    let certificate = params.self_signed(&key).unwrap().der().clone();
    let mut roots = RootCertStore::empty();
    roots.add(certificate.clone()).unwrap();
    let rustls = WebPkiClientVerifier::builder_with_provider(roots.into(), provider().into());
    Ca {
        key,
        dipper: verifier(&Trust::Signed(vec![certificate]), &provider()).unwrap(),
        rustls: rustls.build().unwrap(),
    }
});

pub fn run(input: &[u8]) {
    let ca = &*CA;
    let unsigned = CertificateDer::from(input.to_vec());
    LIMIT.peak(input, || drop(Certificate::read(&unsigned)));
    assert!(!accepts(&*ca.dipper, &unsigned), "an unsigned certificate is accepted");

    let content = element(SEQUENCE, &[input]);
    let mut signature = ca.key.sign(&content).unwrap();
    let with = |signature: &[u8]| {
        let signature = element(BIT_STRING, &[&[0], signature]);
        CertificateDer::from(element(SEQUENCE, &[&content, ED25519, &signature]))
    };
    let signed = with(&signature);
    signature[0] ^= 1;
    let forged = with(&signature);
    let read = LIMIT.peak(input, || Certificate::read(&signed));
    if accepts(&*ca.dipper, &signed) {
        assert!(!accepts(&*ca.dipper, &forged), "a wrong signature is accepted");
        let is_expired = read.is_ok_and(|read| read.expires_at < NOW_S as i64);
        assert!(!is_expired, "an expired certificate is accepted");
    } else {
        assert!(!accepts(&*ca.rustls, &signed), "only rustls accepts the certificate");
    }

    // Trusting one certificate directly must not extend to another with the same content.
    if let Ok(direct) = verifier(&Trust::Signed(vec![signed.clone()]), &provider())
        && accepts(&*direct, &signed)
    {
        assert!(!accepts(&*direct, &forged), "a copy of a trusted certificate is accepted");
    }
}

fn accepts(verifier: &dyn ClientCertVerifier, certificate: &CertificateDer<'_>) -> bool {
    let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW_S));
    LIMIT.peak(certificate, || verifier.verify_client_cert(certificate, &[], now).is_ok())
}

/// Encodes a DER element.
fn element(tag: u8, content: &[&[u8]]) -> Vec<u8> {
    let content = content.concat();
    let length = content.len().to_be_bytes();
    let digits = &length[content.len().leading_zeros() as usize / 8..];
    match content.len() {
        short @ ..0x80 => [&[tag, short as u8], &content[..]].concat(),
        _ => [&[tag, 0x80 | digits.len() as u8], digits, &content].concat(),
    }
}
