//! Deleting, restoring and rolling back. `registry.read_only` and `registry.deletes_enabled` bind clients, not `clusterctl`.

use access::Role;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::command::{
    Command, DeleteManifest, DeleteTag, Precondition, Publish, RestoreManifest, RestoreTag,
};
use metadata::feature_level::GUARDS_LEVEL;
use metadata::ids::LogIndex;
use metadata::policy::{self, Immutables};
use metadata::query::{self, browse};
use metadata::response::{Rejection, Response};
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName, Tag};
use proto::admin::{DeleteManifestReply, DeletedManifest, RestoreTagReply};
use serde::Serialize;
use utoipa::ToSchema;

use super::{Catalog, unknown};
use crate::change::PROPOSALS_AT_ONCE;
use crate::gc::replies;
use crate::{AdminError, Principal, Result, deadline};

const DELETED_PAGE: usize = 100;
const TAGS_NAMED: usize = 100;
const DELETE_BATCH: usize = 1000;

/// A page of the deleted manifests that can be restored.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct DeletedPage {
    /// By digest.
    pub manifests: Vec<DeletedManifest>,
    /// `after` for the next page; absent at the end.
    pub next: Option<String>,
    /// Log time, to compare their times with.
    pub now_ms: u64,
}

impl Catalog {
    /// Refuses unless the principal may delete in the repository.
    pub fn may_delete(&self, principal: &Principal, name: &RepositoryName) -> Result<()> {
        principal.require(name, Role::Maintain)?;
        if !matches!(principal, Principal::Operator) {
            self.registry.require_deletes()?;
        }
        Ok(())
    }

    /// Refuses unless the principal may move tags in the repository.
    pub fn may_move_tags(&self, principal: &Principal, name: &RepositoryName) -> Result<()> {
        principal.require(name, Role::Push)?;
        if !matches!(principal, Principal::Operator) {
            self.registry.require_writable()?;
        }
        Ok(())
    }

    /// The image stays.
    pub async fn delete_tag(&self, principal: &Principal, name: &str, tag: &str) -> Result<()> {
        let (repository, tag) = (RepositoryName::parse(name)?, Tag::parse(tag)?);
        self.may_delete(principal, &repository)?;
        let subject = format!("the tag {repository}:{tag}");
        let command = Command::DeleteTag(DeleteTag {
            repository: repository.clone(),
            tag,
            precondition: Precondition::None,
        });
        self.submit(principal, &repository, command, subject)
            .await
            .map(drop)
    }

    /// Deletes a manifest and its tags.
    pub async fn delete_image(
        &self,
        principal: &Principal,
        name: &str,
        digest: &str,
    ) -> Result<()> {
        let (repository, digest) = (RepositoryName::parse(name)?, Digest::parse(digest)?);
        self.may_delete(principal, &repository)?;
        self.delete_manifest(principal, &repository, digest).await
    }

    /// Unlike [`Catalog::delete_image`], this leaves neither a hole in an index nor the platforms of one behind.
    pub async fn delete_with_platforms(
        &self,
        principal: &Principal,
        name: &str,
        digest: &str,
    ) -> Result<DeleteManifestReply> {
        let (name, digest) = (RepositoryName::parse(name)?, Digest::parse(digest)?);
        self.may_delete(principal, &name)?;
        let found = self.admin.read_unchecked(|view| {
            if query::manifest(view, &name, &digest)?.is_none() {
                return Ok((false, Vec::new()));
            }
            require_unlisted(view, &name, &digest)?;
            let listed = query::references(view, &name, &digest)?;
            let has_platforms = listed.is_some_and(|listed| !listed.manifests.is_empty());
            let tags = browse::tags_of(view, &name, &digest, TAGS_NAMED)?;
            Ok((has_platforms, tags))
        });
        let (has_platforms, tags) = found.await?;
        if has_platforms {
            // Below this level the index would go and its platforms stay.
            let log = &self.admin.log;
            log.require_level(GUARDS_LEVEL, deadline()).await?;
        }
        let tags = tags.iter().map(Tag::to_string).collect();
        let (catalog, principal) = (self.clone(), principal.clone());
        self.admin
            .tracked(async move {
                catalog.delete_manifest(&principal, &name, digest).await?;
                let platforms = catalog.delete_platforms(&principal, &name, digest).await?;
                Ok(DeleteManifestReply { tags, platforms })
            })
            .await
    }

