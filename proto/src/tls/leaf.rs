//! Rewrites a peer's leaf certificate into a form that `webpki` accepts.
//!
//! webpki rejects X.509 v1 certificates and leaves with CA:TRUE, both of which `openssl` generates by default.
//!
//! ```text
//! presented         version 1 or 3 | serial number ... key | extensions            | signature
//! given to webpki   version 3      | serial number ... key | without CA:TRUE       | signature
//! ```
//! The signature covers the presented form, so [`Leaf::signed`] keeps those bytes for the verifier. This module
//! verifies nothing. A certificate that cannot be parsed is passed on unchanged for webpki to reject.

use std::borrow::Cow;

use der::{
    Decode as _, Encode as _, ErrorKind, Reader as _, SliceReader, Tag, TagNumber,
    asn1::{AnyRef, BitStringRef},
};
use rustls::pki_types::{AlgorithmIdentifier, CertificateDer, TrustAnchor};

const VERSION: Tag = context(0);
const EXTENSIONS: Tag = context(3);
/// Extension OIDs 2.5.29.15 and 2.5.29.19.
const KEY_USAGE: &[u8] = &[0x55, 0x1d, 15];
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 19];
/// The keyCertSign bit in the first byte of the key usage extension.
const KEY_CERT_SIGN: u8 = 0x80 >> 5;
/// Placeholder signature algorithm for a leaf that is itself in the trust store. The OID is under 2.999, which is
/// reserved for examples, so it never identifies a real algorithm.
pub(super) const NO_SIGNATURE: AlgorithmIdentifier = AlgorithmIdentifier::from_slice(&[6, 2, 0x88, 0x37]);

const fn context(number: u32) -> Tag {
    let number = TagNumber(number);
    Tag::ContextSpecific {
        constructed: true,
        number,
    }
}

/// A peer's end-entity certificate, rewritten if necessary. Intermediates go to webpki unchanged.
#[derive(Debug)]
pub(super) struct Leaf<'a> {
    der: Cow<'a, [u8]>,
    /// The rewritten TBSCertificate, which webpki treats as the signed data. Empty if nothing was rewritten.
    pub read: Vec<u8>,
    /// The original TBSCertificate, which the signature covers. Empty if nothing was rewritten.
    pub signed: &'a [u8],
}

impl<'a> Leaf<'a> {
    /// Prepares a certificate that must chain to a trusted CA.
    pub fn new(der: &'a [u8]) -> Self {
        let rewritten = Parts::read(der).and_then(|parts| {
            let is_v3_leaf = parts.version == 2 && !parts.is_ca()?;
            if is_v3_leaf {
                Ok(None)
            } else {
                parts.rewritten(parts.fields[1]).map(Some)
            }
        });
        rewritten.ok().flatten().unwrap_or(Self {
            der: der.into(),
            read: Vec::new(),
            signed: &[],
        })
    }

    /// Returns the certificate to pass to webpki.
    pub fn der(&self) -> CertificateDer<'_> {
        CertificateDer::from(&*self.der)
    }

    /// Prepares a certificate that is itself in the trust store, so that its issuer does not matter. Also returns a
    /// synthetic trust anchor against which webpki verifies the certificate.
    pub fn trusted(der: &'a [u8]) -> der::Result<(Self, TrustAnchor<'a>)> {
        let parts = Parts::read(der)?;
        let algorithm = encoded(Tag::Sequence, &[&NO_SIGNATURE])?;
        let no_key = encoded(Tag::BitString, &[&[0]])?;
        let anchor = TrustAnchor {
            subject: content(parts.fields[2], Tag::Sequence)?.into(),
            subject_public_key_info: [algorithm.clone(), no_key].concat().into(),
            name_constraints: None,
        };
        Ok((parts.rewritten(&algorithm)?, anchor))
    }
}

/// Returns whether a trusted certificate may issue other certificates. As in Go, a v3 certificate needs CA:TRUE, and a
/// key usage extension, if present, must include keyCertSign.
pub(super) fn may_sign(der: &[u8]) -> der::Result<bool> {
    let parts = Parts::read(der)?;
    let usage = match parts.extension(KEY_USAGE)? {
        Some(usage) => BitStringRef::from_der(usage)?.raw_bytes().first().copied(),
        None => None,
    };
    let usage_allows_signing = usage.is_none_or(|usage| usage & KEY_CERT_SIGN != 0);
    Ok(usage_allows_signing && (parts.version < 2 || parts.is_ca()?))
}

