//! Parses the certificate fields that webpki validates but does not expose.

use std::net::IpAddr;

use rustls_pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::crypto::aws_lc_rs;
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter};
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};
use x509_parser::time::ASN1Time;

/// The maximum size of a certificate to parse, which is as much as a TLS handshake can carry.
const MAX_BYTES: usize = 64 << 10;

/// A parsed certificate. Parsing verifies nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// `notBefore`, in Unix milliseconds.
    pub not_before_ms: u64,
    /// `notAfter`, in Unix milliseconds.
    pub not_after_ms: u64,
    /// The first common name (CN) in the certificate's subject.
    pub common_name: Option<String>,
    /// Whether subject and issuer are the same.
    pub is_self_issued: bool,
    /// The content of `subjectPublicKey`.
    pub public_key: Vec<u8>,
}

impl Certificate {
    /// Parses a DER certificate. Returns `None` if it is malformed or too large.
    pub fn parse(der: &[u8]) -> Option<Certificate> {
        let parsed = parse(der)?;
        let unix_ms = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0) * 1000;
        let common_name = parsed.subject().iter_common_name().next();
        Some(Certificate {
            not_before_ms: unix_ms(parsed.validity().not_before),
            not_after_ms: unix_ms(parsed.validity().not_after),
            common_name: common_name.and_then(|name| Some(name.as_str().ok()?.to_owned())),
            is_self_issued: parsed.subject() == parsed.issuer(),
            public_key: parsed.public_key().subject_public_key.data.to_vec(),
        })
    }
}

pub(crate) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    let der = Some(der).filter(|der| der.len() <= MAX_BYTES)?;
    Some(X509Certificate::from_der(der).ok()?.1)
}

pub(crate) fn not_after_ms(der: &[u8]) -> Option<u64> {
    Certificate::parse(der).map(|certificate| certificate.not_after_ms)
}

/// Returns an identifier that is equal for all chains from the same CA. It consists of the root's name, plus the public
/// key if the leaf is self-signed.
pub fn root_of(chain: &[CertificateDer<'_>]) -> Option<Vec<u8>> {
    let (leaf, last) = (parse(chain.first()?)?, parse(chain.last()?)?);
    let mut root = last.issuer().as_raw().to_vec();
    if leaf.subject() == leaf.issuer() {
        root.extend_from_slice(leaf.public_key().raw);
    }
    Some(root)
}

/// Returns the DNS names, wildcards and IP addresses that the certificate is for, in the certificate's order.
pub fn names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let text = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        GeneralName::IPAddress(bytes) => <[u8; 4]>::try_from(*bytes)
            .map(IpAddr::from)
            .or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from))
            .map(|address| address.to_string())
            .ok(),
        _ => None,
    };
    let listed = parse(certificate).and_then(|parsed| {
        let extension = parsed.subject_alternative_name().ok()??;
        Some(Vec::from_iter(
            extension.value.general_names.iter().filter_map(text),
        ))
    });
    listed.unwrap_or_default()
}

/// Whether the certificate is for this DNS name or IP address.
pub fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let both = EndEntityCert::try_from(certificate)
        .ok()
        .zip(host.try_into().ok());
    both.is_some_and(|(leaf, name)| leaf.verify_is_valid_for_subject_name(&name).is_ok())
}

/// Returns true if `chain` is currently valid and leads to one of `roots`. The chain must start with the leaf
/// certificate. Extended key usages are ignored.
pub fn chains_to(chain: &[CertificateDer<'_>], roots: &[CertificateDer<'_>]) -> bool {
    let anchors = roots.iter().flat_map(webpki::anchor_from_trusted_cert);
    let anchors: Vec<_> = anchors.collect();
    let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
    chain.split_first().is_some_and(|(leaf, between)| {
        EndEntityCert::try_from(leaf).is_ok_and(|leaf| {
            let now = UnixTime::now();
            leaf.verify_for_usage(algorithms.all, &anchors, between, now, AnyUsage, None, None)
                .is_ok()
        })
    })
}

struct AnyUsage;

impl ExtendedKeyUsageValidator for AnyUsage {
    fn validate(&self, _usages: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn expiry_is_read_in_both_forms_of_time() {
        let key = KeyPair::generate().unwrap();
        let mut wanted = CertificateParams::new(vec!["node-1.argosy".to_owned()]).unwrap();
        for (year, wanted_ms) in [(2026, 1_798_675_200_000), (2060, 2_871_676_800_000)] {
            wanted.not_after = date_time_ymd(year, 12, 31);
            let certificate = wanted.self_signed(&key).unwrap();
            assert_eq!(not_after_ms(certificate.der()), Some(wanted_ms));
            assert_eq!(not_after_ms(&certificate.der()[..100]), None);
        }
    }
}
