//! Verifies server certificates. It can also accept a trusted self-signed certificate from `openssl req -x509`, which
//! webpki refuses because it has CA:TRUE.

use std::sync::Arc;

use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use x509_parser::extensions::GeneralName;

#[derive(Debug)]
struct Verifier {
    roots: RootCertStore,
    own: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Builds a client configuration that trusts the CAs in `public` and `own`. It also trusts a server that presents a
/// certificate from `own` directly.
pub fn tls_config(
    public: &[CertificateDer<'static>],
    own: &[CertificateDer<'static>],
) -> Result<ClientConfig, Error> {
    let (provider, mut roots) = (
        crypto::aws_lc_rs::default_provider(),
        RootCertStore::empty(),
    );
    roots.add_parsable_certificates(public.iter().chain(own).cloned());
    let verifier = Verifier {
        roots,
        own: own.to_vec(),
        algorithms: provider.signature_verification_algorithms,
    };
    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()?;
    Ok(builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth())
}

/// Returns true if the certificate has a subject alternative name, and so could be a server's certificate.
pub fn names_a_host(certificate: &CertificateDer<'_>) -> bool {
    x509_parser::parse_x509_certificate(certificate)
        .is_ok_and(|(_, parsed)| matches!(parsed.subject_alternative_name(), Ok(Some(_))))
}

/// Returns true if the certificate has a DNS name or IP address. Unlike [`names_a_host`], it ignores email addresses,
/// which some public CAs have as alternative names.
pub(super) fn names_a_server(certificate: &CertificateDer<'_>) -> bool {
    let is_server = |name: &GeneralName<'_>| {
        matches!(name, GeneralName::DNSName(_) | GeneralName::IPAddress(_))
    };
    x509_parser::parse_x509_certificate(certificate).is_ok_and(|(_, parsed)| {
        let names = parsed.subject_alternative_name().ok().flatten();
        names.is_some_and(|names| names.value.general_names.iter().any(is_server))
    })
}

fn check_validity(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|_| CertificateError::BadEncoding)?;
    let (validity, now) = (
        parsed.validity(),
        i64::try_from(now.as_secs()).unwrap_or(i64::MAX),
    );
    if now < validity.not_before.timestamp() {
        Err(CertificateError::NotValidYet)
    } else if now > validity.not_after.timestamp() {
        Err(CertificateError::Expired)
    } else {
        Ok(())
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(presented)?;
        if self.own.iter().any(|own| own == presented) {
            check_validity(presented, now)?;
        } else {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn self_signed() -> CertificateDer<'static> {
        let mut parameters = rcgen::CertificateParams::new(["registry".to_owned()]).unwrap();
        parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        parameters.not_after = rcgen::date_time_ymd(2001, 1, 1);
        parameters
            .self_signed(&rcgen::KeyPair::generate().unwrap())
            .unwrap()
            .der()
            .clone()
    }

    #[test]
    fn a_configured_certificate_serves_only_for_its_name_and_lifetime() {
        let own = self_signed();
        let verifier = Verifier {
            roots: RootCertStore::empty(),
            own: vec![own.clone()],
            algorithms: crypto::aws_lc_rs::default_provider().signature_verification_algorithms,
        };
        let accepts = |presented: &CertificateDer<'_>, name: &str, years: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(years * 365 * 86_400));
            verifier
                .verify_server_cert(presented, &[], &name.try_into().unwrap(), &[], now)
                .is_ok()
        };
        assert!(accepts(&own, "registry", 30) && names_a_host(&own));
        assert!(!accepts(&own, "other", 30) && !accepts(&self_signed(), "registry", 30));
        assert!(!accepts(&own, "registry", 0) && !accepts(&own, "registry", 40));
    }
}
