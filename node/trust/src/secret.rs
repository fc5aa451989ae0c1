//! The secret that makes a cluster: the same file on every node.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use tempfile::NamedTempFile;

use crate::error::TrustError;

/// Marks a secret wherever it turns up, so that scanners of leaked secrets find it.
const PREFIX: &str = "argosy-secret-";
/// While one secret replaces another there are two; more are a mistake.
const SECRETS_MAX: usize = 4;
/// A file with the comments somebody may add.
const FILE_MAX_BYTES: u64 = 16 * 1024;

/// One or more secrets of 256 bits. The first signs, all are trusted: so one can replace another while nodes restart one
/// after another.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterSecret(Vec<[u8; 32]>);

/// Shows that there is one, never which.
impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterSecret({} secrets)", self.0.len())
    }
}

impl ClusterSecret {
    /// A new one.
    pub fn generate() -> ClusterSecret {
        ClusterSecret(vec![rand::random()])
    }

    /// Reads a file that nobody else may read.
    ///
    /// # Errors
    /// It cannot be read, others may read it, or it is no secret.
    pub fn load(path: &Path) -> Result<ClusterSecret, TrustError> {
        let text = read_private(path)?;
        ClusterSecret::parse(&text).map_err(|message| TrustError::malformed(path, message))
    }

    /// Reads the file; makes it, with a new secret, when there is none.
    ///
    /// # Errors
    /// As [`ClusterSecret::load`], or it cannot be written.
    pub fn load_or_create(path: &Path) -> Result<ClusterSecret, TrustError> {
        if path.exists() {
            return ClusterSecret::load(path);
        }
        let secret = ClusterSecret::generate();
        write_private(path, &secret.to_text())?;
        Ok(secret)
    }

    /// Reads what [`ClusterSecret::to_text`] wrote.
    ///
    /// # Errors
    /// What is wrong with it, in words.
    pub fn parse(text: &str) -> Result<ClusterSecret, String> {
        // Where a file was about to grow when the power went there may be zeros.
        let is_blank = |character: char| character.is_whitespace() || character == '\0';
        let lines = text.lines().map(|line| line.trim_matches(is_blank));
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let secrets: Option<Vec<[u8; 32]>> = lines.map(parse_line).collect();
        let secrets = secrets.ok_or_else(|| {
            format!("every line must be {PREFIX}..., as `clusterctl certs new` writes it")
        })?;
        match secrets.len() {
            0 => Err("no secret found".into()),
            1..=SECRETS_MAX => Ok(ClusterSecret(secrets)),
            many => Err(format!(
                "found {many} secrets, but at most {SECRETS_MAX} are allowed"
            )),
        }
    }

    /// As it stands in a file.
    pub fn to_text(&self) -> String {
        let mut text = String::from("# Whoever has this belongs to the cluster.\n");
        for secret in &self.0 {
            text.push_str(PREFIX);
            text.push_str(&URL_SAFE_NO_PAD.encode(secret));
            text.push('\n');
        }
        text
    }

    /// Writes it where nothing is, for its owner alone.
    ///
    /// # Errors
    /// It cannot be written, or something is there, or there are too many to be read again.
    pub fn save(&self, path: &Path) -> Result<(), TrustError> {
        let text = self.to_text();
        ClusterSecret::parse(&text).map_err(|message| TrustError::malformed(path, message))?;
        write_private(path, &text)
    }

    /// Puts these in the place of those that the file holds.
    ///
    /// Whoever asks for it names every secret that he knows, and the file must hold no other: so nobody replaces what he does
    /// not have, and of two who replace secrets at once the second finds out. The file keeps its owner, and may stand where
    /// nothing else may be written, so it is written in place. The text is shorter than a sector of any disk, which is written
    /// whole or not at all, the file is as long as it has to be before, and blank lines cover what was there: so the file is
    /// good at any moment, unless it was longer than a sector by somebody's comments.
    ///
    /// # Errors
    /// It holds a secret that is not among `known`, or as [`ClusterSecret::load`], or it cannot be written.
    pub fn replace(&self, path: &Path, known: &ClusterSecret) -> Result<(), TrustError> {
        let before = ClusterSecret::load(path)?;
        if !known.has_all_of(&before) {
            return Err(TrustError::UnknownSecret(path.to_owned()));
        }
        if before == *self {
            return Ok(());
        }
        overwrite(path, &self.to_text())
    }

