//! Checks the signatures that other tools put on images.

use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use rustls_pki_types::{CertificateDer, SubjectPublicKeyInfoDer};
use webpki::RawPublicKeyEntity;
use webpki::aws_lc_rs as algorithms;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::pem::{self, PemError};
use crate::x509::{self, Certificate};

const CHAIN_MAX: usize = 8;

/// Public keys, and certificates that sign or issue those that do.
pub struct TrustedKeys {
    keys: Vec<SubjectPublicKeyInfoDer<'static>>,
    certificates: Vec<CertificateDer<'static>>,
}

impl TrustedKeys {
    /// Any number of `PUBLIC KEY` and `CERTIFICATE` blocks, but at least one.
    pub fn parse(text: &str) -> Result<TrustedKeys, String> {
        if text.contains("PRIVATE KEY") {
            return Err("this is a private key; use the public one, such as cosign.pub".to_owned());
        }
        let keys = pem::all(text.as_bytes(), "PUBLIC KEY").map_err(|error| error.to_string())?;
        let keys: Vec<SubjectPublicKeyInfoDer<'static>> =
            keys.into_iter().map(Into::into).collect();
        let certificates = match pem::certificates(text.as_bytes()) {
            Err(PemError::NoCertificate) if keys.is_empty() => {
                return Err("expected public keys or certificates in PEM".to_owned());
            }
            Err(PemError::NoCertificate) => Vec::new(),
            certificates => certificates.map_err(|error| error.to_string())?,
        };
        if keys
            .iter()
            .any(|key| RawPublicKeyEntity::try_from(key).is_err())
        {
            return Err("a public key is damaged".to_owned());
        }
        Ok(TrustedKeys { keys, certificates })
    }

    /// Whether one of the public keys made the signature, in a way that cosign does.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        let ways = [
            algorithms::ECDSA_P256_SHA256,
            algorithms::ECDSA_P384_SHA256,
            algorithms::ECDSA_P384_SHA384,
            algorithms::ECDSA_P521_SHA256,
            algorithms::ECDSA_P521_SHA512,
            algorithms::RSA_PKCS1_2048_8192_SHA256,
            algorithms::ED25519,
        ];
        let mut keys = self.keys.iter().flat_map(RawPublicKeyEntity::try_from);
        keys.any(|key| {
            ways.iter()
                .any(|way| key.verify_signature(*way, message, signature).is_ok())
        })
    }

    /// Checks a JWS signature by the first certificate of `chain`, which must be valid now, lead to a trusted one and not be
    /// restricted to other uses than code signing. Returns when that certificate expires.
    pub fn verify_jws(
        &self,
        chain: Vec<Vec<u8>>,
        algorithm: &str,
        message: &[u8],
        signature: &[u8],
    ) -> Option<u64> {
        let way: &dyn VerificationAlgorithm = match algorithm {
            "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
            "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
            "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
            "ES256" => &signature::ECDSA_P256_SHA256_FIXED,
            "ES384" => &signature::ECDSA_P384_SHA384_FIXED,
            "ES512" => &signature::ECDSA_P521_SHA512_FIXED,
            _ => return None,
        };
        let chain: Vec<CertificateDer<'_>> =
            chain.into_iter().take(CHAIN_MAX).map(Into::into).collect();
        let der = chain
            .first()
            .filter(|_| x509::chains_to(&chain, &self.certificates))?;
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        let may_sign = parsed
            .extended_key_usage()
            .ok()?
            .is_none_or(|usage| usage.value.code_signing);
        let leaf = Certificate::parse(der).filter(|_| may_sign)?;
        UnparsedPublicKey::new(way, &leaf.public_key)
            .verify(message, signature)
            .ok()
            .map(|()| leaf.not_after_ms)
    }
}
