//! Encrypts and decrypts archives in the age format. Supports the post-quantum keys and the X25519 keys that
//! `age-keygen` writes.

use std::io::{self, BufRead, Read as _, Write};
use std::path::Path;
use std::sync::Arc;

use age::secrecy::ExposeSecret as _;
use age::stream::{StreamReader, StreamWriter};
use age::{pq, x25519};

use crate::error::At as _;
use crate::{ArchiveError, Result};

pub(crate) const MAGIC: &[u8] = b"age-encryption.org/";
const KEY_FILE_MAX_BYTES: u64 = 1 << 20;

/// An age public key for which an archive is encrypted.
#[derive(Clone)]
pub struct Recipient(Arc<dyn age::Recipient + Send + Sync>);

/// The age private keys that are tried when an archive is decrypted.
#[derive(Clone, Default)]
pub struct Identities(Arc<Vec<Box<dyn age::Identity + Send + Sync>>>);

impl Recipient {
    #[expect(deprecated, reason = "most existing keys are X25519")]
    fn parse(text: &str) -> Option<Recipient> {
        match text.parse::<pq::Recipient>() {
            Ok(key) => Some(Recipient(Arc::new(key))),
            Err(_) => Some(Recipient(Arc::new(text.parse::<x25519::Recipient>().ok()?))),
        }
    }

    /// Parses `text` as an age public key (`age1...`). If `text` is not a key, it is treated as the path of a file that
    /// has one key on each line.
    pub fn resolve(text: &str) -> Result<Vec<Recipient>> {
        if let Some(recipient) = Recipient::parse(text.trim()) {
            return Ok(vec![recipient]);
        }
        if !Path::new(text).exists() {
            return Err(ArchiveError::Unusable(
                "the recipient is neither an age public key (age1...) nor the path of an existing \
                 file"
                    .to_owned(),
            ));
        }
        keys(
            Path::new(text),
            "an age public key (age1...)",
            Recipient::parse,
        )
    }
}

impl Identities {
    /// Reads a file of private keys.
    pub fn load(path: &Path) -> Result<Identities> {
        let keys = keys(
            path,
            "an age private key (AGE-SECRET-KEY-1...)",
            parse_identity,
        )?;
        Ok(Identities(Arc::new(keys)))
    }

    /// Generates a post-quantum key pair. Returns the content of the private key file, and the public key.
    pub fn generate() -> (String, String) {
        let identity = pq::Identity::generate();
        let public = identity.to_public().to_string();
        (
            format!(
                "# public key: {public}\n{}\n",
                identity.to_string().expose_secret()
            ),
            public,
        )
    }

    pub(crate) fn decrypt<R: BufRead>(&self, input: R) -> Result<StreamReader<R>> {
        if self.0.is_empty() {
            return Err(ArchiveError::Unusable(
                "the archive is encrypted; give the private key with --decrypt-with".to_owned(),
            ));
        }
        let identities = self
            .0
            .iter()
            .map(|identity| &**identity as &dyn age::Identity);
        let decrypted =
            age::Decryptor::new_buffered(input).and_then(|decryptor| decryptor.decrypt(identities));
        decrypted.map_err(|error| match error {
            age::DecryptError::NoMatchingKeys => {
                ArchiveError::Unusable("the archive is not encrypted for this identity".to_owned())
            }
            error => ArchiveError::Damaged(format!(
                "the archive's encryption header is invalid ({error})"
            )),
        })
    }
}

pub(crate) fn encrypt<W: Write>(
    recipients: &[Recipient],
    output: W,
) -> io::Result<StreamWriter<W>> {
    let recipients = recipients
        .iter()
        .map(|recipient| &*recipient.0 as &dyn age::Recipient);
    age::Encryptor::with_recipients(recipients)
        .map_err(io::Error::other)?
        .wrap_output(output)
}

/// Returns the maximum number of bytes that encryption adds: a header that grows with the number of recipients, and an
/// authentication tag for each 64 KiB.
pub(crate) fn overhead(recipients: usize, plain_bytes: u64) -> u64 {
    512 + 1600 * recipients as u64 + 16 * plain_bytes.div_ceil(64 << 10)
}

fn parse_identity(line: &str) -> Option<Box<dyn age::Identity + Send + Sync>> {
    match line.parse::<pq::Identity>() {
        Ok(key) => Some(Box::new(key)),
        Err(_) => Some(Box::new(line.parse::<x25519::Identity>().ok()?)),
    }
}

/// Reads a file with one key on each line. Errors never quote a line, because the line may be a private key.
fn keys<T>(path: &Path, expected: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Vec<T>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(KEY_FILE_MAX_BYTES).read_to_end(&mut bytes))
        .at(path)?;
    let text = input::lossy_text(&bytes);
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let keys = lines
        .map(parse)
        .collect::<Option<Vec<T>>>()
        .filter(|keys| !keys.is_empty());
    keys.ok_or_else(|| {
        ArchiveError::Unusable(format!(
            "{}: expected {expected} on each line",
            path.display()
        ))
    })
}
