//! Lists and restores deleted images and tags, and rolls tags back.

use metadata::command::{Command, RestoreManifest, RestoreTag};
use metadata::ids::LogIndex;
use metadata::query;
use metadata::response::Response;
use metadata::view::MetadataView as _;
use oci::{Digest, RepositoryName, Tag};
use proto::admin::{DeletedManifest, DeletedManifestsReply, RestoreTagReply};
use serde::Serialize;
use utoipa::ToSchema;

use super::Catalog;
use super::changes::Trial;
use crate::gc::replies;
use crate::plan::Action;
use crate::{AdminError, Principal, Result};

const DELETED_PAGE: usize = 100;

/// A page of the deleted manifests that can be restored.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct DeletedPage {
    /// The deleted manifests, sorted by digest.
    pub manifests: Vec<DeletedManifest>,
    /// The value to pass as `after` to get the next page. Absent on the last page.
    pub next: Option<String>,
    /// The current time on the cluster's replicated clock (log time), which the manifests' timestamps also use.
    pub now_ms: u64,
}

impl Catalog {
    /// Returns a page of a repository's deleted manifests, starting after the digest `after`.
    #[crate::boxed]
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
            let mut page = query::deleted_images(view, &name, after.as_ref(), DELETED_PAGE + 1)?;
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

    /// Like [`Catalog::deleted`], but continues from an opaque cursor. An administrator may omit `name` to list all
    /// repositories.
    #[crate::boxed]
    pub async fn deleted_from(
        &self,
        principal: &Principal,
        name: Option<&str>,
        position: Option<&[u8]>,
        limit: usize,
    ) -> Result<DeletedManifestsReply> {
        let name = name.map(RepositoryName::parse).transpose()?;
        name.as_ref().map_or_else(
            || principal.authorize(),
            |name| principal.require_restore(name),
        )?;
        let listed = self
            .registry
            .deleted_manifests(name.as_ref(), position, limit)
            .await?;
        let undelete_ms = self.registry.gc_options().undelete_ms;
        Ok(DeletedManifestsReply {
            manifests: Vec::from_iter(
                listed
                    .items
                    .into_iter()
                    .map(|deleted| replies::deleted_manifest(deleted, undelete_ms)),
            ),
            next: listed.next.unwrap_or_default().into(),
            now_ms: listed.now.0,
        })
    }

    /// Restores a deleted manifest and any deleted manifests that it lists. Returns the tags that were restored with
    /// it.
    #[crate::boxed]
    pub async fn restore(
        &self,
        principal: &Principal,
        name: &str,
        digest: &str,
    ) -> Result<Vec<String>> {
        let (name, digest) = (RepositoryName::parse(name)?, Digest::parse(digest)?);
        principal.require_restore(&name)?;
        self.may_move_tags(principal, &name)?;
        self.change(principal, &name, move |trial| {
            restore_children(trial, digest)?;
            restore_one(trial, digest)
        })
        .await
    }

    /// Points a tag back to the image that it had at `revision`. If that image was deleted, it is restored too, which
    /// requires the permission to restore images.
    #[crate::boxed]
    pub async fn roll_back(
        &self,
        principal: &Principal,
        name: &str,
        tag: &str,
        revision: u64,
    ) -> Result<RestoreTagReply> {
        self.restore_tag(principal, name, tag, Some(revision)).await
    }

    /// Rolls a tag back like [`Catalog::roll_back`]. If `revision` is `None`, restores a deleted tag instead.
    #[crate::boxed]
    pub async fn restore_tag(
        &self,
        principal: &Principal,
        name: &str,
        tag: &str,
        revision: Option<u64>,
    ) -> Result<RestoreTagReply> {
        let (name, tag) = (RepositoryName::parse(name)?, Tag::parse(tag)?);
        self.may_move_tags(principal, &name)?;
        let caller = principal.clone();
        self.change(principal, &name, move |trial| {
            restore_tag(trial, &caller, &tag, revision.map(LogIndex))
        })
        .await
    }
}

fn restore_tag(
    trial: &mut Trial<'_>,
    principal: &Principal,
    tag: &Tag,
    revision: Option<LogIndex>,
) -> Result<RestoreTagReply> {
    let (name, newest) = (trial.name, trial.state.applied());
    if let Some(revision) = revision.filter(|revision| *revision > newest) {
        return Err(AdminError::Precondition(format!(
            "revision {revision} does not exist yet; the newest is {newest}"
        )));
    }
    let at = revision
        .map(|revision| format!(" at revision {revision}"))
        .unwrap_or_default();
    let (subject, before) = (
        format!("the image of {name}:{tag}{at}"),
        query::tag(&trial.state, name, tag)?,
    );
    if before.is_some() && revision.is_none() {
        return Err(AdminError::Precondition(format!(
            "the tag {name}:{tag} already exists; to return it to an earlier image, give a revision \
             from its history"
        )));
    } else if before.is_some() {
        principal.require_move(&trial.state, name, tag)?;
    }
    // When a deleted tag is restored, its newest history entry is the deletion, so read two entries to find its last
    // digest.
    let (end, limit) = revision.map_or((None, 2), |revision| {
        (Some(LogIndex(revision.0.saturating_add(1))), 1)
    });
    let history = query::tag_history_before(&trial.state, name, tag, end, limit)?;
    let digest = history
        .iter()
        .find_map(|change| change.digest)
        .ok_or_else(|| AdminError::NotFound(subject.clone()))?;
    let is_manifest_restored = query::deleted_manifest(&trial.state, name, &digest)?.is_some();
    if is_manifest_restored {
        principal.require_restore(name)?;
        restore_children(trial, digest)?;
        trial
            .planner
            .effect(Action::RestoreImage, format!("{name}@{digest}"), "");
    }
    trial.run(
        Command::RestoreTag(RestoreTag {
            repository: name.clone(),
            tag: tag.clone(),
            revision,
        }),
        &subject,
    )?;
    Ok(RestoreTagReply {
        digest: digest.to_string(),
        is_manifest_restored,
    })
}

fn restore_children(trial: &mut Trial<'_>, root: Digest) -> Result<()> {
    for digest in query::deleted_children(&trial.state, trial.name, root)? {
        restore_one(trial, digest)?;
    }
    Ok(())
}

fn restore_one(trial: &mut Trial<'_>, digest: Digest) -> Result<Vec<String>> {
    let (name, image) = (trial.name, format!("{}@{digest}", trial.name));
    let command = Command::RestoreManifest(RestoreManifest {
        repository: name.clone(),
        digest,
    });
    let tags = match trial.run(command, &format!("the deleted image {image}"))? {
        Response::ManifestRestored { tags } => tags,
        _ => Vec::new(),
    };
    trial.planner.effect(Action::RestoreImage, image, "");
    Ok(tags.iter().map(Tag::to_string).collect())
}
