//! A certificate, its key, and whom to trust.

use std::fmt;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ED25519, SerialNumber, date_time_ymd,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use sha2::{Digest as _, Sha256};

use crate::bearer::Bearer;
use crate::error::TrustError;
use crate::secret::{ClusterSecret, derive, read_private, write_private};
use crate::x509;

/// What comes before 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410, section 7).
pub(crate) const PKCS8_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];
/// Keeps the key apart from whatever else may once be made from the secret.
const PURPOSE: &[u8] = b"argosy certificate authority";
/// Until when certificates made from a secret are good, which is to say for ever, and the same in unix time.
const NEVER: (i32, u8, u8) = (4096, 1, 1);
const NEVER_MS: u64 = 67_090_118_400_000;

/// What one end of a connection needs to prove who it is and to see who the other is. PEM throughout.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// Certificates of the authorities that are trusted.
    pub authorities_pem: String,
    /// The own certificate, with what lies between it and an authority.
    pub certificate_pem: String,
    /// Its key.
    pub key_pem: String,
    /// What all of it was made from, unless somebody else did.
    pub secret: Option<ClusterSecret>,
}

/// Never shows the key.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("certificate_pem", &self.certificate_pem)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    /// A new certificate with a new key for `bearer`, signed by the authority of the cluster's first secret. It does not
    /// expire: a clock that is wrong must not take a node out of its cluster, and a node is kept out by its removal.
    ///
    /// # Errors
    /// The cryptographic library failed.
    pub fn issue(secret: &ClusterSecret, bearer: Bearer) -> Result<Credentials, TrustError> {
        Credentials::issue_with(secret, bearer, None)
    }

    /// An operator's certificate that carries their name into the audit log.
    pub fn issue_named(secret: &ClusterSecret, operator: &str) -> Result<Credentials, TrustError> {
        let invalid = || {
            TrustError::Issue(
                "an operator's name must consist of up to 63 letters, digits, dots and hyphens"
                    .into(),
            )
        };
        Credentials::issue_with(
            secret,
            Bearer::Operator,
            Some(Bearer::name_of_operator(operator).ok_or_else(invalid)?),
        )
    }

    fn issue_with(
        secret: &ClusterSecret,
        bearer: Bearer,
        alias: Option<String>,
    ) -> Result<Credentials, TrustError> {
        let failed = |error: rcgen::Error| TrustError::Issue(error.to_string());
        let mut authorities = Vec::new();
        for one in secret.each() {
            authorities.push(Authority::of(one).map_err(failed)?);
        }
        let authorities_pem = authorities.iter().map(|one| one.pem.as_str()).collect();
        let signing = authorities
            .into_iter()
            .next()
            .ok_or_else(|| TrustError::Issue("no secret".into()))?;
        let key = key_of(&rand::random()).map_err(failed)?;
        let mut wanted =
            CertificateParams::new(Vec::from_iter(bearer.names().into_iter().chain(alias)))
                .map_err(failed)?;
        wanted.distinguished_name = named(&bearer.name());
        // Where clocks start that nobody has set. An authority is trusted at any time, whatever its certificate says.
        wanted.not_before = date_time_ymd(1970, 1, 1);
        wanted.not_after = date_time_ymd(NEVER.0, NEVER.1, NEVER.2);
        wanted.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        wanted.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let issued = wanted.signed_by(&key, &signing.issuer).map_err(failed)?;
        Ok(Credentials {
            authorities_pem,
            certificate_pem: issued.pem(),
            key_pem: key.serialize_pem(),
            secret: Some(secret.clone()),
        })
    }

    /// An operator's own, in three files. Nobody else may read the key.
    ///
    /// # Errors
    /// A file cannot be read, others may read the key, or one does not hold what it should.
    pub fn load(
        authorities: &Path,
        certificate: &Path,
        key: &Path,
    ) -> Result<Credentials, TrustError> {
        let read = |path: &Path| {
            std::fs::read(path)
                .and_then(|bytes| input::text(&bytes))
                .map(|text| trimmed_lines(&text))
                .map_err(|source| TrustError::file(path, source))
        };
        let credentials = Credentials {
            authorities_pem: read(authorities)?,
            certificate_pem: read(certificate)?,
            key_pem: trimmed_lines(&read_private(key)?),
            secret: None,
        };
        for (path, text, what) in [
            (authorities, &credentials.authorities_pem, "CERTIFICATE"),
            (certificate, &credentials.certificate_pem, "CERTIFICATE"),
            (key, &credentials.key_pem, "PRIVATE KEY"),
        ] {
            if !blocks(text).iter().any(|block| is_a(block, what)) {
                return Err(TrustError::malformed(path, format!("no PEM {what} found")));
            }
        }
        Ok(credentials)
    }

    /// Whose the certificate is.
    ///
    /// # Errors
    /// It cannot be read, or is of nobody in a cluster.
    pub fn bearer(&self) -> Result<Bearer, TrustError> {
        let own =
            CertificateDer::from_pem_slice(self.certificate_pem.as_bytes()).map_err(|error| {
                TrustError::Stranger(format!("the certificate has an unknown format: {error}"))
            })?;
        Bearer::of_certificate(&own)
    }

    /// Until when the certificate is good, and what lies between it and an authority, in milliseconds of unix time. `None`
    /// for one made from a secret, which does not expire.
    pub fn not_after_ms(&self) -> Option<u64> {
        let chain = CertificateDer::pem_slice_iter(self.certificate_pem.as_bytes()).flatten();
        let ends = chain.filter_map(|certificate| x509::not_after_ms(&certificate));
        ends.min().filter(|end_ms| *end_ms < NEVER_MS)
    }

    /// The one that signs certificates made from a secret.
    pub(crate) fn first_authority(&self) -> Option<String> {
        blocks(&self.authorities_pem)
            .first()
            .map(|pem| (*pem).to_owned())
    }

    /// SHA-256 of each authority's certificate, in hexadecimal.
    pub fn fingerprints(&self) -> Vec<String> {
        CertificateDer::pem_slice_iter(self.authorities_pem.as_bytes())
            .flatten()
            .map(|certificate| hexadecimal(&Sha256::digest(&certificate)))
            .collect()
    }

    /// All of it in one new file that only its owner may read: key, certificate, authorities.
    ///
    /// # Errors
    /// It cannot be written, or something is there.
    pub fn save_bundle(&self, path: &Path) -> Result<(), TrustError> {
        let parts = [&self.key_pem, &self.certificate_pem, &self.authorities_pem];
        write_private(path, &parts.map(String::as_str).concat())
    }

    /// What [`Credentials::save_bundle`] wrote.
    ///
    /// # Errors
    /// It cannot be read, others may read it, or it is not whole.
    pub fn load_bundle(path: &Path) -> Result<Credentials, TrustError> {
        let text = trimmed_lines(&read_private(path)?);
        let (mut keys, mut certificates) = (Vec::new(), Vec::new());
        for block in blocks(&text) {
            match is_a(block, "PRIVATE KEY") {
                true => keys.push(block),
                false => certificates.push(block),
            }
        }
        match (keys.as_slice(), certificates.split_first()) {
            ([key], Some((own, authorities))) if !authorities.is_empty() => Ok(Credentials {
                authorities_pem: authorities.concat(),
                certificate_pem: (*own).to_owned(),
                key_pem: (*key).to_owned(),
                secret: None,
            }),
            _ => Err(TrustError::malformed(
                path,
                "expected a key, its certificate and the CA certificates in PEM format",
            )),
        }
    }
}