    /// These, and behind them those of `others` that are not among them.
    #[must_use]
    pub fn before(&self, others: &ClusterSecret) -> ClusterSecret {
        let more = others.each().filter(|one| !self.0.contains(one));
        ClusterSecret(self.each().chain(more).copied().collect())
    }

    /// Whether there are several: the first is new, or about to go.
    pub fn is_being_replaced(&self) -> bool {
        self.0.len() > 1
    }

    /// The one that signs, and the others.
    pub fn split(&self) -> (ClusterSecret, ClusterSecret) {
        let (first, others) = self.0.split_at(1);
        (
            ClusterSecret(first.to_vec()),
            ClusterSecret(others.to_vec()),
        )
    }

    /// Whether each of `others` is one of these.
    pub fn has_all_of(&self, others: &ClusterSecret) -> bool {
        others.each().all(|one| self.0.contains(one))
    }

    /// Each of them, the one that signs first.
    pub(crate) fn each(&self) -> impl Iterator<Item = &[u8; 32]> {
        self.0.iter()
    }
}

/// In place, as [`ClusterSecret::replace`] explains.
pub(crate) fn overwrite(path: &Path, text: &str) -> Result<(), TrustError> {
    let write = || -> std::io::Result<()> {
        let file = OpenOptions::new().write(true).open(path)?;
        let length = usize::try_from(file.metadata()?.len()).unwrap_or_default();
        if length < text.len() {
            file.set_len(text.len() as u64)?;
            file.sync_all()?;
        }
        file.write_all_at(format!("{text:\n<length$}").as_bytes(), 0)?;
        file.sync_all()?;
        file.set_len(text.len() as u64)?;
        file.sync_all()
    };
    write().map_err(|source| TrustError::file(path, source))
}

fn parse_line(line: &str) -> Option<[u8; 32]> {
    let encoded = line.strip_prefix(PREFIX)?;
    URL_SAFE_NO_PAD.decode(encoded).ok()?.try_into().ok()
}

/// A key made from a secret for one purpose, apart from those for others.
pub(crate) fn derive(secret: &[u8; 32], purpose: &[u8]) -> [u8; 32] {
    authenticate(secret, purpose).finalize().into_bytes().into()
}

/// HMAC-SHA-256 of `message`.
pub(crate) fn authenticate(key: &[u8; 32], message: &[u8]) -> Hmac<Sha256> {
    let mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC should accept keys of any length");
    mac.chain_update(message)
}

/// A file with a secret: refused when others could have read it. Mode 0440 is how Kubernetes hands a secret that root owns
/// to the group of a pod.
pub(crate) fn read_private(path: &Path) -> Result<String, TrustError> {
    let failed = |source| TrustError::file(path, source);
    let file = File::open(path).map_err(failed)?;
    let mode = file.metadata().map_err(failed)?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 && mode != 0o440 {
        return Err(TrustError::Exposed {
            path: path.to_owned(),
            mode,
        });
    }
    let mut bytes = Vec::new();
    file.take(FILE_MAX_BYTES + 1)
        .read_to_end(&mut bytes)
        .map_err(failed)?;
    if bytes.len() as u64 > FILE_MAX_BYTES {
        let message = format!("the file is longer than {FILE_MAX_BYTES} bytes");
        return Err(TrustError::malformed(path, message));
    }
    input::text(&bytes).map_err(failed)
}

