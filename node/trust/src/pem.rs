//! A lenient PEM parser. It accepts a BOM, CRLF, UTF-16, comments, and two markers on one line.

use std::io::Read as _;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustls_pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs1KeyDer, PrivatePkcs8KeyDer, PrivateSec1KeyDer,
};

use crate::error::TrustError;
use crate::x509::Certificate;

/// The maximum size of a PEM file. It is large enough for the system's bundle of root certificates.
pub const FILE_MAX_BYTES: u64 = 1 << 20;
/// The maximum size of a stored resource that has certificates. It is more than twice the size of Mozilla's bundle.
pub const RESOURCE_MAX_BYTES: usize = 512 << 10;
/// The number of bytes that fill one line of 64 characters.
const LINE_BYTES: usize = 48;

/// An error from parsing PEM data. The messages never include the data, which may be a private key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    /// The block with this number, counted from 1, has no end marker or is not valid base64.
    #[error("PEM block {0} is truncated or damaged")]
    Damaged(usize),
    /// There is no `CERTIFICATE` block.
    #[error("no PEM certificate found; convert DER with `openssl x509 -inform der`")]
    NoCertificate,
    /// There is no key block.
    #[error("no PEM private key found")]
    NoKey,
    /// The key needs a passphrase.
    #[error("the private key is encrypted; decrypt it with `openssl pkey`")]
    Encrypted,
}

impl PemError {
    /// Converts this error to a `TrustError` that names the file.
    pub fn in_file(self, path: &Path) -> TrustError {
        TrustError::malformed(path, self.to_string())
    }
}

/// Reads a file of at most 1 MiB.
pub fn read(path: &Path) -> Result<Vec<u8>, TrustError> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(FILE_MAX_BYTES + 1).read_to_end(&mut bytes))
        .map_err(|source| TrustError::file(path, source))?;
    if bytes.len() as u64 > FILE_MAX_BYTES {
        return Err(TrustError::malformed(path, "the file is larger than 1 MiB"));
    }
    Ok(bytes)
}

/// Reads all certificates from a PEM file.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TrustError> {
    certificates(&read(path)?).map_err(|error| error.in_file(path))
}

/// Returns all certificates in order. Fails if any of them is damaged, or if there are none.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let mut found = Vec::new();
    for block in blocks(pem)? {
        if block.label == "CERTIFICATE" {
            let der = block.decode()?;
            Certificate::parse(&der).ok_or(PemError::Damaged(block.number))?;
            found.push(der.into());
        }
    }
    Some(found)
        .filter(|found| !found.is_empty())
        .ok_or(PemError::NoCertificate)
}

/// Returns the certificates of `pem` as clean PEM text, and leaves out everything else, such as a private key. Returns an
/// empty text if `pem` is empty.
pub fn only_certificates(pem: &[u8]) -> Result<String, PemError> {
    let mut text = String::new();
    if pem.is_empty() {
        return Ok(text);
    }
    for certificate in certificates(pem)? {
        text += "-----BEGIN CERTIFICATE-----\n";
        for line in certificate.chunks(LINE_BYTES) {
            STANDARD.encode_string(line, &mut text);
            text.push('\n');
        }
        text += "-----END CERTIFICATE-----\n";
    }
    Ok(text)
}

/// Returns the first private key, which may be in PKCS#8, PKCS#1 or SEC1 format.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    for block in blocks(pem)? {
        return Ok(match block.label.as_str() {
            "ENCRYPTED PRIVATE KEY" => return Err(PemError::Encrypted),
            _ if block.body.contains("Proc-Type:") => return Err(PemError::Encrypted),
            "PRIVATE KEY" => PrivatePkcs8KeyDer::from(block.decode()?).into(),
            "RSA PRIVATE KEY" => PrivatePkcs1KeyDer::from(block.decode()?).into(),
            "EC PRIVATE KEY" => PrivateSec1KeyDer::from(block.decode()?).into(),
            _ => continue,
        });
    }
    Err(PemError::NoKey)
}