/// What signs for a secret. The same for everybody who has the secret, byte for byte.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    fn of(secret: &[u8; 32]) -> Result<Authority, rcgen::Error> {
        let key = key_of(&derive(secret, PURPOSE))?;
        let own = authority_parameters(key.public_key_raw());
        let pem = own.self_signed(&key)?.pem();
        Ok(Authority {
            issuer: Issuer::new(own, key),
            pem,
        })
    }
}

fn authority_parameters(public_key: &[u8]) -> CertificateParams {
    let print = Sha256::digest(public_key);
    let print = hexadecimal(&print[..8]);
    let mut own = CertificateParams::default();
    own.distinguished_name = named(&format!("Argosy cluster {print}"));
    own.serial_number = Some(SerialNumber::from(1));
    own.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    own.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    own
}

/// The public key of a secret's CA.
pub(crate) fn authority_key(secret: &[u8; 32]) -> Result<Vec<u8>, rcgen::Error> {
    Ok(key_of(&derive(secret, PURPOSE))?.public_key_raw().to_vec())
}

/// Stands for the certificate of the CA with this key. Only the name and key of a trust anchor count, so any key may sign it.
pub(crate) fn anchor_for(public_key: [u8; 32]) -> Result<String, rcgen::Error> {
    struct Public([u8; 32]);
    impl rcgen::PublicKeyData for Public {
        fn der_bytes(&self) -> &[u8] {
            &self.0
        }
        fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
            &PKCS_ED25519
        }
    }
    let own = authority_parameters(&public_key);
    let signer = Issuer::new(own.clone(), key_of(&rand::random())?);
    Ok(own.signed_by(&Public(public_key), &signer)?.pem())
}

