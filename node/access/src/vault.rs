//! Stores secrets that cannot be hashed because their value is needed later, such as signing keys. The replicated state
//! and backups hold one encrypted copy for each cluster secret in use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use metadata::command::Command;
use metadata::ids::LogIndex;
use metadata::log::{self, LogError, MetadataLog};
use metadata::resource::{self, ABSENT, Invalid, Kind};
use metadata::response::Response;
use metadata::view::{MetadataView, ViewError};
use proto::resource as pb;
use trust::{ClusterSecret, SealingKey, TrustError};

/// The name prefix of the secrets that hold the CAs for the registry's HTTPS certificates.
pub const AUTHORITIES: &str = "tls-ca/";

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// A function that returns the node's current cluster secret. It returns `None` if the node uses an external CA and has
/// no encryption key.
pub type SecretSource = Arc<dyn Fn() -> Option<ClusterSecret> + Send + Sync>;

struct Secrets;

impl Kind for Secrets {
    type Body = pb::Secret;
    const NAME: &'static str = "secret";

    fn redact(_: pb::Secret) -> pb::Secret {
        pb::Secret::default()
    }
}

/// Why a secret cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum VaultError {
    /// This node has no encryption key.
    #[error(
        "with an external CA, stored secrets need cluster.encryption_key_file on every node; create one with \
         `clusterctl certs new --out FILE`"
    )]
    NoKey,
    /// None of this node's keys can decrypt the secret.
    #[error("the stored secret {0} is encrypted with another cluster secret")]
    Unreadable(String),
    /// The secret was modified concurrently.
    #[error("the stored secret {0} changed concurrently")]
    Conflict(String),
    /// The secret is too large.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// Encryption failed.
    #[error(transparent)]
    Encrypt(#[from] TrustError),
    /// The write could not be confirmed through the Raft log.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The state cannot be read.
    #[error(transparent)]
    View(#[from] ViewError),
}

/// The result of reading a stored secret on this node.
pub struct Slot {
    /// The revision at which the secret was last written, or [`ABSENT`] if it does not exist.
    pub revision: LogIndex,
    /// The decrypted value. It is `None` if the secret does not exist or cannot be decrypted, for example after
    /// restoring another cluster's backup.
    pub value: Option<Vec<u8>>,
}

/// Reads and writes encrypted secrets in the replicated state. Clones use the same state and keys.
#[derive(Clone)]
pub struct Vault {
    log: Arc<dyn MetadataLog>,
    secret: SecretSource,
}

impl Vault {
    /// Creates a vault that stores its secrets through `log` and encrypts them with the cluster secret from `secret`.
    pub fn new(log: Arc<dyn MetadataLog>, secret: SecretSource) -> Vault {
        Vault { log, secret }
    }

    /// Reads a secret from this node's state.
    pub fn get(&self, name: &str) -> Result<Slot, VaultError> {
        let keys = self.keys()?;
        let stored = log::read(&*self.log, |view| resource::get::<Secrets>(view, name))?;
        Ok(Slot {
            revision: stored.as_ref().map_or(ABSENT, |stored| stored.revision),
            value: stored.and_then(|stored| open(&keys, name, &stored.body)),
        })
    }

    /// Returns the secrets whose names start with `prefix`. A value is `None` if this node cannot decrypt it.
    pub fn list(
        &self,
        view: &dyn MetadataView,
        prefix: &str,
    ) -> Result<BTreeMap<String, Option<Vec<u8>>>, ViewError> {
        let keys = self.keys().unwrap_or_default();
        let all = resource::list::<Secrets>(view, prefix, None, usize::MAX)?.into_iter();
        let opened = all.map(|one| (one.name.clone(), open(&keys, &one.name, &one.body)));
        Ok(opened.collect())
    }

    /// Returns the names of the secrets that this node cannot decrypt.
    pub fn unreadable(&self) -> Result<Vec<String>, ViewError> {
        self.names(false)
    }

    /// Returns the names of the secrets that this node can decrypt.
    pub fn readable(&self) -> Result<Vec<String>, ViewError> {
        self.names(true)
    }

    fn names(&self, is_readable: bool) -> Result<Vec<String>, ViewError> {
        let mut all = log::read(&*self.log, |view| self.list(view, ""))?;
        all.retain(|_, value| value.is_some() == is_readable);
        Ok(all.into_keys().collect())
    }

    /// Returns the IDs of this node's keys. See [`ClusterSecret::key_ids`].
    pub fn key_ids(&self) -> Vec<String> {
        (self.secret)().map_or_else(Vec::new, |secret| secret.key_ids())
    }

    /// Checks whether the cluster secret `old` can recover the stored CA. Among the CAs that this node cannot decrypt,
    /// only the newest is tried, because the older CAs are retired. Returns true if `old` decrypts that CA, or if this
    /// node can already decrypt every CA.
    pub fn can_adopt_authority(&self, old: Option<&ClusterSecret>) -> Result<bool, ViewError> {
        let keys = self.keys().unwrap_or_default();
        let mut all = log::read(&*self.log, |view| {
            resource::list::<Secrets>(view, AUTHORITIES, None, usize::MAX)
        })?;
        all.retain(|stored| open(&keys, &stored.name, &stored.body).is_none());
        let old = old.map(ClusterSecret::sealing_keys).unwrap_or_default();
        let last = all.iter().max_by_key(|stored| stored.revision);
        Ok(last.is_none_or(|stored| open(&old, &stored.name, &stored.body).is_some()))
    }

    /// Returns true if secrets exist under `prefix` but this node can decrypt none of them.
    pub fn has_lost(&self, prefix: &str) -> Result<bool, ViewError> {
        let all = log::read(&*self.log, |view| self.list(view, prefix))?;
        Ok(!all.is_empty() && all.values().all(Option::is_none))
    }

    /// Re-encrypts the stored secret `name`, which came from another cluster, with this cluster's secret. `old` is the
    /// cluster secret of that other cluster. Does nothing if `old` cannot decrypt the stored secret.
    pub async fn adopt(
        &self,
        name: &str,
        old: &ClusterSecret,
        principal: &str,
    ) -> Result<(), VaultError> {
        if let Some(stored) = log::read(&*self.log, |view| resource::get::<Secrets>(view, name))?
            && let Some(value) = open(&old.sealing_keys(), name, &stored.body)
        {
            self.put(name, &value, stored.revision, principal).await?;
        }
        Ok(())
    }

    /// Returns the name of the most recently written secret whose name starts with `prefix`.
    pub fn newest(&self, prefix: &str) -> Result<Option<String>, VaultError> {
        let all = log::read(&*self.log, |view| {
            resource::list::<Secrets>(view, prefix, None, usize::MAX)
        })?;
        Ok(all
            .into_iter()
            .max_by_key(|stored| stored.revision)
            .map(|stored| stored.name))
    }

    /// Writes a secret if its current revision is `expected`, and returns its new revision.
    pub async fn put(
        &self,
        name: &str,
        value: &[u8],
        expected: LogIndex,
        principal: &str,
    ) -> Result<LogIndex, VaultError> {
        let command = self.put_command(name, value, Some(expected))?;
        let deadline = runtime::now() + WRITE_TIMEOUT;
        let outcome = self.log.propose(command, principal, deadline).await?;
        match outcome.response {
            Response::Rejected(_) => Err(VaultError::Conflict(name.to_owned())),
            _ => Ok(outcome.index),
        }
    }

    /// Returns the command that deletes the secret `name`.
    pub fn delete_command(name: &str) -> Command {
        resource::delete::<Secrets>(name, None)
    }

    /// Returns the command that writes the secret `name`.
    pub fn put_command(
        &self,
        name: &str,
        value: &[u8],
        expected: Option<LogIndex>,
    ) -> Result<Command, VaultError> {
        let seal = |key: &SealingKey| {
            Ok(pb::SealedValue {
                key_id: Bytes::copy_from_slice(key.id()),
                sealed: key.seal(name, value)?.into(),
            })
        };
        let copies = self
            .keys()?
            .iter()
            .map(seal)
            .collect::<Result<_, TrustError>>()?;
        Ok(resource::put::<Secrets>(
            name,
            pb::Secret { copies },
            expected,
        )?)
    }

    /// Re-encrypts every readable secret with this node's current cluster secrets, and drops the copies that were
    /// encrypted with any other cluster secret.
    ///
    /// During a rotation, this function must run on a node that has both the old and the new cluster secret. It must
    /// run before any node drops the old secret.
    pub async fn reseal(&self) -> Result<(), VaultError> {
        let Ok(keys) = self.keys() else { return Ok(()) };
        let all = log::read(&*self.log, |view| {
            resource::list::<Secrets>(view, "", None, usize::MAX)
        })?;
        for stored in all {
            let copies = &stored.body.copies;
            let has_copy = |key: &SealingKey| copies.iter().any(|copy| copy.key_id == key.id());
            if copies.len() == keys.len() && keys.iter().all(has_copy) {
                continue;
            }
            if let Some(value) = open(&keys, &stored.name, &stored.body) {
                self.put(&stored.name, &value, stored.revision, "").await?;
            }
        }
        Ok(())
    }

    fn keys(&self) -> Result<Vec<SealingKey>, VaultError> {
        Ok((self.secret)().ok_or(VaultError::NoKey)?.sealing_keys())
    }
}

fn open(keys: &[SealingKey], name: &str, secret: &pb::Secret) -> Option<Vec<u8>> {
    secret.copies.iter().find_map(|copy| {
        let key = keys.iter().find(|key| copy.key_id == key.id())?;
        key.open(name, &copy.sealed)
    })
}