    /// Apply refuses those that a tag or another index needs.
    async fn delete_platforms(
        &self,
        principal: &Principal,
        name: &RepositoryName,
        root: Digest,
    ) -> Result<u64> {
        let planned_at = self.admin.look(|view| Ok(view.applied()))?;
        let (mut indexes, mut deleted) = (vec![root], 0);
        while let Some(index) = indexes.pop() {
            let listed = self
                .admin
                .look(|view| Ok(query::references(view, name, &index)?))?;
            for digest in listed.unwrap_or_default().manifests {
                let removed = vec![DeleteManifest {
                    repository: name.clone(),
                    digest,
                }];
                let command = Command::Publish(Publish {
                    removed,
                    planned_at,
                    ..Publish::default()
                });
                let response = self.propose(principal, name, command).await?;
                if !matches!(response, Response::Rejected(_)) {
                    deleted += 1;
                    indexes.push(digest);
                }
            }
        }
        Ok(deleted)
    }

    /// Deletes every manifest, one entry each, and counts them. Garbage collection removes the blobs and the name.
    pub async fn delete_repository(&self, principal: &Principal, name: &str) -> Result<u64> {
        let name = RepositoryName::parse(name)?;
        self.may_delete(principal, &name)?;
        if !self
            .admin
            .read_unchecked(|view| Ok(query::repository_exists(view, &name)?))
            .await?
        {
            return Err(unknown(&name));
        }
        let (catalog, principal) = (self.clone(), principal.clone());
        let delete = async move {
            catalog.require_mutable(&name).await?;
            let (mut deleted, mut after) = (0, None);
            loop {
                let batch = catalog.admin.look(|view| {
                    Ok(browse::manifests(
                        view,
                        &name,
                        after.as_ref(),
                        DELETE_BATCH,
                    )?)
                })?;
                after = batch.last().copied();
                if after.is_none() {
                    return Ok(deleted);
                } else if catalog.admin.work.is_closing() {
                    return Err(AdminError::Unavailable("this node is stopping".to_owned()));
                }
                let outcomes = stream::iter(batch)
                    .map(|digest| catalog.delete_manifest(&principal, &name, digest));
                let counts =
                    outcomes
                        .buffer_unordered(PROPOSALS_AT_ONCE)
                        .map(|outcome| match outcome {
                            Err(AdminError::NotFound(_)) => Ok(0),
                            outcome => outcome.map(|()| 1),
                        });
                deleted += counts.try_collect::<Vec<u64>>().await?.iter().sum::<u64>();
            }
        };
        self.admin.tracked(delete).await
    }

    /// Apply would refuse too, but only after other images are gone.
    async fn require_mutable(&self, name: &RepositoryName) -> Result<()> {
        let (admin, name) = (self.admin.clone(), name.clone());
        let check = move |view: &dyn MetadataView| {
            let rules = policy::matching::<Immutables>(view, &name)?;
            let limit = if rules.is_empty() { 0 } else { usize::MAX };
            for tag in query::tags(view, &name, None, limit)?.unwrap_or_default() {
                if let Some(rule) = policy::immutable_by(&rules, &tag) {
                    return Err(Rejection::Immutable {
                        rule: rule.to_owned(),
                        tag,
                    }
                    .into());
                }
            }
            Ok(())
        };
        crate::blocking(move || admin.look(check)).await
    }

    async fn delete_manifest(
        &self,
        principal: &Principal,
        name: &RepositoryName,
        digest: Digest,
    ) -> Result<()> {
        let command = Command::DeleteManifest(DeleteManifest {
            repository: name.clone(),
            digest,
        });
        self.submit(
            principal,
            name,
            command,
            format!("the image {name}@{digest}"),
        )
        .await
        .map(drop)
    }

    /// Deleted manifests after the digest `after`.
    pub async fn deleted(
        &self,
        principal: &Principal,
        name: &str,
        after: Option<&str>,
    ) -> Result<DeletedPage> {
        let (name, after) = (
            RepositoryName::parse(name)?,
            after.map(Digest::parse).transpose()?,
        );
        principal.require_restore(&name)?;
        let undelete_ms = self.registry.gc_options().undelete_ms;
        self.read(principal, move |view| {
            let mut page = query::deleted_manifests(view, &name, after.as_ref(), DELETED_PAGE + 1)?;
            let next =
                (page.len() > DELETED_PAGE).then(|| page[DELETED_PAGE - 1].digest.to_string());
            page.truncate(DELETED_PAGE);
            let manifests = page
                .into_iter()
                .map(|deleted| replies::deleted_manifest((name.clone(), deleted), undelete_ms));
            Ok(DeletedPage {
                manifests: manifests.collect(),
                next,
                now_ms: query::time(view)?.0.0,
            })
        })
        .await
    }

