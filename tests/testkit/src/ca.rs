//! Test certificates, written to PEM files.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
};

/// A certificate authority (CA).
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    directory: PathBuf,
}

/// Paths of a certificate and its private key.
#[derive(Clone, Debug)]
pub struct Certified {
    pub certificate: PathBuf,
    pub key: PathBuf,
    serial: u64,
}

impl Certified {
    /// Overwrites these files with those of `other`, as a renewal does.
    pub fn become_like(&self, other: &Certified) {
        replace(&self.key, &fs::read(&other.key).unwrap());
        replace(&self.certificate, &fs::read(&other.certificate).unwrap());
    }

    pub fn texts(&self) -> (Vec<u8>, Vec<u8>) {
        (fs::read(&self.certificate).unwrap(), fs::read(&self.key).unwrap())
    }
}

/// Replaces a file atomically by renaming a temporary file over it.
pub fn replace(file: &Path, content: &[u8]) {
    let new = file.with_extension("new");
    fs::write(&new, content).unwrap();
    fs::rename(new, file).unwrap();
}

impl Authority {
    pub fn new(directory: &Path, name: &str) -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let directory = directory.join(name);
        fs::create_dir_all(&directory).unwrap();
        Self { issuer, directory }
    }

    /// Returns the CA certificate in PEM format.
    pub fn pem(&self) -> String {
        self.issuer.pem()
    }

    /// Writes the CA certificate to a file and returns the path.
    pub fn file(&self) -> PathBuf {
        let file = self.directory.join("ca.pem");
        replace(&file, self.pem().as_bytes());
        file
    }

    /// Issues a certificate with the common name `name`. It is valid both as a server certificate for loopback and as a
    /// client certificate.
    pub fn certify(&self, name: &str, serial: u64) -> Certified {
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned(), "localhost".to_owned()]).unwrap();
        params.distinguished_name = DistinguishedName::new();
        if !name.is_empty() {
            params.distinguished_name.push(DnType::CommonName, name);
        }
        params.serial_number = Some(SerialNumber::from(serial));
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let file = |kind: &str| self.directory.join(format!("{name}-{serial}.{kind}"));
        let files = Certified {
            certificate: file("crt"),
            key: file("key"),
            serial,
        };
        fs::write(&files.certificate, certificate.pem()).unwrap();
        fs::write(&files.key, key.serialize_pem()).unwrap();
        files
    }

    /// Writes a certificate revocation list to `file`.
    pub fn revoke(&self, file: &Path, revoked: &[&Certified]) {
        let now = SystemTime::now();
        let revoked = revoked.iter().map(|revoked| RevokedCertParams {
            serial_number: SerialNumber::from(revoked.serial),
            revocation_time: now.into(),
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: now.into(),
            next_update: (now + Duration::from_hours(24)).into(),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&self.issuer).unwrap();
        replace(file, list.pem().unwrap().as_bytes());
    }
}
