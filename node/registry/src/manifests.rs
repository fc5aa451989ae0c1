//! Manifests and the tags that point to them.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use metadata::command::{Command, DeleteManifest, DeleteTag, Precondition, PutManifest};
use metadata::ids::LogIndex;
use metadata::query;
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, MediaType, Reference, RepositoryName, Tag};
use replication::COMMIT_TIMEOUT;
use runtime::Age as _;
use storage::error::BlobError;
use tokio::sync::oneshot;

use crate::error::{About, RegistryError, not_copied};
use crate::facts::{self, Parsed};
use crate::failpoints::hit;
use crate::{Caller, Freshness, Registry, Result, SMALL_BODY_BYTES, Seen};

/// The maximum length of a DNS name with a port.
const HOST_MAX_BYTES: usize = 260;

/// Bodies from this length on are parsed and hashed off the async threads: a few milliseconds per megabyte.
const LARGE_BODY_BYTES: usize = 128 * 1024;

/// Nodes may go down or return while the copies for a manifest are made.
const COPY_ATTEMPTS: usize = 3;

/// What the headers of a manifest say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestInfo {
    /// Its content.
    pub digest: Digest,
    /// As pushed.
    pub media_type: MediaType,
    /// Its length.
    pub size_bytes: u64,
}

/// What became of a pushed manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestPut {
    /// Its content, in the algorithm of the reference it was pushed under.
    pub digest: Digest,
    /// The manifest it refers to, for `OCI-Subject`.
    pub subject: Option<Digest>,
    /// The tags that point to it now, for `OCI-Tag`.
    pub tags: Vec<Tag>,
}

