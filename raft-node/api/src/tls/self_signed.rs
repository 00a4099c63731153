//! Generates the self-signed certificates of `--auto-tls` and `--peer-auto-tls`, and reuses a stored one.

use std::time::{Duration, SystemTime};

use host::data_dir::{CertificateFiles, CertificatePem};
use proto::tls::{Identity, certificates, key, provider, shown};
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair};
use slog::{Logger, warn};

use super::certificate::{Certificate, is_valid_for, now};
use crate::limits::CERTIFICATE_EXPIRY_MARGIN_SECONDS;

/// Returns the certificate in `files` if it is usable. Otherwise generates one, and tries to store it there.
pub fn identity(
    hosts: &[String],
    years: u32,
    files: Option<&CertificateFiles>,
    logger: &Logger,
) -> Result<Identity, String> {
    if let Some(stored) = files.and_then(|files| read_usable(files, hosts)) {
        return Ok(stored);
    }
    let generated = generate(hosts, years).map_err(|error| error.to_string())?;
    if let Some(Err(error)) = files.map(|files| files.write(&generated)) {
        warn!(logger, "cannot store the certificate of --auto-tls in the data directory"; "error" => %error);
    }
    parse(&generated)
}

/// Returns the stored certificate if it matches its key, covers `hosts` and does not expire soon.
fn read_usable(files: &CertificateFiles, hosts: &[String]) -> Option<Identity> {
    let (chain, key) = parse(&files.read().ok()?).ok()?;
    shown((chain.clone(), key.clone_key()), &provider()).ok()?;
    let seconds_left = Certificate::read(&chain[0]).ok()?.expires_at - now();
    let covers_hosts = hosts.iter().all(|host| is_valid_for(&chain[0], host));
    (covers_hosts && seconds_left >= CERTIFICATE_EXPIRY_MARGIN_SECONDS).then_some((chain, key))
}

fn generate(hosts: &[String], years: u32) -> Result<CertificatePem, rcgen::Error> {
    let mut params = CertificateParams::new(hosts.to_vec())?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "dipper");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let now = SystemTime::now();
    params.not_before = now.into();
    params.not_after = (now + Duration::from_hours(24) * 365 * years).into();
    let key = KeyPair::generate()?;
    Ok(CertificatePem {
        certificate: params.self_signed(&key)?.pem(),
        key: key.serialize_pem(),
    })
}

fn parse(pem: &CertificatePem) -> Result<Identity, String> {
    Ok((certificates(pem.certificate.as_bytes())?, key(pem.key.as_bytes())?))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn stored_certificate_is_replaced_only_if_it_is_unusable() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("LOCK"), "").unwrap();
        let files = CertificateFiles::of(directory.path());
        let logger = Logger::root(slog::Discard, slog::o!());
        let hosts = ["0.0.0.0", "::1", "localhost"].map(str::to_owned);
        let with_key = |key: String| CertificatePem {
            key,
            ..generate(&hosts, 1).unwrap()
        };
        for (case, stored, is_kept) in [
            ("usable", generate(&hosts, 1).unwrap(), true),
            ("expired", generate(&hosts, 0).unwrap(), false),
            ("other hosts", generate(&hosts[1..], 1).unwrap(), false),
            ("other key", with_key(generate(&hosts, 1).unwrap().key), false),
            ("empty key", with_key(String::new()), false),
        ] {
            files.write(&stored).unwrap();
            let used = identity(&hosts, 1, Some(&files), &logger).unwrap();
            let after = files.read().unwrap();
            assert_eq!(after.certificate == stored.certificate, is_kept, "{case}");
            assert_eq!(used, parse(&after).unwrap(), "{case}");
        }
    }

    #[test]
    fn emptied_data_directory_stays_empty() {
        let directory = tempfile::tempdir().unwrap();
        let files = CertificateFiles::of(directory.path());
        let logger = Logger::root(slog::Discard, slog::o!());
        identity(&["localhost".to_owned()], 1, Some(&files), &logger).unwrap();
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