/// Never readable by others, not even for a moment, and never half of it: a node that lost power while it wrote its secret
/// makes another one.
///
/// # Errors
/// The file exists, or cannot be written.
pub fn write_private(path: &Path, text: &str) -> Result<(), TrustError> {
    let parent = path.parent();
    let parent = parent.filter(|parent| !parent.as_os_str().is_empty());
    let parent = parent.unwrap_or(Path::new("."));
    let write = || -> std::io::Result<()> {
        // A name of its own: somebody else may write to the same path just now.
        let mut file = NamedTempFile::new_in(parent)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist_noclobber(path)?;
        File::open(parent)?.sync_all()
    };
    write().map_err(|source| TrustError::file(path, source))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn file(text: &str, mode: u32) -> (tempfile::TempDir, std::path::PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        (directory, path)
    }

    #[test]
    fn a_secret_is_read_as_it_was_written_and_never_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        let secret = ClusterSecret::load_or_create(&path).unwrap();
        assert_eq!(ClusterSecret::load(&path).unwrap(), secret);
        assert_eq!(ClusterSecret::load_or_create(&path).unwrap(), secret);
        assert!(ClusterSecret::generate().save(&path).is_err());
        assert_eq!(ClusterSecret::load(&path).unwrap(), secret);
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_file_that_others_may_read_is_refused() {
        let text = ClusterSecret::generate().to_text();
        for mode in [0o640, 0o604, 0o660, 0o610] {
            let (_directory, path) = file(&text, mode);
            let refused = ClusterSecret::load(&path).unwrap_err().to_string();
            assert!(refused.contains("chmod 600"), "{refused}");
        }
        let (_directory, path) = file(&text, 0o400);
        assert!(ClusterSecret::load(&path).is_ok());
    }

    #[test]
    fn a_secret_is_replaced_by_those_who_know_it() {
        let (old, new) = (ClusterSecret::generate(), ClusterSecret::generate());
        let (_directory, path) = file(&format!("# of the first\n{}", old.to_text()), 0o600);
        let inode = || std::os::unix::fs::MetadataExt::ino(&std::fs::metadata(&path).unwrap());
        let before = inode();
        let stranger = new.replace(&path, &new).unwrap_err();
        assert_matches!(stranger, TrustError::UnknownSecret(_), "{stranger}");
        let known = old.before(&new);
        for wanted in [&known, &known, &new.before(&old), &new, &new] {
            wanted.replace(&path, &known).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), wanted.to_text());
        }
        assert_eq!(
            inode(),
            before,
            "it is another file, and maybe another owner's"
        );
        assert!(old.replace(&path, &old).is_err(), "it is not what it was");
        // As a power cut leaves a file that was about to grow.
        std::fs::write(&path, format!("{}{}", old.to_text(), "\0".repeat(99))).unwrap();
        assert_eq!(ClusterSecret::load(&path).unwrap(), old);
        assert_eq!(known.before(&new), known);
        assert_eq!(new.before(&old).each().next(), new.each().next());
    }

    #[test]
    fn what_is_no_secret_is_refused_without_being_shown() {
        let one = ClusterSecret::generate().to_text();
        let whole = one.lines().last().unwrap();
        for text in [
            "",
            "# only a comment\n",
            "hunter2",
            &whole[..whole.len() - 1],
            &format!("{whole}A"),
            &format!("{whole} {whole}"),
            &format!("{whole}\n").repeat(SECRETS_MAX + 1),
            &"#".repeat(usize::try_from(FILE_MAX_BYTES).unwrap() + 1),
        ] {
            let (_directory, path) = file(text, 0o600);
            let refused = ClusterSecret::load(&path).unwrap_err();
            let shown = format!("{refused} {refused:?}");
            assert!(!shown.contains("hunter2") && !shown.contains(&whole[PREFIX.len()..]));
        }
        let (_directory, path) = file(&format!("{whole}\n").repeat(SECRETS_MAX), 0o600);
        let secret = ClusterSecret::load(&path).unwrap();
        assert_eq!(secret.each().count(), SECRETS_MAX);
        assert!(!format!("{secret:?}").contains(&whole[PREFIX.len()..]));
    }
}
