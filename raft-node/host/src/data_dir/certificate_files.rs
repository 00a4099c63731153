//! The files of the certificate that `--auto-tls` generates. They have etcd's paths, because programs such as lnd and
//! Bitnami's scripts load them from there.
//!
//! The files are not fsynced or replaced atomically. If they are incomplete, the member generates a new certificate.

use std::{
    fs::{self, DirBuilder, OpenOptions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use super::{directory::FIXTURES, small_file};

const CERTIFICATE: &str = "cert.pem";
const KEY: &str = "key.pem";

/// A certificate and its private key, in PEM.
pub struct CertificatePem {
    pub certificate: String,
    pub key: String,
}

/// The location of the certificate and its key.
#[derive(Debug)]
pub struct CertificateFiles {
    fixtures: PathBuf,
}

impl CertificateFiles {
    /// Returns the files of the member in `data_dir`.
    pub fn of(data_dir: &Path) -> Self {
        Self {
            fixtures: data_dir.join(FIXTURES),
        }
    }

    /// Reads both files, without validating them.
    pub fn read(&self) -> io::Result<CertificatePem> {
        Ok(CertificatePem {
            certificate: fs::read_to_string(self.directory().join(CERTIFICATE))?,
            key: fs::read_to_string(self.directory().join(KEY))?,
        })
    }

    /// Replaces both files. Only the member's user can read them.
    pub fn write(&self, pem: &CertificatePem) -> io::Result<()> {
        small_file::check_not_lost()?;
        small_file::check_not_wiped(&self.fixtures)?;
        let directory = self.directory();
        DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        for (name, text) in [(KEY, &pem.key), (CERTIFICATE, &pem.certificate)] {
            options.open(directory.join(name))?.write_all(text.as_bytes())?;
        }
        Ok(())
    }

    fn directory(&self) -> PathBuf {
        self.fixtures.join("client")
    }
}