/// Returns the decoded content of the first block with this label.
pub(crate) fn block(pem: &[u8], label: &str) -> Result<Option<Vec<u8>>, PemError> {
    blocks(pem)?
        .iter()
        .find(|block| block.label == label)
        .map(Block::decode)
        .transpose()
}

/// Returns the decoded contents of all blocks with this label.
pub(crate) fn all(pem: &[u8], label: &str) -> Result<Vec<Vec<u8>>, PemError> {
    blocks(pem)?
        .iter()
        .filter(|block| block.label == label)
        .map(Block::decode)
        .collect()
}

struct Block {
    number: usize,
    label: String,
    body: String,
}

impl Block {
    fn decode(&self) -> Result<Vec<u8>, PemError> {
        let text: String = self.body.split_whitespace().collect();
        STANDARD
            .decode(text)
            .map_err(|_| PemError::Damaged(self.number))
    }
}

fn blocks(pem: &[u8]) -> Result<Vec<Block>, PemError> {
    let text = input::lossy_text(pem);
    let mut parts = text.split("-----BEGIN ");
    if parts
        .next()
        .is_some_and(|before| before.contains("-----END "))
    {
        return Err(PemError::Damaged(1));
    }
    let block = |(part, number): (&str, usize)| {
        let parsed = part.split_once("-----").and_then(|(label, rest)| {
            let (body, after) = rest.split_once(&format!("-----END {label}-----"))?;
            // A second END marker means that the next block's BEGIN marker is missing.
            (!after.contains("-----END ")).then(|| Block {
                number,
                label: label.to_owned(),
                body: body.to_owned(),
            })
        });
        parsed.ok_or(PemError::Damaged(number))
    };
    parts.zip(1..).map(block).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pair() -> (String, String) {
        let made = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
        (made.cert.pem(), made.signing_key.serialize_pem())
    }

    #[test]
    fn files_are_read_as_people_save_them() {
        let (certificate, key) = pair();
        let parameters =
            "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n";
        let plain = format!("{parameters}{certificate}{key}{certificate}");
        let utf16 = format!("\u{feff}{plain}")
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        for saved in [
            format!("\u{feff}{plain}").into_bytes(),
            plain.replace('\n', "\r\n").into_bytes(),
            plain.replace('\n', " ").into_bytes(),
            plain.replace("-----\n-----", "----------").into_bytes(),
            [b"Bag Attributes \xe4\xf6\n", plain.as_bytes()].concat(),
            utf16,
        ] {
            assert_eq!(certificates(&saved), certificates(plain.as_bytes()));
            assert_eq!(certificates(&saved).unwrap().len(), 2);
            assert_eq!(private_key(&saved), private_key(key.as_bytes()));
            assert_eq!(only_certificates(&saved), Ok(certificate.repeat(2)));
        }
    }

    #[test]
    fn what_is_missing_is_named() {
        let (certificate, key) = pair();
        assert_eq!(certificates(key.as_bytes()), Err(PemError::NoCertificate));
        assert_eq!(private_key(certificate.as_bytes()), Err(PemError::NoKey));
        let encrypted = key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
        assert_eq!(private_key(encrypted.as_bytes()), Err(PemError::Encrypted));
    }

    proptest! {
        #[test]
        fn a_certificate_is_never_dropped_silently(start in 0_usize..1200, length in 1_usize..300) {
            let mut chain = pair().0.repeat(2).into_bytes();
            let start = start % chain.len();
            chain.drain(start..chain.len().min(start + length));
            if let Ok(found) = certificates(&chain) {
                let text = String::from_utf8_lossy(&chain);
                prop_assert_eq!(found.len(), text.matches("-----BEGIN CERTIFICATE-----").count());
                prop_assert_eq!(found.len(), text.matches("-----END CERTIFICATE-----").count());
            }
        }
    }
}
