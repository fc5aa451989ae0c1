//! Blobs: look up, read, delete, mount.

use std::sync::Arc;
use std::time::Duration;

use metadata::command::{Command, MountBlob, TouchBlob, UnlinkBlob};
use metadata::ids::{LogTime, NodeId};
use metadata::placement::Topology;
use metadata::query::{self, LinkedBlob};
use metadata::response::Response;
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName};
use replication::error::PeerError;
use replication::peers::Flow;
use tokio::time::timeout;

use crate::error::{About, RegistryError};
use crate::failpoints::hit;
use crate::open_blob::OpenBlob;
use crate::{Caller, ReadLevel, Registry, Result, Seen};

/// What a HEAD that finds a blob promises at least of its grace (protocols.md section 4, step 4), but no more than half
/// of it: otherwise a short grace would make every HEAD an entry of the log.
const PROMISED_MS: u64 = 30 * 60 * 1000;

/// How long the node with the last copy may take to say whether that is good. Without an answer it counts as good.
const COPY_PATIENCE: Duration = Duration::from_secs(1);

/// A blob of a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobInfo {
    /// Its content.
    pub digest: Digest,
    /// Its length.
    pub size_bytes: u64,
}

/// A blob of a repository as the state has it.
pub(crate) struct Found {
    blob: LinkedBlob,
    /// Its grace ends before a client that found it could use it.
    is_ending: bool,
}