impl Registry {
    /// What the headers of a manifest say (HEAD of end-3).
    ///
    /// # Errors
    /// `RepositoryUnknown`, `ManifestUnknown`, `Unavailable`.
    pub async fn manifest_info(
        &self,
        caller: &Caller,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Seen<ManifestInfo>> {
        self.read_within(caller, Freshness::of(reference), |view| {
            find(view, repository, reference)
        })
        .await
    }

    /// A manifest, byte for byte as pushed (end-3). Tag, record and bytes are of one state.
    ///
    /// # Errors
    /// `RepositoryUnknown`, `ManifestUnknown`, `Unavailable`, `Overloaded`.
    pub async fn manifest(
        &self,
        caller: &Caller,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Seen<(ManifestInfo, Bytes)>> {
        let query = |view: &dyn MetadataView| {
            let info = match find(view, repository, reference)? {
                Ok(info) => info,
                Err(error) => return Ok(Err(error)),
            };
            if info.size_bytes > SMALL_BODY_BYTES as u64 {
                return Ok(Ok((info, None)));
            }
            let body = query::manifest_body(view, repository, &info.digest)?;
            let lost = || RegistryError::Internal(format!("manifest {} has no body", info.digest));
            Ok(body.ok_or_else(lost).map(|body| (info, Some(body))))
        };
        loop {
            let Seen { revision, value } = self
                .read_within(caller, Freshness::of(reference), query)
                .await?;
            let body = match value {
                (_, Some(ref body)) => self.memory.hold(body.clone()),
                (ref info, None) => self.large_body(caller, repository, info).await,
            };
            match body {
                // Deleted while this request waited for memory: the reference may name another manifest by now.
                Err(RegistryError::ManifestUnknown { .. }) if runtime::now() < caller.deadline => {}
                body => {
                    let value = (value.0, body?);
                    return Ok(Seen { revision, value });
                }
            }
        }
    }

    /// The platform under which an index of the repository lists a manifest, to explain its absence.
    pub fn listed_platform(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Option<oci::Platform> {
        /// Any client can cause this parse.
        const INDEX_MAX_BYTES: u64 = 64 << 10;
        let index = self.look(|view| {
            let Some(index) = query::referencing(view, repository, digest, 1)?.pop() else {
                return Ok(None);
            };
            match query::manifest(view, repository, &index)? {
                Some(record) if record.size_bytes <= INDEX_MAX_BYTES => {
                    query::parsed_manifest(view, repository, &index)
                }
                _ => Ok(None),
            }
        });
        index
            .ok()?
            .value?
            .manifests()
            .find(|child| child.digest == *digest)?
            .platform
            .clone()
    }

    async fn large_body(
        &self,
        caller: &Caller,
        repository: &RepositoryName,
        info: &ManifestInfo,
    ) -> Result<Bytes> {
        let load = || {
            let body = self.look(|view| query::manifest_body(view, repository, &info.digest))?;
            body.value.ok_or_else(|| RegistryError::ManifestUnknown {
                reference: info.digest.to_string(),
            })
        };
        let size_bytes = usize::try_from(info.size_bytes).unwrap_or(usize::MAX);
        let shared = self
            .memory
            .share(info.digest, size_bytes, caller.deadline, load);
        shared.await
    }

    /// Stores a manifest and moves tags to it (end-7): the reference, when it is a tag, and `tags`. All of them
    /// move, or none. `precondition` is decided by the log, for every tag.
    ///
    /// # Errors
    /// `ReadOnly`; `ManifestTooLarge`, `ManifestInvalid`; `DigestInvalid` when the body has not the digest it is pushed under;
    /// `ReferencesUnknown`, `ReferenceSizeInvalid`; `PreconditionFailed`; those of
    /// [`Registry::complete_copies`]; `NoSpace`; `Unavailable`.
    #[allow(
        clippy::too_many_arguments,
        reason = "each part of the request is a separate argument"
    )]
    pub async fn put_manifest(
        self: &Arc<Self>,
        caller: &Caller,
        repository: &RepositoryName,
        reference: &Reference,
        tags: Vec<Tag>,
        content_type: Option<&MediaType>,
        body: Bytes,
        precondition: Precondition,
    ) -> Result<Seen<ManifestPut>> {
        self.require_writable()?;
        let limit_bytes = self.options.get().manifest_max_bytes;
        if body.len() as u64 > limit_bytes {
            return Err(RegistryError::ManifestTooLarge { limit_bytes });
        }
        let queued_at = runtime::now();
        let memory = self.memory.processing(&body, caller.deadline).await?;
        let tags = all_tags(reference, tags);
        let mut caller = self.while_writable(caller)?;
        let (registry, repository) = (self.clone(), repository.clone());
        // In a long queue, each push would otherwise get its turn just in time to end with an unknown outcome.
        caller.deadline += queued_at.age();
        let (reference, content_type) = (reference.clone(), content_type.cloned());
        let (_waits, left) = oneshot::channel();
        let task = async move {
            let _memory = memory;
            registry.require_room().await?;
            registry.catch_up(&caller).await?;
            let mut parsed = parse(reference.digest().copied(), content_type, body.clone()).await?;
            parsed.check_limits()?;
            registry
                .need_foreign_layers(&caller, &repository, &mut parsed)
                .await?;
            let put = ManifestPut {
                digest: parsed.digest,
                subject: parsed.facts.subject,
                tags: tags.clone(),
            };
            let host = Some(caller.host.clone()).filter(|host| host.len() <= HOST_MAX_BYTES);
            let (host, source_time) = (host.unwrap_or_default(), caller.source_time);
            let mut command = PutManifest {
                repository,
                digest: parsed.digest,
                media_type: parsed.media_type,
                body,
                facts: parsed.facts,
                tags,
                precondition,
                allows_missing_manifests: registry.options.get().sparse_indexes,
                left_out: Vec::new(),
                host,
                source_time,
            };
            registry.keep_attachments(&caller, &mut command).await?;
            registry
                .require_intact(std::slice::from_ref(&command))
                .await?;
            let revision = registry
                .commit_put(&caller, &reference, command, left)
                .await?;
            Ok(Seen {
                revision,
                value: put,
            })
        };
        self.run("put a manifest", task).await
    }

    /// Proposes the manifest, and again after making the copies that its blobs lacked, unless the client has `left`.
    async fn commit_put(
        &self,
        caller: &Caller,
        reference: &Reference,
        command: PutManifest,
        mut left: oneshot::Receiver<()>,
    ) -> Result<LogIndex> {
        hit("manifest_before_propose")?;
        let mut caller = caller.clone();
        let put = || Command::PutManifest(command.clone());
        let mut outcome = self
            .submit(put(), &caller, About::Manifest(reference))
            .await;
        for _ in 0..COPY_ATTEMPTS {
            if !matches!(outcome, Err(RegistryError::TooFewCopies { .. })) {
                break;
            }
            tokio::select! {
                biased;
                // The copies go on. A tag that moved minutes later could undo what the client has pushed since.
                _ = &mut left => break,
                made = Box::pin(self.complete_copies(std::slice::from_ref(&command))) => made?,
            }
            caller.deadline = caller.deadline.max(runtime::now() + COMMIT_TIMEOUT);
            outcome = self
                .submit(put(), &caller, About::Manifest(reference))
                .await;
        }
        let revision = outcome?.revision;
        let blobs = command.facts.blobs.iter().map(|blob| blob.digest);
        self.gc.claims.settle(&command.repository, blobs, revision);
        hit("manifest_before_reply")?;
        Ok(revision)
    }

    /// Has the copies made that the blobs of these manifests lack, and waits for as long as they progress.
    ///
    /// # Errors
    /// `ReferenceDamaged`, `ContentUnavailable` without a source, `NodesDown`, or `TooFewCopies` when they stall.
    pub async fn complete_copies(&self, manifests: &[PutManifest]) -> Result<()> {
        self.require_intact(manifests).await?;
        let made = self.replication.complete_copies(blobs_of(manifests));
        made.await.map_err(not_copied)
    }

    /// For a dry run: fails if [`Registry::complete_copies`] would fail at once.
    pub fn check_completable(&self, manifests: &[PutManifest]) -> Result<()> {
        self.replication
            .check_completable(&blobs_of(manifests))
            .map_err(not_copied)
    }

    /// Refuses where an upload is refused for want of room: what is left is for the log, or deletes could not make any.
    /// An edge gives up some of its cache first.
    async fn require_room(&self) -> Result<()> {
        self.replication.cache().make_room_on_disk(0).await;
        match self.blobs.check_room().await {
            Err(BlobError::NoSpace) => Err(RegistryError::NoSpace),
            // Manifests do not need a blob directory that works.
            _ => Ok(()),
        }
    }

    /// Removes a manifest and every tag that points to it (end-9).
    ///
    /// # Errors
    /// `ReadOnly`, `DeletesDisabled`, `RepositoryUnknown`, `ManifestUnknown`, `Unavailable`.
    pub async fn delete_manifest(
        self: &Arc<Self>,
        caller: &Caller,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Seen<()>> {
        let command = DeleteManifest {
            repository: repository.clone(),
            digest: *digest,
        };
        self.delete(
            caller,
            Command::DeleteManifest(command),
            Reference::Digest(*digest),
        )
        .await
    }

    /// Removes a tag (end-9). The manifest stays.
    ///
    /// # Errors
    /// `ReadOnly`, `DeletesDisabled`, `RepositoryUnknown`, `ManifestUnknown`, `PreconditionFailed`, `Unavailable`.
    pub async fn delete_tag(
        self: &Arc<Self>,
        caller: &Caller,
        repository: &RepositoryName,
        tag: &Tag,
        precondition: Precondition,
    ) -> Result<Seen<()>> {
        let command = DeleteTag {
            repository: repository.clone(),
            tag: tag.clone(),
            precondition,
        };
        self.delete(
            caller,
            Command::DeleteTag(command),
            Reference::Tag(tag.clone()),
        )
        .await
    }

    async fn delete(
        self: &Arc<Self>,
        caller: &Caller,
        command: Command,
        reference: Reference,
    ) -> Result<Seen<()>> {
        self.require_deletes()?;
        let (registry, caller) = (self.clone(), self.while_writable(caller)?);
        let task = async move {
            registry.catch_up(&caller).await?;
            hit("delete_before_propose")?;
            let seen = registry
                .submit(command, &caller, About::Manifest(&reference))
                .await?;
            Ok(Seen {
                revision: seen.revision,
                value: (),
            })
        };
        self.run("delete a manifest", task).await
    }
}

fn blobs_of(manifests: &[PutManifest]) -> BTreeSet<(RepositoryName, Digest)> {
    let mut blobs = BTreeSet::new();
    for put in manifests {
        blobs.extend(
            put.facts
                .blobs
                .iter()
                .map(|blob| (put.repository.clone(), blob.digest)),
        );
    }
    blobs
}

/// What a reference names, and why it names nothing.
fn find(
    view: &dyn MetadataView,
    repository: &RepositoryName,
    reference: &Reference,
) -> std::result::Result<Result<ManifestInfo>, ViewError> {
    let digest = match reference {
        Reference::Digest(digest) => Some(*digest),
        Reference::Tag(tag) => query::tag(view, repository, tag)?.map(|record| record.digest),
    };
    let record = match digest {
        Some(digest) => query::manifest(view, repository, &digest)?.map(|record| (digest, record)),
        None => None,
    };
    Ok(match record {
        Some((digest, record)) => Ok(ManifestInfo {
            digest,
            media_type: record.media_type,
            size_bytes: record.size_bytes,
        }),
        None if query::repository_exists(view, repository)? => {
            Err(RegistryError::ManifestUnknown {
                reference: reference.to_string(),
            })
        }
        None => Err(RegistryError::RepositoryUnknown),
    })
}

/// The tag of the reference first, then the others; each once.
fn all_tags(reference: &Reference, tags: Vec<Tag>) -> Vec<Tag> {
    let mut all: Vec<Tag> = reference.tag().cloned().into_iter().collect();
    for tag in tags {
        if !all.contains(&tag) {
            all.push(tag);
        }
    }
    all
}

async fn parse(
    expected: Option<Digest>,
    content_type: Option<MediaType>,
    body: Bytes,
) -> Result<Parsed> {
    if body.len() < LARGE_BODY_BYTES {
        return facts::parse(expected, content_type.as_ref(), &body);
    }
    let parsing = runtime::blocking(move || facts::parse(expected, content_type.as_ref(), &body));
    parsing
        .await
        .unwrap_or_else(|error| Err(RegistryError::Internal(error.to_string())))
}