    /// Restores a manifest with the deleted manifests that it names, and returns the tags that point to it again.
    pub async fn restore(
        &self,
        principal: &Principal,
        name: &str,
        digest: &str,
    ) -> Result<Vec<String>> {
        let (name, digest) = (RepositoryName::parse(name)?, Digest::parse(digest)?);
        principal.require_restore(&name)?;
        self.may_move_tags(principal, &name)?;
        self.restore_children(principal, &name, digest).await?;
        self.restore_one(principal, &name, digest).await
    }

    /// Points a tag to what it named at `revision`. If that was deleted, it is restored, which needs more permission.
    pub async fn roll_back(
        &self,
        principal: &Principal,
        name: &str,
        tag: &str,
        revision: u64,
    ) -> Result<RestoreTagReply> {
        let (name, tag) = (RepositoryName::parse(name)?, Tag::parse(tag)?);
        self.may_move_tags(principal, &name)?;
        let subject = format!("the image of {name}:{tag} at revision {revision}");
        let target = self.admin.read_unchecked(|view| {
            let change = query::tag_history_before(
                view,
                &name,
                &tag,
                Some(LogIndex(revision.saturating_add(1))),
                1,
            )?
            .pop();
            let digest = change
                .and_then(|change| change.digest)
                .ok_or_else(|| AdminError::NotFound(subject.clone()))?;
            Ok((
                digest,
                query::deleted_manifest(view, &name, &digest)?.is_some(),
            ))
        });
        let (digest, is_manifest_restored) = target.await?;
        if is_manifest_restored {
            principal.require_restore(&name)?;
            self.restore_children(principal, &name, digest).await?;
        }
        let command = RestoreTag {
            repository: name.clone(),
            tag,
            revision: Some(LogIndex(revision)),
        };
        self.submit(principal, &name, Command::RestoreTag(command), subject)
            .await?;
        Ok(RestoreTagReply {
            digest: digest.to_string(),
            is_manifest_restored,
        })
    }

    async fn restore_children(
        &self,
        principal: &Principal,
        name: &RepositoryName,
        root: Digest,
    ) -> Result<()> {
        let children = self
            .admin
            .read_unchecked(|view| Ok(query::deleted_children(view, name, root)?));
        for digest in children.await? {
            self.restore_one(principal, name, digest).await?;
        }
        Ok(())
    }

    async fn restore_one(
        &self,
        principal: &Principal,
        name: &RepositoryName,
        digest: Digest,
    ) -> Result<Vec<String>> {
        let command = Command::RestoreManifest(RestoreManifest {
            repository: name.clone(),
            digest,
        });
        match self
            .submit(
                principal,
                name,
                command,
                format!("the deleted image {name}@{digest}"),
            )
            .await?
        {
            Response::ManifestRestored { tags } => Ok(tags.iter().map(Tag::to_string).collect()),
            _ => Ok(Vec::new()),
        }
    }

    /// `subject` names what the command is about, for an error.
    async fn submit(
        &self,
        principal: &Principal,
        name: &RepositoryName,
        command: Command,
        subject: String,
    ) -> Result<Response> {
        match self.propose(principal, name, command).await? {
            Response::Rejected(Rejection::RepositoryUnknown) => Err(unknown(name)),
            Response::Rejected(Rejection::TagUnknown | Rejection::ManifestUnknown) => {
                Err(AdminError::NotFound(subject))
            }
            Response::Rejected(rejection) => Err(rejection.into()),
            response => Ok(response),
        }
    }

    async fn propose(
        &self,
        principal: &Principal,
        name: &RepositoryName,
        command: Command,
    ) -> Result<Response> {
        let (log, who) = (self.admin.log.clone(), principal.name().to_owned());
        let outcome = self
            .admin
            .tracked(async move { Ok(log.propose(command, &who, deadline()).await?) })
            .await?;
        self.usages.remove(name);
        Ok(outcome.response)
    }
}

/// Refuses a manifest whose delete would leave a hole in an index.
fn require_unlisted(view: &dyn MetadataView, name: &RepositoryName, digest: &Digest) -> Result<()> {
    if let Some(index) = query::referencing(view, name, digest, 1)?.pop() {
        return Err(AdminError::Precondition(format!(
            "the index {name}@{index} lists it; delete that instead"
        )));
    }
    Ok(())
}