impl Registry {
    /// Whether the repository has the blob, and its size (HEAD of end-2). A blob that nothing names gets a new
    /// grace when the old one is about to end, so that "exists" is worth something to the client.
    ///
    /// Clients ask before they push, and send no bytes when the answer is yes. So it is no when no node with a copy is
    /// present, or when the last copy is known to be damaged: then a push mends the blob. Who pulls does not ask, but reads.
    ///
    /// # Errors
    /// `BlobUnknown`, `Unavailable`.
    pub async fn blob_info(
        &self,
        caller: &Caller,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Seen<BlobInfo>> {
        let seen = self.with_holders(caller, repository, digest).await?;
        let (found, live) = seen.value;
        let info = BlobInfo {
            digest: *digest,
            size_bytes: found.blob.size_bytes,
        };
        if self.is_last_copy_damaged(&info, &live).await {
            return Err(RegistryError::BlobUnknown(*digest));
        }
        let must_touch = self.gc.claims.claim(repository, digest, seen.revision);
        // Who asks at `Local` wants to wait for nobody, and is promised nothing.
        let is_local = self.promise(caller).level == ReadLevel::Local;
        if !(found.is_ending || must_touch)
            || is_local
            || !self.log.has_quorum()
            || self.log.behind().is_some()
        {
            return Ok(Seen {
                revision: seen.revision,
                value: info,
            });
        }
        let touch = TouchBlob {
            repository: repository.clone(),
            digest: *digest,
        };
        let touched = self
            .submit(Command::TouchBlob(touch), caller, About::Blob(digest))
            .await;
        let revision = match touched {
            Ok(touched) => touched.revision,
            // The blob is there all the same; only the promise is not given.
            Err(RegistryError::Unavailable(_)) => seen.revision,
            Err(error) => return Err(error),
        };
        Ok(Seen {
            revision,
            value: info,
        })
    }

    /// The blob and the holders that can serve it. Only a node that hears a quorum may conclude from their silence that there
    /// are none. Any other may be the one that is cut off, and goes by the state.
    async fn with_holders(
        &self,
        caller: &Caller,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Seen<(Found, Vec<NodeId>)>> {
        let query = |view: &dyn MetadataView| {
            let found = match self.linked(view, repository, digest)? {
                Ok(found) => found,
                Err(error) => return Ok(Err(error)),
            };
            let holders = &found.blob.holders;
            let mut live = self.present_holders(view, holders)?;
            let are_silent = live.is_empty();
            if are_silent {
                live = Topology::of_nodes(view, holders)?.present(holders);
            }
            if live.is_empty() {
                return Ok(Err(RegistryError::BlobUnknown(*digest)));
            }
            Ok(Ok((found, live, are_silent)))
        };
        let mut seen = self.read_blob(caller, &query).await?;
        let (_, _, are_silent) = seen.value;
        let is_confirmed = are_silent && Box::pin(self.barrier_unless_lost(caller)).await?;
        if is_confirmed {
            seen = self.find(caller, &query).await?;
        }
        let (found, live, are_silent) = seen.value;
        if is_confirmed && are_silent {
            return Err(RegistryError::BlobUnknown(*digest));
        }
        Ok(Seen {
            revision: seen.revision,
            value: (found, live),
        })
    }

    /// Opens the blob for reading (end-2): from this node, else from another holder.
    ///
    /// # Errors
    /// `BlobUnknown`, `BlobLost`, `BlobUnfilled`, `Unavailable`; `ContentUnavailable` when no holder can be reached.
    pub async fn open_blob(
        self: &Arc<Self>,
        caller: &Caller,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Seen<OpenBlob>> {
        let mut seen = self
            .read_blob(caller, |view| self.linked(view, repository, digest))
            .await?;
        // An uncounted copy here, as in an edge's cache, is still worth serving.
        if seen.value.blob.holders.is_empty() && matches!(self.blobs.stat(digest).await, Ok(None)) {
            let query = |view: &dyn MetadataView| {
                Ok(match self.linked(view, repository, digest)? {
                    Ok(found) if found.blob.holders.is_empty() => {
                        if metadata::fill::is_unfilled(view, digest)? {
                            Err(RegistryError::BlobUnfilled(*digest))
                        } else {
                            Err(RegistryError::BlobLost(*digest))
                        }
                    }
                    other => other,
                })
            };
            seen = self.find(caller, query).await?;
        }
        let info = BlobInfo {
            digest: *digest,
            size_bytes: seen.value.blob.size_bytes,
        };
        let value = OpenBlob::open(self, info, seen.value.blob.holders).await?;
        Ok(Seen {
            revision: seen.revision,
            value,
        })
    }

    /// Removes the blob from the repository (end-10). Other repositories keep it.
    ///
    /// # Errors
    /// `ReadOnly`, `DeletesDisabled`, `BlobUnknown`, `BlobReferenced` while a manifest of the repository names it,
    /// `Unavailable`.
    pub async fn delete_blob(
        self: &Arc<Self>,
        caller: &Caller,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Seen<()>> {
        self.require_deletes()?;
        let (registry, caller, digest) = (self.clone(), self.while_writable(caller)?, *digest);
        let command = Command::UnlinkBlob(UnlinkBlob {
            repository: repository.clone(),
            digest,
        });
        let task = async move {
            registry.catch_up(&caller).await?;
            let seen = registry
                .submit(command, &caller, About::Blob(&digest))
                .await?;
            Ok(Seen {
                revision: seen.revision,
                value: (),
            })
        };
        self.run("delete a blob", task).await
    }

    /// Makes a blob of another repository (any, without `from`) visible here (end-11); `None` when there is no such
    /// blob, and the client has to upload it.
    ///
    /// # Errors
    /// `ReadOnly`, `Unavailable`.
    pub async fn mount_blob(
        self: &Arc<Self>,
        caller: &Caller,
        from: Option<&RepositoryName>,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<Seen<BlobInfo>>> {
        self.require_writable()?;
        let command = MountBlob {
            from: from.cloned(),
            repository: repository.clone(),
            digest: *digest,
        };
        if !self.is_mountable(caller, &command).await? {
            return Ok(None);
        }
        let (registry, caller, digest) = (self.clone(), caller.clone(), *digest);
        let task = async move {
            hit("mount_before_propose")?;
            registry
                .submit(Command::MountBlob(command), &caller, About::Blob(&digest))
                .await
        };
        match self.run("mount a blob", task).await {
            Ok(Seen {
                revision,
                value: Response::BlobMounted { size_bytes },
            }) => Ok(Some(Seen {
                revision,
                value: BlobInfo { digest, size_bytes },
            })),
            Ok(other) => Err(RegistryError::Internal(format!(
                "unexpected response to a mount: {:?}",
                other.value
            ))),
            Err(RegistryError::BlobUnknown(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Clients try to mount whatever they push: a mount that cannot work should cost no log entry.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn is_mountable(&self, caller: &Caller, mount: &MountBlob) -> Result<bool> {
        let found = self.find(caller, |view| {
            let Some((blob, holders)) = mountable(view, mount)? else {
                return Ok(Err(RegistryError::BlobUnknown(mount.digest)));
            };
            Ok(self
                .readable_from(view, &mount.digest, &holders)?
                .map(|live| (blob, live)))
        });
        match found.await {
            Ok(Seen {
                value: (blob, live),
                ..
            }) => Ok(!self.is_last_copy_damaged(&blob, &live).await),
            Err(RegistryError::BlobUnknown(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether the cluster knows a blob and has no intact copy of it, so that only its bytes can repair it.
    pub async fn needs_repair(&self, digest: &Digest) -> Result<bool> {
        let found = self.look(|view| {
            let blob = query::blob(view, digest)?;
            blob.map(|blob| Ok((query::live_holders(view, &blob.holders)?, blob)))
                .transpose()
        })?;
        let Some((live, blob)) = found.value else {
            return Ok(false);
        };
        let info = BlobInfo {
            digest: *digest,
            size_bytes: blob.size_bytes,
        };
        Ok(blob.holders.is_empty() || self.is_last_copy_damaged(&info, &live).await)
    }

    /// Whether the cluster knows a blob and this node can read no intact copy of it now, so that its bytes are worth storing again.
    pub async fn is_unreadable(&self, digest: &Digest) -> Result<bool> {
        let found = self.look(|view| {
            let blob = query::blob(view, digest)?;
            blob.map(|blob| Ok((self.present_holders(view, &blob.holders)?, blob.size_bytes)))
                .transpose()
        })?;
        let Some((present, size_bytes)) = found.value else {
            return Ok(false);
        };
        let digest = *digest;
        let info = BlobInfo { digest, size_bytes };
        Ok(present.is_empty() || self.is_last_copy_damaged(&info, &present).await)
    }

    /// The holders that this node can use now. Without a quorum it may be the one that is cut off, so it goes by the state alone.
    pub(crate) fn present_holders(
        &self,
        view: &dyn MetadataView,
        holders: &[NodeId],
    ) -> std::result::Result<Vec<NodeId>, ViewError> {
        let topology = Topology::of_nodes(view, holders)?;
        let seen = topology.seen_by(|node| self.reaches(node) || !self.log.has_quorum());
        let mut present = seen.present(holders);
        // A holder whose disk hangs counts as absent, so that a push stores the blob again. That only helps if another
        // holder works. Otherwise the blob stays known, because a frozen disk still serves reads.
        if present
            .iter()
            .any(|node| self.replication.is_stalled(*node))
        {
            let works = |node| self.reaches(node) && !self.replication.is_stalled(node);
            if Topology::load(view)?.up().into_iter().any(works) {
                present.retain(|node| !self.replication.is_stalled(*node));
            }
        }
        Ok(present)
    }

    /// Without a present holder, a blob is as good as unknown to a client that could send it.
    fn readable_from(
        &self,
        view: &dyn MetadataView,
        digest: &Digest,
        holders: &[NodeId],
    ) -> std::result::Result<Result<Vec<NodeId>>, ViewError> {
        let present = Some(self.present_holders(view, holders)?).filter(|nodes| !nodes.is_empty());
        Ok(present.ok_or(RegistryError::BlobUnknown(*digest)))
    }

    /// Whether a blob can be read from one node only, and that knows its copy to be damaged. With more copies nobody is asked:
    /// a bad one is replaced.
    async fn is_last_copy_damaged(&self, blob: &BlobInfo, live: &[NodeId]) -> bool {
        let [last] = live else {
            return false;
        };
        if *last == self.log.node_id() {
            return self.is_damaged(&blob.digest).await;
        }
        // From the end on: no bytes, but an answer.
        let asked = self.replication.fetch(
            *last,
            &blob.digest,
            blob.size_bytes,
            blob.size_bytes,
            Flow::Eager,
        );
        let answer = timeout(COPY_PATIENCE, asked).await;
        matches!(answer, Ok(Err(PeerError::Absent { .. })))
    }

    /// The blob, when the repository may serve it. Whether the repository exists at all makes no difference to a
    /// client that knows a digest.
    pub(crate) fn linked(
        &self,
        view: &dyn MetadataView,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> std::result::Result<Result<Found>, ViewError> {
        let Some(blob) = query::linked_blob(view, repository, digest)? else {
            return Ok(Err(RegistryError::BlobUnknown(*digest)));
        };
        let is_ending = match blob.unreferenced_since {
            Some(since) => is_ending(self.options.get().gc.grace_ms, since, query::time(view)?.0),
            None => false,
        };
        Ok(Ok(Found { blob, is_ending }))
    }
}

/// Whether a grace that began at `unreferenced_since` ends before a client could use what it found.
fn is_ending(grace_ms: u64, unreferenced_since: LogTime, now: LogTime) -> bool {
    let promised_ms = PROMISED_MS.min(grace_ms / 2);
    unreferenced_since.plus_ms(grace_ms) < now.plus_ms(promised_ms)
}

/// The blob and its holders, when a mount has a chance, is allowed and is of use. The log decides.
///
/// - A mount does not carry a blob out of its regions: that takes somebody who has its bytes.
/// - Where the rule of the target wants other copies than there are, a manifest would have to wait for them, and the client
///   makes them soonest by uploading the blob.
fn mountable(
    view: &dyn MetadataView,
    mount: &MountBlob,
) -> std::result::Result<Option<(BlobInfo, Vec<NodeId>)>, ViewError> {
    let MountBlob {
        from,
        repository,
        digest,
    } = mount;
    let topology = Topology::load(view)?;
    let found = match from {
        Some(from) => query::linked_blob(view, from, digest)?
            .map(|blob| (blob.size_bytes, blob.holders, vec![topology.rule_of(from)])),
        None => query::blob(view, digest)?.map(|blob| {
            let rules = blob.rule_ids();
            (blob.size_bytes, blob.holders, rules)
        }),
    };
    let Some((size_bytes, holders, rules)) = found else {
        return Ok(None);
    };
    let rule = topology.rule_of(repository);
    if !topology.covers(&rules, rule) || !topology.acknowledged(rule, &holders).is_met() {
        return Ok(None);
    }
    let blob = BlobInfo {
        digest: *digest,
        size_bytes,
    };
    Ok(Some((blob, holders)))
}