/// In the form that OpenSSL reads, too; the cryptographic library would write a newer one.
fn key_of(seed: &[u8; 32]) -> Result<KeyPair, rcgen::Error> {
    let encoded = PrivatePkcs8KeyDer::from([PKCS8_PREFIX.as_slice(), seed].concat());
    KeyPair::from_pkcs8_der_and_sign_algo(&encoded, &PKCS_ED25519)
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn named(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

/// The PEM blocks of a text, each with its line ends.
fn blocks(text: &str) -> Vec<&str> {
    let mut found = Vec::new();
    let mut rest = text;
    while let Some(start) = rest.find("-----BEGIN ") {
        let Some(end) = rest[start..].find("-----END ") else {
            break;
        };
        let end = start + end;
        let stop = rest[end..]
            .find('\n')
            .map_or(rest.len(), |line| end + line + 1);
        found.push(&rest[start..stop]);
        rest = &rest[stop..];
    }
    found
}

/// Trims each line and drops empty ones, because the PEM parser of rustls refuses indented lines, such as those copied
/// from YAML.
fn trimmed_lines(text: &str) -> String {
    text.split(['\r', '\n'])
        .filter(|line| !line.is_empty())
        .flat_map(|line| [line.trim(), "\n"])
        .collect()
}

fn is_a(block: &str, what: &str) -> bool {
    block.lines().next().is_some_and(|line| line.contains(what))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use rustls_pki_types::{ServerName, UnixTime};
    use tokio_rustls::rustls::RootCertStore;
    use tokio_rustls::rustls::client::WebPkiServerVerifier;
    use tokio_rustls::rustls::client::danger::ServerCertVerifier as _;
    use tokio_rustls::rustls::crypto::aws_lc_rs;

    use super::*;

    #[test]
    fn an_authority_is_the_same_wherever_the_secret_is() {
        let secret = ClusterSecret::generate();
        let first = Credentials::issue(&secret, Bearer::Node(1)).unwrap();
        let second = Credentials::issue(&secret, Bearer::Operator).unwrap();
        assert_eq!(first.authorities_pem, second.authorities_pem);
        assert_ne!(first.key_pem, second.key_pem);
        let other = Credentials::issue(&ClusterSecret::generate(), Bearer::Node(1)).unwrap();
        assert_ne!(first.authorities_pem, other.authorities_pem);
    }

    #[test]
    fn an_indented_bundle_is_read_like_the_saved_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("identity.pem");
        let issued = Credentials::issue(&ClusterSecret::generate(), Bearer::Operator).unwrap();
        issued.save_bundle(&path).unwrap();
        let saved = std::fs::read_to_string(&path).unwrap();
        let pem = |one: &Credentials| {
            [&one.authorities_pem, &one.certificate_pem, &one.key_pem].map(String::clone)
        };
        for line_end in ["\n  ", " \r\n\t", "\r"] {
            std::fs::write(&path, saved.replace('\n', line_end)).unwrap();
            assert_eq!(
                pem(&Credentials::load_bundle(&path).unwrap()),
                pem(&issued),
                "{line_end:?}"
            );
        }
    }

    #[test]
    fn a_certificate_says_whose_it_is() {
        let secret = ClusterSecret::generate();
        for bearer in [Bearer::Node(7), Bearer::Operator] {
            let issued = Credentials::issue(&secret, bearer).unwrap();
            assert_eq!(issued.bearer().unwrap(), bearer);
            let der = CertificateDer::from_pem_slice(issued.authorities_pem.as_bytes()).unwrap();
            assert!(Bearer::of_certificate(&der).is_err());
        }
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let both = vec![Bearer::Node(1).name(), Bearer::Node(2).name()];
        let both = CertificateParams::new(both)
            .unwrap()
            .self_signed(&key)
            .unwrap();
        assert!(Bearer::of_certificate(both.der()).is_err());
        assert!(Bearer::of_certificate(b"no certificate").is_err());
    }

    #[test]
    fn a_certificate_made_from_a_secret_is_good_whatever_the_clock_says() {
        let issued = Credentials::issue(&ClusterSecret::generate(), Bearer::Node(1)).unwrap();
        let read = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let mut authorities = RootCertStore::empty();
        authorities.add(read(&issued.authorities_pem)).unwrap();
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(authorities.into(), provider);
        let verifier = verifier.build().unwrap();
        let (certificate, name) = (read(&issued.certificate_pem), Bearer::Node(1).name());
        let name = ServerName::try_from(name).unwrap();
        for seconds in [0, 60_000_000_000] {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
            let verified = verifier.verify_server_cert(&certificate, &[], &name, &[], now);
            assert!(verified.is_ok(), "at {seconds}: {verified:?}");
        }
    }

    #[test]
    fn a_certificate_expires_with_the_first_of_its_chain() {
        let mut credentials =
            Credentials::issue(&ClusterSecret::generate(), Bearer::Node(1)).unwrap();
        assert_eq!(credentials.not_after_ms(), None);
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let mut wanted = CertificateParams::default();
        for (year, expected_ms) in [(2030, 1_893_456_000_000), (2027, 1_798_761_600_000)] {
            wanted.not_after = date_time_ymd(year, 1, 1);
            credentials.certificate_pem += &wanted.self_signed(&key).unwrap().pem();
            assert_eq!(credentials.not_after_ms(), Some(expected_ms));
        }
    }

    #[test]
    fn a_bundle_is_read_as_it_was_written() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("operator.pem");
        let issued = Credentials::issue(&ClusterSecret::generate(), Bearer::Operator).unwrap();
        issued.save_bundle(&path).unwrap();
        let read = Credentials::load_bundle(&path).unwrap();
        assert_eq!(read.authorities_pem, issued.authorities_pem);
        assert_eq!(read.certificate_pem, issued.certificate_pem);
        assert_eq!(read.key_pem, issued.key_pem);
        assert!(!format!("{read:?}").contains(read.key_pem.lines().nth(1).unwrap()));
        let half = directory.path().join("half.pem");
        write_private(&half, &issued.key_pem).unwrap();
        assert!(Credentials::load_bundle(&half).is_err());
    }

    #[test]
    fn own_files_must_hold_what_they_should() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str, text: &str| {
            let path = directory.path().join(name);
            write_private(&path, text).unwrap();
            path
        };
        let issued = Credentials::issue(&ClusterSecret::generate(), Bearer::Node(1)).unwrap();
        let ca = at("ca.pem", &issued.authorities_pem);
        let certificate = at("node.pem", &issued.certificate_pem);
        let key = at("node.key", &issued.key_pem);
        assert!(Credentials::load(&ca, &certificate, &key).is_ok());
        let swapped = Credentials::load(&ca, &key, &certificate).unwrap_err();
        assert!(swapped.to_string().contains("node.key"), "{swapped}");
        assert!(Credentials::load(&ca, &certificate, &directory.path().join("none")).is_err());
    }
}
