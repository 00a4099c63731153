//! Extracts the identity of a client or peer from its X.509 certificate.

use std::net::IpAddr;

use bytes::Bytes;
use proto::tls::server_name;
use rustls::{client::verify_server_name, pki_types::CertificateDer, server::ParsedCertificate};
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

/// The fields of a certificate that Dipper uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// The subject's common name.
    pub name: Option<Bytes>,
    /// The serial number, without leading zeros.
    pub serial: Vec<u8>,
    /// Expiry time in Unix seconds.
    pub expires_at: i64,
    /// IP addresses among the subject alternative names.
    pub addresses: Vec<IpAddr>,
    /// DNS names among the subject alternative names. A name that starts with `*.` covers all subdomains.
    pub hosts: Vec<String>,
}

impl Certificate {
    /// Parses a certificate without verifying it.
    pub fn read(der: &CertificateDer<'_>) -> Result<Self, String> {
        let (_, read) = parse_x509_certificate(der).map_err(|error| format!("cannot parse certificate: {error}"))?;
        let name = read.subject().iter_common_name().last();
        let mut found = Self {
            name: name.map(|name| Bytes::copy_from_slice(name.as_slice())),
            serial: strip_leading_zeros(read.raw_serial()),
            expires_at: read.validity().not_after.timestamp(),
            ..Self::default()
        };
        let others = read.subject_alternative_name().map_err(|error| error.to_string())?;
        for name in others.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::DNSName(host) => found.hosts.push((*host).to_owned()),
                GeneralName::IPAddress(bytes) => found.addresses.extend(address(bytes)),
                _ => {}
            }
        }
        Ok(found)
    }
}

/// Returns the current time in Unix seconds.
pub fn now() -> i64 {
    host::unix_ms() / 1000
}

/// Strips the leading zero bytes from a big-endian number.
pub fn strip_leading_zeros(number: &[u8]) -> Vec<u8> {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    number[zeros..].to_vec()
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(four) = <[u8; 4]>::try_from(bytes) {
        return Some(four.into());
    }
    <[u8; 16]>::try_from(bytes)
        .ok()
        .map(|sixteen| IpAddr::from(sixteen).to_canonical())
}

/// Returns whether the certificate is valid for `host`.
pub fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let (Ok(certificate), Ok(host)) = (ParsedCertificate::try_from(certificate), server_name(host)) else {
        return false;
    };
    verify_server_name(&certificate, &host).is_ok()
}
