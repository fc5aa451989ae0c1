//! Checks the signatures that other tools put on images.

use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use rustls_pki_types::{CertificateDer, SubjectPublicKeyInfoDer};
use sha2::{Digest as _, Sha512};
use webpki::RawPublicKeyEntity;
use webpki::aws_lc_rs as algorithms;
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey;

use crate::pem::{self, PemError};
use crate::x509::{self, Certificate};

const CHAIN_MAX: usize = 8;
const ED25519_OID: &str = "1.3.101.112";
/// The OIDs of the supported key types besides RSA: Ed25519, P-256, P-384 and P-521.
const SUPPORTED: [&str; 4] = [
    ED25519_OID,
    "1.2.840.10045.3.1.7",
    "1.3.132.0.34",
    "1.3.132.0.35",
];
/// The OID prefixes of unsupported key types, with their names for error messages.
const UNSUPPORTED: [(&str, &str); 10] = [
    ("1.3.132.0.10", "secp256k1"),
    ("1.3.132.0.33", "P-224"),
    ("1.3.36.3.3.2.8.", "Brainpool"),
    ("1.2.156.10197.1.301", "SM2"),
    ("1.3.101.113", "Ed448"),
    ("1.3.101.110", "X25519"),
    ("1.2.840.10040.4.1", "DSA"),
    ("1.2.840.113549.1.1.10", "RSASSA-PSS"),
    ("2.16.840.1.101.3.4.3.1", "ML-DSA"),
    ("2.16.840.1.101.3.4.3.2", "SLH-DSA"),
];

/// The public keys and certificates that are trusted to sign images. A certificate may belong to a signer or to its CA.
pub struct TrustedKeys {
    keys: Vec<SubjectPublicKeyInfoDer<'static>>,
    certificates: Vec<CertificateDer<'static>>,
}

impl TrustedKeys {
    /// Parses the `PUBLIC KEY` and `CERTIFICATE` blocks of PEM text. Fails if there are none.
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

    /// Validates the keys of a new signature rule. Unlike [`TrustedKeys::parse`], it also refuses unsupported key
    /// types, whose signatures would never verify.
    pub fn check(text: &str) -> Result<(), String> {
        if text.contains("BEGIN RSA PUBLIC KEY") {
            return Err(
                "PKCS #1 keys are not supported; convert the key with `openssl rsa \
                 -RSAPublicKey_in -pubout`"
                    .to_owned(),
            );
        }
        let trusted = TrustedKeys::parse(text)?;
        let keys = trusted
            .keys
            .iter()
            .map(|der| Some(SubjectPublicKeyInfo::from_der(der).ok()?.1));
        let certified = trusted
            .certificates
            .iter()
            .map(|der| Some(x509::parse(der)?.tbs_certificate.subject_pki));
        for key in keys.chain(certified) {
            if let Some(name) = unsupported(&key.ok_or("a key or certificate is damaged")?) {
                return Err(format!(
                    "{name} keys are not supported; use ECDSA with P-256, P-384 or P-521, RSA with 2048 to 8192 bits, or Ed25519"
                ));
            }
        }
        Ok(())
    }

    /// Returns true if one of the public keys made the signature. It tries every algorithm that cosign or a key
    /// management service may use.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        let ways = [
            algorithms::ECDSA_P256_SHA256,
            algorithms::ECDSA_P256_SHA384,
            algorithms::ECDSA_P256_SHA512,
            algorithms::ECDSA_P384_SHA256,
            algorithms::ECDSA_P384_SHA384,
            algorithms::ECDSA_P384_SHA512,
            algorithms::ECDSA_P521_SHA256,
            algorithms::ECDSA_P521_SHA384,
            algorithms::ECDSA_P521_SHA512,
            algorithms::RSA_PKCS1_2048_8192_SHA256,
            algorithms::RSA_PKCS1_2048_8192_SHA384,
            algorithms::RSA_PKCS1_2048_8192_SHA512,
            algorithms::RSA_PSS_2048_8192_SHA256_LEGACY_KEY,
            algorithms::RSA_PSS_2048_8192_SHA384_LEGACY_KEY,
            algorithms::RSA_PSS_2048_8192_SHA512_LEGACY_KEY,
            algorithms::ED25519,
        ];
        self.keys.iter().any(|der| {
            RawPublicKeyEntity::try_from(der).is_ok_and(|key| {
                ways.iter()
                    .any(|way| key.verify_signature(*way, message, signature).is_ok())
            }) || verify_ed25519ph(der, message, signature).is_some()
        })
    }

    /// Verifies a JWS signature with the first certificate of `chain`. That certificate must be valid now and chain to
    /// a trusted certificate. If it lists extended key usages, they must include code signing. Returns its expiry in
    /// Unix milliseconds, or `None` if a check fails.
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
        let parsed = x509::parse(der)?;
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

/// Returns the name of the key's type if it is unsupported, and `None` if it is supported.
fn unsupported(key: &SubjectPublicKeyInfo<'_>) -> Option<String> {
    if let Ok(PublicKey::RSA(rsa)) = key.parsed() {
        let bits = 8 * rsa.modulus.iter().skip_while(|byte| **byte == 0).count();
        return (!(2048..=8192).contains(&bits)).then(|| format!("{bits}-bit RSA"));
    }
    let curve = key
        .algorithm
        .parameters
        .as_ref()
        .and_then(|parameters| parameters.as_oid().ok());
    let id = curve
        .as_ref()
        .unwrap_or(&key.algorithm.algorithm)
        .to_id_string();
    let named = UNSUPPORTED.iter().find(|(start, _)| id.starts_with(start));
    (!SUPPORTED.contains(&id.as_str()))
        .then(|| named.map_or(format!("OID {id}"), |(_, name)| (*name).to_owned()))
}

/// Verifies an Ed25519ph signature (the prehashed variant in RFC 8032), which cosign 3 makes when it uses a
/// transparency log.
fn verify_ed25519ph(key: &[u8], message: &[u8], signature: &[u8]) -> Option<()> {
    let (_, key) = SubjectPublicKeyInfo::from_der(key).ok()?;
    let key = Some(key).filter(|key| key.algorithm.algorithm.to_id_string() == ED25519_OID)?;
    let key = ed25519_dalek::VerifyingKey::try_from(&*key.subject_public_key.data).ok()?;
    let signature = ed25519_dalek::Signature::from_slice(signature).ok()?;
    key.verify_prehashed_strict(Sha512::new_with_prefix(message), None, &signature)
        .ok()
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    /// The test vector of RFC 8032, section 7.3.
    #[test]
    fn a_prehashed_ed25519_signature_verifies() {
        let key = "-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VwAyEA7Bcrk61eVjv0kyxw4SRQNMNUZ+8u/U1k6/gZaDRn4r8=\n-----END PUBLIC KEY-----\n";
        let signature = STANDARD.decode("mKcCIvC4Ehqp0w+BPWg/gJ5GK0acf/h2OUmbuU5trkEx+FBCRjwqNVogA9BirfWqoQuMYeY2Biqq0RwqJgg0Bg==").unwrap();
        TrustedKeys::check(key).unwrap();
        let keys = TrustedKeys::parse(key).unwrap();
        assert!(keys.verify(b"abc", &signature) && !keys.verify(b"abd", &signature));
    }
}