/// A certificate split into DER elements, each including its header.
struct Parts<'a> {
    signed: &'a [u8],
    /// The encoded X.509 version: the values 0 to 2 stand for versions 1 to 3.
    version: u8,
    /// Serial number, signature algorithm, issuer, validity, subject and public key.
    fields: [&'a [u8]; 6],
    extensions: Vec<Extension<'a>>,
    signature: &'a [u8],
}

struct Extension<'a> {
    whole: &'a [u8],
    id: &'a [u8],
    value: &'a [u8],
}

impl<'a> Parts<'a> {
    fn read(der: &'a [u8]) -> der::Result<Self> {
        let [signed, algorithm, signature] = exactly(elements(content(der, Tag::Sequence)?)?)?;
        let mut fields = elements(content(signed, Tag::Sequence)?)?;
        let mut version = 0;
        if let Ok(explicit) = content(fields.first().copied().unwrap_or_default(), VERSION) {
            version = u8::from_der(explicit)?;
            fields.remove(0);
        }
        let mut extensions = Vec::new();
        if version == 2 && fields.len() == 7 {
            let list = content(content(fields.remove(6), EXTENSIONS)?, Tag::Sequence)?;
            for whole in elements(list)? {
                extensions.push(Extension::read(whole)?);
            }
        }
        let fields = exactly(fields)?;
        if version > 2 || algorithm != fields[1] {
            return Err(ErrorKind::Failed.into());
        }
        Ok(Self {
            signed,
            version,
            fields,
            extensions,
            signature,
        })
    }

    /// Returns an extension's value. A duplicate extension is an error.
    fn extension(&self, id: &[u8]) -> der::Result<Option<&'a [u8]>> {
        let mut found = self.extensions.iter().filter(|extension| extension.id == id);
        let value = found.next().map(|extension| extension.value);
        if found.next().is_some() {
            return Err(ErrorKind::Failed.into());
        }
        Ok(value)
    }

    /// Returns whether the certificate has CA:TRUE.
    fn is_ca(&self) -> der::Result<bool> {
        let Some(constraints) = self.extension(BASIC_CONSTRAINTS)? else {
            return Ok(false);
        };
        let constraints = elements(content(constraints, Tag::Sequence)?)?;
        Ok(constraints
            .first()
            .is_some_and(|first| bool::from_der(first) == Ok(true)))
    }

    /// Re-encodes the certificate as a v3 leaf without basic constraints.
    fn rewritten(&self, algorithm: &[u8]) -> der::Result<Leaf<'a>> {
        let [serial, _, issuer, dates, subject, key] = self.fields;
        let version = encoded(VERSION, &[&2_u8.to_der()?])?;
        let kept = self
            .extensions
            .iter()
            .filter(|extension| extension.id != BASIC_CONSTRAINTS);
        let kept: Vec<_> = kept.map(|extension| extension.whole).collect();
        let extensions = encoded(EXTENSIONS, &[&encoded(Tag::Sequence, &kept)?])?;
        let fields = [&version, serial, algorithm, issuer, dates, subject, key, &extensions];
        let read = encoded(Tag::Sequence, &fields)?;
        Ok(Leaf {
            der: encoded(Tag::Sequence, &[&read, algorithm, self.signature])?.into(),
            read,
            signed: self.signed,
        })
    }
}

impl<'a> Extension<'a> {
    fn read(whole: &'a [u8]) -> der::Result<Self> {
        // An optional `critical` flag may come between the ID and the value.
        let [id, .., value] = elements(content(whole, Tag::Sequence)?)?[..] else {
            return Err(ErrorKind::Failed.into());
        };
        Ok(Self {
            whole,
            id: content(id, Tag::ObjectIdentifier)?,
            value: content(value, Tag::OctetString)?,
        })
    }
}

/// Splits `content` into consecutive DER elements, each including its header.
fn elements(content: &[u8]) -> der::Result<Vec<&[u8]>> {
    let mut reader = SliceReader::new(content)?;
    let mut found = Vec::new();
    while !reader.is_finished() {
        found.push(reader.tlv_bytes()?);
    }
    Ok(found)
}

fn exactly<const N: usize>(elements: Vec<&[u8]>) -> der::Result<[&[u8]; N]> {
    elements.try_into().map_err(|_| ErrorKind::Failed.into())
}

/// Returns the content of a DER element, which must have the given tag.
fn content(element: &[u8], tag: Tag) -> der::Result<&[u8]> {
    let element = AnyRef::from_der(element)?;
    element.header().tag().assert_eq(tag)?;
    Ok(element.value())
}

fn encoded(tag: Tag, content: &[&[u8]]) -> der::Result<Vec<u8>> {
    AnyRef::new(tag, &content.concat())?.to_der()
}
